"""Turns requests into log entries: one entry per request at low load, group commit under load.

The driver calls `Batcher.take` in each iteration of its loop, when the previous entries have been
handed to the disk. A batch therefore holds what arrived in the meantime, and no request waits for a
fixed time window. Under load, requests wait a few milliseconds more so that more of them share an
entry.

An entry with creates also places their sandboxes: see `placements.py`.
"""

import asyncio
import math
import time
from collections.abc import Callable, Sequence
from functools import partial
from itertools import groupby
from typing import Final

from prism_contract.errors import (
    DiskFullError,
    InvalidArgumentError,
    PrismError,
    QuotaExceededError,
    StoppingError,
)
from prism_control.batching.clock import ClusterClock
from prism_control.batching.fair_queue import PopFilter
from prism_control.batching.placements import PlacementProposer
from prism_control.batching.request_queue import (
    BatchingSettings,
    BatchWaiter,
    PendingRequest,
    RequestQueue,
)
from prism_control.metrics import BatcherMetrics
from prism_control.state import commands
from prism_control.state.commands import (
    Command,
    CreateGang,
    CreateSandbox,
    DeleteSandbox,
    LoseNode,
    RegisterNode,
    ReportSandboxes,
    ReviveNode,
    SuspectNode,
)
from prism_control.state.machine import Machine
from prism_control.state.results import Result
from prism_daemon_base import caller
from prism_daemon_base.fairness import QuietOwners

#: Items in one entry. An entry is applied without a pause: about 10 ms with placements.
_BATCH_ITEMS_MAX: Final = 1000
#: An entry is also full at this size, because a few large specs can outweigh many small ones.
_BATCH_BYTES_MAX: Final = 1 * 2**20
#: Byte limit for entries of the queue `other`. One of its items may hold a thousand reports of
#: about 60 bytes each. Without this limit one entry held the reports of all agents and took 70 ms.
_OTHER_BYTES_MAX: Final = 96 * 2**10
#: Maximum number of entries that one call of `take` returns.
_ENTRIES_PER_TAKE_MAX: Final = 64
#: Capacity of the queue `other`: stop, start, and what the leader itself proposes. The callers
#: limit themselves; this is only a safety net.
_OTHER_QUEUE_SIZE: Final = 20_000
#: Under load, creates and deletes wait at least this long for others to share their entry, because
#: an entry costs the leader, its followers and the disk as much as dozens of requests. A single
#: request never waits.
_LINGER_MIN_S: Final = 0.005
#: The wait grows with the request rate, up to this value at `_LINGER_MAX_RATE` requests per second.
#: In such a burst requests wait much longer for each other anyway.
_LINGER_MAX_S: Final = 0.03
#: Requests per second at which the wait reaches `_LINGER_MAX_S`.
_LINGER_MAX_RATE: Final = 2500.0
#: How long placements and reports wait. Each covers many sandboxes, and they can share one commit.
_LINGER_OTHER_S: Final = 0.01
#: During a burst, admission control admits only a few creates at a time. An entry for each such
#: group would multiply the messages to followers and agents. So while more creates are coming, all
#: queues wait until `_BURST_ITEMS` creates have arrived, but at most for `_LINGER_BURST_S`.
_BURST_ITEMS: Final = 128
#: The longest wait for `_BURST_ITEMS` creates.
_LINGER_BURST_S: Final = 0.1
#: After a request of a quiet project, or a request such as a stop, the wait for bursts is disabled
#: for this time, because the caller also waits for the report of an agent.
_INTERACTIVE_WINDOW_S: Final = 0.5
#: Interval at which the batcher checks whether waiting requests are due.
_TICK_S: Final = 0.0025
#: The maximum number of requests of one queue that are proposed and have no result yet: one batch
#: that is being replicated and one that is being written. Other requests wait in the fair queue,
#: where a new client's request can overtake most of them. In the log it could overtake none.
_IN_FLIGHT_MAX: Final = 2 * _BATCH_ITEMS_MAX
#: The same limit in a cluster with several projects, where a burst must delay the others less. With
#: 500, the leader needed 14 to 30 % more CPU time for each create of a batch.
_IN_FLIGHT_SHARED_MAX: Final = 1000
#: The queues hold the leader's own commands and those of nodes under this name, which no project
#: can have, and serve them first: users wait for their results.
_INTERNAL: Final = "/"
#: The share of `_INTERNAL` in the queues, on the scale of the projects' weights.
_INTERNAL_WEIGHT: Final = 1000
#: Above this rate of creates and deletes per second, creates wait for larger batches. The rate is
#: averaged over `_RATE_WINDOW_S`.
_BUSY_RATE: Final = 400.0
#: Above this lower rate, all other requests wait for the next create's commit.
_STEADY_RATE: Final = 120.0
#: The longest wait for the next create's commit, between `_STEADY_RATE` and `_BUSY_RATE`.
_LINGER_STEADY_S: Final = 0.02
#: Time constant of the moving average of the request rate.
_RATE_WINDOW_S: Final = 0.1
#: Commands that concern one node and must stay in order.
_NODE_COMMANDS: Final = (ReportSandboxes, RegisterNode, LoseNode, SuspectNode, ReviveNode)


