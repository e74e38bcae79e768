"""Turns the archive of a layer into a blob, and a blob into files that a sandbox can use."""

import contextlib
import errno
import functools
import hashlib
import os
import stat
import threading
from collections.abc import Callable, Generator, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from prism_agent.data.chunks import mounts
from prism_agent.data.chunks.blob import CHUNK_BYTES, INDEX_BYTES_MAX, Blob
from prism_agent.data.chunks.fetcher import Fetcher
from prism_agent.data.chunks.store import IndexBuilder
from prism_agent.data.content.store import ContentStore
from prism_agent.data.images.errors import ImageUnusableError
from prism_agent.data.images.records import Layer
from prism_agent.data.images.worker import process as worker
from prism_agent.data.images.worker.protocol import ListedFile
from prism_agent.data.images.worker.tree import OPAQUE
from prism_agent.linux import user_namespace
from prism_agent.linux.mounts import clone_mount
from prism_agent.storage.file_remover import remove_tree
from prism_agent.storage.journal import boot_id
from prism_contract.limits import MIB
from prism_formats.archive.attributes import is_copied, write_attributes

#: `check` is called each time that this many more bytes were written.
_CHECK_BYTES: Final = 1 * MIB
#: The metadata of a layer may be larger than its archive by this much.
_METADATA_SLACK_BYTES: Final = 1 * MIB
#: Maximum size of one file's entry in a layer listing, with its attributes and data extents.
_LISTING_ENTRY_BYTES_MAX: Final = 4 * MIB
_CREATE_FLAGS: Final = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC


def index_layer(
    draft: IndexBuilder, parts: Generator[bytes, None, None], check: Callable[[int], None]
) -> Layer:
    """Store a layer while it arrives. Blocking.

    An unprivileged worker parses the layer. This process only stores chunks under their digests, so
    even a compromised worker cannot change other layers.

    Args:
        draft: Gets the chunks and the index.
        parts: The archive, which can be compressed.
        check: Called periodically and at the end with the current size. It can raise to abort
            indexing.

    Raises:
        WorkerError: It is not a valid layer.
        OSError: It cannot be stored.
    """
    digest = hashlib.sha256()
    checked_bytes = 0

    def add(chunk: bytes) -> None:
        nonlocal checked_bytes
        if draft.size_bytes >= checked_bytes:
            checked_bytes = draft.size_bytes + _CHECK_BYTES
            check(draft.size_bytes)
        draft.add(chunk)

    device_layout = bytearray()
    with worker.piped("index_layer", parts) as output:
        for chunk in worker.read_frames(output, CHUNK_BYTES):
            digest.update(chunk)
            add(chunk)
        size_bytes = draft.content_bytes = draft.size_bytes
        for chunk in worker.read_frames(output, CHUNK_BYTES):
            # Paths can name directories that take no space in the archive.
            if draft.size_bytes - size_bytes > size_bytes + _METADATA_SLACK_BYTES:
                raise worker.WorkerError("it has too many directories without entries")
            add(chunk)
        for part in worker.read_frames(output, CHUNK_BYTES):
            device_layout += part
            if len(device_layout) > INDEX_BYTES_MAX // 2:
                raise worker.WorkerError("its device layout is too large")
    if len(device_layout) % 24 != 8:
        raise worker.WorkerError("its device layout is invalid")
    try:
        blob_id = draft.finish(
            size_bytes, int.from_bytes(device_layout[:8], "little"), bytes(device_layout[8:])
        )
    except ValueError as error:
        raise worker.WorkerError(str(error)) from None
    check(draft.size_bytes)
    return Layer(f"sha256:{digest.hexdigest()}", blob_id, draft.size_bytes, draft.disk_bytes)


