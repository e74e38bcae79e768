"""Puts files into the sandbox of a stage."""

import posixpath
from collections.abc import Awaitable, Callable, Generator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.building.context import (
    LINKS_MAX,
    MATCHES_MAX,
    Context,
    Source,
    path_with_parents,
    split_source,
)
from prism_client.aio.building.packing import HIDDEN, OWN, Owner, pack, pack_directories, rewrite
from prism_client.aio.building.patterns import Patterns, match_names
from prism_client.aio.connection import Connection
from prism_client.aio.copying import run_copy
from prism_client.aio.sandbox import AsyncSandbox
from prism_client.aio.streams.archives import Runner, receive
from prism_client.errors import ClientError
from prism_contract.errors import NotFoundError, PrismError
from prism_contract.names import shorten
from prism_contract.numerals import is_integer, parse_integer
from prism_contract.reasons import has_trait
from prism_contract.threads import run_in_thread
from prism_formats.archive.parts import Part
from prism_formats.dockerfile.parser import Instruction

#: Returns the sandbox with the files of another stage, or of an image.
FindSource = Callable[[str], Awaitable[AsyncSandbox]]
#: Every sandbox has this directory. If the image lacks it, the node creates it with the following
#: mode and modification time.
_WORKSPACE: Final = "/workspace"
_WORKSPACE_OF_NODE: Final = (0o1777, 0)


class StageFiles:
    """Puts files into the sandbox of a stage.

    Args:
        context: The files of the build.
        find_source: Finds the files for `--from`.
    """

    def __init__(
        self,
        connection: Connection,
        sandbox: AsyncSandbox,
        context: Context,
        find_source: FindSource,
    ) -> None:
        self.sandbox = sandbox
        self.context = context
        self._connection = connection
        self._find_source = find_source
        #: Whether the base images have no /workspace.
        self.lacks_workspace = False

    async def hide_workspace(self) -> None:
        """Remove /workspace from a new sandbox if the node has added it. Docker has none."""
        with suppress(PrismError):
            info = await self.sandbox.files.stat(_WORKSPACE)
            if (info.mode, info.modify_time.timestamp()) == _WORKSPACE_OF_NODE:
                await self.sandbox.files.remove(_WORKSPACE)
                self.lacks_workspace = True

    async def find_excluded(self) -> list[str]:
        """Return the paths whose changes must be left out of the new image."""
        is_hidden = self.lacks_workspace and not await self.sandbox.files.exists(_WORKSPACE)
        return [HIDDEN, _WORKSPACE] if is_hidden else [HIDDEN]

    async def copy_to(
        self,
        step: Instruction,
        sources: Sequence[str],
        target: str,
        owner: Owner,
        other: str,
        *,
        is_owned: bool = True,
        exclude: Patterns | None = None,
        parents: bool = False,
    ) -> None:
        """Copy files of the build, or of another stage or image, into the sandbox.

        Args:
            step: The instruction.
            sources: The paths, with wildcards.
            target: Absolute path. If it ends with a slash, files go into this directory.
            owner: The new owner and permissions.
            other: Name of the source stage or image. If empty, the source is the build context.
            is_owned: Whether `owner` also applies to files that are copied from a stage.
            exclude: Patterns of files that are not copied.
            parents: Whether the files keep their directories.
        """
        if not other:
            for source in sources:
                place = target
                for each, path in self.context.find_paths(source, any_depth=parents):
                    if parents:
                        place = posixpath.join(target, path_with_parents(source, path))
                    await self.send_source(each, place, owner, exclude)
            return
        sandbox = await self._find_source(other)
        run = Runner()
        for source in sources:
            paths = await _find_in(sandbox, source)
            if paths is None:
                raise step.error(f"{source} is not in {other}")
            for found_path in paths:
                place = target
                name = ""
                if parents:
                    place = posixpath.join(target, path_with_parents(source, found_path))
                if (await resolve(sandbox, found_path)).type == "directory":
                    directory = await self.make_directories(place, Owner(*owner[:2]))
                elif exclude and exclude.match(posixpath.basename(found_path)):
                    continue
                else:
                    directory, name = await self.place(place, owner)
                    name = name or posixpath.basename(found_path)
                request = pb.ReadArchiveRequest(
                    sandbox=sandbox.id,
                    path=found_path.encode(),
                    name=name.encode(),
                    with_privileges=True,
                )

                def read(
                    request: pb.ReadArchiveRequest = request, found: str = found_path
                ) -> Generator[Part, None, None]:
                    parts = receive(run, self._connection, request)
                    yield from rewrite(
                        parts,
                        owner if is_owned else None,
                        owner.mode,
                        is_root=found == "/",
                        # The name of a single file in the archive is its new name.
                        exclude=None if request.name else exclude,
                    )

                await self.upload(directory, read, run)

    async def send_source(
        self, source: Source, target: str, owner: Owner, exclude: Patterns | None = None
    ) -> None:
        """Copy a file, or the contents of a directory, from the build context."""
        if await run_in_thread(is_folder, source):
            directory = await self.make_directories(target, Owner(*owner[:2]))
            await self.send(directory, [Source("", source.content)], owner, exclude)
        elif not (exclude and exclude.match(source.name)):
            directory, name = await self.place(target, owner)
            await self.send(directory, [Source(name or source.name, source.content)], owner)

    async def place(self, target: str, owner: Owner) -> tuple[str, str]:
        """Return a file's destination directory and new name, which is empty if unchanged."""
        resolved = await resolve(self.sandbox, target)
        directory, name = posixpath.split(resolved.path)
        if target.endswith("/") or resolved.type == "directory":
            directory = resolved.path
            name = ""
        return await self.make_directories(directory, Owner(*owner[:2])), name

    async def send(
        self,
        directory: str,
        sources: Sequence[Source],
        owner: Owner,
        exclude: Patterns | None = None,
    ) -> None:
        """Write files of the build into a directory."""

        def read() -> Generator[Part, None, None]:
            found = (each for source in sources for each in self.context.walk(source, exclude))
            return pack(found, owner)

        await self.upload(directory, read)

    async def upload(
        self,
        directory: str,
        open_parts: Callable[[], Generator[Part, None, None]],
        runner: Runner | None = None,
    ) -> None:
        """Unpack an archive into a directory. A retry calls `open_parts` again."""
        result = await run_copy(
            self._connection,
            lambda it: it.upload_parts(open_parts, self.sandbox.id, directory),
            keep_owners=True,
            runner=runner,
        )
        for path, error in result.failures:
            raise ClientError(f"{path}: {error.message}")

    async def make_directories(self, path: str, owner: Owner) -> str:
        """Create a directory and its missing parents for an owner; return its real path."""
        resolved = await resolve(self.sandbox, path)
        if resolved.type not in ("", "directory"):
            raise ClientError(f"{path} is not a directory")
        if not resolved.type:
            missing = posixpath.relpath(resolved.path, resolved.existing)
            await self.upload(resolved.existing, lambda: pack_directories(missing, owner))
        return resolved.path

    async def find_owner(self, text: str, say: Callable[[str], None]) -> Owner:
        """Return the ids for USER[:GROUP]. As in Docker, an unknown name stands for root."""

        async def look_up(path: str, name: str) -> list[int]:
            """Look up a user or group name. Return its id and, for a user, the group id."""
            if is_integer(name):
                return [parse_integer(name)] * 2
            with suppress(NotFoundError):
                for line in (await self.sandbox.files.read(path)).splitlines():
                    fields = [*line.split(":"), "", "", ""]
                    if name and fields[0] == name:
                        return [
                            parse_integer(each) if is_integer(each) else 0 for each in fields[2:4]
                        ]
            if name not in ("", "root"):
                say(f"Warning: {shorten(name)} is not in {path}, so the files belong to root\n")
            return [0, 0]

        user, has_group, group = text.partition(":")
        uid, gid = await look_up("/etc/passwd", user)
        return Owner(uid, (await look_up("/etc/group", group))[0] if has_group else gid)


