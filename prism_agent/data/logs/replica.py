"""One replica of a log: numbered files in a directory, in the object store, or on a peer."""

import contextlib
import errno
import os
import threading
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import chain, takewhile
from pathlib import Path
from typing import Final, Protocol

import grpc
from prism.agent.v1 import steps_pb2, steps_pb2_grpc

from prism_agent.data.chunks.neighbours import Channels
from prism_agent.data.disks.disk_copy import check_reserve
from prism_agent.data.logs.segment import SEGMENT_BYTES_MAX, Place, damaged, is_pack
from prism_agent.data.object_store.bucket import Bucket, ObjectStoreError
from prism_agent.data.object_store.upload import remove_folder
from prism_agent.storage.file_remover import remove_tree
from prism_contract.errors import PrismError
from prism_contract.limits import KIB, MIB
from prism_contract.numerals import is_integer, parse_integer
from prism_contract.reasons import REPEAT
from prism_contract.rpc.status import from_rpc_error
from prism_contract.rpc.tls import PeerRole
from prism_daemon_base.files import sync_directory, write_atomically

#: Reads of the object store that one call makes at the same time.
_READS_MAX: Final = 16
#: One such read ends after this size, so that a large range is read in parallel.
_RUN_BYTES: Final = 1 * MIB
#: It includes unwanted bytes up to this number between two places. They cost less than a request.
_SKIPPED_BYTES_MAX: Final = 16 * KIB
#: The data of one read from another node, which must fit into a gRPC message.
READ_BYTES_MAX: Final = 3 * MIB
#: Bounds the work of the other node for one read of many small parts.
READ_PLACES_MAX: Final = 256
#: For one call to another node, which may have to sync its disk.
TIMEOUT_S: Final = 20.0
#: The suffix of the writer's segments that may not survive a crash of the machine yet.
UNSYNCED: Final = ".open"
#: The suffix of a pack whose step is still being read.
DRAFT: Final = ".draft"
#: The suffix of a file that only the object store has. It keeps its size, but has no data.
_FREED: Final = ".freed"
#: Packs that a replica writes at a time, at most.
_PACK_LOCKS: Final = 16
#: More sizes of segments do not fit into a gRPC message.
_SEGMENTS_MAX: Final = 4_000_000


class Replica(Protocol):
    """Methods block, and raise an OSError or an ObjectStoreError."""

    def sizes(self) -> dict[int, int]:
        """Return the size of each file, by its number."""

    def read(self, places: Sequence[Place]) -> Iterator[bytes]:
        """Yield the data at each place."""


