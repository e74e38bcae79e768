"""Reads the memory of a VM from a process with a copy of it (`preload/memory.c`)."""

import contextlib
import errno
import itertools
import os
import re
import socket
import struct
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final

from prism_agent.data.disks.block_map import BLOCK_BYTES
from prism_agent.linux.libc import punch_hole
from prism_agent.runtime.vm.monitor import COPIES_SOCKET, connect

#: The memory that one entry of /proc/PID/pagemap describes.
_PAGE_BYTES: Final = 4096
#: A block with only zeros takes no space on the disk.
_ZEROS: Final = bytes(BLOCK_BYTES)
#: Memory whose pages are looked up at once.
_WINDOW_BYTES: Final = 64 * 1024 * 1024
#: Maps the last byte of an entry of /proc/PID/pagemap to 1 if the page is in memory or in swap
#: space, and is not file-backed. The guest has changed such a page since its start.
_IS_CHANGED: Final = bytes(bool(each & 0xC0) and not each & 0x20 for each in range(256))
_UCRED: Final = struct.Struct("=3i")
#: The end of user space with five levels of page tables. A copy at a higher address is refused.
_ADDRESSES_END: Final = 1 << 56


class MemoryCopy:
    """A copy-on-write copy of a VM's memory. It costs only the pages that change afterwards.

    The copy ends with `close`, or with this process. All methods block, and raise OSError.

    Args:
        directory: The sandbox's directory.
        uid: The user of QEMU.
        size_bytes: The size of the memory.
    """

    def __init__(self, directory: Path, uid: int, size_bytes: int) -> None:
        self._size_bytes = size_bytes
        with contextlib.ExitStack() as stack:
            self._connection = stack.enter_context(
                connect(directory / COPIES_SOCKET, socket.SOCK_SEQPACKET, with_sender=True)
            )
            # The buffer has no space for descriptors, so the helper cannot pass any.
            data, parts, _, _ = self._connection.recvmsg(8, socket.CMSG_SPACE(_UCRED.size))
            self._address = int.from_bytes(data, "little")
            if not 0 < self._address < _ADDRESSES_END or self._address % _PAGE_BYTES or not parts:
                raise OSError(errno.ENOMEM, "the node cannot copy the memory of the machine")

            def open_file(path: str, directory: int | None = None) -> int:
                descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC, dir_fd=directory)
                stack.callback(os.close, descriptor)
                return descriptor

            # The kernel reports the sender's pid. Check its user too, because the sender may have
            # ended, and its pid may have been reused.
            process = open_file(f"/proc/{_UCRED.unpack(parts[0][2])[0]}")
            self._memory = open_file("mem", process)
            self._pages = open_file("pagemap", process)
            if b"\nUid:\t%d\t" % uid not in os.read(open_file("status", process), 4096):
                raise OSError(errno.ESRCH, "the copy of the memory has ended")
            self._stack = stack.pop_all()

    def read(self, position: int, size_bytes: int = BLOCK_BYTES) -> bytes:
        """Return a part of the memory. The kernel gets the unchanged pages from their file."""
        data = os.pread(self._memory, size_bytes, self._address + position)
        if len(data) != size_bytes:
            raise OSError(errno.ESRCH, "the copy of the memory has ended")
        return data

    def changed_blocks(self) -> set[int]:
        """Return the position of each block in which the guest has changed a page."""
        return {
            position
            for start, end in self._changed_ranges()
            for position in range(start - start % BLOCK_BYTES, end, BLOCK_BYTES)
        }

    def changed_bytes(self) -> int:
        """Return the size of the changed pages."""
        return sum(end - start for start, end in self._changed_ranges())

    def write(
        self, file: int, offset: int, blocks: Iterable[int], on_part: Callable[[], None]
    ) -> None:
        """Write `blocks` and all changed pages to a file that has the other memory at `offset`."""
        whole = ((each, each + BLOCK_BYTES) for each in blocks)
        for start, end in itertools.chain(whole, self._changed_ranges()):
            on_part()
            for position in range(start, end, BLOCK_BYTES):
                size = min(BLOCK_BYTES, end - position)
                data = self.read(position, size)
                if _ZEROS.startswith(data) and punch_hole(file, offset + position, size):
                    continue
                if os.pwrite(file, data, offset + position) != size:
                    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _changed_ranges(self) -> Iterator[tuple[int, int]]:
        for start in range(0, self._size_bytes, _WINDOW_BYTES):
            count = min(_WINDOW_BYTES, self._size_bytes - start) // _PAGE_BYTES
            entries = os.pread(self._pages, 8 * count, 8 * ((self._address + start) // _PAGE_BYTES))
            for run in re.finditer(b"\x01+", entries[7::8].translate(_IS_CHANGED)):
                yield start + run.start() * _PAGE_BYTES, start + run.end() * _PAGE_BYTES
        self.read(0, 1)  # fail if the process was killed, which would look like no changes

    def close(self) -> None:
        """End the copy, and wait until its memory is free."""
        with self._stack, contextlib.suppress(OSError):
            self._connection.shutdown(socket.SHUT_WR)
            self._connection.recv(1)
