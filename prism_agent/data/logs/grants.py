"""A log in a worker. The index, the files and all connections stay in the agent."""

from collections.abc import Iterator, Sequence
from typing import Annotated, Final, Self

from msgspec import Meta

from prism_agent.data.logs.log import LogReader
from prism_agent.data.logs.segment import Loss, Place, damaged
from prism_agent.data.workers.jobs import Form, Grant, form_of, request
from prism_contract.limits import MIB

#: Places in the first request of a read. The number then doubles, because a reader may stop early.
_FIRST_PLACES: Final = 32
#: Maximum number of places in one request.
_PLACES_MAX: Final = 4096
#: Maximum size of the answer to one request, which is in the agent's memory.
_READ_BYTES_MAX: Final = 16 * MIB


class LogAccess(Grant):
    """Lets a job read one replica of a log."""

    def __init__(self, log: LogReader) -> None:
        self._log = log
        self.subject = f"{log.id} {type(log.replica).__name__}"

    @request
    def streams(self) -> list[str]:
        """Call `LogReader.streams`."""
        return self._log.streams()

    @request
    def index_of(self, stream: str) -> bytes:
        """Call `LogReader.index_of`."""
        return self._log.index_of(stream)

    @request
    def read(self, places: Annotated[list[Place], Meta(max_length=_PLACES_MAX)]) -> list[bytes]:
        """Return the data at each place."""
        if any(it.size <= 0 for it in places) or sum(it.size for it in places) > _READ_BYTES_MAX:
            raise damaged("a frame has an invalid size")
        return [*self._log.replica.read(places)]


@form_of(LogReader)
class LogForm(Form):
    """A `LogReader` for a worker."""

    id: str
    key: bytes
    size_bytes: int
    losses: tuple[Loss, ...]
    access: LogAccess

    @classmethod
    def of(cls, log: LogReader) -> Self:
        """Describe a log."""
        return cls(log.id, log.key, log.size_bytes, log.losses, LogAccess(log))

    def build(self) -> LogReader:
        """Return the log for a job."""
        return _WorkerLog(self)


class _WorkerLog(LogReader):
    def __init__(self, form: LogForm) -> None:
        super().__init__(form.id, form.key, _AgentReplica(form.access))
        self._form = form
        self.losses = form.losses

    @property
    def size_bytes(self) -> int:
        return self._form.size_bytes

    def streams(self) -> list[str]:
        return self._form.access.streams()

    def index_of(self, stream: str) -> bytes:
        return self._form.access.index_of(stream)


class _AgentReplica:
    """A `Replica` that only the agent can reach."""

    def __init__(self, access: LogAccess) -> None:
        self._access = access

    def sizes(self) -> dict[int, int]:
        raise TypeError("only the agent refreshes a log")

    def read(self, places: Sequence[Place]) -> Iterator[bytes]:
        batch: list[Place] = []
        size_bytes = 0
        count_max = _FIRST_PLACES
        for place in places:
            if len(batch) == count_max or size_bytes + place.size > _READ_BYTES_MAX:
                yield from self._access.read(batch)
                batch = []
                size_bytes = 0
                count_max = min(2 * count_max, _PLACES_MAX)
            batch.append(place)
            size_bytes += place.size
        if batch:
            yield from self._access.read(batch)
