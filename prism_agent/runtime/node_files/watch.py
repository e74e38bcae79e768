"""Watches a directory of a sandbox, and converts inotify events to file events for the client."""

import re
import time
from collections.abc import Callable
from typing import Final

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.linux import inotify
from prism_agent.linux.inotify import Event
from prism_agent.linux.kernel import current
from prism_agent.runtime.node_files.tree import SandboxFiles
from prism_agent.runtime.node_files.watch_events import (
    CREATED,
    MODIFIED,
    MOVED,
    OVERFLOW,
    REMOVED,
    EventBatch,
    is_temporary,
)
from prism_agent.runtime.node_files.watched_tree import GONE_REASONS, Directory, WatchedTree
from prism_contract.errors import NotFoundError, SandboxGoneError, WrongStateError
from prism_formats.checkpoints import checkpoint

#: Events that are read at once: about 1,000.
_READ_BYTES: Final = 32 * 1024
#: How long to wait for the second event of a move. The kernel sends it almost immediately.
_MOVE_WAIT_S: Final = 0.005
#: inotify reports an unnamed file (O_TMPFILE) as `#<inode>`.
_UNNAMED: Final = re.compile(r"#[0-9]+")


class DirectoryWatch:
    """A watch of a directory. All methods run in the thread of a file call, and block.

    Args:
        files: The files of the sandbox. The watch ends when `files` is closed.
        path: The directory.
        is_recursive: Whether to watch all directories below too.
        on_count_change: Called with each change of the number of watched directories. Raises at the
            limit.

    Attributes:
        is_over: Whether the directory is gone. There will be no more events.
        busy_s: Processor time of the last `read`.

    Raises:
        NotFoundError: The directory does not exist.
        WrongStateError: The path is not a directory, or has too many subdirectories.
        QueueFullError: The node has too many watches.
    """

    def __init__(
        self,
        files: SandboxFiles,
        path: str,
        is_recursive: bool,
        on_count_change: Callable[[int], None],
    ) -> None:
        self._files = files
        self._path = "/" + "/".join(files.split(path, "path"))
        self._is_recursive = is_recursive
        self._on_count_change = on_count_change
        self.is_over = False
        self.busy_s = 0.0
        #: Source and target of a move that was the last event of its batch.
        self._last_move: tuple[str, str] | None = None
        self._tree = self._new_tree()
        files.on_close(lambda: self._tree.close())
        self._tree.start()

    @property
    def descriptor(self) -> int:
        """A descriptor that is readable when there are events. `read` can change it."""
        return self._tree.queue.descriptor

    def read(self) -> list[sandbox_pb2.FileEvent]:
        """Return the events since the last call.

        Raises:
            SandboxGoneError: The sandbox has ended.
            WrongStateError: There are too many directories now.
        """
        started_s = time.thread_time()
        batch = EventBatch()
        events, is_drained = self._read_queue()
        is_complete = self._process(events, batch)
        if is_drained:
            self._tree.clear_listed_files()
        if not is_complete:
            batch = self._restart()
        elif not self.is_over and not self._tree.check(batch):
            self._end(batch)
        if batch.is_full:
            # The watched tree is still correct, so the client only has to list the directory again.
            batch = EventBatch()
            batch.add(REMOVED if self.is_over else OVERFLOW, self._path, is_directory=True)
        self.busy_s = time.thread_time() - started_s
        return batch.events

    def _new_tree(self) -> WatchedTree:
        return WatchedTree(self._files, self._path, self._is_recursive, self._on_count_change)

    def _restart(self) -> EventBatch:
        """Replace all watches after events were lost; return the event that says so."""
        batch = EventBatch()
        old = self._tree
        self._tree = self._new_tree()
        old.close()
        try:
            self._tree.start()
        except (NotFoundError, WrongStateError) as error:
            if error.reason not in GONE_REASONS:
                raise
            self._end(batch)
        else:
            batch.add(OVERFLOW, self._path, is_directory=True)
        return batch

    def _end(self, batch: EventBatch) -> None:
        """End the watch because the directory is gone."""
        checkpoint()
        batch.add(REMOVED, self._path, is_directory=True)
        self.is_over = True

    def _read_queue(self) -> tuple[list[Event], bool]:
        """Return events, and whether these are all that were in the queue."""
        data = self._tree.queue.read(_READ_BYTES)
        events = list(inotify.decode(data))
        arrivals = _moved_to_cookies(events)
        if any(e.mask & inotify.MOVED_FROM and e.cookie not in arrivals for e in events):
            # The other half of a move follows at once, unless the file has left the directory.
            current.kernel.wait_readable(self.descriptor, _MOVE_WAIT_S)
            data = self._tree.queue.read(_READ_BYTES)
            events += inotify.decode(data)
        return events, len(data) <= _READ_BYTES - inotify.EVENT_BYTES_MAX

    def _process(self, events: list[Event], batch: EventBatch) -> bool:
        """Apply events to the tree. Return False if some are lost."""
        arrivals = _moved_to_cookies(events)
        # The first events of moves whose second event follows, by cookie.
        sources: dict[int, tuple[Directory, str, bool]] = {}
        last_move = self._last_move
        self._last_move = None
        for event in events:
            checkpoint()
            if event.mask & inotify.OVERFLOW:
                return False
            directory = self._tree.find(event.watch)
            is_directory = bool(event.mask & inotify.IS_DIRECTORY)
            source = sources.pop(event.cookie, None) if event.mask & inotify.MOVED_TO else None
            if directory is None:
                if source is not None:
                    self._disappear(*source, batch)
            elif not event.name:
                self._process_self_event(directory, event.mask, batch)
                if self.is_over:
                    return True
            elif event.mask & inotify.MOVED_FROM and event.cookie in arrivals:
                sources[event.cookie] = (directory, event.name, is_directory)
            elif source is not None:
                move = (self._tree.join(*source[:2]), self._tree.join(directory, event.name))
                if move[::-1] == last_move:
                    # Two files may have been exchanged. The events look as if the first had been
                    # moved there and back.
                    return False
                last_move = move
                self._move(source, directory, event.name, batch)
            elif event.mask & (inotify.CREATE | inotify.MOVED_TO):
                self._appear(directory, event.name, is_directory, batch)
            elif event.mask & (inotify.DELETE | inotify.MOVED_FROM):
                self._disappear(directory, event.name, is_directory, batch)
            elif not is_temporary(event.name, is_directory) and (
                not _UNNAMED.fullmatch(event.name) or self._tree.has(directory, event.name)
            ):
                self._tree.retry_watch(directory, event.name)
                batch.add(MODIFIED, self._tree.join(directory, event.name), is_directory)
        if events and events[-1].mask & inotify.MOVED_TO:
            self._last_move = last_move
        return True

    def _process_self_event(self, directory: Directory, mask: int, batch: EventBatch) -> None:
        """Process an event of a watched directory itself."""
        if directory is not self._tree.top:
            # The parent directory has an event too, unless a file system was unmounted.
            if mask & inotify.IGNORED:
                self._tree.release(directory)
        elif mask & inotify.UNMOUNT:
            raise SandboxGoneError("the sandbox ended")
        elif mask & (inotify.IGNORED | inotify.MOVE_SELF):
            self._end(batch)

    def _appear(
        self, directory: Directory, name: str, is_directory: bool, batch: EventBatch
    ) -> None:
        if is_temporary(name, is_directory):
            return
        if self._tree.appear(directory, name, is_directory):
            batch.add(CREATED, self._tree.join(directory, name), is_directory)
        elif not is_directory:
            # A listing has reported this name, but a rename may have replaced the file since.
            batch.add(MODIFIED, self._tree.join(directory, name), is_directory)

    def _disappear(
        self, directory: Directory, name: str, is_directory: bool, batch: EventBatch
    ) -> None:
        if not is_temporary(name, is_directory):
            self._tree.disappear(directory, name)
            batch.add(REMOVED, self._tree.join(directory, name), is_directory)

    def _move(
        self, source: tuple[Directory, str, bool], new: Directory, name: str, batch: EventBatch
    ) -> None:
        old, old_name, is_directory = source
        if is_temporary(old_name, is_directory):
            self._appear(new, name, is_directory, batch)
        elif is_temporary(name, is_directory):
            self._disappear(old, old_name, is_directory, batch)
        else:
            old_path = self._tree.join(old, old_name)
            self._tree.move(old, old_name, new, name, is_directory)
            batch.add(MOVED, self._tree.join(new, name), is_directory, old_path)


def _moved_to_cookies(events: list[Event]) -> set[int]:
    """Return the cookies of the moves that end in a watched directory."""
    return {each.cookie for each in events if each.mask & inotify.MOVED_TO}
