"""The changed files of a container: `docker diff`."""

import posixpath
from typing import Final

from prism.snapshot.v1 import files_pb2 as pb

from prism_cli.docker.engine import Engine, route
from prism_cli.docker.http import Call
from prism_client.aio.binds import MARK
from prism_client.aio.operations.snapshot_files import list_changes

#: Docker's `Kind` of a path that was changed.
_MODIFIED: Final = 0
#: The same for a new path.
_ADDED: Final = 1
#: The same for a path that is gone.
_DELETED: Final = 2
_KINDS: Final = {pb.CHANGE_TYPE_ADDED: _ADDED, pb.CHANGE_TYPE_REMOVED: _DELETED}


@route("GET", "/containers/{}/changes")
async def changes(engine: Engine, call: Call, name: str) -> None:
    """List the changes in the root file system, which has no mounts.

    As in Docker, each parent directory of a change counts as modified, and the contents of a
    deleted directory are not listed.
    """
    async with engine.container(name).files() as box:
        file_changes = await list_changes(
            box.connection, pb.ListChangesRequest(sandbox=box.sandbox.id)
        )
    excluded = tuple(f"{each}/" for each in (MARK, *box.targets))
    kinds = dict[str, int]()
    for change in file_changes.changes:
        parent = posixpath.dirname(change.path)
        if change.path == "/" or f"{change.path}/".startswith(excluded):
            continue
        kinds[change.path] = _KINDS.get(change.type, _MODIFIED)
        while parent != "/" and parent not in kinds:
            kinds[parent] = _MODIFIED
            parent = posixpath.dirname(parent)
    listed = [
        {"Path": path, "Kind": kind}
        for path, kind in sorted(kinds.items())
        if kinds.get(posixpath.dirname(path)) != _DELETED
    ]
    call.respond(200, listed)
