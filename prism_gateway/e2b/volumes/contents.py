"""The handlers for the files of volumes."""

import posixpath
import uuid
from collections.abc import AsyncIterator, Mapping
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from typing import Any, Final

from prism.sandbox.v1 import sandbox_pb2 as pb
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from prism_client.aio.cleanup import complete
from prism_client.aio.models import to_datetime
from prism_client.aio.operations import commands, files
from prism_client.aio.operations.reference import SandboxRef
from prism_contract.errors import (
    AlreadyExistsError,
    InvalidArgumentError,
    NotFoundError,
    PrismError,
)
from prism_contract.limits import MIB
from prism_contract.names import shorten
from prism_daemon_base import loop_turns
from prism_gateway.cluster import Cluster
from prism_gateway.e2b.fields import (
    charge,
    format_time,
    get_number,
    parse_count,
    read_fields,
    route,
)
from prism_gateway.e2b.file_streams import ignore_missing_file, send_file
from prism_gateway.e2b.settings import Settings
from prism_gateway.e2b.volumes import host
from prism_gateway.e2b.volumes.names import find_volume, project_of
from prism_gateway.responses import RefusedError, read_chunks

_TYPES: Final = {
    pb.FILE_TYPE_REGULAR: "file",
    pb.FILE_TYPE_DIRECTORY: "directory",
    pb.FILE_TYPE_SYMLINK: "symlink",
}
#: Maximum number of entries in a recursive listing.
_ENTRIES_MAX: Final = 100_000
#: Size of the entries of one directory, which the gateway holds in memory.
_DIRECTORY_BYTES_MAX: Final = 16 * MIB
#: The highest id of a user or group in a sandbox. A larger one is refused.
_ID_MAX: Final = 65_535
#: All permissions, with setuid, setgid and the sticky bit. A larger mode is refused.
_MODE_MAX: Final = 0o7777


@dataclass(frozen=True, slots=True)
class VolumeFile:
    """A file or directory of a volume, which need not exist.

    Attributes:
        sandbox: A sandbox that mounts the volume, through the gateway's own connection.
        path: Its path in the sandbox.
    """

    sandbox: SandboxRef
    path: str

    async def stat(self) -> pb.FileInfo:
        """Return the description of the file."""
        return await files.stat(self.sandbox, self.path)

    async def set_attributes(self, fields: Mapping[str, Any]) -> None:
        """Change the owner, the group and the mode, as far as `fields` has them."""
        user, group, mode = _get_attributes(fields)
        changes = []
        if user is not None or group is not None:
            owner = ("" if user is None else str(user)) + ("" if group is None else f":{group}")
            changes.append(["chown", "-h", "--", owner, self.path])
        if mode is not None:
            changes.append(["chmod", "--", f"{mode:o}", self.path])
        for command in changes:
            await commands.run(self.sandbox, command, user="root", check=True)

    async def write(
        self, chunks: AsyncIterator[bytes], fields: Mapping[str, int], *, is_forced: bool
    ) -> pb.FileInfo:
        """Write the file, and return its description.

        The file gets its name last. So concurrent writes cannot mix their contents and attributes,
        and only one of them can create the file. A write with attributes makes a new file, so
        other hard links keep the old content.

        Raises:
            AlreadyExistsError: The file exists, and the write is not forced.
        """
        if is_forced and not fields:
            return await self._write_content(chunks)
        if old := await self._find(may_exist=is_forced):
            if old.type != pb.FILE_TYPE_REGULAR:  # the node follows a link, and refuses the others
                await self._write_content(chunks)
                await self.set_attributes(fields)
                return await self.stat()
            fields = {"uid": old.user_id, "gid": old.group_id, "mode": old.mode, **fields}
        directory = posixpath.dirname(self.path)
        draft = replace(self, path=f"{directory}/.prism-upload-{uuid.uuid4().hex}")
        try:
            await draft._write_content(chunks)
            await draft.set_attributes(fields)
            info = await draft.stat()
            await self._publish(draft.path, is_forced=is_forced)
        except PrismError as error:
            error.message = error.message.replace(draft.path, self.path)
            raise
        finally:
            with suppress(PrismError):  # it was moved, or never written
                await complete(draft.remove)
        info.path = self.path
        return info

    async def _write_content(self, chunks: AsyncIterator[bytes]) -> pb.FileInfo:
        first = pb.WriteFileRequest(path=self.path)
        return await files.write_stream(self.sandbox, first, chunks)

    async def _find(self, *, may_exist: bool) -> pb.FileInfo | None:
        with ignore_missing_file():
            info = await self.stat()
            if not may_exist:
                raise AlreadyExistsError(f"{shorten(self.path)} exists already; use force")
            return info
        return None

    async def _publish(self, draft: str, *, is_forced: bool) -> None:
        if not is_forced:
            # Unlike a rename, a hard link never replaces a file. Some file systems have none.
            link = ["ln", "-T", "--", draft, self.path]
            linked = await commands.run(self.sandbox, link, user="root")
            if linked.exit_code == 0:
                return
            await self._find(may_exist=False)
        await files.move(self.sandbox, draft, self.path)

    async def remove(self) -> None:
        """Remove the file, or the directory with its contents."""
        await files.remove(self.sandbox, self.path, recursive=True)


