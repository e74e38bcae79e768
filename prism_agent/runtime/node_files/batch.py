"""Writes many small files in one call. It blocks, and runs in the thread of `SandboxFiles`."""

import contextlib
import os
import posixpath
import time
from collections.abc import Generator
from itertools import groupby
from pathlib import PurePosixPath
from typing import Final

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.guest.files.errors import translate_os_errors
from prism_agent.runtime.node_files.ids import SandboxIds
from prism_agent.runtime.node_files.tree import SandboxFiles
from prism_agent.runtime.node_files.writing import PendingFile
from prism_contract.errors import NotFoundError, PrismError
from prism_contract.numerals import is_integer
from prism_daemon_base.file_owners import is_sticky, may_write
from prism_formats.archive.directories import path_of
from prism_formats.archive.system import system
from prism_formats.checkpoints import checkpoint

#: A call begins no further file after this time. So it ends long before its deadline even in a slow
#: sandbox, and soon after its client has hung up.
_TIME_S: Final = 1.0
_DENIED: Final = "FILE_EACCES"


class FileBatch:
    """The files of one request, as `SandboxService.WriteFiles` describes it."""

    def __init__(
        self, tree: SandboxFiles, ids: SandboxIds, request: sandbox_pb2.WriteFilesRequest
    ) -> None:
        self._tree = tree
        self._user = request.user or "root"
        self._attributes = dict(request.attributes)
        top = tree.absolute(request.path).rstrip("/")
        #: Paths and contents. With a slash at its end, a path would seem to be in itself.
        self._files = [(f"{top}/{it.name}".rstrip("/") or "/", it.data) for it in request.files]
        self._until_s = time.monotonic() + _TIME_S
        #: The host's ids of the user, if root writes for it.
        self._owner: tuple[int, int] | None = None
        if request.as_root:
            user = tree.find_user(self._user)
            # For `chown`, which follows a single write, a number alone names no group.
            gid = -1 if is_integer(self._user) else ids.to_host_id(user.gid)
            self._owner = ids.to_host_id(user.uid), gid

    def write(self) -> sandbox_pb2.WriteFilesResponse:
        """Write the first files.

        Raises:
            PrismError: The first file cannot be written.
        """
        response = sandbox_pb2.WriteFilesResponse()
        try:
            with contextlib.closing(self._write_each()) as steps:
                for is_written in steps:
                    response.written += is_written
                    response.left_to_root += not is_written
                    if time.monotonic() > self._until_s:
                        break
        except PrismError:
            # The next call gets this error, so a call that fails has written no file.
            if not response.written and not response.left_to_root:
                raise
        return response

    def _write_each(self) -> Generator[bool, None, None]:
        """Yield True for each file that is written, and then False for each one left to root."""
        is_writing = True
        for parent, files in groupby(self._files, lambda file: posixpath.dirname(file[0])):
            if not is_writing and is_integer(self._user):
                return  # if root created the next directory too, it would get another group
            with translate_os_errors(parent), self._tree.closing_files():
                info = self._describe(parent, creates=is_writing)
                directory = None
                for path, data in files:
                    checkpoint()
                    if info is None or not self._may_write(path, info):
                        is_writing = False
                    elif not is_writing:
                        return
                    else:
                        with translate_os_errors(path):
                            if directory is None:
                                directory, _ = self._tree.parent_of_file(path)
                            self._write_file(path, directory, data)
                    yield is_writing

    def _describe(self, directory: str, *, creates: bool) -> sandbox_pb2.FileInfo | None:
        """Return the description of a directory; None if only root can reach or create it.

        Raises:
            NotFoundError: The user could create it, but `creates` is not set.
        """
        try:
            try:
                descriptor = self._tree.find(directory, os.O_DIRECTORY)
                return self._tree.info(directory, system.fstat(descriptor))
            except NotFoundError:
                if creates:
                    return self._tree.make_directory(directory, True, 0, self._owner)
                if self._may_create(directory):
                    raise
        except PrismError as error:
            if error.reason != _DENIED or self._owner is not None:
                raise
        return None

    def _may_create(self, directory: str) -> bool:
        """Return whether the user may create a missing directory with its parents."""
        for above in PurePosixPath(directory).parents:
            with contextlib.suppress(NotFoundError):
                return system.access(path_of(self._tree.find(str(above), os.O_DIRECTORY)), os.W_OK)
        return False

    def _may_write(self, path: str, directory: sandbox_pb2.FileInfo) -> bool:
        if self._owner is not None:
            return True
        old = None
        if is_sticky(directory):
            with contextlib.suppress(NotFoundError), self._tree.closing_files():
                old = self._tree.describe(path, False)
        return may_write(self._user, directory, old)

    def _write_file(self, path: str, directory: int, data: bytes) -> None:
        with self._tree.closing_files():
            pending = PendingFile(self._tree, path, directory)
            pending.write(data)
            file = pending.complete(0, None, self._attributes)
            if self._owner and self._tree.info(path, system.fstat(file)).owner != self._user:
                self._tree.change_owner(directory, posixpath.basename(path), self._owner)
