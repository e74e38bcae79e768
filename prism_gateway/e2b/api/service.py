"""The REST API of E2B: a handler for each path."""

import time
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final

from prism.sandbox.v1 import sandbox_pb2 as pb
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route, Router

from prism_client.aio.connection import Connection
from prism_client.aio.operations import sandboxes
from prism_client.aio.operations.batches import fork_sandbox, start_all
from prism_client.aio.operations.lifecycle import delete_sandbox
from prism_client.aio.options import SandboxOptions, make_request, start_timeout_s
from prism_client.aio.sandbox import AsyncSandbox
from prism_client.aio.watching import condition_of, is_moving, wait_for_start, wait_until
from prism_contract.causes import REQUESTED
from prism_contract.errors import InvalidArgumentError, PrismError, WrongStateError
from prism_contract.limits import TTL_S_MAX
from prism_contract.names import HOST_IMAGE
from prism_contract.regions import HERE
from prism_daemon_base import loop_turns
from prism_gateway.cluster import (
    Cluster,
    for_client,
    get_after_move,
    get_sandbox,
    may_run_programs,
    not_running,
)
from prism_gateway.e2b.api import listing, measures
from prism_gateway.e2b.api.creation import create
from prism_gateway.e2b.api.network import change_network, make_network
from prism_gateway.e2b.api.shapes import describe, describe_access
from prism_gateway.e2b.fields import (
    charge,
    get_flag,
    get_number,
    parse_count,
    read_fields,
    request_id_of,
    route,
)
from prism_gateway.e2b.lifecycle import (
    PAUSED_STATES,
    TIMEOUT_DEFAULT_S,
    first_ttl_s,
    get_retention,
    is_asleep,
    is_paused,
    is_pausing,
    pause,
    retain,
    set_retention,
    set_timeout_deadline,
    timeout_end_of,
)
from prism_gateway.e2b.records import awaits_timeout_label, read_record, timeout_labels
from prism_gateway.e2b.schema import NOT_OFFERED
from prism_gateway.e2b.settings import Settings
from prism_gateway.e2b.templates.builds import Builds
from prism_gateway.e2b.templates.programs import TemplateSettings, find_template_settings
from prism_gateway.e2b.templates.service import Templates
from prism_gateway.e2b.templates.snapshots import Snapshots
from prism_gateway.e2b.volumes.contents import VolumeContents
from prism_gateway.e2b.volumes.service import Volumes
from prism_gateway.responses import RefusedError, http_status

#: The largest `count` of a fork. A larger one is refused.
_FORKS_MAX: Final = 100
#: Attempts of `connect`. A drain or another client can stop a sandbox right after its resume.
_RESUMES_MAX: Final = 3
#: Allowed clock skew of a client that asks for the measurements up to the present.
_CLOCK_SKEW_S: Final = 30


