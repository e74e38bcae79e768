"""The other replicas of a log, as the node that sends the log sees them."""

from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final, Protocol, TypeVar

import grpc.aio
from prism.agent.v1 import steps_pb2, steps_pb2_grpc

from prism_agent.data.logs.replica import TIMEOUT_S, LocalReplica, StoredReplica, decode_sizes
from prism_agent.data.logs.segment import is_pack
from prism_agent.linux.node_size import pool_size
from prism_contract.errors import WrongStateError
from prism_contract.rpc.channels import ChannelPool
from prism_contract.threads import start_in_thread

#: Separate threads, so that an object store that hangs delays nothing else.
STORE_THREADS: Final = ThreadPoolExecutor(pool_size(16), "log-store")
#: Packs that a node sends to one place at a time. One log gets half of them.
PACKS_MAX: Final = pool_size(16)
#: Packs have their own threads for the store and for the disk, so that no segment waits for one.
_PACK_STORE_THREADS: Final = ThreadPoolExecutor(PACKS_MAX, "pack-store")
_PACK_DISK_THREADS: Final = ThreadPoolExecutor(PACKS_MAX, "pack-disk")
_Result = TypeVar("_Result")


def on_disk(number: int, work: Callable[..., _Result], *arguments: object) -> Awaitable[_Result]:
    """Read, check or write a file of a log in a thread."""
    threads = _PACK_DISK_THREADS if is_pack(number) else None
    return start_in_thread(work, *arguments, pool=threads)


def in_store(number: int, work: Callable[..., _Result], *arguments: object) -> Awaitable[_Result]:
    """Like `on_disk`, for a file in the object store."""
    threads = _PACK_STORE_THREADS if is_pack(number) else STORE_THREADS
    return start_in_thread(work, *arguments, pool=threads)


class Target(Protocol):
    """What the sender needs of a replica. Methods raise a PrismError or an OSError."""

    name: str

    async def sizes(self) -> dict[int, int]:
        """Return the size of each file, by its number."""

    async def read(self, number: int) -> bytes:
        """Return a file without checking it. A file that is surely lost is empty."""

    async def write(self, number: int, data: bytes) -> None:
        """Store a file durably."""


class StoreTarget:
    """The object store as a `Target`. `replica` returns the folder of the log."""

    name = "the object store"

    def __init__(self, replica: Callable[[], LocalReplica | StoredReplica]) -> None:
        self._replica = replica

    async def sizes(self) -> dict[int, int]:
        """Return the size of each file, by its number."""
        return await in_store(0, self._replica().sizes)

    async def read(self, number: int) -> bytes:
        """Return a file without checking it. A file that is surely lost is empty."""
        return await in_store(number, self._replica().read_file, number)

    async def write(self, number: int, data: bytes) -> None:
        """Store a file durably."""
        await in_store(number, self._replica().write, number, data)


class NodeTarget:
    """Another node as a `Target`."""

    def __init__(
        self, channels: ChannelPool, order: steps_pb2.LogOrder, target: steps_pb2.LogTarget
    ) -> None:
        self.name = f"node {target.node.name}"
        self._node = target.node
        self._channels = channels
        self._order = order

    def _stub(self) -> "steps_pb2_grpc.SegmentServiceAsyncStub":
        name = self._node.name if self._node.is_certified else ""
        return steps_pb2_grpc.SegmentServiceStub(self._channels.get(self._node.address, name))

    async def sizes(self) -> dict[int, int]:
        """Return the size of each file, by its number."""
        request = steps_pb2.ListSegmentsRequest(log=self._order.log.id, epoch=self._order.epoch)
        return decode_sizes(await _answer(self._stub().ListSegments(request, timeout=TIMEOUT_S)))

    async def read(self, number: int) -> bytes:
        """Return a file without checking it. A file that is surely lost is empty."""
        order = self._order
        request = steps_pb2.GetSegmentRequest(log=order.log.id, secret=order.secret, number=number)
        return (await _answer(self._stub().GetSegment(request, timeout=TIMEOUT_S))).data

    async def write(self, number: int, data: bytes) -> None:
        """Store a file durably."""
        request = steps_pb2.WriteSegmentRequest(
            log=self._order.log.id, epoch=self._order.epoch, number=number, data=data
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
