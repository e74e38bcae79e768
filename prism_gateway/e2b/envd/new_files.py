"""Creates many small files with one archive, because a call for each file takes far longer.

An archive follows no link, and replaces a file instead of keeping its owner, permissions and other
names. So it gets only the files that do not exist yet, and only if the order of the writes cannot
change the result.
"""

import posixpath
import stat
import time
from collections.abc import Mapping
from typing import Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.operations import files
from prism_contract.errors import PrismError
from prism_contract.limits import MIB
from prism_daemon_base import loop_turns
from prism_formats.archive.entry import END, Entry, Kind, encode, padding
from prism_gateway.e2b.envd.call import SandboxCall
from prism_gateway.e2b.envd.owners import make_directories

#: For fewer files, single calls are faster than the list of a large directory.
_FILES_MIN: Final = 8
#: Limit for the lists of directories that a request keeps. The sandbox chooses their size.
_LISTS_BYTES_MAX: Final = 4 * MIB
#: A longer path may be beyond the limits of the file calls, which an archive does not have.
_PATH_BYTES_MAX: Final = 512
#: The permissions of a new file, as in a single write.
_MODE: Final = 0o644


class _NeedsSingleWritesError(Exception):
    """An archive might give another result than a write for each file."""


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
        self._lists_bytes = 0

    async def create(self, contents: Mapping[str, bytes]) -> dict[str, pb.FileInfo | None]:
        """Create those files that an archive can create. `contents` has resolved paths.

        Returns:
            The paths that the caller must still write, in their order. Each has the description of
            its regular file, if that is known to exist.
        """
        if len(contents) < _FILES_MIN:
            return dict.fromkeys(contents)
        if self._lists_bytes > _LISTS_BYTES_MAX // 2:
            self._lists.clear()
            self._lists_bytes = 0
        try:
            return await self._create(contents)
        except _NeedsSingleWritesError:
            pass
        except PrismError as error:
            # Single writes succeed on a tmpfs, and their errors name the file.
            if not error.reason.startswith("FILE_") and error.reason != "TOO_MANY_FILES":
                raise
        return dict.fromkeys(contents)

    async def _create(self, contents: Mapping[str, bytes]) -> dict[str, pb.FileInfo | None]:
        if any("\0" in path or len(path.encode()) > _PATH_BYTES_MAX for path in contents):
            raise _NeedsSingleWritesError
        top = posixpath.commonpath({posixpath.dirname(path) for path in contents})
        _check_directory(await make_directories(self._call, top))
        existing: dict[str, pb.FileInfo | None] = {}
        parts: list[bytes] = []
        now_ns = time.time_ns()
        for path, data in contents.items():
            await loop_turns.checkpoint()
            name = path[len(top) :].lstrip("/")
            if (found := await self._find(top, name.split("/"))) is not None:
                existing[path] = found
                continue
            entry = Entry(name.encode(), Kind.FILE, _MODE, modified_ns=now_ns, size=len(data))
            entry.attributes = self._attributes
            parts += encode(entry), data, padding(len(data))
        if parts:
            archive = b"".join([*parts, END])
            owner = self._call.user or "root"
            written = await files.extract(self._call.sandbox, archive, top, owner=owner)
            if written.failures or written.problems:
                raise _NeedsSingleWritesError
        return existing

    async def _find(self, directory: str, names: list[str]) -> pb.FileInfo | None:
        """Return the regular file at a path below a directory; None if the path is free."""
        for name in names[:-1]:
            if (found := (await self._list(directory)).get(name)) is None:
                return None
            _check_directory(found)
            directory = posixpath.join(directory, name)
        found = (await self._list(directory)).get(names[-1])
        if found is not None and found.type != pb.FILE_TYPE_REGULAR:
            raise _NeedsSingleWritesError
        return found

    async def _list(self, directory: str) -> dict[str, pb.FileInfo]:
        if directory not in self._lists:
            left_bytes = _LISTS_BYTES_MAX - self._lists_bytes
            found = await files.list_directory(self._call.sandbox, directory, bytes_max=left_bytes)
            self._lists[directory] = {posixpath.basename(each.path): each for each in found}
            self._lists_bytes += len(directory) + sum(each.ByteSize() for each in found)
        return self._lists[directory]


def _check_directory(info: pb.FileInfo) -> None:
    """Check that this is no link, and no directory that passes its group on to new files."""
    if info.type != pb.FILE_TYPE_DIRECTORY or info.mode & stat.S_ISGID:
        raise _NeedsSingleWritesError
