"""Snapshots of sandboxes, which E2B treats as templates."""

from collections.abc import Callable

from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from prism_client.aio.connection import Connection
from prism_client.aio.operations.images import create_snapshot, get_snapshot, list_snapshots
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.operations.regions import ask_regions
from prism_contract.errors import InvalidArgumentError, NotFoundError
from prism_contract.regions import HERE
from prism_gateway.cluster import get_sandbox, split_public_id
from prism_gateway.e2b.fields import (
    get_flag,
    get_text,
    parse_limit,
    read_fields,
    request_id_of,
    route,
)
from prism_gateway.e2b.templates.names import to_snapshot


async def has_snapshot(connection: Connection, name: str, timeout_s: float | None = None) -> bool:
    """Return whether the region of a connection has a snapshot with exactly this name."""
    try:
        return (await get_snapshot(connection, name, timeout_s, here_only=True)).name == name
    except (NotFoundError, InvalidArgumentError):
        return False


async def find_snapshot(connection: Connection, name: str) -> str:
    """Return another region that answers and has a snapshot; empty if there is none."""

    async def look(regional: Connection, timeout_s: float) -> bool:
        is_other = regional.config.region not in ("", HERE)
        return is_other and await has_snapshot(regional, name, timeout_s)

    answers, _ = await ask_regions(connection, look)
    return next((region.name for region, is_there in answers if is_there), "")


class Snapshots:
    """The handlers for snapshots.

    Args:
        connect: Returns the connection of a request.
    """

    def __init__(self, connect: Callable[[Request], Connection]) -> None:
        self._connect = connect

    def routes(self) -> list[Route]:
        """Return the paths with their handlers."""
        return [
            route("POST /sandboxes/{id}/snapshots", self._create),
            route("GET /snapshots", self._list),
        ]

    async def _create(self, request: Request) -> Response:
        connection = self._connect(request)
        fields = await read_fields(request, connection)
        name = get_text(fields, "name")
        sandbox = await get_sandbox(connection, request.path_params["id"])
        memory = get_flag(fields, "memory")
        if memory and not sandbox.can_save_memory:
            raise InvalidArgumentError(
                'memory: the programs of this sandbox cannot be saved; use mode="filesystem"',
                field="memory",
            )
        saved = await create_snapshot(
            SandboxRef(connection, sandbox.id),
            to_snapshot(name),
            request_id=request_id_of(request.headers),
            memory=False if memory is False else None,
        )
        return JSONResponse({"snapshotID": saved.name, "names": [name] if name else []}, 201)

    async def _list(self, request: Request) -> Response:
        connection = self._connect(request)
        parameters = request.query_params
        limit = parse_limit(parameters)
        sandbox_id = parameters.get("sandboxID", "")
        if sandbox_id:
            sandbox_id = split_public_id(sandbox_id)[1]
        name = to_snapshot(parameters.get("name", ""))
        after = parameters.get("nextToken", "")
        answers, _ = await ask_regions(connection, list_snapshots)
        found = sorted(
            {
                each.name
                for _, (snapshots, _) in answers
                for each in snapshots
                if (not sandbox_id or each.sandbox_id == sandbox_id)
                and (not name or each.name == name)
                and each.name > after
                and not each.kind
            }
        )
        page = found[:limit]
        token = {"X-Next-Token": page[-1]} if len(found) > limit else None
        return JSONResponse([{"snapshotID": each, "names": [each]} for each in page], headers=token)
