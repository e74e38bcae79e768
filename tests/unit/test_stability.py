"""The code keeps what docs/stability.md promises."""

import re
import tomllib

import click
import griffe
import pytest
import yaml

from docs import generate, surface
from prism_cli.app import app

ROOT = generate.DOCS.parent


@pytest.fixture(scope="module")
def current() -> set[str]:
    return surface.current()


def test_no_stable_name_is_gone(current: set[str]) -> None:
    gone = sorted(surface.listed() - current)
    assert not gone, "\n".join(["this breaks programs of users; see docs/stability.md:", *gone])


def test_each_stable_name_is_listed(current: set[str]) -> None:
    new = sorted(current - surface.listed())
    assert not new, "\n".join(["run `make docs` to add these to docs/surface.txt:", *new])


def test_internal_names_are_not_promised(current: set[str]) -> None:
    internal = re.compile("helper|buffered|listed_argv|from_proto|prepareImport")
    assert not [name for name in current if internal.search(name)]


def test_each_command_and_flag_of_the_manual_is_promised(current: set[str]) -> None:
    commands = re.findall(r"^## `(prismctl .*)`$", generate.cli_page(), re.M)
    assert "prismctl node crash" in commands
    promised = {name.partition(" requires ")[0] for name in current}
    assert set(commands) <= promised
    flags = re.findall(r"^\| `(--[\w-]+)`", generate.configuration_page(), re.M)
    assert set(flags) <= {name.split()[-1] for name in current}


def _describe(arguments: str) -> set[str]:
    source = f"class Files:\n    def read(self, {arguments}): ..."
    with griffe.temporary_visited_module(source) as module:
        return set(surface.describe_class(module["Files"]))


@pytest.mark.parametrize(
    ("arguments", "is_compatible"),
    [
        ("path, limit=0, user=''", True),
        ("path, limit=0, *, user=''", True),
        ("path, user='', limit=0", False),
        ("path, limit=0, *, user", False),
        ("path, *, limit=0", False),
        ("path, limit", False),
        ("name, limit=0", False),
        ("path", False),
    ],
)
def test_a_breaking_change_of_a_method_loses_a_line(arguments: str, is_compatible: bool) -> None:
    assert (_describe("path, limit=0") <= _describe(arguments)) == is_compatible


def test_a_method_that_becomes_async_loses_a_line() -> None:
    source = "class Files:\n    async def read(self): ..."
    with griffe.temporary_visited_module(source) as module:
        assert not _describe("") <= set(surface.describe_class(module["Files"]))


_SOURCE = click.Argument(["source"])
_FORMAT = click.Option(["--format"], type=click.Choice(["json"]))


@pytest.mark.parametrize(
    ("parameters", "is_compatible"),
    [
        ([_SOURCE, _FORMAT, click.Option(["--all"])], True),
        ([_SOURCE, _FORMAT, click.Argument(["target"], required=False)], True),
        ([_SOURCE, click.Option(["--format"], type=click.Choice(["json", "csv"]))], True),
        ([_SOURCE, _FORMAT, click.Option(["--all"], required=True)], False),
        ([_SOURCE, _FORMAT, click.Argument(["target"])], False),
        ([_SOURCE, click.Option(["--format"], type=click.Choice(["jsonl"]))], False),
        ([_SOURCE], False),
        ([_FORMAT], False),
    ],
)
def test_a_breaking_change_of_a_command_loses_a_line(
    parameters: list[click.Parameter], is_compatible: bool
) -> None:
    before = set(surface.describe_command("cp", [_SOURCE, _FORMAT]))
    assert (before <= set(surface.describe_command("cp", parameters))) == is_compatible


def test_the_examples_decide_only_by_stable_reasons(current: set[str]) -> None:
    stable = {line.split()[1] for line in current if line.startswith("reason ")}
    for file in ROOT.glob("docs/examples/**/*.py"):
        for test in re.findall(r"\.(?:reason|cause) (?:==|!=|in|not in) .*", file.read_text()):
            assert set(re.findall(r'"([A-Z_]+)"', test)) <= stable, file


def test_the_help_and_the_page_of_the_sdk_begin_with_the_same_ten_options() -> None:
    create = dict(generate.walk(app, ()))["create",]
    text = create.get_help(click.Context(create))
    common = text.partition("Examples:")[0].partition("Common options:")[2]
    flags = re.findall(r"^  (?:-\w, )?--([\w-]+)", common, re.M)
    page = (ROOT / "docs/sdk.md").read_text(encoding="utf-8")
    documented = re.findall(r"^\| `(\w+)=", page.split("\n## ")[1], re.M)
    assert documented == [flag.replace("-", "_") for flag in flags]
    assert len(documented) == 10


def test_the_workflow_tests_the_oldest_and_the_newest_python() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    named = re.findall(r"Python :: (3\.\d+)", " ".join(project["classifiers"]))
    jobs = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())["jobs"]
    assert jobs["unit"]["strategy"]["matrix"]["python"] == [named[0], named[-1]]