def is_folder(source: Source) -> bool:
    """Return whether a source on this machine is a directory."""
    return isinstance(source.content, Path) and source.content.is_dir()


class Resolved(NamedTuple):
    """The result of resolving a path in a sandbox.

    Attributes:
        path: The path without links.
        type: The file type, such as "directory" or "file". Empty if the path does not exist.
        existing: The longest prefix of the path that exists.
    """

    path: str
    type: str
    existing: str


async def resolve(sandbox: AsyncSandbox, path: str) -> Resolved:
    """Follow the links in a path, also those whose target does not exist yet."""
    current = "/"
    kind = "directory"
    links = 0
    names = [name for name in reversed(path.split("/")) if name]
    while names:
        following = posixpath.normpath(posixpath.join(current, names.pop()))
        try:
            info = await sandbox.files.stat(following)
        except PrismError as error:
            if not has_trait(error.reason, "no_file"):
                raise
            return Resolved(
                posixpath.normpath(posixpath.join(following, *names[::-1])), "", current
            )
        if info.type != "symlink":
            current = following
            kind = info.type
        elif (links := links + 1) > LINKS_MAX:
            raise ClientError(f"{shorten(path)} has more than {LINKS_MAX} links")
        else:
            current = "/" if info.link_target.startswith("/") else current
            names += [name for name in reversed(info.link_target.split("/")) if name]
    return Resolved(current, kind, current)


async def _find_in(sandbox: AsyncSandbox, pattern: str) -> list[str] | None:
    """Return the paths that match a source; None if the part before its wildcards is missing."""
    before, parts = split_source(pattern)
    start = await resolve(sandbox, before)
    if not start.type:
        return None
    types_by_path = {f"/{before}": start.type}
    for part in parts:
        directories = [path for path in types_by_path if types_by_path[path] == "directory"]
        types_by_path = {}
        for directory in directories:
            types = {each.name: each.type for each in await sandbox.files.list(directory)}
            for name in match_names(sorted(types), part):
                if (path := posixpath.join(directory, name)) not in OWN:
                    types_by_path[path] = types[name]
            if len(types_by_path) > MATCHES_MAX:
                raise ClientError(f"{shorten(pattern)} matches more than {MATCHES_MAX} files")
    return list(types_by_path)
