"""Forwards the HTTP requests of one connection to the host for which it was opened."""

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, TypeAlias

import h11

from prism_agent.network.proxy.fairness import wait_for_turn
from prism_agent.network.proxy.headers import (
    HTTPS_PORT,
    NOT_RECORDED,
    HeaderSecret,
    RefusedError,
    answer_headers,
    check_request,
    closes,
    request_headers,
)
from prism_agent.network.proxy.redaction import Redaction
from prism_agent.network.proxy.websocket import FrameError, FrameRedaction

#: Maximum size of all headers of a request or a response.
_HEADERS_BYTES_MAX: Final = 64 * 1024
#: The most that one read takes from a connection. Other connections get a turn between reads.
_BLOCK_BYTES: Final = 64 * 1024
#: Time without any data after which a connection is closed between two requests.
_KEEP_ALIVE_S: Final = 60.0
#: The same during a request. Language models can think for minutes before they answer.
_IDLE_TIMEOUT_S: Final = 900.0
#: After this time without data, the program gets the complete lines that `Redaction` holds back, if
#: a message of a stream may have ended there.
_PAUSE_S: Final = 0.05
#: With one of these headers, a response says where its body or its chunks end.
_FRAMING_HEADERS: Final = (b"content-length", b"transfer-encoding")
#: How long to wait for the rest of the request body after the response is complete.
_BODY_GRACE_S: Final = 1.0
#: Errors with which a connection ends if the other side or the network does something unexpected.
CONNECTION_ERRORS: Final = (OSError, EOFError, h11.ProtocolError, FrameError)

Connect: TypeAlias = Callable[[], Awaitable["HttpStream"]]


