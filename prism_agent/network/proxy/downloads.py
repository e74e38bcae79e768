"""Answers the requests of one connection from the agent's store of downloads."""

import asyncio
import contextlib
import http
from collections.abc import AsyncGenerator, Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import h11
from blake3 import blake3
from msgspec.structs import replace

from prism_agent.network.proxy import sharing, store_link
from prism_agent.network.proxy.exchange import CONNECTION_ERRORS, Connect, Exchange, HttpStream
from prism_agent.network.proxy.fairness import wait_for_turn
from prism_agent.network.proxy.headers import NOT_RECORDED, Headers, RefusedError
from prism_agent.network.proxy.store_link import Head, Link, Lookup
from prism_contract.downloads import Mode

#: Attempts to get a response. A download that another sandbox has started ends when that sandbox
#: ends.
_ATTEMPTS: Final = 5
#: After this many attempts, the proxy waits for a slow download, because the host is probably slow.
_ATTEMPTS_BEFORE_WAITING: Final = 2
#: The agent inspects this much of a body before it accepts a response.
_PREVIEW_BYTES: Final = 256 * 1024
#: Of a slow body, the agent inspects only what arrives in this time.
_PREVIEW_TIMEOUT_S: Final = 0.2
_REASONS: Final = {each.value: each.phrase for each in http.HTTPStatus}
#: Headers that say which body a response has, and how to read it.
_BODY_HEADERS: Final = frozenset(
    b"""
    content-digest content-disposition content-encoding content-md5 content-type digest
    docker-content-digest etag last-modified repr-digest
    """.split()
)

_Body = AsyncGenerator[bytes, None]


class Site(NamedTuple):
    """A host, as one sandbox reaches it.

    Attributes:
        connect: Opens a connection to the host.
        connect_shared: Opens one that is only for shared requests.
        open_link: Opens a link to the agent's store.
        log_not_recorded: Logs that a request is not recorded. Takes its target and the reason.
    """

    host: str
    port: int
    mode: Mode
    connect: Connect
    connect_shared: Connect
    open_link: Callable[[], Awaitable[Link]]
    log_not_recorded: Callable[[bytes, str], Awaitable[None]]


class _SourceFailedError(Exception):
    """A response has arrived only in part. The program's connection is still usable."""


@dataclass(slots=True)
class _Delivery:
    """How much of a response the program has received so far."""

    request_conditions: sharing.RequestConditions
    #: The head that was sent to the program. None until then.
    fitted: sharing.FittedResponse | None = None
    sent_bytes: int = 0
    digest: Any = field(default_factory=blake3)


