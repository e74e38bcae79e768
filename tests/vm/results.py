"""A plugin that keeps the result of each test, so that a run of hours can be stopped and continued.

With `--results DIRECTORY`, each test adds a line to `results.jsonl`, and tests that have passed do
not run again. `python -m tests.vm.results DIRECTORY` counts the results of those in `tests.txt`.
"""

import json
import sys
from collections import Counter
from collections.abc import Generator
from pathlib import Path
from typing import Final

import pytest

from tests.rigs.waiting import is_expired_wait

#: The worst outcome of a test's setup, call and teardown counts, which is the last one here.
_OUTCOMES: Final = ("passed", "skipped", "too slow", "failed")


def read(directory: Path) -> dict[str, str]:
    """Return the last outcome of each test that has run."""
    path = directory / "results.jsonl"
    lines = path.read_text(encoding="utf-8").splitlines() if path.exists() else []
    return {each["test"]: each["outcome"] for each in map(json.loads, lines)}


class _Recorder:
    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._reports: list[pytest.TestReport] = []

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        done = read(self._directory)
        items[:] = [each for each in items if done.get(each.nodeid) != "passed"]

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(
        self, call: pytest.CallInfo[None]
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        is_slow = report.failed and call.excinfo and is_expired_wait(call.excinfo.value)
        report.user_properties.append(("outcome", "too slow" if is_slow else report.outcome))
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._reports.append(report)

    def pytest_runtest_logfinish(self, nodeid: str) -> None:
        outcomes = [dict(it.user_properties).get("outcome", it.outcome) for it in self._reports]
        result = {
            "test": nodeid,
            "outcome": max(outcomes, key=_OUTCOMES.index),
            "seconds": round(sum(each.duration for each in self._reports), 2),
            "text": "\n".join(each.longreprtext for each in self._reports if not each.passed),
        }
        self._reports.clear()
        with (self._directory / "results.jsonl").open("a", encoding="utf-8") as file:
            file.write(json.dumps(result) + "\n")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--results", type=Path, help="the directory that keeps the results")


def pytest_configure(config: pytest.Config) -> None:
    if directory := config.getoption("results"):
        config.pluginmanager.register(_Recorder(directory))


def summarise(directory: Path) -> bool:
    """Print the failed tests and the counts, and return whether all tests ran and none failed."""
    done = read(directory)
    tests = (directory / "tests.txt").read_text(encoding="utf-8").splitlines()
    outcomes = {each: done.get(each, "not run") for each in tests}
    for test, outcome in outcomes.items():
        if outcome in ("too slow", "failed"):
            print(f"{outcome}: {test}")
    counts = Counter(outcomes.values())
    print(", ".join(f"{counts[each]} {each}" for each in (*_OUTCOMES, "not run")))
    return set(counts) <= {"passed", "skipped"}


if __name__ == "__main__":
    sys.exit(0 if summarise(Path(sys.argv[1])) else 1)
