"""Calls for files and directories.

As in E2B, they have the permissions of root, and new files belong to the user. A client may name
root as the user anyway.
"""

import posixpath
import stat
from collections.abc import AsyncGenerator, Mapping
from contextlib import suppress
from typing import Any, Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.models import FileEvent, to_datetime
from prism_client.aio.operations import files
from prism_contract.errors import (
    AlreadyExistsError,
    InvalidArgumentError,
    NotFoundError,
    SandboxRestoredError,
    WrongStateError,
)
from prism_contract.limits import MIB
from prism_daemon_base import loop_turns
from prism_gateway.e2b.envd.call import SandboxCall
from prism_gateway.e2b.envd.connect import with_keepalive
from prism_gateway.e2b.envd.owners import make_directories
from prism_gateway.e2b.fields import format_time, get_flag, get_text
from prism_gateway.e2b.file_streams import ignore_missing_file

#: Metadata of a file are its extended attributes `user.e2b.KEY`.
METADATA: Final = "e2b."
_Message = Mapping[str, Any]
#: Maximum number of entries in a recursive listing. A single directory has the same limit.
_ENTRIES_MAX: Final = 100_000
#: Limit for the total size of their descriptions. Each entry can have 64 KiB of attributes.
_ENTRIES_BYTES_MAX: Final = 16 * MIB
#: A chain of symbolic links is followed this far, like MAXSYMLINKS in Linux. That ends loops.
_LINKS_MAX: Final = 40
_TYPES: Final = {
    pb.FILE_TYPE_REGULAR: "FILE_TYPE_FILE",
    pb.FILE_TYPE_DIRECTORY: "FILE_TYPE_DIRECTORY",
    pb.FILE_TYPE_SYMLINK: "FILE_TYPE_SYMLINK",
}
_EVENTS: Final = {
    "created": "EVENT_TYPE_CREATE",
    "modified": "EVENT_TYPE_WRITE",
    "removed": "EVENT_TYPE_REMOVE",
}
_KINDS: Final = {
    pb.FILE_TYPE_REGULAR: stat.S_IFREG,
    pb.FILE_TYPE_DIRECTORY: stat.S_IFDIR,
    pb.FILE_TYPE_SYMLINK: stat.S_IFLNK,
}


async def get(call: SandboxCall, request: _Message) -> _Message:
    """Describe a file."""
    path = await call.resolve(get_text(request, "path"))
    return {"entry": await _describe(call, await _stat(call, path))}


async def list_directory(call: SandboxCall, request: _Message) -> _Message:
    """List a directory, and the directories in it down to a depth."""
    path = await call.resolve(get_text(request, "path"))
    depth = request.get("depth") or 1
    if isinstance(depth, bool) or not isinstance(depth, int) or depth < 1:
        raise InvalidArgumentError("depth: must be at least 1", field="depth")
    entries: list[pb.FileInfo] = []
    size = 0
    #: A stack of the remaining entries, each with the number of levels to list below it.
    stack = [(each, depth - 1) for each in reversed(await _list(call, path))]
    while stack:
        entry, levels_left = stack.pop()
        entries.append(entry)
        size += entry.ByteSize()
        if len(entries) + len(stack) > _ENTRIES_MAX or size > _ENTRIES_BYTES_MAX:
            raise WrongStateError(
                f"{path} has too many entries ({_ENTRIES_MAX} with {_ENTRIES_BYTES_MAX} bytes at "
                "most); use a lower depth"
            )
        if levels_left and entry.type == pb.FILE_TYPE_DIRECTORY:
            with ignore_missing_file():
                children = await _list(call, entry.path)
                stack += [(each, levels_left - 1) for each in reversed(children)]
    described = []
    for entry in entries:
        described.append(await _describe(call, entry))
        await loop_turns.checkpoint()
    return {"entries": described}


async def _list(call: SandboxCall, path: str) -> list[pb.FileInfo]:
    return await files.list_directory(
        call.sandbox, path, with_attributes=True, bytes_max=_ENTRIES_BYTES_MAX
    )


async def make_directory(call: SandboxCall, request: _Message) -> _Message:
    """Create a directory with its parents.

    Raises:
        AlreadyExistsError: The directory already exists.
    """
    path = await call.resolve(get_text(request, "path"))
    with suppress(NotFoundError):
        if (await _follow_links(call, await _stat(call, path))).type != pb.FILE_TYPE_DIRECTORY:
            raise InvalidArgumentError(f"{path} exists, and is not a directory", field="path")
        raise AlreadyExistsError(f"{path} exists already")
    return {"entry": await _describe(call, await make_directories(call, path))}


