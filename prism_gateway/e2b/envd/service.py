"""Serves the requests that E2B's SDKs send to the `envd` of a sandbox."""

import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Final
from urllib.parse import parse_qsl

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.connection import Connection
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.operations.waking import ensure_running
from prism_client.aio.watching import is_moving
from prism_contract.errors import (
    InvalidArgumentError,
    NotFoundError,
    PrismError,
    SandboxRestoredError,
)
from prism_contract.names import validate_user
from prism_contract.numerals import is_integer, parse_integer
from prism_daemon_base import loop_turns
from prism_gateway.cluster import Cluster, find_away_error, get_sandbox, not_running
from prism_gateway.e2b.access import SignedUrl
from prism_gateway.e2b.api.measures import measure
from prism_gateway.e2b.envd import connect, file_contents, filesystem, processes
from prism_gateway.e2b.envd.call import SandboxCall, user_of
from prism_gateway.e2b.envd.signed_urls import UrlSearch
from prism_gateway.e2b.envd.watchers import Watchers
from prism_gateway.e2b.fields import parse_object
from prism_gateway.e2b.guard import SandboxGuard
from prism_gateway.e2b.lifecycle import is_asleep
from prism_gateway.e2b.records import Record
from prism_gateway.e2b.schema import MESSAGES, check_fields
from prism_gateway.e2b.settings import Settings
from prism_gateway.hosts import Headers
from prism_gateway.responses import (
    Message,
    Receive,
    RefusedError,
    Scope,
    Send,
    check_method,
    describe,
    read_body,
    read_chunks,
    send_error,
    send_json,
    send_response,
    send_stream,
)

_Message = Mapping[str, Any]
_CALLS: Final[dict[str, Callable[[SandboxCall, _Message], Awaitable[_Message]]]] = {
    "/process.Process/List": processes.list_running,
    "/process.Process/SendInput": processes.send_data,
    "/process.Process/CloseStdin": processes.close_stdin,
    "/process.Process/SendSignal": processes.send_signal,
    "/process.Process/Update": processes.update,
    "/filesystem.Filesystem/Stat": filesystem.get,
    "/filesystem.Filesystem/ListDir": filesystem.list_directory,
    "/filesystem.Filesystem/MakeDir": filesystem.make_directory,
    "/filesystem.Filesystem/Move": filesystem.move,
    "/filesystem.Filesystem/Remove": filesystem.remove,
}
_STREAMS: Final[dict[str, Callable[[SandboxCall, _Message], AsyncIterator[_Message]]]] = {
    "/process.Process/Start": processes.start,
    "/process.Process/Connect": processes.connect,
    "/filesystem.Filesystem/WatchDir": filesystem.watch,
}
_CONNECT_TYPES: Final = ("application/json", connect.STREAM_TYPE)
_STREAM_INPUT: Final = "/process.Process/StreamInput"
#: The methods of the paths that are not calls of the Connect protocol. Those need POST.
_METHODS: Final = {
    "/files": ("GET", "POST"),
    "/health": ("GET", "HEAD"),
    "/metrics": ("GET", "HEAD"),
    "/envs": ("GET", "HEAD"),
}
#: Programs that use E2B's SDKs match this message.
_KILLED: Final = "the sandbox was killed or reached its end of life"


