"""The chunks on this node's disk. Equal chunks are stored once.

    pool/ab/abcd…        each chunk
    blobs/ID/index       each blob
    blobs/ID/abcd…       a hard link for each of its chunks that is here
    tmp/…                blobs that are being written or removed

The file system counts the links of a chunk. So a chunk is removed with the last blob that has it,
and the agent needs no table of chunks in its memory.
"""

import contextlib
import errno
import functools
import logging
import os
import re
import tempfile
import threading
import time
from array import array
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final

from prism_agent.data.chunks.blob import (
    CHUNK_BYTES,
    DAMAGED,
    FIRST_READS,
    FIRST_READS_MAX,
    INDEX,
    INDEX_BYTES_MAX,
    VERIFIED_MTIME,
    Blob,
    Index,
    blake3_digest,
    read_chunk,
)
from prism_agent.data.chunks.files import (
    make_directory,
    read_regular,
    remove_anything,
    replace_anything,
    write_regular,
)

logger = logging.getLogger(__name__)

#: The id of a blob, and the name of a chunk.
ID: Final = re.compile("[0-9a-f]{64}")
#: Chunks that `evict` keeps per blob: twice as many as the blob's reads can wait for at a time.
LATEST_CHUNKS: Final = 128
#: Number of indexes cached in memory. The index of a 1 GiB layer takes about 1 MiB.
_OPEN_BLOBS_MAX: Final = 48


