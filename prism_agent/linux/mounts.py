"""Mounts, resizes and unmounts file systems, and lists mount points."""

import contextlib
import ctypes
import errno
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from prism_agent.linux.libc import check, libc, syscall

#: From <sys/mount.h>.
_MS_NOSUID: Final = 2
_MS_NODEV: Final = 4
_MS_REMOUNT: Final = 32
_MNT_DETACH: Final = 2
#: System calls without functions in glibc before 2.36, from <asm/unistd.h>. All architectures have
#: the same numbers.
_SYS_OPEN_TREE: Final = 428
_SYS_FSOPEN: Final = 430
_SYS_FSCONFIG: Final = 431
_SYS_FSMOUNT: Final = 432
_SYS_FSPICK: Final = 433
#: FSOPEN_CLOEXEC, FSMOUNT_CLOEXEC and FSPICK_CLOEXEC have the same value.
_CLOEXEC: Final = 1
#: From <linux/fcntl.h>.
_AT_FDCWD: Final = -100
_AT_EMPTY_PATH: Final = 0x1000
#: From <linux/mount.h>.
_OPEN_TREE_CLONE: Final = 1
_FSPICK_EMPTY_PATH: Final = 8
#: OVERLAYFS_SUPER_MAGIC in <linux/magic.h>.
_OVERLAY: Final = 0x794C7630
#: Values of `enum fsconfig_command` in <linux/mount.h>.
_FSCONFIG_SET_FLAG: Final = 0
_FSCONFIG_SET_STRING: Final = 1
_FSCONFIG_CREATE: Final = 6
_FSCONFIG_RECONFIGURE: Final = 7
#: MOUNT_ATTR_NOSUID, MOUNT_ATTR_NODEV, MOUNT_ATTR_NOATIME.
_MOUNT_ATTRIBUTES: Final = 2 | 4 | 16
#: The kernel follows no symbolic link of such a mount.
_MOUNT_ATTR_NOSYMFOLLOW: Final = 0x20_0000


def create_mount(
    kind: str, source: str, options: Mapping[str, str | None], *, follows_links: bool = True
) -> int:
    """Mount a file system without attaching it to a path.

    The file system is unmounted when the last descriptor and the last copy of the mount are closed.

    Args:
        kind: Type of the file system, such as ext4.
        source: The device.
        options: Options with their values; None for those without a value.
        follows_links: If False, a path through one of its symbolic links fails with ELOOP.

    Returns:
        A descriptor of the mount, for `move_mount`.

    Raises:
        OSError: The mount failed.
    """
    attributes = _MOUNT_ATTRIBUTES
    if not follows_links:
        attributes |= _MOUNT_ATTR_NOSYMFOLLOW
    action = f"mount {source}"
    context = syscall(action, _SYS_FSOPEN, kind.encode(), _CLOEXEC)
    try:
        for name, value in {"source": source, **options}.items():
            command = _FSCONFIG_SET_FLAG if value is None else _FSCONFIG_SET_STRING
            text = 0 if value is None else value.encode()
            syscall(f"{action}: {name}", _SYS_FSCONFIG, context, command, name.encode(), text, 0)
        syscall(action, _SYS_FSCONFIG, context, _FSCONFIG_CREATE, 0, 0, 0)
        return syscall(action, _SYS_FSMOUNT, context, _CLOEXEC, attributes)
    finally:
        os.close(context)


def clone_mount(path: Path) -> int:
    """Return a descriptor of a new mount of a directory, which is not attached to any path.

    Raises:
        OSError: The mount failed.
    """
    flags = _OPEN_TREE_CLONE | os.O_CLOEXEC
    return syscall(f"mount {path}", _SYS_OPEN_TREE, _AT_FDCWD, os.fsencode(path), flags)


def copy_mount(mount: int) -> int:
    """Return a descriptor of another mount of the same file system as a result of `create_mount`.

    Raises:
        OSError: The mount failed. It always does before Linux 6.15.
    """
    flags = _OPEN_TREE_CLONE | _AT_EMPTY_PATH | os.O_CLOEXEC
    return syscall("copy a mount", _SYS_OPEN_TREE, mount, b"", flags)


