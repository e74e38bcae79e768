"""Freezes the disks of running sandboxes for a copy.

A freeze takes 40 to 100 ms, because the kernel waits for all processors three times. So callers use
it only as a last resort.
"""

import contextlib
import errno
import fcntl
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from prism_agent.data.disks.disk import mount_again
from prism_agent.linux.libc import check, libc

#: Numbers of ioctl requests, from <linux/fs.h>.
_FIFREEZE: Final = 0xC004_5877
_FITHAW: Final = 0xC004_5878
#: Maximum duration of a freeze.
_FROZEN_S_MAX: Final = 600
#: A script that thaws the disk when the agent closes the pipe or the timeout expires. Its
#: arguments are the timeout and the path of the file system.
_THAW_SCRIPT: Final = 'read -r -t "$0"; exec fsfreeze --unfreeze "$1"'


@contextlib.contextmanager
def frozen(path: Path) -> Iterator[None]:
    """Keep the file system of a mounted disk complete and unchanged. Writes to it wait meanwhile.

    If this process is killed, a guard process thaws the file system. If the guard is killed too,
    the file system stays frozen until `thaw` is called.

    Raises:
        OSError: The disk is not mounted, its data cannot be written, or the `with` block took more
            than ten minutes. Then the file system may have changed meanwhile.
    """
    with _open_mounted(path) as root:
        # Write most of the data before the freeze, so that the freeze is shorter.
        check(libc.syncfs(root), "sync the sandbox's disk")
        with _thaw_guard(root):
            fcntl.ioctl(root, _FIFREEZE, 0)
            try:
                yield
            finally:
                _thaw(root)


def _thaw(root: int) -> None:
    try:
        fcntl.ioctl(root, _FITHAW, 0)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        text = "the disk was written meanwhile: the copy took too long"
        raise OSError(errno.ETIMEDOUT, text) from None


@contextlib.contextmanager
def _thaw_guard(root: int) -> Iterator[None]:
    """Run a process that thaws a file system if this process ends, or after a time limit."""
    command = ("bash", "-c", _THAW_SCRIPT, str(_FROZEN_S_MAX), f"/proc/self/fd/{root}")
    guard = subprocess.Popen(  # noqa: S603
        command,
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        pass_fds=(root,),
        start_new_session=True,
    )
    try:
        yield
    finally:
        # Kill the guard, whose descriptor would keep the disk mounted. It has no child processes.
        guard.send_signal(signal.SIGKILL)
        guard.communicate()


def thaw(path: Path) -> None:
    """Thaw a disk that an earlier process left frozen. Does nothing if it is not frozen."""
    with contextlib.suppress(OSError), _open_mounted(path) as root:
        fcntl.ioctl(root, _FITHAW, 0)


@contextlib.contextmanager
def _open_mounted(path: Path) -> Iterator[int]:
    """Return a descriptor of the root directory of a mounted disk, which keeps it mounted."""
    mount = mount_again(path)
    try:
        root = os.open(f"/proc/self/fd/{mount}", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            yield root
        finally:
            os.close(root)
    finally:
        os.close(mount)


@contextlib.contextmanager
def recording_freeze(directory: Path, disk: Path) -> Iterator[None]:
    """Keep a marker file in the `with` block, so that `thaw_disks` finds the disk after a crash."""
    directory.mkdir(mode=0o700, exist_ok=True)
    marker = directory / disk.parent.name
    marker.write_bytes(os.fsencode(disk))
    try:
        yield
    finally:
        marker.unlink(missing_ok=True)


def thaw_disks(directory: Path) -> None:
    """Thaw the disks that an earlier agent process left frozen.

    Call this before anything else uses the disks.

    Args:
        directory: The directory of `recording_freeze`.
    """
    for marker in directory.iterdir() if directory.is_dir() else ():
        thaw(Path(os.fsdecode(marker.read_bytes())))
        marker.unlink()