async def move(call: SandboxCall, request: _Message) -> _Message:
    """Rename a file or a directory."""
    source = await call.resolve(get_text(request, "source"))
    target = await call.resolve(get_text(request, "destination"))
    await make_directories(call, posixpath.dirname(target))
    moved = await files.move(call.sandbox, source, target)
    return {"entry": await _describe(call, await _stat(call, moved.path))}


async def remove(call: SandboxCall, request: _Message) -> _Message:
    """Remove a file, or a directory with everything in it. A missing path is not an error."""
    path = await call.resolve(get_text(request, "path"))
    with ignore_missing_file():
        await files.remove(call.sandbox, path, recursive=True)
    return {}


async def watch(call: SandboxCall, request: _Message) -> AsyncGenerator[_Message, None]:
    """Stream the changes in a directory."""
    path = await call.resolve(get_text(request, "path"))
    wants_entry = get_flag(request, "includeEntry")
    recursive = bool(get_flag(request, "recursive"))
    stream = await files.open_watch(call.sandbox, path, recursive=recursive)
    try:
        yield {"start": {}}
        async for received in with_keepalive(stream.receive):
            if received is None:
                yield {"keepalive": {}}
                continue
            (events,) = received
            if events is None:  # the directory was removed
                return
            for event in events:
                entry: _Message = {}
                if wants_entry and (info := await _find(call, event.path)):
                    entry = {"entry": await _describe(call, info)}
                for name, kind in _translate(event, path):
                    has_entry = entry and posixpath.join(path, name) == event.path
                    yield {
                        "filesystem": {"name": name, "type": kind, **(entry if has_entry else {})}
                    }
    finally:
        await stream.close()


def _translate(event: FileEvent, directory: str) -> list[tuple[str, str]]:
    """Return the names and types of E2B's events for a change."""
    name = posixpath.relpath(event.path, directory)
    if event.type == "overflow":  # E2B has no type for lost events
        return [(".", "EVENT_TYPE_WRITE")]
    if event.type == "moved":
        old_name = posixpath.relpath(event.old_path, directory)
        return [(old_name, "EVENT_TYPE_RENAME"), (name, "EVENT_TYPE_CREATE")]
    if event.type == "created" and not event.is_directory:
        # A file that was written through the API appears in one step, with its owner and contents.
        # E2B reports the steps.
        return [(name, f"EVENT_TYPE_{step}") for step in ("CREATE", "CHMOD", "WRITE")]
    kind = _EVENTS.get(event.type)
    return [] if kind is None else [(name, kind)]


# ── Descriptions ─────────────────────────────────────────────────────────────────────────────────


async def _stat(call: SandboxCall, path: str) -> pb.FileInfo:
    return await files.stat(call.sandbox, path, with_attributes=True)


async def _find(call: SandboxCall, path: str) -> pb.FileInfo | None:
    """Like `_stat`, but return None if the path leads to no file."""
    try:
        return await _stat(call, path)
    except SandboxRestoredError:
        raise
    except (NotFoundError, WrongStateError, InvalidArgumentError):
        return None


async def _describe(call: SandboxCall, info: pb.FileInfo) -> dict[str, Any]:
    """Return the description of a file. For a link it has the type and the path of the target."""
    path = info.path
    kind = info.type
    mode = info.mode
    entry: dict[str, Any] = {
        "name": path.rpartition("/")[2],
        "type": _TYPES.get(kind, "FILE_TYPE_UNSPECIFIED"),
        "path": path,
        "size": str(info.size_bytes),
        "mode": mode,
        "permissions": stat.filemode(mode | _KINDS.get(kind, 0)),
        "owner": info.owner,
        "group": info.group,
        "modifiedTime": format_time(to_datetime(info.modify_time)),
    }
    if info.attributes and (metadata := read_metadata(info.attributes)):
        entry["metadata"] = metadata
    if kind == pb.FILE_TYPE_SYMLINK:
        target = await _follow_links(call, info)
        entry.update(isSymlink=True, symlinkTarget=posixpath.normpath(target.path))
        entry["type"] = _TYPES.get(target.type, "FILE_TYPE_UNSPECIFIED")
    return entry


async def _follow_links(call: SandboxCall, info: pb.FileInfo) -> pb.FileInfo:
    """Return the file that a link leads to, or the last link if that is broken."""
    for _ in range(_LINKS_MAX):
        if info.type != pb.FILE_TYPE_SYMLINK:
            break
        # Only the node can resolve "..", because the directory may be a link too.
        target = posixpath.join(posixpath.dirname(info.path), info.link_target)
        if (found := await _find(call, target)) is None:
            return pb.FileInfo(path=target, type=pb.FILE_TYPE_SYMLINK)
        info = found
    return info


def read_metadata(attributes: Mapping[str, str]) -> dict[str, str]:
    """Return the metadata that the extended attributes of a file contain."""
    return {
        name.removeprefix(METADATA): value
        for name, value in attributes.items()
        if name.startswith(METADATA)
    }
