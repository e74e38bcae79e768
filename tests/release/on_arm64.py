"""The part of test_install.py that runs on the emulated ARM64 machine, with the package in /opt.

The cluster is one `prismd` with its agent: `prismctl up` has time limits for real machines.
"""

import subprocess
import time
from pathlib import Path

import pytest

pytestmark = pytest.mark.timeout(900)

_BIN = Path("/opt/prism/bin")


def _prismctl(*arguments: str) -> str:
    return subprocess.check_output([_BIN / "prismctl", *arguments], text=True)


def test_a_sandbox_runs(tmp_path: Path) -> None:
    log = tmp_path / "log"
    command = (_BIN / "prismd", "--bootstrap", f"--data-dir={tmp_path / 'data'}")
    with log.open("w") as file, subprocess.Popen(command, stdout=file, stderr=file) as prismd:
        try:
            # Each call of prismctl would take the processor from the daemons for many seconds.
            while "registered with 0 sandboxes" not in log.read_text():
                assert prismd.poll() is None
                time.sleep(1)
            assert _prismctl("run", "uname", "-m") == "aarch64\n"
        finally:
            prismd.terminate()
            print(log.read_text())
