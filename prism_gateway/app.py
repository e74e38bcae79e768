"""Routes each request: to a sandbox, to one of the APIs, or to the gateway itself."""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final

from prometheus_client.exposition import choose_encoder

from prism_contract import trace_context
from prism_contract.causes import KNOWN_RECOVERIES, RETRY_AGE
from prism_contract.errors import PrismError
from prism_contract.rpc import channels
from prism_daemon_base import caller, loop_turns, tracing
from prism_daemon_base.metrics_server import LimitGauges, LostLines, open_files
from prism_daemon_base.watchdog import Watchdog
from prism_gateway.cluster import Cluster, find_away_error, reset_payer
from prism_gateway.e2b.api.service import SandboxApi
from prism_gateway.e2b.envd import connect
from prism_gateway.e2b.envd.service import Envd
from prism_gateway.e2b.guard import SandboxGuard
from prism_gateway.e2b.interpreter import start as interpreter
from prism_gateway.e2b.interpreter.cells import is_cell, serve_cell
from prism_gateway.e2b.lifecycle import Pauser
from prism_gateway.e2b.settings import Settings
from prism_gateway.e2b.templates.builds import Builds
from prism_gateway.hosts import ENVD_PORT, Headers, find_sandbox_port, host_name
from prism_gateway.mcp import McpService
from prism_gateway.metrics import GatewayMetrics
from prism_gateway.pages import ConsolePages
from prism_gateway.ports import paths
from prism_gateway.ports.credentials import is_page
from prism_gateway.ports.proxy import PortProxy, send_port_problem
from prism_gateway.responses import (
    DisconnectedError,
    Message,
    Receive,
    RefusedError,
    Scope,
    Send,
    check_method,
    send_error,
    send_response,
)
from prism_gateway.rest.access import check_host
from prism_gateway.rest.errors import send_api_error
from prism_gateway.rest.service import RestApi
from prism_gateway.sandbox_fusion.service import PATHS, RunCodeService

logger = logging.getLogger(__name__)

Service = Callable[[Scope, Receive, Send], Awaitable[None]]
_TEXT: Final = b"text/plain; charset=utf-8"
_E2B: Final = "/e2b"
#: Services whose requests need nothing from the cluster.
_LOCAL_SERVICES: Final = frozenset({"gateway", "console", "none"})
#: Services whose clients have an API key.
_SERVICES_WITH_KEYS: Final = frozenset({"e2b", "mcp"})
_CONNECT_STREAM: Final = (b"content-type", connect.STREAM_TYPE.encode())
#: Timeout for sending the error at the end of a stream. A client that does not read must not keep
#: its request open.
_END_TIMEOUT_S: Final = 1.0
#: RFC 6455, 7.4.1: the close code for a failure of the server.
_SERVER_ERROR: Final = 1011
#: RFC 6455, 5.5: a close frame has 125 bytes, two of them for the code. A longer reason is cut.
_REASON_BYTES_MAX: Final = 123


