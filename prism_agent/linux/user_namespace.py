"""The user namespace in which an agent is root, although it does not run as root on the node.

The namespace has the agent's user as root, and then the subordinate ids that the node's root has
given to this user in /etc/subuid and /etc/subgid. All sandboxes of the agent use these ids. So root
in a sandbox is neither root of the node nor the agent's user.

Root without CAP_SYS_ADMIN, as in a container, uses such a namespace too. It maps the ids itself.
"""

import ctypes
import fcntl
import os
import pwd
import shutil
import signal
import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from prism_agent.linux.libc import check, libc
from prism_daemon_base.confinement.rights import FIRST_USER

#: Number of subordinate ids that the namespace needs: those of one sandbox.
IDS: Final = 1 << 16
#: The first subordinate id, as seen in the namespace: root of all sandboxes.
FIRST_ID: Final = 1
#: The files in which the node's root gives subordinate user and group ids to users.
ID_FILES: Final = (Path("/etc/subuid"), Path("/etc/subgid"))
#: From <linux/sched.h>.
_CLONE_NEWUSER: Final = 0x1000_0000
_CLONE_NEWNS: Final = 0x0002_0000
_CLONE_NEWUTS: Final = 0x0400_0000
#: From <linux/mount.h>.
_MS_REC: Final = 0x4000
_MS_SLAVE: Final = 0x8_0000
#: From <linux/prctl.h>.
_PR_SET_PDEATHSIG: Final = 1
_PR_SET_DUMPABLE: Final = 4
#: ioctl request for the namespace above another one, from <linux/nsfs.h>.
_NS_GET_PARENT: Final = 0xB702
#: newuidmap and newgidmap are killed after this time.
_TIMEOUT_S: Final = 10.0
#: The bit of CAP_SYS_ADMIN in a set of capabilities.
_CAP_SYS_ADMIN: Final = 1 << 21
#: Root takes its subordinate ids from here, just below the ranges of `runtime/id_ranges.py`.
_FIRST_ID_OF_ROOT: Final = 0x3000_0000 - IDS


def is_inside() -> bool:
    """Return whether this process is in such a namespace."""
    lines = Path("/proc/self/uid_map").read_text(encoding="ascii").splitlines()
    sizes = [tuple(map(int, line.split()))[::2] for line in lines]
    return sizes == [(0, 1), (FIRST_ID, IDS)]


def can_mount() -> bool:
    """Return whether this process has CAP_SYS_ADMIN in its user namespace."""
    status = Path("/proc/self/status").read_bytes()
    return bool(int(status.partition(b"\nCapPrm:")[2].split()[0], 16) & _CAP_SYS_ADMIN)


def has_root() -> bool:
    """Return whether this process, or the agent of this worker, is root on the node."""
    return os.geteuid() in (0, FIRST_USER + os.getpid()) and can_mount() and not is_inside()


def problem() -> str | None:
    """Return why such a namespace cannot be created, and how to fix that; None if it can.

    This is for a process that does not run as root.
    """
    if os.geteuid() == 0:
        return None
    if shutil.which("newuidmap") is None or shutil.which("newgidmap") is None:
        return "newuidmap is not installed: run 'apt install uidmap' (Debian)"
    try:
        name = pwd.getpwuid(os.geteuid()).pw_name
    except KeyError:
        return f"the user {os.geteuid()} has no account on this machine"
    options = [
        f"{option} 100000-{100000 + IDS - 1}"
        for file, option in zip(ID_FILES, ("--add-subuids", "--add-subgids"), strict=True)
        if _find_range(file, name) is None
    ]
    if not options:
        return None
    return (
        f"the user {name} has no {IDS} subordinate ids: as root, run "
        f"'usermod {' '.join(options)} {name}', with ids that nobody else has"
    )


def _find_range(file: Path, name: str) -> int | None:
    """Return the first id of a user's first range that is large enough; None if there is none."""
    try:
        lines = file.read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return None
    for line in lines:
        owner, _, numbers = line.partition(":")
        first, _, count = numbers.partition(":")
        if owner not in (name, str(os.geteuid())) or not first.isdecimal():
            continue
        if count.isdecimal() and int(count) >= IDS:
            return int(first)
    return None