def _kind_of(item: PendingRequest) -> tuple[type[Command], str]:
    """Return the type of a command and the node it concerns; "" if it concerns none.

    Commands about one node stay in order, whoever sends them: a node's registration must not
    overtake its loss or its earlier reports.
    """
    command = commands.inner(item.command)
    return type(command), command.node_id if isinstance(command, _NODE_COMMANDS) else ""


def _is_encodable(item: PendingRequest) -> bool:
    """Return whether a command can be encoded. If not, fail its request."""
    try:
        commands.encode(commands.Proposal(0, (item.command,)))
    except (OverflowError, ValueError) as error:
        item.set_exception(
            InvalidArgumentError(f"the request cannot be written to the log: {error}")
        )
        return False
    return True


class EntryBatch:
    """The requests that share one log entry.

    Args:
        items: The requests.
        at_ms: Time of the entry, in milliseconds since 1970.
        on_done: Called once with True if the entry was committed, or False if it failed.
    """

    def __init__(
        self, items: Sequence[PendingRequest], at_ms: int, on_done: Callable[[bool], None]
    ) -> None:
        self._items = items
        self._on_done = on_done
        self.proposal = commands.Proposal(at_ms, tuple([item.command for item in items]))
        self.data = commands.encode(self.proposal)

    def resolve(self, result: object) -> None:
        """Deliver the results of an applied entry; `result` has one for each request, in order."""
        results: Sequence[Result] = result  # type: ignore[assignment]
        for item, answer in zip(self._items, results, strict=True):
            item.set_result(answer)
        self._on_done(True)

    def fail(self, error: Exception) -> None:
        """Deliver an error to all requests."""
        for item in self._items:
            item.set_exception(error)
        self._on_done(False)


class _RequestRate:
    """Measures requests per second as an exponentially decaying average."""

    def __init__(self) -> None:
        self._level = 0.0
        self._at = float("-inf")

    def add(self, count: int, now: float) -> None:
        """Record requests that arrived at the monotonic time `now`."""
        self._level = self._decayed(now) + count
        self._at = now

    def per_second(self, now: float) -> float:
        """Return the rate at the monotonic time `now`."""
        return self._decayed(now) / _RATE_WINDOW_S

    def _decayed(self, now: float) -> float:
        return self._level * math.exp((self._at - now) / _RATE_WINDOW_S)


