"""The rules for the code that tests and benchmarks share: see `docs/testing.md`."""

import re
from collections.abc import Iterator

import pytest

from tests.rigs.programs import ROOT, ProgramError, run_program

_IMPORT = re.compile(
    r"^ *(?:from ((?:tests|bench)[\w.]*) import (\([^)]*|.*)|import ((?:tests|bench)[\w.]*))", re.M
)


def imports_of(*folders: str) -> Iterator[tuple[str, str]]:
    """Yield each file with the full name of each thing that it imports from `tests` or `bench`."""
    for folder in folders:
        for file in sorted((ROOT / folder).rglob("*.py")):
            for module, names, whole in _IMPORT.findall(file.read_text(encoding="utf-8")):
                listed = re.findall(r"\w+", re.sub(r"#.*| as \w+", "", names))
                for name in [whole] if whole else [f"{module}.{each}" for each in listed]:
                    yield str(file.relative_to(ROOT)), name


def test_nothing_imports_a_test_or_a_conftest() -> None:
    assert not [
        (file, name)
        for file, name in imports_of("tests", "bench")
        if re.search(r"\.(test_\w+|conftest)\b", name)
        and file != "tests/unit/test_slack.py"  # it tests the hooks
    ]


def test_rigs_and_benchmarks_take_only_rigs_from_the_tests() -> None:
    assert not [
        (file, name)
        for file, name in imports_of("tests/rigs", "bench")
        if not f"{name}.".startswith(("tests.rigs.", "tests.needs", "bench."))
    ]


def test_only_the_tests_of_benchmarks_import_them() -> None:
    assert not [
        (file, name)
        for file, name in imports_of("tests")
        if name.startswith("bench") and not file.startswith("tests/bench/")
    ]


def test_a_program_that_fails_shows_its_status_and_its_errors() -> None:
    script = "echo no $((1 + 1)) >&2; exit 3"
    with pytest.raises(ProgramError, match=r"(?s)exit status 3, and not 0: sh .*no 2"):
        run_program("sh", "-c", script)
    assert run_program("sh", "-c", script, status=3).stderr == "no 2\n"
    with pytest.raises(ProgramError, match="exit status 0, and not 3"):
        run_program("true", status=3)
