"""Serves watches and bidirectional streaming calls, such as terminals, over WebSockets."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor

from prism_contract.errors import InvalidArgumentError, PrismError
from prism_contract.limits import CHUNK_BYTES_MAX, MESSAGE_BYTES_MAX
from prism_gateway.cluster import admit_large
from prism_gateway.responses import (
    LARGE_BYTES,
    BodyMemory,
    Receive,
    RefusedError,
    Send,
    run_until_first_ends,
    wait_for_disconnect,
)
from prism_gateway.rest.calls import KEEPALIVE_INTERVAL_S, Call
from prism_gateway.rest.commands import ResponseChecker
from prism_gateway.rest.errors import describe_error, to_text
from prism_gateway.rest.messages import (
    convert,
    read_json,
    set_field,
    to_json,
    write_json,
)
from prism_gateway.rest.socket_input import SocketInput

#: Timeout for the first message of a client.
_START_TIMEOUT_S: Final = 30.0
#: RFC 6455, 7.4.1: the close code for an end without an error.
_NORMAL_CLOSE_CODE: Final = 1000
#: Close codes from 4000 on are for applications. The close code is this number plus the HTTP status
#: of the error.
_ERROR_CLOSE_CODE: Final = 4000


async def serve_watch(call: Call, receive: Receive, send: Send) -> None:
    """Accept a WebSocket, and send the JSON of each response of a call in a text message.

    Browsers open only six connections to a server for server-sent events, but many WebSockets.
    """
    last_s = time.monotonic()

    async def send_text(text: str) -> None:
        nonlocal last_s
        last_s = time.monotonic()
        await send({"type": "websocket.send", "text": text})

    async def send_keepalives() -> None:
        while True:
            await asyncio.sleep(last_s + KEEPALIVE_INTERVAL_S - time.monotonic())
            if time.monotonic() >= last_s + KEEPALIVE_INTERVAL_S:
                await send_text("{}")

    async def forward_responses() -> None:
        async for response in call.responses():
            await send_text((await write_json(response)).decode())

    async def forward(receive: Receive, send: Send) -> None:
        await run_until_first_ends(
            forward_responses(), wait_for_disconnect(receive), send_keepalives()
        )

    await _serve(forward, receive, send)


async def _serve(
    forward: Callable[[Receive, Send], Awaitable[None]], receive: Receive, send: Send
) -> None:
    """Accept a WebSocket, forward messages, and close it.

    Errors are sent as a message, because scripts in browsers cannot see why a WebSocket was not
    accepted.
    """
    await receive()  # the client's request
    await send({"type": "websocket.accept"})
    code = _NORMAL_CLOSE_CODE
    try:
        await forward(receive, send)
    except PrismError as error:
        status, body = describe_error(error)
        code = _ERROR_CLOSE_CODE + status
        await send({"type": "websocket.send", "text": to_text(body)})
    await send({"type": "websocket.close", "code": code})


class SocketCall:
    """Connects a WebSocket with a call. Each text message is the JSON of one message of the call.

    A binary message from the client carries raw input bytes. If the client asks for it, output is
    sent in binary messages too.

    Args:
        call: The call, without requests.
        fields: Fields of the first request that are in the query or in the path.
        is_binary: Whether output is sent in binary messages.
    """

    def __init__(self, call: Call, fields: Sequence[tuple[str, bytes]], is_binary: bool) -> None:
        self._call = call
        self._fields = fields
        self._is_binary = is_binary
        #: Whether `admit_large` has checked the token and charged the project.
        self._is_admitted = False
        declared = call.route.rpc.input_type.fields
        #: The field of a request that holds input.
        self._input = next(field.name for field in declared if field.type == field.TYPE_BYTES)

    async def serve(self, receive: Receive, send: Send) -> None:
        """Accept the WebSocket, and make the call."""
        await _serve(self._forward, receive, send)

    async def _forward(self, receive: Receive, send: Send) -> None:
        try:
            async with asyncio.timeout(_START_TIMEOUT_S):
                event = await receive()
        except TimeoutError:
            raise RefusedError(408, "the first message did not arrive in time") from None
        if event["type"] == "websocket.disconnect":
            return
        if event.get("text") is None:
            raise InvalidArgumentError("the first message must be the JSON of `start`")
        first = await self._read(event["text"])
        for name, value in self._fields:
            set_field(first, name, value)
        checker = ResponseChecker(first)
        stream = await self._call.open(first)
        try:

            async def write(event: Mapping[str, Any]) -> None:
                for request in await self._to_requests(event):
                    await stream.write(request)

            async def forward_responses() -> None:
                while (response := await stream.read()) is not None:
                    checker.check(response)
                    await send({"type": "websocket.send", **self._to_message(response)})

            await run_until_first_ends(forward_responses(), SocketInput(receive).forward(write))
        finally:
            stream.cancel()

    async def _read(self, text: str) -> Any:
        if len(text) > MESSAGE_BYTES_MAX:
            raise RefusedError(413, f"the message has more than {MESSAGE_BYTES_MAX} characters")
        request = self._call.route.new_request()
        with BodyMemory() as memory:
            memory.resize(len(text))
            if len(text) > LARGE_BYTES and not self._is_admitted:
                await admit_large(self._call.connection)
                self._is_admitted = True
            await convert(len(text), partial(read_json, text, request))
        return request

    async def _to_requests(self, event: Mapping[str, Any]) -> list[Any]:
        """Return the requests for a message of the client."""
        if event.get("text") is not None:
            return [await self._read(event["text"])]
        data: bytes = event["bytes"]
        requests = []
        for begin in range(0, len(data), CHUNK_BYTES_MAX):
            request = self._call.route.new_request()
            setattr(request, self._input, data[begin : begin + CHUNK_BYTES_MAX])
            requests.append(request)
        return requests

    def _to_message(self, response: Any) -> dict[str, Any]:
        """Return the message for a response."""
        if self._is_binary and (data := _find_output(response)) is not None:
            return {"bytes": data}
        return {"text": to_json(response).decode()}


def _find_output(response: Any) -> bytes | None:
    """Return the output in a response; None if it has none."""
    field, value = response.ListFields()[0]
    if field.type == FieldDescriptor.TYPE_BYTES:
        return bytes(value)
    return bytes(value.data) if field.name == "output" else None