class LayerFiles:
    """Gives sandboxes the files of layers. Methods block, and can run in any thread.

    Layers are mounted, and their data is fetched on demand. If the kernel or the agent's privileges
    do not allow that, layers are fetched completely and unpacked.

    Args:
        content: Has the layers.
        is_data_set: See `IsDataSet`.
    """

    def __init__(self, content: ContentStore, is_data_set: mounts.IsDataSet = None) -> None:
        #: Why layers must be unpacked; empty means that they are mounted.
        self.unpack_reason = mounts.problem()
        self._mounts = content.mounts
        self._fetcher = content.fetcher
        self._is_data_set = is_data_set
        # Unpacked files are not synced, so they are valid only until the next reboot.
        self._directory = content.directory / "unpacked" / boot_id()
        self._unpack_locks: dict[str, threading.Lock] = {}

    def recover(self) -> None:
        """Remove unpacked layers that are incomplete, or may be damaged."""
        self._directory.mkdir(parents=True, exist_ok=True)
        others = (each for each in self._directory.parent.iterdir() if each != self._directory)
        for path in (*others, *self._directory.glob("*.new")):
            remove_tree(path)

    def prepare(self) -> None:
        """Start the chunk server ahead of the first mount, if this node mounts layers."""
        if not self.unpack_reason:
            self._mounts.prepare()

    def open_device(self, blob_id: str) -> int:
        """Return a descriptor of a read-only device with the EROFS file system of a layer.

        Raises:
            OSError, PrismError: Its data is missing, or this node unpacks layers.
        """
        if self.unpack_reason:
            raise OSError(
                errno.ENOTSUP, f"this node cannot make disks of layers: {self.unpack_reason}"
            )
        if not self._mounts.has(blob_id):
            self._fetcher.open_for_mount(blob_id)
        return self._mounts.open_device(blob_id, self._is_data_set)

    def mount(self, blob_id: str) -> int:
        """Return a descriptor of a new mount with the files of a layer.

        Raises:
            OSError, PrismError: Its data is missing, or cannot be used.
        """
        if not self.unpack_reason:
            if not self._mounts.has(blob_id):
                # Fetch the metadata before taking the lock, so that other mounts do not wait.
                self._fetcher.open_for_mount(blob_id)
            return self._mounts.open(blob_id, self._is_data_set)
        path = self._directory / blob_id
        with self._unpack_locks.setdefault(blob_id, threading.Lock()):
            if not path.exists():
                draft = path.with_suffix(".new")
                try:
                    _unpack(self._fetcher.open(blob_id), self._fetcher, draft)
                    draft.rename(path)
                except (worker.WorkerError, ValueError, LookupError, msgspec.MsgspecError) as error:
                    raise ImageUnusableError(f"a layer cannot be unpacked: {error}") from None
                finally:
                    remove_tree(draft, ignore_errors=True)
        return clone_mount(path)

    def stack(self, layers: Sequence[Layer]) -> tuple["StoredLayer", ...]:
        """Return the layers of an image as an overlay needs them, the topmost first."""
        # overlayfs rejects duplicate layers. Keep the upper duplicate, which hides the lower one
        # completely.
        blobs = dict.fromkeys(layer.blob for layer in reversed(layers))
        return tuple(StoredLayer(each, self) for each in blobs)

    def read_failure_reason(
        self, blobs: Iterable[str], mounted_s: float, since_s: float
    ) -> str | None:
        """Return why a read of the given layers has failed; None if none has. This does not block.

        Sandboxes share the page cache of a layer, so a read cannot be attributed to one sandbox.

        Args:
            blobs: The layers.
            mounted_s: Wall clock time at which the sandbox mounted the layers.
            since_s: Wall clock time before which failures do not count.
        """
        if self._mounts.is_lost(mounted_s):
            return "the chunk server of the node was killed; stop the sandbox and start it again"
        failed_s, reason = max(map(self._fetcher.last_failure, blobs), default=(0.0, ""))
        return (reason or "the node has not got the data") if failed_s > since_s else None

    def release(self, blob_id: str) -> None:
        """Remove the unpacked files of a blob that was removed."""
        with self._unpack_locks.setdefault(blob_id, threading.Lock()):
            # Rename first, so that a killed agent leaves no partly removed layer.
            with contextlib.suppress(FileNotFoundError):
                path = self._directory / blob_id
                remove_tree(path.rename(path.with_suffix(".new")), ignore_errors=True)
            del self._unpack_locks[blob_id]


