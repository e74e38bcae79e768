"""Passes data between a socket and HTTP/2."""

import asyncio
import logging
from abc import abstractmethod
from typing import Final, cast

from prism_contract import limits
from prism_daemon_base.grpc_server.http2.connection import Http2Connection, ProtocolError

logger = logging.getLogger(__name__)

#: Number of keepalive checks without activity of the peer after which a ping is sent.
_SILENT_CHECKS_MAX: Final = 2
#: High watermark of the socket's write buffer. Above it, calls have to wait.
BUFFER_BYTES_MAX: Final = 1 * limits.MIB
#: Time that the peer has to close the connection itself after the last response.
_LINGER_S: Final = 0.2
#: Number of bytes that are requested from the HTTP/2 library at once.
OUTPUT_BYTES: Final = 256 * limits.KIB


class Http2Protocol(asyncio.Protocol):
    """A connection of a server or of a client.

    Subclasses call `_open` in `connection_made`. In `connection_lost`, they set `_transport` to
    None and close `_http2`.

    Args:
        peer: Address of the other side.
    """

    def __init__(self, peer: str) -> None:
        self.peer = peer
        self._loop = asyncio.get_running_loop()
        #: Created only together with the transport, because nobody would free it after a failed TLS
        #: handshake.
        self._http2: Http2Connection
        self._transport: asyncio.Transport | None = None
        #: Number of keepalive checks since data arrived, or, while writing is paused, since the
        #: peer last read data.
        self._silent_checks = 0
        #: Number of bytes in the socket's write buffer at the last keepalive check.
        self._unsent_bytes = 0
        self._is_paused = False
        self._is_flushing = False
        self._output_bytes = OUTPUT_BYTES
        #: Whether the peer has sent any valid data.
        self._has_received = False
        #: Whether the connection is closing, so that nothing more may be sent.
        self._is_ending = False

    def _open(self, transport: asyncio.BaseTransport, http2: Http2Connection) -> None:
        self._http2 = http2
        self._transport = cast("asyncio.Transport", transport)
        self._transport.set_write_buffer_limits(BUFFER_BYTES_MAX)

    @abstractmethod
    def _handle_events(self) -> None:
        """Handle the events of `_http2`."""

    def data_received(self, data: bytes) -> None:
        """Process data from the peer."""
        if self._transport is None or self._is_ending:
            return
        if not self._is_paused:
            self._silent_checks = 0
        try:
            self._http2.receive(data)
        except ProtocolError as error:
            self._refuse(data, error)
            return
        self._has_received = True
        self._handle_events()
        # HTTP/2 answers most data with nothing, such as each message of Raft.
        if self._transport is not None and not self._http2.is_waiting:
            self._schedule_flush()

    def _refuse(self, data: bytes, error: ProtocolError) -> None:
        """Close the connection, because `data` violates the protocol."""
        logger.info("%s: %s", self.peer, error.message)
        self._handle_events()
        self.abort()

    def pause_writing(self) -> None:
        """Pause sending, because the peer does not read."""
        self._is_paused = True

    def resume_writing(self) -> None:
        """Resume sending, because the peer has read."""
        self._is_paused = False
        self._silent_checks = 0
        self._flush()

    def check_alive(self) -> None:
        """Ping a silent peer, and close the connection if it did not respond to the last ping."""
        if self._transport is None:
            return
        unsent = self._transport.get_write_buffer_size()
        if (self._is_paused or self._is_ending) and unsent < self._unsent_bytes:
            self._silent_checks = 0
        self._unsent_bytes = unsent
        self._silent_checks += 1
        if self._silent_checks == _SILENT_CHECKS_MAX:
            self._http2.ping()
            self._schedule_flush()
        elif self._silent_checks > _SILENT_CHECKS_MAX:
            self.abort()

    def abort(self) -> None:
        """End the connection at once."""
        if self._transport is not None:
            self._transport.abort()

    def _close_transport(self) -> None:
        """Send nothing more, and wait until the other side has closed the connection.

        If this side closed the socket while data is still arriving, the kernel would reset the
        connection, and the peer would lose the data that it has not read yet.
        """
        # Python 3.11 cannot abort an encrypted connection that was closed twice.
        if self._transport is None or self._is_ending:
            return
        self._is_ending = True
        if not self._transport.can_write_eof():
            self._transport.close()  # TLS has messages for this, and waits
            return
        # Delay the shutdown, because nginx treats a response as incomplete if the end of the
        # connection arrives together with the response.
        self._loop.call_later(_LINGER_S, self._send_end)

    def _send_end(self) -> None:
        """Shut down the sending side of the connection."""
        if self._transport is None or self._transport.is_closing():
            return
        try:
            self._transport.write_eof()
        except OSError:  # the other side has closed the connection already
            self.abort()

    def _schedule_flush(self) -> None:
        """Schedule a flush, after the handlers that are ready now have added their messages."""
        if not self._is_flushing:
            self._is_flushing = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._is_flushing = False
        if not self._write_output():
            return
        self._handle_events()
        if self._http2.is_over and not self._is_paused:
            self._close_transport()

    def _write_output(self) -> bool:
        """Write pending output to the socket. Returns whether the connection is still usable."""
        transport = self._transport
        if transport is None or self._is_ending:
            return False
        try:
            while not self._is_paused and (data := self._http2.output(self._output_bytes)):
                transport.write(data)
                if len(data) < self._output_bytes:  # nothing more is pending
                    break
        except ProtocolError as error:
            logger.error("%s: %s", self.peer, error.message)
            self.abort()
            return False
        return True