class SandboxApi:
    """The handlers for sandboxes.

    Args:
        cluster: Access to the cluster.
        settings: The settings of this API.
        builds: The builds of templates.
    """

    def __init__(self, cluster: Cluster, settings: Settings, builds: Builds) -> None:
        self._cluster = cluster
        self._builds = builds
        self._settings = settings

    def router(self) -> Router:
        """Return an ASGI application."""
        sandbox_path = "/sandboxes/{id}"
        snapshots = Snapshots(self._connect)
        # All gateways of this region must find the sandboxes of builds.
        connect_here = partial(self._connect, region=HERE)
        templates = Templates(connect_here, self._cluster, self._settings, self._builds)
        return Router(
            [
                *(_refuse(call, advice) for advice, calls in NOT_OFFERED.items() for call in calls),
                route("POST /sandboxes", self._create),
                route("POST /v2/sandboxes", self._create),
                route("GET /sandboxes", partial(self._list, is_v1=True)),
                route("GET /v2/sandboxes", self._list),
                route(f"GET {sandbox_path}", self._get),
                route(f"DELETE {sandbox_path}", self._delete),
                route(f"POST {sandbox_path}/connect", self._resume),
                route(f"POST /v2{sandbox_path}/connect", self._resume),
                route(f"POST {sandbox_path}/resume", self._resume),
                route(f"POST {sandbox_path}/timeout", self._set_timeout),
                route(f"POST {sandbox_path}/refreshes", self._refresh),
                route(f"POST {sandbox_path}/pause", self._pause),
                route(f"PUT {sandbox_path}/paused-retention", self._set_retention),
                route(f"PUT {sandbox_path}/network", self._change_network),
                route(f"POST {sandbox_path}/fork", self._fork),
                route(f"GET {sandbox_path}/metrics", self._measure),
                *snapshots.routes(),
                *templates.routes(),
                *Volumes(connect_here, self._settings).routes(),
                *VolumeContents(self._cluster, self._settings).routes(),
            ],
            default=_not_offered,
            redirect_slashes=False,  # the new location would lack the prefix /e2b
        )

    def _connect(self, request: Request, region: str = "") -> Connection:
        """Return the client's connection to the cluster, and count the request for its limit.

        The key is mandatory, also if the cluster needs no tokens: a web page cannot send this
        header to a gateway on the visitor's machine.
        """
        key = request.headers.get("x-api-key", "")
        if not key:
            scheme, _, key = request.headers.get("authorization", "").partition(" ")
            if scheme.lower() != "bearer" or not key:
                raise RefusedError(401, "the header X-API-Key is missing; set E2B_API_KEY")
        connection = self._cluster.connect(key, region=region)
        charge(request, self._cluster, connection)
        return connection

    async def _create(self, request: Request) -> Response:
        connection = self._connect(request)
        fields = await read_fields(request, connection)
        connect = partial(self._connect, request)
        sandbox = await create(connect, fields, self._settings, request.headers)
        return JSONResponse(await describe_access(connection, sandbox, self._settings), 201)

    async def _list(self, request: Request, *, is_v1: bool = False) -> Response:
        query = listing.parse_query(request.query_params, is_v1=is_v1)
        page, headers = await listing.find(self._connect(request), query, self._settings)
        body = await loop_turns.collect(describe(sandbox, self._settings) for sandbox in page)
        return JSONResponse(body, headers=headers)

    async def _get(self, request: Request) -> Response:
        connection = self._connect(request)
        sandbox = await get_sandbox(connection, request.path_params["id"], may_be_away=True)
        # With its access token, a client can run programs.
        may_use = await may_run_programs(connection)
        access = await describe_access(connection, sandbox, self._settings) if may_use else {}
        return JSONResponse({**describe(sandbox, self._settings), **access})

    async def _delete(self, request: Request) -> Response:
        connection = self._connect(request)
        sandbox = await get_sandbox(connection, request.path_params["id"], may_be_away=True)
        await delete_sandbox(connection, sandbox.id)
        return Response(status_code=204)

    async def _resume(self, request: Request) -> Response:
        """Resume a paused sandbox, and make sure that it lives at least for the timeout."""
        connection = self._connect(request)
        fields = await read_fields(request, connection)
        timeout_s = get_number(fields, "timeout", 0, TTL_S_MAX) or TIMEOUT_DEFAULT_S
        keeps_memory = get_flag(fields, "memory") is not False
        auto_pause = get_flag(fields, "autoPause")
        if not await may_run_programs(connection):
            raise RefusedError(403, "connecting to a sandbox needs a token with the role user")
        was_running = True
        for _ in range(_RESUMES_MAX):
            sandbox = await _get_settled(connection, request.path_params["id"])
            record = read_record(sandbox.spec.labels)
            if auto_pause not in (None, bool(record.pause_s)):
                raise InvalidArgumentError(
                    "autoPause: cannot change; choose it when you create a sandbox",
                    field="autoPause",
                )
            was_running = was_running and _runs(sandbox)
            try:
                await _make_run(connection, sandbox, fields, keeps_memory=keeps_memory)
            except WrongStateError:
                if (await get_sandbox(connection, sandbox.id)).state == sandbox.state:
                    raise
                continue  # a drain has come first
            end = datetime.now(UTC) + timedelta(seconds=timeout_s)
            # An earlier attempt may have resumed the sandbox, and then failed.
            is_short = record.awaits_timeout or (timeout_end_of(sandbox) or end) < end
            if is_short or not was_running:
                changed = await set_timeout_deadline(connection, sandbox, end)
                if not _runs(changed):
                    continue
            access = await describe_access(connection, sandbox, self._settings)
            return JSONResponse(access, 200 if was_running else 201)
        raise RefusedError(503, f"sandbox {sandbox.id} does not keep running; try again")

    async def _set_timeout(self, request: Request) -> Response:
        connection = self._connect(request)
        fields = await read_fields(request, connection)
        timeout_s = get_number(fields, "timeout", 0, TTL_S_MAX)
        if timeout_s is None:
            raise RefusedError(400, "timeout: missing")
        sandbox = await get_sandbox(connection, request.path_params["id"])
        has_timeout = is_asleep(sandbox) or read_record(sandbox.spec.labels).pause_s
        if is_paused(sandbox) and not has_timeout:
            # The timeout would delete the paused sandbox.
            raise not_running(sandbox)
        await set_timeout_deadline(
            connection, sandbox, datetime.now(UTC) + timedelta(seconds=timeout_s)
        )
        return Response(status_code=204)

    async def _refresh(self, request: Request) -> Response:
        """Extend the life of a sandbox, as old SDKs do all the time."""
        connection = self._connect(request)
        fields = await read_fields(request, connection)
        duration_s = get_number(fields, "duration", 0, 3600) or 15
        sandbox = await get_sandbox(connection, request.path_params["id"])
        end = datetime.now(UTC) + timedelta(seconds=duration_s)
        if (timeout_end_of(sandbox) or end) < end:
            await set_timeout_deadline(connection, sandbox, end)
        return Response(status_code=204)

    async def _pause(self, request: Request) -> Response:
        connection = self._connect(request)
        fields = await read_fields(request, connection)
        keeps_memory = get_flag(fields, "memory") is not False
        sandbox = await get_after_move(connection, request.path_params["id"])
        if sandbox.state != pb.SANDBOX_STATE_READY:
            if is_paused(sandbox):
                is_retained = read_record(sandbox.spec.labels).awaits_timeout
                if condition_of(sandbox).cause != REQUESTED and not is_retained:
                    # The cluster has stopped it, so its timeout would still delete it.
                    await retain(connection, sandbox)
                raise RefusedError(409, f"sandbox {sandbox.id} is paused already")
            # E2B's SDK takes each 409 for "paused already", and raises no error.
            raise RefusedError(503, f"sandbox {sandbox.id} does not run yet; try again")
        await pause(connection, sandbox, keeps_memory=keeps_memory)
        return Response(status_code=204)

    async def _set_retention(self, request: Request) -> Response:
        connection = self._connect(request)
        retention_s = get_retention(await read_fields(request, connection))
        sandbox = await get_after_move(connection, request.path_params["id"])
        await set_retention(connection, sandbox, retention_s)
        return Response(status_code=204)

    async def _change_network(self, request: Request) -> Response:
        connection = self._connect(request)
        fields = await read_fields(request, connection)
        sandbox = await get_sandbox(connection, request.path_params["id"])
        network = make_network(fields, has_internet=self._settings.has_internet)
        await change_network(connection, sandbox, network)
        return Response(status_code=204)

    async def _fork(self, request: Request) -> Response:
        connection = self._connect(request)
        fields = await read_fields(request, connection)
        count = get_number(fields, "count", 1, _FORKS_MAX) or 1
        timeout_s = get_number(fields, "timeout", 1, TTL_S_MAX) or TIMEOUT_DEFAULT_S
        sandbox = await get_sandbox(connection, request.path_params["id"])
        record = read_record(sandbox.spec.labels)
        ttl_s = first_ttl_s(record, timeout_s)
        options: SandboxOptions = {"ttl": ttl_s} if ttl_s else {"reset": ["ttl"]}
        if record.pause_s:
            options["labels"] = timeout_labels(timeout_s)
        elif record.awaits_timeout:
            options["reset"] = [f"labels.{key}" for key in awaits_timeout_label(True)]
        fork_request = make_request(HOST_IMAGE, options)
        fork_request.request_id = request_id_of(request.headers)
        # Copy the history setting even if it is empty, so that no default applies.
        fork_request.spec.history.CopyFrom(sandbox.spec.history)
        regional = connection.to(sandbox)
        try:
            batch = fork_sandbox(regional, sandbox.id, fork_request, count)
            forks = await start_all(regional, batch, start_timeout_s(options))
        except PrismError as error:
            return JSONResponse([_fork_failure(error)] * count, 201)
        body = []
        for fork in forks:
            try:
                await wait_for_start(regional, fork)
                started = await get_sandbox(connection, fork.id)
                body.append({"sandbox": await describe_access(connection, started, self._settings)})
            except PrismError as error:
                body.append(_fork_failure(error))
                # If the delete fails, the fork ends at its timeout.
                with suppress(PrismError):
                    await delete_sandbox(regional, fork.id)
        return JSONResponse(body, 201)

    async def _measure(self, request: Request) -> Response:
        connection = self._connect(request)
        start, end = (parse_count(request.query_params, name) for name in ("start", "end"))
        measured = await measures.measure(connection, request.path_params["id"])
        now_s = time.time()
        if (start or 0) > now_s + _CLOCK_SKEW_S or (
            end is not None and end < now_s - _CLOCK_SKEW_S
        ):
            measured = []  # there are only measurements of the present
        return JSONResponse(measured)


