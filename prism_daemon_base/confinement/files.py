"""Hides the machine's files from this process, which must have only one thread.

A process that can mount gets a root directory of its own. Other processes use Landlock.
"""

import contextlib
import errno
import os
import stat
import struct
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from prism_daemon_base.process import call_libc
from prism_daemon_base.seccomp import number_of

#: Calls that the C library may lack. All processors have the same numbers.
_NUMBERS: Final = {
    "open_tree": 428,
    "move_mount": 429,
    "mount_setattr": 442,
    "landlock_create_ruleset": 444,
    "landlock_add_rule": 445,
    "landlock_restrict_self": 446,
}
#: The errors of a call that the kernel lacks, or that this process may not make.
_UNAVAILABLE: Final = (errno.ENOSYS, errno.EOPNOTSUPP, errno.EPERM, errno.EACCES)
#: CLONE_NEWNS and CLONE_NEWNET. The network namespace hides abstract Unix sockets.
_NAMESPACES: Final = 0x4002_0000
#: MS_REC and MS_PRIVATE.
_ALL_PRIVATE: Final = 0x4_4000
#: In place of a descriptor: the working directory.
_AT_FDCWD: Final = -100
#: A call acts on the descriptor itself.
_AT_EMPTY_PATH: Final = 0x1000
#: A call acts on the mounts below too.
_AT_RECURSIVE: Final = 0x8000
#: `open_tree` makes a new mount.
_CLONE: Final = 1 | os.O_CLOEXEC
#: MOVE_MOUNT_F_EMPTY_PATH.
_MOVE_DESCRIPTOR: Final = 4
#: `umount2` does not wait for open files.
_MNT_DETACH: Final = 2
#: MOUNT_ATTR_NOSUID and MOUNT_ATTR_NODEV.
_WRITABLE: Final = 2 | 4
#: The same with MOUNT_ATTR_RDONLY.
_READ_ONLY: Final = _WRITABLE | 1
#: Where the loader finds the libraries of extension modules.
_LIBRARIES: Final = ("/etc/ld.so.cache", "/lib", "/lib64", "/usr/lib", "/usr/lib64")
#: Libraries fail if these exist but cannot be read. Landlock still protects other processes.
_KERNEL_FILES: Final = ("/proc", "/sys/fs/cgroup", "/sys/devices/system/cpu")
#: Landlock's right to read a file.
_READ_FILE: Final = 4
#: Its rights to read files and directories.
_READ_ALL: Final = _READ_FILE | 8
#: All rights of its first version.
_ALL_RIGHTS: Final = (1 << 13) - 1
#: The right to truncate, from its third version on.
_TRUNCATE: Final = 1 << 14


def _call(name: str, *arguments: int | bytes) -> int:
    return call_libc("syscall", _NUMBERS.get(name) or number_of(name), *arguments)


def _set_attributes(mount: int, path: bytes, attributes: int, flags: int = 0) -> None:
    data = struct.pack("=4Q", attributes, 0, 0, 0)
    _call("mount_setattr", mount, path, _AT_EMPTY_PATH | flags, data, len(data))


def code_paths() -> Iterator[str]:
    """Yield the paths from which Python imports. Of a checkout, these are only the packages."""
    yield from _LIBRARIES
    yield f"{sys.base_prefix}/lib"
    yield from filter(os.path.isabs, os.environ.get("LD_LIBRARY_PATH", "").split(os.pathsep))
    standard = os.path.dirname(os.__file__)
    for entry in map(os.path.abspath, sys.path):
        if entry.endswith(("-packages", "/lib-dynload")) or entry == standard:
            yield entry
            continue
        with contextlib.suppress(OSError):
            paths = (os.path.join(entry, name) for name in os.listdir(entry))
            yield from (it for it in paths if os.path.isfile(f"{it}/__init__.py"))


