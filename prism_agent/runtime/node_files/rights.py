"""Restricts the capabilities of a file call to the files of its sandbox.

The capabilities of root in a sandbox apply only to files whose user and group are mapped into the
sandbox. A thread cannot enter the sandbox's user namespace, so the capabilities of a file call
would apply to all files, including files of the node that are mounted with a device. This module
therefore enforces the kernel's rule itself.

Each directory of a path is checked, and not only its end: `closed/name/../../public` would
otherwise tell whether `name` exists.
"""

import contextlib
import errno
import os
import stat
from functools import cached_property
from typing import Final

from prism_agent import limits
from prism_agent.linux.open_inside import open_below, open_inside
from prism_agent.runtime.node_files.description import path_in_namespace, refuse_kernel_files
from prism_agent.runtime.node_files.ids import SandboxIds
from prism_agent.runtime.node_files.user import has_capabilities, without_capabilities
from prism_formats.archive.directories import path_of
from prism_formats.archive.system import system
from prism_formats.checkpoints import checkpoint

#: Maximum symbolic links in one path, as in the kernel.
_LINKS_MAX: Final = 40
#: Maximum components in one path, including its links. Each component takes some system calls.
_NAMES_MAX: Final = 4 * limits.PATH_PARTS_MAX
_COMPONENT_FLAGS: Final = os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC


def _error(code: int) -> OSError:
    return OSError(code, os.strerror(code))


class FilePermissions:
    """Finds files, and checks them before they are used. Runs in the thread of a file call.

    Args:
        root: Descriptor of the sandbox's root directory.
        ids: The ids of the sandbox's users.
    """

    def __init__(self, root: int, ids: SandboxIds) -> None:
        self._root = root
        self._ids = ids

    @cached_property
    def _root_path(self) -> str:
        return path_in_namespace(self._root)

    def refuse_kernel_files(self, descriptor: int, path: str = "") -> None:
        """Raise WrongStateError if a file is an interface of the kernel, or of the supervisor."""
        refuse_kernel_files(descriptor, self._root_path, path)

    def _is_foreign(self, status: os.stat_result) -> bool:
        """Return whether this thread has more privileges over a file than the sandbox has."""
        return not self._ids.owns(status) and has_capabilities()

    def with_sandbox_privileges(
        self, status: os.stat_result
    ) -> contextlib.AbstractContextManager[None]:
        """Return a context in which the thread has only the sandbox's privileges over a file."""
        return without_capabilities() if self._is_foreign(status) else contextlib.nullcontext()

    def check_read(self, descriptor: int) -> None:
        """Raise PermissionError if the sandbox may not read a file, or list a directory."""
        status = system.fstat(descriptor)
        self._check(descriptor, status, os.R_OK | (os.X_OK if stat.S_ISDIR(status.st_mode) else 0))

    def check_change(self, descriptor: int) -> None:
        """Raise PermissionError if a file or directory does not belong to the sandbox."""
        if self._is_foreign(system.fstat(descriptor)):
            raise _error(errno.EACCES)

    def _check(self, descriptor: int, status: os.stat_result, mode: int) -> None:
        # `access` ignores capabilities, because the real user of the thread is not root.
        if self._is_foreign(status) and not system.access(path_of(descriptor), mode):
            raise _error(errno.EACCES)

    def find(self, root: int, path: str, flags: int = 0) -> int:
        """Return an O_PATH descriptor for a path, as `open_inside` does.

        Args:
            root: Descriptor of the directory to use as the root.
            path: The path.
            flags: O_DIRECTORY, O_NOFOLLOW, both or none.
        """
        try:
            with without_capabilities():
                return open_inside(root, path, os.O_PATH | flags)
        except PermissionError:
            if not has_capabilities():
                raise
        return self._walk(root, path, flags)

    def _walk(self, root: int, path: str, flags: int) -> int:
        """Resolve a path one component at a time, and check each directory in it.

        The kernel gets neither `..` nor a link to follow, so no step leads out of the root.
        """
        # The descriptors from the root to the current file.
        stack = [system.dup(root)]
        names = path.split("/")[::-1]
        links = 0
        try:
            for _ in range(_NAMES_MAX):
                checkpoint()
                status = system.fstat(stack[-1])
                if (names or flags & os.O_DIRECTORY) and not stat.S_ISDIR(status.st_mode):
                    raise _error(errno.ENOTDIR)
                if not names:
                    return stack.pop()
                if not (name := names.pop()):
                    continue
                self._check(stack[-1], status, os.X_OK)
                if name == ".." and len(stack) > 1:
                    system.close(stack.pop())
                if name in (".", ".."):
                    continue
                stack.append(system.open(name, _COMPONENT_FLAGS, dir_fd=stack[-1]))
                self.refuse_kernel_files(stack[-1], path)
                is_followed = names or not flags & os.O_NOFOLLOW
                if is_followed and stat.S_ISLNK(system.fstat(stack[-1]).st_mode):
                    if (links := links + 1) > _LINKS_MAX:
                        raise _error(errno.ELOOP)
                    if not names:
                        _refuse_protected_link(stack[-2], name)
                    target = system.readlink("", dir_fd=stack[-1])
                    names += target.split("/")[::-1]
                    for _ in range(len(stack) - 1 if target.startswith("/") else 1):
                        system.close(stack.pop())
                if len(stack) > limits.PATH_PARTS_MAX + 1:
                    break
            raise _error(errno.ENAMETOOLONG)
        finally:
            for descriptor in stack:
                system.close(descriptor)


def _refuse_protected_link(directory: int, name: str) -> None:
    """Raise PermissionError if `fs.protected_symlinks` forbids following a link, as in /tmp."""
    try:
        system.close(open_below(directory, name, os.O_PATH))
    except OSError as error:
        if error.errno != errno.ELOOP:
            raise
