"""Mounts the file systems in blobs: EROFS, on a file of the chunk server.

A blob that lacks chunks is read through a loop device with direct I/O, so that the server gets only
the reads of programs, and only a limited number at a time. A complete blob is read through the page
cache of its file. The kernel then reads ahead across the small files in it, and most of them need
no request. From Linux 6.15 on, a complete blob needs no loop device, which saves a wait for the
device's threads at each file. But a layer of large files keeps using direct I/O, which reads such
files twice as fast and caches them only once.

No mount is attached to a path, so there is nothing to clean up. When the agent and the last sandbox
are gone, the kernel frees the mounts and the devices, and the chunk server exits. Each agent
process starts its own server. Servers of earlier agent processes keep running while sandboxes use
them.
"""

import contextlib
import errno
import os
import select
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final, TypeAlias

from prism_agent.data.chunks import server
from prism_agent.data.chunks.store import ChunkStore
from prism_agent.linux import loop_device
from prism_agent.linux.mounts import copy_mount, create_mount
from prism_agent.linux.user_namespace import has_root
from prism_agent.paths import python_environment

#: Number of file systems that stay mounted, so that later sandboxes share their page cache.
_CACHED_MOUNTS_MAX: Final = 1024
#: Read-ahead size for a blob with missing chunks. The kernel reads this much around each page of a
#: program, so a larger value would multiply the data that a sandbox fetches at its start.
_READ_AHEAD_BYTES: Final = 128 * 1024
#: Read-ahead size for the large files of a data set. Without it, chunks would be requested one at a
#: time from the disk or from a peer. From 2 MiB on, the kernel uses huge pages, which can cost
#: three times the CPU time in a virtual machine.
_DATA_SET_READ_AHEAD_BYTES: Final = 1536 * 1024
#: Read-ahead size for the file of a complete blob, across the files in the blob. A larger value is
#: hardly faster, and would add to the first reads, which other nodes prefetch.
_COMPLETE_BLOB_READ_AHEAD_BYTES: Final = 256 * 1024
#: A blob has large files if they have this size on average.
_LARGE_FILE_BYTES: Final = 4 * 1024 * 1024
#: How long `close` waits for a server to exit if no sandbox needs the server.
_SERVER_EXIT_TIMEOUT_S: Final = 2.0
_READ_ONLY: Final = {"ro": None}
#: For the layer of an image: returns whether it is a data set. None for a blob with random access,
#: such as the memory of a virtual machine.
IsDataSet: TypeAlias = Callable[[str], bool] | None


@dataclass(slots=True)
class _OpenBlob:
    """The file of a blob, with the loop device and the mount that were needed so far."""

    path: Path
    is_complete: bool
    #: Whether the blob is read with direct I/O even when it is complete.
    stays_direct: bool
    #: How far the kernel reads ahead with direct I/O.
    ahead_bytes: int
    #: Descriptors; -1 if there is none.
    device: int = -1
    mount: int = -1
    #: Whether `mount` reads the file itself, and not the device.
    is_file_backed: bool = False

    @property
    def _uses_page_cache(self) -> bool:
        return self.is_complete and not self.stays_direct

    def new_mount(self) -> int:
        """Return a descriptor of a mount. All mounts of the blob share the page cache."""
        if self.mount < 0 and not (self._uses_page_cache and self._mount_file()):
            self.mount = create_mount("erofs", self.device_path(), _READ_ONLY)
        if self.is_file_backed:
            return copy_mount(self.mount)
        # The kernel finds that the device is mounted, and shares the file system.
        return create_mount("erofs", self.device_path(), _READ_ONLY)

    def device_path(self) -> str:
        if self.device < 0:
            self.device = loop_device.attach(self.path, read_only=True)
            self._configure_device()
        return loop_device.device_path(self.device)

    def mark_complete(self) -> None:
        if self.is_complete:
            return
        self.is_complete = True
        if self.device >= 0:
            self._configure_device()
        if self.mount >= 0 and self._uses_page_cache:
            self._mount_file()  # for later sandboxes

    def close(self) -> None:
        for descriptor in (self.mount, self.device):
            if descriptor >= 0:
                os.close(descriptor)

    def _configure_device(self) -> None:
        if self._uses_page_cache:
            loop_device.set_read_ahead(self.device, loop_device.AHEAD_BYTES)
            loop_device.use_page_cache(self.device)
        else:
            loop_device.set_read_ahead(self.device, self.ahead_bytes)

    def _mount_file(self) -> bool:
        """Replace `mount` by one without a device. Return False if the kernel cannot do that."""
        try:
            mount = create_mount("erofs", str(self.path), _READ_ONLY)
        except OSError:
            return False
        try:
            # Check that the mount can be cloned: a second mount of the file would not share the
            # cache.
            os.close(copy_mount(mount))
        except OSError:
            os.close(mount)
            return False
        if self.mount >= 0:
            os.close(self.mount)
        self.mount = mount
        self.is_file_backed = True
        return True


