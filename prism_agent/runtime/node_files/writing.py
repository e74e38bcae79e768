"""Writes a file of a sandbox, which shows the new content only when it is complete.

All functions block, and run in the thread of `SandboxFiles`.
"""

import contextlib
import errno
import os
import stat
from collections.abc import Mapping
from typing import Final

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.guest.files.errors import translate_os_errors
from prism_agent.runtime.node_files.attributes import set_attributes
from prism_agent.runtime.node_files.tree import MODE_NEW, SandboxFiles
from prism_contract.limits import MIB
from prism_formats.archive.system import system
from prism_formats.checkpoints import StoppedError, checkpoint

#: Bytes that are copied before other threads of the project get a turn.
_COPY_BYTES: Final = 64 * MIB


class PendingFile:
    """A file that is being written. Its data appears at `path` when `finish` is called.

    `directory` is what `SandboxFiles.parent_of_file` takes as `known`.
    """

    def __init__(self, tree: SandboxFiles, path: str, directory: int | None = None) -> None:
        self._tree = tree
        self._path = path
        self._size = 0
        with translate_os_errors(path):
            self._directory, self._name = tree.parent_of_file(path, directory)
            self._descriptor = tree.create_temporary(self._directory)

    def write(self, data: bytes | memoryview) -> None:
        """Append data."""
        view = memoryview(data)
        with translate_os_errors(self._path):
            while view:
                view = view[system.write(self._descriptor, view) :]
        self._size += len(data)

    def finish(
        self, mode: int, modified_ns: int | None, attributes: Mapping[str, str]
    ) -> sandbox_pb2.FileInfo:
        """Like `complete`, but return the description of the file."""
        with translate_os_errors(self._path):
            file = self.complete(mode, modified_ns, attributes)
            return self._tree.info(self._tree.absolute(self._path), system.fstat(file))

    def complete(self, mode: int, modified_ns: int | None, attributes: Mapping[str, str]) -> int:
        """Give the file its final name, or copy its content into the existing file of that name.

        An existing file keeps its owner, permissions and links. It is replaced atomically if it has
        a single hard link, no ACL, and an owner that the new file can have. Otherwise the content
        is copied into it. Attributes that describe the old content are removed.

        Args:
            mode: Permissions; 0 means those of the existing file, or 0644.
            modified_ns: Modification time in nanoseconds since 1970; if None, keep the current one.
            attributes: Extended attributes, by their names without "user.".

        Returns:
            A descriptor of the file.

        Raises:
            OSError: The kernel has refused a step.
        """
        old = self._find_old()
        file = self._descriptor
        # First, so that a failure leaves the old content, and no mode forbids it.
        set_attributes(file, attributes)
        if is_copied := old is not None and not self._can_replace(*old):
            file = self._tree.open_old(self._path)
            _overwrite(self._descriptor, file, self._size)
            for name in _attributes_of(file):
                if name.startswith("user."):
                    _remove_attribute(file, name)
            set_attributes(file, attributes)
        elif not mode:
            mode = MODE_NEW if old is None else stat.S_IMODE(old[1].st_mode)
        if mode or not is_copied:
            system.fchmod(file, mode)
        if modified_ns is not None:
            system.utime(file, ns=(modified_ns, modified_ns))
        if not is_copied:
            self._tree.publish(file, self._directory, self._name)
        return file

    def _find_old(self) -> tuple[int, os.stat_result] | None:
        """Return a descriptor and the status of the existing file; None if there is none."""
        old = self._tree.find_entry(self._directory, self._name)
        return None if old is None else (old, system.fstat(old))

    def _can_replace(self, old: int, status: os.stat_result) -> bool:
        """Return whether the new file can replace an old one. If so, give it the same owner."""
        if not stat.S_ISREG(status.st_mode) or status.st_nlink > 1:
            return False
        names = _attributes_of(f"/proc/self/fd/{old}") + _attributes_of(self._descriptor)
        if any(not name.startswith("user.") for name in names):
            return False  # such as an ACL, which the new file can inherit from its directory
        new = system.fstat(self._descriptor)
        if (new.st_uid, new.st_gid) != (status.st_uid, status.st_gid):
            try:
                self._tree.rights.check_change(old)
                system.fchown(self._descriptor, status.st_uid, status.st_gid)
            except PermissionError:
                return False
        return True


def _overwrite(source: int, target: int, size: int) -> None:
    """Replace the content of `target` with the first `size` bytes of `source`."""
    old_size = system.fstat(target).st_size
    try:
        # Begin with the part that needs new space, so that a full disk leaves the old content.
        _copy(source, target, old_size, size)
    except OSError:
        system.ftruncate(target, old_size)
        raise
    system.ftruncate(target, size)
    _copy(source, target, 0, min(old_size, size))


def _copy(source: int, target: int, offset: int, end: int) -> None:
    """Copy a range of bytes, even if the call ends meanwhile: a partial copy would lose data."""
    system.lseek(target, offset, os.SEEK_SET)
    while offset < end:
        copied = system.sendfile(target, source, offset, min(end - offset, _COPY_BYTES))
        if not copied:
            # Without O_TMPFILE, the new file has a name, and code in the sandbox can shorten it.
            raise OSError(errno.EAGAIN, "the new file was changed while it was written")
        with contextlib.suppress(StoppedError):
            checkpoint()
        offset += copied


def _attributes_of(file: int | str) -> list[str]:
    """Return the names of the extended attributes of a file. Some file systems have none."""
    try:
        return system.listxattr(file)
    except OSError as error:
        if error.errno != errno.ENOTSUP:
            raise
        return []


def _remove_attribute(file: int, name: str) -> None:
    try:
        system.removexattr(file, name)
    except OSError as error:
        if error.errno != errno.ENODATA:  # code in the sandbox has just removed it
            raise
