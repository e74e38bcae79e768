"""Drops the privileges of a thread to those of a user of the sandbox, for a file call."""

import contextlib
import os
import platform
import struct
import threading
from collections.abc import Iterator
from typing import Final

from prism_agent.linux.libc import check, libc, syscall
from prism_agent.runtime.guest import ROOT, User
from prism_contract.errors import NotServedError

#: From <linux/sched.h>.
_CLONE_FS: Final = 0x200
#: System call numbers of setgroups, setresgid and setresuid. The functions of the C library are not
#: used, since they change all threads of the process.
_SET_USER_CALLS: Final = {"x86_64": (116, 119, 117), "aarch64": (159, 149, 147)}
#: From <linux/prctl.h>.
_PR_SET_KEEPCAPS: Final = 8
#: _LINUX_CAPABILITY_VERSION_3 of <linux/capability.h>.
_CAPABILITY_VERSION: Final = 0x2008_0522
#: CAP_CHOWN, DAC_OVERRIDE, FOWNER and FSETID, which root needs to change any file of the sandbox.
_FILE_CAPABILITIES: Final = 0b11011
#: The bit of the capability that allows setting those of files, from <linux/capability.h>.
_CAP_SETFCAP: Final = 1 << 31


class _Thread(threading.local):
    #: The capabilities that this thread still has after `become_user`.
    capabilities = 0


_thread: Final = _Thread()


def _set_effective_capabilities(effective: int) -> None:
    """Set the effective capabilities of this thread."""
    header = struct.pack("=Ii", _CAPABILITY_VERSION, 0)
    data = struct.pack("=6I", effective, _thread.capabilities, 0, 0, 0, 0)
    check(libc.capset(header, data), "capset")


def has_capabilities() -> bool:
    """Return whether this thread has become the root of a sandbox."""
    return _thread.capabilities != 0


@contextlib.contextmanager
def without_capabilities() -> Iterator[None]:
    """Drop the thread's capabilities in the block, so that file modes apply. Must not be nested."""
    if not has_capabilities():
        yield
        return
    _set_effective_capabilities(0)
    try:
        yield
    finally:
        _set_effective_capabilities(_thread.capabilities)


def become_user(uid: int, user: User = ROOT, *, sets_capabilities: bool = False) -> None:
    """Permanently change this thread to a user of a sandbox.

    An agent that does not run as root already has the right user; then only the umask is set.

    Args:
        uid: The host's id of the sandbox's root. Must not be 0 if the agent runs as root.
        user: The user in the sandbox.
        sets_capabilities: Whether the thread may give capabilities to files.

    Raises:
        NotServedError: The thread could not become this user. It must not access files then.
    """
    if libc.unshare(_CLONE_FS) != 0:
        raise NotServedError("file access on a machine where no thread can have its own umask")
    os.umask(0o022)
    if os.geteuid() != 0:
        return
    calls = _SET_USER_CALLS.get(platform.machine())
    if calls is None or uid == 0:
        raise NotServedError(f"file access as user {uid} on {platform.machine()}")
    is_root = user.uid == 0
    if is_root and libc.prctl(_PR_SET_KEEPCAPS, 1, 0, 0, 0) != 0:
        raise NotServedError("file access by a thread that cannot keep its rights over files")
    groups = [uid + group for group in user.groups]
    syscall("setgroups", calls[0], len(groups), struct.pack(f"={len(groups)}I", *groups))
    syscall("setresgid", calls[1], *[uid + user.gid] * 3)
    syscall("setresuid", calls[2], *[uid + user.uid] * 3)
    if is_root:
        # Like root inside, the thread may change all files of the sandbox. It could change files of
        # the node too, so it must find and check all files with `FilePermissions`.
        _thread.capabilities = _FILE_CAPABILITIES | (_CAP_SETFCAP if sets_capabilities else 0)
    _set_effective_capabilities(_thread.capabilities)
    if (
        os.getresuid() != (uid + user.uid,) * 3
        or os.getresgid() != (uid + user.gid,) * 3
        or sorted(os.getgroups()) != sorted(groups)
    ):
        raise NotServedError("file access by a thread that cannot become the sandbox's user")
