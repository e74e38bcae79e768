"""The replicas of a log as a source of chunks, for the layers that a node has made of a step."""

import contextlib
import math
import threading
import time
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from prism_agent.data.chunks.blob import Blob
from prism_agent.data.chunks.fetcher import SourceError
from prism_agent.data.chunks.store import ChunkStore
from prism_agent.data.logs.log import LogReader
from prism_agent.data.logs.replica import LocalReplica, is_outage
from prism_agent.data.logs.segment import Place
from prism_agent.data.logs.steps import place_in_table
from prism_agent.outage import Outage
from prism_contract.errors import PrismError
from prism_contract.limits import MIB

#: A remote read also takes the layer's other chunks in the same aligned range of this size. One
#: request takes about as long as the transfer of that range.
_READ_AHEAD_BYTES: Final = 1 * MIB
#: How many chunks before and after a wanted one are checked for that.
_READ_AHEAD_CHUNKS: Final = 128
#: How long a read waits for a replica to return. A program's read fails after 60 s in any case.
_OUTAGE_S: Final = 45.0
#: Pause before the leader is asked for the replicas again.
_RETRY_S: Final = 1.0


class Location(NamedTuple):
    """Where the data of a step is.

    Attributes:
        logs: The replicas of its log, the best first.
        tables: By the id of each of its layers: the argument of `place_in_table`.
        earlier: The reference of the step whose log has the chunks without a place, if any.
    """

    logs: Sequence[LogReader]
    tables: Mapping[str, bytes]
    earlier: str = ""


class Claims:
    """The chunks that threads are reading from logs. The rollouts of a task share most chunks."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._claimed = set[tuple[str, Place]]()

    @contextlib.contextmanager
    def claim(self, log_id: str, places: Mapping[int, Place]) -> Iterator[None]:
        """Wait until no other thread reads these places, and keep others out during the block."""
        keys = {(log_id, it) for it in places.values()}
        with self._changed:
            while not self._claimed.isdisjoint(keys):
                self._changed.wait()
            self._claimed |= keys
        try:
            yield
        finally:
            with self._changed:
                self._claimed -= keys
                self._changed.notify_all()


class StepSource:
    """A `Source` with the data of one step. Thread-safe.

    Args:
        chunks: The chunks of this node.
        claims: The same for all sources of this node.
        locate: Asks the leader about a reference. Blocks, and raises a PrismError or an OSError.
        reference: The snapshot of the step.
    """

    name = "its history"
    kind = "log"
    is_sequential = False
    has_failed = False

    def __init__(
        self, chunks: ChunkStore, claims: Claims, locate: Callable[[str], Location], reference: str
    ) -> None:
        self._chunks = chunks
        self._claims = claims
        self._locate = locate
        self._reference = reference
        self._outage = Outage(_OUTAGE_S)
        self._outage_s = -math.inf
        #: By `Location.earlier`.
        self._earlier: dict[str, StepSource] = {}
        #: None after a restart of the agent.
        self.location: Location | None = None
        #: Returns whether sandboxes use the step, so that a read should outlast an outage.
        self.is_in_use: Callable[[], bool] = lambda: False

    @property
    def outage_s(self) -> float:
        """The monotonic time when a read last met an outage."""
        return max((self._outage_s, *(it.outage_s for it in self._earlier.copy().values())))

    def read_index(self, blob_id: str) -> tuple[bytes, Sequence[int]]:
        """Raise a SourceError, because a log has only the data of files."""
        raise SourceError("it has no index")

    def read(
        self, blob: Blob, numbers: Sequence[int]
    ) -> Generator[tuple[int, bytes, int], None, None]:
        """Yield the given chunks, and some of their neighbours in the log."""
        yield from self._read_own(blob, numbers)
        if (location := self.location) is None or not location.earlier:
            return
        table = location.tables.get(blob.id, b"")
        if rest := [it for it in numbers if place_in_table(table, it) is None]:
            earlier = StepSource(self._chunks, self._claims, self._locate, location.earlier)
            earlier.is_in_use = self.is_in_use
            yield from self._earlier.setdefault(location.earlier, earlier).read(blob, rest)

    def _read_own(
        self, blob: Blob, numbers: Sequence[int]
    ) -> Generator[tuple[int, bytes, int], None, None]:
        must_locate = self.location is None
        while True:
            problem = None
            began_s = time.monotonic()
            try:
                if must_locate:  # replicas move, tickets expire, and logs are compacted
                    self.location = self._locate(self._reference)
            except (PrismError, OSError) as error:
                problem = self._note(error)
            if (location := self.location) is not None:  # it may still be good without a leader
                failure = yield from self._read_any(location, blob, numbers)
                problem = failure and "; ".join(filter(None, (failure, problem)))
            if problem is None:
                self._outage.end()
                return
            if must_locate:
                if not (
                    self.is_in_use() and self._outage.record_failure(began_s, time.monotonic())
                ):
                    raise SourceError(problem)
                time.sleep(_RETRY_S)
            must_locate = True

    def _note(self, error: PrismError | OSError) -> str:
        if is_outage(error):
            self._outage_s = time.monotonic()
        return describe_error(error)

    def _read_any(
        self, location: Location, blob: Blob, numbers: Sequence[int]
    ) -> Generator[tuple[int, bytes, int], None, str | None]:
        """Try each replica. Return why the last one has failed; None after a success."""
        table = location.tables.get(blob.id, b"")
        wanted = {it: place for it in numbers if (place := place_in_table(table, it))}
        problem = None
        for log in location.logs if wanted else ():
            places = wanted if isinstance(log.replica, LocalReplica) else _read_ahead(table, wanted)
            try:
                yield from self._read_from(log, blob, places)
            except (PrismError, OSError) as error:
                problem = self._note(error)
                others = (it for it in location.logs if it is not log)
                self.location = location._replace(logs=[*others, log])
                if not all(map(blob.has, wanted)):
                    continue
            return None
        return problem

    def _read_from(
        self, log: LogReader, blob: Blob, places: Mapping[int, Place]
    ) -> Iterator[tuple[int, bytes, int]]:
        with self._claims.claim(log.id, places):
            numbers = [
                it for it in places if not (blob.has(it) or self._chunks.link_chunk(blob, it))
            ]
            numbers.sort(key=places.__getitem__)
            wanted = [(bytes.fromhex(blob.index.name(it)), places[it]) for it in numbers]
            for number, data in zip(numbers, log.chunks(wanted), strict=True):
                is_local = isinstance(log.replica, LocalReplica)
                yield number, data, 0 if is_local else places[number].size


def _read_ahead(table: bytes, wanted: Mapping[int, Place]) -> dict[int, Place]:
    def range_of(place: Place) -> tuple[int, int]:
        return place[0], place.offset // _READ_AHEAD_BYTES

    ranges = {*map(range_of, wanted.values())}
    near = set[int]()
    for number in wanted:
        near.update(range(max(0, number - _READ_AHEAD_CHUNKS), number + _READ_AHEAD_CHUNKS))
    places = ((it, place_in_table(table, it)) for it in near)
    return {number: it for number, it in places if it and range_of(it) in ranges}


def describe_error(error: PrismError | OSError) -> str:
    """Return why a read has failed, for users."""
    return error.message if isinstance(error, PrismError) else error.strerror or str(error)
