"""The rights of a kind of helper, and the function with which each helper gives up all others."""

import contextlib
import ctypes
import enum
import fcntl
import os
import resource
import signal
import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

from prism_daemon_base.confinement import calls, files
from prism_daemon_base.process import (
    CAPABILITY_VERSION,
    NOBODY,
    call_libc,
    forbid_core_files,
    hide_memory,
    prctl,
    set_capabilities,
)
from prism_daemon_base.seccomp import load_library

#: The user id of a helper is this plus its process id, so nobody has to assign ids. The range is
#: below those of sandboxes.
FIRST_USER: Final = 0x2F00_0000
#: Linux has no more process ids.
_PROCESS_IDS: Final = 1 << 22
#: Threads and processes of one helper. The kernel exempts a process with CAP_SYS_ADMIN.
_TASKS_MAX: Final = 4096
#: With SECCOMP_MODE_FILTER.
_PR_SET_SECCOMP: Final = (22, 2)
#: With SECBIT_NO_SETUID_FIXUP: capabilities survive a change of the user, and count for `access`.
_PR_SET_SECUREBITS: Final = (28, 4)
#: With PR_CAP_AMBIENT_RAISE: a program that the helper starts gets the capability too.
_PR_CAP_AMBIENT: Final = (47, 2)


class Capability(enum.IntEnum):
    """The numbers of <linux/capability.h>."""

    CHOWN = 0
    DAC_OVERRIDE = 1
    DAC_READ_SEARCH = 2
    FOWNER = 3
    FSETID = 4
    SYS_ADMIN = 21
    SETFCAP = 31


class Rights(NamedTuple):
    """What a helper can do, apart from using the descriptors that it gets.

    Attributes:
        calls: Its system calls, in addition to the basic ones.
        readable: Absolute paths that it can read, in addition to Python's code. None means that
            it has no files at all, so it must have imported all its modules.
        writable: Directories that it can change, as the daemon's user.
        gets_directories: Whether it gets such directories later, as results of `files.seal`.
        capabilities: Those that it keeps, if the daemon has them.
        ends_children: Whether it can signal the processes that it has started.
    """

    calls: calls.Calls
    readable: Sequence[str] | None = None
    writable: Sequence[str] = ()
    gets_directories: bool = False
    capabilities: Sequence[Capability] = ()
    ends_children: bool = False


def has_own_users() -> bool:
    """Return whether the ids from `FIRST_USER` on exist here. If not, helpers run as nobody."""
    with open("/proc/self/uid_map", "rb") as lines:
        ranges = [[*map(int, line.split())] for line in lines]
    return any(first <= FIRST_USER <= first + size - _PROCESS_IDS for first, _, size in ranges)


def confine(rights: Rights, kill_pipe: Sequence[int] = ()) -> None:
    """Confine this process permanently. Call this before it reads input, or starts a thread.

    Args:
        rights: What the process can still do.
        kill_pipe: Both ends of a pipe, which the caller must close next. When the daemon closes
            its copies too, or ends, the kernel kills this process and all its descendants.

    Raises:
        OSError: The kernel has refused a step.
        SeccompError: libseccomp is missing or failed.
    """
    if len(os.listdir("/proc/self/task")) > 1:
        raise RuntimeError("the other threads of this process would keep their rights")
    forbid_core_files()
    user = FIRST_USER + os.getpid() if has_own_users() else NOBODY
    has_own_root = _enter_root(rights)
    owns_files = bool(rights.writable) or rights.gets_directories
    kept = _permitted(rights.capabilities)
    # Without a root directory of its own, another user could not reach the daemon's directories.
    if os.geteuid() == 0 and (has_own_root or not owns_files):
        if kept or owns_files:
            prctl(*_PR_SET_SECUREBITS)
        # After `setfsgid`, `execve` would drop the capabilities unless the group is listed.
        os.setgroups([NOBODY] if owns_files else [])
        os.setresgid(NOBODY, NOBODY, NOBODY)
        os.setresuid(user, user, user)
        if owns_files:
            call_libc("setfsgid", 0)
            call_libc("setfsuid", 0)
    set_capabilities(sum(1 << it for it in kept))
    for each in kept:
        prctl(*_PR_CAP_AMBIENT, each)
    hide_memory()
    if kill_pipe:
        _kill_group_on_close(kill_pipe)
    code = _build_filter(rights)
    # Landlock would also refuse the directories that come later.
    if rights.readable is not None and not has_own_root and not rights.gets_directories:
        files.restrict_paths([*files.code_paths(), *rights.readable], rights.writable)
    buffer = ctypes.create_string_buffer(code)
    program = struct.pack("HP", len(code) // calls.INSTRUCTION_BYTES, ctypes.addressof(buffer))
    prctl(*_PR_SET_SECCOMP, program)


def _kill_group_on_close(pipe: Sequence[int]) -> None:
    """Start a process group that gets SIGKILL when either end of a pipe is closed.

    No filter allows `setpgid` or `setsid`, so no descendant can leave the group. The kernel sends
    the signal as the current user, so call this after changing the user.
    """
    os.setpgid(0, 0)
    for end in pipe:
        fcntl.fcntl(end, fcntl.F_SETOWN, -os.getpid())
        fcntl.fcntl(end, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(end, fcntl.F_SETFL, os.O_ASYNC)


def _enter_root(rights: Rights) -> bool:
    """Return whether this process has got a root directory of its own."""
    load_library()  # while its file can be found
    if os.geteuid() != 0:
        return False
    if rights.readable is not None:
        return files.enter_root([*files.code_paths(), *rights.readable], rights.writable)
    os.chroot("/proc/self/fdinfo")  # it always exists, and has none of the machine's files
    os.chdir("/")
    return True


def _permitted(wanted: Sequence[Capability]) -> list[Capability]:
    sets = (ctypes.c_uint32 * 6)()
    call_libc("capget", struct.pack("=Ii", CAPABILITY_VERSION, 0), ctypes.addressof(sets))
    return [it for it in wanted if sets[1] >> it & 1]


def _build_filter(rights: Rights) -> bytes:
    pid = os.getpid()
    signals = calls.when("kill", 0, pid)
    if os.getuid() == FIRST_USER + pid:
        with contextlib.suppress(ValueError):  # the limit is lower already
            resource.setrlimit(resource.RLIMIT_NPROC, (_TASKS_MAX, _TASKS_MAX))
        if rights.ends_children:  # no other process has its user
            signals = calls.when("kill", 1, signal.SIGKILL)
    return calls.build_filter((*rights.calls, *signals, *calls.when("tgkill", 0, pid)))
