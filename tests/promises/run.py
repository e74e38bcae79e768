"""Breaks promises in a copy of the tree, one at a time, and runs the test that guards each."""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from importlib.util import cache_from_source
from pathlib import Path
from typing import Final
from xml.etree import ElementTree

import pytest

from tests.promises.table import ROOT, Promise

FOUND: Final = "found"
_REPORT: Final = "report.xml"


def check(promises: Sequence[Promise]) -> Iterator[tuple[Promise, str]]:
    """Yield each promise with `FOUND`, or with the reason why its test does not guard it."""
    with tempfile.TemporaryDirectory(prefix="prism-mutants-") as directory:
        tree = Path(directory)
        shutil.copytree(ROOT, tree, symlinks=True, ignore=_not_copied, dirs_exist_ok=True)
        # A test that fails anyway proves nothing. This also compiles the modules of the copy.
        before = _run(tree, *dict.fromkeys(each.test for each in promises))
        _print_failures(tree)
        for promise in promises:
            outcomes = before.get(promise.test, set())
            variables = {}
            if outcomes == {"skipped"}:  # perhaps only `make vm` runs it
                variables = {"PRISM_TEST_VM": "emulation"}
                outcomes = _run(tree, promise.test, **variables).get(promise.test, set())
                _print_failures(tree)
            if outcomes & {"failure", "error"}:
                yield promise, "FAILS WITHOUT THE BUG"
            elif "passed" not in outcomes:
                yield promise, "DOES NOT RUN HERE"
            else:
                yield promise, _break(tree, promise, variables)


def _print_failures(tree: Path) -> None:
    """Print the tracebacks of the last run of pytest."""
    for case in ElementTree.parse(tree / _REPORT).iter("testcase"):
        for problem in (*case.iter("failure"), *case.iter("error")):
            print(f"{case.attrib['name']} fails without a bug:\n{problem.text}", file=sys.stderr)


def _not_copied(directory: str, names: list[str]) -> set[str]:
    # Below the top, folders with these names are source: the gateway serves `console/dist`.
    outputs = ("build", "dist") if Path(directory) == ROOT else ()
    return shutil.ignore_patterns(".*", "node_modules", *outputs)(directory, names)


def _break(tree: Path, promise: Promise, variables: dict[str, str]) -> str:
    path = tree / promise.file
    source = path.read_text()
    if source.count(promise.old) != 1:
        return "THE CODE HAS CHANGED"
    _write(tree, path, source.replace(promise.old, promise.new))
    try:
        outcomes = _run(tree, "--exitfirst", promise.test, **variables).get(promise.test, set())
    finally:
        _write(tree, path, source)
    if "failure" in outcomes:
        return FOUND
    return "SURVIVED" if "passed" in outcomes else "THE BUG STOPS THE SET-UP"


def _write(tree: Path, path: Path, source: str) -> None:
    path.write_text(source)
    if path.suffix == ".c":
        subprocess.run([sys.executable, "hatch_build.py"], cwd=tree, check=True)
    # Python knows a compiled module only by the size and the second of its source.
    Path(cache_from_source(str(path))).unlink(missing_ok=True)


def _run(tree: Path, *arguments: str, **variables: str) -> dict[str, set[str]]:
    """Run pytest, and return the outcomes of each test function, with all its parameters."""
    report = tree / _REPORT
    report.unlink(missing_ok=True)
    variables |= {"PYTHONPATH": f"{tree}:{tree / 'proto'}", "PYTHONDONTWRITEBYTECODE": ""}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "--tb=short", f"--junitxml={report}", *arguments],
        cwd=tree,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED):
        print(done.stdout, done.stderr, file=sys.stderr)
    found: dict[str, set[str]] = {}
    for case in ElementTree.parse(report).iter("testcase"):
        file = case.attrib["classname"].replace(".", "/")
        function = case.attrib["name"]
        problems = {each.tag for each in case} & {"failure", "error", "skipped"}
        outcomes = found.setdefault(f"{file}.py::{function.partition('[')[0]}", set())
        outcomes |= problems or {"passed"}
    return found