def change_option(mount: int, name: str, value: str) -> None:
    """Change an option of a mounted file system, which can be in another mount namespace.

    Args:
        mount: A descriptor of the root directory of the mount.
        name: The option.
        value: Its new value.

    Raises:
        OSError: The file system has refused it.
    """
    action = f"change the {name} of a file system"
    context = syscall(action, _SYS_FSPICK, mount, b"", _CLOEXEC | _FSPICK_EMPTY_PATH)
    try:
        option = (name.encode(), value.encode())
        syscall(action, _SYS_FSCONFIG, context, _FSCONFIG_SET_STRING, *option, 0)
        syscall(action, _SYS_FSCONFIG, context, _FSCONFIG_RECONFIGURE, 0, 0, 0)
    finally:
        os.close(context)


def is_overlay(path: Path) -> bool:
    """Return whether a path is on an overlay file system, as in most containers.

    Raises:
        OSError: The path cannot be examined.
    """
    status = (ctypes.c_long * 32)()  # larger than struct statfs, which begins with the type
    check(libc.statfs(os.fsencode(path), status), f"examine {path}")
    return status[0] == _OVERLAY


def mount_tmpfs(path: Path, size_bytes: int, uid: int) -> None:
    """Mount a tmpfs of limited size that belongs to a user.

    Raises:
        OSError: The mount failed.
    """
    options = f"{_size_options(size_bytes)},mode=0755,uid={uid},gid={uid}"
    flags = _MS_NOSUID | _MS_NODEV
    check(
        libc.mount(b"prism", os.fsencode(path), b"tmpfs", flags, options.encode()), f"mount {path}"
    )


def resize_tmpfs(path: Path, size_bytes: int, content: str = "files in /workspace") -> None:
    """Change the size of a tmpfs. The new size applies wherever the file system is mounted.

    Args:
        path: A mount point of the file system.
        size_bytes: The new maximum size.
        content: What the file system holds, in words; used in the error message.

    Raises:
        OSError: The resize failed; ENOSPC if the files take more than the new size.
    """
    options = _size_options(size_bytes)
    flags = _MS_REMOUNT | _MS_NOSUID | _MS_NODEV
    if libc.mount(b"prism", os.fsencode(path), b"tmpfs", flags, options.encode()) != 0:
        number = ctypes.get_errno()
        if number == errno.EINVAL:
            text = f"the sandbox's {content} take more than {size_bytes >> 20} MiB"
            raise OSError(errno.ENOSPC, text)
        raise OSError(number, f"remount {path}: {os.strerror(number)}")


def ensure_tmpfs(path: Path, size_bytes: int, uid: int) -> None:
    """Mount a tmpfs, or resize the one that is already mounted.

    An existing file system keeps its size if its files do not fit into the new size.
    """
    if os.path.ismount(path):
        with contextlib.suppress(OSError):
            resize_tmpfs(path, size_bytes)
    else:
        mount_tmpfs(path, size_bytes, uid)


def unmount(path: Path) -> None:
    """Unmount everything at a path, even if files are open there.

    Does nothing if the path is not a mount point or does not exist.
    """
    while libc.umount2(os.fsencode(path), _MNT_DETACH) == 0:
        # Several file systems can be mounted at the same path. Continue until none is left.
        pass
    number = ctypes.get_errno()
    if number not in (errno.EINVAL, errno.ENOENT):
        raise OSError(number, f"unmount {path}: {os.strerror(number)}")


def unmount_below(directory: Path) -> None:
    """Unmount everything below a directory, even if files are open there.

    Raises:
        OSError: Something cannot be unmounted.
    """
    for path in mount_points_below(directory):
        unmount(path)


def mount_points_below(directory: Path) -> list[Path]:
    """Return the mount points below a directory, deepest first. They begin with `directory`."""
    prefix = f"{os.path.realpath(directory)}/"  # the kernel lists paths without links and `..`
    found = []
    for line in Path("/proc/self/mountinfo").read_bytes().split(b"\n")[:-1]:
        # The kernel writes white space and backslashes as octal escapes (proc_pid_mountinfo(5)).
        point = os.fsdecode(line.split(b" ")[4].decode("unicode_escape").encode("latin-1"))
        if point.startswith(prefix):
            found.append(directory / point.removeprefix(prefix))
    return sorted(found, key=lambda path: len(path.parts), reverse=True)


def _size_options(size_bytes: int) -> str:
    inodes = max(1024, size_bytes // 4096)
    return f"size={size_bytes},nr_inodes={inodes}"