def _runs(sandbox: pb.Sandbox) -> bool:
    return sandbox.state == pb.SANDBOX_STATE_READY and not sandbox.stays_paused


async def _get_settled(connection: Connection, sandbox_id: str) -> pb.Sandbox:
    """Return a sandbox that is about to be resumed, when its move or its stop has ended."""
    sandbox = await get_sandbox(connection, sandbox_id)
    if is_moving(sandbox):
        # Otherwise a paused sandbox is frozen again on its new node, and calls can meet that.
        with suppress(WrongStateError):  # control nodes that are not upgraded
            await sandboxes.start(for_client(connection, sandbox))
        sandbox = await get_after_move(connection, sandbox.id)
    if is_pausing(sandbox):
        # The cluster refuses a start until the stop has finished.
        await wait_until(
            connection, sandbox, pb.SANDBOX_STATE_STOPPED, is_enough=lambda it: not is_pausing(it)
        )
        sandbox = await get_after_move(connection, sandbox.id)
    return sandbox


async def _make_run(
    connection: Connection, sandbox: pb.Sandbox, fields: Mapping[str, Any], *, keeps_memory: bool
) -> None:
    """Give a sandbox the limits in a request, and wait until it runs."""
    handle = AsyncSandbox(connection, sandbox)
    sizes: SandboxOptions = {}
    if "cpuCount" in fields or "memoryMB" in fields:
        program = await find_template_settings(connection.to(sandbox), sandbox.spec.image)
        sizes = (program or TemplateSettings()).parse_limits(fields)
    if sandbox.has_saved_memory and not keeps_memory:
        # Stop the sandbox first, because the limits of saved programs cannot change.
        await handle.stop()
    if sizes:
        await handle.update(cpu=sizes.get("cpu"), memory=sizes.get("memory"))
    is_ready = sandbox.state == pb.SANDBOX_STATE_READY
    is_frozen = sandbox.state == pb.SANDBOX_STATE_PAUSED or (is_ready and sandbox.stays_paused)
    if (is_frozen or sandbox.has_saved_memory) and keeps_memory:
        await handle.resume()
    elif is_frozen or sandbox.has_saved_memory or sandbox.state in PAUSED_STATES:
        # A needless stop could end the commands of a client that has connected meanwhile.
        if is_frozen:
            await handle.stop()
        await handle.start()
    elif not is_ready:
        await wait_until(connection, sandbox, pb.SANDBOX_STATE_READY)
    elif sandbox.epoch > 1 and read_record(sandbox.spec.labels).awaits_timeout:
        # Control nodes that are not upgraded do not say that they will pause a moved sandbox again.
        await handle.resume()


def _fork_failure(error: PrismError) -> dict[str, Any]:
    return {"error": {"code": http_status(error), "message": error.message}}


def _refuse(call: str, advice: str) -> Route:
    """Return the route for a call of E2B that Prism does not have."""
    method, path = call.split()

    async def answer(request: Request) -> Response:
        raise RefusedError(501, f"{method} {request.url.path} is not offered by Prism: {advice}")

    return Route(path, answer, methods=[method])


async def _not_offered(scope: Any, receive: Any, send: Any) -> None:
    del receive, send
    raise RefusedError(
        501,
        f"{scope['method']} {scope['path']} is not offered by Prism; see docs/integrations/e2b.md",
    )
