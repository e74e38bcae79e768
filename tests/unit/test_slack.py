"""A test that has seen a wrong result has failed, also if a second attempt would pass."""

import re
import sys
from pathlib import Path

from tests.rigs.programs import ROOT, run_program

_TESTS = """
import pytest

def test_wrong_value(slack):
    assert slack > 1

def test_wrong_value_and_slow_cleanup(slack):
    try:
        assert slack > 1
    finally:
        if slack == 1:
            raise TimeoutError

def test_expired_wait(slack):
    if slack == 1:
        raise ExceptionGroup("tasks", [TimeoutError()])
"""
_HOOKS = """
from tests.conftest import (
    pytest_runtest_makereport, pytest_runtest_protocol, pytest_terminal_summary, slack
)
"""


def test_only_an_expired_wait_is_repeated_and_the_summary_names_it(tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(_TESTS)
    (tmp_path / "conftest.py").write_text(_HOOKS)
    command = [sys.executable, "-m", "pytest", "-v", "-c", "/dev/null", f"--rootdir={tmp_path}"]
    output = run_program(*command, tmp_path, cwd=ROOT, status=1).stdout
    assert re.findall(r"::test_\w+ ([A-Z]+)", output) == ["FAILED", "FAILED", "PASSED"]
    assert re.findall(r"passed only with more slack: .*::(\w+)", output) == ["test_expired_wait"]
