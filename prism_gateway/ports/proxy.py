"""Forwards requests to web servers in sandboxes."""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import ExitStack
from functools import partial
from typing import Final

from prism_client.aio.connection import Connection
from prism_client.aio.operations.waking import ensure_running, open_when_ready, wake
from prism_client.aio.watching import READY
from prism_contract.causes import REQUESTED
from prism_contract.errors import DeadlineError, PrismError, UnauthenticatedError
from prism_contract.specs import SLEEPS
from prism_gateway.cluster import Cluster, get_sandbox
from prism_gateway.hosts import SandboxPort
from prism_gateway.metrics import GatewayMetrics
from prism_gateway.ports import paths
from prism_gateway.ports.credentials import (
    NEW_HOST,
    Access,
    Credentials,
    bad_link,
    find_credentials,
    is_page,
    remove_tickets,
    replace_name,
    send_cookie,
)
from prism_gateway.ports.direct import Permissions
from prism_gateway.ports.programs import Pool, ProgramConnection
from prism_gateway.ports.requests import forward_request, has_body
from prism_gateway.ports.tunnel import Tunnel
from prism_gateway.ports.websocket import forward_websocket
from prism_gateway.responses import (
    Receive,
    RefusedError,
    Scope,
    Send,
    send_json,
    send_problem_page,
)

#: Returns the access rules for a request to a port.
Check = Callable[[Connection, SandboxPort, Scope], Awaitable[Access]]
Starter = Callable[[Connection, str], Awaitable[None]]

#: Errors of the connection to a port, and what the client is told. E2B uses the same words.
_REASONS: Final = {
    "PORT_CLOSED": "The sandbox is running but port is not open",
    "NOT_FOUND": "The sandbox was not found",
    "WRONG_STATE": "The running sandbox was not found",
    "SANDBOX_GONE": "The sandbox was not found",
    "SANDBOX_LOST": "The sandbox was not found",
}
#: The page that a person sees if a port cannot be opened. It needs no other file, because the page
#: can belong to the host of a port.
_PROBLEM_PAGE: Final = """<!doctype html>
<html lang="en">
  <head>
    <meta charset="utf-8">
    <meta name="viewport" content="width=device-width">
    <title>This port cannot be opened</title>
    <style>
      :root {{ color-scheme: light dark }}
      body {{ font: 1rem/1.5 system-ui, sans-serif; max-width: 38rem; margin: 4rem auto }}
      p::first-letter {{ text-transform: uppercase }}
    </style>
  </head>
  <body>
    <h1>This port cannot be opened</h1>
    <p>{message}</p>
  </body>
</html>
"""
_POLICY: Final = b"default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'"


