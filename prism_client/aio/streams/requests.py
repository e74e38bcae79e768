"""Calls of methods that take a stream of requests."""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Final, NoReturn, TypeVar, cast

import grpc

from prism_client.aio.connection import Connection
from prism_client.aio.links import Attempts, Link, Stubs
from prism_client.compat import wait_for
from prism_client.errors import ClientError
from prism_contract.direct import CONFIRM
from prism_contract.errors import PrismError, SandboxSavedError
from prism_contract.limits import MIB
from prism_contract.repeats import FileChange, with_request_id
from prism_contract.rpc.call_end import CallEnd

Result = TypeVar("Result")

#: Bytes of input that are kept for retransmission: more than the buffers of all connections between
#: the client and the command can hold.
_RETRANSMIT_BUFFER_BYTES: Final = 16 * MIB
#: How much of an upload is kept for a repeat. A gateway has many uploads, and no other copy.
_UPLOAD_KEPT_BYTES: Final = 4 * MIB
#: The memory that a kept request needs besides its data.
_REQUEST_BYTES: Final = 512
#: No history has a step with this number.
_AFTER_ALL_STEPS: Final = 2**47
#: A node that still stores a step says so within this time.
_STEPS_TIMEOUT_S: Final = 15.0


async def wait_for_steps(connection: Connection, sandbox: str) -> bool:
    """Wait until a sandbox's steps are stored. Until then, its node holds commands and uploads.

    Returns:
        False if the sandbox has no history, or its node does not answer.
    """
    from prism.history.v1 import history_pb2  # most commands never need it

    request = history_pb2.ListStepsRequest(sandbox=sandbox, first_step=_AFTER_ALL_STEPS)
    timeout_s = max(connection.timeout_s, _STEPS_TIMEOUT_S)
    try:
        await connection.call(lambda stubs: stubs.histories.ListSteps, request, timeout_s)
    except PrismError:
        return False
    return True


class RequestStream:
    """A call whose requests are sent one by one, also by several tasks.

    Args:
        call: The call, which was started without requests.
    """

    def __init__(self, connection: Connection, link: Link, call: Any) -> None:
        self._connection = connection
        self._link = link
        self._call = call
        #: gRPC allows one write at a time.
        self._writing = asyncio.Lock()
        #: gRPC allows one read at a time, which may overlap with a write.
        self._reading = asyncio.Lock()
        self._end = CallEnd(call)
        self.has_answered = False

    @classmethod
    async def open(
        cls,
        connection: Connection,
        method: Callable[[Stubs], Any],
        first: Any,
        attempts: Attempts | None = None,
    ) -> "RequestStream":
        """Begin a call with its first request. It goes to the sandbox's node if that is possible.

        Raises:
            RemoteError: The call has failed.
            UnreachableError: No control node accepts a connection.
        """
        first = with_request_id(first)
        attempts = attempts or Attempts()
        link = await connection.route(first)
        while True:
            # Later requests cannot be sent again, so they wait until the node accepts the call.
            metadata = link.metadata and (*link.metadata, (CONFIRM, "true"))
            call = attempts.start(link, method(link.stubs), metadata=metadata)
            stream = cls(connection, link, call)
            try:
                await stream.write(first)
                if link.direct and CONFIRM not in dict(tuple(await call.initial_metadata())):
                    await stream._raise_error()
                is_upload = link.direct is not None and isinstance(first, FileChange)
                return _DirectUpload(stream, method, first, attempts) if is_upload else stream
            except BaseException as error:
                stream.cancel()
                if not isinstance(error, PrismError) or not _is_for_control_node(link, error):
                    raise
                if not link.refused(error):
                    attempts.has_failed = True
            link = await connection.connect()

    @property
    def has_ended(self) -> bool:
        """Whether the server, or `cancel`, has ended the call. Then nothing can be sent."""
        return bool(self._call.done())

    @property
    def open_until_s(self) -> float:
        """When the call ended, on the monotonic clock. The present time if it is still open."""
        return time.monotonic() if self._end.at_s is None else self._end.at_s

    async def write(self, request: Any) -> bool:
        """Send a request. Return False if the server has ended the call without an error.

        Raises:
            RemoteError: The call has failed.
        """
        try:
            async with self._writing:
                await self._call.write(request)
        except (grpc.RpcError, asyncio.InvalidStateError):
            await self._raise_error()
            return False
        return True

    async def read(self) -> Any:
        """Return the next response; None after the last one.

        Raises:
            RemoteError: The call has failed.
        """
        async with self._reading:
            with suppress(grpc.RpcError):
                # After a failed write, `read` of the call drops the responses that have arrived.
                async for response in self._call:
                    self.has_answered = True
                    return response
                await self._call.read()  # raises CancelledError if an earlier read was cancelled
        await self._raise_error()
        return None

    async def end(self) -> None:
        """Tell the server that no more requests follow.

        Raises:
            RemoteError: The call has failed.
        """
        try:
            await self._call.done_writing()
        except (grpc.RpcError, asyncio.InvalidStateError):
            await self._raise_error()

    async def finish(self) -> Any:
        """End the requests of a call with one response, and return the response.

        Raises:
            RemoteError: The call has failed.
        """
        try:
            await self._call.done_writing()
            return await self._call
        except grpc.RpcError:
            await self._raise_error()
            raise

    def cancel(self) -> None:
        """Cancel the call, unless it has ended."""
        self._call.cancel()

    async def _raise_error(self) -> None:
        """Raise the error with which the call has ended, if there is one."""
        if (rpc_error := await self._end.error()) is not None:
            await self._raise(rpc_error)

    async def _raise(self, rpc_error: grpc.RpcError) -> NoReturn:
        error = await self._connection.find_cause(
            rpc_error, self._link, has_answered=self.has_answered
        )
        if error.status_code is grpc.StatusCode.UNAVAILABLE:
            self._connection.discard_link(self._link)
        raise error from None


