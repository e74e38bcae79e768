"""File system calls that `os` lacks. As with `system`, a thread can redirect them."""

import contextlib
import ctypes
import select
import struct
import threading
from collections.abc import Iterator
from typing import Final

from prism_agent.linux.libc import check, libc
from prism_formats.archive.system import redirected

#: The number of this system call, from <asm/unistd.h>. It is the same on x86-64 and arm64.
OPENAT2: Final = 437
#: `struct open_how`: flags, mode, and how the path is resolved.
OPEN_HOW: Final = struct.Struct("=QQQ")


class Kernel:
    """The kernel of this machine. Each method can raise an OSError."""

    def openat2(self, directory: int, path: bytes, flags: int, resolve: int) -> int:
        """Open a file, and return its descriptor."""
        result = libc.syscall(
            ctypes.c_long(OPENAT2),
            ctypes.c_long(directory),
            ctypes.c_char_p(path),
            ctypes.c_char_p(OPEN_HOW.pack(flags, 0, resolve)),
            ctypes.c_size_t(OPEN_HOW.size),
        )
        return check(int(result), "openat2")

    def file_system_type(self, descriptor: int) -> int:
        """Return the kernel's number for the type of the file system with a file."""
        buffer = ctypes.create_string_buffer(256)
        check(libc.fstatfs(ctypes.c_int(descriptor), buffer), "fstatfs")
        return ctypes.c_ulong.from_buffer(buffer).value & 0xFFFFFFFF

    def inotify_init(self, flags: int) -> int:
        """Return the descriptor of a new queue of events."""
        return check(int(libc.inotify_init1(ctypes.c_int(flags))), "inotify_init1")

    def inotify_add(self, queue: int, path: bytes, mask: int) -> int:
        """Watch a path, and return the number of the watch."""
        number = libc.inotify_add_watch(queue, path, ctypes.c_uint32(mask))
        return check(int(number), "inotify_add_watch")

    def inotify_remove(self, queue: int, watch: int) -> None:
        """Remove a watch."""
        check(libc.inotify_rm_watch(queue, watch), "inotify_rm_watch")

    def wait_readable(self, descriptor: int, timeout_s: float) -> bool:
        """Return whether a descriptor becomes readable within some time."""
        poll = select.poll()
        poll.register(descriptor, select.POLLIN)
        return bool(poll.poll(1000 * timeout_s))


class _Current(threading.local):
    kernel = Kernel()


current: Final = _Current()


@contextlib.contextmanager
def calling(system: object, kernel: Kernel) -> Iterator[None]:
    """Redirect this thread's `system` and `current.kernel` during the block."""
    before = current.kernel
    current.kernel = kernel
    try:
        with redirected(system):
            yield
    finally:
        current.kernel = before
