"""Sends archives to a sandbox, and receives them, with retries after a broken connection."""

import asyncio
import inspect
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from typing import Any, Final, TypeAlias, TypeVar

import grpc
from prism.sandbox.v1 import sandbox_pb2 as pb
from prism.snapshot.v1.files_pb2 import ReadSnapshotArchiveRequest

from prism_client.aio.connection import Connection
from prism_client.aio.links import Stubs
from prism_client.aio.streams.requests import Upload
from prism_client.errors import UnreachableError
from prism_client.failures import Deadline, retry_delay_s
from prism_contract.backoff import Backoff
from prism_contract.errors import StepPendingError
from prism_contract.rpc.chunks import Chunk
from prism_contract.rpc.status import RemoteError
from prism_contract.threads import run_in_thread, start_in_thread
from prism_formats.archive.parts import Part
from prism_formats.archive.problems import Problem

Result = TypeVar("Result")
#: Runs an awaitable in the event loop of the connection, and returns its result.
Run: TypeAlias = Callable[[Awaitable[Any]], Any]

#: Minimum number of attempts for a copy. A deadline is not enough, because one attempt at a large
#: copy can outlast it.
_ATTEMPTS: Final = 5
ReadRequest = pb.ReadArchiveRequest | ReadSnapshotArchiveRequest


class Runner:
    """A `Run` for other threads. Create and stop it in the event loop that it should use."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._running: set[asyncio.Future[Any]] = set()
        self._is_stopped = False

    def __call__(self, awaitable: Awaitable[Any]) -> Any:
        """Block until the awaitable has ended, even after `stop`, and return its result."""
        return asyncio.run_coroutine_threadsafe(self._run(awaitable), self._loop).result()

    async def _run(self, awaitable: Awaitable[Any]) -> Any:
        task = asyncio.current_task()
        if task is None or self._is_stopped:
            if inspect.iscoroutine(awaitable):
                awaitable.close()
            raise asyncio.CancelledError
        self._running.add(task)
        try:
            return await awaitable
        finally:
            self._running.discard(task)

    def stop(self) -> None:
        """Cancel the current awaitables and all later ones. Their threads get `CancelledError`."""
        self._is_stopped = True
        for task in self._running:
            task.cancel()


def retry(run: Run, timeout_s: float, attempt: Callable[[], Result]) -> Result:
    """Return the result of `attempt`, which is called again if the connection broke.

    Args:
        run: Runs the delays, so that a cancellation interrupts them.
        timeout_s: `prism-agent` may take a while to restart, so the attempts continue for at least
            this time after the first failure.
        attempt: Makes one attempt at the copy.

    Raises:
        PrismError: The last attempt failed.
    """
    backoff = Backoff()
    deadline: Deadline | None = None
    for number in itertools.count(1):
        try:
            return attempt()
        except (RemoteError, UnreachableError) as error:
            delay_s = retry_delay_s(error, backoff)
            if isinstance(error, UnreachableError):
                if number == 1:  # the address may be wrong
                    raise
            elif error.status_code is grpc.StatusCode.RESOURCE_EXHAUSTED:
                # Retry if there are too many file calls. The error for a full disk has no
                # `retry_after_s`, so it is not retried.
                delay_s = error.retry_after_s
            if deadline is None or error.reason == StepPendingError.reason:
                deadline = Deadline(timeout_s)
            if delay_s is None or (number >= _ATTEMPTS and delay_s >= deadline.left_s):
                raise
        run(asyncio.sleep(delay_s))
    raise AssertionError  # the loop has no end


def receive(run: Run, connection: Connection, request: ReadRequest) -> Iterator[Part]:
    """Yield the parts of an archive from a sandbox or a snapshot.

    Raises:
        RemoteError: The node reported an error, or the connection broke.
        ClientError: Nothing arrived within the connection's timeout.
    """

    def method(stubs: Stubs) -> Any:
        if isinstance(request, pb.ReadArchiveRequest):
            return stubs.sandboxes.ReadArchive
        return stubs.snapshot_files.ReadSnapshotArchive

    responses: Any = read_ahead(
        connection.stream(method, request, idle_timeout_s=connection.sandbox_timeout_s)
    )
    loop: asyncio.AbstractEventLoop | None = None

    async def read() -> Any:
        nonlocal loop
        loop = asyncio.get_running_loop()
        return await anext(responses, None)

    async def close() -> None:
        await responses.aclose()

    try:
        while (response := run(read())) is not None:
            yield Part(response.data, to_problems(response.problems), response.is_damaged)
    except BaseException:
        # Do not wait: the garbage collector can close this generator in the event loop's thread.
        if loop is not None and loop.is_running():
            asyncio.run_coroutine_threadsafe(close(), loop)
        raise


async def read_ahead(responses: Any) -> AsyncIterator[Any]:
    """Yield responses, and prefetch the next one while the caller handles the current one."""
    loop = asyncio.get_running_loop()

    async def read() -> Any:
        return await anext(responses, None)

    next_read = loop.create_task(read())
    try:
        while (response := await next_read) is not None:
            next_read = loop.create_task(read())
            yield response
    finally:
        next_read.cancel()
        await asyncio.gather(next_read, return_exceptions=True)
        await responses.aclose()


async def send(
    connection: Connection,
    first: pb.WriteArchiveRequest,
    parts: Iterator[Part],
    on_sent: Callable[[Part], None],
    *,
    is_pipe: bool = False,
) -> pb.WriteArchiveResponse:
    """Send an archive to a sandbox, and return the node's response.

    Args:
        connection: The connection to the cluster.
        first: The first request; it has the sandbox and the path.
        parts: The archive. It is read in another thread.
        on_sent: Called for each part.
        is_pipe: Whether a read can block forever. Then a cancellation does not wait for the read.

    Raises:
        RemoteError: The node reported an error, or the connection broke.
        ClientError: The node accepted no data within the connection's timeout.
        Exception: Any error from reading the archive.
    """
    in_thread = start_in_thread if is_pipe else run_in_thread
    with Upload(connection, first.sandbox) as upload:
        await upload.open(lambda stubs: stubs.sandboxes.WriteArchive, first)
        is_open = True
        while is_open and (part := await in_thread(lambda: next(parts, None))) is not None:
            request = Chunk(pb.WriteArchiveRequest(is_damaged=part.is_damaged), "data", part.data)
            is_open = await upload.write(request)
            on_sent(part)
        response: pb.WriteArchiveResponse = await upload.finish()
        return response


def to_problems(protos: Iterable[pb.CopyProblem]) -> list[Problem]:
    """Return the problems that a node reported."""
    return [Problem(each.path, each.message, each.is_warning) for each in protos]
