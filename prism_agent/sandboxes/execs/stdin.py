"""Writes to the stdin of an exec.

A client can send a byte offset with its input. If its connection breaks, it cannot know how much
has arrived, so it sends the last part again, and the agent skips the bytes that the exec has
already received.
"""

import asyncio
import errno
import fcntl
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from prism_contract.errors import InvalidArgumentError
from prism_contract.limits import KIB

#: The size of a pipe that gets much input. The agent waits each time the pipe is full. A larger one
#: would soon use up `fs.pipe-user-pages-soft`, which all pipes of an agent without root share.
_PIPE_BYTES: Final = 256 * KIB


class ExecInput:
    """The agent's descriptor for the stdin of one exec, if it has one.

    Attributes:
        sequence: The offset up to which the exec has received input. None: not known, because
            an earlier agent process has written the input.
    """

    def __init__(self) -> None:
        self.sequence: int | None = 0
        self._descriptor = -1
        #: Held during a write, so that concurrent writes are not mixed.
        self._lock = asyncio.Lock()

    def set_descriptor(self, descriptor: int) -> None:
        """Use this descriptor from now on. `close` closes it."""
        self._descriptor = descriptor

    def close(self) -> None:
        """Close the descriptor. The exec's stdin may stay open: the supervisor has one too."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    def make_room(self, size_bytes: int) -> None:
        """Enlarge the pipe if a write of this size follows."""
        if size_bytes >= _PIPE_BYTES and self._descriptor >= 0:
            with suppress(OSError):  # it is no pipe, or the kernel refuses
                fcntl.fcntl(self._descriptor, fcntl.F_SETPIPE_SZ, _PIPE_BYTES)

    async def close_after_writes(self, then: Callable[[], Awaitable[None]]) -> None:
        """Wait for writes in progress, then close the descriptor and call `then`."""
        async with self._lock:
            self.close()
            await then()

    async def write(
        self, data: bytes, reopen: Callable[[], Awaitable[int]], sequence: int = 0
    ) -> None:
        """Write data, and wait while the exec does not read. If stdin is closed, drop the data.

        Args:
            data: Bytes to write.
            reopen: Called if there is no descriptor. Returns one, or -1 if stdin is closed.
            sequence: The stream offset of the end of `data`; 0 if the client sends no offsets.

        Raises:
            InvalidArgumentError: Input before this data is missing.
        """
        async with self._lock:
            view = self._skip_received(data, sequence) if sequence else memoryview(data)
            if view and self._descriptor < 0:
                self._descriptor = await reopen()
            while view and self._descriptor >= 0:
                try:
                    written = os.write(self._descriptor, view)
                except BlockingIOError:
                    await self._wait_writable()
                    continue
                except OSError as error:
                    if error.errno not in (errno.EPIPE, errno.EIO):
                        raise
                    # The exec has closed its stdin, or its terminal has hung up.
                    break
                view = view[written:]
                if sequence:
                    self.sequence = sequence - len(view)
            if sequence:
                self.sequence = max(sequence, self.sequence or 0)

    def _skip_received(self, data: bytes, sequence: int) -> memoryview:
        """Return the part of numbered data that the exec has not received yet."""
        begin = sequence - len(data)
        if self.sequence is None and begin >= 0:
            self.sequence = begin
        received = self.sequence or 0
        if not 0 <= begin <= received:
            raise InvalidArgumentError(
                f"stdin_sequence: the part begins at {begin}, but the command has received "
                f"{received} bytes",
                field="stdin_sequence",
            )
        return memoryview(data)[received - begin :]

    async def _wait_writable(self) -> None:
        """Wait until the descriptor accepts data, or the exec has closed its stdin."""
        loop = asyncio.get_running_loop()
        ready = asyncio.Event()
        # Wait on a duplicate, since `close` may close the descriptor meanwhile.
        descriptor = os.dup(self._descriptor)
        loop.add_writer(descriptor, ready.set)
        try:
            await ready.wait()
        finally:
            loop.remove_writer(descriptor)
            os.close(descriptor)
