"""The HTTP side of `/run_code`: credentials, the queue, and responses that keep a client waiting.

Trainers score every error as a wrong program. So a request waits for its verdict as long as it may.
"""

import asyncio
import base64
import hmac
import logging
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Final

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESSIV

from prism_client.aio.connection import Connection
from prism_client.aio.operations.access import get_caller
from prism_contract.errors import PrismError
from prism_contract.limits import GIB, MIB, project_limit
from prism_contract.names import shorten
from prism_daemon_base.fairness import SharedSlots
from prism_gateway.cluster import Cluster, may_run_programs
from prism_gateway.hosts import Headers, came_by_https
from prism_gateway.json_limits import check_json
from prism_gateway.responses import (
    NO_STORE,
    Receive,
    RefusedError,
    Scope,
    Send,
    check_method,
    http_status,
    read_body,
    run_until_first_ends,
    send_response,
    wait_for_disconnect,
)
from prism_gateway.rest.access import Access
from prism_gateway.sandbox_fusion.languages import Language
from prism_gateway.sandbox_fusion.runs import Request, Response, Run, decode_base64, is_temporary

logger = logging.getLogger(__name__)

PATHS: Final = ("/run_code", "/run_code/url")
#: Tinker's cookbook sends all tests of a task in one request.
_BODY_BYTES_MAX: Final = 64 * MIB
#: Limit for all requests that wait or run, and all responses that clients have not read yet.
_HELD_BYTES_MAX: Final = GIB
#: Limit for the runs in progress, whose output is in memory. One project can use half of it.
_RUNS_MAX: Final = 256
#: The same for the runs that are repeated with a higher limit for their output.
_LARGE_RUNS_MAX: Final = 8
#: verl gives up if no byte arrives for ten seconds more than the two timeouts of its request.
_KEEP_ALIVE_S: Final = 5.0
#: Proxies often end a response that is silent for 30 or 60 seconds.
_SILENCE_MAX_S: Final = 25.0
_HEADERS: Final = ((b"content-type", b"application/json"), (b"x-accel-buffering", b"no"))


