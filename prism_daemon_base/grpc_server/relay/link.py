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
#: With more unsent data, a worker stops reading from its clients. The data in the other direction
#: is bounded for each call, by `Sent`.
_BUFFER_BYTES_MAX: Final = 1 * MIB
_LENGTH: Final = struct.Struct("!I")


class Link(asyncio.Protocol):
    """One end of the socket. The frames of one iteration of the event loop are sent together."""

    def __init__(self) -> None:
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
        self._transport.set_write_buffer_limits(_BUFFER_BYTES_MAX)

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

    def flush(self) -> None:
        """Send the frames that wait."""
        unsent = self._unsent
        self._unsent = []
        self.flushes += 1
        if unsent and self._transport is not None and not self._transport.is_closing():
            data = frames.encode(unsent)
            self._transport.writelines((_LENGTH.pack(len(data)), data))

    def close(self) -> None:
        """Close the socket, after all frames were sent."""
        self.flush()
        if self._transport is not None:
            self._transport.close()
