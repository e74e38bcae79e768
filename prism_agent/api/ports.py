"""The service for port forwarding into the sandboxes of this node."""

import asyncio
from collections.abc import AsyncIterator, Coroutine
from typing import Any, Final

import grpc.aio
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.api.archives import ArchiveService
from prism_agent.guest.ports.forward import PortForward
from prism_contract import limits
from prism_contract.errors import InvalidArgumentError, NotServedError, PrismError

_Context = grpc.aio.ServicerContext[Any, Any]
_PORT_MAX: Final = 65_535


class PortService(ArchiveService):
    """Serves `ForwardPort`. Requests name a sandbox by its ID."""

    async def ForwardPort(
        self, request_iterator: AsyncIterator[sandbox_pb2.ForwardPortRequest], context: _Context
    ) -> AsyncIterator[sandbox_pb2.ForwardPortResponse]:
        """Connect to a port of a sandbox, and copy bytes both ways until both sides have ended."""
        first = await anext(request_iterator, None)
        if first is None or first.WhichOneof("request") != "start":
            raise InvalidArgumentError("the first request must be start", field="start")
        start = first.start
        if not 1 <= start.port <= _PORT_MAX:
            raise InvalidArgumentError(
                f"start.port: {start.port} is out of range: use 1 to {_PORT_MAX}",
                field="start.port",
            )
        async with self._sandboxes.open_forward(start.sandbox) as forward:
            try:
                await forward.connect(start.port)
            except OSError as error:
                raise NotServedError(f"port forwarding on this node ({error.strerror})") from None
            response = sandbox_pb2.ForwardPortResponse()
            response.connected.SetInParent()
            yield response
            async with BackgroundTask(_send(forward, request_iterator)):
                async for data in forward.receive():
                    yield sandbox_pb2.ForwardPortResponse(data=data)
                response = sandbox_pb2.ForwardPortResponse()
                response.eof.SetInParent()
                yield response
                await forward.wait_sent()


class BackgroundTask:
    """Runs a coroutine in a task of its own, and cancels it at the end of the block."""

    def __init__(self, work: Coroutine[None, None, None]) -> None:
        self._work = work
        self._group = asyncio.TaskGroup()

    async def __aenter__(self) -> None:
        await self._group.__aenter__()
        self._task = self._group.create_task(self._work)

    async def __aexit__(self, *exc_info: Any) -> None:
        self._task.cancel()
        # Do not pass `exc_info`: the group would treat an error of its caller as its own.
        await self._group.__aexit__(None, None, None)


async def _send(
    forward: PortForward, requests: AsyncIterator[sandbox_pb2.ForwardPortRequest]
) -> None:
    """Send the client's data to the sandbox; an invalid request ends the connection."""
    try:
        async for request in requests:
            match request.WhichOneof("request"):
                case "data":
                    if len(request.data) > limits.CHUNK_BYTES_MAX:
                        raise InvalidArgumentError(
                            f"data: {len(request.data)} bytes; use up to {limits.CHUNK_BYTES_MAX} "
                            "in a message",
                            field="data",
                        )
                    await forward.send(request.data)
                case "eof":
                    forward.send_eof()
                case "start":
                    raise InvalidArgumentError(
                        "start: only allowed in the first request", field="start"
                    )
                case _:
                    # Ignore requests that only newer clients know.
                    pass
    except PrismError as error:
        forward.fail(error)