class HttpStream:
    """One HTTP connection: a stream, and the state of the protocol on it.

    Args:
        role: The proxy's role on this connection: h11.SERVER or h11.CLIENT.
    """

    def __init__(
        self, role: Any, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.protocol = h11.Connection(role, max_incomplete_event_size=_HEADERS_BYTES_MAX)
        self._reader = reader
        self._writer = writer
        #: The event loop's time at the last write.
        self._written_s = -math.inf

    @property
    def address(self) -> str:
        """The IP address of the other side."""
        return str(self._writer.get_extra_info("peername")[0])

    @property
    def has_ended(self) -> bool:
        """Whether the other side has closed the connection."""
        return self._reader.at_eof() or self._writer.is_closing()

    @property
    def is_done(self) -> bool:
        """Whether another request can follow the last one."""
        return self.protocol.our_state is h11.DONE and self.protocol.their_state is h11.DONE

    async def read(self, timeout_s: float | None = _IDLE_TIMEOUT_S) -> bytes:
        """Return the next data; empty means that the other side has closed the connection.

        Each write restarts the default timeout, because the other side may be silent while it
        receives data: a host during an upload, or a program that listens to a WebSocket.
        """
        await wait_for_turn()
        is_restarted_by_writes = timeout_s == _IDLE_TIMEOUT_S
        while True:
            try:
                async with asyncio.timeout(timeout_s) as timeout:
                    return await self._reader.read(_BLOCK_BYTES)
            except TimeoutError:
                timeout_s = self._written_s + _IDLE_TIMEOUT_S - asyncio.get_running_loop().time()
                if not (is_restarted_by_writes and timeout.expired() and timeout_s > 0):
                    raise

    async def write(self, data: bytes) -> None:
        """Write data, and wait while the send buffer is full."""
        self._written_s = asyncio.get_running_loop().time()
        self._writer.write(data)
        async with asyncio.timeout(_IDLE_TIMEOUT_S):
            await self._writer.drain()

    async def receive(self, timeout_s: float = _IDLE_TIMEOUT_S) -> Any:
        """Return the next event."""
        # Yield before each event, because one read can contain thousands of events.
        await wait_for_turn()
        while (event := self.protocol.next_event()) is h11.NEED_DATA:
            self.protocol.receive_data(await self.read(timeout_s))
        return event

    async def send(self, event: Any) -> None:
        """Send an event."""
        data = self.protocol.send(event)
        if data:
            await self.write(data)

    def close(self) -> None:
        """Close the connection, if it is open. Data that was written is still sent."""
        if not self._writer.is_closing():
            self._writer.close()

    def abort(self) -> None:
        """Close the connection at once."""
        self._writer.transport.abort()


class Exchange:
    """Serves one connection of a program in a sandbox.

    Each exchange has at most one connection to the host, so requests of several programs never mix.

    Args:
        program: The connection of the program.
        host: The host that the program has named when it opened the connection.
        secrets: Returns the secrets for this host.
        connect: Opens a connection to the host; raises RefusedError if that is not possible.
        port: The port of the host.
    """

    def __init__(
        self,
        program: HttpStream,
        host: str,
        secrets: Callable[[], Sequence[HeaderSecret]],
        connect: Connect,
        port: int = HTTPS_PORT,
    ) -> None:
        #: Whether the program has sent a request.
        self.is_used = False
        self._port = port
        self._program = program
        self._host = host
        self._secrets = secrets
        self._connect = connect
        self._server: HttpStream | None = None

    async def run(self) -> None:
        """Forward requests until one side closes its connection."""
        try:
            while await self._forward():
                pass
        except* RefusedError as group:
            await self._refuse(_first_refusal(group))
        except* CONNECTION_ERRORS:
            # The program must not take an incomplete response for a complete one.
            self._program.abort()
        finally:
            self._program.close()
            if self._server is not None:
                self._server.abort()

    async def _forward(self) -> bool:
        """Forward one request and its response. Return whether another one may follow."""
        request = await self._program.receive(_KEEP_ALIVE_S)
        if not isinstance(request, h11.Request):
            return False
        headers = request.headers.raw_items()
        self.is_used = True
        check_request(request.method, request.target, headers, self._host, self._port)
        return await self._answer(request)

    async def _answer(self, request: h11.Request) -> bool:
        """Forward a checked request and its response. Return whether another one may follow."""
        program = self._program
        headers, hidden = request_headers(request.headers.raw_items(), self._secrets())
        if self._server is None or self._server.has_ended:
            if self._server is not None:
                self._server.abort()
            self._server = await self._connect()
        server = self._server
        await server.send(
            h11.Request(method=request.method, target=request.target, headers=headers)
        )
        redaction = Redaction(hidden)
        is_sent = asyncio.Event()
        async with asyncio.TaskGroup() as both:
            sender = both.create_task(self._send_rest(server, is_sent))
            is_upgraded = await self._forward_response(server, redaction)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_BODY_GRACE_S):
                    await is_sent.wait()
            sender.cancel()
        if is_upgraded:
            await self._tunnel(server, redaction)
            return False
        if not (program.is_done and server.is_done):
            return False
        program.protocol.start_next_cycle()
        server.protocol.start_next_cycle()
        return True

    async def _send_rest(self, server: HttpStream, is_sent: asyncio.Event) -> None:
        """Send the body of the request, then wait until the program closes its connection.

        If the program disconnects, the upstream response is aborted, because it may cost money.
        """
        await self._send_body(server)
        is_sent.set()
        data = await self._program.read(None)
        if not data:
            raise EOFError
        self._program.protocol.receive_data(data)  # the next request

    async def _send_body(self, server: HttpStream) -> None:
        while True:
            event = await self._program.receive()
            if not isinstance(event, h11.Data | h11.EndOfMessage):
                return  # the program waits for the response, or has closed its connection
            try:
                # Without trailers: they could have the headers that `request_headers` removes.
                await server.send(event if isinstance(event, h11.Data) else h11.EndOfMessage())
            except OSError:
                return  # the host reads no further, but it may still answer
            if isinstance(event, h11.EndOfMessage):
                return

    async def _forward_response(self, server: HttpStream, redaction: Redaction) -> bool:
        """Pass the response of the host on to the program, without the secrets.

        Returns:
            Whether the connection now has another protocol, such as WebSocket.
        """
        program = self._program
        is_framed = may_flush = False
        while True:
            event = await (self._next_event(server, redaction) if may_flush else server.receive())
            if isinstance(event, h11.InformationalResponse):
                headers = _hide(event.headers.raw_items(), redaction)
                if event.status_code == 101:
                    headers += [(b"Connection", b"Upgrade"), (b"Upgrade", b"websocket")]
                reason = redaction.hide(event.reason)
                await program.send(
                    h11.InformationalResponse(
                        status_code=event.status_code, headers=headers, reason=reason
                    )
                )
                if event.status_code == 101:
                    return True
            elif isinstance(event, h11.Response):
                is_framed = any(name in _FRAMING_HEADERS for name, _ in event.headers)
                headers = _hide(event.headers.raw_items(), redaction)
                if closes(event.headers.raw_items(), event.http_version):
                    headers.append((b"Connection", b"close"))
                reason = redaction.hide(event.reason)
                await program.send(
                    h11.Response(status_code=event.status_code, headers=headers, reason=reason)
                )
            elif isinstance(event, h11.Data):
                # Within a chunk or a body of known size, a pause can come from the network. A
                # program could make it fall into a secret.
                may_flush = event.chunk_end or not is_framed
                await program.send(h11.Data(data=redaction.feed(bytes(event.data))))
            elif isinstance(event, h11.EndOfMessage):
                await program.send(h11.Data(data=redaction.flush()))
                await program.send(h11.EndOfMessage())
                return False
            else:
                raise EOFError

    async def _next_event(self, server: HttpStream, redaction: Redaction) -> Any:
        """Return the next event of a response. If the host pauses, pass on what is safe."""
        if redaction.has_buffered_data:
            try:
                return await server.receive(_PAUSE_S)
            except TimeoutError:
                await self._program.send(h11.Data(data=redaction.release()))
        return await server.receive()

    async def _tunnel(self, server: HttpStream, redaction: Redaction) -> None:
        """Copy data in both directions until one side closes its connection."""
        program = self._program

        async def send() -> None:
            data = program.protocol.trailing_data[0] or await program.read()
            while data:
                await server.write(data)
                data = await program.read()

        async def receive() -> None:
            data = server.protocol.trailing_data[0] or await server.read()
            frames = FrameRedaction(redaction)
            while data:
                # Without secrets, the two sides may have agreed on extensions of the protocol.
                for part in frames.feed(data) if redaction.has_texts else (data,):
                    await program.write(part)
                    await wait_for_turn()  # one read can contain thousands of frames
                data = await server.read()

        async with asyncio.TaskGroup() as both:
            tasks = both.create_task(send()), both.create_task(receive())
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in tasks:
                task.cancel()

    async def _refuse(self, refused: RefusedError) -> None:
        """Answer a request that does not reach the host, if its response has not begun."""
        if self._program.protocol.our_state not in (h11.IDLE, h11.SEND_RESPONSE):
            self._program.abort()
            return
        text = f"prism: {refused.text}\n".encode()
        headers = [
            ("Content-Type", "text/plain; charset=utf-8"),
            ("Content-Length", str(len(text))),
            ("Connection", "close"),
        ]
        with contextlib.suppress(*CONNECTION_ERRORS):
            # Most programs show the reason, and not the body.
            reason = b"Not Recorded" if refused.status == NOT_RECORDED else b""
            await self._program.send(
                h11.Response(status_code=refused.status, headers=headers, reason=reason)
            )
            await self._program.send(h11.Data(data=text))
            await self._program.send(h11.EndOfMessage())


