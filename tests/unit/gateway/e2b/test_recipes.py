"""Templates become Dockerfiles."""

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest

from prism_contract.errors import InvalidArgumentError
from prism_formats.dockerfile.parser import parse
from prism_gateway.e2b.templates import recipes
from prism_gateway.e2b.templates.labels import LABEL, Details, TemplateImage, read_image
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
    run, environment, user, _, before, _ = parse(recipe.dockerfile)[-6:]
    assert run.list_or_none == ["/bin/bash", "-l", "-c", command]
    assert environment.text == 'A="x \\"$B\\" \\\\"'
    assert user.text == "root"
    assert before.text == "user"
    assert recipe.step_of(run.line) == 1


@pytest.mark.parametrize("label", ["x", "W10=", "é", None])
def test_an_image_with_a_damaged_label_is_no_template(label: str | None) -> None:
    assert read_image(json.dumps({"config": {"Labels": {LABEL: label}}})) == TemplateImage()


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
        ("folder", "new/.", ["new/.hidden", "new/inner/c.txt"]),
        ("**/*", "new", ["new/.env", "new/a.txt", "new/folder/.hidden", "new/folder/inner/c.txt"]),
        ("folder/*", "new", ["new/.hidden", "new/c.txt"]),
        ("./*/?h*", "new/", ["new/.hidden"]),
        ("*.env", "new/", ["new/.env"]),
        ("*", "new", ["new/.env", "new/.hidden", "new/a.txt", "new/inner/c.txt"]),
    ],
)
def test_files_are_copied_as_docker_does(
    source: str, target: str, expected: list[str], tmp_path: Path
) -> None:
    uploaded = tmp_path / "uploaded"
    work = tmp_path / "work"
    (uploaded / "folder/inner").mkdir(parents=True)
    work.mkdir()
    for name in (".env", "a.txt", "folder/.hidden", "folder/inner/c.txt"):
        (uploaded / name).touch()
    owner = subprocess.check_output(["id", "-un"], text=True).strip()
    recipe = make({"type": "COPY", "args": [source, target, owner], "filesHash": HASH})
    *_, command = (
        each.list_or_none or [] for each in parse(recipe.dockerfile) if each.name == "RUN"
    )
    subprocess.run([uploaded if HASH in word else word for word in command], cwd=work, check=True)
    found = [str(each.relative_to(work)) for each in work.rglob("*") if each.is_file()]
    assert sorted(found) == expected
