"""Creates many small files with one archive, because a call for each file takes far longer.

An archive follows no link, and replaces a file instead of keeping its owner, permissions and other
names. So it gets only the files that do not exist yet, and whose path has no link.
"""

import posixpath
import time
from collections.abc import Mapping
from typing import Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.operations import files
from prism_contract.errors import PrismError
from prism_daemon_base import loop_turns
from prism_formats.archive.entry import END, Entry, Kind, encode, padding
from prism_gateway.e2b.envd.call import SandboxCall
from prism_gateway.e2b.envd.owners import make_directories

#: For fewer files, single calls are faster than the list of a large directory.
_FILES_MIN: Final = 8
#: The lists of directories are forgotten when they have more entries than this together.
_KNOWN_MAX: Final = 20_000
#: The permissions of a new file, as in a single write.
_MODE: Final = 0o644


class NewFiles:
    """Creates files for one request.

    Args:
        call: The request, with its sandbox and user.
        attributes: The extended attributes of each file, by their names without "user.".
    """

    def __init__(self, call: SandboxCall, attributes: Mapping[str, str]) -> None:
        self._call = call
        self._attributes = {f"user.{key}".encode(): it.encode() for key, it in attributes.items()}
        #: The entries of directories by their names, from before this request's archives.
        self._lists: dict[str, dict[str, pb.FileInfo]] = {}
        self._known = 0

    async def create(self, contents: Mapping[str, bytes]) -> dict[str, pb.FileInfo | None]:
        """Create those files that an archive can create. `contents` has resolved paths.

        Returns:
            The paths that the caller must still write, in their order. Each has the description of
            its regular file, if that is known to exist.
        """
        if len(contents) < _FILES_MIN or any("\0" in path for path in contents):
            return dict.fromkeys(contents)
        try:
            return await self._create(contents)
        except PrismError as error:
            # Single writes succeed on a tmpfs, and their errors name the file.
            if not error.reason.startswith("FILE_") and error.reason != "TOO_MANY_FILES":
                raise
            return dict.fromkeys(contents)

    async def _create(self, contents: Mapping[str, bytes]) -> dict[str, pb.FileInfo | None]:
        top = posixpath.commonpath({posixpath.dirname(path) for path in contents})
        if top not in self._lists:
            await make_directories(self._call, top)
        others: dict[str, pb.FileInfo | None] = {}
        parts: list[bytes] = []
        now_ns = time.time_ns()
        for path, data in contents.items():
            await loop_turns.checkpoint()
            name = path[len(top) :].lstrip("/")
            found, is_last = await self._find(top, name.split("/"))
            if found is not None:
                others[path] = found if is_last and found.type == pb.FILE_TYPE_REGULAR else None
                continue
            entry = Entry(name.encode(), Kind.FILE, _MODE, modified_ns=now_ns, size=len(data))
            entry.attributes = self._attributes
            parts += encode(entry), data, padding(len(data))
        if parts:
            archive = b"".join([*parts, END])
            owner = self._call.user or "root"
            written = await files.extract(self._call.sandbox, archive, top, owner=owner)
            if written.failures or written.problems:
                return dict.fromkeys(contents)
        return others

    async def _find(self, directory: str, names: list[str]) -> tuple[pb.FileInfo | None, bool]:
        """Return what is in the way of a new file, and whether that has the file's whole path."""
        for name in names[:-1]:
            found = (await self._list(directory)).get(name)
            if found is None or found.type != pb.FILE_TYPE_DIRECTORY:
                return found, False
            directory = posixpath.join(directory, name)
        return (await self._list(directory)).get(names[-1]), True

    async def _list(self, directory: str) -> dict[str, pb.FileInfo]:
        if directory not in self._lists:
            if self._known > _KNOWN_MAX:
                self._lists.clear()
                self._known = 0
            entries = await files.list_directory(self._call.sandbox, directory)
            self._lists[directory] = {posixpath.basename(each.path): each for each in entries}
            self._known += len(entries) + 1
        return self._lists[directory]