class GatewayApp:
    """The ASGI application. `run()` must be active while it serves requests.

    Args:
        cluster: Access to the cluster.
        domain: Domain of the gateway. `PORT-SANDBOX.DOMAIN` is a port of a sandbox, and
            `api.DOMAIN` is the E2B API.
        e2b: Settings of the E2B API.
        port_idle_timeout_s: Time without data after which a connection to a port is closed.
        builds_max: How many templates are built at the same time.
        run_code: Serves the API of SandboxFusion.
    """

    def __init__(
        self,
        cluster: Cluster,
        domain: str,
        e2b: Settings,
        port_idle_timeout_s: float,
        builds_max: int,
        run_code: RunCodeService,
    ) -> None:
        self.watchdog = Watchdog()
        self.metrics = GatewayMetrics()
        self.metrics.registry.register(LostLines())
        self.metrics.registry.register(LimitGauges(lambda: [cluster.limit_use(), open_files()]))
        self._mcp = McpService(cluster, e2b.domain)
        self._cluster = cluster
        self._domain = domain
        self._run_code = run_code
        self._keys = e2b.keys
        self._console = ConsolePages(domain)
        guard = SandboxGuard(e2b.access, e2b.keys)
        self._envd = Envd(cluster, e2b, guard)
        self._builds = Builds(e2b.image, builds_max)
        self._e2b_api = SandboxApi(cluster, e2b, self._builds).router()
        self._rest = RestApi(cluster, domain)
        self._ports = PortProxy(
            cluster,
            self.metrics,
            guard.find_access,
            {interpreter.PORT: interpreter.start_interpreter},
            port_idle_timeout_s,
        )

    @asynccontextmanager
    async def run(self) -> AsyncIterator[None]:
        """Run the background tasks until the end of the block."""
        async with asyncio.TaskGroup() as tasks:
            workers = (self._mcp, self._builds, Pauser(self._cluster), self._ports, self._keys)
            work = [tasks.create_task(each.run()) for each in workers]
            yield
            for task in work:
                task.cancel()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve a request, or a WebSocket."""
        if scope["type"] not in ("http", "websocket"):
            return
        name = "none"
        span = None
        began_s = time.monotonic()
        status = 0
        request_id = _begin_request(scope)
        first: Message = {}

        async def watched_send(message: Message) -> None:
            nonlocal status, first
            has_begun = bool(status)
            if scope["type"] == "websocket" and message["type"].startswith("http."):
                # This refuses a WebSocket before it is accepted.
                message = {**message, "type": f"websocket.{message['type']}"}
            if not status and not message["type"].endswith("http.response.body"):
                status = message.get("status", 101)
                first = message
                self.metrics.first_byte.labels(name).observe(time.monotonic() - began_s)
                _add_request_id(message, request_id)
            try:
                await send(message)
            except (OSError, RuntimeError) as error:
                # The server raises these errors if the client or the server has closed a WebSocket.
                if scope["type"] == "websocket" and (has_begun or isinstance(error, OSError)):
                    raise DisconnectedError from None
                raise

        try:
            name, service = self._find_service(scope)
            span = _begin_span(scope, name)
            if name in _SERVICES_WITH_KEYS:
                await self._cluster.update_policy()
            if name == "e2b" and not self._cluster.needs_tokens:
                check_host(Headers(scope["headers"]), self._domain)
            with self.metrics.open_requests.labels(name).track_inprogress():
                async with self._keys.request():
                    await loop_turns.metered(_serve(service, scope, receive, watched_send))
        except DisconnectedError:
            pass
        except PrismError as error:
            if status:
                logger.info("%s %s: %s", name, scope["path"], error.message)
                await _end_stream(send, name, first, error)
            elif name == "port" and is_page(scope):
                await send_port_problem(watched_send, find_away_error(error) or error)
            elif name in ("e2b", "port"):
                await _answer_error(watched_send, name, find_away_error(error) or error)
            else:
                await _answer_error(watched_send, name, error)
        except asyncio.CancelledError:
            stopping = RefusedError(503, "the gateway is shutting down; connect again")
            await _end_stream(send, name, first, stopping)
            raise
        except Exception:
            logger.exception("%s: a request failed", name)
            text = f"internal error: give an operator the request id {request_id}"
            if status:
                await _end_stream(send, name, first, RefusedError(500, text))
            else:
                await _answer_error(watched_send, name, RefusedError(500, text))
        finally:
            if span is not None:
                span.end("OK" if 0 < status < 500 else str(status))
            self.metrics.requests.labels(name, status).inc()

    def _find_service(self, scope: Scope) -> tuple[str, Service]:
        """Return the name of the service that answers a request, and the service.

        Raises:
            InvalidArgumentError: The request names a sandbox in an invalid way.
        """
        headers = Headers(scope["headers"])
        if target := find_sandbox_port(headers, self._domain):
            if is_cell(target, scope):
                forward = self._ports.app_for(target)
                return "port", partial(serve_cell, self._cluster, target.sandbox, forward)
            if target.port != ENVD_PORT:
                return "port", self._ports.app_for(target)
            if scope["type"] == "http":
                return "envd", self._envd.app_for(target.sandbox)
        path: str = scope["path"]
        if self._rest.serves(path):
            return "rest", self._rest
        if path.startswith(paths.PREFIX):
            return "port", self._ports.at_path
        if scope["type"] == "websocket":
            return "none", _refuse_unknown
        if host_name(headers) == f"api.{self._domain}":
            return "e2b", self._e2b_api
        if path.startswith(f"{_E2B}/"):
            scope["path"] = path.removeprefix(_E2B)
            return "e2b", self._e2b_api
        if path == "/mcp":
            return "mcp", self._mcp
        if path in PATHS:
            return "run_code", self._run_code
        if path == "/files" and b"signature=" in scope["query_string"]:
            return "envd", self._envd.serve_signed
        if self._console.serves(path):
            return "console", self._console
        if path in ("/healthz", "/readyz") and (problem := self.watchdog.problem()):
            body = f"{problem}\n".encode()
            return "gateway", lambda _scope, _receive, send: send_response(send, 503, body, _TEXT)
        handlers = {"/healthz": _answer_health, "/readyz": self._ready, "/metrics": self._metrics}
        if path in handlers:
            check_method(scope, "GET", "HEAD")
        return "gateway", handlers.get(path, _refuse_unknown)

    async def _ready(self, scope: Scope, receive: Receive, send: Send) -> None:
        del scope, receive
        try:
            await self._cluster.check()
        except PrismError as error:
            await send_response(send, 503, f"{error.message}\n".encode(), _TEXT)
        else:
            await send_response(send, 200, b"ready\n", _TEXT)

    async def _metrics(self, scope: Scope, receive: Receive, send: Send) -> None:
        del receive
        encode, content_type = choose_encoder(Headers(scope["headers"]).joined("accept"))
        await send_response(send, 200, encode(self.metrics.registry), content_type.encode())


async def _serve(service: Service, scope: Scope, receive: Receive, send: Send) -> None:
    reset_payer()
    await service(scope, receive, send)


def _begin_request(scope: Scope) -> str:
    """Return the request id, and add it to the request's log lines and calls to the cluster."""
    headers = Headers(scope["headers"])
    request_id = caller.accept_request_id(headers.joined(caller.REQUEST_ID))
    client = scope["client"][0] if scope.get("client") else ""
    # The client addresses that proxies in front of the gateway have seen.
    earlier = headers.joined(caller.FORWARDED_FOR)
    addresses = f"{earlier}, {client}" if earlier else client
    if not caller.VALID_ADDRESSES.fullmatch(addresses):
        addresses = client
    caller.request_id.set(request_id)
    metadata = [(caller.REQUEST_ID, request_id), (caller.FORWARDED_FOR, addresses)]
    if known := caller.accept_known_recoveries(headers.joined(KNOWN_RECOVERIES)):
        metadata.append((KNOWN_RECOVERIES, known))
    caller.first_attempt_s.set(caller.accept_retry_age(headers.joined(RETRY_AGE)))
    metadata += caller.retry_metadata()
    channels.extra_metadata.set(tuple(metadata))
    return request_id


