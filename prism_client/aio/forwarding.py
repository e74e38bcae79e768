"""Forwards local TCP connections to ports of a sandbox, and makes the URLs of ports."""

import asyncio
import contextlib
import socket
import struct
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any, Final

import grpc
import grpc.aio
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.connection import Connection
from prism_client.aio.operations import sandboxes
from prism_client.aio.operations.access import create_port_ticket
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.operations.waking import may_wake, open_when_ready, wake
from prism_client.aio.watching import get_latest
from prism_client.compat import TaskGroup, wait_for
from prism_client.errors import ClientError
from prism_client.failures import Deadline, to_typed
from prism_client.ports import check_port, make_url, public_labels
from prism_contract.addresses import Address
from prism_contract.backoff import Backoff
from prism_contract.errors import (
    InvalidArgumentError,
    NodeUnreachableError,
    PrismError,
    SandboxSavedError,
)
from prism_contract.reasons import has_trait
from prism_contract.rpc.chunks import Chunk
from prism_contract.rpc.status import RemoteError, from_rpc_error

#: The most data in one message. With 64 KiB, an upload takes twice the time. The node holds a few
#: messages for each connection whose program does not read.
SEND_BYTES: Final = 256 * 1024
#: Maximum number of bytes that are buffered from a local connection until they can be sent.
_READ_AHEAD_BYTES: Final = 128 * 1024
#: A value of SO_LINGER: closing the socket resets the connection.
_LINGER_RESET: Final = struct.pack("ii", 1, 0)
#: The first delay between two checks whether a program listens on the port.
_PROBE_MIN_S: Final = 0.02
#: The longest such delay, so that a slow program is noticed soon after it listens.
_PROBE_MAX_S: Final = 0.5
#: Time to wait for the program to close its side during a graceful close.
_GRACEFUL_CLOSE_S: Final = 0.5


class _LocalConnectionLostError(Exception):
    """The local program closed the connection before the end of the data."""


class PortStream:
    """A connection to a port of a sandbox. One task may receive while another one sends."""

    def __init__(self, call: Any) -> None:
        self._call = call

    async def send(self, data: bytes) -> bool:
        """Send data. Return False if the connection has ended; `receive` says why."""
        try:
            await self._call.write(Chunk(pb.ForwardPortRequest(), "data", data))
        except (asyncio.InvalidStateError, grpc.aio.AioRpcError):
            return False
        return True

    async def end(self) -> None:
        """Tell the program that no more data follows."""
        request = pb.ForwardPortRequest()
        request.eof.SetInParent()
        with contextlib.suppress(asyncio.InvalidStateError, grpc.aio.AioRpcError):
            await self._call.write(request)
            await self._call.done_writing()

    async def receive(self) -> bytes | None:
        """Return the next data; b"" at the program's end of file; None when both sides closed.

        Raises:
            RemoteError: The connection broke.
        """
        try:
            # After a failed write, `read` of the call drops the responses that have arrived.
            async for response in self._call:
                data: bytes = response.data  # each access makes a copy
                if data or response.HasField("eof"):
                    return data
            await _raise_for_status(self._call)
        except grpc.aio.AioRpcError as error:
            raise to_typed(from_rpc_error(error)) from None
        return None

    def close(self) -> None:
        """Close the connection. The program sees a reset if it has not ended."""
        self._call.cancel()

    async def leave(self) -> None:
        """Close the connection gracefully: without a reset, if the program also closes soon."""
        try:
            await wait_for(self._end_both(), _GRACEFUL_CLOSE_S)
        except (RemoteError, asyncio.TimeoutError):
            pass
        finally:
            self.close()

    async def _end_both(self) -> None:
        await self.end()
        while await self.receive() is not None:
            pass


