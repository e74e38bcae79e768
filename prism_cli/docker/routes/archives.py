"""Copies files into and out of containers, as tar archives."""

import base64
import json
import os
import posixpath
import stat
from collections.abc import AsyncIterator
from typing import Any, Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.docker.box import Box, link_target
from prism_cli.docker.engine import Engine, route
from prism_cli.docker.http import Call, DockerError
from prism_cli.docker.tar import mark_link, rewrite, spooled
from prism_client.aio.binds import MARK
from prism_client.aio.operations import files
from prism_contract.errors import NotFoundError, PrismError
from prism_formats.archive.entry import END, Entry, Kind, encode

#: Bits of Go's os.FileMode.
_MODE_OF_TYPE: Final = {pb.FILE_TYPE_DIRECTORY: 1 << 31, pb.FILE_TYPE_SYMLINK: 1 << 27}
_SPECIAL_MODES: Final = {stat.S_ISUID: 1 << 23, stat.S_ISGID: 1 << 22, stat.S_ISVTX: 1 << 20}


def _path_of(call: Call) -> str:
    """Return the parameter `path`. As in Docker, a relative one begins at the root."""
    if not call.text("path"):
        raise DockerError(400, "bad parameter: path cannot be empty")
    return posixpath.join("/", call.text("path"))


async def _stat(box: Box, path: str, container: str, *, follows: bool = False) -> pb.FileInfo:
    try:
        if follows:
            return await box.follow(path)
        return await files.stat(box.reference, path)
    except NotFoundError:
        raise DockerError(404, f"Could not find the file {path} in container {container}") from None


@route("GET HEAD", "/containers/{}/archive")
async def read_archive(engine: Engine, call: Call, name: str) -> None:
    """Send a file or a directory, or only its description."""
    container = engine.container(name)
    path = _path_of(call)
    async with container.files() as box:
        info = await _stat(box, path, name, follows=path.endswith(("/", "/.")))
        base = posixpath.basename(path.rstrip("/")) or "."
        header = json.dumps({"name": base, **await _describe(box, info)}).encode()
        headers = {"X-Docker-Container-Path-Stat": base64.b64encode(header).decode()}
        if call.method == "HEAD":
            call.respond(200, headers=headers)
            return
        if info.type == pb.FILE_TYPE_SYMLINK:
            parts = _pack_link(info, base)
        else:
            parts = box.read_archive(path, "" if base == "." else base)
        await _send_archive(call, rewrite(parts, mark_link), headers)
    container.emit_event("archive-path")


async def _describe(box: Box, info: pb.FileInfo) -> dict[str, Any]:
    if target := link_target(info):
        try:
            target = (await box.follow(target)).path  # `docker cp -L` follows only once
        except PrismError as error:
            # A link that leads nowhere can still be copied.
            if not isinstance(error, NotFoundError) and not error.reason.startswith("FILE_"):
                raise
    special = sum(theirs for ours, theirs in _SPECIAL_MODES.items() if info.mode & ours)
    return {
        "size": info.size_bytes,
        "mode": info.mode & 0o777 | special | _MODE_OF_TYPE.get(info.type, 0),
        "mtime": info.modify_time.ToJsonString(),
        "linkTarget": target,
    }


async def _pack_link(info: pb.FileInfo, name: str) -> AsyncIterator[bytes]:
    """Yield an archive with a symbolic link. The cluster's archive would contain its target."""
    entry = Entry(name.encode(), Kind.SYMLINK, 0o777, info.user_id, info.group_id)
    entry.target = info.link_target.encode()
    yield encode(entry) + END


@route("GET", "/containers/{}/export")
async def export(engine: Engine, call: Call, name: str) -> None:
    """Send the root file system of a container. As in Docker, mounts are left out."""
    async with engine.container(name).files() as box:
        real_targets = [await box.real_path(each) for each in box.targets]
        mounts = tuple(os.fsencode(f"{each}/") for each in (MARK, *box.targets, *real_targets))

        def keep(entry: Entry) -> bool:
            path = posixpath.normpath(b"/" + entry.path)
            # Without the final slash, a directory that is a mount point stays.
            return not (path if entry.kind is Kind.DIRECTORY else path + b"/").startswith(mounts)

        await _send_archive(call, rewrite(box.read_archive("/", ""), keep), {})


async def _send_archive(call: Call, parts: AsyncIterator[bytes], headers: dict[str, str]) -> None:
    async for data in parts:
        if not call.has_begun:
            call.begin("application/x-tar", headers)
        await call.write(data)


@route("PUT", "/containers/{}/archive")
async def write_archive(engine: Engine, call: Call, name: str) -> None:
    """Write the files of an archive into a directory, with the owners that they have in it."""
    container = engine.container(name)
    path = _path_of(call)
    owner = container.settings.config["User"] if call.flag("copyUIDGID") else ""
    async with spooled(call.body()) as file:
        if path != "/" or not container.postpone(file, owner):
            async with container.files(writes=True) as box:
                info = await _stat(box, path, name, follows=True)
                if info.type != pb.FILE_TYPE_DIRECTORY:
                    raise DockerError(400, "extraction point is not a directory")
                await box.write_archive(file, info.path, owner)
                engine.warn(*await box.pull())
    container.emit_event("extract-to-dir")
    call.respond(200)
