"""Resolves the paths of a copy, on this machine or in a sandbox: its directory and its name."""

import os
import posixpath
from typing import Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.connection import Connection
from prism_client.aio.streams.archives import Run
from prism_client.errors import ClientError
from prism_contract.reasons import BY_SANDBOX
from prism_contract.rpc.status import RemoteError
from prism_formats.archive import links

#: Maximum number of symbolic links that are followed in one path, as in the kernel.
_LINKS_MAX: Final = 40


def resolve_local(path: str | os.PathLike[str]) -> str:
    """Return a path of this machine without symbolic links.

    Raises:
        ClientError: The path goes through a symbolic link that a sandbox has created.
    """
    try:
        return links.resolve(path)
    except OSError as error:
        reason = "UNSAFE_LINK" if isinstance(error, PermissionError) else ""
        raise ClientError(f"{path}: {error.strerror}", reason=reason) from None


def _mismatch(message: str) -> ClientError:
    """Return the error for a copy that would work if the sandbox had another type of file."""
    return ClientError(message, reason="COPY_MISMATCH")


def with_slashes(path: str) -> str:
    """Return a path of this machine with slashes, which Windows understands too."""
    return path.replace(os.sep, "/")


def name_of_copy(path: str) -> str:
    """Return the name that a copy gets in a directory; empty if only the contents are copied."""
    if path.endswith("/.") or path == ".":
        return ""
    name = path.rstrip("/").rpartition("/")[2]
    return "" if name in (".", "..") else name


class LocalDestination:
    """The destination of a copy on this machine.

    Args:
        path: The path that the user gave.
        name: The name of the copy in a directory; empty means that the contents go into the
            directory itself.

    Attributes:
        directory: The directory to write into.
        name: The name of the copy in that directory. Empty if only a directory's contents are
            copied.
    """

    def __init__(self, path: str, name: str) -> None:
        if not path:  # otherwise the sandbox would choose the names in the working directory
            raise ClientError("the destination is empty; use . for the working directory")
        path = with_slashes(path)
        real = resolve_local(path)
        self.directory = path
        self.name = name
        self._path = path
        self._is_directory = os.path.isdir(path)
        if self._is_directory:
            return
        # With a slash at its end, the path of a file would seem not to exist.
        path = path.removesuffix("/.").rstrip("/")
        if os.path.islink(path):
            # The user named the link, so its target is replaced and the link stays.
            path = real
        self.directory, self.name = os.path.split(path)
        self.directory = self.directory or "."

    def check(self, *, is_directory: bool) -> None:
        """Raise ClientError if a file or directory cannot be copied to this destination."""
        if self._is_directory:
            return
        target = os.path.join(self.directory, self.name)
        if is_directory and os.path.exists(target) and not os.path.isdir(target):
            raise _mismatch(f"{self._path} is a file, but the source is a directory")
        if not is_directory and self._path.endswith(("/", "/.")):
            raise _mismatch(f"{self._path}: no such directory")


class SandboxPaths:
    """Looks up paths in a sandbox, to find the destination of a copy."""

    def __init__(self, run: Run, connection: Connection, sandbox: str) -> None:
        self._run = run
        self._connection = connection
        self._sandbox = sandbox

    def find(self, path: str) -> pb.FileInfo | None:
        """Return the file at a path, or None. If the path is a link, return the link's target."""
        for followed in range(_LINKS_MAX + 1):
            try:
                request = pb.StatFileRequest(sandbox=self._sandbox, path=path)
                info: pb.FileInfo = self._run(
                    self._connection.call(lambda stubs: stubs.sandboxes.StatFile, request)
                )
            except UnicodeError:
                raise ClientError(
                    f"{self._sandbox}:{path}: the path is not UTF-8; copy to its parent directory"
                ) from None
            except RemoteError as error:
                if error.reason == "FILE_NOT_FOUND":
                    return None
                if followed and error.reason == "INVALID_ARGUMENT":
                    error.metadata |= BY_SANDBOX
                raise
            if info.type != pb.FILE_TYPE_SYMLINK:
                info.path = path  # errors show the path as the user wrote it
                return info
            # The server's path ends with the name of the link, also for `link/.`, `.` and `~`.
            path = posixpath.join(posixpath.dirname(info.path), info.link_target)
        raise _mismatch(f"{self._sandbox}:{path}: too many links")

    def destination(self, path: str, name: str, *, is_directory: bool) -> tuple[str, str]:
        """Return the directory that a copy goes into, and the name of the copy in it.

        Args:
            path: A directory to copy into, or the path of the copy.
            name: The name in a directory; empty means that the contents go into the directory
                itself.
            is_directory: Whether a directory is copied.
        """
        info = self.find(path)
        if info is not None and info.type == pb.FILE_TYPE_DIRECTORY:
            return info.path, name
        if info is not None and is_directory:
            raise _mismatch(f"{self._sandbox}:{path} is a file, but the source is a directory")
        if info is None and not is_directory and path.endswith(("/", "/.")):
            raise _mismatch(f"{self._sandbox}:{path}: no such directory")
        target = path if info is None else info.path
        parent, new_name = posixpath.split(target.removesuffix("/.").rstrip("/"))
        return parent or ".", new_name
