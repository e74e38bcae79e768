"""Creates or deletes many sandboxes with a few batch calls, which run concurrently."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final, Generic, TypeAlias, TypeVar

import grpc
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.cleanup import cancel_and_wait, complete
from prism_client.aio.connection import Connection
from prism_client.aio.operations.lifecycle import CLEANUP_TIMEOUT_S
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.operations.timeouts import copy_timeout_s
from prism_client.aio.options import SandboxOptions, make_request, start_timeout_s
from prism_client.aio.watching import READY, report_refusals, starts_now, wait_for_all
from prism_client.compat import wait_for
from prism_client.errors import UnreachableError
from prism_client.failures import Deadline, error_of, may_have_had_effect
from prism_client.options.apply import name_option
from prism_contract.backoff import Backoff
from prism_contract.errors import InvalidArgumentError, PrismError
from prism_contract.limits import BATCH_ITEMS_MAX
from prism_contract.reasons import has_trait
from prism_contract.repeats import with_request_id
from prism_contract.rpc.status import RemoteError

Request = TypeVar("Request", pb.CreateSandboxRequest, pb.DeleteSandboxRequest)
logger = logging.getLogger(__name__)

#: Sends several requests with one call and returns a result for each.
SendChunk: TypeAlias = Callable[[Sequence[Request]], Awaitable[Sequence[pb.ItemResult]]]

#: Requests per call. The server allows 1,000; with fewer, progress is visible sooner.
_CHUNK_ITEMS: Final = 500
#: Requests per call if the call also waits for the sandboxes: the slowest one delays all results.
_WAITING_CHUNK_ITEMS: Final = 100
#: Bytes per call. The server allows 3 MiB, which includes the encoding of the list itself.
_CHUNK_BYTES: Final = 2 * 2**20
#: Number of concurrent calls. With only one, the server would be idle between calls.
_CONCURRENT_CALLS: Final = 4
#: After a cancellation: how long to wait for calls in flight. Most take less than a second.
_GRACE_S: Final = 3.0
_OK: Final = grpc.StatusCode.OK.value[0]
_BUSY: Final = frozenset(
    code.value[0] for code in (grpc.StatusCode.RESOURCE_EXHAUSTED, grpc.StatusCode.UNAVAILABLE)
)


class Batch(Generic[Request]):
    """Requests that are sent in chunks.

    Args:
        timeout_s: The retries of a chunk end when none of its requests has finished for this time.
        requests: The requests. Each must have a request id or be idempotent.
        send: Sends one chunk.
        chunk_items: The largest number of requests in a chunk.

    Attributes:
        requests: All requests. The other attributes refer to them by position.
        succeeded: The sandbox of each request that succeeded.
        failed: The error of each request that failed.
    """

    def __init__(
        self,
        timeout_s: float,
        requests: Sequence[Request],
        send: SendChunk[Request],
        chunk_items: int,
    ) -> None:
        self.requests: Sequence[Request] = requests
        self.succeeded: dict[int, pb.Sandbox] = {}
        self.failed: dict[int, PrismError] = {}
        self._timeout_s = timeout_s
        self._send: SendChunk[Request] = send
        self._all_chunks = list(
            split_into_chunks([request.ByteSize() for request in requests], chunk_items)
        )
        #: The chunks that have not been sent yet.
        self._chunks = list(self._all_chunks)
        #: The positions of the requests that may have been sent, but have no result yet.
        self._unanswered: set[int] = set()

    @property
    def unanswered(self) -> int:
        """The number of requests that the server may have executed, but has not answered."""
        return len(self._unanswered)

    async def send(self, on_result: Callable[[], None] = lambda: None) -> None:
        """Send all requests. After a cancellation, wait a short time for calls in flight.

        Args:
            on_result: Called for each request that has succeeded or failed.

        Raises:
            UnreachableError: No control node accepts a connection.
        """
        calls = range(min(_CONCURRENT_CALLS, len(self._chunks)))
        loop = asyncio.get_running_loop()
        tasks = [loop.create_task(self._send_chunks(on_result)) for _ in calls]
        sending = asyncio.gather(*tasks, return_exceptions=True)
        try:
            for error in await asyncio.shield(sending):
                if error is not None:
                    raise error
        except asyncio.CancelledError:
            self._chunks.clear()
            await asyncio.wait((sending,), timeout=_GRACE_S)
            raise
        finally:
            await cancel_and_wait(tasks)

    async def repeat_unanswered(self) -> None:
        """Send the requests with an unknown outcome once more, to complete `succeeded`."""
        lost = {position for position, error in self.failed.items() if may_have_had_effect(error)}
        lost |= self._unanswered
        for chunk in self._all_chunks:
            if positions := [each for each in chunk if each in lost]:
                results = await self._send([self.requests[each] for each in positions])
                for position, result in zip(positions, results, strict=True):
                    if result.code == _OK:
                        self.succeeded[position] = result.sandbox

    async def _send_chunks(self, on_result: Callable[[], None]) -> None:
        try:
            while self._chunks:
                await self._send_chunk(self._chunks.pop(0), on_result)
        except UnreachableError:
            self._chunks.clear()
            raise

    async def _send_chunk(self, chunk: Sequence[int], on_result: Callable[[], None]) -> None:
        """Send a chunk, and send again the requests for which a retry can help."""
        backoff = Backoff()
        deadline = Deadline(self._timeout_s)
        remaining = chunk
        self._unanswered.update(chunk)

        def finish(position: int) -> None:
            self._unanswered.discard(position)
            on_result()

        while remaining:
            errors: dict[int, PrismError] = {}
            retry_after_s = 0.0
            try:
                results = await self._send([self.requests[position] for position in remaining])
                for position, result in zip(remaining, results, strict=True):
                    if result.code == _OK:
                        self.succeeded[position] = result.sandbox
                        finish(position)
                    else:
                        errors[position] = error_of(result)
            except UnreachableError as error:
                # The first attempt failed before anything was sent.
                if remaining is chunk and not may_have_had_effect(error):
                    self._unanswered.difference_update(chunk)
                raise
            except RemoteError as error:
                retry_after_s = error.retry_after_s or 0.0
                errors = dict.fromkeys(remaining, error)
            if len(errors) < len(remaining):
                backoff.reset()
                deadline = Deadline(self._timeout_s)
            delay_s = max(backoff.next_s(), retry_after_s)
            can_wait = delay_s <= deadline.left_s
            remaining = [each for each in errors if can_wait and _can_retry(errors[each])]
            for position in errors.keys() - set(remaining):
                self.failed[position] = errors[position]
                finish(position)
            if remaining:
                await asyncio.sleep(delay_s)


def create_sandboxes(
    connection: Connection,
    requests: Sequence[pb.CreateSandboxRequest],
    *,
    all_or_nothing: bool = False,
    spread: str = "",
) -> Batch[pb.CreateSandboxRequest]:
    """Return a batch that creates sandboxes.

    With `all_or_nothing`, they start only if the cluster has capacity for all of them (gang
    scheduling). A `spread` of "node" places each sandbox on a different node.

    Raises:
        InvalidArgumentError: There are too many requests for one gang.
    """
    requests = [with_request_id(each) for each in requests]
    is_gang = all_or_nothing or bool(spread)
    if is_gang and len(requests) > BATCH_ITEMS_MAX:
        raise InvalidArgumentError(
            f"count: a gang can have at most {BATCH_ITEMS_MAX} sandboxes",
            field="count",
        )
    # The server forms a gang from the requests of one call.
    if is_gang and sum(request.ByteSize() for request in requests) > _CHUNK_BYTES:
        raise InvalidArgumentError(
            f"count: the settings of a gang can have at most {_CHUNK_BYTES >> 20} MiB in total; "
            "use fewer sandboxes, or a smaller environment",
            field="count",
        )

    async def send(chunk: Sequence[pb.CreateSandboxRequest]) -> Sequence[pb.ItemResult]:
        request = pb.BatchCreateSandboxesRequest(
            requests=chunk, all_or_nothing=all_or_nothing, spread=spread
        )
        answer = await connection.call(lambda stubs: stubs.sandboxes.BatchCreateSandboxes, request)
        return answer.results

    chunk_items = BATCH_ITEMS_MAX if is_gang else _CHUNK_ITEMS
    return Batch(connection.timeout_s, requests, send, chunk_items)


async def create_forks(
    sandbox: SandboxRef, count: int, options: SandboxOptions, *, memory: bool | None
) -> list[pb.Sandbox]:
    """Fork a sandbox, and wait until all forks accept commands. If one fails, delete all."""
    request = make_request("host", options)
    if options.get("snapshot"):
        raise InvalidArgumentError("snapshot: a fork has its disk already", field="snapshot")
    batch = fork_sandbox(sandbox.connection, sandbox.id, request, count, memory=memory)
    with sandbox.checking_recoveries(), sandbox.reporting_if_raised():
        return await start_all(sandbox.connection, batch, start_timeout_s(options))


def fork_sandbox(
    connection: Connection,
    sandbox: str,
    request: pb.CreateSandboxRequest,
    count: int,
    *,
    only_disk: bool = False,
    memory: bool | None = None,
    warn: Callable[[str], None] = logger.warning,
) -> Batch[pb.CreateSandboxRequest]:
    """Return a batch that forks a sandbox. It is one call, which creates all forks or none.

    Args:
        connection: The connection to the cluster.
        sandbox: Id or exact name of the source sandbox.
        request: The request id, the name, and the options that differ from those of the source
            sandbox.
        count: The number of forks, at least 1.
        only_disk: Copy only the disk, not the settings of the source sandbox.
        memory: Copy the running processes into each fork. None means: if that is possible.
        warn: Gets the reason if the runtime can save processes, but not those of this sandbox.

    Raises:
        InvalidArgumentError: The count or an option is not possible for forks.
    """
    if not 1 <= count <= BATCH_ITEMS_MAX:
        raise InvalidArgumentError(f"count: must be 1 to {BATCH_ITEMS_MAX}", field="count")
    if request.wait_for_quota:
        raise InvalidArgumentError("wait_for_quota: a fork cannot wait", field="wait_for_quota")
    fork = pb.ForkSandboxRequest(
        request_id=request.request_id,
        sandbox=sandbox,
        count=count,
        name=request.name,
        spec=request.spec,
        only_disk=only_disk,
        without_memory=memory is False,
        require_memory=bool(memory),
        near=request.near,
    )
    fork = with_request_id(fork)  # the batch can send it again

    async def send(_: Sequence[pb.CreateSandboxRequest]) -> Sequence[pb.ItemResult]:
        timeout_s = copy_timeout_s(connection)
        answer = await connection.call(lambda stubs: stubs.sandboxes.ForkSandbox, fork, timeout_s)
        if answer.why_no_memory:
            warn(f"the forks have started without the running programs: {answer.why_no_memory}")
        return [pb.ItemResult(sandbox=each) for each in answer.sandboxes]

    each = pb.CreateSandboxRequest(wait_for_node=request.wait_for_node)
    return Batch(connection.timeout_s, [each] * count, send, count)


def delete_sandboxes(
    connection: Connection, ids: Iterable[str], *, force: bool = True, wait: bool = False
) -> Batch[pb.DeleteSandboxRequest]:
    """Return a batch that deletes sandboxes by their ids or names."""
    requests = [
        with_request_id(pb.DeleteSandboxRequest(sandbox=each, force=force, wait=wait))
        for each in ids
    ]

    async def send(chunk: Sequence[pb.DeleteSandboxRequest]) -> Sequence[pb.ItemResult]:
        request = pb.BatchDeleteSandboxesRequest(requests=chunk)
        answer = await connection.call(lambda stubs: stubs.sandboxes.BatchDeleteSandboxes, request)
        return answer.results

    chunk_items = _WAITING_CHUNK_ITEMS if wait else _CHUNK_ITEMS
    return Batch(connection.timeout_s, requests, send, chunk_items)


def split_into_chunks(sizes: Sequence[int], chunk_items: int) -> Iterator[list[int]]:
    """Yield lists of positions, in order; each list fits into one call.

    Args:
        sizes: The size of each request in bytes.
        chunk_items: The largest number of requests in a chunk.
    """
    chunk: list[int] = []
    chunk_bytes = 0
    for position, size in enumerate(sizes):
        if chunk and (len(chunk) == chunk_items or chunk_bytes + size > _CHUNK_BYTES):
            yield chunk
            chunk = []
            chunk_bytes = 0
        chunk.append(position)
        chunk_bytes += size
    if chunk:
        yield chunk


def _can_retry(error: PrismError) -> bool:
    status = getattr(error, "status", None)
    if status is None or has_trait(error.reason, "ended") or has_trait(error.reason, "full"):
        return False
    return status.code in _BUSY


async def create_copies(
    connection: Connection,
    request: pb.CreateSandboxRequest,
    count: int,
    timeout_s: float,
    *,
    all_or_nothing: bool = False,
    spread: str = "",
) -> list[pb.Sandbox]:
    """Create identical sandboxes, and wait until they accept commands. If one fails, delete all.

    The names get numbers, starting at 1. The wait fails if no sandbox has changed its state for
    `timeout_s`. The other options are as for `create_sandboxes`.
    """
    if count < 0:
        raise InvalidArgumentError("count must not be negative", field="count")
    requests = []
    for number in range(1, count + 1):
        copy = pb.CreateSandboxRequest()
        copy.CopyFrom(request)
        copy.name = f"{request.name}-{number}" if request.name else ""
        requests.append(copy)
    batch = create_sandboxes(connection, requests, all_or_nothing=all_or_nothing, spread=spread)
    return await start_all(connection, batch, timeout_s)


async def start_all(
    connection: Connection, batch: Batch[pb.CreateSandboxRequest], timeout_s: float
) -> list[pb.Sandbox]:
    """Send a batch, and wait for its sandboxes as `create_copies` does."""
    count = len(batch.requests)
    waits_for_node = any(request.wait_for_node for request in batch.requests)
    try:
        await batch.send()
        if batch.failed:
            failure = batch.failed[min(batch.failed)]
            failure.message = name_option(failure.message)
            raise failure
        position_by_id = {batch.succeeded[position].id: position for position in range(count)}
        new = list(batch.succeeded.values())
        waiting = wait_for_all(
            connection,
            new,
            READY,
            on_change=report_refusals(),
            waits_for_node=waits_for_node,
            is_enough=starts_now,
            timeout_s=timeout_s,
        )
        async for sandbox, error in waiting:
            if error is not None:
                raise error
            batch.succeeded[position_by_id[sandbox.id]] = sandbox
    except BaseException:
        await complete(lambda: _undo_creates(connection, batch))
        raise
    return [batch.succeeded[position] for position in range(count)]


async def _undo_creates(connection: Connection, batch: Batch[pb.CreateSandboxRequest]) -> None:
    """Delete the sandboxes of a batch. Ignore failures, which would hide the original error."""
    with suppress(PrismError, asyncio.TimeoutError):
        await wait_for(batch.repeat_unanswered(), CLEANUP_TIMEOUT_S)
    with suppress(PrismError):
        await delete_all(connection, (each.id for each in batch.succeeded.values()))


async def delete_all(connection: Connection, ids: Iterable[str]) -> Iterable[PrismError]:
    """Delete sandboxes with few calls, and return the errors. Missing sandboxes are ignored."""
    batch = delete_sandboxes(connection, ids)
    await batch.send()
    return [error for error in batch.failed.values() if error.reason != "NOT_FOUND"]
