"""Files into and out of containers, as tar archives."""

import base64
import json
import posixpath
from collections.abc import AsyncIterator
from typing import Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.docker.box import Box, link_target
from prism_cli.docker.door import Door, route
from prism_cli.docker.http import Call, DockerError
from prism_cli.docker.tar import mark_link, read_tar, rewrite, spooled
from prism_cli.docker.values import format_time
from prism_client.aio.copying import CopyError, run_copy
from prism_contract.errors import NotFoundError

#: Bits of Go's os.FileMode.
_MODE_OF_TYPE: Final = {pb.FILE_TYPE_DIRECTORY: 1 << 31, pb.FILE_TYPE_SYMLINK: 1 << 27}


def _path_of(call: Call) -> str:
    """Return the parameter `path`. As in Docker, a relative one begins at the root."""
    if not call.text("path"):
        raise DockerError(400, "bad parameter: path cannot be empty")
    return posixpath.join("/", call.text("path"))


async def _stat(box: Box, path: str, container: str, *, follows: bool = False) -> pb.FileInfo:
    try:
        if follows:
            return await box.follow(path)
        found: pb.FileInfo = await box.call("StatFile", pb.StatFileRequest(path=path))
    except NotFoundError:
        raise DockerError(404, f"Could not find the file {path} in container {container}") from None
    return found


@route("GET HEAD", "/containers/{}/archive")
async def read_archive(door: Door, call: Call, name: str) -> None:
    """Send a file or a directory, or only its description."""
    path = _path_of(call)
    async with door.container(name).files() as box:
        info = await _stat(box, path, name)
        base = posixpath.basename(path.rstrip("/")) or "."
        described = {
            "name": base,
            "size": info.size_bytes,
            "mode": info.mode & 0o777 | _MODE_OF_TYPE.get(info.type, 0),
            "mtime": format_time(info.modify_time.ToNanoseconds()),
            "linkTarget": link_target(info),
        }
        header = base64.b64encode(json.dumps(described).encode()).decode()
        headers = {"X-Docker-Container-Path-Stat": header}
        if call.method == "HEAD":
            call.respond(200, headers=headers)
        else:
            parts = box.read_archive(path, "" if base == "." else base)
            await _send_archive(call, rewrite(parts, mark_link), headers)


@route("GET", "/containers/{}/export")
async def export(door: Door, call: Call, name: str) -> None:
    """Send all files of a container."""
    async with door.container(name).files() as box:
        await _send_archive(call, box.read_archive("/", ""), {})


async def _send_archive(call: Call, parts: AsyncIterator[bytes], headers: dict[str, str]) -> None:
    async for data in parts:
        if not call.has_begun:
            call.begin("application/x-tar", headers)
        await call.write(data)


@route("PUT", "/containers/{}/archive")
async def write_archive(door: Door, call: Call, name: str) -> None:
    """Write the files of an archive into a directory, with the owners that they have in it."""
    container, path = door.container(name), _path_of(call)
    async with spooled(call.body()) as file, container.files(writes=True) as box:
        info = await _stat(box, path, name, follows=True)
        if info.type != pb.FILE_TYPE_DIRECTORY:
            raise DockerError(400, "extraction point is not a directory")
        result = await run_copy(
            box.connection,
            lambda it: it.upload_parts(lambda: read_tar(file), box.sandbox.id, info.path),
            keep_owners=not call.flag("copyUIDGID"),
        )
        if result.failed:
            raise CopyError(result)
        door.warn(*await box.pull())
    call.respond(200)
