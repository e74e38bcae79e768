"""Memory accounting for helper processes outside of sandboxes: proxies and workers.

Each works for one project, so the kernel measures what this project takes.
"""

import contextlib
import mmap
import os
import re
import select
import signal
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

#: Time to wait for a killed process to exit. Its memory is free only after the exit.
_EXIT_TIMEOUT_MS: Final = 1000
#: The `oom_score_adj` of sandboxes and of these processes. It is the highest one, because the agent
#: can have nearly as much: Kubernetes gives 969 to a pod that requests 2 of 64 GiB.
OOM_SCORE: Final = 1000

#: Guards the set. The descriptor of a process is open as long as the process is in it.
_lock: Final = threading.Lock()
_running: Final = set["ProjectProcess"]()


class ProjectProcess:
    """A helper process that works for a project. See `charged` for the arguments. Methods block."""

    def __init__(self, name: str, project: str, pidfd: int, extra_bytes: Callable[[], int]) -> None:
        self.name = name
        self.project = project
        #: Whether it was killed because the node was short of memory.
        self.is_killed = False
        self._pidfd = pidfd
        self._extra_bytes = extra_bytes

    def memory_bytes(self) -> int:
        """Return the memory that killing the process would free; 0 if it has ended."""
        with contextlib.suppress(OSError), self._opened() as pidfd:
            info = Path(f"/proc/self/fdinfo/{pidfd}").read_bytes()
            if pid := re.search(rb"^Pid:\s+(\d+)", info, re.MULTILINE):
                _, resident, file_backed, *_ = (
                    Path(f"/proc/{int(pid[1])}/statm").read_bytes().split()
                )
                return (int(resident) - int(file_backed)) * mmap.PAGESIZE + self._extra_bytes()
        return 0

    def kill(self) -> None:
        """Kill the process, if it runs, and wait for its end."""
        with contextlib.suppress(OSError), self._opened() as pidfd:
            self.is_killed = True
            signal.pidfd_send_signal(pidfd, signal.SIGKILL)
            ended = select.poll()
            ended.register(pidfd, select.POLLIN)
            ended.poll(_EXIT_TIMEOUT_MS)

    @contextlib.contextmanager
    def _opened(self) -> Iterator[int]:
        with _lock:
            if self not in _running:
                raise ProcessLookupError
            pidfd = os.dup(self._pidfd)
        try:
            yield pidfd
        finally:
            os.close(pidfd)


@contextlib.contextmanager
def charged(
    name: str, project: str, pidfd: int, extra_bytes: Callable[[], int] = int
) -> Iterator[ProjectProcess]:
    """Count the memory of a process for a project during the block. The process can be killed.

    Args:
        name: What the process is, for the log.
        project: The project; empty means the default one.
        pidfd: A descriptor of the process, which must stay open during the block.
        extra_bytes: Returns the memory that the agent needs for the process. Thread-safe.
    """
    process = ProjectProcess(name, project, pidfd, extra_bytes)
    with _lock:
        _running.add(process)
    try:
        yield process
    finally:
        with _lock:
            _running.remove(process)


def running() -> list[ProjectProcess]:
    """Return the processes of all projects."""
    with _lock:
        return list(_running)


def raise_oom_score() -> None:
    """Make the OOM killer choose this process and its children before the agent."""
    with contextlib.suppress(PermissionError):
        Path("/proc/self/oom_score_adj").write_text(str(OOM_SCORE), encoding="ascii")
