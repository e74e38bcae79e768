"""Watches directories for changes, with the kernel's inotify."""

import contextlib
import os
import struct
from collections.abc import Iterator
from typing import Final, NamedTuple

from prism_agent.linux.kernel import current
from prism_formats.archive.system import system

#: Types of events from <linux/inotify.h>, without the prefix IN.
MODIFY: Final = 0x2
ATTRIB: Final = 0x4
CLOSE_WRITE: Final = 0x8
MOVED_FROM: Final = 0x40
MOVED_TO: Final = 0x80
CREATE: Final = 0x100
DELETE: Final = 0x200
MOVE_SELF: Final = 0x800
#: The file system of the directory was unmounted. IGNORED follows.
UNMOUNT: Final = 0x2000
#: The kernel's queue was full, and events are lost. The event has no watch.
OVERFLOW: Final = 0x4000
#: The watch has ended: the directory does not exist any more, or the watch was removed.
IGNORED: Final = 0x8000
#: Flag of an event: the file is a directory.
IS_DIRECTORY: Final = 0x4000_0000
#: IN_ONLYDIR: adding a watch fails unless the file is a directory.
_ONLY_DIRECTORY: Final = 0x0100_0000
#: Send no events for removed files that a program still has open.
_EXCLUDE_UNLINKED: Final = 0x0400_0000

_HEADER: Final = struct.Struct("iIII")
#: Size of an event with the longest name.
EVENT_BYTES_MAX: Final = _HEADER.size + 256


class Event(NamedTuple):
    """An event of the kernel."""

    #: Number of the watch.
    watch: int
    #: The event type and flags.
    mask: int
    #: The same number for MOVED_FROM and MOVED_TO of one move.
    cookie: int
    #: The file's name in the watched directory; empty for the directory itself.
    name: str


def decode(data: bytes) -> Iterator[Event]:
    """Yield the events in data that was read from an inotify descriptor."""
    offset = 0
    while offset + _HEADER.size <= len(data):  # a virtual machine can send half an event
        watch, mask, cookie, size = _HEADER.unpack_from(data, offset)
        offset += _HEADER.size
        # The kernel pads names with zero bytes.
        name = data[offset : offset + size].partition(b"\0")[0]
        offset += size
        # A virtual machine can send any name, and clients use the paths of events.
        if len(name) < 256 and b"/" not in name and name not in (b".", b".."):
            yield Event(watch, mask, cookie, os.fsdecode(name))


class Inotify:
    """A queue of events, and the watches that fill it.

    Raises:
        OSError: EMFILE: The user has too many of these queues.
    """

    def __init__(self) -> None:
        flags = os.O_NONBLOCK | os.O_CLOEXEC
        self.descriptor = current.kernel.inotify_init(flags)

    def add(self, directory: int, mask: int) -> int:
        """Watch a directory, and return the number of the watch.

        A directory that is watched already keeps its number.

        Args:
            directory: A descriptor of the directory. It can be an O_PATH descriptor.
            mask: The kinds of events.

        Raises:
            OSError: ENOSPC: The user has too many watches. EACCES: The user may not read it.
        """
        path = f"/proc/self/fd/{directory}".encode()
        flags = mask | _ONLY_DIRECTORY | _EXCLUDE_UNLINKED
        return current.kernel.inotify_add(self.descriptor, path, flags)

    def remove(self, watch: int) -> None:
        """Remove a watch. Does nothing if it has ended by itself."""
        with contextlib.suppress(OSError):
            current.kernel.inotify_remove(self.descriptor, watch)

    def read(self, size: int) -> bytes:
        """Return up to `size` bytes of events; empty if there are none."""
        try:
            return system.read(self.descriptor, size)
        except BlockingIOError:
            return b""

    def close(self) -> None:
        """End all watches."""
        system.close(self.descriptor)
