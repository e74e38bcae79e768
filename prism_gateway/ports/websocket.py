"""Forwards WebSockets to programs in sandboxes."""

import asyncio
from contextlib import suppress
from typing import Final

from wsproto import ConnectionType, WSConnection
from wsproto.events import (
    AcceptConnection,
    BytesMessage,
    CloseConnection,
    Event,
    Ping,
    RejectConnection,
    Request,
    TextMessage,
)
from wsproto.utilities import LocalProtocolError, RemoteProtocolError

from prism_contract.limits import MIB
from prism_gateway.ports import headers
from prism_gateway.ports.credentials import NEW_HOST
from prism_gateway.ports.tunnel import Tunnel
from prism_gateway.responses import (
    DisconnectedError,
    Message,
    Receive,
    RefusedError,
    Scope,
    Send,
    run_until_first_ends,
)
from prism_gateway.websocket_turns import PAUSE_S, TurnSocket

#: Maximum size of a message. ASGI passes only complete messages, so each is in memory as a whole.
MESSAGE_BYTES_MAX: Final = 16 * MIB
#: How long a program has to confirm the close of a client. Closing the tunnel at once would discard
#: the client's last messages that are still in transit.
_CLOSE_TIMEOUT_S: Final = 2.0
#: Headers that are not forwarded, because the handshake with the program has its own.
_HANDSHAKE_HEADERS: Final = frozenset(
    {
        b"host",
        b"content-length",
        b"sec-websocket-accept",
        b"sec-websocket-extensions",
        b"sec-websocket-key",
        b"sec-websocket-protocol",
        b"sec-websocket-version",
    }
)


async def forward_websocket(tunnel: Tunnel, scope: Scope, receive: Receive, send: Send) -> None:
    """Connect a client's WebSocket with one of the program, and forward the messages.

    Raises:
        RefusedError: The program does not accept WebSockets there.
        DisconnectedError: The program has dropped the connection.
        PrismError: The sandbox has ended, or cannot be reached any more.
    """
    await receive()  # the client's request
    program = await _open(tunnel, scope, send)

    closing = asyncio.timeout(None)

    def begin_closing() -> None:
        if closing.when() is None:
            closing.reschedule(asyncio.get_running_loop().time() + _CLOSE_TIMEOUT_S)

    async def send_or_drop(message: Message) -> None:
        try:
            await send(message)
        except DisconnectedError:
            begin_closing()

    async def send_to_program() -> None:
        while (message := await receive())["type"] != "websocket.disconnect":
            text = message.get("text")
            event = BytesMessage(message["bytes"]) if text is None else TextMessage(text)
            await _send_event(program, tunnel, event)
        begin_closing()
        close = CloseConnection(message.get("code") or 1000, message.get("reason") or None)
        await _send_event(program, tunnel, close)
        await asyncio.Event().wait()  # until `_send_to_client` reads the program's close frame

    with suppress(TimeoutError):
        async with closing:
            await run_until_first_ends(
                _send_to_client(program, tunnel, send_or_drop), send_to_program()
            )


async def _send_event(program: TurnSocket, tunnel: Tunnel, event: Event) -> None:
    with suppress(LocalProtocolError):  # either side has closed the WebSocket meanwhile
        await tunnel.write(program.send(event))


async def _open(tunnel: Tunnel, scope: Scope, send: Send) -> TurnSocket:
    """Open the WebSocket of the program, then accept that of the client.

    Returns:
        The open WebSocket. The state of the handshake is dropped, to save memory.
    """
    program = WSConnection(ConnectionType.CLIENT)
    try:
        request = program.send(_make_request(scope))
    except (UnicodeError, LocalProtocolError) as error:
        raise RefusedError(400, f"the request is not valid HTTP: {error}") from None
    await tunnel.write(request)
    while True:
        await _receive(program, tunnel)
        for event in program.events():
            if isinstance(event, AcceptConnection) and program.connection is not None:
                extra = [
                    pair
                    for pair in headers.to_client(event.extra_headers)
                    if pair[0] not in _HANDSHAKE_HEADERS
                ]
                accepted = {"subprotocol": event.subprotocol, "headers": extra}
                await send({"type": "websocket.accept", **accepted})
                return TurnSocket.of(program.connection)
            if isinstance(event, RejectConnection):
                raise RefusedError(
                    502, f"the program in the sandbox answers with the status {event.status_code}"
                )


def _make_request(scope: Scope) -> Request:
    """Return the request for the program.

    Raises:
        UnicodeError: The host or the path is not valid.
    """
    fields = headers.to_program(scope["headers"], scope["scheme"], scope.get(NEW_HOST, ""))
    target: bytes = scope["raw_path"]
    if scope["query_string"]:
        target += b"?" + scope["query_string"]
    return Request(
        host=next((value for name, value in fields if name == b"host"), b"localhost").decode(),
        target=target.decode(),
        subprotocols=list(scope.get("subprotocols", [])),
        extra_headers=headers.capitalize(
            [pair for pair in fields if pair[0] not in _HANDSHAKE_HEADERS]
        ),
    )


async def _send_to_client(program: TurnSocket, tunnel: Tunnel, send: Send) -> None:
    # A list of tiny fragments would need many times the size of its message.
    buffer = bytearray()
    while True:
        # The response to the handshake can have brought the first messages.
        for event in program.events():
            if isinstance(event, TextMessage | BytesMessage):
                buffer += event.data.encode() if isinstance(event, TextMessage) else event.data
                if len(buffer) > MESSAGE_BYTES_MAX:
                    await send({"type": "websocket.close", "code": 1009})
                    return
                if event.message_finished:
                    is_text = isinstance(event, TextMessage)
                    data = {"text": buffer.decode()} if is_text else {"bytes": bytes(buffer)}
                    buffer.clear()
                    await send({"type": "websocket.send", **data})
            elif isinstance(event, Ping):
                await _send_event(program, tunnel, event.response())
            elif isinstance(event, CloseConnection):
                await _send_event(program, tunnel, event.response())
                reason = event.reason or ""
                await send({"type": "websocket.close", "code": event.code, "reason": reason})
                return
        if program.is_interrupted:
            await asyncio.sleep(PAUSE_S)
        else:
            program.receive_data(await _read_frames(tunnel))


async def _read_frames(tunnel: Tunnel) -> bytes:
    with suppress(RefusedError):  # the connection was reset
        if data := await tunnel.read():
            return data
    if await tunnel.is_running():
        # Some clients reconnect only after an abnormal close, so it must not become an orderly
        # close.
        raise DisconnectedError
    raise RefusedError(502, "the sandbox does not run any more")


async def _receive(program: WSConnection, tunnel: Tunnel) -> None:
    data = await tunnel.read()
    try:
        program.receive_data(data or None)
    except (RemoteProtocolError, UnicodeError) as error:
        raise RefusedError(502, f"the program in the sandbox sent no WebSocket: {error}") from None
    if not data:
        raise RefusedError(502, "the program in the sandbox has closed the connection")
