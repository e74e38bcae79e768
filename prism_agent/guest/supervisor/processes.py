"""Finds and kills the supervisor processes of sandboxes on this machine.

Each supervisor has a tag as its last argument: `NODE_ID/SANDBOX_ID`. An agent uses the tag to find
sandboxes that an earlier agent process started.
"""

import contextlib
import errno
import os
import select
import signal
import subprocess
import time
from pathlib import Path
from typing import Final

from prism_agent.linux.process import Process, open_pidfd
from prism_agent.paths import SUPERVISOR
from prism_contract.numerals import is_integer, parse_integer

#: How long killing the processes of a sandbox may take before it counts as failed.
_KILL_TIMEOUT_S: Final = 10.0


def find_supervisors(tag_prefix: str) -> list[tuple[int, str]]:
    """Return the pid and tag of each supervisor.

    Code in a sandbox can give its processes any arguments. Therefore a process counts only if it is
    PID 1 of a nested PID namespace, which code in a sandbox cannot create.

    Args:
        tag_prefix: Only processes whose tag begins with this text are returned.
    """
    supervisors = []
    for entry in os.scandir("/proc"):
        if is_integer(entry.name):
            tag = _read_tag(Path(entry.path), tag_prefix)
            if tag is not None:
                supervisors.append((parse_integer(entry.name), tag))
    return supervisors


def _read_tag(process: Path, prefix: str) -> str | None:
    """Return the tag of a supervisor, if it has this prefix."""
    with contextlib.suppress(OSError):
        # The kernel reads the arguments from the memory of the process. Code in a sandbox can make
        # them large, in thousands of processes, so read only the arguments of PID 1.
        if not _is_namespace_init(process):
            return None
        arguments = (process / "cmdline").read_bytes().split(b"\0")[:-1]
        if (
            len(arguments) >= 6
            and arguments[-5] == b"supervise"
            and arguments[-1].startswith(prefix.encode())
        ):
            return arguments[-1].decode("utf-8", "replace")
    return None


def _is_namespace_init(process: Path) -> bool:
    """Return whether a process is PID 1 of a nested PID namespace."""
    # A process chooses its name in this file. The kernel escapes a line feed, but not a "\r".
    rest = (process / "status").read_bytes().partition(b"\nNSpid:")[2]
    pids = rest.partition(b"\n")[0].split()
    return len(pids) > 1 and pids[-1] == b"1"


def kill_supervisor(tag: str) -> None:
    """Kill the supervisor with this tag, and wait until it has ended.

    The supervisor is PID 1 of the sandbox's PID namespace, so the kernel kills all other processes
    of the sandbox with it.

    Raises:
        OSError: EBUSY: The processes did not end in time.
    """
    deadline_s = time.monotonic() + _KILL_TIMEOUT_S
    while pids := [pid for pid, each in find_supervisors(tag) if each == tag]:
        with contextlib.ExitStack() as stack:
            pidfds = []
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    pidfds.append(open_pidfd(pid))
                    stack.callback(os.close, pidfds[-1])
                    # Check the tag again after the open, because the pid may have been reused.
                    if _read_tag(Path(f"/proc/{pid}"), tag) == tag:
                        signal.pidfd_send_signal(pidfds[-1], signal.SIGKILL)
            # Wait on the pidfd. The supervisor's arguments disappear before the other processes of
            # the sandbox have ended, but the kernel reports its exit only after all of them.
            for descriptor in pidfds:
                poll = select.poll()
                poll.register(descriptor, select.POLLIN)
                if not poll.poll(max(0.0, deadline_s - time.monotonic()) * 1000):
                    raise OSError(errno.EBUSY, f"processes {pids[:10]} do not end")


def kill_programs(supervisor: Process) -> None:
    """Send SIGKILL to all processes of a sandbox except for its supervisor.

    A helper process does this inside the sandbox's PID namespace. So it cannot reach a process
    outside, and a fork bomb cannot outrun it.

    Raises:
        OSError: The processes could not be killed.
        ProcessLookupError: The supervisor has ended.
    """
    namespace = supervisor.open_pid_namespace()
    try:
        result = subprocess.run(  # noqa: S603
            [str(SUPERVISOR), "kill", str(namespace)],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            pass_fds=(namespace,),
            env={},
            timeout=_KILL_TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise OSError(errno.EBUSY, "the kernel does not kill the processes") from None
    finally:
        os.close(namespace)
    if result.returncode != 0:
        raise OSError(errno.EIO, result.stderr.decode("utf-8", "replace").strip())


def count_threads(pid: int) -> int:
    """Count a supervisor's threads, which its cgroup counts as processes; 1 if it has ended."""
    try:
        return max(1, os.stat(f"/proc/{pid}/task").st_nlink - 2)  # without `.` and `..`
    except OSError:
        return 1