class LocalReplica:
    """A `Replica` in a directory, which is created with the first file.

    Args:
        directory: The directory.
        stored: The log's folder in the node's object store, for the files that were freed.
    """

    def __init__(self, directory: Path, stored: Replica | None = None) -> None:
        self.directory = directory
        self.stored = stored
        #: A sender that has timed out may send a file again while it is still being written.
        #: The last lock is for segments.
        self._locks = [threading.Lock() for _ in range(_PACK_LOCKS + 1)]
        self._is_removed = False

    def sizes(self, *, with_freed: bool = True) -> dict[int, int]:
        """Return the size of each file, by its number."""
        sizes: dict[int, int] = {}
        with contextlib.suppress(FileNotFoundError), os.scandir(self.directory) as entries:
            for entry in entries:
                if is_integer(name := entry.name.removesuffix(_FREED if with_freed else "")):
                    with contextlib.suppress(FileNotFoundError):  # it was freed just now
                        sizes[parse_integer(name)] = max(
                            entry.stat().st_size, sizes.get(parse_integer(name), 0)
                        )
        return sizes

    def read(self, places: Sequence[Place]) -> Iterator[bytes]:
        """Yield the data at each place."""
        done = 0
        while done < len(places):
            try:
                for data in self._read_here(places[done:]):
                    done += 1
                    yield data
            except FileNotFoundError:
                freed = [*takewhile(lambda it: self.is_freed(it.segment), places[done:])]
                if self.stored is None or not freed:
                    raise
                yield from self.stored.read(freed)
                done += len(freed)

    def _read_here(self, places: Sequence[Place]) -> Iterator[bytes]:
        for number, offset, size in places:
            try:
                file = os.open(f"{self.directory}/{number}{UNSYNCED}", os.O_RDONLY | os.O_CLOEXEC)
            except FileNotFoundError:
                file = os.open(f"{self.directory}/{number}", os.O_RDONLY | os.O_CLOEXEC)
            try:
                data = os.pread(file, size, offset)
            finally:
                os.close(file)
            yield data

    def read_file(self, number: int, *, from_disk: bool = False) -> bytes:
        """Return a durable file; a lost one is empty. `from_disk` bypasses the page cache."""
        try:
            file = os.open(f"{self.directory}/{number}", os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            if not self.is_freed(number):
                return b""
            if not isinstance(self.stored, StoredReplica):
                raise ObjectStoreError("the node does not have this object store") from None
            return self.stored.read_file(number)
        try:
            if from_disk:
                os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
            return os.pread(file, min(os.fstat(file).st_size, SEGMENT_BYTES_MAX), 0)
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            return b""
        finally:
            os.close(file)

    def has(self, number: int) -> bool:
        """Return whether `sizes` lists a file."""
        return (self.directory / str(number)).exists() or self.is_freed(number)

    def is_freed(self, number: int) -> bool:
        """Return whether `free` was called for a file."""
        return (self.directory / f"{number}{_FREED}").exists()

    def free(self, sizes: Mapping[int, int]) -> None:
        """Remove the data of files that the object store has, given their sizes."""
        for number, size in sizes.items():
            (marker := self.directory / f"{number}{_FREED}").touch()
            os.truncate(marker, size)
            (self.directory / str(number)).unlink()

    def time_of(self, number: int) -> float:
        """Return the wall clock time of the last write to a file; 0 if there was none."""
        for name in (f"{number}{UNSYNCED}", str(number)):
            with contextlib.suppress(OSError):
                status = (self.directory / name).stat()
                return status.st_mtime if status.st_size else 0.0
        return 0.0

    def create(self) -> None:
        """Create the directory, if it is missing."""
        with contextlib.suppress(FileExistsError):
            self.directory.mkdir(mode=0o700)
            sync_directory(self.directory.parent)

    def write(self, number: int, data: bytes) -> None:
        """Store a file durably."""
        with self._locks[number % _PACK_LOCKS if is_pack(number) else -1]:
            if self._is_removed:
                raise OSError(errno.ENOENT, "the history was removed")
            self.create()
            check_reserve(self.directory)
            write_atomically(self.directory / str(number), data, durable=True)

    def remove(self) -> None:
        """Remove all files. After a crash, the replica is whole or gone."""
        trash = self.directory.with_suffix(".removed")
        self._is_removed = True
        with contextlib.ExitStack() as stack:
            for lock in self._locks:
                stack.enter_context(lock)
            if trash.exists():
                remove_tree(trash)
            if self.directory.exists():
                self.directory.rename(trash)
                sync_directory(trash.parent)
                remove_tree(trash)


class StoredReplica:
    """A `Replica` in the object store, in a folder that is named after the log."""

    def __init__(self, bucket: Bucket, log_id: str) -> None:
        self._bucket = bucket
        self._folder = log_id

    def sizes(self) -> dict[int, int]:
        """Return the size of each file, by its number."""
        found = self._bucket.sizes(self._folder)
        return {parse_integer(name): size for name, size in found.items() if is_integer(name)}

    def read_file(self, number: int) -> bytes:
        """Return a file; a lost one is empty."""
        try:
            return self._bucket.read(f"{self._folder}/{number}", SEGMENT_BYTES_MAX, 0)
        except ObjectStoreError:
            if self.sizes().get(number):
                raise
            return b""

    def read(self, places: Sequence[Place]) -> Iterator[bytes]:
        """Yield the data at each place."""

        def read_run(run: Sequence[Place]) -> list[bytes]:
            start = run[0].offset
            size = run[-1].offset + run[-1].size - start
            data = self._bucket.read(f"{self._folder}/{run[0].segment}", size, start)
            return [data[it.offset - start : it.offset - start + it.size] for it in run]

        runs = _runs(places)
        with ThreadPoolExecutor(_READS_MAX, "log-reader") as threads:
            for first in range(0, len(runs), _READS_MAX):
                for parts in threads.map(read_run, runs[first : first + _READS_MAX]):
                    yield from parts

    def write(self, number: int, data: bytes) -> None:
        """Store a file durably."""
        self._bucket.write(f"{self._folder}/{number}", data)

    def remove(self) -> None:
        """Remove all files."""
        remove_folder(self._bucket, self._folder)


class RemoteReplica:
    """The `Replica` of another node, which has given out a ticket for it."""

    def __init__(self, channels: Channels, wanted: steps_pb2.Log) -> None:
        self._channels = channels
        self._node = wanted.node
        self._ticket = wanted.ticket

    def sizes(self) -> dict[int, int]:
        """Return the size of each file, by its number."""
        return decode_sizes(self._call([]).sizes)

    def read(self, places: Sequence[Place]) -> Iterator[bytes]:
        """Yield the data at each place."""
        batch = list[Place]()
        size = 0
        for place in places:
            if batch and (size + place.size > READ_BYTES_MAX or len(batch) == READ_PLACES_MAX):
                yield from self._call(batch).parts
                batch = []
                size = 0
            batch.append(place)
            size += place.size
        yield from self._call(batch).parts if batch else ()

    def _call(self, places: list[Place]) -> steps_pb2.ReadSegmentsResponse:
        node = self._node
        certified_name = node.name if node.is_certified else ""
        channel = self._channels.get(node.address, PeerRole.AGENT, certified_name)
        request = steps_pb2.ReadSegmentsRequest(ticket=self._ticket, places=chain(*places))
        text = f"node {node.name} does not send the steps"
        try:
            stub = steps_pb2_grpc.SegmentServiceStub(channel)
            if len((answer := stub.ReadSegments(request, timeout=TIMEOUT_S)).parts) == len(places):
                return answer
        except grpc.RpcError as error:
            if from_rpc_error(error).retry == REPEAT:
                raise ConnectionError(errno.EIO, text) from None
        except ValueError:  # the channel is closed
            raise ConnectionError(errno.EIO, text) from None
        raise OSError(errno.EIO, text)


def is_outage(error: PrismError | OSError) -> bool:
    """Return whether a read has failed only because a replica or the leader is away."""
    if isinstance(error, PrismError):
        return error.retry == REPEAT
    return isinstance(error, ConnectionError)


def _runs(places: Sequence[Place]) -> list[list[Place]]:
    """Group places that follow each other in a file, so that one request can read each group."""
    runs: list[list[Place]] = []
    for place in places:
        if runs and place.segment == (last := runs[-1][-1]).segment:
            is_near = 0 <= place.offset - last.offset - last.size <= _SKIPPED_BYTES_MAX
            if is_near and place.offset - runs[-1][0].offset < _RUN_BYTES:
                runs[-1].append(place)
                continue
        runs.append([place])
    return runs


def encode_sizes(sizes: Mapping[int, int]) -> steps_pb2.FileSizes:
    """Encode the result of `Replica.sizes`. Raises an OSError."""
    if (count := count_segments(sizes)) > _SEGMENTS_MAX:
        raise damaged("it has too many segments")
    return steps_pb2.FileSizes(
        segments=(sizes.get(it, 0) for it in range(count)),
        packs={number: size for number, size in sizes.items() if is_pack(number)},
    )


def decode_sizes(sizes: steps_pb2.FileSizes) -> dict[int, int]:
    """Undo `encode_sizes`."""
    return dict(enumerate(sizes.segments)) | dict(sorted(sizes.packs.items()))


def count_segments(sizes: Mapping[int, int]) -> int:
    """Return the number after that of the last segment."""
    return max((it + 1 for it in sizes if not is_pack(it)), default=0)
