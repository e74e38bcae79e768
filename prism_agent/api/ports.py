"""The service for port forwarding into the sandboxes of this node."""

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator, Coroutine, Iterator
from typing import Any, Final

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.api.archives import ArchiveService
from prism_agent.api.requests import Context, expect_chunks, read_start
from prism_agent.guest.ports.forward import PortForward
from prism_agent.sandboxes.access import SandboxAccess
from prism_contract import limits
from prism_contract.errors import InvalidArgumentError, NotServedError, PrismError, WrongStateError
from prism_contract.rpc.chunks import Chunk
from prism_daemon_base import loop_turns

#: Port numbers have 16 bits. A larger number is refused.
_PORT_MAX: Final = 65_535
#: How long an accepted connection waits for its client.
_TAKE_S: Final = 30.0
#: The pause after each accepted connection, which takes time of the node and of the client.
_ACCEPT_PAUSE_S: Final = 0.005


class PortService(ArchiveService):
    """Serves `ForwardPort` and `ReverseForward`. Requests name a sandbox by its ID."""

    def __init__(self, sandboxes: SandboxAccess) -> None:
        super().__init__(sandboxes)
        #: The connections that no client has taken yet, by the sandbox's ID and their own.
        self._accepted: dict[tuple[str, str], tuple[PortForward, asyncio.TimerHandle]] = {}

    async def ReverseForward(
        self, request: sandbox_pb2.ReverseForwardRequest, context: Context
    ) -> AsyncIterator[sandbox_pb2.ReverseForwardResponse]:
        """Listen on a port of a sandbox, and announce its connections."""
        _check_port(request.port, "port")
        loop = asyncio.get_running_loop()
        own = list[tuple[str, str]]()
        async with contextlib.AsyncExitStack() as stack:
            with _translate_errors():
                listening = self._sandboxes.listen(request.sandbox, request.port)
                listener = await stack.enter_async_context(listening)
            stack.callback(lambda: self._drop(*own))
            recovery = listener.handle.record.wanted.recovery
            yield sandbox_pb2.ReverseForwardResponse(recoveries=recovery.count if recovery else 0)
            while True:
                forward = await self._sandboxes.accept(listener)
                key = request.sandbox, secrets.token_hex(16)
                self._accepted[key] = forward, loop.call_later(_TAKE_S, self._drop, key)
                own = [each for each in (*own, key) if each in self._accepted]
                yield sandbox_pb2.ReverseForwardResponse(connection=key[1])
                await asyncio.sleep(_ACCEPT_PAUSE_S)

    def _drop(self, *keys: tuple[str, str]) -> None:
        for key in keys:
            if key in self._accepted:
                self._take(key).close()

    def _take(self, key: tuple[str, str]) -> PortForward:
        forward, timer = self._accepted.pop(key)
        timer.cancel()
        return forward

    async def _find_forward(
        self, start: sandbox_pb2.ForwardPortStart, context: Context
    ) -> PortForward:
        if not start.connection:
            _check_port(start.port, "start.port")
            return await self._sandboxes.open_forward(start.sandbox, start.port, context)
        if start.port:  # otherwise a ticket for a port could take the connection
            raise InvalidArgumentError("start.port: use 0 with a connection", field="start.port")
        if (start.sandbox, start.connection) not in self._accepted:
            raise WrongStateError("start.connection: it has ended, or was taken before")
        return self._take((start.sandbox, start.connection))

    async def ForwardPort(
        self, request_iterator: AsyncIterator[sandbox_pb2.ForwardPortRequest], context: Context
    ) -> AsyncIterator[Any]:
        """Connect to a port of a sandbox, and copy bytes both ways until both sides have ended."""
        start: sandbox_pb2.ForwardPortStart = await read_start(request_iterator)
        expect_chunks(context, sandbox_pb2.ForwardPortRequest, "data")
        async with await self._find_forward(start, context) as forward:
            if not start.connection:
                with _translate_errors():
                    await forward.connect(start.port)
            response = sandbox_pb2.ForwardPortResponse()
            response.connected.SetInParent()
            yield response
            async with BackgroundTask(_send(forward, request_iterator)):
                async for data in forward.receive():
                    yield Chunk(sandbox_pb2.ForwardPortResponse(), "data", data)
                response = sandbox_pb2.ForwardPortResponse()
                response.eof.SetInParent()
                yield response
                await forward.wait_sent()


def _check_port(port: int, field: str) -> None:
    if not 1 <= port <= _PORT_MAX:
        text = f"{field}: {port} is out of range: use 1 to {_PORT_MAX}"
        raise InvalidArgumentError(text, field=field)


@contextlib.contextmanager
def _translate_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise NotServedError(f"port forwarding on this node ({error.strerror})") from None


class BackgroundTask:
    """Runs a coroutine in a task of its own, and cancels it at the end of the block."""

    def __init__(self, work: Coroutine[None, None, None]) -> None:
        self._work = work
        self._group = asyncio.TaskGroup()

    async def __aenter__(self) -> None:
        await self._group.__aenter__()
        self._task = self._group.create_task(self._run())
        self._task.add_done_callback(lambda _: self._work.close())  # it may never have started

    async def _run(self) -> None:
        await loop_turns.metered(self._work)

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