def create() -> int:
    """Return a descriptor of a new namespace.

    Raises:
        OSError: The kernel or the node's settings do not allow it.
    """
    if reason := problem():
        raise OSError(0, reason)
    ready, child_ready = os.pipe2(os.O_CLOEXEC)
    # Another process creates the namespace, because newuidmap and newgidmap must run outside it.
    pid = os.fork()
    if pid == 0:
        code = 0 if libc.unshare(_CLONE_NEWUSER) == 0 else ctypes.get_errno()
        libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        os.write(child_ready, bytes([code]))
        while True:
            signal.pause()
    try:
        os.close(child_ready)
        code = os.read(ready, 1)[0]
        if code:
            raise OSError(code, f"create a user namespace: {os.strerror(code)}")
        _map_ids(pid)
        return os.open(f"/proc/{pid}/ns/user", os.O_RDONLY | os.O_CLOEXEC)
    finally:
        os.close(ready)
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)


def _map_ids(pid: int) -> None:
    own_ids = (os.geteuid(), os.getegid())
    for kind, file, own in zip(("uid", "gid"), ID_FILES, own_ids, strict=True):
        if os.geteuid() == 0:
            # A rootless container has exactly as many ids as the namespace needs.
            first = FIRST_ID if is_inside() else _FIRST_ID_OF_ROOT
            lines = f"0 {own} 1\n{FIRST_ID} {first} {IDS}\n"
            Path(f"/proc/{pid}/{kind}_map").write_text(lines, encoding="ascii")
        else:
            name = pwd.getpwuid(os.geteuid()).pw_name
            ids = (0, own, 1, FIRST_ID, _find_range(file, name), IDS)
            _run(f"new{kind}map", str(pid), *map(str, ids))


def _run(*command: str) -> None:
    try:
        result = subprocess.run(  # noqa: S603
            command, capture_output=True, text=True, timeout=_TIMEOUT_S, check=False
        )
    except subprocess.TimeoutExpired:
        raise OSError(0, f"{command[0]} has not ended in {_TIMEOUT_S:.0f} s") from None
    if result.returncode != 0:
        reason = result.stderr.strip() or f"exit status {result.returncode}"
        raise OSError(0, reason)


def find(pids: Iterable[int]) -> int | None:
    """Return a descriptor of the namespace that some running sandboxes belong to.

    Args:
        pids: The first processes of the sandboxes.

    Returns:
        None if all of them have ended.
    """
    for pid in pids:
        try:
            inner = os.open(f"/proc/{pid}/ns/user", os.O_RDONLY | os.O_CLOEXEC)
        except (FileNotFoundError, ProcessLookupError):
            continue
        try:
            return fcntl.ioctl(inner, _NS_GET_PARENT)
        finally:
            os.close(inner)
    return None


def owner_in_sandboxes(found: int) -> int:
    """Map a user or group id in sandboxes to the id that the agent must give to files.

    An agent with root mounts the files in such a way that the ids in sandboxes are the same.

    Args:
        found: The id of the user or group in sandboxes.
    """
    return FIRST_ID + found if is_inside() else found


def enter(namespace: int) -> None:
    """Become root of a namespace, permanently. This process must have only one thread.

    Args:
        namespace: A descriptor of the namespace. This function closes it.

    Raises:
        OSError: The process cannot enter it.
    """
    try:
        check(libc.setns(namespace, _CLONE_NEWUSER), "enter prism-agent's user namespace")
    finally:
        os.close(namespace)
    # To change mounts and hostnames of sandboxes, a process also needs privileges over its own
    # namespaces.
    check(libc.unshare(_CLONE_NEWNS | _CLONE_NEWUTS), "create namespaces")
    # Unmounting on the host still works: it propagates to this copy of the mounts.
    check(libc.mount(None, b"/", None, _MS_REC | _MS_SLAVE, None), "separate the mounts")
    # Otherwise the process could not write its own files in /proc.
    check(libc.prctl(_PR_SET_DUMPABLE, 1, 0, 0, 0), "keep the process's own files")