class VolumeContents:
    """The handlers for the files of volumes. Requests have the token of a volume, and no API key.

    Args:
        cluster: Access to the cluster.
        settings: The settings of this API.
    """

    def __init__(self, cluster: Cluster, settings: Settings) -> None:
        self._cluster = cluster
        self._settings = settings

    def routes(self) -> list[Route]:
        """Return the paths with their handlers."""
        one = "/volumecontent/{id}"
        return [
            route(f"GET {one}/path", self._get),
            route(f"PATCH {one}/path", self._update),
            route(f"DELETE {one}/path", self._remove),
            route(f"GET {one}/dir", self._list),
            route(f"POST {one}/dir", self._make_directory),
            route(f"GET {one}/file", self._read),
            route(f"PUT {one}/file", self._write),
        ]

    async def _open(self, request: Request) -> VolumeFile:
        """Return the file that a request names.

        Raises:
            RefusedError: The token is not valid.
        """
        scheme, _, token = request.headers.get("authorization", "").partition(" ")
        if scheme.lower() != "bearer" or not token:
            raise RefusedError(401, "the token of the volume is missing; connect to it again")
        volume_id = request.path_params["id"]
        connection = self._cluster.in_project(project_of(volume_id)).in_one_region()
        refused = RefusedError(401, "the token of the volume is not valid; connect to it again")
        try:
            volume = await find_volume(connection, volume_id)
        # Use the same error as for a wrong token, so that nobody learns which volumes exist.
        except NotFoundError:
            raise refused from None
        if not await self._settings.access.admit(volume.id, token, "volume"):
            raise refused
        charge(request, self._cluster, connection)
        path = request.query_params.get("path", "")
        if not path:
            raise InvalidArgumentError("path: missing", field="path")
        record = await host.open_volume(connection, volume, self._settings.image)
        sandbox = SandboxRef(connection, record.id)
        # Without "..", the path stays in the volume, unless a link there leads out of it.
        inside = posixpath.normpath(f"/{path}").lstrip("/")
        return VolumeFile(sandbox, posixpath.join(host.DIRECTORY, inside).rstrip("/"))

    async def _get(self, request: Request) -> Response:
        file = await self._open(request)
        return JSONResponse(_describe(await file.stat()))

    async def _update(self, request: Request) -> Response:
        file = await self._open(request)
        fields = await read_fields(request, file.sandbox.connection)
        await file.stat()
        await file.set_attributes(fields)
        return JSONResponse(_describe(await file.stat()))

    async def _remove(self, request: Request) -> Response:
        file = await self._open(request)
        if file.path == host.DIRECTORY:
            raise InvalidArgumentError("path: the volume itself cannot be removed here")
        await file.remove()
        return Response(status_code=204)

    async def _list(self, request: Request) -> Response:
        file = await self._open(request)
        depth = _get_fields(request).get("depth", 1)
        entries: list[pb.FileInfo] = []
        waiting = [(file.path, depth)]
        while waiting:
            path, levels_left = waiting.pop(0)
            children: list[pb.FileInfo] = []
            with nullcontext() if path == file.path else ignore_missing_file():
                children = await files.list_directory(
                    file.sandbox, path, bytes_max=_DIRECTORY_BYTES_MAX
                )
            entries += children
            if len(entries) > _ENTRIES_MAX:
                raise RefusedError(400, f"more than {_ENTRIES_MAX} entries; use a lower depth")
            if levels_left > 1:
                directories = (each for each in children if each.type == pb.FILE_TYPE_DIRECTORY)
                waiting += [(each.path, levels_left - 1) for each in directories]
        described = []
        for entry in entries:
            described.append(_describe(entry))
            await loop_turns.checkpoint()
        return JSONResponse(described)

    async def _make_directory(self, request: Request) -> Response:
        file = await self._open(request)
        fields = _get_fields(request)
        await files.make_directory(file.sandbox, file.path, parents=_is_forced(request))
        await file.set_attributes(fields)
        return JSONResponse(_describe(await file.stat()), 201)

    async def _read(self, request: Request) -> Response:
        return _FileResponse(self._cluster, await self._open(request))

    async def _write(self, request: Request) -> Response:
        file = await self._open(request)
        chunks = read_chunks(request.receive)
        info = await file.write(chunks, _get_fields(request), is_forced=_is_forced(request))
        return JSONResponse(_describe(info), 201)


