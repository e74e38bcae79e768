"""The REST API: finds the RPC for each request, reads its message, and limits open streams."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Final

from google.protobuf.message import Message

from prism_client.aio.connection import Connection
from prism_contract.errors import TooManyCallsError
from prism_contract.limits import MESSAGE_BYTES_MAX
from prism_contract.numerals import parse_integer
from prism_contract.tokens import split_token
from prism_gateway.cluster import Cluster, admit_large
from prism_gateway.hosts import Headers
from prism_gateway.responses import (
    LARGE_BYTES,
    BodyMemory,
    Receive,
    RefusedError,
    Scope,
    Send,
    check_method,
    read_body,
    run_until_first_ends,
    send_response,
    wait_for_disconnect,
)
from prism_gateway.rest import logins
from prism_gateway.rest.access import Access, read_query
from prism_gateway.rest.calls import Call, continue_after
from prism_gateway.rest.messages import convert, read_requests, set_field
from prism_gateway.rest.openapi import describe_api
from prism_gateway.rest.raw_bodies import download, upload
from prism_gateway.rest.routes import Route, Router
from prism_gateway.rest.sessions import Sessions
from prism_gateway.rest.sockets import SocketCall, serve_watch

#: Paths of the cluster's RPCs.
_CALLS: Final = "/v1/"
_SESSION: Final = "/session"
_DESCRIPTION: Final = "/openapi.json"
#: Query parameter of WebSockets: send output in binary messages.
_BINARY: Final = "binary"
#: Maximum streams of one client: a tenth of the connections that a gateway accepts by default.
STREAMS_MAX: Final = 1000


class RestApi:
    """An ASGI application.

    Args:
        cluster: Access to the cluster.
        domain: The gateway's domain.
    """

    def __init__(self, cluster: Cluster, domain: str) -> None:
        self._cluster = cluster
        self._router = Router()
        self._access = Access(cluster, domain)
        self._streams = StreamLimit()
        self._sessions = Sessions(cluster, self._access)
        self._logins = logins.Logins(cluster)

    def serves(self, path: str) -> bool:
        """Return whether a path belongs to this API."""
        return path.startswith((_CALLS, logins.PREFIX)) or path in (_SESSION, _DESCRIPTION)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve a request. `GatewayApp` sends its errors."""
        if scope["type"] == "websocket" and not scope["path"].startswith(_CALLS):
            raise RefusedError(400, f"{scope['path'][:200]}: this is not a WebSocket")
        if scope["path"] == _SESSION:
            await self._sessions(scope, receive, send)
        elif scope["path"].startswith(logins.PREFIX):
            await self._logins(scope, send)
        elif scope["path"] == _DESCRIPTION:
            check_method(scope, "GET", "HEAD")
            await send_response(send, 200, describe_api())
        else:
            await self._serve(scope, receive, send)

    async def _serve(self, scope: Scope, receive: Receive, send: Send) -> None:
        method = scope.get("method", "")  # a WebSocket has none
        route, variables = self._router.find(method, scope["raw_path"].decode("latin-1"))
        connection = self._cluster.own if route.is_public else await self._access.connect(scope)
        is_stream = route.rpc.client_streaming or route.rpc.server_streaming
        client = split_token(connection.config.token)[0] or scope["client"][0]
        with (
            nullcontext() if route.is_public else self._cluster.charge(connection),
            self._streams.use(client) if is_stream else nullcontext(),
        ):
            if method:
                await _answer(connection, route, variables, scope, receive, send)
            elif route.is_watch:
                request = route.new_request()
                _set_fields(request, scope, variables)
                await serve_watch(Call(connection, route, [request]), receive, send)
            else:
                query = read_query(scope["query_string"])
                fields = [*(it for it in query if it[0] != _BINARY), *variables.items()]
                call = SocketCall(Call(connection, route), fields, (_BINARY, b"true") in query)
                await call.serve(receive, send)


async def _answer(
    connection: Connection,
    route: Route,
    variables: dict[str, bytes],
    scope: Scope,
    receive: Receive,
    send: Send,
) -> None:
    """Read the message of a request, make the call, and send the response."""
    headers = Headers(scope["headers"])
    has_json = route.body and not route.is_upload
    limit = LARGE_BYTES if route.is_public else MESSAGE_BYTES_MAX
    # The HTTP parser has checked the number. It allows leading zeros and trailing blanks.
    size = parse_integer(headers.get("content-length").strip().lstrip("0") or "0")
    is_large = size > LARGE_BYTES or bool(headers.get("transfer-encoding"))
    must_authenticate = bool(has_json) and is_large and not route.is_public
    if must_authenticate:
        # Parsing a large message takes much memory and up to several seconds, so unauthenticated
        # clients must not be able to cause it.
        await admit_large(connection)
    body = await read_body(receive, limit, is_authenticated=must_authenticate) if has_json else b""
    with BodyMemory() as memory:
        memory.resize(len(body))
        requests = await convert(len(body), partial(read_requests, route, body))
    _set_fields(requests[0], scope, variables)
    allows_partial = headers.get("prism-allow-partial").strip().lower() == "true"
    call = Call(connection, route, requests, headers.get("prism-timeout"), allows_partial)
    if route.is_upload:
        await upload(call, receive, send)
    elif route.is_download:
        await download(call, receive, send)
    elif route.rpc.server_streaming:
        if event_id := headers.get("last-event-id"):
            continue_after(requests[0], event_id)
        await call.answer_with_events(receive, send)
    elif call.timeout:
        # A client that waits for long can disconnect. The call must not take effect afterwards.
        await run_until_first_ends(call.answer(send), wait_for_disconnect(receive))
    else:
        await call.answer(send)


def _set_fields(request: Message, scope: Scope, variables: dict[str, bytes]) -> None:
    """Set the fields of a message that are in the query or in the path."""
    for name, value in [*read_query(scope["query_string"]), *variables.items()]:
        set_field(request, name, value)


class StreamLimit:
    """Counts the streams of each client: of a token, or of an address if there is no token."""

    def __init__(self) -> None:
        self._open: Counter[str] = Counter()

    @contextmanager
    def use(self, client: str) -> Iterator[None]:
        """Count one more stream during the block.

        Raises:
            TooManyCallsError: The client has too many open streams.
        """
        if self._open[client] >= STREAMS_MAX:
            raise TooManyCallsError(
                f"this client has {STREAMS_MAX} streams and transfers open at this gateway; "
                "close some of them",
                retry_after_s=1.0,
            )
        self._open[client] += 1
        try:
            yield
        finally:
            self._open[client] -= 1
            if not self._open[client]:
                del self._open[client]
