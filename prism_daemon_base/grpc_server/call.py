"""A gRPC call that the server is serving."""

import asyncio
import contextlib
import logging
import zlib
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, Protocol, cast

import grpc
import grpc.aio

from prism_contract.errors import InvalidArgumentError
from prism_contract.limits import KIB
from prism_daemon_base import loop_turns
from prism_daemon_base.cancellation import is_end_of_call
from prism_daemon_base.grpc_server import headers
from prism_daemon_base.grpc_server.headers import Request
from prism_daemon_base.grpc_server.large_messages import LARGE_BYTES, LargeMessages
from prism_daemon_base.notifier import wake

logger = logging.getLogger(__name__)

#: Buffer size of a call in each direction. If more received data is unread, the client must wait;
#: if more data is unsent, the handler must wait (back-pressure).
_WAITING_BYTES_MAX: Final = 256 * KIB
#: Unread messages of a call up to this total size do not count towards the server's memory limit.
_UNCOUNTED_BYTES_MAX: Final = 16 * KIB
#: Memory that a message needs in addition to its content.
_MESSAGE_OVERHEAD_BYTES: Final = 64
#: zlib's `wbits` value for each compression format.
_ZLIB_BITS: Final = {"gzip": 31, "deflate": 15}
#: Trailer for a client that has used an unsupported compression format.
_ACCEPTED_ENCODINGS: Final = b"grpc-accept-encoding\0identity,%b\0" % ",".join(_ZLIB_BITS).encode()
_STREAM_END: Final = grpc.aio.EOF


class Connection(Protocol):
    """The interface of a client's connection, as a call uses it. `stream_id` names the call."""

    peer: str
    is_anonymous: bool
    large_messages: LargeMessages

    @property
    def auth_context(self) -> Mapping[str, Sequence[bytes]]:
        """The names that the client's certificate proves."""

    @property
    def local_host(self) -> str:
        """The IP address that the client has connected to; empty if there is none."""

    def admit(self) -> None:
        """Raise the client's memory limits, because it has authenticated."""

    def start(self, stream_id: int, data: bytes) -> None:
        """Send the headers of a response."""

    def write(self, stream_id: int, message: bytes, *, reports: bool) -> None:
        """Send a message. With `reports`, call `ServerCall.set_sent` once all data is sent."""

    def finish(self, stream_id: int, trailers: bytes) -> None:
        """End a call after its messages."""

    def count(self, change: int) -> bool:
        """Adjust the count of unread bytes. Return whether the client exceeds its memory limit."""

    def hold(self, stream_id: int, is_held: bool) -> None:
        """Pause or resume the client's data for a call (flow control)."""


class _Abort(grpc.aio.AbortError):
    """Ends a handler whose call has a status already."""


_FAILED: Final = object()


class _Compressed(bytes):
    """A message that is decompressed when the handler reads it, after the caller was checked."""


