"""Limits the memory that the server uses for a client that has not authenticated yet."""

import asyncio
from abc import abstractmethod
from typing import Final

from prism_contract.limits import KIB
from prism_daemon_base.grpc_server.http2.connection import Http2Connection
from prism_daemon_base.grpc_server.http2.protocol import (
    BUFFER_BYTES_MAX,
    OUTPUT_BYTES,
    Http2Protocol,
)

#: Number of bytes from an anonymous client that are processed at once. They can contain 250 calls.
_PIECE_BYTES: Final = 4 * KIB
#: Size of the socket's write buffer for an anonymous client. Most responses to it are errors.
_RESPONSE_BYTES_MAX: Final = 16 * KIB


class PreAuthProtocol(Http2Protocol):
    """A connection whose client is anonymous (unauthenticated) until `_lift_limits` is called.

    The data of an anonymous client is processed in small pieces, and the handlers run between the
    pieces. So the first call of a burst authenticates the client before the other calls use memory.
    While an anonymous client has too many calls, or does not read its responses, nothing is read
    from it.
    """

    def __init__(self, peer: str) -> None:
        super().__init__(peer)
        self.is_anonymous = True
        self._output_bytes = _RESPONSE_BYTES_MAX
        #: Received data that is not processed yet. While there is any, reading from the socket is
        #: paused.
        self._unprocessed = b""
        self._is_processing_scheduled = False

    @property
    @abstractmethod
    def _may_read(self) -> bool:
        """Whether an anonymous client may make more calls."""

    @abstractmethod
    def _evict_for_memory(self) -> None:
        """If anonymous clients use too much memory, close some of them, perhaps this one."""

    def _open(self, transport: asyncio.BaseTransport, http2: Http2Connection) -> None:
        super()._open(transport, http2)
        if self._transport is not None:
            self._transport.set_write_buffer_limits(_RESPONSE_BYTES_MAX)

    def _lift_limits(self) -> None:
        """Lift the limits for anonymous clients, because the client has authenticated."""
        self.is_anonymous = False
        self._output_bytes = OUTPUT_BYTES
        if self._transport is not None:
            self._transport.set_write_buffer_limits(BUFFER_BYTES_MAX)
        self._read_more()

    def data_received(self, data: bytes) -> None:
        """Process data from the client, or buffer it for later."""
        if not self.is_anonymous and not self._unprocessed:
            super().data_received(data)
            return
        if self._transport is not None:
            self._evict_for_memory()
        if self._transport is None or self._is_ending:
            return
        if (
            not self._unprocessed
            and len(data) <= _PIECE_BYTES
            and self._may_read
            and not self._is_paused
        ):
            super().data_received(data)
            return
        self._unprocessed += data
        self._transport.pause_reading()
        if self._http2.count(len(data)):
            self.abort()
            return
        self._read_more()

    def _read_more(self) -> None:
        """Schedule the processing of buffered data, after the handlers that are ready now."""
        if self._unprocessed and not self._is_processing_scheduled:
            self._is_processing_scheduled = True
            self._loop.call_soon(self._process_buffered)

    def _process_buffered(self) -> None:
        self._is_processing_scheduled = False
        if self._transport is None or self._is_ending:
            return
        size = len(self._unprocessed)
        if self.is_anonymous:
            if self._is_paused or not self._may_read:
                return  # `resume_writing` or the end of a call resumes the processing
            self._evict_for_memory()
            if self._transport is None:
                return
            size = min(size, _PIECE_BYTES)
        data = self._unprocessed[:size]
        self._unprocessed = self._unprocessed[size:]
        self._http2.count(-size)
        super().data_received(data)
        if not self._unprocessed and self._transport is not None:
            self._transport.resume_reading()

    def resume_writing(self) -> None:
        """Resume sending and reading, because the client has read its responses."""
        super().resume_writing()
        self._read_more()