class Envd:
    """Serves the requests for all sandboxes.

    Args:
        cluster: Access to the cluster.
        settings: The settings of the E2B API.
        guard: Caches the records of sandboxes.
    """

    def __init__(self, cluster: Cluster, settings: Settings, guard: SandboxGuard) -> None:
        self._cluster = cluster
        self._settings = settings
        self._guard = guard
        watchers = Watchers()
        self._calls = {
            **_CALLS,
            "/filesystem.Filesystem/CreateWatcher": watchers.create,
            "/filesystem.Filesystem/GetWatcherEvents": watchers.fetch,
            "/filesystem.Filesystem/RemoveWatcher": watchers.remove,
        }
        self._urls = UrlSearch(cluster, settings)

    def app_for(self, sandbox_id: str) -> Callable[[Scope, Receive, Send], Awaitable[None]]:
        """Return the service of one sandbox, as an ASGI application."""
        return partial(self._answer, sandbox_id)

    async def serve_signed(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve a request for a file whose URL is signed, but does not name the sandbox."""
        check_method(scope, *_METHODS["/files"])
        client = scope["client"][0] if scope.get("client") else ""
        name = await self._urls.find(_parse_url(scope), client)
        await self._answer(name, scope, receive, send)

    async def _answer(self, name: str, scope: Scope, receive: Receive, send: Send) -> None:
        check_method(scope, *_METHODS.get(scope["path"], ("POST",)))
        try:
            connection, sandbox_id = self._cluster.find(name)
        except NotFoundError as error:
            await _answer_gone(send, name, error)
            return
        path = scope["path"]
        has_begun = False

        async def watched_send(message: Message) -> None:
            nonlocal has_begun
            has_begun = True
            await send(message)

        try:
            with self._cluster.charge(connection):
                await self._serve(connection, sandbox_id, scope, receive, watched_send)
        except PrismError as error:
            if has_begun:
                raise  # it is too late for a status, so the application ends the response
            if gone := await _find_unavailable_reason(connection, sandbox_id, error):
                await _answer_gone(send, name, gone)
            elif path in self._calls or path in _STREAMS or path == _STREAM_INPUT:
                await send_json(send, *connect.describe_error(find_away_error(error) or error))
            else:
                await send_error(send, find_away_error(error) or error)

    async def _serve(
        self, connection: Connection, sandbox_id: str, scope: Scope, receive: Receive, send: Send
    ) -> None:
        headers = Headers(scope["headers"])
        path = scope["path"]
        method = scope["method"]
        has_token = bool(headers.get("x-access-token"))
        record = await self._guard.record(connection, sandbox_id, has_token=has_token)
        await loop_turns.checkpoint()
        query = _parse_query(scope)
        await self._authorize(sandbox_id, record, scope)
        if record.wakes and path != "/health":
            await ensure_running(connection, await get_sandbox(connection, sandbox_id))
        timeout = headers.get("connect-timeout-ms")
        # A signature covers the user in the URL, but no header.
        authorization = headers.get("authorization") if has_token or record.is_open else ""
        call = SandboxCall(
            SandboxRef(connection, sandbox_id),
            user_of(authorization, record.user),
            parse_integer(timeout) / 1000 if is_integer(timeout) and len(timeout) <= 10 else None,
            record.directory,
        )
        if path == "/health":
            await _check_running(connection, sandbox_id)
            await send_response(send, 204)
        elif path == "/files":
            if user := query.get("username"):
                user = validate_user(user, "username")
                call = replace(call, user=user)
            if method == "GET":
                await file_contents.download(call, query.get("path", ""), receive, send)
            else:
                written = await file_contents.upload(call, query.get("path", ""), headers, receive)
                await send_json(send, 200, written)
        elif path == "/metrics":
            await send_json(send, 200, await _metrics(connection, sandbox_id))
        elif path == "/envs":
            sandbox = await get_sandbox(connection, sandbox_id)
            await send_json(send, 200, dict(sandbox.spec.env))
        elif headers.get("content-type").partition(";")[0] in _CONNECT_TYPES:
            await self._serve_connect(call, path, receive, send)
        else:
            raise RefusedError(415, "use the Connect protocol with JSON")

    async def _serve_connect(
        self, call: SandboxCall, path: str, receive: Receive, send: Send
    ) -> None:
        """Serve a call of the Connect protocol."""
        if path in self._calls:
            body = await read_body(receive, connect.MESSAGE_BYTES_MAX, is_authenticated=True)
            message = parse_object(body)
            check_fields(message, MESSAGES[path])
            await send_json(send, 200, await self._calls[path](call, message))
        elif path in _STREAMS:
            requests = _read_messages(path, receive)
            first = await anext(requests, None)
            if first is None:
                raise InvalidArgumentError("the request is empty")
            messages = _STREAMS[path](call, first)
            await self._stream(call, messages, receive, send)
        elif path == _STREAM_INPUT:
            requests = _read_messages(path, receive)

            async def answer_once() -> AsyncIterator[_Message]:
                yield await processes.stream_input(call, requests)

            # The client gets the response when all its input has arrived.
            framed = [part async for part in connect.frame_all(answer_once())]
            await send_response(send, 200, b"".join(framed), connect.STREAM_TYPE.encode())
        else:
            raise RefusedError(501, f"{path} is not offered by Prism")

    async def _stream(
        self, call: SandboxCall, messages: AsyncIterator[_Message], receive: Receive, send: Send
    ) -> None:
        sandbox = call.sandbox

        async def checked() -> AsyncIterator[_Message]:
            has_begun = False
            try:
                async for message in messages:
                    has_begun = True
                    if _was_killed(message):
                        # The cause may be that the sandbox has ended.
                        await _check_running(sandbox.connection, sandbox.id)
                    yield message
            except PrismError as error:
                if gone := await _find_unavailable_reason(sandbox.connection, sandbox.id, error):
                    # A fault of the cluster does not mean that the sandbox was killed.
                    was_ended = has_begun and not gone.retry
                    text = f"{_KILLED}: {gone.message}" if was_ended else gone.message
                    raise RefusedError(502, text) from None
                if away := find_away_error(error):
                    raise away from None
                raise

        headers = [(b"content-type", connect.STREAM_TYPE.encode())]
        await send_stream(receive, send, connect.frame_all(checked()), headers)

    async def _authorize(self, sandbox_id: str, record: Record, scope: Scope) -> None:
        """Check the token of a request, or the signature of its URL.

        Raises:
            RefusedError: It is missing or not valid.
        """
        token = Headers(scope["headers"]).get("x-access-token")
        if record.is_open and not token:
            return
        url = _parse_url(scope)
        if scope["path"] == "/files" and url.signature and not token:
            await self._settings.access.check_url(sandbox_id, url)
        else:
            await self._settings.access.check_token(sandbox_id, token)


async def _read_messages(path: str, receive: Receive) -> AsyncIterator[_Message]:
    async for message in connect.read_messages(read_chunks(receive)):
        check_fields(message, MESSAGES[path])
        yield message


async def _answer_gone(send: Send, name: str, error: PrismError) -> None:
    await send_json(send, 502, {"sandboxId": name, **describe(error, 502)})


def _was_killed(message: _Message) -> bool:
    end = message.get("event", {}).get("end")
    return end is not None and not end["exited"]


def _parse_query(scope: Scope) -> dict[str, str]:
    return dict(parse_qsl(scope["query_string"].decode("latin-1"), keep_blank_values=True))


def _parse_url(scope: Scope) -> SignedUrl:
    query = _parse_query(scope)
    return SignedUrl(
        path=query.get("path", ""),
        operation="read" if scope["method"] == "GET" else "write",
        user=query.get("username", ""),
        signature=query.get("signature", ""),
        expiration=query.get("signature_expiration", ""),
    )


async def _check_running(connection: Connection, sandbox_id: str) -> None:
    """Check that a sandbox accepts commands.

    Raises:
        NotFoundError: The sandbox has ended, or is paused.
        NodeUnreachableError: It does not accept commands now, but may do so later.
    """
    sandbox = await get_sandbox(connection, sandbox_id)
    if sandbox.state != pb.SANDBOX_STATE_READY and not (is_moving(sandbox) or is_asleep(sandbox)):
        raise not_running(sandbox)


async def _find_unavailable_reason(
    connection: Connection, sandbox_id: str, error: PrismError
) -> PrismError | None:
    """If `error` occurred because the sandbox is not running, return that reason; else None."""
    if isinstance(error, InvalidArgumentError | RefusedError | SandboxRestoredError):
        return None
    try:
        await _check_running(connection, sandbox_id)
    except NotFoundError as found:
        return found
    except PrismError:
        return None
    return None


async def _metrics(connection: Connection, sandbox_id: str) -> dict[str, Any]:
    measured = await measure(connection, sandbox_id)
    if not measured:
        raise RefusedError(503, "the node of the sandbox cannot measure its usage")
    now = measured[0]
    return {
        "ts": int(time.time()),
        "cpu_count": now["cpuCount"],
        "cpu_used_pct": now["cpuUsedPct"],
        "mem_total": now["memTotal"],
        "mem_used": now["memUsed"],
        "mem_cache": now["memCache"],
        "disk_used": now["diskUsed"],
        "disk_total": now["diskTotal"],
    }