class ChunkStore:
    """Stores blobs. Methods block, and can run in any thread.

    The caller must not use a blob during or after its removal.

    Args:
        directory: The directory; created if necessary.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._pool = f"{directory}/pool"
        self._blobs = f"{directory}/blobs"
        self._tmp = str(directory / "tmp")
        directory.mkdir(mode=0o700, exist_ok=True)
        for path in (self._pool, self._blobs, self._tmp):
            make_directory(path)
        self._used_bytes = 0
        self._began_s = time.time()
        self._lock = threading.Lock()
        self._open = functools.lru_cache(_OPEN_BLOBS_MAX)(Blob)
        self.forget_indexes = self._open.cache_clear
        #: Blobs that this process has saved or loaded completely. Records may know of more.
        self.complete: set[str] = set()
        #: The blobs that were complete and have lost chunks; see `Scrubber`.
        self.damaged: set[str] = set()
        #: Tries to fetch the missing chunks of some blobs. A `Fetcher` sets this.
        self.repair: Callable[[Iterable[str]], None] = lambda _: None

    @property
    def used_bytes(self) -> int:
        """Size of all chunks and indexes.

        The value is too small until `measure` has finished. It stays too small by the old data
        that is shared or removed before `measure` reaches it.
        """
        return max(0, self._used_bytes)

    def recover(self) -> None:
        """Remove the temporary files of an earlier agent process. Call this first."""
        paths = [f"{self._tmp}/{it}" for it in os.listdir(self._tmp)]
        paths += (f"{self._blobs}/{it}" for it in os.listdir(self._blobs) if not ID.fullmatch(it))
        for path in paths:
            try:
                self.remove(path)
            except OSError as error:
                logger.warning("cannot remove unused data", extra={"error": str(error)})
        # That has changed the ctime of shared chunks, which `measure` must still count.
        self._used_bytes = 0
        self._began_s = time.time()

    def measure(self) -> None:
        """Measure the data stored by earlier agent processes, and remove unreferenced chunks."""
        for blob_id in self.ids():
            with contextlib.suppress(OSError):
                status = os.stat(f"{self._blobs}/{blob_id}/{INDEX}")
                if status.st_ctime <= self._began_s:
                    self.count(min(status.st_size, INDEX_BYTES_MAX))
        for group in os.listdir(self._pool):
            with contextlib.suppress(OSError), os.scandir(f"{self._pool}/{group}") as entries:
                for entry in entries:
                    with contextlib.suppress(OSError):
                        status = entry.stat()
                        if status.st_ctime > self._began_s:
                            continue
                        if status.st_nlink == 1 or not entry.is_file():
                            remove_anything(entry.path)
                        else:
                            self.count(min(status.st_size, CHUNK_BYTES))

    def ids(self) -> set[str]:
        """Return the ids of all blobs, also of those that lack chunks."""
        return set(filter(ID.fullmatch, os.listdir(self._blobs)))

    def open(self, blob_id: str) -> Blob:
        """Return a blob.

        Raises:
            FileNotFoundError: This node does not have the blob's index, or the index is damaged.
        """
        if ID.fullmatch(blob_id) and os.path.isfile(f"{self._blobs}/{blob_id}/{INDEX}"):
            with contextlib.suppress(ValueError):
                return self._open(f"{self._blobs}/{blob_id}")
        raise FileNotFoundError(errno.ENOENT, f"the index of blob {blob_id[:12]} is missing")

    def add_index(self, blob_id: str, data: bytes, first_reads: Iterable[int] = ()) -> Blob:
        """Create a blob from its index. The chunks are added later.

        Raises:
            ValueError: The data is not the index of this blob.
            OSError: It cannot be written.
        """
        if blake3_digest(data) != blob_id:
            raise ValueError("the index has another digest")
        Index(data).check()
        path = f"{self._blobs}/{blob_id}"
        with self._lock:
            make_directory(path)
            if numbers := array("I", first_reads)[:FIRST_READS_MAX]:
                write_regular(path, FIRST_READS, numbers.tobytes())
            old_index_bytes = _index_bytes(path)
            write_regular(path, INDEX, data)
            self._used_bytes += len(data) - old_index_bytes
        return self.open(blob_id)

    def add_chunk(self, blob: Blob, number: int, data: bytes) -> None:
        """Store a chunk of a blob.

        Raises:
            ValueError: The data does not match the chunk's size or digest.
            OSError: It cannot be written.
        """
        name = blob.index.name(number)
        if len(data) != blob.index.size(number) or blake3_digest(data) != name:
            raise ValueError("the data has another digest")
        self.put(blob.path, name, data)
        self._remove_damaged(blob.path, name)

    def put_index(self, directory: str, data: bytes) -> None:
        """Store the index of a draft."""
        self.count(-_index_bytes(directory))
        try:
            write_regular(directory, INDEX, data)
        finally:
            self.count(_index_bytes(directory))

    def link_chunk(self, blob: Blob, number: int) -> bool:
        """Give a blob a chunk that is already on this disk. Return False if there is none."""
        if self._link(blob.path, name := blob.index.name(number), blob.index.size(number)):
            self._remove_damaged(blob.path, name)
            return True
        with contextlib.suppress(OSError, ValueError):  # the fault may have been temporary
            self.add_chunk(blob, number, read_regular(f"{blob.path}/{name}{DAMAGED}", CHUNK_BYTES))
            return True
        return False

    def _remove_damaged(self, directory: str, name: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            self._remove_chunk(f"{directory}/{name}{DAMAGED}", self._pool_path(name))
            logger.warning("a damaged chunk was repaired", extra={"at": f"{directory}/{name}"})

    def put(self, directory: str, name: str, data: bytes) -> None:
        """Store a chunk, whose name was checked, in the directory of a blob or of a draft."""
        if self._link(directory, name, len(data)):
            return
        path = f"{directory}/{name}"
        write_regular(directory, name, data, VERIFIED_MTIME)
        self.count(len(data))
        with contextlib.suppress(FileExistsError):  # another thread was faster
            try:
                os.link(path, self._pool_path(name))
            except (FileNotFoundError, NotADirectoryError):
                make_directory(os.path.dirname(self._pool_path(name)))
                os.link(path, self._pool_path(name))

    def share_chunk(self, blob_id: str, directory: str, name: str) -> None:
        """Link a blob's chunk into a draft. Raises an OSError if the blob lacks the chunk."""
        path = f"{self._blobs}/{blob_id}/{name}"
        try:
            os.link(path, f"{directory}/{name}")
        except OSError as error:
            if error.errno != errno.EMLINK or (data := read_chunk(path)) is None:
                raise
            self.put(directory, name, data)

    def remove_chunk(self, directory: str, name: str) -> None:
        """Remove a chunk from a draft."""
        self._remove_chunk(f"{directory}/{name}", self._pool_path(name))

    def evict(self, blob_ids: Iterable[str], size_bytes: int) -> bool:
        """Evict the oldest chunks of the given blobs, until `size_bytes` are freed.

        Each blob keeps its metadata, and its latest chunks, for which programs may be waiting.
        A read that has already opened a chunk is not affected. Returns whether a chunk was evicted.
        """
        candidates: list[tuple[int, str, str]] = []
        for blob_id in blob_ids:
            with contextlib.suppress(FileNotFoundError):
                candidates += sorted(self._content_chunks(self.open(blob_id)))[:-LATEST_CHUNKS]
        for _, name, directory in sorted(candidates):
            with contextlib.suppress(FileNotFoundError):
                size_bytes -= self._remove_chunk(f"{directory}/{name}", self._pool_path(name))
            if size_bytes <= 0:
                break
        return bool(candidates)

    @staticmethod
    def _content_chunks(blob: Blob) -> Iterator[tuple[int, str, str]]:
        """Yield (time stored, name, blob directory) for each local content chunk."""
        metadata = {*map(blob.index.name, range(blob.index.content_chunks, blob.index.count))}
        with os.scandir(blob.path) as entries:
            for entry in entries:
                if ID.fullmatch(entry.name) and entry.name not in metadata:
                    with contextlib.suppress(FileNotFoundError):
                        yield entry.stat().st_ctime_ns, entry.name, blob.path

    def _link(self, directory: str, name: str, size: int) -> bool:
        if len(read_chunk(path := self._pool_path(name)) or b"") != size:
            with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                self._remove_chunk(path + DAMAGED, path)
                # The file was damaged. Take it from all blobs that share it.
                for blob_id in self.ids():
                    read_chunk(f"{self._blobs}/{blob_id}/{name}")
            return False
        try:
            os.link(path, f"{directory}/{name}")
        except OSError as error:
            if error.errno not in (errno.EEXIST, errno.ENOENT, errno.EMLINK):
                raise
            return error.errno == errno.EEXIST
        return True

    def _pool_path(self, name: str) -> str:
        return f"{self._pool}/{name[:2]}/{name}"

    def count(self, size_bytes: int) -> None:
        """Add to `used_bytes`."""
        with self._lock:
            self._used_bytes += size_bytes

    def new_directory(self) -> str:
        """Create an empty draft directory for `put`. Pass it to `keep` or `remove` later."""
        return tempfile.mkdtemp(dir=self._tmp)

    @contextlib.contextmanager
    def drafting(self) -> Iterator[str]:
        """Return a `new_directory`, which is removed unless the block passes it to `keep`."""
        directory = self.new_directory()
        try:
            yield directory
        finally:
            self.remove(directory)

    def keep(self, directory: str, blob_id: str) -> None:
        """Turn a directory with an index and all its chunks into a blob."""
        target = f"{self._blobs}/{blob_id}"
        try:
            os.rename(directory, target)
        except OSError as error:
            if error.errno not in (errno.ENOTEMPTY, errno.EEXIST, errno.ENOTDIR):
                raise
            make_directory(target)
            # This node has the blob, but perhaps not all of it.
            # Good files stay: they may be synced, and a power failure could empty the new ones.
            try:
                blob = Blob(target)
            except (OSError, ValueError):
                self.count(-_index_bytes(target))
                replace_anything(f"{directory}/{INDEX}", f"{target}/{INDEX}")
                blob = Blob(target)
            blob.remove_damaged()
            for name in {*os.listdir(directory)}.difference(os.listdir(target)):
                os.rename(f"{directory}/{name}", f"{target}/{name}")
                self._remove_damaged(target, name)
            self.remove(directory)

    def discard(self, blob_id: str) -> str:
        """Unlist a blob immediately. Pass the returned directory to `remove`, which is slower."""
        directory = f"{self._tmp}/{os.urandom(16).hex()}"  # mkdtemp could fail on a full disk
        self.complete.discard(blob_id)
        os.rename(f"{self._blobs}/{blob_id}", directory)
        self.forget_indexes()  # a mapped index would keep its disk space
        return directory

    def remove(self, directory: str) -> None:
        """Remove a directory, and the chunks that no other blob references."""
        self.count(-_index_bytes(directory))
        with contextlib.suppress(OSError), os.scandir(directory) as entries:
            for entry in entries:
                if entry.is_dir():
                    continue
                if ID.fullmatch(name := entry.name.removesuffix(DAMAGED)):
                    self._remove_chunk(entry.path, self._pool_path(name))
                else:
                    os.unlink(entry.path)
            os.rmdir(directory)
        remove_anything(directory)

    def _remove_chunk(self, path: str, in_pool: str) -> int:
        """Remove a link to a chunk, and return the number of bytes freed."""
        # Without the lock, two threads could each see the other's link, and leak the chunk.
        with self._lock:
            status = os.stat(path)
            remove_anything(path)
            is_last = status.st_nlink == 1
            with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                if status.st_nlink == 2 and os.stat(in_pool).st_ino == status.st_ino:
                    os.unlink(in_pool)
                    is_last = True
            freed_bytes = min(status.st_size, CHUNK_BYTES) if is_last else 0
            self._used_bytes -= freed_bytes
        return freed_bytes