class Batcher:
    """Collects commands on the leader and hands them to the driver as log entries.

    Runs in the event loop of the driver.

    Args:
        settings: From the command line flags.
        metrics: Counters and histograms.
        wake: Tells the driver to call `take`.
        has_free_space: Returns whether the leader's disk has enough free space for new entries.
        check: Raises a PrismError if a command must not be proposed now.
        machine: Returns the replicated state, which has the weights of the projects.
        are_more_coming: Returns whether creates wait for their admission, and will be here soon.
    """

    def __init__(
        self,
        settings: BatchingSettings,
        metrics: BatcherMetrics,
        wake: Callable[[], None],
        has_free_space: Callable[[], bool],
        check: Callable[[Command], None],
        machine: Callable[[], Machine],
        are_more_coming: Callable[[], bool] = lambda: False,
    ) -> None:
        self._are_more_coming = are_more_coming
        self._machine = machine
        self._check = check
        self._metrics = metrics
        self._wake = wake
        self._has_free_space = has_free_space
        self._creates = RequestQueue(
            "create", settings.create_queue_size, settings, self._weight_of
        )
        self._deletes = RequestQueue(
            "delete", settings.delete_queue_size, settings, self._weight_of
        )
        self._others = RequestQueue("other", _OTHER_QUEUE_SIZE, settings, self._weight_of)
        self._queues = (self._others, self._creates, self._deletes)
        #: Command type → queue. All other types go into `_others`.
        self._queue_of = {
            CreateSandbox: self._creates,
            CreateGang: self._creates,
            DeleteSandbox: self._deletes,
        }
        #: Set while this member leads.
        self.placements: PlacementProposer | None = None
        self._closed: PrismError | None = None
        #: Provides the timestamp of each entry.
        self.clock = ClusterClock()
        self._last_ms = 0
        #: Rate of creates and deletes.
        self._rate = _RequestRate()
        self._timer: asyncio.TimerHandle | None = None
        self._projects = QuietOwners()
        #: Whether a waiting create or delete should be proposed promptly, without waiting for
        #: others.
        self._is_prompt = False
        #: The arrival time of the last user request that was not part of a burst.
        self._last_interactive_s = -math.inf
        for queue in self._queues:
            metrics.rejected.labels(queue.op)
            metrics.batch_size.labels(queue.op)

    async def submit(self, command: Command, size: int = 256) -> Result:
        """Propose a command, and return its result when it is committed and applied.

        Args:
            command: The command.
            size: Approximate encoded size in bytes.

        Raises:
            QueueFullError, DiskFullError, StoppingError, NoLeaderError: Nothing was proposed.
            QuotaExceededError: Nothing was proposed: the project creates sandboxes too fast.
            OutcomeUnknownError: The command may still be committed.
        """
        self._check_open((command,))
        self._check(command)
        future: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
        self._put((PendingRequest(command, size, future),), caller.client.get())
        return await future

    async def submit_all(self, group: Sequence[tuple[Command, int]]) -> list[Result | PrismError]:
        """Propose several commands, and return the result or error of each, in the same order.

        If the queue has no space for all of them, the last ones fail with QueueFullError.

        Args:
            group: Pairs of command and approximate encoded size in bytes.

        Raises:
            DiskFullError, StoppingError: None of the commands was proposed.
        """
        self._check_open([command for command, _ in group])
        waiter = BatchWaiter(len(group))
        items = [PendingRequest(command, size, waiter) for command, size in group]
        checked: list[PendingRequest] = []
        for item in items:
            try:
                self._check(item.command)
                checked.append(item)
            except QuotaExceededError as error:
                item.set_exception(error)
        self._put(checked, caller.client.get())
        await waiter.wait()
        return [item.outcome for item in items if item.outcome is not None]

    def submit_each(
        self, group: Sequence[tuple[Command, int, str]]
    ) -> list[asyncio.Future[Result]]:
        """Propose the commands of several callers, and return a future for the result of each.

        A future gets the errors of `submit`. If it is cancelled in time, nothing is proposed.

        Args:
            group: For each: the command, its approximate encoded size in bytes, and the client.
        """
        self._metrics.group_size.observe(len(group))
        loop = asyncio.get_running_loop()
        futures: list[asyncio.Future[Result]] = [loop.create_future() for _ in group]
        by_client: dict[str, list[PendingRequest]] = {}
        try:
            self._check_open([command for command, _, _ in group])
        except PrismError as error:
            for future in futures:
                future.set_exception(error)
            return futures
        for (command, size, client), future in zip(group, futures, strict=True):
            try:
                self._check(command)
            except PrismError as error:
                future.set_exception(error)
            else:
                by_client.setdefault(client, []).append(PendingRequest(command, size, future))
        for client, items in by_client.items():
            self._put(items, client)
        return futures

    def _check_open(self, wanted: Sequence[Command]) -> None:
        if self._closed is not None:
            raise self._closed
        # Internal commands may use the rest of the disk: running sandboxes and the leases of their
        # nodes depend on them.
        if not self._has_free_space() and any(
            type(commands.inner(each)) not in commands.INTERNAL for each in wanted
        ):
            for each in wanted:
                queue = self._queue_of.get(type(each), self._others)
                self._metrics.rejected.labels(queue.op).inc()
            raise DiskFullError(
                "the leader's disk is full: writes are refused until there is free space; reads "
                "and running sandboxes are not affected",
                retry_after_s=5.0,
            )

    def _put(self, items: Sequence[PendingRequest], client: str) -> None:
        """Add a client's requests to the queues of their command types."""
        now = time.monotonic()
        for (kind, node_id), same_kind in groupby(items, key=_kind_of):
            queue = self._queue_of.get(kind, self._others)
            requests = list(same_kind)
            if queue is not self._others:
                self._rate.add(len(requests), now)
            is_internal = kind in commands.INTERNAL
            first = commands.inner(requests[0].command)
            project = _INTERNAL if is_internal else getattr(first, "project", "")
            if queue is not self._others and self._projects.record(project, now):
                self._is_prompt = True
                self._last_interactive_s = now
            elif queue is self._others and not is_internal:
                self._last_interactive_s = now
            for rejected in queue.put(requests, now, node_id or client, project):
                self._metrics.rejected.labels(queue.op).inc()
                rejected.set_exception(queue.full_error())
            self._schedule_take(queue, now)

    def _weight_of(self, project: str) -> int:
        if project == _INTERNAL:
            return _INTERNAL_WEIGHT
        return self._machine().weight(project)

    def _in_flight_left(self, queue: RequestQueue) -> int:
        """Return how many more requests of a queue may be proposed now."""
        return max(self._in_flight_max(queue) - queue.in_flight, 0)

    def _in_flight_max(self, queue: RequestQueue) -> int:
        is_shared = queue is not self._others and self._machine().has_other_projects
        return _IN_FLIGHT_SHARED_MAX if is_shared else _IN_FLIGHT_MAX

    @property
    def has_pending(self) -> bool:
        """Whether any request waits, even if it is not due yet."""
        return bool(self._others.items or self._creates.items or self._deletes.items)

    def take(self) -> Sequence[EntryBatch]:
        """Return the entries to propose now; empty if no request is due.

        A client's delete never overtakes a create that the same client sent before it.
        """
        now = time.monotonic()
        batches: list[EntryBatch] = []
        # If one queue is due, the others are taken too: an iteration of the driver costs more than
        # an entry. This also means that creates never leave later than deletes that followed them.
        if not any(self._is_ready(queue, now) for queue in self._queues):
            return batches
        self._is_prompt = False
        for queue in self._queues:
            items_max = min(_BATCH_ITEMS_MAX, self._in_flight_max(queue) // 2)
            if not queue.is_batching(now):
                items_max = 1
            while len(batches) < _ENTRIES_PER_TAKE_MAX:
                items = self._take_items(queue, min(items_max, self._in_flight_left(queue)))
                if not items:
                    break
                self._metrics.batch_size.labels(queue.op).observe(len(items))
                queue.mark_proposed(len(items))
                on_done = partial(self._on_entry_done, queue, len(items))
                if queue is self._creates and self.placements is not None:
                    items += self.placements.place_new(items)
                elif queue is self._others and self.placements is not None:
                    self.placements.protect_kept_room(items)
                batches.append(self._make_entry(items, on_done))
        for queue in self._queues:
            self._schedule_take(queue, now)
        return batches

    def _make_entry(
        self, items: Sequence[PendingRequest], on_done: Callable[[bool], None]
    ) -> EntryBatch:
        """Return an entry with the requests. A request that cannot be encoded is failed alone."""
        try:
            return EntryBatch(items, self._now_ms(), on_done)
        except (OverflowError, ValueError):
            encodable = [item for item in items if _is_encodable(item)]
            return EntryBatch(encodable, self._now_ms(), on_done)

    def _is_ready(self, queue: RequestQueue, now: float) -> bool:
        """Return whether requests of a queue can be proposed and have waited long enough."""
        return self._can_take(queue) and (not queue.is_batching(now) or self._is_due(queue, now))

    def _can_take(self, queue: RequestQueue) -> bool:
        """Return whether a queue has a request that can be proposed."""
        # Each iteration of the driver asks this for each queue, and most queues are empty.
        if not queue.items:
            return False
        if queue.in_flight >= _IN_FLIGHT_SHARED_MAX and not self._in_flight_left(queue):
            return False
        return queue is not self._deletes or queue.items.can_pop(self._filter_for(queue))

    def _filter_for(self, queue: RequestQueue) -> PopFilter[PendingRequest] | None:
        """Return the filter that keeps a client's deletes behind its creates, or None."""
        return self._follows_creates if queue is self._deletes and self._creates.items else None

    def _follows_creates(self, client: str, delete: PendingRequest) -> bool:
        """Return whether all creates that a client sent before this delete have been taken."""
        project = getattr(delete.command, "project", "")
        create = self._creates.items.first(project, client)
        return create is None or delete.sequence < create.sequence

    def _is_due(self, queue: RequestQueue, now: float) -> bool:
        """Return whether the requests of a queue have waited long enough for others."""
        rate = self._rate.per_second(now)
        busy_rate = _BUSY_RATE if queue is self._creates else _STEADY_RATE
        if rate <= busy_rate or len(queue.items) >= _BATCH_ITEMS_MAX:
            return True
        if self._are_more_coming() and now > self._last_interactive_s + _INTERACTIVE_WINDOW_S:
            linger_s = _LINGER_BURST_S if len(self._creates.items) < _BURST_ITEMS else 0.0
        elif queue is self._others:
            linger_s = _LINGER_OTHER_S if rate > _BUSY_RATE else _LINGER_STEADY_S
        elif len(self._creates.items) + len(self._deletes.items) >= queue.batch_target:
            # Both queues count: a client that waits for its delete sends no create meanwhile.
            return True
        elif self._is_prompt:
            linger_s = _LINGER_MIN_S
        elif rate <= _BUSY_RATE:
            linger_s = _LINGER_STEADY_S
        else:
            share = min(rate / _LINGER_MAX_RATE, 1.0)
            linger_s = max(_LINGER_MIN_S, _LINGER_MAX_S * share)
        return now >= queue.first_arrival + linger_s

    def _schedule_take(self, queue: RequestQueue, now: float) -> None:
        """Wake the driver now if the queue is ready, or else start the timer that does it later."""
        if self._is_ready(queue, now):
            self._wake()
        elif self._timer is None and self._can_take(queue):
            self._timer = asyncio.get_running_loop().call_later(_TICK_S, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        now = time.monotonic()
        waiting = [queue for queue in self._queues if self._can_take(queue)]
        if any(self._is_due(queue, now) for queue in waiting):
            self._wake()
        elif waiting:
            self._timer = asyncio.get_running_loop().call_later(_TICK_S, self._on_timer)

    def fail_all(self, error: PrismError) -> None:
        """Fail all waiting requests. They were not proposed, so the callers can safely retry."""
        for queue in self._queues:
            while items := queue.pop(_BATCH_ITEMS_MAX):
                for item in items:
                    item.set_exception(error)

    def close(self) -> None:
        """Refuse new requests and fail the waiting ones."""
        self._closed = StoppingError(
            "this control node is stopping; nothing was proposed", retry_after_s=0.5
        )
        self.fail_all(self._closed)

    def queues(self) -> dict[str, tuple[int, int, bool]]:
        """Return for each queue, by name: its length, its capacity, and whether it batches now."""
        now = time.monotonic()
        return {q.op: (len(q.items), q.capacity, q.is_batching(now)) for q in self._queues}

    def _take_items(self, queue: RequestQueue, count_max: int) -> list[PendingRequest]:
        items: list[PendingRequest] = []
        size = 0
        size_max = _OTHER_BYTES_MAX if queue is self._others else _BATCH_BYTES_MAX
        while len(items) < count_max and size < size_max:
            popped = queue.pop(count_max - len(items), self._filter_for(queue))
            if not popped:
                break
            for item in popped:
                # Skip cancelled requests. Such a create would make a sandbox that nobody knows
                # about.
                if not item.done():
                    items.append(item)
                    size += item.size
        return items

    def _on_entry_done(self, queue: RequestQueue, count: int, committed: bool) -> None:
        """Record the end of an entry with `count` requests of a queue."""
        now = time.monotonic()
        queue.mark_done(count, now, committed)
        for each in self._queues:
            self._schedule_take(each, now)

    def _now_ms(self) -> int:
        """Return the time of the cluster in milliseconds since 1970; it never goes back."""
        self._last_ms = max(self._last_ms, self.clock.now_ms())
        return self._last_ms