class _Reply:
    """A response that can begin before its JSON is known."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._has_begun = self._has_json = False

    async def keep_alive(self, after_s: float) -> None:
        """Send spaces, which JSON parsers skip, until cancelled. The status is then 200."""
        await asyncio.sleep(after_s)
        while True:
            if not self._has_json:
                await self._write(200, b" ")
            await asyncio.sleep(_KEEP_ALIVE_S)

    async def end(self, status: int, body: bytes) -> None:
        """Send the JSON, and wait until the client has read most of it."""
        if not self._has_json:
            self._has_json = True
            await self._write(status, body)
            await self._send({"type": "http.response.body", "body": b""})

    async def fail(self, status: int, message: str) -> None:
        """Say that there is no verdict."""
        await self.end(status, msgspec.json.encode(Response("SandboxError", message)))

    async def _write(self, status: int, data: bytes) -> None:
        if not self._has_begun:
            self._has_begun = True
            await self._send({"type": "http.response.start", "status": status, "headers": _HEADERS})
        await self._send({"type": "http.response.body", "body": data, "more_body": True})


class RunCodeService:
    """Serves `PATHS`.

    A credential is a client's token, encrypted so that only this service accepts it. The cluster
    checks the token in each call.

    Args:
        cluster: Access to the cluster.
        domain: The gateway's domain.
        secret: The secret that all gateways of the cluster share.
        languages: The languages, by name.
        wait_s: How long a request may take in addition to the time limits of its program.
    """

    def __init__(
        self,
        cluster: Cluster,
        domain: str,
        secret: bytes,
        languages: Mapping[str, Language],
        wait_s: float,
    ) -> None:
        self._cluster = cluster
        self._access = Access(cluster, domain)
        self._cipher = AESSIV(hmac.digest(secret, b"run_code", "sha512"))
        self._languages = languages
        self._wait_s = wait_s
        self._slots = SharedSlots(_RUNS_MAX)
        self._large_slots = SharedSlots(_LARGE_RUNS_MAX)
        #: The size of the requests and responses in memory, by project.
        self._held_bytes: Counter[str] = Counter()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve a request."""
        check_method(scope, "POST")
        if scope["path"].endswith("/url"):
            url = await self._create_url(scope)
            await send_response(send, 200, f"{url}\n".encode(), b"text/plain", [NO_STORE])
            return
        reply = _Reply(send)
        try:
            connection = await self._connect(Headers(scope["headers"]))
            with self._cluster.charge(connection):
                await self._serve(connection, receive, reply)
        except PrismError as error:
            status = http_status(error)
            if is_temporary(error) or status in (408, 503):
                status = 504  # verl repeats a request only after this status
            if status not in (401, 403):  # strangers must not fill the log
                logger.warning("run_code: no verdict: %r", error.message)
            await reply.fail(status, error.message)
        except asyncio.CancelledError:
            with suppress(TimeoutError):
                async with asyncio.timeout(1):
                    await reply.fail(504, "the gateway is shutting down; send the request again")
            raise

    async def _create_url(self, scope: Scope) -> str:
        connection = await self._access.connect(scope)
        if not await may_run_programs(connection):
            raise RefusedError(403, "this token may not run programs; use one with the role user")
        config = connection.config
        headers = Headers(scope["headers"])
        if config.token and not self._cluster.own.config.token:
            # Everybody may know the secret of such a gateway, and could decrypt the token.
            raise RefusedError(403, "the gateway has no token; start it with PRISM_TOKEN")
        text = f"{config.region}\n{(await get_caller(connection)).project}\n{config.token}"
        credential = self._cipher.encrypt(text.encode(), None).hex()
        scheme = "https" if came_by_https(headers) else "http"
        # HTTP clients move a password into the header Authorization, which proxies do not log.
        return f"{scheme}://prism:{credential}@{headers.get('host')}/run_code"

    async def _connect(self, headers: Headers) -> Connection:
        """Return a client's connection. With a credential, this needs no control node."""
        region = project = token = ""
        if value := headers.get("authorization"):
            try:
                password = base64.b64decode(value.partition(" ")[2]).partition(b":")[2]
                text = self._cipher.decrypt(bytes.fromhex(password.decode()), None)
            except (ValueError, InvalidTag):
                raise _needs_url("not valid") from None
            region, project, token = text.decode().split("\n", 2)
        if not token and self._cluster.needs_tokens:
            await self._cluster.update_policy()
            if self._cluster.needs_tokens:
                raise _needs_url("missing")
        self._access.check_page(headers)
        return self._cluster.connect(token, project, region)

    async def _serve(self, connection: Connection, receive: Receive, reply: _Reply) -> None:
        request, size = await _read_request(receive)
        if request.language not in self._languages:
            raise RefusedError(
                422,
                f"language: there is no {shorten(request.language)}, only "
                f"{', '.join(self._languages)}; an operator can add it with --run-code-languages",
            )
        run = Run(connection, self._languages[request.language], request)
        project = connection.config.project

        async def answer() -> None:
            body = msgspec.json.encode(await self._judge(run, project))
            with self._hold(project, len(body)):
                await reply.end(200, body)

        # Begin the response late, because only until then can a failure get the status 504.
        silence_s = request.compile_timeout + request.run_timeout + _KEEP_ALIVE_S
        with self._hold(project, size):
            keep_alive = reply.keep_alive(min(silence_s, _SILENCE_MAX_S))
            await run_until_first_ends(answer(), keep_alive, wait_for_disconnect(receive))

    async def _judge(self, run: Run, project: str) -> Response:
        limit_s = self._wait_s + run.duration_max_s
        try:
            async with asyncio.timeout(limit_s) as timeout, self._slots.turn(project):
                return await run.judge(self._large_slots)
        except TimeoutError:
            if not timeout.expired():
                raise
            raise RefusedError(504, f"gave up after {limit_s:.0f} s: {run.obstacle}") from None

    @contextmanager
    def _hold(self, project: str, size: int) -> Iterator[None]:
        """Charge memory to a project during the block."""
        own = self._held_bytes[project]
        if own + size > project_limit(_HELD_BYTES_MAX, self._held_bytes.total() - own):
            raise RefusedError(504, "the requests in progress need too much memory; send fewer")
        self._held_bytes[project] += size
        try:
            yield
        finally:
            self._held_bytes -= Counter({project: size})


def _needs_url(problem: str) -> RefusedError:
    return RefusedError(
        401, f"the credential is {problem}; POST /run_code/url makes a URL with one"
    )


async def _read_request(receive: Receive) -> tuple[Request, int]:
    """Return a request and its size."""
    body = await read_body(receive, _BODY_BYTES_MAX, is_authenticated=True)
    await check_json(body)
    try:
        request = msgspec.json.decode(body, type=Request, strict=False, dec_hook=decode_base64)
        return request, len(body)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise RefusedError(422, f"the request is not valid: {error}") from None
