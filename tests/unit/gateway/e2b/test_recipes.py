"""Templates become Dockerfiles, and their names those of images."""

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest

from prism_common.dockerfile.parser import parse
from prism_common.errors import InvalidArgumentError
from prism_gateway.e2b.templates import recipes
from prism_gateway.e2b.templates.labels import LABEL, Details, TemplateImage, read_image
from prism_gateway.e2b.templates.names import split_reference, to_image, without_tag
from prism_gateway.e2b.templates.recipes import make_recipe

HASH = "ab" * 32


def make(*steps: dict[str, Any]) -> recipes.Recipe:
    return make_recipe("debian:12", {"steps": list(steps)}, Details(memory=1024))


def test_no_text_of_a_step_is_read_as_another_instruction() -> None:
    command = "cat <<EOF\nRUN no\nEOF\n\\"
    recipe = make(
        {"type": "RUN", "args": [command]},
        {"type": "ENV", "args": ["A", 'x "$B" \\']},
        {"type": "RUN", "args": ["id", "root"]},
    )
    run, environment, user, _, before, label = parse(recipe.dockerfile)[-6:]
    assert run.list_or_none == ["/bin/bash", "-l", "-c", command]
    assert environment.text == 'A="x \\"$B\\" \\\\"'
    assert (user.text, before.text) == ("root", "user")
    assert recipe.step_of(run.line) == 1
    encoded = label.text.partition("=")[2].strip('"')
    config = {"Labels": {LABEL: encoded, "other": "x"}, "User": "me", "Env": [], "WorkingDir": None}
    found = read_image(json.dumps({"config": config, "os": "linux"}))
    assert found == TemplateImage(Details(memory=1024), "me")


@pytest.mark.parametrize(
    "config",
    ["", "{}", "x", '{"config":null}', '{"config":{"Labels":null}}', '{"config":{"Labels":{}}}',
     '{"config":{"Labels":{"e2b.template":"x"}}}', '{"config":{"Labels":{"e2b.template":"W10="}}}',
     '{"config":{"Labels":{"e2b.template":"é"}}}'],
)  # fmt: skip
def test_other_images_are_no_templates(config: str) -> None:
    assert read_image(config) == TemplateImage()


@pytest.mark.parametrize(
    ("step", "message"),
    [
        ({"type": "ENV", "args": ["A", "x\nRUN no"]}, "several lines"),
        ({"type": "WORKDIR", "args": ["/a\u2028RUN no"]}, "several lines"),
        ({"type": "USER", "args": ["a b"]}, "not a valid user"),
        ({"type": "COPY", "args": ["../x", "."], "filesHash": HASH}, "outside"),
        ({"type": "COPY", "args": ["x", "."], "filesHash": "../x"}, "SHA-256"),
        ({"type": "FROM", "args": ["x"]}, "not supported"),
    ],
)
def test_invalid_steps_are_refused(step: dict[str, Any], message: str) -> None:
    with pytest.raises(InvalidArgumentError, match=f"step 1: .*{message}"):
        make(step)


@pytest.mark.parametrize(
    ("source", "target", "expected"),
    [
        ("a.txt", "b.txt", ["b.txt"]),
        ("a.txt", "new/", ["new/a.txt"]),
        ("folder", "new", ["new/.hidden", "new/inner/c.txt"]),
        ("folder/*", "new", ["new/c.txt"]),
        ("*", "new", ["new/.hidden", "new/a.txt", "new/inner/c.txt"]),
    ],
)
def test_files_are_copied_as_docker_does(
    source: str, target: str, expected: list[str], tmp_path: Path
) -> None:
    uploaded, work = tmp_path / "uploaded", tmp_path / "work"
    (uploaded / "folder/inner").mkdir(parents=True)
    work.mkdir()
    for name in ("a.txt", "folder/.hidden", "folder/inner/c.txt"):
        (uploaded / name).touch()
    owner = subprocess.check_output(["id", "-un"], text=True).strip()
    arguments = [str(uploaded), f"./{source}", target, owner, ""]
    subprocess.run(["sh", "-c", recipes._COPY, "copy", *arguments], cwd=work, check=True)
    found = [str(each.relative_to(work)) for each in work.rglob("*") if each.is_file()]
    assert sorted(found) == expected


@pytest.mark.parametrize(
    ("template", "name", "image"),
    [
        ("app", "app", "docker.io/library/app:latest"),
        ("app:default", "app", "docker.io/library/app:latest"),
        ("team/app:v1", "team/app", "docker.io/team/app:v1"),
        ("localhost:5000/app", "localhost:5000/app", "localhost:5000/app:latest"),
    ],
)
def test_template_is_an_image(template: str, name: str, image: str) -> None:
    assert without_tag(template) == name
    assert to_image(template) == image


def test_tag_replaces_that_of_the_name() -> None:
    assert to_image("app:v1", "default") == to_image("app")
    for tag in (":v2", "a b"):
        with pytest.raises(InvalidArgumentError):
            to_image("app:v1", tag)


def test_reference_has_the_name_and_the_tag() -> None:
    assert split_reference(to_image("team/app")) == ("team/app", "default")
    assert split_reference(to_image("app", "v1")) == ("app", "v1")
    assert split_reference(to_image("localhost:5000/app")) == ("", "")
