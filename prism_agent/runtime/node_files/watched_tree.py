"""The tree of the directories that a watch covers.

The kernel watches single directories, and identifies a file by the watch of its directory. Only the
kernel's events change the tree, in the order of its queue. The files may have changed again
meanwhile. So after each batch of events, `check` compares new and moved directories with the file
system. If a directory is not at its expected path, the event that explains this is already in the
queue, and the directory is compared again after that event.
"""

import contextlib
import errno
import os
from collections.abc import Callable, Iterator
from typing import Final

from prism_agent import limits
from prism_agent.guest.files.errors import translate_os_errors
from prism_agent.linux import inotify
from prism_agent.runtime.node_files.tree import SandboxFiles
from prism_agent.runtime.node_files.watch_events import (
    CREATED,
    MODIFIED,
    REMOVED,
    EventBatch,
    is_temporary,
)
from prism_contract.errors import NotFoundError, QueueFullError, WrongStateError
from prism_contract.names import shorten
from prism_formats.archive.system import system
from prism_formats.checkpoints import checkpoint

_EVENTS: Final = (
    inotify.CREATE
    | inotify.DELETE
    | inotify.MOVED_FROM
    | inotify.MOVED_TO
    | inotify.MODIFY
    | inotify.ATTRIB
    | inotify.CLOSE_WRITE
    | inotify.MOVE_SELF
)
#: Errors for a directory that is not where it was a moment ago.
_GONE_ERRNOS: Final = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ELOOP})
GONE_REASONS: Final = frozenset({"FILE_NOT_FOUND", "FILE_ENOTDIR", "FILE_ELOOP"})


class Directory:
    """A directory in the tree.

    Attributes:
        parent: Its parent; None means that it is the top directory, or no longer in the tree.
        watch: The number of its watch; None means that it is not watched yet, or the user may not
            read it.
        children: The directories in it, by name. Empty while it is not watched.
    """

    __slots__ = ("children", "name", "parent", "watch")

    def __init__(self, parent: "Directory | None", name: str) -> None:
        self.parent = parent
        self.name = name
        self.watch: int | None = None
        self.children: dict[str, Directory] = {}

    def names(self) -> list[str]:
        """Return the components of its path, relative to the top directory.

        Raises:
            WrongStateError: It is nested too deep.
        """
        names: list[str] = []
        each = self
        while each.parent is not None:
            if len(names) == limits.WATCH_DEPTH_MAX:
                raise WrongStateError(
                    f"path: directories are nested deeper than {limits.WATCH_DEPTH_MAX}: watch one "
                    "further down, or without recursive",
                    field="path",
                    reason="TOO_DEEP",
                )
            names.append(each.name)
            each = each.parent
        return names[::-1]


