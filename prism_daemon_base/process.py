"""Sets up a daemon's process: resource limits, privileges, CPU priority and file locks.

Also exits the process.
"""

import atexit
import contextlib
import ctypes
import fcntl
import functools
import logging
import os
import resource
import signal
import struct
import sys
import threading
import time
from pathlib import Path
from typing import Final, NoReturn

logger = logging.getLogger(__name__)

#: How long `take_lock` waits for another process.
_LOCK_WAIT_S: Final = 1.0
#: Time between two attempts of `take_lock`.
_LOCK_INTERVAL_S: Final = 0.02
#: The id of the unprivileged user and group `nobody`.
NOBODY: Final = 65534
#: Options of prctl(2), from <linux/prctl.h>.
_PR_SET_PDEATHSIG: Final = 1
_PR_SET_DUMPABLE: Final = 4
_PR_SET_NO_NEW_PRIVS: Final = 38
#: The format of the arguments of `capget` and `capset`.
CAPABILITY_VERSION: Final = 0x2008_0522
#: The niceness of a control node, as for the command `nice`. If CPU time is short, the control node
#: gets twice as much as a process with niceness 0. At 0, a busy cluster did not recover from a
#: failover. At -10, the control node woke up for each event, and bursts were half as fast.
NICENESS: Final = -3
_AUTOGROUP: Final = Path("/proc/self/autogroup")


def raise_open_files_limit() -> None:
    """Raise this process's soft limit of open files to its hard limit.

    Shells and systemd start programs with a soft limit of 1,024 for the sake of `select`, which
    Prism does not use. A leader has one connection per agent and client, and an agent has two open
    files per sandbox.
    """
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    # This fails if the kernel's own limit (fs.nr_open) has been lowered. Then keep the old limit.
    with contextlib.suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def forbid_core_files() -> None:
    """Disable core dumps of this process, because they would contain secrets.

    If core dumps are piped to a program, the kernel ignores a limit of 0, but honours a limit of 1.
    """
    # Raising fails if the hard limit is 0, and this process is not root.
    with contextlib.suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_CORE, (1, 1))


def drop_privileges() -> None:
    """Drop all privileges permanently. If this process is root, it becomes the user nobody.

    The process keeps no capability, and other processes of the user can no longer read its memory.
    Modules that are not yet imported may become unreadable. Call this before any thread starts.
    """
    if os.geteuid() == 0:
        os.setgroups([])
        os.setresgid(NOBODY, NOBODY, NOBODY)
        os.setresuid(NOBODY, NOBODY, NOBODY)
    # A non-root daemon can have capabilities too, and they may survive a change of the user.
    set_capabilities(0)
    hide_memory()


def set_capabilities(mask: int) -> None:
    """Keep only these of the first 32 capabilities, and let no program give this thread more."""
    sets = struct.pack("=3I12x", mask, mask, mask)
    call_libc("capset", struct.pack("=Ii", CAPABILITY_VERSION, 0), sets)
    prctl(_PR_SET_NO_NEW_PRIVS, 1)


def hide_memory() -> None:
    """Prevent other processes of this user from reading this process's memory and environment."""
    prctl(_PR_SET_DUMPABLE, 0)


def end_with_parent(parent: int) -> None:
    """Make the kernel kill this process when its parent exits. Changing the user undoes this.

    Args:
        parent: The process that has started this one.
    """
    prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:  # it has ended already
        os.kill(os.getpid(), signal.SIGKILL)


def prctl(option: int, value: int, argument: int | bytes = 0) -> None:
    """Change a setting of this thread. Raises an OSError."""
    call_libc("prctl", option, value, argument, 0, 0)


def call_libc(function: str, *arguments: int | bytes) -> int:
    """Return the result of a function of the C library. Raises an OSError if it is negative."""
    values = (ctypes.c_long(it) if isinstance(it, int) else it for it in arguments)
    result: int = getattr(_libc(), function)(*values)
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{function}: {os.strerror(number)}")
    return result


@functools.cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def take_lock(file: int) -> None:
    """Lock an open file for this process.

    Waits for up to a second: if the previous holder was killed between fork and exec, its child
    still holds the lock for a moment.

    Raises:
        BlockingIOError: Another process has the lock.
        OSError: The file system has no locks.
    """
    deadline_s = time.monotonic() + _LOCK_WAIT_S
    while True:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if time.monotonic() >= deadline_s:
                raise
            time.sleep(_LOCK_INTERVAL_S)
        else:
            return


def raise_priority() -> None:
    """Set the niceness of this process, unless somebody has chosen one.

    Elections and commits should not wait for the sandboxes, agents and clients on the same machine.
    Without the permission, the process keeps its priority. Threads inherit the
    niceness, so call this before any thread starts.
    """
    if os.getpriority(os.PRIO_PROCESS, 0) != 0:
        return
    try:
        os.setpriority(os.PRIO_PROCESS, 0, NICENESS)
        # Linux may share CPU time between sessions first, and then between the processes of each
        # (sched(7), "The autogroup feature").
        if os.getsid(0) == os.getpid() and _AUTOGROUP.exists():
            _AUTOGROUP.write_text(str(NICENESS))
    except OSError as error:
        logger.debug("the CPU priority stays as it is: %s", error)


def end(status: int, *, wait_for_threads: bool = True) -> NoReturn:
    """Exit like `sys.exit`, but without the shutdown of the interpreter and of C libraries.

    In that shutdown, gRPC waits for two seconds if it has used TLS, and it can wait forever for its
    threads (grpc/grpc#40620).

    Args:
        status: The exit status.
        wait_for_threads: Whether Python's threads finish their work first, except daemon threads.
    """
    if wait_for_threads:
        threading._shutdown()  # type: ignore[attr-defined]  # also ends idle thread pools
    atexit._run_exitfuncs()  # sends the last traces and log lines
    for stream in filter(None, (sys.stdout, sys.stderr)):
        with contextlib.suppress(OSError):  # the other end of the pipe is closed
            stream.flush()
    os._exit(status)
