"""The handlers for volumes."""

from collections.abc import Callable
from typing import Any

from prism.access.v1 import access_pb2
from prism.volume.v1 import volume_pb2 as pb
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from prism_client.aio.connection import Connection
from prism_client.aio.operations.access import get_caller
from prism_client.aio.operations.volumes import create_volume, delete_volume, list_volumes
from prism_contract.errors import NotFoundError
from prism_contract.names import shorten
from prism_gateway.e2b.fields import get_text, read_fields, route
from prism_gateway.e2b.settings import Settings
from prism_gateway.e2b.volumes import host
from prism_gateway.e2b.volumes.names import find_volume, project_of, public_id
from prism_gateway.responses import RefusedError


class Volumes:
    """The handlers for volumes, without those for their files.

    Args:
        connect: Returns the connection of a request.
        settings: The settings of this API.
    """

    def __init__(self, connect: Callable[[Request], Connection], settings: Settings) -> None:
        self._connect = connect
        self._settings = settings

    def routes(self) -> list[Route]:
        """Return the paths with their handlers."""
        return [
            route("POST /volumes", self._create),
            route("GET /volumes", self._list),
            route("GET /volumes/{id}", self._get),
            route("DELETE /volumes/{id}", self._delete),
        ]

    async def _create(self, request: Request) -> Response:
        connection = self._connect(request)
        fields = await read_fields(request, connection)
        volume = await create_volume(connection, get_text(fields, "name"))
        return JSONResponse(await self._describe(connection, volume), 201)

    async def _list(self, request: Request) -> Response:
        connection = self._connect(request)
        project = (await get_caller(connection)).project
        found = await list_volumes(connection)
        return JSONResponse(
            [{"volumeID": public_id(project, each.name), "name": each.name} for each in found]
        )

    async def _get(self, request: Request) -> Response:
        connection = self._connect(request)
        volume = await _find_own(connection, request.path_params["id"])
        return JSONResponse(await self._describe(connection, volume))

    async def _delete(self, request: Request) -> Response:
        connection = self._connect(request)
        volume = await _find_own(connection, request.path_params["id"])
        await host.close(connection, volume)
        await delete_volume(connection, volume.name)
        return Response(status_code=204)

    async def _describe(self, connection: Connection, volume: pb.Volume) -> dict[str, Any]:
        """Return a volume, with the token for its files."""
        me = await get_caller(connection)
        if me.role < access_pb2.ROLE_USER:
            raise RefusedError(403, "the files of a volume need a token with the role user")
        key = await self._settings.keys.find(connection)
        return {
            "volumeID": public_id(me.project, volume.name),
            "name": volume.name,
            "token": self._settings.access.token(volume.id, key, "volume"),
        }


async def _find_own(connection: Connection, volume_id: str) -> pb.Volume:
    """Return a volume of the caller's project. Another project can use the same volume name."""
    project = (await get_caller(connection)).project
    if project_of(volume_id) not in ("", project):
        raise NotFoundError(f"volume {shorten(volume_id)} was not found in project {project}")
    return await find_volume(connection, volume_id)
