"""A test that has seen a wrong result has failed, also if a second attempt would pass."""

import re
import subprocess
import sys
from pathlib import Path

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
_HOOKS = "from tests.conftest import pytest_runtest_makereport, pytest_runtest_protocol, slack"


def test_only_an_expired_wait_is_repeated(tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(_TESTS)
    (tmp_path / "conftest.py").write_text(_HOOKS)
    command = [sys.executable, "-m", "pytest", "-v", "-c", "/dev/null", f"--rootdir={tmp_path}"]
    done = subprocess.run(
        [*command, tmp_path], cwd=Path(__file__).parents[2], capture_output=True, check=False
    )
    assert re.findall(rb"::test_\w+ ([A-Z]+)", done.stdout) == [b"FAILED", b"FAILED", b"PASSED"]
