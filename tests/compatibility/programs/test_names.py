"""Each name that the released manual shows still exists, or has an upgrade step."""

import json
import re
import shutil
import sys
from pathlib import Path
from typing import Final

import pytest

from docs import surface
from tests import needs
from tests.compatibility import releases
from tests.compatibility.programs import manual
from tests.compatibility.upgrade_steps import BROKEN_EXAMPLES, BROKEN_NAMES, WIDENED_NAMES
from tests.rigs.programs import ROOT, checked, run_program

#: The list of the release leaves out some names that its manual shows: those of experimental
#: features, and tools such as `prismctl node crash`. This program prints them too.
_PRINT_NAMES: Final = r"""
import re, click
from docs import surface
surface._EXPERIMENTAL_ATTRIBUTE = None
surface._stable_options = lambda all: (
    each for each in all if isinstance(each, click.Option) and not each.hidden
)
pattern = surface._INTERNAL.pattern.replace("|:crash", "")
shown = ("prismctl (bench", "prism-agent (--runtime", "prism-gateway (--wait")
for start in shown:
    assert start in pattern
    pattern = pattern.replace(start, "never " + start)
surface._INTERNAL = re.compile(pattern)
print(*surface.listed() | surface.current(), sep="\n")
"""
#: The exit status of buf if it has found something.
_BUF_FOUND: Final = 100
_BUF: Final = Path(sys.executable).with_name("buf")
_NEEDS_BUF: Final = needs.programs(str(_BUF))


def _breaks_of_protos(protos: Path, earlier: Path) -> set[str]:
    command = (_BUF, "breaking", protos, "--against", earlier, "--error-format=json")
    done = run_program(*command, status=None)
    checked(done, _BUF_FOUND if done.stdout else 0)
    return {json.loads(line)["message"] for line in done.stdout.splitlines()}


def _titles(changelog: str) -> set[str]:
    sections = re.findall(r"^### Upgrade steps\n(.*?)(?=^#{1,3} |\Z)", changelog, re.M | re.S)
    found = re.findall(r"^(?:-|\d+\.) \*\*(.+?)\*\*", "".join(sections), re.M)
    return {each.rstrip(".:") for each in found}


@_NEEDS_BUF
def test_exactly_the_names_with_an_upgrade_step_are_gone() -> None:
    old = releases.built(releases.RELEASED)
    printed = run_program(
        old.program("python"), "-c", _PRINT_NAMES, env=old.environment(), cwd=old.root
    )
    released = set(printed.stdout.splitlines())
    assert "prismctl node crash --yes" in released
    current = surface.current()
    assert set(WIDENED_NAMES.values()) <= current
    gone = released - current
    # A later release has more fields and calls to keep.
    tag = run_program(
        "git", "describe", "--tags", "--abbrev=0", "--match=v[0-9]*", cwd=ROOT, status=None
    )
    for commit in (releases.RELEASED, *tag.stdout.split()):
        gone |= _breaks_of_protos(ROOT / "proto", releases.source(commit) / "proto")
    listed = {*BROKEN_NAMES, *WIDENED_NAMES}
    assert not gone - listed, "\n".join([manual.HOW_TO_BREAK, *sorted(gone - listed)])
    assert not listed - gone, "these names are not gone: remove them from upgrade_steps.py"


@_NEEDS_BUF
@pytest.mark.parametrize(
    ("old", "new", "is_compatible"),
    [
        ("string name = 1;", "string name = 1; int32 size = 2;", True),
        ("string name = 1;", "string title = 1;", False),
        ("string name = 1;", 'reserved 1; reserved "name";', False),
        ("rpc Get(Thing) returns (Thing);", "", False),
    ],
)
def test_a_break_of_the_protos_is_found(
    tmp_path: Path, old: str, new: str, is_compatible: bool
) -> None:
    proto = """syntax = "proto3"; package a.v1;
    service S { rpc Get(Thing) returns (Thing); } message Thing { string name = 1; }"""
    for name, text in (("old", proto), ("new", proto.replace(old, new))):
        shutil.copytree(ROOT / "proto/third_party", tmp_path / name / "third_party")
        shutil.copy(ROOT / "proto/buf.yaml", tmp_path / name)
        (tmp_path / name / "a.proto").write_text(text)
    assert bool(_breaks_of_protos(tmp_path / "new", tmp_path / "old")) != is_compatible


def test_the_changelog_has_each_upgrade_step() -> None:
    named = {*BROKEN_NAMES.values(), *(each.title for each in BROKEN_EXAMPLES)}
    titles = _titles((ROOT / "CHANGELOG.md").read_text(encoding="utf-8"))
    assert named <= titles, 'add these to CHANGELOG.md, below "### Upgrade steps"'


def test_only_titles_below_upgrade_steps_count() -> None:
    changelog = "## 2\n### Upgrade steps\n\n- **A b.** Do **c**.\n### Changes\n- **D.**\n"
    changelog += "## 1\n### Upgrade steps\n1. **E**: f\n"
    assert _titles(changelog) == {"A b", "E"}


def test_each_broken_example_is_in_a_file_that_runs() -> None:
    assert {each.file for each in BROKEN_EXAMPLES} <= {*manual.PROGRAMS, *manual.PAGES}
