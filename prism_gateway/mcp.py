"""Tools for language models at /mcp: the Model Context Protocol over HTTP."""

import asyncio
from contextlib import ExitStack, suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

from prism_client.aio.connection import Connection
from prism_contract.errors import UnauthenticatedError
from prism_contract.limits import MESSAGE_BYTES_MAX
from prism_contract.regions import validate_patterns
from prism_contract.threads import run_in_thread
from prism_daemon_base import loop_turns
from prism_gateway.cluster import Cluster, admit_large
from prism_gateway.hosts import Headers
from prism_gateway.json_limits import check_json
from prism_gateway.responses import (
    LARGE_BYTES,
    BodyMemory,
    Message,
    Receive,
    Scope,
    Send,
    check_method,
    read_body,
)

if TYPE_CHECKING:
    from mcp.server.streamable_http_manager import StreamableHTTPSessionManager

#: The library describes each invalid value of a message, which is slow. Tools have few arguments.
_VALUES_MAX: Final = 2000
_BEARER: Final = "bearer "
#: The token of the request that is being served.
_token: Final[ContextVar[str]] = ContextVar("token", default="")
#: The region for new sandboxes that the current request has chosen.
_region: Final[ContextVar[str]] = ContextVar("region", default="")


class McpService:
    """Serves the requests of MCP clients. It is stateless.

    Args:
        cluster: Access to the cluster.
        domain: The domain that follows `PORT-SANDBOX.`, with the port if there is one.
    """

    def __init__(self, cluster: Cluster, domain: str) -> None:
        self._cluster = cluster
        self._domain = domain
        self._first_request = asyncio.Event()
        loop = asyncio.get_running_loop()
        self._sessions: asyncio.Future[StreamableHTTPSessionManager] = loop.create_future()

    async def run(self) -> None:
        """Serve requests until the task is cancelled."""
        await self._first_request.wait()
        try:
            sessions = await run_in_thread(self._load)
        except Exception as error:  # noqa: BLE001 - all requests get it
            self._sessions.set_exception(error)
            return
        async with sessions.run():
            self._sessions.set_result(sessions)
            await asyncio.Event().wait()

    def _load(self) -> "StreamableHTTPSessionManager":
        """Return the server. Takes seconds, so the gateway does it only when a client needs it."""
        from mcp.server.transport_security import TransportSecuritySettings

        from prism_client.integrations.mcp import create_server, expose_at_gateway

        server = create_server(self._connect, expose_at_gateway)
        call_tool = server.call_tool

        async def call_in_turns(*arguments: Any, **options: Any) -> Any:
            return await loop_turns.metered(call_tool(*arguments, **options))

        # The library runs each tool in a new task.
        server.call_tool = call_in_turns  # type: ignore[method-assign]
        own = ["127.0.0.1", "localhost", "[::1]", self._domain.partition(":")[0]]
        hosts = [*own, *(f"{host}:*" for host in own)]
        server.streamable_http_app(
            stateless_http=True,
            # Otherwise a web page could use the cluster through the browser of somebody who has
            # access to it.
            transport_security=TransportSecuritySettings(
                allowed_hosts=hosts,
                allowed_origins=[
                    f"{scheme}://{host}" for scheme in ("http", "https") for host in hosts
                ],
            ),
        )
        return server.session_manager

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve a request. Its token is in the header `Authorization: Bearer TOKEN`."""
        # There are no sessions. GET would open a stream that needs no token and never has events.
        check_method(scope, "POST")
        headers = Headers(scope["headers"])
        region = headers.get("prism-region")
        _region.set(region and validate_patterns(region, "Prism-Region"))
        value = headers.get("authorization")
        is_bearer = value.lower().startswith(_BEARER)
        _token.set(value[len(_BEARER) :].strip() if is_bearer else "")
        receive = await self._read(receive)
        self._first_request.set()
        sessions = await asyncio.shield(self._sessions)
        with ExitStack() as until_answered:
            with suppress(UnauthenticatedError):  # such a request calls no tool
                until_answered.enter_context(self._cluster.charge(self._connect()))
            await loop_turns.checkpoint()
            await sessions.handle_request(scope, receive, send)

    async def _read(self, receive: Receive) -> Receive:
        """Read and check a request body, and return a `receive` function that replays it.

        Raises:
            PrismError: The body is too large, or a large one comes from an unauthenticated client.
        """
        body = await read_body(receive, MESSAGE_BYTES_MAX)
        with BodyMemory() as memory:
            memory.resize(len(body))
            if len(body) > LARGE_BYTES:
                await admit_large(self._connect())
            await check_json(body, _VALUES_MAX)
        parts = iter([{"type": "http.request", "body": body, "more_body": False}])

        async def receive_again() -> Message:
            return next(parts, None) or await receive()

        return receive_again

    def _connect(self) -> Connection:
        return self._cluster.connect(_token.get(), region=_region.get())