class DownloadExchange(Exchange):
    """Serves one connection of a program to a host without secrets."""

    def __init__(self, program: HttpStream, site: Site) -> None:
        super().__init__(program, site.host, list, site.connect, site.port)
        self._site = site
        #: A separate connection for shared requests. On the normal connection, a program controls
        #: what the host reads, and could poison the response to the next request.
        self._shared: HttpStream | None = None

    async def run(self) -> None:
        """Answer requests until one side closes its connection."""
        try:
            await super().run()
        finally:
            self._drop_shared()

    async def _answer(self, request: h11.Request) -> bool:
        mode = self._site.mode
        headers = list(request.headers)
        why = sharing.why_private(
            request.method, request.target, headers, records=mode is not Mode.CACHE
        )
        if why:
            if mode is not Mode.CACHE:
                await self._site.log_not_recorded(request.target, why)
            if mode is Mode.REPLAY:
                raise RefusedError(NOT_RECORDED, f"recordings do not have this request: {why}")
            return await super()._answer(request)
        body = await self._read_body() if request.method == b"POST" else b""
        lookup, request_conditions = sharing.make_lookup(
            request.method, request.target, headers, body
        )
        if not await self._serve_from_store(lookup, _Delivery(request_conditions)):
            return await super()._answer(request)
        if request.method != b"POST":
            await self._program.receive()  # the end of the request
        if not self._program.is_done:
            return False
        self._program.protocol.start_next_cycle()
        return True

    async def _read_body(self) -> bytes:
        body = bytearray()
        while isinstance(event := await self._program.receive(), h11.Data):
            body += event.data
            if len(body) > store_link.REQUEST_BYTES_MAX:
                raise RefusedError(413, "the request is too large for a recording")
        return bytes(body)

    async def _serve_from_store(self, lookup: Lookup, delivery: _Delivery) -> bool:
        """Give a program its response. Return False if its own request must go to the host."""
        for attempt in range(_ATTEMPTS):
            lookup = replace(lookup, is_patient=attempt >= _ATTEMPTS_BEFORE_WAITING)
            with contextlib.suppress(_SourceFailedError), await self._site.open_link() as store:
                match await _ask(store, lookup):
                    case store_link.Found() as found:
                        await self._read(store, found, lookup, delivery)
                    case store_link.Download(conditions):
                        await self._download_and_store(store, lookup, conditions, delivery)
                    case _ if delivery.fitted is None and lookup.method != b"POST":
                        return False
                    case _:
                        head, _, body = await self._download(lookup, [])
                        await self._deliver_uncached(head, body, lookup, delivery)
                return True
        raise RefusedError(502, f"{self._site.host} has not sent its whole answer")

    async def _read(
        self, store: Link, found: store_link.Found, lookup: Lookup, delivery: _Delivery
    ) -> None:
        fitted = sharing.fit(found.head, lookup.method, delivery.request_conditions)

        async def parts() -> _Body:
            message = await _ask(store, store_link.Read(fitted.start, fitted.end))
            while isinstance(message, bytes):
                yield message
                await wait_for_turn()
                message = await _ask(store, None)

        await self._deliver(fitted, parts(), delivery)

    async def _download_and_store(
        self, store: Link, lookup: Lookup, conditions: Headers, delivery: _Delivery
    ) -> None:
        """Download a response into the store at the host's speed, and serve it from there."""
        head, has_known_length, body = await self._download(lookup, conditions)
        start = await self._read_start() if has_known_length else b""
        verdict: store_link.Message = store_link.Bypass()
        if has_known_length:
            with contextlib.suppress(OSError):  # the next call fails too
                await store.send(head)
            verdict = await _ask(store, start)
        elif self._site.mode is Mode.RECORD:
            await self._site.log_not_recorded(
                lookup.target, "the host does not say how long its answer is"
            )
        if not isinstance(verdict, store_link.Accepted):
            store.close()  # other requests that wait for this download continue
            if conditions and head.status == 304:
                raise _SourceFailedError
            await self._deliver_uncached(head, _chain(start, body), lookup, delivery)
            return

        async def upload() -> None:
            with contextlib.suppress(_SourceFailedError, OSError), store:
                async with contextlib.aclosing(body):
                    async for data in body:
                        await store.send(data)
                await store.send(store_link.End())

        has_failed = False
        async with asyncio.TaskGroup() as both:
            uploading = both.create_task(upload())
            try:
                with await self._site.open_link() as own:
                    found = await _ask(own, replace(lookup, ticket=verdict.ticket))
                    if not isinstance(found, store_link.Found):
                        raise _SourceFailedError
                    await self._read(own, found, lookup, delivery)
            except _SourceFailedError:
                has_failed = True
                uploading.cancel()
        if has_failed:
            raise _SourceFailedError

    async def _download(self, lookup: Lookup, conditions: Headers) -> tuple[Head, bool, _Body]:
        """Send a request to the host. Return the result of `make_head`, and the body."""
        headers = [*sharing.headers_for_host(lookup, self._site.host), *conditions]
        server = self._shared
        if server is None or server.has_ended or server.protocol.our_state is not h11.IDLE:
            self._drop_shared()
            server = self._shared = await self._site.connect_shared()
        try:
            await server.send(
                h11.Request(method=lookup.method, target=lookup.target, headers=headers)
            )
            if lookup.body:
                await server.send(h11.Data(data=lookup.body))
            await server.send(h11.EndOfMessage())
            while isinstance(event := await server.receive(), h11.InformationalResponse):
                pass
        except CONNECTION_ERRORS:
            raise _SourceFailedError from None
        head, has_known_length = sharing.make_head(
            lookup.method, event.status_code, event.headers, server.address
        )
        # Reuse the connection only after GET. A host that has not read a request body would parse
        # it as the next request. If a host sends a body after HEAD, we would parse that as the next
        # response.
        return head, has_known_length, self._body(server, is_reusable=lookup.method == b"GET")

    async def _read_start(self) -> bytes:
        """Return the beginning of the body that the host is sending."""
        server = self._shared
        start = bytearray()
        try:
            async with asyncio.timeout(_PREVIEW_TIMEOUT_S):
                while (
                    server
                    and len(start) < _PREVIEW_BYTES
                    and (data := await _next_body_part(server))
                ):
                    start += data
        except TimeoutError:
            pass
        return bytes(start)

    async def _body(self, server: HttpStream, *, is_reusable: bool) -> _Body:
        while data := await _next_body_part(server):
            yield data
        if is_reusable and server.is_done and not server.protocol.trailing_data[0]:
            server.protocol.start_next_cycle()

    def _drop_shared(self) -> None:
        if self._shared is not None:
            self._shared.abort()
            self._shared = None

    async def _deliver_uncached(
        self, head: Head, body: _Body, lookup: Lookup, delivery: _Delivery
    ) -> None:
        """Give a program a response that is not stored."""
        fitted = sharing.fit(head, lookup.method, delivery.request_conditions)
        if head.size < 0:  # the first part of a stream may come much later
            await self._begin(fitted, delivery)

        async def parts() -> _Body:
            position = 0
            async with contextlib.aclosing(body):
                async for data in body:
                    end = len(data) if fitted.end < 0 else fitted.end - position
                    if part := data[max(0, fitted.start - position) : end]:
                        yield part
                    position += len(data)
                    if 0 <= fitted.end <= position != head.size:
                        return

        await self._deliver(fitted, parts(), delivery)

    async def _deliver(
        self, fitted: sharing.FittedResponse, parts: _Body, delivery: _Delivery
    ) -> None:
        """Send a response.

        If the program has the beginning from an earlier attempt, send only the rest.

        Raises:
            EOFError: The beginning differs. The program must not get parts of two responses.
        """
        earlier = delivery.fitted
        prefix_digest = blake3()
        skip_bytes = delivery.sent_bytes
        if earlier is not None:
            is_same_size = earlier.end == fitted.end or earlier.end < 0
            if (earlier.status, earlier.start) != (fitted.status, fitted.start) or not is_same_size:
                raise EOFError
            # If the program has only the head, no bytes can show that the body is the same.
            if not skip_bytes and _body_headers(earlier) != _body_headers(fitted):
                raise EOFError
        async with contextlib.aclosing(parts):
            async for data in parts:
                await self._begin(fitted, delivery)
                rest = data[skip_bytes:]
                if skip_bytes:
                    prefix_digest.update(data[:skip_bytes])
                    skip_bytes -= len(data) - len(rest)
                    if not skip_bytes and prefix_digest.digest() != delivery.digest.digest():
                        raise EOFError
                if rest:
                    delivery.digest.update(rest)
                    delivery.sent_bytes += len(rest)
                    await self._program.send(h11.Data(data=rest))
        if skip_bytes:
            raise EOFError
        await self._begin(fitted, delivery)
        await self._program.send(h11.EndOfMessage())

    async def _begin(self, fitted: sharing.FittedResponse, delivery: _Delivery) -> None:
        if delivery.fitted is None:
            delivery.fitted = fitted
            reason = _REASONS.get(fitted.status, "")
            await self._program.send(
                h11.Response(status_code=fitted.status, headers=fitted.headers, reason=reason)
            )


def _body_headers(response: sharing.FittedResponse) -> Headers:
    return sorted((name, value) for name, value in response.headers if name in _BODY_HEADERS)


async def _ask(store: Link, message: store_link.Message | None) -> store_link.Message:
    """Send a message unless it is None, and return the agent's next message.

    Raises:
        RefusedError: The agent has refused the request.
    """
    try:
        if message is not None:
            await store.send(message)
        answer = await store.receive()
    except (OSError, EOFError):
        raise _SourceFailedError from None
    if isinstance(answer, store_link.Refuse):
        raise RefusedError(answer.status, answer.text)
    return answer


async def _next_body_part(server: HttpStream) -> bytes:
    """Return the next part of the body that a host sends; empty at its end."""
    try:
        while server.protocol.their_state is h11.SEND_BODY:
            event = await server.receive()
            if isinstance(event, h11.Data) and event.data:
                return bytes(event.data)
    except CONNECTION_ERRORS:
        raise _SourceFailedError from None
    return b""


async def _chain(start: bytes, rest: _Body) -> _Body:
    async with contextlib.aclosing(rest):
        if start:
            yield start
        async for data in rest:
            yield data
