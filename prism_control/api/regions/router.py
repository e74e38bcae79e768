"""Passes calls for other regions on to them. Any control node serves calls for any region.

A client names the region in the metadata `prism-region`, or before the name of a sandbox:
`west/web`. The other region checks the caller again. Messages stay as they are.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Final

import grpc.aio
from google.protobuf.message import Message

from prism_common.errors import NotFoundError, PrismError
from prism_common.names import shorten
from prism_common.rpc.channels import ChannelPool
from prism_common.rpc.status import from_rpc_error
from prism_control.api.access.rules import ROLES
from prism_control.api.agent_calls import early_failure, encode, method_kind
from prism_control.api.context import wait_for_writes
from prism_control.api.forward import REGION, regional_metadata, time_left_s
from prism_control.state.machine import Machine
from prism_control.state.regions import RegionRow
from prism_daemon import caller
from prism_rpc.call import ServerCall

_EXCHANGE: Final = "/prism.region.v1.RegionExchange"
_SANDBOXES: Final = "/prism.sandbox.v1."


class RegionUnreachableError(PrismError):
    """The control nodes of a region do not answer."""

    reason = "REGION_UNREACHABLE"


class RegionRouter:
    """Finds out which region is to serve a call.

    Args:
        machine: Returns the replicated state.
        read_barrier: Returns when `machine` contains all writes that were acknowledged before.
        cluster_id: Returns the id of this cluster.
        peers: Channels to control nodes.
    """

    def __init__(
        self,
        machine: Callable[[], Machine],
        read_barrier: Callable[[], Awaitable[None]],
        cluster_id: Callable[[], str],
        peers: ChannelPool,
    ) -> None:
        self._machine = machine
        self._read_barrier = read_barrier
        self._cluster_id = cluster_id
        self._peers = peers
        #: Changes the control node that is asked after a failure.
        self._turns: dict[str, int] = {}

    async def route(self, path: str, request: Any, context: ServerCall) -> tuple[Any, Any]:
        """Return the request, and what serves it in another region; None: this region does.

        Args:
            path: "/package.Service/Method".
            request: The request, or an iterator of the requests.
            context: The call.

        Raises:
            NotFoundError: There is no such region.
            NoLeaderError: This node does not know the region, and no leader can tell it.
        """
        name = caller.metadata_text(caller.metadata.get(), REGION)
        if path not in ROLES or path.startswith(_EXCHANGE):
            return request, None
        if not name and path.startswith(_SANDBOXES):
            name, request = await _split_reference(request, context)
        if not name:
            return request, None
        row = self._machine().region(name)
        if row is None:  # it may have joined a moment ago
            await wait_for_writes(self._read_barrier, time_left_s(context))
            row = self._machine().region(name)
        if row is None:
            text = f"there is no region {shorten(name)}: see `prismctl region ls`"
            raise NotFoundError(text, field="region")
        if row.cluster_id == self._cluster_id():
            return request, None
        return request, self._server(path, row)

    def _server(self, path: str, row: RegionRow) -> Any:
        kind = method_kind(path)

        def open_call(request: Any, context: ServerCall) -> Any:
            address = row.api[self._turns.get(row.cluster_id, 0) % len(row.api)]
            call = getattr(self._peers.get(address), kind)(path, request_serializer=encode)
            if not isinstance(request, Message):
                context.leave_encoded()
            return call(
                request, timeout=context.time_remaining(), metadata=regional_metadata(row.name)
            )

        async def answer(request: Any, context: ServerCall) -> Any:
            try:
                return await open_call(request, context)
            except grpc.aio.AioRpcError as error:
                raise self._error(error, row) from None

        async def stream(request: Any, context: ServerCall) -> AsyncIterator[Any]:
            call = open_call(request, context)
            try:
                if (failure := await early_failure(call)) is not None:
                    raise failure
                async for response in call:
                    yield response
            except grpc.aio.AioRpcError as error:
                raise self._error(error, row) from None
            finally:
                call.cancel()

        return stream if kind.endswith("_stream") else answer

    def _error(self, error: grpc.aio.AioRpcError, row: RegionRow) -> PrismError:
        remote = from_rpc_error(error)
        # Without ErrorInfo, the connection has failed.
        if remote.reason != "UNAVAILABLE":
            return remote
        self._turns[row.cluster_id] = self._turns.get(row.cluster_id, 0) + 1
        text = f"the region {row.name} does not answer: {remote.message}"
        return RegionUnreachableError(text, retry_after_s=1.0)


async def _split_reference(request: Any, context: ServerCall) -> tuple[str, Any]:
    """Return the region before the name of a sandbox, and the request without it."""
    if isinstance(request, Message):
        return _take_region(request), request
    first = await anext(request, None)
    if first is None:
        return "", request
    return _take_region(first), _chain(first, request)


def _take_region(request: Message) -> str:
    named: Any = getattr(request, "start", request)
    region, slash, name = getattr(named, "sandbox", "").partition("/")
    if not slash:
        return ""
    named.sandbox = name
    return region


async def _chain(first: Message, rest: AsyncIterator[Any]) -> AsyncIterator[Any]:
    yield first
    async for request in rest:
        yield request