class _FileResponse(Response):
    """Responds with the contents of a file."""

    def __init__(self, cluster: Cluster, file: VolumeFile) -> None:
        self._cluster = cluster
        self._file = file

    async def __call__(self, _scope: Any, receive: Any, send: Any) -> None:
        """Send the response."""
        with self._cluster.charge(self._file.sandbox.connection):
            await send_file(self._file.sandbox, self._file.path, receive, send)


def _get_attributes(fields: Mapping[str, Any]) -> tuple[int | None, int | None, int | None]:
    """Validate and return the owner, the group and the mode."""
    user, group = (get_number(fields, name, 0, _ID_MAX) for name in ("uid", "gid"))
    return user, group, get_number(fields, "mode", 0, _MODE_MAX)


def _get_fields(request: Request) -> dict[str, int]:
    """Return the numbers in the query of a request."""
    names = ("uid", "gid", "mode", "depth")
    numbers = {name: parse_count(request.query_params, name) for name in names}
    fields = {name: number for name, number in numbers.items() if number is not None}
    _get_attributes(fields)  # fail before the request changes a file
    return fields


def _is_forced(request: Request) -> bool:
    text = request.query_params.get("force", "false").lower()
    if text not in ("true", "false"):
        raise InvalidArgumentError("force: must be true or false", field="force")
    return text == "true"


def _describe(info: pb.FileInfo) -> dict[str, Any]:
    path = info.path.removeprefix(host.DIRECTORY) or "/"
    times = (("atime", info.access_time), ("mtime", info.modify_time), ("ctime", info.change_time))
    return {
        "name": posixpath.basename(path) or "/",
        "type": _TYPES.get(info.type, "unknown"),
        "path": path,
        "size": info.size_bytes,
        "mode": info.mode,
        "uid": info.user_id,
        "gid": info.group_id,
        **{name: format_time(to_datetime(time)) for name, time in times},
        **({"target": info.link_target} if info.link_target else {}),
    }
