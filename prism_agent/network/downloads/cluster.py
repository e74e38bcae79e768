"""The calls that the download cache makes to the leader and to other nodes."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from typing import Final
from weakref import WeakSet

import grpc.aio
from cachetools import LRUCache
from prism.agent.v1 import downloads_pb2 as pb
from prism.agent.v1 import downloads_pb2_grpc as stubs

from prism_agent.network.downloads.responses import ResponseFailedError
from prism_contract.errors import NodeUnreachableError
from prism_contract.rpc import tls
from prism_contract.rpc.channels import open_channel
from prism_contract.rpc.status import from_peer_error
from prism_contract.rpc.tls import PeerRole

#: Timeout of FindAnswer, for which a program waits. After it, the node downloads the file itself.
_FIND_TIMEOUT_S: Final = 3.0
#: Timeout of FindAnswer with `settle`: longer than the leader's own timeout.
_SETTLE_TIMEOUT_S: Final = 25.0
#: Timeout of SaveRecording. Other nodes may be saving the same recording first.
_SAVE_TIMEOUT_S: Final = 900.0
#: Maximum cached channels.
_CHANNELS_MAX: Final = 256


class Cluster:
    """Calls the leader and other nodes.

    Args:
        node_id: Id of this node.
        control: Returns the address of the leader; empty if there is no session now.
    """

    def __init__(self, node_id: str, control: Callable[[], str]) -> None:
        self._node_id = node_id
        self._control = control
        self._channels: LRUCache[tuple[object, ...], grpc.aio.Channel] = LRUCache(_CHANNELS_MAX)
        self._certificate = tls.current_certificate()
        #: Also those that have left the cache. gRPC closes each when its last user is gone.
        self._opened: WeakSet[grpc.aio.Channel] = WeakSet()

    async def find(
        self, sandbox_id: str, key: str = "", ticket: str = "", failed_ticket: str = ""
    ) -> pb.FindAnswerResponse:
        """Call FindAnswer. Raises a PrismError."""
        request = pb.FindAnswerRequest(
            node_id=self._node_id,
            sandbox_id=sandbox_id,
            key=key,
            ticket=ticket,
            failed_ticket=failed_ticket,
        )
        try:
            return await (await self._leader()).FindAnswer(request, timeout=_FIND_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            raise from_peer_error(error, "the leader") from None

    async def settle(self, sandbox_id: str) -> pb.FindAnswerResponse:
        """Call FindAnswer, with `settle`. Raises a PrismError."""
        request = pb.FindAnswerRequest(node_id=self._node_id, sandbox_id=sandbox_id, settle=True)
        try:
            return await (await self._leader()).FindAnswer(request, timeout=_SETTLE_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            raise from_peer_error(error, "the leader") from None

    async def save(self, sandbox_id: str) -> Sequence[pb.RecordingVersion]:
        """Call SaveRecording. Raises a PrismError."""
        request = pb.SaveRecordingRequest(node_id=self._node_id, sandbox_id=sandbox_id)
        try:
            return (
                await (await self._leader()).SaveRecording(request, timeout=_SAVE_TIMEOUT_S)
            ).versions
        except grpc.aio.AioRpcError as error:
            raise from_peer_error(error, "the leader") from None

    async def read(
        self, found: pb.FindAnswerResponse, idle_timeout_s: float
    ) -> AsyncGenerator[bytes, None]:
        """Yield the messages of ReadAnswer. Raises a ResponseFailedError."""
        source = found.source
        name = source.name if source.is_certified else ""
        stub: stubs.AnswerServiceAsyncStub
        stub = stubs.AnswerServiceStub(self._channel(source.address, PeerRole.AGENT, name))
        call = stub.ReadAnswer(pb.ReadAnswerRequest(ticket=found.ticket))
        try:
            while True:
                async with asyncio.timeout(idle_timeout_s):
                    response = await call.read()
                if not isinstance(response, pb.ReadAnswerResponse):
                    return
                yield response.data
        except (grpc.aio.AioRpcError, TimeoutError):
            raise ResponseFailedError from None
        finally:
            call.cancel()

    async def _leader(self) -> "stubs.DownloadServiceAsyncStub":
        if not (address := self._control()):
            raise NodeUnreachableError("this node has no session with the control plane")
        return stubs.DownloadServiceStub(self._channel(address, PeerRole.CONTROL, ""))

    def _channel(self, address: str, role: PeerRole, node: str) -> grpc.aio.Channel:
        key = (address, role, node)
        if (certificate := tls.current_certificate()) is not self._certificate:
            self._certificate = certificate
            self._channels.clear()
        channel = self._channels.get(key)
        # A failed channel would back off before it reconnects, although the peer may be back.
        if channel is None or channel.get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE:
            channel = self._channels[key] = open_channel(address, role, node=node)
            self._opened.add(channel)
        return channel

    async def close(self) -> None:
        """End all calls."""
        channels = [*self._opened]
        self._channels.clear()
        for channel in channels:
            await channel.close()
