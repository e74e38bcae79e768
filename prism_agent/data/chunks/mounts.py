"""Mounts the file systems in blobs: EROFS, on a loop device, on a file of the chunk server.

No mount is attached to a path. So there is nothing to clean up: when the agent and the last sandbox
are gone, the kernel frees the mounts and the devices, and then the chunk server ends. An agent
process starts a server of its own. Those of earlier ones go on for the sandboxes that use them.
"""

import contextlib
import errno
import os
import select
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Final, NamedTuple

from prism_agent.data.chunks import server
from prism_agent.data.chunks.store import ChunkStore
from prism_agent.linux import loop_device
from prism_agent.linux.mounts import create_mount
from prism_agent.linux.user_namespace import has_root

#: File systems that stay mounted for later sandboxes, which then share the kernel's cache of them.
_KEPT_MAX: Final = 512
#: How far the kernel reads ahead in a blob that lacks chunks. It reads this much around each page
#: of a program, so more would multiply the data that a start needs.
_AHEAD_BYTES: Final = 128 * 1024
#: How long `close` waits for the end of a server that no sandbox needs.
_END_S: Final = 2.0
_READ_ONLY: Final = {"ro": None}


class _Mounted(NamedTuple):
    device: str
    mount: int


def problem() -> str:
    """Return why this agent cannot mount blobs; empty if it can."""
    if not has_root():
        return "the agent does not run as root"
    try:
        os.close(os.open("/dev/fuse", os.O_RDWR | os.O_CLOEXEC))
    except OSError as error:
        return f"/dev/fuse cannot be opened: {error.strerror}; try `modprobe fuse`"
    try:
        # The kernel loads its module for this.
        os.close(create_mount("erofs", "/dev/null", _READ_ONLY))
    except OSError as error:
        if error.errno in (errno.ENODEV, errno.EPERM):
            return f"the kernel cannot mount EROFS: {error.strerror}"
    return ""


class BlobMounts:
    """Mounts blobs. Methods block, and can run in any thread.

    Args:
        store: The blobs.
    """

    def __init__(self, store: ChunkStore) -> None:
        self._store = store
        self._lock = threading.Lock()
        #: By the id of the blob; the most recently used last.
        self._mounted: dict[str, _Mounted] = {}
        #: The mount of the server's files, and a pipe that ends with the server; -1: there is none.
        self._files = self._alive = -1
        #: Wall clock time at which the server was started.
        self._started_s = 0.0
        #: For each server that was killed: from when to when it was used for mounts.
        self._lost: list[tuple[float, float]] = []

    def is_lost(self, mounted_s: float) -> bool:
        """Return whether the server of the mounts of some wall clock time was killed.

        Such mounts never work again. This does not block.
        """
        if mounted_s >= self._started_s and self._alive >= 0 and _has_ended(self._alive, 0):
            return True
        return any(begin_s <= mounted_s <= end_s for begin_s, end_s in self._lost)

    def open(self, blob_id: str) -> int:
        """Return a descriptor of a new mount of a blob. The chunks after its content must be here.

        Raises:
            OSError: It cannot be mounted.
        """
        with self._lock:
            mounted = self._find_or_mount(blob_id)
            # The kernel finds that the device is mounted, and shares the file system.
            return create_mount("erofs", mounted.device, _READ_ONLY)

    def open_device(self, blob_id: str) -> int:
        """Return a descriptor of the read-only device that `open` would mount."""
        with self._lock:
            return os.open(self._find_or_mount(blob_id).device, os.O_RDONLY | os.O_CLOEXEC)

    def _find_or_mount(self, blob_id: str) -> _Mounted:
        if self._alive < 0 or _has_ended(self._alive, 0):
            if self._alive >= 0:
                self._lost.append((self._started_s, time.time()))
            self._started_s = time.time()
            self._close_all()
            self._start_server()
        mounted = self._mounted.pop(blob_id, None) or self._mount(blob_id)
        self._mounted[blob_id] = mounted
        if len(self._mounted) > _KEPT_MAX:
            os.close(self._mounted.pop(next(iter(self._mounted))).mount)
        return mounted

    def has(self, blob_id: str) -> bool:
        """Return whether a blob is mounted already."""
        return blob_id in self._mounted

    def note_complete(self, blob_id: str) -> None:
        """Let the kernel read further ahead in a blob, because all its chunks are here now."""
        with self._lock:
            if (mounted := self._mounted.get(blob_id)) is not None:
                with open(mounted.device, "rb", buffering=0) as device:
                    loop_device.set_read_ahead(device.fileno(), loop_device.AHEAD_BYTES)

    def forget(self, blob_id: str) -> None:
        """Unmount a blob that no sandbox uses."""
        with self._lock:
            if (mounted := self._mounted.pop(blob_id, None)) is not None:
                os.close(mounted.mount)

    def close(self, *, is_needed: bool) -> None:
        """Give up all mounts.

        Args:
            is_needed: Whether sandboxes may still use some. Otherwise wait until the server ends.
        """
        with self._lock:
            self._close_all(0 if is_needed else _END_S)

    def _close_all(self, wait_s: float = 0) -> None:
        for mounted in self._mounted.values():
            os.close(mounted.mount)
        self._mounted.clear()
        if self._alive >= 0:
            os.close(self._files)
            _has_ended(self._alive, wait_s)
            alive, self._files, self._alive = self._alive, -1, -1
            os.close(alive)

    def _mount(self, blob_id: str) -> _Mounted:
        device = loop_device.attach(Path(f"/proc/self/fd/{self._files}/{blob_id}"), read_only=True)
        try:
            if self._store.open(blob_id).missing():
                loop_device.set_read_ahead(device, _AHEAD_BYTES)
            path = loop_device.device_path(device)
            return _Mounted(path, create_mount("erofs", path, _READ_ONLY))
        finally:
            os.close(device)

    def _start_server(self) -> None:
        with contextlib.ExitStack() as always, contextlib.ExitStack() as undo:
            device = os.open("/dev/fuse", os.O_RDWR | os.O_CLOEXEC)
            always.callback(os.close, device)
            options = {"fd": str(device), "rootmode": "40000", "user_id": "0", "group_id": "0"}
            files = create_mount("fuse", "prism-chunks", {**options, **_READ_ONLY})
            undo.callback(os.close, files)
            alive, of_server = os.pipe2(os.O_CLOEXEC)
            undo.callback(os.close, alive)
            always.callback(os.close, of_server)
            status = subprocess.call(  # noqa: S603
                [
                    sys.executable,
                    "-S",
                    "-m",
                    server.__name__,
                    str(device),
                    self._store.directory.absolute(),
                ],
                stdin=subprocess.DEVNULL,
                stdout=of_server,
                stderr=subprocess.DEVNULL,
                pass_fds=[device],
                start_new_session=True,
                cwd="/",
                env={"PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
            )
            if status:
                raise OSError(errno.EIO, f"the chunk server has ended with status {status}")
            undo.pop_all()
        self._files, self._alive = files, alive


def _has_ended(pipe: int, wait_s: float) -> bool:
    poll = select.poll()
    poll.register(pipe, select.POLLIN)
    return bool(poll.poll(1000 * wait_s))
