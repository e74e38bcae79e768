"""Turns requests into calls to the cluster, and responds with JSON or a stream of events."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from google.protobuf.message import Message

from prism_client.aio.connection import Connection
from prism_client.aio.streams.downloads import download
from prism_client.aio.streams.requests import RequestStream
from prism_client.errors import IncompleteListError
from prism_contract.errors import (
    InvalidArgumentError,
    NodeUnreachableError,
    PrismError,
    WrongStateError,
)
from prism_contract.numerals import is_integer, parse_decimal, parse_integer
from prism_gateway.responses import (
    Receive,
    Send,
    run_until_first_ends,
    send_response,
    wait_for_disconnect,
)
from prism_gateway.rest.commands import ResponseChecker, run_command
from prism_gateway.rest.errors import describe_error, send_api_error, to_text
from prism_gateway.rest.messages import write_json
from prism_gateway.rest.routes import Route

#: The response of a stream begins after this time even if no message has arrived. An earlier error
#: gets its own HTTP status.
_BEGIN_S: Final = 1.0
#: The same time for calls that need another server to find out whether they can succeed. A node
#: asks a registry that does not answer for up to 45 s, and proxies wait for a minute.
_SLOW_BEGIN_S: Final = {"PullImage": 50.0, "ListChanges": 50.0}
#: Proxies close a connection on which nothing is sent for a minute or so.
KEEPALIVE_INTERVAL_S: Final = 15.0
#: A larger value of the header Prism-Timeout is refused.
_TIMEOUT_S_MAX: Final = 3600
#: These calls copy disks or images. Others take as long as the client library allows.
_SLOW_CALLS: Final = frozenset(
    {"CommitSandbox", "CreateSnapshot", "ForkSandbox", "PushImage", "RestoreSandbox"}
)
#: The timeout of these calls if the request has no Prism-Timeout.
_SLOW_TIMEOUT_S: Final = 600.0


@dataclass(frozen=True, slots=True)
class Call:
    """A request to the REST API.

    Attributes:
        connection: The connection with the permissions of the client.
        route: The RPC.
        requests: The messages to send. Only the RPCs with a stream of requests can have several.
        timeout: Limit for the call in seconds, as the client has sent it; or empty.
        allows_partial: Whether the client accepts an incomplete search as a success.
    """

    connection: Connection
    route: Route
    requests: Sequence[Message] = ()
    timeout: str = ""
    allows_partial: bool = False

    async def answer(self, send: Send) -> None:
        """Make a call with one response, and respond with its JSON.

        Raises:
            PrismError: The call has failed.
        """
        request = self.requests[0]
        response = await self.connection.call(self.route.find_stub, request, self._timeout_s())
        body = await write_json(response)
        if self.route.is_search and response.warning and not self.allows_partial:
            await send_api_error(send, _incomplete(response), result=body)
        else:
            await send_response(send, 200, body)

    def _timeout_s(self) -> float | None:
        if not self.timeout:
            is_slow = self.route.rpc.name in _SLOW_CALLS
            return _SLOW_TIMEOUT_S if is_slow else None
        if not is_integer(self.timeout) or not 1 <= parse_integer(self.timeout) <= _TIMEOUT_S_MAX:
            raise InvalidArgumentError(f"Prism-Timeout: use 1 to {_TIMEOUT_S_MAX} seconds")
        return parse_decimal(self.timeout)

    async def responses(self) -> AsyncIterator[Any]:
        """Make a call with many responses, and yield them.

        Raises:
            PrismError: The call has failed.
        """
        if not self.route.rpc.client_streaming:
            read = download if self.route.response_body == "data" else Connection.stream
            async for response in read(self.connection, self.route.find_stub, self.requests[0]):
                yield response
            return
        checker = ResponseChecker(self.requests[0])
        if self.route.rpc.name == "Exec":
            async for response in run_command(self.connection, self.requests):
                checker.check(response)
                yield response
            return
        stream = await self.open(self.requests[0])
        try:
            for request in self.requests[1:]:
                await stream.write(request)
            await stream.end()
            while (response := await stream.read()) is not None:
                checker.check(response)
                yield response
        finally:
            stream.cancel()

    async def open(self, first: Any) -> RequestStream:
        """Begin a call with a stream of requests, and send the first one."""
        return await RequestStream.open(self.connection, self.route.find_stub, first)

    async def answer_with_events(self, receive: Receive, send: Send) -> None:
        """Make a call with many responses, and respond with server-sent events.

        Raises:
            PrismError: The call has failed before the response began.
        """
        events = _EventSender(send, _SLOW_BEGIN_S.get(self.route.rpc.name, _BEGIN_S))

        async def send_all() -> None:
            try:
                async for response in self.responses():
                    data = (await write_json(response)).decode()
                    await events.send(data, event_id=_event_id(self.route, response))
            except PrismError as error:
                if not events.has_begun:
                    raise
                await events.send(to_text(describe_error(error)[1]), kind="error", is_last=True)
            else:
                await events.send('{"end": true}', kind="end", is_last=True)

        await run_until_first_ends(
            send_all(), wait_for_disconnect(receive), events.send_keepalives()
        )


def _incomplete(response: Any) -> PrismError:
    """Return the error for the response of a search that has a warning."""
    is_limited = getattr(response, "is_limited", False)
    text = f"the search is incomplete: {response.warning}"
    error = IncompleteListError(text, response, is_limited=is_limited)
    # The class decides the HTTP status.
    return (WrongStateError if is_limited else NodeUnreachableError)(text, reason=error.reason)


class _EventSender:
    """Sends events, as the HTML standard describes them.

    Args:
        send: Sends a part of the response.
        begin_s: Time until the response begins although there is no event.

    Attributes:
        has_begun: Whether the client has received the HTTP status.
    """

    def __init__(self, send: Send, begin_s: float) -> None:
        self.has_begun = False
        self._send = send
        self._begin_s = begin_s
        self._is_idle = False

    async def send(
        self, data: str, *, event_id: str = "", kind: str = "", is_last: bool = False
    ) -> None:
        """Send an event. The data must be a single line. The last event ends the response."""
        name = f"event: {kind}\n" if kind else ""
        number = f"id: {event_id}\n" if event_id else ""
        await self._write(f"{name}{number}data: {data}\n\n".encode(), is_last)

    async def send_keepalives(self) -> None:
        """Begin the response in time, and send a keep-alive comment after each long pause."""
        await asyncio.sleep(self._begin_s)
        while True:
            if self._is_idle or not self.has_begun:
                await self._write(b":\n\n")
            self._is_idle = True
            await asyncio.sleep(KEEPALIVE_INTERVAL_S)

    async def _write(self, data: bytes, is_last: bool = False) -> None:
        if not self.has_begun:
            self.has_begun = True
            headers = [
                (b"content-type", b"text/event-stream"),
                (b"cache-control", b"no-store"),
                # Otherwise nginx would buffer the events.
                (b"x-accel-buffering", b"no"),
            ]
            await self._send({"type": "http.response.start", "status": 200, "headers": headers})
        self._is_idle = False
        await self._send({"type": "http.response.body", "body": data, "more_body": not is_last})


def _event_id(route: Route, response: Any) -> str:
    """Return the number with which a client can continue after a response; empty if it has none."""
    fields = response.DESCRIPTOR.fields_by_name
    if "revision" in route.rpc.input_type.fields_by_name:
        return str(response.revision or "")
    if "output" in fields:
        return str(response.output.sequence or "")
    return ""


def continue_after(request: Any, event_id: str) -> None:
    """Let a call continue after the event that a client has received last.

    Raises:
        InvalidArgumentError: The stream cannot be resumed, or not at this event.
    """
    start = getattr(request, "start", request)
    for field in ("revision", "after_sequence"):
        if field in start.DESCRIPTOR.fields_by_name:
            with suppress(ValueError):  # not a number, or too large
                setattr(start, field, parse_integer(event_id))
                return
    raise InvalidArgumentError("Last-Event-ID: this stream cannot be resumed at this event")