def _is_for_control_node(link: Link, error: PrismError) -> bool:
    """Return whether a direct call has failed, and a control node knows how to go on."""
    has_moved = link.direct is not None and error.reason == SandboxSavedError.reason
    return has_moved or link.refused(error)


class _DirectUpload(RequestStream):
    """An upload to a node. If its sandbox moves, it begins again through a control node."""

    def __init__(
        self, stream: RequestStream, method: Callable[[Stubs], Any], first: Any, attempts: Attempts
    ) -> None:
        vars(self).update(vars(stream))
        self._method = method
        self._attempts = attempts
        #: All requests so far. Empty if they are too large.
        self._sent = [first]
        self._sent_bytes = len(first.data)

    async def write(self, request: Any) -> bool:
        self._sent.append(request)
        self._sent_bytes += len(request.data) + _REQUEST_BYTES
        if self._sent_bytes > _UPLOAD_KEPT_BYTES:
            self._sent.clear()
        try:
            return await super().write(request)
        except PrismError as error:
            return await self._repeat(error)

    async def finish(self) -> Any:
        try:
            return await super().finish()
        except PrismError as error:
            await self._repeat(error)
        return await super().finish()

    async def _repeat(self, error: PrismError) -> bool:
        if not (self._sent and _is_for_control_node(self._link, error)):
            raise error
        link = await self._connection.connect()
        self._attempts.has_failed = True
        call = self._attempts.start(link, self._method(link.stubs))
        super().__init__(self._connection, link, call)
        for request in self._sent:
            if not await super().write(request):
                return False
        return True


class Upload:
    """A call that writes files of a sandbox. The end of a `with` block cancels it.

    Each method raises a `ClientError` with the reason STALLED if it takes longer than the timeout
    for calls on a sandbox. The time in which the node stores a step does not count.
    """

    def __init__(self, connection: Connection, sandbox: str) -> None:
        self._connection = connection
        self._sandbox = sandbox
        self._stream: RequestStream | None = None

    def __enter__(self) -> "Upload":
        return self

    def __exit__(self, *_: object) -> None:
        self.cancel()

    def cancel(self) -> None:
        """Cancel the call, unless it has ended."""
        if self._stream is not None:
            self._stream.cancel()

    async def open(
        self, method: Callable[[Stubs], Any], first: Any, attempts: Attempts | None = None
    ) -> None:
        """Begin the call, as `RequestStream.open` does."""

        async def begin() -> None:  # a cancellation would drop a returned stream
            self._stream = await RequestStream.open(self._connection, method, first, attempts)

        await self._in_time(begin())

    async def write(self, request: Any) -> bool:
        """Send a request, and return whether the call still takes more."""
        return await self._in_time(cast("RequestStream", self._stream).write(request))

    async def finish(self) -> Any:
        """End the requests, and return the response."""
        response = await self._in_time(cast("RequestStream", self._stream).finish())
        self._connection.note_durable_step(self._sandbox, response.durable_step)
        return response

    async def _in_time(self, operation: Coroutine[Any, Any, Result]) -> Result:
        timeout_s = self._connection.sandbox_timeout_s
        task = asyncio.get_running_loop().create_task(operation)
        try:
            if (await asyncio.wait((task,), timeout=timeout_s))[0]:
                return task.result()
            was_held = await wait_for_steps(self._connection, self._sandbox)
            return await wait_for(task, timeout_s if was_held else 0)
        except asyncio.TimeoutError:
            text = f"no data was transferred for {timeout_s:g} s"
            raise ClientError(text, reason="STALLED") from None
        finally:
            task.cancel()


class SingleRequest(RequestStream):
    """A call that has sent its only request with its start, which is cheaper for both sides."""

    def __init__(self, connection: Connection, link: Link, call: Any) -> None:
        self._connection = connection
        self._link = link
        self._call = call
        self.has_answered = False
        # This keeps the call alive until its status arrives. gRPC cancels a call that is dropped.
        call.add_done_callback(id)

    async def read(self) -> Any:
        """Return the next response; None after the last one. For one task at a time."""
        try:
            response = await self._call.read()
        except grpc.RpcError as error:
            await self._raise(error)
        self.has_answered = True
        return None if response is grpc.aio.EOF else response


class InputLog:
    """Gives sequence numbers to the input of a command, and buffers the most recent input.

    Attributes:
        sequence: Number of bytes of all input.
    """

    def __init__(self) -> None:
        self.sequence = 0
        self._pieces: deque[bytes] = deque()
        self._kept_bytes = 0

    def add(self, data: bytes) -> None:
        """Add a piece that is being sent."""
        self.sequence += len(data)
        self._pieces.append(data)
        self._kept_bytes += len(data)
        while self._kept_bytes - len(self._pieces[0]) >= _RETRANSMIT_BUFFER_BYTES:
            self._kept_bytes -= len(self._pieces.popleft())

    def after(self, sequence: int) -> list[tuple[bytes, int]] | None:
        """Return the input after byte `sequence` in pieces; None if it is no longer buffered.

        Each piece comes with the offset of its end in the whole input.
        """
        end = self.sequence - self._kept_bytes
        if sequence < end:
            return None
        pieces = []
        for piece in self._pieces:
            end += len(piece)
            if end > sequence:
                pieces.append((piece, end))
        return pieces