@dataclass(frozen=True, slots=True)
class StoredLayer:
    """A layer of an `Image`."""

    blob: str
    files: LayerFiles

    def mount(self) -> int:
        """Return a descriptor of a new mount of the layer. See `LayerFiles.mount`."""
        return self.files.mount(self.blob)

    def open_device(self) -> int:
        """Return a descriptor of the layer's read-only device. See `LayerFiles.open_device`."""
        return self.files.open_device(self.blob)


def _unpack(blob: Blob, fetcher: Fetcher, root: Path) -> None:
    """Write the files of a layer into a new directory.

    Each file is new, and is in a directory that was created here. So no link leads outside.
    """
    root.mkdir()
    root.chmod(0o755)  # regardless of the umask
    os.chown(root, *(user_namespace.owner_in_sandboxes(0),) * 2)
    directories = {0: os.fsencode(root)}
    others = dict[int, bytes]()
    created = []
    read = functools.lru_cache(1)(blob.read)  # many small files share a chunk
    root_time_ns = 0
    with worker.piped("list_layer", fetcher.read_content(blob)) as output:
        for number, frame in enumerate(worker.read_frames(output, _LISTING_ENTRY_BYTES_MAX)):
            listed = msgspec.msgpack.decode(frame, type=ListedFile)
            if number == 0:
                root_time_ns = listed.modified_ns
                continue
            if b"/" in listed.name or listed.name in (b"", b".", b".."):
                raise ValueError("a file has an invalid name")
            path = directories[listed.directory] + b"/" + listed.name
            if listed.first == number:
                if not _create(path, listed, blob, read):
                    continue
                (directories if stat.S_ISDIR(listed.mode) else others)[number] = path
                created.append((path, listed))
            elif listed.first in others:
                os.link(others[listed.first], path, follow_symlinks=False)
    # Set the properties last, because new files change the times of directories, and inherit their
    # ACLs.
    for path, listed in created:
        _set_properties(path, listed)
    os.utime(root, ns=(root_time_ns, root_time_ns))


def _create(
    path: bytes, listed: ListedFile, blob: Blob, read: Callable[[int], bytes | None]
) -> bool:
    """Create a file of any type. Return False for a device: sandboxes could not open it anyway."""
    kind = stat.S_IFMT(listed.mode)
    if kind == stat.S_IFDIR:
        os.mkdir(path, 0o700)
    elif kind == stat.S_IFLNK:
        os.symlink(listed.target, path)
    elif kind == stat.S_IFREG:
        with open(os.open(path, _CREATE_FLAGS, 0o600), "wb") as file:
            for offset, position, size in listed.data:
                file.seek(offset)
                for number, start, part_bytes in blob.index.in_stream(position, size):
                    if (data := read(number)) is None:
                        raise OSError(errno.EIO, "a chunk of the image is missing")
                    file.write(memoryview(data)[start : start + part_bytes])
            file.truncate(listed.size)
    elif kind == stat.S_IFIFO or (kind, listed.device) == (stat.S_IFCHR, (0, 0)):
        os.mknod(path, kind)
    else:
        return False
    return True


def _set_properties(path: bytes, listed: ListedFile) -> None:
    id_offset = user_namespace.owner_in_sandboxes(0)
    os.chown(path, listed.uid + id_offset, listed.gid + id_offset, follow_symlinks=False)
    if not stat.S_ISLNK(listed.mode):
        os.chmod(path, stat.S_IMODE(listed.mode))
        if OPAQUE in listed.attributes:
            os.setxattr(path, b"user.overlay.opaque" if id_offset else OPAQUE, b"y")
        for name, value in listed.attributes.items():
            # As in Docker, an attribute that the node's file system refuses is left out.
            with contextlib.suppress(OSError, ValueError):
                if is_copied(name):
                    write_attributes(
                        os.fsdecode(path), {name: value}, id_offset.__add__, keep_privileges=True
                    )
    os.utime(path, ns=(listed.modified_ns,) * 2, follow_symlinks=False)