class WatchedTree:
    """The watched directories, and the kernel's queue of their events.

    The caller must call `close`.

    Args:
        files: The files of the sandbox.
        path: The top directory: an absolute path without empty components.
        is_recursive: Whether to watch all directories below too.
        count: Called with each change of the number of watched directories. Raises at the limit.

    Attributes:
        queue: The kernel's queue.
        top: The top directory.
    """

    def __init__(
        self, files: SandboxFiles, path: str, is_recursive: bool, count: Callable[[int], None]
    ) -> None:
        self._files = files
        self._path = path
        self._is_recursive = is_recursive
        self._count = count
        #: The watched directories, by the number of their watch.
        self._watched: dict[int, Directory] = {}
        #: All directories below the top directory, including those that cannot be watched.
        self._subdirectories: set[Directory] = set()
        #: Directories to compare with the file system.
        self._unchecked: list[Directory] = []
        #: Files that were found by listing new directories, as (watch, name). The queue may still
        #: have the events of their creation.
        self._found: set[tuple[int, str]] = set()
        self.top = Directory(None, "")
        with translate_os_errors(path):
            try:
                self.queue = inotify.Inotify()
            except OSError as error:
                if error.errno != errno.EMFILE:
                    raise
                raise _too_many_watches("fs.inotify.max_user_instances") from None

    def close(self) -> None:
        """End all watches."""
        self._count(-len(self._watched))
        self._watched.clear()
        self.queue.close()  # last, because this can fail in a virtual machine

    def start(self) -> None:
        """Watch the top directory and its subdirectories.

        Raises:
            NotFoundError: The top directory does not exist.
            WrongStateError: The path is not a directory, or has too many subdirectories.
            QueueFullError: The node has too many watches.
        """
        with self._files.opened_directory(self._path) as top, translate_os_errors(self._path):
            self._watch(self.top, self._watch_number(top))
            self._list(self.top, top, None)
            self._check_all(top, None)

    # ── changes by events ──

    def find(self, watch: int) -> Directory | None:
        """Return the directory with a watch, or None if it has left the tree."""
        return self._watched.get(watch)

    def join(self, directory: Directory, name: str = "") -> str:
        """Return the absolute path of a directory, or of a file in it."""
        names = directory.names()
        if name:
            names.append(name)
        return "/".join((self._path.rstrip("/"), *names)) or "/"

    def has(self, directory: Directory, name: str) -> bool:
        """Return whether a file exists now."""
        try:
            with self._files.opened_directory(self._path) as top:
                path = "/".join((*directory.names(), name))
                system.close(self._files.rights.find(top, path, os.O_NOFOLLOW))
        except (OSError, NotFoundError, WrongStateError):
            return False
        return True

    def appear(self, directory: Directory, name: str, is_directory: bool) -> bool:
        """Record that a file or directory was created. Return False if it was reported already."""
        if is_directory and self._is_recursive:
            known = directory.children.get(name)
            if known is not None:
                # `_list` has found it, or it has replaced an empty directory.
                self._unchecked.append(known)
                return False
            self._add_child(directory, name)
        elif (directory.watch, name) in self._found:
            self._forget(directory, name)
            return False
        return True

    def disappear(self, directory: Directory, name: str) -> None:
        """Record that a file or directory was removed."""
        self._forget(directory, name)
        child = directory.children.get(name)
        if child is not None:
            self._drop(child)

    def move(
        self, old: Directory, old_name: str, new: Directory, name: str, is_directory: bool
    ) -> None:
        """Record that a file or directory was moved."""
        child = old.children.pop(old_name, None)
        self._forget(old, old_name)
        self.disappear(new, name)
        if child is not None:
            child.parent = new
            child.name = name
            new.children[name] = child
            self._unchecked.append(child)
        elif is_directory and self._is_recursive:
            self._add_child(new, name)

    def retry_watch(self, directory: Directory, name: str) -> None:
        """Record a change of a subdirectory's attributes: the user may be able to read it now."""
        child = directory.children.get(name)
        if child is not None and child.watch is None:
            self._unchecked.append(child)

    def release(self, directory: Directory) -> None:
        """End the watches of a directory and its subdirectories, and drop the subdirectories."""
        pending = list(directory.children.values())
        directory.children = {}
        self._unwatch(directory)
        while pending:
            each = pending.pop()
            pending += each.children.values()
            each.children = {}
            each.parent = None
            self._subdirectories.discard(each)
            self._unwatch(each)

    def clear_listed_files(self) -> None:
        """Forget the listed files. Call this when the queue was drained since the last `check`."""
        self._found.clear()

    def _forget(self, directory: Directory, name: str) -> None:
        if directory.watch is not None:
            self._found.discard((directory.watch, name))

    def _drop(self, directory: Directory) -> None:
        self.release(directory)
        if directory.parent is not None:
            del directory.parent.children[directory.name]
            directory.parent = None
        self._subdirectories.discard(directory)

    def _add_child(self, directory: Directory, name: str) -> None:
        if 1 + len(self._subdirectories) >= limits.WATCHED_DIRECTORIES_MAX:
            raise WrongStateError(
                f"path: {shorten(self._path)} has more than {limits.WATCHED_DIRECTORIES_MAX} "
                "directories: watch one further down, or without recursive",
                field="path",
                reason="TOO_MANY_DIRECTORIES",
            )
        child = directory.children[name] = Directory(directory, name)
        self._subdirectories.add(child)
        self._unchecked.append(child)

    def _watch(self, directory: Directory, number: int) -> None:
        self._count(1)
        self._watched[number] = directory
        directory.watch = number

    def _unwatch(self, directory: Directory) -> None:
        if directory.watch is not None:
            self.queue.remove(directory.watch)
            del self._watched[directory.watch]
            directory.watch = None
            self._count(-1)

    # ── comparison with the file system ──

    def check(self, batch: EventBatch) -> bool:
        """Watch new directories, and check that moved directories are at their expected paths.

        Args:
            batch: Receives the events for the contents of new directories.

        Returns:
            False if the path does not lead to the top directory any more.
        """
        with contextlib.ExitStack() as stack:
            try:
                top = stack.enter_context(self._files.opened_directory(self._path))
            except (NotFoundError, WrongStateError) as error:
                if error.reason not in GONE_REASONS:
                    raise
                return False
            with translate_os_errors(self._path):
                if self._watch_number(top) != self.top.watch:
                    return False
                self._check_all(top, batch)
        return True

    def _check_all(self, top: int, batch: EventBatch | None) -> None:
        made_progress = True
        while made_progress:
            made_progress = False
            waiting: list[Directory] = []
            while self._unchecked:
                checkpoint()
                directory = self._unchecked.pop()
                if directory.parent is None:
                    continue  # It has left the tree.
                old_watch = directory.watch
                if not self._check_one(top, directory, batch):
                    waiting.append(directory)
                # If a watch was released, another directory may have waited for that.
                made_progress |= old_watch is not None and directory.watch != old_watch
            self._unchecked = list(dict.fromkeys(waiting))

    def _check_one(self, top: int, directory: Directory, batch: EventBatch | None) -> bool:
        """Watch a directory if it is new. Return False if it must be checked again later."""
        try:
            with self._open(top, directory) as descriptor:
                number = self._watch_number(descriptor)
                if number == directory.watch:
                    return True
                if directory.watch is not None:
                    # The existing watch belongs to another directory, which had this path earlier.
                    self.release(directory)
                    if batch is not None:
                        batch.add(REMOVED, self.join(directory), is_directory=True)
                        batch.add(CREATED, self.join(directory), is_directory=True)
                if number in self._watched:
                    return False
                self._watch(directory, number)
                self._list(directory, descriptor, batch)
        except (PermissionError, _KernelFilesError):
            return True
        except OSError as error:
            if error.errno not in _GONE_ERRNOS:
                raise
            return False
        return True

    @contextlib.contextmanager
    def _open(self, top: int, directory: Directory) -> Iterator[int]:
        """Return a descriptor of the directory that is at a place in the tree.

        Raises:
            OSError: One of `_GONE_ERRNOS`: The directory is missing, or its parent was moved.
        """
        parent = directory.parent or self.top
        path = "/".join(parent.names()) or "."
        with _skipping_kernel_files():
            parent_fd = self._files.rights.find(top, path, os.O_DIRECTORY)
        try:
            if self._watch_number(parent_fd) != parent.watch:
                raise FileNotFoundError(errno.ENOENT, "the parent directory was moved")
            # `_watch_number` has checked the parent, and this is a single name.
            flags = os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
            descriptor = system.open(directory.name, flags, dir_fd=parent_fd)
        finally:
            system.close(parent_fd)
        try:
            with _skipping_kernel_files():
                self._files.rights.refuse_kernel_files(descriptor, directory.name)
            yield descriptor
        finally:
            system.close(descriptor)

    def _watch_number(self, descriptor: int) -> int:
        """Return the number of a directory's watch. A directory without a watch gets one."""
        self._files.rights.check_read(descriptor)
        try:
            return self.queue.add(descriptor, _EVENTS)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            raise _too_many_watches("fs.inotify.max_user_watches") from None

    def _list(self, directory: Directory, descriptor: int, batch: EventBatch | None) -> None:
        """Report the contents of a newly watched directory, and add its subdirectories.

        Args:
            directory: The directory.
            descriptor: The directory's descriptor.
            batch: Gets the events; if None, report nothing.
        """
        if not self._is_recursive or directory.watch is None:
            return
        path = self.join(directory).rstrip("/")
        listing = system.open(f"/proc/self/fd/{descriptor}", os.O_RDONLY | os.O_DIRECTORY)
        try:
            with system.scandir(listing) as entries:
                for entry in entries:
                    checkpoint()
                    is_directory = entry.is_dir(follow_symlinks=False)
                    if is_directory:
                        self._add_child(directory, entry.name)
                    if batch is None or is_temporary(entry.name, is_directory):
                        continue
                    batch.add(CREATED, f"{path}/{entry.name}", is_directory)
                    batch.is_full |= len(self._found) >= limits.WATCH_FOUND_MAX
                    if is_directory or batch.is_full:
                        continue
                    self._found.add((directory.watch, entry.name))
                    if entry.is_file(follow_symlinks=False):
                        # Programs may have written it before the watch began.
                        batch.add(MODIFIED, f"{path}/{entry.name}", is_directory=False)
        finally:
            system.close(listing)


class _KernelFilesError(Exception):
    """A directory belongs to a file system of the kernel, such as /proc. It is not watched."""


@contextlib.contextmanager
def _skipping_kernel_files() -> Iterator[None]:
    try:
        yield
    except WrongStateError:
        raise _KernelFilesError from None


def _too_many_watches(setting: str) -> QueueFullError:
    return QueueFullError(
        f"the user of this sandbox has too many watches on its node: end some, or raise {setting} "
        "there",
        retry_after_s=5.0,
    )
