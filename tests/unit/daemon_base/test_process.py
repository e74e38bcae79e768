"""What daemons ask the kernel for."""

import os
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from prism_daemon_base import process
from prism_daemon_base.process import take_lock
from tests import needs
from tests.rigs.programs import run_program

_PROGRAM = """
import resource, click
from prism_daemon_base import settings
resource.setrlimit(resource.RLIMIT_NOFILE, (256, 300))
@click.command()
def daemon():
    print(*resource.getrlimit(resource.RLIMIT_NOFILE))
settings.run(daemon, [])
"""


def test_daemon_raises_its_soft_limit_of_open_files_to_the_hard_limit() -> None:
    result = run_program(sys.executable, "-c", _PROGRAM)
    assert result.stdout.split() == ["300", "300"]


def test_lock_waits_for_a_process_that_is_just_ending(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with (tmp_path / "lock").open("w") as earlier, (tmp_path / "lock").open("w") as later:
        take_lock(earlier.fileno())
        monkeypatch.setattr(process, "time", Mock(monotonic=float, sleep=lambda _: earlier.close()))
        take_lock(later.fileno())
        assert earlier.closed


@needs.root
@pytest.mark.parametrize(
    ("before", "prefix", "after"),
    [(0, "", process.NICENESS), (5, "", 5), (0, "setpriv --bounding-set=-all --inh-caps=-all", 0)],
    ids=["raised", "chosen by the administrator", "without permission"],
)
def test_priority_of_a_control_node(before: int, prefix: str, after: int) -> None:
    program = "import os, prism_daemon_base.process as it; it.raise_priority(); print(os.nice(0))"
    nice = ["nice", "-n", str(before - os.nice(0))]
    assert (
        int(subprocess.check_output([*nice, *prefix.split(), sys.executable, "-c", program]))
        == after
    )


_ENDING = """
import atexit, ctypes, time
from concurrent.futures import ThreadPoolExecutor
from prism_daemon_base import process
libc = ctypes.CDLL(None)
libc.__cxa_atexit(libc.pause, None, None)
atexit.register(print, "traces")
threads = ThreadPoolExecutor()
threads.submit(lambda: time.sleep(0.1) or print("work"))
process.end(3)
"""


def test_daemon_finishes_its_work_at_the_end_but_does_not_wait_for_c_libraries() -> None:
    done = run_program(sys.executable, "-c", _ENDING, status=3, timeout_s=60)
    assert done.stdout == "work\ntraces\n"
    assert done.stderr == ""
