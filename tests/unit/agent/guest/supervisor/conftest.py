"""Builds the supervisor with sanitisers. The tests of agents use the one without."""

import fcntl
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from prism_agent.paths import SUPERVISOR

#: Without warnings: gcc reports false ones for instrumented code.
_FLAGS = ("-std=gnu11", "-g1", "-w", "-fsanitize=address,undefined", "-fno-sanitize-recover=all")


@pytest.fixture(scope="session")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The supervisor's program. One process of pytest compiles it for all."""
    if shutil.which(compiler := os.environ.get("CC", "cc")) is None:
        return SUPERVISOR  # the machine of `make arm64` has no compiler
    directory = tmp_path_factory.getbasetemp()
    if "PYTEST_XDIST_WORKER" in os.environ:
        directory = directory.parent
    target = directory / "prism-supervisor"
    with (directory / "supervisor.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not target.exists():
            sources = sorted((SUPERVISOR.parent / "src").rglob("*.c"))
            subprocess.run([compiler, *_FLAGS, "-o", target, *sources], check=True)
    return target