def problem() -> str | None:
    """Return why this agent cannot mount blobs; None if it can."""
    if not has_root():
        return "prism-agent does not run as root"
    try:
        os.close(os.open("/dev/fuse", os.O_RDWR | os.O_CLOEXEC))
    except OSError as error:
        return f"/dev/fuse cannot be opened: {error.strerror}; try `modprobe fuse`"
    try:
        # This attempt makes the kernel load the EROFS module.
        os.close(create_mount("erofs", "/dev/null", _READ_ONLY))
    except OSError as error:
        if error.errno in (errno.ENODEV, errno.EPERM):
            return f"the kernel cannot mount EROFS: {error.strerror}"
    return None


class BlobMounts:
    """Mounts blobs. Methods block, and can run in any thread.

    Args:
        store: The chunk store.
    """

    def __init__(self, store: ChunkStore) -> None:
        self._store = store
        self._lock = threading.Lock()
        #: The open blobs by id, the most recently used last.
        self._mounted: dict[str, _OpenBlob] = {}
        #: The FUSE mount, and a socket that closes when the server exits; -1 without a server.
        self._fuse_mount = self._liveness_socket = -1
        #: Wall clock time at which the server was started.
        self._started_s = 0.0
        #: For each server that was killed: the interval in which it served new mounts.
        self._killed_server_intervals: list[tuple[float, float]] = []

    def is_lost(self, mounted_s: float) -> bool:
        """Return whether the server that was running at wall clock time `mounted_s` was killed.

        The mounts of a killed server never work again. The result is true before the first read
        fails for that reason. This method does not block.
        """
        if (
            mounted_s >= self._started_s
            and self._liveness_socket >= 0
            and _has_ended(self._liveness_socket, 0)
        ):
            return True
        return any(
            begin_s <= mounted_s <= end_s for begin_s, end_s in self._killed_server_intervals
        )

    def open(self, blob_id: str, is_data_set: IsDataSet = None) -> int:
        """Return a descriptor of a new mount of a blob. Its metadata chunks must be local.

        Raises:
            OSError: It cannot be mounted.
        """
        with self._lock:
            return self._find_or_open(blob_id, is_data_set).new_mount()

    def open_device(self, blob_id: str, is_data_set: IsDataSet = None) -> int:
        """Return a descriptor of the read-only device with the file system of a blob."""
        with self._lock:
            return os.open(
                self._find_or_open(blob_id, is_data_set).device_path(), os.O_RDONLY | os.O_CLOEXEC
            )

    def prepare(self) -> None:
        """Start the chunk server, so that the first mount need not wait for it."""
        with self._lock, contextlib.suppress(OSError):  # the first mount reports the error
            self._ensure_server()

    def _ensure_server(self) -> None:
        if self._liveness_socket < 0 or _has_ended(self._liveness_socket, 0):
            if self._liveness_socket >= 0:
                self._killed_server_intervals.append((self._started_s, time.time()))
            self._started_s = time.time()
            self._close_all()
            self._start_server()

    def _find_or_open(self, blob_id: str, is_data_set: IsDataSet) -> _OpenBlob:
        self._ensure_server()
        mounted = self._mounted.pop(blob_id, None) or self._open(blob_id, is_data_set)
        self._mounted[blob_id] = mounted
        if len(self._mounted) > _CACHED_MOUNTS_MAX:
            self._mounted.pop(next(iter(self._mounted))).close()
        return mounted

    def _open(self, blob_id: str, is_data_set: IsDataSet) -> _OpenBlob:
        blob = self._store.open(blob_id)
        path = Path(f"/proc/self/fd/{self._fuse_mount}/{blob_id}")
        has_large_files = blob.index.content_bytes >= _LARGE_FILE_BYTES * blob.index.extents
        if is_data_set is None or not has_large_files:
            return _OpenBlob(path, not blob.missing(), False, _READ_AHEAD_BYTES)
        ahead_bytes = _DATA_SET_READ_AHEAD_BYTES if is_data_set(blob_id) else _READ_AHEAD_BYTES
        return _OpenBlob(path, not blob.missing(), True, ahead_bytes)

    def has(self, blob_id: str) -> bool:
        """Return whether a blob is already mounted."""
        open_blob = self._mounted.get(blob_id)
        return open_blob is not None and max(open_blob.mount, open_blob.device) >= 0

    def mark_complete(self, blob_id: str) -> None:
        """Increase the read-ahead of a blob, because all its chunks are now stored locally."""
        with self._lock:
            if (mounted := self._mounted.get(blob_id)) is not None:
                mounted.mark_complete()

    def forget(self, blob_id: str) -> None:
        """Unmount a blob that no sandbox uses."""
        with self._lock:
            if (mounted := self._mounted.pop(blob_id, None)) is not None:
                mounted.close()

    def close(self, *, is_needed: bool) -> None:
        """Release all mounts.

        Args:
            is_needed: Whether sandboxes may still use mounts. If not, wait until the server exits.
        """
        with self._lock:
            self._close_all(0 if is_needed else _SERVER_EXIT_TIMEOUT_S)

    def _close_all(self, wait_s: float = 0) -> None:
        for mounted in self._mounted.values():
            mounted.close()
        self._mounted.clear()
        if self._liveness_socket >= 0:
            os.close(self._fuse_mount)
            _has_ended(self._liveness_socket, wait_s)
            liveness_socket = self._liveness_socket
            self._fuse_mount = -1
            self._liveness_socket = -1
            os.close(liveness_socket)

    def _start_server(self) -> None:
        with contextlib.ExitStack() as always, contextlib.ExitStack() as undo:
            device = os.open("/dev/fuse", os.O_RDWR | os.O_CLOEXEC)
            always.callback(os.close, device)
            options = {"fd": str(device), "rootmode": "40000", "user_id": "0", "group_id": "0"}
            # A server that was taken over could present a blob as a link to the node's key or disk.
            files = create_mount(
                "fuse", "prism-chunks", {**options, **_READ_ONLY}, follows_links=False
            )
            undo.callback(os.close, files)
            agent_end, server_end = socket.socketpair()
            undo.enter_context(agent_end)
            always.enter_context(server_end)
            # Reads fail when the kernel releases the device, and `is_lost` must be true by then.
            # A dying process releases its files in no fixed order. But nobody receives this
            # message, so it keeps the device open until the server's socket has closed.
            socket.send_fds(agent_end, [b"\0"], [device])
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
                stdout=server_end.fileno(),
                stderr=subprocess.DEVNULL,
                pass_fds=[device],
                start_new_session=True,
                cwd="/",
                env=python_environment(),
            )
            if status:
                raise OSError(errno.EIO, f"the chunk server has ended with status {status}")
            undo.pop_all()
        self._fuse_mount = files
        self._liveness_socket = agent_end.detach()
        # In a container, /sys can be read-only. The kernel then reads 128 KiB ahead.
        with contextlib.suppress(OSError):
            # `fstat` waits for FUSE_INIT, after which the kernel no longer resets read_ahead_kb.
            number = os.minor(os.fstat(files).st_dev)
            Path(f"/sys/class/bdi/0:{number}/read_ahead_kb").write_text(
                str(_COMPLETE_BLOB_READ_AHEAD_BYTES // 1024), encoding="ascii"
            )


def _has_ended(liveness_socket: int, wait_s: float) -> bool:
    poll = select.poll()
    poll.register(liveness_socket, select.POLLIN)
    return bool(poll.poll(1000 * wait_s))