class PortProxy:
    """Forwards HTTP requests and WebSockets.

    Args:
        cluster: Access to the cluster.
        metrics: Count the requests and the connections.
        check: Returns the access rules for a request to a port.
        starters: Functions that start a program in a sandbox when its port is closed, by port.
        idle_timeout_s: Time without data after which a connection is closed.
    """

    def __init__(
        self,
        cluster: Cluster,
        metrics: GatewayMetrics,
        check: Check,
        starters: Mapping[int, Starter],
        idle_timeout_s: float,
    ) -> None:
        self._check = check
        self._cluster = cluster
        self._starters = starters
        self._pool = Pool()
        self._permissions = Permissions(metrics.port_connections)
        self._idle_timeout_s = idle_timeout_s

    async def run(self) -> None:
        """Close idle connections until cancelled."""
        await self._pool.run()

    def app_for(self, target: SandboxPort) -> Callable[[Scope, Receive, Send], Awaitable[None]]:
        """Return the proxy for one port, as an ASGI application."""
        return partial(self._forward, target)

    async def at_path(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Forward a request to the port that its path names."""
        port_path = paths.enter_path(scope)
        if port_path is None:
            await paths.send_with_slash(scope, send)
        elif not await paths.answer_preflight(scope, send):
            await self._forward(
                port_path.target, scope, receive, port_path.wrap(send), port_path.ticket
            )

    async def _forward(
        self, target: SandboxPort, scope: Scope, receive: Receive, send: Send, ticket: str = ""
    ) -> None:
        with ExitStack() as until_answered:
            await self._serve(target, scope, receive, send, ticket, until_answered)

    async def _serve(
        self,
        target: SandboxPort,
        scope: Scope,
        receive: Receive,
        send: Send,
        ticket: str,
        until_answered: ExitStack,
    ) -> None:
        program: ProgramConnection | None = None
        try:
            target = await replace_name(self._cluster, scope, target)
            connection, sandbox_id = self._cluster.find(target.sandbox)
            sandbox_port = SandboxPort(sandbox_id, target.port)
            access = await self._check(connection, sandbox_port, scope)
            if access.is_open:
                remove_tickets(scope)
                credentials = Credentials("")
            else:
                credentials = find_credentials(scope, sandbox_port, ticket)
            if not access.is_open and not credentials.secret:
                raise access.refusal or RefusedError(
                    401,
                    f"port {target.port} of this sandbox is private: open the URL that `prismctl "
                    f"sandbox url {sandbox_id} {target.port}` prints, or send a token in the "
                    "header Prism-Token",
                )
            until_answered.enter_context(self._cluster.charge(connection))
            tunnel = Tunnel(
                connection,
                sandbox_port,
                credentials.secret,
                self._permissions,
                self._idle_timeout_s,
            )
            if access.new_host:
                scope[NEW_HOST] = access.new_host
            if (
                _can_repeat(scope)
                and not credentials.wants_cookie
                and (program := self._pool.take(tunnel.key))
                and await self._reuse(program, scope, receive, send)
            ):
                return
            try:
                await self._open(tunnel, connection, sandbox_port)
            except UnauthenticatedError:
                # A visitor with a link needs a new link, and not advice about tokens.
                if credentials.is_link:
                    raise bad_link(401, sandbox_port) from None
                raise
        except PrismError as error:
            if error.reason not in _REASONS or (program is not None and program.has_answered):
                raise
            message = _REASONS[error.reason]
            if is_page(scope):
                # People get the more detailed message.
                message = error.message
            elif error.cause not in ("", REQUESTED):
                message += f": {error.message}"
            if scope["type"] == "websocket" or is_page(scope):
                raise RefusedError(502, message) from None
            body = {"sandboxId": target.sandbox, "port": target.port, "code": 502}
            await send_json(send, 502, {**body, "message": message})
            return
        if scope["type"] == "http" and not credentials.wants_cookie:
            await self._exchange(ProgramConnection(tunnel), scope, receive, send)
            return
        try:
            if scope["type"] == "websocket":
                await forward_websocket(tunnel, scope, receive, send)
            else:
                await send_cookie(scope, send, credentials)
        finally:
            tunnel.close()

    async def _reuse(
        self, program: ProgramConnection, scope: Scope, receive: Receive, send: Send
    ) -> bool:
        """Forward a request over a connection that was idle.

        Returns:
            Whether the program has answered. If not, the connection has ended at the same time, or
            the sandbox does not run any more.
        """
        try:
            await self._exchange(program, scope, receive, send)
        except DeadlineError:  # the program would not answer the next time either
            raise
        except PrismError:
            if program.has_answered:
                raise
            return False
        return True

    async def _exchange(
        self, program: ProgramConnection, scope: Scope, receive: Receive, send: Send
    ) -> None:
        """Forward a request over a connection, and keep the connection if that is possible."""
        is_complete = False
        try:
            await forward_request(program, scope, receive, send)
            is_complete = True
        finally:
            # A program that ignores a body can mistake the body for the next request (request
            # smuggling). Then the response would reach another client.
            if is_complete and not has_body(scope):
                self._pool.release(program)
            else:
                program.tunnel.close()

    async def _open(self, tunnel: Tunnel, connection: Connection, target: SandboxPort) -> None:
        """Open a tunnel. Wake the sandbox, and start the program, if that is needed."""
        starter = self._starters.get(target.port)

        async def connect() -> None:
            try:
                await tunnel.open()
            except PrismError as error:
                if error.reason != "PORT_CLOSED" or starter is None:
                    raise
                await starter(connection, target.sandbox)
                await tunnel.open()

        try:
            await connect()
        except PrismError as error:
            if error.reason not in ("WRONG_STATE", DeadlineError.reason):
                raise
            sandbox = await get_sandbox(connection, target.sandbox)
            if error.reason == DeadlineError.reason:  # a control node may still be waking it
                if sandbox.spec.on_idle not in SLEEPS:
                    raise
                await ensure_running(connection, sandbox)
                await connect()
                return
            if await wake(connection, sandbox):
                await open_when_ready(connect)
            elif sandbox.state == READY:  # another request has woken it meanwhile
                await connect()
            else:
                raise


def _can_repeat(scope: Scope) -> bool:
    """Return whether a request may be retried if the program does not respond."""
    return scope["type"] == "http" and scope["method"] in ("GET", "HEAD") and not has_body(scope)


async def send_port_problem(send: Send, error: PrismError) -> None:
    """Send an error page to a browser."""
    await send_problem_page(send, error, _PROBLEM_PAGE, _POLICY)
