"""Follows the symbolic links of a task and of a submission.

The links of the task come from its snapshot, one name at a time. So a model has no influence on
where an allowed path leads, and no node follows a link of the model.

A link of the model must stay in the allowed paths, or end at a program of the task, as in a virtual
environment. Any other link refuses the submission: a grader without it could give another reward,
and a harness could copy the expected answers over its target.
"""

import posixpath
from collections.abc import Awaitable, Callable, Mapping, Sequence
from itertools import dropwhile
from typing import Final, NamedTuple

from prism.sandbox.v1 import sandbox_pb2
from prism.snapshot.v1 import files_pb2 as pb

from prism_client.aio.connection import Connection
from prism_client.aio.snapshot_files import AsyncSnapshotFiles
from prism_client.errors import ClientError
from prism_contract.errors import InvalidArgumentError, PrismError

#: As in Linux.
_LINKS_MAX: Final = 40
#: A model chooses the targets of its links. These limit the calls and the time that they cost.
_CALLS_MAX: Final = 1000
_NAMES_MAX: Final = 200_000
_LINK: Final = sandbox_pb2.FILE_TYPE_SYMLINK
_DIRECTORY: Final = sandbox_pb2.FILE_TYPE_DIRECTORY

#: Returns the target of a path whose parent has no links in it; empty if it is no link.
ReadLink = Callable[[str], Awaitable[str]]


class SubmissionError(ClientError):
    """The changes of a model cannot be graded. The model has caused this, not the cluster."""

    reason = "SUBMISSION_REFUSED"


class SubmittedLink(NamedTuple):
    """A symbolic link of a submission.

    Attributes:
        path: Where the link is.
        target: Its text.
        route: The further links through which it leads, and then the path at which it ends.
    """

    path: str
    target: str
    route: tuple[str, ...]


class TaskLinks:
    """Reads the links of a task's snapshot."""

    def __init__(self, connection: Connection, snapshot: str) -> None:
        self._files = AsyncSnapshotFiles(connection, snapshot)
        self._targets: dict[str, str] = {}
        self._directories = {"/"}
        #: The executable regular files that `read` has seen.
        self.programs: set[str] = set()
        self._calls = 0

    async def read(self, path: str) -> str:
        """Return the target of a path; empty if the task has no link there."""
        current = "/"
        for name in path[1:].split("/"):
            if current not in self._directories:
                return ""
            current = posixpath.join(current, name)
            if current not in self._targets:
                await self._look_up(current)
        return self._targets[path]

    async def _look_up(self, path: str) -> None:
        self._calls += 1
        if self._calls > _CALLS_MAX:
            raise SubmissionError(f"the links lead through more than {_CALLS_MAX} paths")
        self._targets[path] = ""
        try:
            info = await self._files.stat(path)
        except PrismError as error:
            if error.origin != "sandbox" or error.cause:
                raise
            return  # such as a missing file
        self._targets[path] = info.link_target
        if info.type == "directory":
            self._directories.add(path)
        elif info.type == "file" and info.mode & 0o111:
            self.programs.add(path)

    def with_changes(self, listed: pb.ListChangesResponse) -> ReadLink:
        """Return a `read` that makes no call for paths whose type the changes already show."""
        if listed.is_truncated:
            return self.read
        was_link = {
            it.path: it.type != pb.CHANGE_TYPE_ADDED and (it.replaced_type or it.file_type) == _LINK
            for it in listed.changes
            if not it.raw_path
        }
        # A directory with changes in it is listed itself if it has replaced something.
        for path in [*was_link]:
            while (path := path.rpartition("/")[0]) and path not in was_link:
                was_link[path] = False

        async def read(path: str) -> str:
            return await self.read(path) if was_link.get(path, True) else ""

        return read


async def _follow(directory: str, path: str, read: ReadLink) -> list[str] | None:
    """Return the links through which a path leads, and then its end. None if it is a loop."""
    route: list[str] = []
    current = "/" if path.startswith("/") else directory
    names = path.split("/")[::-1]
    while names:
        name = names.pop()
        if name == "..":
            current = posixpath.dirname(current)
        elif name not in ("", "."):
            following = posixpath.join(current, name)
            if not (target := await read(following)):
                current = following
                continue
            route.append(following)
            if len(route) > _LINKS_MAX:
                return None
            current = "/" if target.startswith("/") else current
            names += target.split("/")[::-1]
    return [*route, current]


async def real_paths(field: str, path: str, read: ReadLink) -> set[str]:
    """Return a path as it is, with the links above it followed, and with all links followed."""
    above = await _follow("/", posixpath.dirname(path), read)
    whole = await _follow("/", path, read)
    if above is None or whole is None:
        raise InvalidArgumentError(f"{field}: {path} is a loop of links in the task", field=field)
    return {path, posixpath.join(above[-1], posixpath.basename(path)), whole[-1]}


async def choose_links(
    targets: Mapping[str, str],
    accepted: Sequence[pb.Change],
    task: TaskLinks,
    may_pass: Callable[[str], bool],
    is_excluded: Callable[[str], bool],
) -> list[SubmittedLink]:
    """Return the links of a model that lead only to and through paths that it may change.

    A link may also lead to a program of the task, as those of a virtual environment do.
    They are followed in the files that the grader will have, because a model can fake its own.

    Args:
        targets: The targets of the new and changed links, by their paths.
        accepted: All other changes that a grader gets.
        task: The links of the task.
        may_pass: Returns whether a link may lead to a path.
        is_excluded: Returns whether the caller has excluded a path.
    """
    overwritten = {
        it.path
        for it in accepted
        if it.type == pb.CHANGE_TYPE_REMOVED or it.replaced_type or it.file_type != _DIRECTORY
    }
    names = 0

    async def read(path: str) -> str:
        nonlocal names
        names += path.count("/")
        if names > _NAMES_MAX:
            raise SubmissionError("the links are too many or too long; exclude their directory")
        if path in targets:
            return targets[path]
        return "" if path in overwritten else await task.read(path)

    links = []
    for path, target in targets.items():
        if ".." in dropwhile(lambda it: it in (".", ".."), target.split("/")):
            continue  # it would depend on the type of a file, which a model can fake
        route = await _follow(posixpath.dirname(path), target, read)
        if route is None:
            continue
        is_program = route[-1] in task.programs and not any(map(is_excluded, route))
        if is_program or all(map(may_pass, route)):
            links.append(SubmittedLink(path, target, tuple(route)))
    # A route has all the links of the links in it, so one pass is enough.
    dropped = targets.keys() - {it.path for it in links}
    return [it for it in links if dropped.isdisjoint(it.route)]
