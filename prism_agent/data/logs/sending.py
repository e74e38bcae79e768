"""Sends the segments of a log to one other replica: the object store, or another node."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final, Protocol, TypeVar

import grpc.aio
from prism.agent.v1 import steps_pb2, steps_pb2_grpc

from prism_agent.data.logs.log import LogReader, LogWriter
from prism_agent.data.logs.replica import TIMEOUT_S, WRITES_MAX, LocalReplica, StoredReplica
from prism_agent.data.logs.segment import Place, check_segment
from prism_contract.errors import PrismError, WrongStateError
from prism_contract.rpc.channels import ChannelPool
from prism_daemon_base.notifier import Notifier

#: Pause after a failure. It doubles up to the second value.
_RETRY_MIN_S, _RETRY_MAX_S = 0.02, 1.0
#: How long a new target may need to get its own order from the leader.
_GRACE_S: Final = 10.0
#: Separate threads, so that an object store that hangs delays nothing else.
STORE_THREADS: Final = ThreadPoolExecutor(16, "log-store")
_Result = TypeVar("_Result")


class Target(Protocol):
    """What the sender needs of a replica. Methods raise a PrismError or an OSError."""

    name: str

    async def count(self) -> int:
        """Return the number of segments, up to the first missing one."""

    async def write(self, number: int, data: bytes) -> None:
        """Store a segment durably."""


class StoreTarget:
    """The object store as a `Target`. `replica` returns the folder of the log."""

    name = "the object store"

    def __init__(self, replica: Callable[[], LocalReplica | StoredReplica]) -> None:
        self._replica = replica

    async def count(self) -> int:
        """Return the number of segments, up to the first missing one."""
        loop = asyncio.get_running_loop()
        return len(await loop.run_in_executor(STORE_THREADS, self._replica().sizes))

    async def write(self, number: int, data: bytes) -> None:
        """Store a segment durably."""
        loop = asyncio.get_running_loop()
        await loop.run_in_executor(STORE_THREADS, self._replica().write, number, data)


class NodeTarget:
    """Another node as a `Target`."""

    def __init__(
        self, channels: ChannelPool, order: steps_pb2.LogOrder, target: steps_pb2.LogTarget
    ) -> None:
        self.name, self._node = f"node {target.node.name}", target.node
        self._channels, self._log_id, self._epoch = channels, order.log.id, order.epoch

    def _stub(self) -> "steps_pb2_grpc.SegmentServiceAsyncStub":
        name = self._node.name if self._node.is_certified else ""
        return steps_pb2_grpc.SegmentServiceStub(self._channels.get(self._node.address, name))

    async def count(self) -> int:
        """Return the number of segments, up to the first missing one."""
        request = steps_pb2.CountSegmentsRequest(log=self._log_id, epoch=self._epoch)
        return (await _answer(self._stub().CountSegments(request, timeout=TIMEOUT_S))).segments

    async def write(self, number: int, data: bytes) -> None:
        """Store a segment durably."""
        request = steps_pb2.WriteSegmentRequest(
            log=self._log_id, epoch=self._epoch, number=number, data=data
        )
        await _answer(self._stub().WriteSegment(request, timeout=TIMEOUT_S))


async def _answer(call: Awaitable[_Result | None]) -> _Result:
    try:
        if (answer := await call) is not None:
            return answer
    except grpc.aio.AioRpcError as error:
        # Tenants see the message, and those of gRPC itself have addresses.
        if error.code() not in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED):
            raise WrongStateError(str(error.details())[:200]) from None
    raise WrongStateError("it does not answer")


class Sender:
    """Keeps one target up to date, for one epoch of a log.

    Args:
        log: The replica of this node.
        target: The other replica.
        changed: Notified when the log has new durable segments, and when a target has.
        on_write: Called with the duration of each write to the target, in seconds.
    """

    def __init__(
        self, log: LogReader, target: Target, changed: Notifier, on_write: Callable[[float], None]
    ) -> None:
        self._log, self._target, self._changed = log, target, changed
        self._on_write = on_write
        #: How many segments the target has, as far as it has said.
        self.segments = 0
        #: Each `sync` of an earlier epoch was for one of this many segments; None: not known yet.
        self._earlier_segments: int | None = None
        self.problem: str | None = None
        self._began_s = time.monotonic()

    @property
    def is_informed(self) -> bool:
        """Whether the target has answered, or has failed for longer than it may after a change."""
        return self._earlier_segments is not None or time.monotonic() > self._began_s + _GRACE_S

    @property
    def has_caught_up(self) -> bool:
        """Whether the target has all steps that were synced in earlier epochs."""
        return self._earlier_segments is not None and self.segments >= self._earlier_segments

    async def run(self) -> None:
        """Send until cancelled."""
        pause_s = _RETRY_MIN_S
        while True:
            try:
                await self._begin()
                while True:
                    if self.segments < len(self._log.sizes):
                        await self._send_next()
                    self.problem, pause_s = None, _RETRY_MIN_S
                    self._changed.notify()
                    while self.segments >= len(self._log.sizes):
                        await self._changed.wait()
            except (PrismError, OSError) as error:
                why = error.strerror if isinstance(error, OSError) else error.message
                self.problem = f"{self._target.name}: {why}"
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, _RETRY_MAX_S)

    async def _begin(self) -> None:
        await asyncio.to_thread(self._log.refresh)
        count, own = await self._target.count(), len(self._log.sizes)
        if count > own and isinstance(self._log, LogWriter):
            raise WrongStateError("it has segments that the writer of the log lacks")
        self.segments = min(max(0, count), own)
        if self._earlier_segments is None:
            self._earlier_segments = own

    async def _send_next(self) -> None:
        log = self._log
        numbers = range(self.segments, min(len(log.sizes), self.segments + WRITES_MAX))

        def read(number: int) -> bytes:
            (data,) = log.replica.read([Place(number, 0, log.sizes[number])])
            check_segment(data, log.id, number, log.key)  # a damaged copy must not count
            return data

        async def send(number: int) -> None:
            data, began_s = await asyncio.to_thread(read, number), time.monotonic()
            await self._target.write(number, data)
            self._on_write(time.monotonic() - began_s)

        for result in await asyncio.gather(*map(send, numbers), return_exceptions=True):
            if isinstance(result, BaseException):
                raise result
        self.segments = numbers.stop
