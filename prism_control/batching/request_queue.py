"""A bounded queue of requests that wait to be proposed. It also decides when to batch them."""

import asyncio
import itertools
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

from prism_contract.errors import PrismError, QueueFullError
from prism_control.batching.fair_queue import PopFilter
from prism_control.batching.project_queue import ProjectQueue
from prism_control.state.commands import Command, CreateSandbox, DeleteSandbox
from prism_control.state.results import Result

#: With up to this many concurrent requests, a batch waits for all of them: one entry carries all.
_WAIT_FOR_ALL_MAX: Final = 8
#: With more concurrent requests, a batch waits for this share of them. The others are in the entry
#: before it.
_BATCH_TARGET_SHARE: Final = 1 / 3
#: The minimum cost of a request in the fair queue, in bytes.
_COST_MIN: Final = 256
#: Factor for the measured concurrency after each completed entry, so that old peaks fade.
_CONCURRENCY_DECAY: Final = 0.98
#: Retry hint of a full queue while no drain rate is known.
_RETRY_DEFAULT_S: Final = 0.25
#: Lower bound of the estimated wait, so that clients do not retry in a tight loop.
_RETRY_MIN_S: Final = 0.05
#: Upper bound of the estimated wait, for a queue that hardly drains.
_RETRY_MAX_S: Final = 10.0
#: Pause after a failed proposal, unless the error asks for a longer one.
_PAUSE_MIN_S: Final = 0.1
#: The longest pause after a failed proposal, whatever the error asks for.
_PAUSE_MAX_S: Final = 2.0


@dataclass(frozen=True, slots=True)
class BatchingSettings:
    """Settings from the batching flags of `prismd`. The defaults accept a burst of 10,000 creates.

    Attributes:
        enabled: If False, every request becomes a log entry of its own.
        create_queue_size: Maximum number of waiting creates.
        delete_queue_size: Maximum number of waiting deletes.
        threshold: Batch when more requests than this wait in a queue.
        interval_ms: Also batch when requests arrive less than this many milliseconds apart.
    """

    enabled: bool = True
    create_queue_size: int = 12_000
    delete_queue_size: int = 22_000
    threshold: int = 50
    interval_ms: int = 250


class Caller(Protocol):
    """Receives the result of a request. An `asyncio.Future` is a Caller."""

    def done(self) -> bool:
        """Return True if the caller was cancelled or already has its result."""

    def set_result(self, result: Result, /) -> None:
        """Deliver the result."""

    def set_exception(self, error: Exception, /) -> None:
        """Deliver an error instead of a result."""


class BatchWaiter:
    """A Caller for a group of requests: one future completes when every request has its outcome.

    The outcomes themselves are in `PendingRequest.outcome`.

    Args:
        count: Number of requests in the group.
    """

    def __init__(self, count: int) -> None:
        self._remaining = count
        self._future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        #: As in `Caller`.
        self.done = self._future.done
        if not count:
            self._future.set_result(None)

    async def wait(self) -> None:
        """Return when all requests have an outcome."""
        await self._future

    def set_result(self, _: object) -> None:
        """Count one finished request."""
        self._remaining -= 1
        if not self._remaining:
            self._future.set_result(None)

    def set_exception(self, error: Exception) -> None:
        """Count one failed request. An error that is no PrismError is a bug and fails the group."""
        if isinstance(error, PrismError):
            self.set_result(error)
        else:
            self._future.set_exception(error)


_sequence: Final = itertools.count()


class PendingRequest:
    """A command that waits to be proposed, with the callers that wait for its result.

    There are several callers if a client sent the request again while the first one still waited.

    Args:
        command: The command to propose.
        size: Approximate encoded size in bytes.
        caller: Receives the result.
    """

    __slots__ = ("callers", "command", "outcome", "sequence", "size")

    def __init__(self, command: Command, size: int, caller: Caller) -> None:
        self.command = command
        self.size = size
        self.callers: list[Caller] = [caller]
        #: Increases in order of arrival, over all queues.
        self.sequence = next(_sequence)
        #: None until the request has succeeded or failed.
        self.outcome: Result | PrismError | None = None

    def done(self) -> bool:
        """Return whether no caller waits any more."""
        callers = self.callers
        if len(callers) == 1:  # the usual case
            return callers[0].done()
        return all(caller.done() for caller in callers)

    def set_result(self, result: Result) -> None:
        """Deliver the result to all callers."""
        self.outcome = result
        for caller in self.callers:
            if not caller.done():
                caller.set_result(result)

    def set_exception(self, error: Exception) -> None:
        """Deliver an error to all callers."""
        if isinstance(error, PrismError):
            self.outcome = error
        for caller in self.callers:
            if not caller.done():
                caller.set_exception(error)


#: Commands that have a queue of their own. They come from users and carry a request id.
_WITH_REQUEST_ID: Final = (CreateSandbox, DeleteSandbox)


def _is_repeat(command: CreateSandbox | DeleteSandbox, waiting: Command) -> bool:
    """Return whether two commands with the same request id ask for the same thing.

    If they do not, both are proposed, and the state machine refuses the second one.
    """
    return (
        type(command) is type(waiting)
        and command.fingerprint == waiting.fingerprint
        and command.project == waiting.project
    )


