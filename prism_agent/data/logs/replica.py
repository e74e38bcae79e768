"""One replica of a log: numbered segments in a directory, in the object store, or on a peer."""

import contextlib
import errno
import os
import threading
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import chain
from pathlib import Path
from typing import Final, Protocol

import grpc
from prism.agent.v1 import steps_pb2, steps_pb2_grpc

from prism_agent.data.chunks.neighbours import Channels
from prism_agent.data.disks.disk_copy import check_reserve
from prism_agent.data.logs.segment import SEGMENT_BYTES_MAX, Place, damaged
from prism_agent.data.object_store.bucket import Bucket
from prism_agent.data.object_store.upload import remove_folder
from prism_agent.storage.file_remover import remove_tree
from prism_contract.limits import MIB
from prism_contract.rpc.tls import PeerRole
from prism_daemon_base.files import sync_directory, write_atomically

#: Segments of one log that are sent at the same time. So some can arrive before an earlier one.
WRITES_MAX: Final = 4
#: Reads of the object store that one call makes at the same time.
_READS_MAX: Final = 16
#: Limits of one read from another node, and the timeout of a call, for which it may sync its disk.
READ_BYTES_MAX, READ_PLACES_MAX, TIMEOUT_S = 3 * MIB, 256, 20.0
#: The suffix of the writer's segments that may not survive a crash of the machine yet.
UNSYNCED: Final = ".open"


class Replica(Protocol):
    """Methods block, and raise an OSError or an ObjectStoreError."""

    def sizes(self) -> list[int]:
        """Return the size of each segment, up to the first missing one."""

    def read(self, places: Sequence[Place]) -> Iterator[bytes]:
        """Yield the data at each place."""


class LocalReplica:
    """A `Replica` in a directory, which is created with the first segment."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        #: A sender that has timed out may send a segment again while it is still being written.
        self._lock = threading.Lock()

    def sizes(self) -> list[int]:
        """Return the size of each segment, up to the first missing one."""
        if not self.directory.exists():
            return []
        with os.scandir(self.directory) as entries:
            return _prefix({it.name: it.stat().st_size for it in entries if it.name.isdigit()})

    def read(self, places: Sequence[Place]) -> Iterator[bytes]:
        """Yield the data at each place."""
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

    def time_of(self, number: int) -> float:
        """Return the wall clock time of the last write to a segment; 0 if there was none."""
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
        """Store a segment durably."""
        with self._lock:
            if number >= WRITES_MAX and not (self.directory / "0").exists():
                raise damaged("a replica has lost segments")  # the sender begins again
            self.create()
            check_reserve(self.directory)
            write_atomically(self.directory / str(number), data, durable=True)

    def remove(self) -> None:
        """Remove all segments. After a crash, the replica is whole or gone."""
        trash = self.directory.with_suffix(".removed")
        with self._lock:
            if trash.exists():
                remove_tree(trash)
            if self.directory.exists():
                self.directory.rename(trash)
                sync_directory(trash.parent)
                remove_tree(trash)


class StoredReplica:
    """A `Replica` in the object store, in a folder that is named after the log."""

    def __init__(self, bucket: Bucket, log_id: str) -> None:
        self._bucket, self._folder = bucket, log_id

    def sizes(self) -> list[int]:
        """Return the size of each segment, up to the first missing one."""
        return _prefix(self._bucket.sizes(self._folder))

    def read(self, places: Sequence[Place]) -> Iterator[bytes]:
        """Yield the data at each place."""

        def read_one(place: Place) -> bytes:
            return self._bucket.read(f"{self._folder}/{place.segment}", place.size, place.offset)

        with ThreadPoolExecutor(_READS_MAX, "log-reader") as threads:
            for start in range(0, len(places), 2 * _READS_MAX):
                yield from threads.map(read_one, places[start : start + 2 * _READS_MAX])

    def write(self, number: int, data: bytes) -> None:
        """Store a segment durably."""
        self._bucket.write(f"{self._folder}/{number}", data)

    def remove(self) -> None:
        """Remove all segments."""
        remove_folder(self._bucket, self._folder)


class RemoteReplica:
    """The `Replica` of another node, which has given out a ticket for it."""

    def __init__(self, channels: Channels, wanted: steps_pb2.Log) -> None:
        self._channels, self._node, self._ticket = channels, wanted.node, wanted.ticket

    def sizes(self) -> list[int]:
        """Return the size of each segment, up to the first missing one."""
        return _prefix({str(number): size for number, size in enumerate(self._call([]).sizes)})

    def read(self, places: Sequence[Place]) -> Iterator[bytes]:
        """Yield the data at each place."""
        batch, size = list[Place](), 0
        for place in places:
            if batch and (size + place.size > READ_BYTES_MAX or len(batch) == READ_PLACES_MAX):
                yield from self._call(batch).parts
                batch, size = [], 0
            batch.append(place)
            size += place.size
        yield from self._call(batch).parts if batch else ()

    def _call(self, places: list[Place]) -> steps_pb2.ReadSegmentsResponse:
        node = self._node
        channel = self._channels.get(node.address, PeerRole.AGENT, node.name * node.is_certified)
        request = steps_pb2.ReadSegmentsRequest(ticket=self._ticket, places=chain(*places))
        with contextlib.suppress(grpc.RpcError, ValueError):  # the channel may be closed
            stub = steps_pb2_grpc.SegmentServiceStub(channel)
            if len((answer := stub.ReadSegments(request, timeout=TIMEOUT_S)).parts) == len(places):
                return answer
        raise OSError(errno.EIO, f"node {node.name} does not send the steps")


def _prefix(by_name: Mapping[str, int]) -> list[int]:
    sizes: list[int] = []
    while (size := by_name.get(str(len(sizes)))) is not None:
        sizes.append(size)
    # Otherwise a lost segment would look like the end of the log.
    if len(by_name) >= len(sizes) + WRITES_MAX:
        raise damaged(f"segment {len(sizes)} is missing")
    if not all(0 < it <= SEGMENT_BYTES_MAX for it in sizes):
        raise damaged("a segment has an invalid size")
    return sizes