def _index_bytes(directory: str) -> int:
    try:
        return min(os.stat(f"{directory}/{INDEX}").st_size, INDEX_BYTES_MAX)
    except (FileNotFoundError, NotADirectoryError):
        return 0


class IndexBuilder:
    """Computes the id of a blob from its chunks, and stores nothing."""

    def __init__(self) -> None:
        #: Size of the chunks; after `finish`, including the index.
        self.size_bytes = 0
        #: Bytes stored on the disk. Duplicate chunks count once.
        self.disk_bytes = 0
        #: Where the content ends and the metadata begins; None if there is only content so far.
        self.content_bytes: int | None = None
        self._ends = array("Q")
        self._digests = bytearray()

    def add(self, data: bytes) -> str:
        """Append a chunk, and return its name."""
        name = blake3_digest(data)
        self._put(name, data)
        self.size_bytes += len(data)
        self._ends.append(self.size_bytes)
        self._digests += bytes.fromhex(name)
        return name

    def finish(self, content_bytes: int, device_bytes: int = 0, extents: bytes = b"") -> str:
        """Make the index, and return the id of the blob. See `Index.encode` for the arguments.

        Raises:
            ValueError: Other nodes would refuse the index.
        """
        data = Index.encode(self._ends, bytes(self._digests), content_bytes, device_bytes, extents)
        if len(data) > INDEX_BYTES_MAX:
            raise ValueError("the index is too large")
        Index(data).check()
        self._put(INDEX, data)
        self.size_bytes += len(data)
        return blake3_digest(data)

    def _put(self, name: str, data: bytes) -> None:
        """Store a chunk or the index. Subclasses override this."""


class Draft(IndexBuilder):
    """A blob that is being written. Pass its `directory` to `ChunkStore.keep` or `remove`."""

    def __init__(self, store: ChunkStore) -> None:
        super().__init__()
        self._store = store
        self.directory = store.new_directory()

    def _put(self, name: str, data: bytes) -> None:
        if name == INDEX:
            self._store.put_index(self.directory, data)
        elif os.access(f"{self.directory}/{name}", os.F_OK):
            return
        else:
            self._store.put(self.directory, name, data)
        self.disk_bytes += len(data)