def enter_root(readable: Sequence[str], writable: Sequence[str]) -> bool:
    """Leave the network, and keep only these files. Return False if this process cannot mount."""
    try:
        _set_attributes(_AT_FDCWD, b"/", 0)  # changes nothing, but needs Linux 5.12
        call_libc("unshare", _NAMESPACES)
        call_libc("mount", 0, b"/", 0, _ALL_PRIVATE, 0)
    except OSError as error:
        if error.errno not in _UNAVAILABLE:
            raise
        return False
    wanted: dict[str, int] = {}
    for path in sorted(filter(os.path.exists, readable)):
        if not any(path.startswith(f"{it}/") for it in wanted):
            wanted[path] = _READ_ONLY
    wanted |= dict.fromkeys(writable, _WRITABLE)
    flags = _CLONE | _AT_RECURSIVE
    mounts = {it: _call("open_tree", _AT_FDCWD, os.fsencode(it), flags) for it in wanted}
    # Any directory would do, and each machine has this one.
    call_libc("mount", b"prism", b"/proc", b"tmpfs", 0, b"mode=0755")
    os.chdir("/proc")
    # Unlike `chroot`, this drops the other mounts, which would keep the disks of sandboxes busy.
    _call("pivot_root", b".", b".")
    call_libc("umount2", b".", _MNT_DETACH)
    os.chdir("/")
    umask = os.umask(0o022)
    for path, mount in mounts.items():
        _set_attributes(mount, b"", wanted[path], _AT_RECURSIVE)
        _attach(mount, Path(path))
    os.umask(umask)
    _set_attributes(_AT_FDCWD, b"/", _READ_ONLY)
    return True


def _attach(mount: int, path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    if stat.S_ISDIR(os.fstat(mount).st_mode):
        path.mkdir(exist_ok=True)
    else:
        path.touch()
    _call("move_mount", mount, b"", _AT_FDCWD, bytes(path), _MOVE_DESCRIPTOR)
    os.close(mount)


def landlock_version() -> int:
    """Return the version of the kernel's Landlock; 0 if this process cannot use it."""
    try:
        return _call("landlock_create_ruleset", 0, 0, 1)
    except OSError as error:
        if error.errno not in _UNAVAILABLE:
            raise
        return 0


def restrict_paths(readable: Sequence[str], writable: Sequence[str]) -> None:
    """Let this process open only these files, if the kernel has Landlock."""
    if not (version := landlock_version()):
        return
    handled = _ALL_RIGHTS | _TRUNCATE if version >= 3 else _ALL_RIGHTS
    rules = _call("landlock_create_ruleset", struct.pack("=Q", handled), 8, 0)
    for path in filter(os.path.exists, (*_KERNEL_FILES, *readable, *writable)):
        reading = _READ_ALL if os.path.isdir(path) else _READ_FILE
        opened = os.open(path, os.O_PATH)
        rule = struct.pack("=Qi", handled if path in writable else reading, opened)
        _call("landlock_add_rule", rules, 1, rule, 0)
        os.close(opened)
    _call("landlock_restrict_self", rules, 0)
    os.close(rules)


def make_read_only(mount: int) -> None:
    """Forbid writes and devices on a mount that is not attached to a path."""
    _set_attributes(mount, b"", _READ_ONLY)


def seal(descriptor: int) -> int:
    """In a daemon that can mount: return a copy of a descriptor that gives a helper no more.

    From an ordinary directory, `..` leads to all files of the machine. And through /proc/self/fd,
    a device could be opened again for writing. So both get a mount of their own.
    """
    status = os.fstat(descriptor)
    is_device = stat.S_ISBLK(status.st_mode)
    if not is_device and not _has_parent(descriptor, status):
        return os.dup(descriptor)
    with contextlib.ExitStack() as stack:
        mount = _call("open_tree", descriptor, b"", _CLONE | _AT_EMPTY_PATH)
        stack.callback(os.close, mount)
        sealed = os.open(f"/proc/self/fd/{mount}", os.O_RDONLY)
        stack.callback(os.close, sealed)
        _set_attributes(mount, b"", _READ_ONLY if is_device else _WRITABLE)
        return os.dup(sealed)


def _has_parent(descriptor: int, status: os.stat_result) -> bool:
    if not stat.S_ISDIR(status.st_mode):
        return False
    return not os.path.samestat(status, os.stat("..", dir_fd=descriptor))
