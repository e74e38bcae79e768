"""The socket between a worker and its main process. It carries lists of frames."""

import asyncio
import struct
from abc import abstractmethod
from typing import Final, cast

from prism_contract.limits import MIB
from prism_daemon_base.grpc_server.relay import frames

#: The main process sends a `Ping` at this interval. Both ends count intervals of silence, and not
#: time, because they may be suspended together.
PING_INTERVAL_S: Final = 0.5
#: A list of this size is sent at once, so that the limit of the buffer applies to it.
LIST_BYTES_MAX: Final = 1 * MIB
_LENGTH: Final = struct.Struct("!I")


class Link(asyncio.Protocol):
    """One end of the socket. The frames of one iteration of the event loop are sent together.

    Args:
        buffer_bytes_max: With more unsent data, `pause_writing` is called.
    """

    def __init__(self, buffer_bytes_max: int) -> None:
        self._buffer_bytes_max = buffer_bytes_max
        self._list_bytes = 0
        #: All bytes that were given to the transport.
        self._written_bytes = 0
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._received = bytearray()
        self._unsent: list[frames.FromWorker | frames.ToWorker] = []
        #: Counts the flushes. Until the next one, a frame that was given to `send` may be changed.
        self.flushes = 0
        #: The intervals since the other end was last heard. Its owner counts them.
        self.silent_intervals = 0
        #: Resolved when the socket is closed.
        self.lost: asyncio.Future[None] = self._loop.create_future()

    @abstractmethod
    def _receive(self, data: bytearray) -> None:
        """Handle an encoded list of frames."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin to send and receive."""
        self._transport = cast("asyncio.Transport", transport)
        self._transport.set_write_buffer_limits(self._buffer_bytes_max)

    def connection_lost(self, _: Exception | None) -> None:
        """Send nothing more."""
        self._transport = None
        if not self.lost.done():
            self.lost.set_result(None)

    def data_received(self, data: bytes) -> None:
        """Handle each list that is complete."""
        self.silent_intervals = 0
        received = self._received
        received += data
        begin = 0
        while len(received) >= begin + _LENGTH.size:
            end = begin + _LENGTH.size + _LENGTH.unpack_from(received, begin)[0]
            if end > len(received):
                break
            self._receive(received[begin + _LENGTH.size : end])
            begin = end
        del received[:begin]

    def send(self, frame: frames.FromWorker | frames.ToWorker) -> None:
        """Send a frame, after the handlers that are ready now have added theirs."""
        if not self._unsent:
            self._loop.call_soon(self.flush)
        self._unsent.append(frame)

    def add_size(self, size: int) -> None:
        """Count bytes of the frames that wait, and send the frames if they are large."""
        self._list_bytes += size
        if self._list_bytes > LIST_BYTES_MAX:
            self.flush()

    def unsent_bytes(self) -> int:
        """Return the size of the lists that wait for the other end."""
        return 0 if self._transport is None else self._transport.get_write_buffer_size()

    def flush(self) -> None:
        """Send the frames that wait."""
        unsent = self._unsent
        self._unsent = []
        self._list_bytes = 0
        self.flushes += 1
        if unsent and self._transport is not None and not self._transport.is_closing():
            data = frames.encode(unsent)
            self._written_bytes += _LENGTH.size + len(data)
            self._transport.writelines((_LENGTH.pack(len(data)), data))

    def close(self) -> None:
        """Close the socket, after all frames were sent."""
        self.flush()
        if self._transport is not None:
            self._transport.close()
