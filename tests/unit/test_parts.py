"""`make test` and `make test-full` together run each test once, and no feature loses its test."""

import re
import sys

from tests import parts, workers
from tests.rigs.programs import ROOT, run_program


def test_each_entry_names_a_test_that_exists() -> None:
    known = [
        f"{file.relative_to(ROOT)}::{name}"
        for file in ROOT.glob("tests/**/test_*.py")
        for name in re.findall(r"def (test_\w+)", file.read_text(encoding="utf-8"))
    ]
    for entry in (*parts.FULL, *parts.FEATURES):
        assert "*" not in entry.partition("::")[0], f"{entry}: a path cannot have a *"
        pattern = parts.pattern_of(entry.partition("[")[0])
        assert any(map(pattern.match, known)), f"tests/parts.toml: there is no {entry}"


def collect(*options: str) -> list[str]:
    command = [sys.executable, "-m", "pytest", "--collect-only", "--verbosity=-1", *options]
    output = run_program(*command, cwd=ROOT).stdout
    return sorted(line for line in output.splitlines() if line.startswith("tests/"))


def test_each_test_is_in_exactly_one_part() -> None:
    # Collecting all tests takes minutes on a busy machine, so it is done only once.
    quick = [each for each in collect() if parts.is_quick(each)]
    assert all(parts.has_quick(each.partition("::")[0]) for each in quick)
    assert not [
        each for each in parts.FEATURES if not any(map(parts.pattern_of(each).match, quick))
    ]
    files = ("tests/unit/test_parts.py", "tests/unit/test_style.py", "tests/sim")
    both = collect(*files)
    assert collect("--part=quick", *files) == [each for each in both if each in quick]
    assert collect("--part=full", *files) == [each for each in both if each not in quick]


def test_long_files_get_a_worker_of_their_own() -> None:
    seconds = {"a": 1, "b": 1, "long": 9, "c": 2, "d": 4}
    assert workers.divide(seconds, 2) == [{"long"}, {"a", "b", "c", "d"}]


def test_the_workers_together_run_each_quick_test_once() -> None:
    def passed(*options: str) -> list[str]:
        command = [sys.executable, "-m", "pytest", "-rp", "--part=quick", *options]
        paths = ["tests/unit/control/transport", "tests/unit/test_style.py"]
        output = run_program(*command, *paths, cwd=ROOT).stdout
        return sorted(line for line in output.splitlines() if line.startswith("PASSED"))

    alone = passed()
    assert len(alone) > 10
    assert passed("--numprocesses=2") == alone