def _begin_span(scope: Scope, service: str) -> tracing.CallSpan | None:
    """Begin the span of a request, if traces are on. Pages and metrics have none."""
    if not tracing.is_enabled():
        return None
    parent = Headers(scope["headers"]).joined(trace_context.TRACEPARENT)
    method = scope.get("method", "WEBSOCKET")
    return tracing.begin_call(
        f"{method} {service}", parent, may_begin=service not in _LOCAL_SERVICES
    )


def _add_request_id(message: Message, request_id: str) -> None:
    """Add the id to the response headers, unless a program in a sandbox has set its own."""
    if not message["type"].endswith("response.start"):
        return
    name = caller.REQUEST_ID.encode()
    headers = list(message.get("headers", ()))
    if all(key.lower() != name for key, _ in headers):
        message["headers"] = [*headers, (name, request_id.encode())]


async def _answer_health(scope: Scope, receive: Receive, send: Send) -> None:
    del scope, receive
    await send_response(send, 200, b"ok\n", _TEXT)


async def _refuse_unknown(scope: Scope, receive: Receive, send: Send) -> None:
    del receive, send
    raise RefusedError(404, f"{scope['path']}: there is nothing here")


async def _answer_error(send: Send, service: str, error: PrismError) -> None:
    with suppress(DisconnectedError):
        await (send_api_error if service == "rest" else send_error)(send, error)


async def _end_stream(send: Send, service: str, first: Message, error: PrismError) -> None:
    """Send an error at the end of a response that began with `first`, if its protocol allows.

    Other responses are aborted. That is the only way for the client to see that a file or a
    program's response is incomplete. A client of server-sent events then resumes.
    """
    last: Message
    if first.get("type") == "websocket.accept":
        reason = error.message.encode()[:_REASON_BYTES_MAX].decode(errors="ignore")
        last = {"type": "websocket.close", "code": _SERVER_ERROR, "reason": reason}
    elif service == "envd" and _CONNECT_STREAM in first.get("headers", ()):
        last = {"type": "http.response.body", "body": connect.frame_error(error)}
    else:
        return
    # Ignore a timeout, and the error for a response that has ended already.
    with suppress(OSError, RuntimeError):
        async with asyncio.timeout(_END_TIMEOUT_S):
            await send(last)