class ModelExchange(Exchange):
    """Serves one connection to the model of a sandbox.

    Args:
        begin_turn: Takes the method and the path of a request, and returns when the model may get
            the request. Raises RefusedError if it may not.
    """

    def __init__(
        self,
        program: HttpStream,
        host: str,
        secrets: Callable[[], Sequence[HeaderSecret]],
        connect: Connect,
        port: int,
        begin_turn: Callable[[bytes, bytes], Awaitable[None]],
    ) -> None:
        super().__init__(program, host, secrets, connect, port)
        self._begin_turn = begin_turn

    async def _answer(self, request: h11.Request) -> bool:
        if (b"upgrade", b"websocket") in ((name, it.lower()) for name, it in request.headers):
            raise RefusedError(426, "a WebSocket would hide the turns of the agent: use HTTP")
        await self._begin_turn(request.method, request.target.partition(b"?")[0])
        return await super()._answer(request)


def _hide(
    headers: Sequence[tuple[bytes, bytes]], redaction: Redaction
) -> list[tuple[bytes, bytes]]:
    forwarded = answer_headers(headers, has_secrets=redaction.has_texts)
    return [(redaction.hide(name), redaction.hide(value)) for name, value in forwarded]


def _first_refusal(group: BaseExceptionGroup[RefusedError]) -> RefusedError:
    error: BaseException = group
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    if not isinstance(error, RefusedError):
        raise error
    return error
