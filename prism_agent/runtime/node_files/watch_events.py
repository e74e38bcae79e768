"""Collects the events of a watch into batches for the client."""

import re
from typing import Final

from prism.sandbox.v1 import sandbox_pb2

from prism_agent import limits
from prism_agent.runtime.node_files.description import valid_text

CREATED: Final = sandbox_pb2.FILE_EVENT_TYPE_CREATED
MODIFIED: Final = sandbox_pb2.FILE_EVENT_TYPE_MODIFIED
REMOVED: Final = sandbox_pb2.FILE_EVENT_TYPE_REMOVED
MOVED: Final = sandbox_pb2.FILE_EVENT_TYPE_MOVED
OVERFLOW: Final = sandbox_pb2.FILE_EVENT_TYPE_OVERFLOW

#: Names under which the agent writes files before they get their final name.
_TEMPORARY: Final = re.compile(r"\.prism-[0-9a-f]{16}")


def is_temporary(name: str, is_directory: bool) -> bool:
    """Return whether a name belongs to an unfinished file, for which clients get no events."""
    return not is_directory and _TEMPORARY.fullmatch(name) is not None


class EventBatch:
    """Events that are sent together.

    Attributes:
        events: The events, in their order.
        is_full: Whether there were too many, so that some are missing.
    """

    def __init__(self) -> None:
        self.events: list[sandbox_pb2.FileEvent] = []
        self.is_full = False
        self._size = 0
        #: Paths whose last event is MODIFIED. Further MODIFIED events for them are dropped.
        self._modified: set[str] = set()

    def add(
        self,
        kind: sandbox_pb2.FileEventType.ValueType,
        path: str,
        is_directory: bool,
        old_path: str = "",
    ) -> None:
        """Add an event."""
        if self.is_full:
            return
        if kind == MOVED and is_directory:
            self._modified.clear()  # the paths below the directory now name other files
        elif kind != MODIFIED:
            self._modified.discard(path)
        elif path in self._modified:
            return
        else:
            self._modified.add(path)
        event = sandbox_pb2.FileEvent(
            type=kind,
            path=valid_text(path),
            old_path=valid_text(old_path),
            is_directory=is_directory,
        )
        self._size += event.ByteSize() + 4
        self.is_full = self._size > limits.WATCH_BYTES_MAX
        self.events.append(event)
