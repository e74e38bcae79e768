"""The changes in a directory of a sandbox."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Coroutine, Sequence
from typing import Any

import grpc
import grpc.aio
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.batches import BatchedIterator, Batches, take_each
from prism_client.aio.connection import Connection, Reconnection
from prism_client.aio.links import Link
from prism_client.aio.models import FileEvent
from prism_client.errors import UnreachableError
from prism_contract.rpc.status import RemoteError


class FileEventStream:
    """Receives the events of a watch, and starts it again if the connection breaks."""

    def __init__(self, connection: Connection, request: pb.WatchFilesRequest) -> None:
        self._connection = connection
        self._request = request
        self._reconnection = Reconnection(connection, on_sandbox=True)
        #: The call in progress, with its link. None if the next read must start a new call.
        self._call: tuple[Any, Link] | None = None
        #: The read in progress. If the caller stops waiting, the read continues, so no event is
        #: lost.
        self._reading: asyncio.Future[tuple[Any]] | None = None
        #: Whether an earlier call was active. Changes between two calls may be missing.
        self._was_active = False
        self._closed = asyncio.Event()

    async def receive(self) -> Sequence[FileEvent] | None:
        """Return the next events; None after the last ones.

        The first result is an empty list, which confirms that the watch is active.
        """
        while True:
            try:
                response = await self._read()
                break
            except (RemoteError, UnreachableError) as error:
                if self._closed.is_set():
                    return None
                await self._unless_closed(self._reconnection.wait(error))
        if response is grpc.aio.EOF:
            return None
        self._reconnection.reset()
        if not response.events and self._was_active:
            return [FileEvent("overflow", self._request.path, is_directory=True)]
        self._was_active = True
        return [FileEvent.from_proto(each) for each in response.events]

    async def _read(self) -> Any:
        """Return the next response. Start a new call if none is active."""
        if self._closed.is_set():
            return grpc.aio.EOF
        if self._call is None:
            routing = self._connection.route(self._request)
            # Only a watch that has been active can be closed by another task.
            link = await (self._unless_closed(routing) if self._was_active else routing)
            if self._closed.is_set():
                return grpc.aio.EOF
            stub: Any = link.stubs.sandboxes
            self._call = stub.WatchFiles(self._request, metadata=link.metadata), link
        call, link = self._call
        if self._reading is None:
            self._reading = asyncio.gather(call.read())
        reading = self._reading
        await asyncio.wait((reading,))
        if self._closed.is_set():
            return grpc.aio.EOF
        try:
            (response,) = reading.result()
        except grpc.RpcError as rpc_error:
            self._call = self._reading = None
            error = await self._connection.find_cause(rpc_error, link, has_answered=True)
            if link.refused(error):
                return await self._read()
            if error.status_code is grpc.StatusCode.UNAVAILABLE:
                self._connection.discard_link(link)
            raise error from None
        self._reading = None
        return response

    async def _unless_closed(self, step: Coroutine[Any, Any, Any]) -> Any:
        """Return the result of a step of a reconnection; None as soon as the watch is closed."""
        loop = asyncio.get_running_loop()
        work = loop.create_task(step)
        tasks = (work, loop.create_task(self._closed.wait()))
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        return None if self._closed.is_set() else work.result()

    async def close(self) -> None:
        """End the call. A `receive` in another task returns None."""
        self._closed.set()
        if self._call is not None:
            self._call[0].cancel()
            self._call = None
        if self._reading is not None:
            self._reading.cancel()
            await asyncio.gather(self._reading, return_exceptions=True)
            self._reading = None


class AsyncFileWatch:
    """The changes in a directory of a sandbox. `files.watch` returns one.

    Iterate over it to get the changes as they happen. The iteration ends when the directory itself
    is removed or moved. If the connection breaks, the watch starts again, and the next change has
    the type "overflow", since others may be missing.

    `async with` ends the watch at the end of the block.
    """

    def __init__(self, stream: FileEventStream) -> None:
        self._stream = stream
        self._events: deque[FileEvent] = deque()
        self._is_over = False

    def __aiter__(self) -> AsyncIterator[FileEvent]:
        """Yield the changes. A later iteration continues where this stops.

        Raises:
            SandboxGoneError: The sandbox has stopped.
        """
        return BatchedIterator(self._batches())

    async def _batches(self) -> Batches[FileEvent]:
        while True:
            while self._events:
                yield take_each(self._events)
            if self._is_over:
                return
            events = await self._stream.receive()
            self._is_over = events is None
            self._events.extend(events or ())

    async def close(self) -> None:
        """End the watch."""
        self._is_over = True
        self._events.clear()
        await self._stream.close()

    async def __aenter__(self) -> "AsyncFileWatch":
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