class ServerCall(grpc.aio.ServicerContext[Any, Any]):
    """A call, as its handler sees it. It has the interface of grpc.aio.

    Args:
        connection: The client's connection.
        stream_id: The HTTP/2 stream id of the call.
        request: The parsed request headers.
        deadline_s: When the call must have ended, by the clock of the event loop; None means never.
        message_bytes_max: Maximum size of one message, in both directions.
        is_held: Whether flow control pauses the client at first, as for all anonymous clients.
    """

    def __init__(
        self,
        connection: Connection,
        stream_id: int,
        request: Request,
        deadline_s: float | None,
        message_bytes_max: int,
        is_held: bool = False,
    ) -> None:
        self.request = request
        self.deadline_s = deadline_s
        #: Whether the client has cancelled the call, or its connection was lost.
        self.is_closed = False
        self.task: asyncio.Task[None] | None = None
        #: Where it waits for `CallStarter`.
        self.queue: dict[ServerCall, Any] | None = None
        #: Transforms each encoded response before it is sent; None means that responses are sent
        #: unchanged.
        self.edit_response: Callable[[bytes], bytes] | None = None
        #: The call's handle in `Deadlines`; 0 means that the call has no deadline.
        self.deadline = 0
        self._connection = connection
        self._stream_id = stream_id
        self._message_bytes_max = message_bytes_max
        #: Messages that the handler has not read yet. None marks the end of the stream.
        self._messages: deque[bytes | None] = deque()
        self._unread_bytes = 0
        #: The part of `_unread_bytes` that counts towards the connection's memory limit.
        self._counted_bytes = 0
        self._uncounted_bytes_max = 0 if connection.is_anonymous else _UNCOUNTED_BYTES_MAX
        #: Whether flow control pauses the client: it may only fill the current HTTP/2 window.
        self._is_held = is_held
        #: A future that is resolved when a message arrives.
        self._arrival: asyncio.Future[None] | None = None
        self._serialize: Callable[[Any], bytes] | None = None
        self._deserialize: Callable[[bytes], Any] | None = None
        #: Bytes written since the connection last confirmed that all data was sent.
        self._unsent_bytes = 0
        #: A future that is resolved when all written data has been sent.
        self._sent: asyncio.Future[None] | None = None
        self._code: grpc.StatusCode | None = None
        self._details = ""
        #: Encoded trailing metadata. It is encoded when it is set, so that invalid metadata raises
        #: an error in the handler.
        self._trailing_headers = b""
        self._callbacks: list[Callable[[Any], None]] = []
        #: Whether the call has its status.
        self.is_done = False
        #: Maximum size of a decoded message; 0 if only `message_bytes_max` applies.
        self._request_bytes_max = 0
        #: The size of the last decoded message. Its `ByteSize` would encode the message again.
        self.request_bytes = 0

    # ── Events from the connection ──

    def add_message(self, message: bytes | None, is_compressed: bool = False) -> None:
        """Queue a message for the handler. None means that the client has sent all messages."""
        if self.is_done:
            return  # Messages may have been discarded, so no reader may see a normal end.
        if message is not None:
            if is_compressed:
                message = _Compressed(message)
            self._unread_bytes += len(message) + _MESSAGE_OVERHEAD_BYTES
            if self._unread_bytes > self._uncounted_bytes_max and not self._apply_back_pressure():
                return
        self._messages.append(message)
        wake(self._arrival)

    def _apply_back_pressure(self) -> bool:
        """Pause the client if too much is unread. Return False if the call has ended or fails."""
        if self.is_done or self.is_closed:
            return False
        change = self._unread_bytes - self._counted_bytes
        self._counted_bytes = self._unread_bytes
        if self._connection.count(change):
            self.fail(
                grpc.StatusCode.RESOURCE_EXHAUSTED,
                "the server has too many unread messages: retry later",
            )
            return False
        if self._unread_bytes > _WAITING_BYTES_MAX and not self._is_held:
            self._is_held = True
            self._connection.hold(self._stream_id, True)
        return True

    def _discard_messages(self) -> None:
        """Free the messages that the handler has not read."""
        self._messages.clear()
        self._connection.count(-self._counted_bytes)
        self._counted_bytes = 0

    def _resume_client(self) -> None:
        """Resume the client if the handler has read enough."""
        if self._is_held and self._unread_bytes <= _WAITING_BYTES_MAX // 2:
            self._is_held = False
            self._connection.hold(self._stream_id, False)

    def _decompress(self, message: bytes) -> bytes | None:
        """Return the content of a compressed message, or fail the call and return None."""
        bits = _ZLIB_BITS.get(self.request.encoding)
        if bits is None:
            self._trailing_headers += _ACCEPTED_ENCODINGS
            self.fail(
                grpc.StatusCode.UNIMPLEMENTED, f"unknown compression: {self.request.encoding[:40]}"
            )
            return None
        decompressor = zlib.decompressobj(bits)
        try:
            text = decompressor.decompress(message, self._message_bytes_max + 1)
        except zlib.error:
            self.fail(grpc.StatusCode.INTERNAL, "a compressed message is damaged")
            return None
        if len(text) > self._message_bytes_max:
            self.fail_too_long()
            return None
        if not decompressor.eof or decompressor.unused_data:
            self.fail(
                grpc.StatusCode.INTERNAL, "a compressed message is incomplete or has extra data"
            )
            return None
        return text

    def fail_too_long(self) -> None:
        """End the call, because a message is longer than allowed."""
        self.fail(
            grpc.StatusCode.RESOURCE_EXHAUSTED,
            f"a message of the client is longer than {self._message_bytes_max} bytes",
        )

    def fail_deadline(self) -> None:
        """End the call, because its deadline has passed."""
        self.fail(grpc.StatusCode.DEADLINE_EXCEEDED, "the deadline of the call has passed")

    def fail(self, code: grpc.StatusCode, details: str) -> None:
        """End the call with a status, and cancel its handler."""
        if self.is_done:
            return
        self._end(code, details)
        if self.task is not None:
            self.task.cancel()

    def set_sent(self) -> None:
        """Wake the handler, because all its data was sent."""
        self._unsent_bytes = 0
        wake(self._sent)

    def close(self) -> None:
        """Cancel the handler: the client does not wait for the call any more."""
        self.is_closed = True
        self._leave_queue()
        self._wake_waiters()
        if self._counted_bytes:
            self._discard_messages()
        if self.task is not None and not self.is_done:
            self.task.cancel()

    # ── Serving ──

    async def serve(
        self, handlers: Sequence[grpc.GenericRpcHandler], *, is_metered: bool = False
    ) -> None:
        """Run the handler of the call, and send its status."""
        try:
            if is_metered:
                loop_turns.payer.set(None)
                await loop_turns.metered(self._run(handlers))
            else:
                await self._run(handlers)
        except grpc.aio.AbortError:
            self._end(self._code or grpc.StatusCode.UNKNOWN, self._details)
        except asyncio.CancelledError:
            # If the call has no status yet, the server is stopping. Nobody awaits this task.
            self._end(grpc.StatusCode.UNAVAILABLE, "the server stops")
        except (Exception, BaseExceptionGroup) as error:
            if not is_end_of_call(error):
                logger.exception("internal error in %s", self.request.method)
            self._end(grpc.StatusCode.UNKNOWN, f"internal error ({type(error).__name__})")
        else:
            self._end(self._code or grpc.StatusCode.OK, self._details)

    async def _run(self, handlers: Sequence[grpc.GenericRpcHandler]) -> None:
        handler = self._find_handler(handlers)
        self._deserialize = handler.request_deserializer
        self._serialize = handler.response_serializer
        # `CallGuard` turns each handler into one with a request stream, so that it can check the
        # caller before it reads the request.
        requests = _Requests(self)
        if not handler.response_streaming:
            self._send(await handler.stream_unary(requests, self))
            return
        responses = handler.stream_stream(requests, self)
        if not hasattr(responses, "__aiter__"):
            await responses  # it calls `write` itself
            return
        # Close the generator here. Otherwise the handler's cleanup would run later, when nobody
        # waits for it.
        async with contextlib.aclosing(responses):
            async for response in responses:
                await self.write(response)

    def _find_handler(self, handlers: Sequence[grpc.GenericRpcHandler]) -> Any:
        for each in handlers:
            handler = each.service(cast("grpc.HandlerCallDetails", self.request))
            if handler is not None:
                return handler
        self._code = grpc.StatusCode.UNIMPLEMENTED
        self._details = f"there is no method {self.request.method[:200]}"
        raise _Abort

    def _end(self, code: grpc.StatusCode, details: str) -> None:
        if self.is_done:
            return
        self.is_done = True
        self._leave_queue()
        self._code = code
        self._details = details
        trailers = headers.OK if code is grpc.StatusCode.OK else headers.status(code, details)
        self._connection.finish(self._stream_id, trailers + self._trailing_headers)
        self._wake_waiters()
        if self._counted_bytes:
            self._discard_messages()
        for callback in self._callbacks:
            callback(self)

    def _leave_queue(self) -> None:
        if self.queue is not None:
            del self.queue[self]
            self.queue = None

    def _wake_waiters(self) -> None:
        """Wake any other tasks that wait to read or write, because the call has ended."""
        wake(self._arrival)
        wake(self._sent)

    def _send(self, response: Any) -> bool:
        """Send a message. Returns whether the handler must wait until it was sent."""
        data = response if self._serialize is None else self._serialize(response)
        if self.edit_response is not None:
            data = self.edit_response(data)
        if len(data) > self._message_bytes_max:
            self._code = grpc.StatusCode.RESOURCE_EXHAUSTED
            self._details = (
                f"the response has {len(data)} bytes, which is more than {self._message_bytes_max}"
            )
            raise _Abort
        self._unsent_bytes += len(data)
        reports = self._unsent_bytes > _WAITING_BYTES_MAX
        self._connection.write(self._stream_id, data, reports=reports)
        return reports

    # ── The interface of grpc.aio for handlers ──

    async def read(self) -> Any:
        """Return the next message of the client, or `grpc.aio.EOF`."""
        if self._connection.is_anonymous or loop_turns.is_over():
            await asyncio.sleep(0)  # let other tasks run between messages
        while not self._messages:
            if self.is_done or self.is_closed:
                raise asyncio.CancelledError  # the handler has ignored its cancellation
            self._resume_client()
            self._arrival = asyncio.get_running_loop().create_future()
            await self._arrival
        message = self._messages[0]
        if message is None:
            return _STREAM_END
        is_quick = self._deserialize is None or len(message) <= LARGE_BYTES
        if is_quick and type(message) is not _Compressed:
            decoded = self._pop_message(message)
        else:
            # If the handler is cancelled while it waits for its turn, the message stays queued.
            decoded = await self._connection.large_messages.decode(
                lambda: self._pop_message(message)
            )
        if decoded is _FAILED:
            await asyncio.sleep(0)  # lets the cancellation arrive
            raise asyncio.CancelledError
        return decoded

    def _pop_message(self, message: bytes) -> Any:
        """Remove the first message from the queue, and return it decoded.

        Returns:
            `_FAILED` if the message was discarded or cannot be decompressed. The call has ended.
        """
        if not self._messages:
            return _FAILED
        self._messages.popleft()
        self._unread_bytes -= len(message) + _MESSAGE_OVERHEAD_BYTES
        if self._counted_bytes:
            self._connection.count(self._unread_bytes - self._counted_bytes)
            self._counted_bytes = self._unread_bytes
            self._resume_client()
        if type(message) is _Compressed:
            content = self._decompress(message)
            if content is None:
                return _FAILED
            message = content
        if self._deserialize is None:
            return message
        if self._request_bytes_max and len(message) > self._request_bytes_max:
            raise InvalidArgumentError(
                f"the request has {len(message)} bytes; use at most {self._request_bytes_max}"
            )
        self.request_bytes = len(message)
        return self._deserialize(message)

    def limit_requests(self, bytes_max: int) -> None:
        """Lower the maximum size of a message. For a longer one, `read` raises an error."""
        self._request_bytes_max = min(bytes_max, self._request_bytes_max or bytes_max)

    async def read_request(self, bytes_max: int) -> Any:
        """Return the message of a client that sends only one.

        Raises:
            InvalidArgumentError: The message is longer than `bytes_max`, or than an earlier limit.
        """
        self.limit_requests(bytes_max)
        request = await self.read()
        if request is _STREAM_END:
            await self.abort(grpc.StatusCode.INTERNAL, "the call has no request")
        return request

    @property
    def is_fully_read(self) -> bool:
        """Whether the client has sent its last message, and the handler has read it."""
        return bool(self._messages) and self._messages[0] is None

    def leave_encoded(self) -> None:
        """Make `read` return undecoded bytes from now on, for a handler that forwards them."""
        self._deserialize = None

    def decode_with(self, deserialize: Callable[[bytes], Any]) -> None:
        """Make `read` decode messages with this function from now on."""
        self._deserialize = deserialize

    def admit_client(self) -> None:
        """Give the client the limits of an authenticated client."""
        if self._connection.is_anonymous:
            self._connection.admit()
        self._uncounted_bytes_max = _UNCOUNTED_BYTES_MAX

    async def write(self, message: Any) -> None:
        """Send a message. Waits while the client does not read."""
        must_wait = self._send(message)
        if self.is_done or self.is_closed:
            await asyncio.sleep(0)  # lets the cancellation arrive
        elif must_wait:
            if self._sent is None or self._sent.done():
                self._sent = asyncio.get_running_loop().create_future()
            await asyncio.shield(self._sent)
        elif loop_turns.is_over():
            await asyncio.sleep(0)

    async def send_initial_metadata(
        self, initial_metadata: Iterable[tuple[str, str | bytes]]
    ) -> None:
        """Send metadata before the first message."""
        self._connection.start(self._stream_id, headers.encode(initial_metadata))

    async def abort(
        self,
        code: grpc.StatusCode,
        details: str = "",
        trailing_metadata: Iterable[tuple[str, str | bytes]] = (),
    ) -> Any:
        """End the call with an error. Always raises an AbortError."""
        self._code = code
        self._details = details
        if trailing_metadata:
            self.set_trailing_metadata(trailing_metadata)
        raise _Abort

    async def abort_with_status(self, status: grpc.Status) -> Any:
        """End the call with an error. Always raises an AbortError."""
        await self.abort(status.code, status.details, status.trailing_metadata or ())

    def invocation_metadata(self) -> Any:
        """Return the metadata of the call."""
        return self.request.invocation_metadata

    def peer(self) -> str:
        """Return the address of the client, such as ipv4:127.0.0.1:1234 or unix:."""
        return self._connection.peer

    def local_host(self) -> str:
        """Return the IP address that the client has connected to; empty if there is none."""
        return self._connection.local_host

    def auth_context(self) -> Mapping[str, Iterable[bytes]]:
        """Return the names that the client's certificate proves; empty without TLS."""
        return self._connection.auth_context

    def peer_identities(self) -> Iterable[bytes] | None:
        """Return the names in the client's certificate; None without TLS."""
        return self.auth_context().get(self.peer_identity_key() or "")

    def peer_identity_key(self) -> str | None:
        """Return the key of the identities; None without TLS."""
        return "x509_subject_alternative_name" if self.auth_context() else None

    def time_remaining(self) -> float | None:  # type: ignore[override]  # as in grpc.aio
        """Return the seconds until the deadline; None if there is none."""
        if self.deadline_s is None:
            return None
        return max(0.0, self.deadline_s - asyncio.get_running_loop().time())

    def set_trailing_metadata(self, trailing_metadata: Any) -> None:
        """Set metadata that is sent with the status."""
        self._trailing_headers = headers.encode(trailing_metadata)

    def set_code(self, code: grpc.StatusCode) -> None:
        """Set the status that is sent if the handler returns."""
        self._code = code

    def set_details(self, details: str) -> None:
        """Set the text of the status."""
        self._details = details

    def code(self) -> Any:
        """Return the status; None if it is not known yet."""
        return self._code

    def add_done_callback(self, callback: Callable[[Any], None]) -> None:
        """Call a function when the call has ended."""
        self._callbacks.append(callback)

    def set_compression(self, compression: grpc.Compression) -> None:
        """Do nothing: responses are not compressed."""

    def disable_next_message_compression(self) -> None:
        """Do nothing: responses are not compressed."""


class _Requests:
    """The messages of a client as an asynchronous iterator."""

    def __init__(self, call: ServerCall) -> None:
        self._call = call

    def __aiter__(self) -> "_Requests":
        return self

    async def __anext__(self) -> Any:
        message = await self._call.read()
        if message is _STREAM_END:
            raise StopAsyncIteration
        return message
