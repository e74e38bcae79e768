"""Limits what the process keeps for a client that has not proved yet who it is."""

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

#: Data that is processed at once. It can contain 250 calls.
_PIECE_BYTES: Final = 4 * KIB
#: Answers that wait in the socket's buffer. Most are errors.
_RESPONSE_BYTES_MAX: Final = 16 * KIB


class PreAuthProtocol(Http2Protocol):
    """A connection whose client is a stranger until `_lift_limits`.

    The data of a stranger are processed in small pieces, and the handlers run between them. So the
    first call of a burst proves who the client is, and only then the others take memory. While a
    stranger has too many calls, or does not read the answers, nothing is read from it.
    """

    def __init__(self, peer: str) -> None:
        super().__init__(peer)
        self.is_anonymous = True
        self._output_bytes = _RESPONSE_BYTES_MAX
        #: What has arrived and was not processed. The transport reads nothing more meanwhile.
        self._early = b""
        self._is_reading_early = False

    @property
    @abstractmethod
    def _may_read(self) -> bool:
        """Whether a stranger may make more calls."""

    @abstractmethod
    def _evict_for_memory(self) -> None:
        """End connections of strangers, perhaps this one, if all of them store too much."""

    def _open(self, transport: asyncio.BaseTransport, http2: Http2Connection) -> None:
        super()._open(transport, http2)
        if self._transport is not None:
            self._transport.set_write_buffer_limits(_RESPONSE_BYTES_MAX)

    def _lift_limits(self) -> None:
        """Trust the client from now on."""
        self.is_anonymous = False
        self._output_bytes = OUTPUT_BYTES
        if self._transport is not None:
            self._transport.set_write_buffer_limits(BUFFER_BYTES_MAX)
        self._read_more()

    def data_received(self, data: bytes) -> None:
        """Process data of the client, or let it wait."""
        if not self.is_anonymous and not self._early:
            super().data_received(data)
            return
        if self._transport is not None:
            self._evict_for_memory()
        if self._transport is None or self._is_ending:
            return
        if not self._early and len(data) <= _PIECE_BYTES and self._may_read and not self._is_paused:
            super().data_received(data)
            return
        self._early += data
        self._transport.pause_reading()
        if self._http2.count(len(data)):
            self.abort()
            return
        self._read_more()

    def _read_more(self) -> None:
        """Process what has arrived, after the handlers that are ready now."""
        if self._early and not self._is_reading_early:
            self._is_reading_early = True
            self._loop.call_soon(self._read_early)

    def _read_early(self) -> None:
        self._is_reading_early = False
        if self._transport is None or self._is_ending:
            return
        size = len(self._early)
        if self.is_anonymous:
            if self._is_paused or not self._may_read:
                return  # `resume_writing` or the end of a call goes on
            self._evict_for_memory()
            if self._transport is None:
                return
            size = min(size, _PIECE_BYTES)
        data, self._early = self._early[:size], self._early[size:]
        self._http2.count(-size)
        super().data_received(data)
        if not self._early and self._transport is not None:
            self._transport.resume_reading()

    def resume_writing(self) -> None:
        """Go on: the client has read."""
        super().resume_writing()
        self._read_more()