class RequestQueue:
    """A bounded queue that is fair between projects and decides when its requests are batched.

    Args:
        op: Name of the queue in metrics and errors: create, delete or other.
        capacity: Maximum number of waiting requests.
        settings: When to batch.
        weight_of: Returns the weight of a project.
    """

    def __init__(
        self,
        op: str,
        capacity: int,
        settings: BatchingSettings,
        weight_of: Callable[[str], int] = lambda _: 1,
    ) -> None:
        self.op = op
        self.capacity = capacity
        #: The waiting requests.
        self.items: ProjectQueue[PendingRequest] = ProjectQueue(weight_of)
        #: Request id → waiting request, for those that have an id.
        self._by_request_id: dict[str, PendingRequest] = {}
        self._settings = settings
        self._last_arrival = float("-inf")
        self._interval_s = float("inf")
        #: Completed requests per second, smoothed; 0 while not measured.
        self.drain_rate = 0.0
        self._drained_at = 0.0
        #: Requests that were proposed and have no result yet.
        self.in_flight = 0
        #: Recent peak of concurrent requests: those that wait plus those in flight.
        self._concurrency = 0.0
        #: Arrival time of the first request after the queue was last empty.
        self.first_arrival = 0.0

    def put(
        self, items: Sequence[PendingRequest], now: float, client: str = "", project: str = ""
    ) -> list[PendingRequest]:
        """Add requests that arrived together.

        A request that repeats a waiting one shares its place in the queue and its result.

        Args:
            items: The requests.
            now: Current monotonic time in seconds.
            client: The client that sent them.
            project: The project to which they all belong.

        Returns:
            The requests that were removed because the queue is full: the newest ones of the project
            with the most waiting requests. The caller fails them with `full_error`.
        """
        added: list[tuple[PendingRequest, int]] = []
        by_request_id = self._by_request_id
        for item in items:
            command = item.command
            if isinstance(command, _WITH_REQUEST_ID) and command.request_id:
                first = by_request_id.setdefault(command.request_id, item)
                if first is not item and _is_repeat(command, first.command):
                    first.callers.append(item)
                    continue
            added.append((item, item.size if item.size > _COST_MIN else _COST_MIN))
        if not added:
            return []
        self._interval_s = now - self._last_arrival if len(added) == 1 else 0.0
        self._last_arrival = now
        if not self.items:
            self.first_arrival = now
        self.items.push(project, client, added)
        excess = range(len(self.items) - self.capacity)
        return self._forget_ids([self.items.evict(project, client) for _ in excess])

    def pop(
        self, count_max: int, allowed: PopFilter[PendingRequest] | None = None
    ) -> list[PendingRequest]:
        """Remove and return the next requests, as `ProjectQueue.pop` does."""
        return self._forget_ids(self.items.pop(count_max, allowed))

    def _forget_ids(self, items: list[PendingRequest]) -> list[PendingRequest]:
        by_request_id = self._by_request_id
        for item in items:
            command = item.command
            if (
                isinstance(command, _WITH_REQUEST_ID)
                and by_request_id.get(command.request_id) is item
            ):
                del by_request_id[command.request_id]
        return items

    def full_error(self) -> QueueFullError:
        """Return the error for a request that does not fit, with a hint when to retry."""
        return QueueFullError(
            f"the {self.op} queue is full: {self.capacity} requests are waiting; retry later",
            retry_after_s=self._retry_after_s(),
        )

    def is_batching(self, now: float) -> bool:
        """Return whether several requests may share a log entry at the monotonic time `now`."""
        if not self._settings.enabled:
            return False
        if len(self.items) > self._settings.threshold:
            return True
        interval_s = max(self._interval_s, now - self._last_arrival)
        return interval_s * 1000 < self._settings.interval_ms

    @property
    def batch_target(self) -> float:
        """Number of waiting requests at which a batch is sent before its maximum wait is over.

        A client that waits for its result sends no further request. When most of the known clients
        have a request here, waiting longer would bring almost no more requests.
        """
        return min(
            self._concurrency, max(_WAIT_FOR_ALL_MAX, _BATCH_TARGET_SHARE * self._concurrency)
        )

    def mark_proposed(self, count: int) -> None:
        """Record that requests were removed from the queue in order to be proposed."""
        self.in_flight += count
        self._concurrency = max(self._concurrency, len(self.items) + self.in_flight)

    def mark_done(self, count: int, now: float, committed: bool) -> None:
        """Record that proposed requests have completed.

        Args:
            count: Number of requests.
            now: Current monotonic time in seconds.
            committed: False if they failed; then they do not count for the drain rate.
        """
        self.in_flight -= count
        self._concurrency *= _CONCURRENCY_DECAY
        if not committed:
            return
        elapsed_s = now - self._drained_at
        self._drained_at = now
        if 0 < elapsed_s < 1:
            self.drain_rate += 0.2 * (count / elapsed_s - self.drain_rate)

    def _retry_after_s(self) -> float:
        # A retry has a fair chance once a tenth of the queue has been processed.
        wait_s = self.capacity / 10 / self.drain_rate if self.drain_rate else _RETRY_DEFAULT_S
        wait_s = min(max(wait_s, _RETRY_MIN_S), _RETRY_MAX_S)
        return wait_s * random.uniform(1.0, 1.5)  # noqa: S311


async def pause_after(error: PrismError) -> None:
    """Wait before the next proposal for as long as the error suggests, within limits."""
    await asyncio.sleep(min(max(error.retry_after_s or 0.0, _PAUSE_MIN_S), _PAUSE_MAX_S))
