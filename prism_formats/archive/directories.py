"""Walks between the directories of a tree whose content may be hostile and may change meanwhile."""

import contextlib
import os
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, TypeAlias

from prism_contract.names import shorten
from prism_formats.archive.problems import MovedError
from prism_formats.archive.system import system

#: Maximum number of descriptors that one walk keeps open. The tree can be deeper than this.
_OPEN_MAX: Final = 16
_FLAGS: Final = os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC

#: Takes the descriptor and the status of a file or directory, and raises an error if it must not be
#: used.
Check: TypeAlias = Callable[[int, os.stat_result], None]


def no_check(_descriptor: int, _status: os.stat_result) -> None:
    """Allow all files."""


@dataclass(slots=True)
class _Level:
    device: int
    inode: int
    #: -1 if the descriptor is temporarily closed.
    descriptor: int


class DirectoryWalk:
    """A position in a tree. Each step uses a single name, and follows no link.

    Args:
        root: Descriptor of the root of the tree. The caller closes it.
        flags: How directories are opened: O_RDONLY to list them, O_PATH to create files in them.
        check: Called for each directory below the root, before the walk enters the directory.

    Attributes:
        names: The names that lead from the root to the current directory.
    """

    def __init__(self, root: int, flags: int, check: Check = no_check) -> None:
        status = system.fstat(root)
        self._flags = _FLAGS | flags
        self._check = check
        self._levels = [_Level(status.st_dev, status.st_ino, root)]
        self.names: list[bytes] = []

    @property
    def descriptor(self) -> int:
        """Descriptor of the current directory, valid until the next step."""
        return self._levels[-1].descriptor

    @property
    def depth(self) -> int:
        """Number of directories between the root and the current directory."""
        return len(self.names)

    def common_depth(self, names: list[bytes]) -> int:
        """Return the length of the common prefix of `names` and the current directory's path."""
        if names[: len(self.names)] == self.names:
            return len(self.names)
        pairs = zip(self.names, names, strict=False)
        return next(
            (depth for depth, (here, there) in enumerate(pairs) if here != there), len(names)
        )

    def enter(self, name: bytes) -> os.stat_result:
        """Enter a subdirectory of the current directory, and return its status.

        Raises:
            OSError: The subdirectory cannot be opened, or is a symbolic link.
        """
        descriptor = system.open(name, self._flags, dir_fd=self.descriptor)
        try:
            status = system.fstat(descriptor)
            self._check(descriptor, status)
        except BaseException:
            system.close(descriptor)
            raise
        self._levels.append(_Level(status.st_dev, status.st_ino, descriptor))
        self.names.append(name)
        oldest = len(self._levels) - _OPEN_MAX
        if oldest > 0 and self._levels[oldest].descriptor >= 0:
            system.close(self._levels[oldest].descriptor)
            self._levels[oldest].descriptor = -1
        return status

    def leave(self, finish: Callable[[int], None] = lambda _descriptor: None) -> None:
        """Go back to the parent.

        Args:
            finish: Called with the descriptor of the directory that is left, just before the
                descriptor is closed.

        Raises:
            MovedError: The directory was moved meanwhile.
        """
        child = self._levels.pop()
        parent = self._levels[-1]
        self.names.pop()
        try:
            if parent.descriptor < 0:
                parent.descriptor = self._reopen(child.descriptor, parent)
            finish(child.descriptor)
        finally:
            system.close(child.descriptor)

    def _reopen(self, child: int, parent: _Level) -> int:
        with contextlib.suppress(OSError):
            descriptor = system.open("..", self._flags, dir_fd=child)
            status = system.fstat(descriptor)
            # `..` leads elsewhere if the child was moved: even out of the tree.
            if (status.st_dev, status.st_ino) == (parent.device, parent.inode):
                return descriptor
            system.close(descriptor)
        path = shorten(os.fsdecode(b"/".join(self.names)))
        raise MovedError(f"{path}: a directory in it was moved during the copy; try again")

    def close(self) -> None:
        """Close all descriptors except the root's."""
        self.names.clear()
        while len(self._levels) > 1:
            descriptor = self._levels.pop().descriptor
            if descriptor >= 0:
                system.close(descriptor)


def path_of(descriptor: int) -> str:
    """Return a path that refers to exactly the file of a descriptor, for calls that need a path."""
    return f"/proc/self/fd/{descriptor}"


def reopen(descriptor: int, flags: int) -> int:
    """Open the regular file or directory that an O_PATH descriptor refers to, without a race."""
    return system.open(path_of(descriptor), flags | os.O_CLOEXEC | os.O_NONBLOCK | os.O_NOCTTY)