class PortForwarder:
    """Forwards connections to one sandbox.

    Args:
        on_error: Called with the port and the error when a connection fails.
    """

    def __init__(
        self,
        connection: Connection,
        sandbox: pb.Sandbox,
        on_error: Callable[[int, PrismError], None] = lambda _port, _error: None,
    ) -> None:
        self._connection = connection
        self._sandbox = sandbox
        self._on_error = on_error
        self._stopped = asyncio.Event()
        self._is_sandbox_gone = False

    def stop(self) -> None:
        """Make `serve` close all connections and return."""
        self._stopped.set()

    async def serve(self, listeners: Sequence[tuple[socket.socket, int]]) -> None:
        """Accept and forward connections until `stop` is called.

        Args:
            listeners: Listening sockets, each with the port of the sandbox that it leads to.

        Raises:
            ClientError: The sandbox is gone.
        """
        connections: dict[asyncio.Task[None], asyncio.StreamWriter] = {}
        async with TaskGroup() as group:

            def forward_to(port: int) -> Callable[..., None]:
                def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
                    if self._stopped.is_set():
                        _reset(writer)
                        return
                    task = group.create_task(self._forward(port, reader, writer))
                    connections[task] = writer
                    task.add_done_callback(connections.pop)

                return accept

            servers = []
            try:
                for sock, port in listeners:
                    server = await asyncio.start_server(
                        forward_to(port), sock=sock, limit=_READ_AHEAD_BYTES, start_serving=False
                    )
                    servers.append(server)
                    await server.start_serving()
                await self._stopped.wait()
            finally:
                self.stop()
                for server in servers:
                    server.close()
                for task, writer in list(connections.items()):
                    # A task that has not started yet would not reset its connection.
                    _reset(writer)
                    task.cancel()
        if self._is_sandbox_gone:
            raise ClientError(f"sandbox {self._sandbox.name} is gone")

    async def _forward(
        self, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Forward one connection until both sides have ended. If it fails, reset it."""
        is_complete = False
        try:
            stream = await self.connect(port)
            try:
                await _transfer(stream, reader, writer)
                is_complete = True
            finally:
                stream.close()
        except PrismError as error:
            self._report(port, error)
        except _LocalConnectionLostError:
            pass
        finally:
            if not is_complete:
                _reset(writer)
            writer.close()

    async def connect(self, port: int) -> PortStream:
        """Connect to a port. This wakes the sandbox, as a request to the gateway does.

        Raises:
            RemoteError: Nothing listens on the port, or the sandbox does not run.
            UnreachableError: No control node accepts a connection.
            PrismError: The sandbox cannot be woken.
        """
        try:
            return await self._connect(port)
        except RemoteError as error:
            if error.reason != "WRONG_STATE" or not await wake(
                self._connection, await get_latest(self._connection, self._sandbox)
            ):
                raise
        return await open_when_ready(lambda: self._connect(port))

    async def take(self, accepted: str) -> PortStream:
        """Take a connection that `ReverseForward` has announced."""
        return await self._connect(0, accepted)

    async def _connect(self, port: int, accepted: str = "") -> PortStream:
        """Connect to a port. If a control node is unavailable, try the next one."""
        start = pb.ForwardPortRequest(
            # Use the id, because another sandbox can take the name later.
            start=pb.ForwardPortStart(sandbox=self._sandbox.id, port=port, connection=accepted)
        )
        attempts = 0
        while True:
            link = await self._connection.route(start)
            call: Any = link.stubs.sandboxes.ForwardPort(metadata=link.metadata)
            try:
                with contextlib.suppress(asyncio.InvalidStateError):
                    await call.write(start)
                async for _ in call:
                    return PortStream(call)
                await _raise_for_status(call)
                raise ClientError(f"the call to port {port} ended without a response")
            except grpc.aio.AioRpcError as rpc_error:
                error = await self._connection.find_cause(rpc_error, link)
                is_absent = error.reason in (NodeUnreachableError.reason, SandboxSavedError.reason)
                if link.direct and (link.refused(error) or is_absent):
                    continue
                attempts += 1
                has_ended = has_trait(error.reason, "ended")
                if error.status_code is not grpc.StatusCode.UNAVAILABLE or has_ended:
                    raise error from None
                # Also after the last attempt: the next connection can use another member.
                self._connection.discard_link(link)
                if attempts >= len(self._connection.config.addresses):
                    raise error from None
            except BaseException:
                call.cancel()
                raise

    async def is_open(self, port: int) -> bool:
        """Return whether a program in the sandbox listens on a port.

        Raises:
            RemoteError: The sandbox does not run, or its node does not answer.
        """
        try:
            stream = await self._connect(port)
        except RemoteError as error:
            if error.reason != "PORT_CLOSED":
                raise
            return False
        # Close gracefully, because servers log a reset as an error.
        await stream.leave()
        return True

    async def wait_for_program(self, port: int, timeout_s: float) -> bool:
        """Wait until a program in the sandbox listens on a port. Return False on a timeout."""
        deadline = Deadline(timeout_s)
        backoff = Backoff(_PROBE_MIN_S, _PROBE_MAX_S, jitter=0)
        while deadline.left_s:
            if await self.is_open(port):
                return True
            await asyncio.sleep(min(backoff.next_s(), deadline.left_s))
        return False

    def _report(self, port: int, error: PrismError) -> None:
        # This client has cancelled the call, because the local connection was lost.
        if error.reason == "CANCELLED":
            return
        self._on_error(port, error)
        is_missing = (
            isinstance(error, RemoteError) and error.status_code is grpc.StatusCode.NOT_FOUND
        )
        if has_trait(error.reason, "ended") or is_missing:
            self._is_sandbox_gone = True
            self.stop()


@contextlib.asynccontextmanager
async def forward_port(
    connection: Connection, sandbox: pb.Sandbox, port: int, local_port: int, wait_s: float
) -> AsyncIterator[str]:
    """Forward a local port to a port of a sandbox, as `AsyncSandbox.forward` describes it."""
    check_port(port)
    if not 0 <= local_port <= 65535:
        text = f"local_port must be from 0 to 65535, not {local_port}"
        raise InvalidArgumentError(text, field="local_port")
    with socket.create_server(("127.0.0.1", local_port)) as listener:
        forwarder = PortForwarder(connection, sandbox)
        try:
            await forwarder.wait_for_program(port, wait_s)
        except RemoteError as error:
            if error.reason != "WRONG_STATE" or not may_wake(await get_latest(connection, sandbox)):
                raise
        serving = asyncio.gather(forwarder.serve([(listener, port)]))
        ignored: tuple[type[Exception], ...] = ()
        try:
            yield "{}:{}".format(*listener.getsockname())
        except (asyncio.CancelledError, PrismError):
            # "The sandbox is gone" explains a broken connection, but must not replace these.
            ignored = (ClientError,)
            raise
        finally:
            forwarder.stop()
            with contextlib.suppress(*ignored):
                await serving


async def create_url(
    connection: Connection, sandbox: pb.Sandbox, port: int, ttl_s: float, public: bool | None
) -> str:
    """Return the URL of a port at the gateway, as `AsyncSandbox.url` describes it."""
    gateway = connection.config.gateway
    # Validate the arguments before the port becomes public.
    public_url = make_url(gateway, sandbox, check_port(port))
    if public is not None:
        labels = {key: value if public else "" for key, value in public_labels([port]).items()}
        await sandboxes.update(
            SandboxRef(connection, sandbox.id), pb.UpdateSandboxRequest(labels=labels)
        )
    if public:
        return public_url
    ticket = await create_port_ticket(connection, sandbox.id, port, ttl_s)
    return make_url(gateway, sandbox, port, ticket)


async def forward_to_address(stream: PortStream, address: Address) -> None:
    """Connect to an address, and pass data until both sides have ended. Raises OSError."""
    reader, writer = await asyncio.open_connection(
        address.host, address.port, limit=_READ_AHEAD_BYTES
    )
    with contextlib.suppress(_LocalConnectionLostError), contextlib.ExitStack() as undo:
        undo.callback(_reset, writer)
        await _transfer(stream, reader, writer)
        undo.pop_all()
        writer.close()


async def _transfer(
    stream: PortStream, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    """Pass data in both directions until both have ended."""
    group = TaskGroup()
    await group.__aenter__()
    sender = group.create_task(_send(stream, reader))
    try:
        while (data := await stream.receive()) is not None:
            if data:
                writer.write(data)
                try:
                    await writer.drain()
                except OSError:
                    raise _LocalConnectionLostError from None
            elif writer.can_write_eof():
                with contextlib.suppress(OSError):
                    writer.write_eof()
    finally:
        sender.cancel()
        # Do not pass the exception to the group, which would wrap it in an exception group.
        await group.__aexit__(None, None, None)


async def _send(stream: PortStream, reader: asyncio.StreamReader) -> None:
    """Send the data of the local connection; close the stream if that connection is lost."""
    try:
        while data := await reader.read(SEND_BYTES):
            if not await stream.send(data):
                # The receiving task gets the error.
                return
        await stream.end()
    except OSError:
        stream.close()


async def _raise_for_status(call: Any) -> None:
    """Raise AioRpcError if the call has ended with a status other than OK."""
    code = await call.code()
    if code is not grpc.StatusCode.OK:
        raise grpc.aio.AioRpcError(
            code,
            await call.initial_metadata(),
            await call.trailing_metadata(),
            details=await call.details(),
        )


def _reset(writer: asyncio.StreamWriter) -> None:
    """Reset a connection, so that the local program sees that data is missing."""
    with contextlib.suppress(OSError):
        linger = (socket.SOL_SOCKET, socket.SO_LINGER, _LINGER_RESET)
        writer.get_extra_info("socket").setsockopt(*linger)
    writer.transport.abort()
