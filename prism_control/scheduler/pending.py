"""The queue of sandboxes that wait for a node.

Sandboxes with equal requirements have the same shape. If no node can take a shape, all its
sandboxes are parked together, so 100,000 sandboxes that cannot be placed cost no more than one.
Within a shape, and between the shapes of a project that are not parked, the order is priority
(highest first), then arrival.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Iterable
from typing import Final, NamedTuple

from prism_contract.backoff import backoff_delay
from prism_control.scheduler.views import NodeView, QueueEntry, Shape
from prism_control.state.commands import Explanation
from prism_control.state.model import NO_SUITABLE_NODE, PlacementRefusal

#: First retry interval of a parked shape. It doubles with each attempt.
_RETRY_MS_MIN: Final = 1000
#: The interval can grow this long, because retries are only a fallback: freed capacity unparks
#: every shape that it could fit.
_RETRY_MS_MAX: Final = 30_000
#: Retry interval of a shape whose room is held for others. No event says when the hold ends.
_KEPT_OUT_RETRY_MS: Final = 2000
#: The interval is at least this time multiplied by the number of waiting shapes, because each retry
#: may examine all nodes.
_KEPT_OUT_SHAPE_MS: Final = 10
#: Maximum sandboxes of a shape that are updated when its explanation changes, because each update
#: increases the revision.
_REEXPLAINED_MAX: Final = 100
#: Outdated entries are removed when they are more than half of a queue and more than this number.
_STALE_MAX: Final = 64
#: Maximum entries that one search for unexplained sandboxes examines.
_SEARCHED_MAX: Final = 2000


class Diagnosis(NamedTuple):
    """Why sandboxes wait: the fields of an `Explanation`. The message is empty if unknown."""

    message: str = ""
    refusals: tuple[PlacementRefusal, ...] = ()
    reason: str = ""


def no_suitable_node(details: str, refusals: tuple[PlacementRefusal, ...] = ()) -> Diagnosis:
    """Return the diagnosis that no existing node can run the sandboxes, not even an empty one."""
    return Diagnosis(f"no node can run it{details}", refusals, NO_SUITABLE_NODE)


def diagnose_only_node(node: str, view: NodeView, shape: Shape, refusal: str | None) -> Diagnosis:
    """Return the diagnosis for sandboxes that can only use one node, which `node` describes."""
    refusals = (PlacementRefusal(view.row.id, view.row.name, refusal),) if refusal else ()
    if view.could_run(shape):
        return Diagnosis(f"waiting for {node}", refusals)
    return no_suitable_node(f", not even {node}", refusals)


class ShapeQueue:
    """The pending sandboxes of one shape."""

    def __init__(self, shape: Shape) -> None:
        self.shape = shape
        #: Resources that one sandbox of this shape uses.
        self.held = shape.needs
        #: Heap of entries. An entry is outdated if its sandbox is no longer pending or has a new
        #: epoch.
        self.entries: list[QueueEntry] = []
        #: Number of pending sandboxes, which excludes outdated entries.
        self.members = 0
        #: The heap of the ready shapes of its project.
        self.ready: list[tuple[QueueEntry, Shape]] = []
        #: The entry under which the shape is in the heap of ready shapes; None if it is not there.
        self.ready_entry: QueueEntry | None = None
        #: Whether no node was found, so that the shape waits for freed capacity or for `retry_ms`.
        self.parked = False
        self.attempts = 0
        #: When to search again for sandboxes that these sandboxes may preempt.
        self.preempt_ms = 0
        self.preempt_failures = 0
        self.retry_ms = 0
        #: Since when no node has had room for the shape; None means that a node has room.
        self.waits_since_ms: int | None = None
        #: Whether the sandboxes wait only because capacity is held for others.
        self.blocked_by_hold = False
        #: When the last turn of this shape ended without success, so that other shapes come first;
        #: -1: never.
        self.turn_failed_ms = -1
        #: The latest diagnosis. It may be replaced from `explain_ms` on.
        self.explanation: Diagnosis | None = None
        self.explain_ms = 0
        #: Ids of the sandboxes whose row has the explanation, or an earlier one.
        self.explained: set[str] = set()
        #: Position in `entries` at which the search for unexplained sandboxes continues.
        self.explain_cursor = 0

    @property
    def has_no_suitable_node(self) -> bool:
        """Whether the latest explanation says that no existing node can run the sandboxes."""
        return self.explanation is not None and self.explanation.reason == NO_SUITABLE_NODE

    @property
    def is_gang(self) -> bool:
        """Whether the sandboxes start together."""
        return self.shape.gang is not None and self.shape.gang.together

    def park(self, now_ms: int) -> None:
        """Set the shape aside until the next retry."""
        self.parked = True
        if self.waits_since_ms is None:
            self.waits_since_ms = now_ms
        self.retry_ms = now_ms + backoff_delay(self.attempts, _RETRY_MS_MIN, _RETRY_MS_MAX)
        self.attempts += 1

    def block_by_hold(self, now_ms: int, shapes: int) -> None:
        """Record that only a hold keeps this parked shape out.

        `shapes` counts the waiting shapes.
        """
        self.blocked_by_hold = True
        delay_ms = max(_KEPT_OUT_RETRY_MS, shapes * _KEPT_OUT_SHAPE_MS)
        self.retry_ms = min(self.retry_ms, now_ms + delay_ms)


class PendingSandboxes:
    """All sandboxes that wait for a node, grouped by shape."""

    def __init__(self) -> None:
        #: Epoch and queue of each pending sandbox. Entries that differ are outdated.
        self._members: dict[str, tuple[int, ShapeQueue]] = {}
        self._shapes: dict[Shape, ShapeQueue] = {}
        #: By project: heap of (entry, shape) of the ready shapes. An item is outdated if the shape
        #: now has another `ready_entry`.
        self._ready: dict[str, list[tuple[QueueEntry, Shape]]] = {}

    def __len__(self) -> int:
        return len(self._members)

    def shapes(self) -> list[ShapeQueue]:
        """Return the queues of all shapes with pending sandboxes."""
        return list(self._shapes.values())

    def has_shape(self, shape: Shape) -> bool:
        """Whether any sandbox of this shape is pending."""
        return shape in self._shapes

    def add(self, entry: QueueEntry, shape: Shape) -> None:
        """Add a PENDING sandbox. Adding it again has no effect."""
        key = entry[3]
        known = self._members.get(key)
        if known is not None:
            if known[0] == entry[2]:
                return
            self.remove(key)
        queue = self._shapes.get(shape)
        if queue is None:
            queue = self._shapes[shape] = ShapeQueue(shape)
            queue.ready = self._ready.setdefault(shape.project, [])
        elif entry[0] < self.first_parked(queue)[0]:
            # The shape may be parked only because room is held for a priority that this sandbox
            # exceeds. The sandbox may also find victims where the others found none.
            queue.parked = False
            queue.preempt_ms = 0
            queue.preempt_failures = 0
        elif queue.is_gang:
            # This sandbox may be the last member that the gang was waiting for.
            queue.parked = False
        heapq.heappush(queue.entries, entry)
        queue.members += 1
        self._members[key] = (entry[2], queue)
        if not queue.parked:
            self._make_ready(queue)

    def remove(self, sandbox_id: str) -> None:
        """Remove a sandbox; an unknown id is ignored."""
        known = self._members.pop(sandbox_id, None)
        if known is not None:
            queue = known[1]
            queue.members -= 1
            queue.explained.discard(sandbox_id)
            if not queue.members:
                del self._shapes[queue.shape]
            elif len(queue.entries) > 2 * queue.members + _STALE_MAX:
                queue.entries = [one for one in queue.entries if self._is_current(one, queue)]
                heapq.heapify(queue.entries)
                queue.explain_cursor = 0

    def forget(self, project: str) -> None:
        """Remove the empty heap of a project that has no sandboxes."""
        self._ready.pop(project, None)

    def ready_projects(self) -> list[str]:
        """Return the projects that may have sandboxes to place."""
        return [project for project, ready in self._ready.items() if ready]

    def has_ready(self) -> bool:
        """Whether any shape is not parked."""
        return any(self.first(project) is not None for project in self.ready_projects())

    def first(self, project: str = "") -> tuple[QueueEntry, ShapeQueue] | None:
        """Return a project's next sandbox and its queue; None if all its shapes are parked."""
        ready = self._ready.get(project)
        while ready:
            entry, shape = ready[0]
            queue = self._shapes.get(shape)
            if queue is not None and queue.ready_entry is entry:
                self._drop_stale(queue)
                if queue.entries[0] is entry:
                    return entry, queue
                heapq.heappop(ready)
                queue.ready_entry = None
                self._make_ready(queue)
            else:
                heapq.heappop(ready)
        return None

    def pop(self, queue: ShapeQueue) -> None:
        """Remove the sandbox that `first` returned."""
        heapq.heappop(queue.ready)
        queue.ready_entry = None
        entry = heapq.heappop(queue.entries)
        queue.waits_since_ms = None
        queue.blocked_by_hold = False
        self.remove(entry[3])
        if queue.members:
            self._drop_stale(queue)
            self._make_ready(queue)

    def park(self, queue: ShapeQueue, now_ms: int) -> None:
        """Park the shape that `first` returned."""
        heapq.heappop(queue.ready)
        queue.ready_entry = None
        queue.park(now_ms)

    def first_parked(self, queue: ShapeQueue) -> QueueEntry:
        """Return the first sandbox of a shape, even if the shape is parked."""
        self._drop_stale(queue)
        return queue.entries[0]

    def pop_parked(self, queue: ShapeQueue) -> None:
        """Remove the sandbox that `first_parked` returned."""
        self.remove(heapq.heappop(queue.entries)[3])

    def unpark(self, queue: ShapeQueue, *, capacity_freed: bool) -> None:
        """Make a parked shape ready again; `capacity_freed` also resets its retry interval."""
        queue.parked = False
        if capacity_freed:
            queue.attempts = 0
        self._drop_stale(queue)
        self._make_ready(queue)

    def set_explanation(self, queue: ShapeQueue, diagnosis: Diagnosis) -> None:
        """Set the explanation of a shape; if it is new, some sandboxes will be updated with it.

        All sandboxes are updated if NO_SUITABLE_NODE is set or cleared, because calls that wait for
        a sandbox depend on this reason.
        """
        if queue.explanation != diagnosis:
            if queue.has_no_suitable_node != (diagnosis.reason == NO_SUITABLE_NODE):
                queue.explained.clear()
            queue.explanation = diagnosis
            current_ids = (entry[3] for entry in queue.entries if self._is_current(entry, queue))
            queue.explained.difference_update(itertools.islice(current_ids, _REEXPLAINED_MAX))
            queue.explain_cursor = 0

    def explain(self, queue: ShapeQueue, limit: int) -> Explanation | None:
        """Return the explanation for up to `limit` sandboxes that do not have it yet."""
        if queue.explanation is None or len(queue.explained) >= queue.members:
            return None
        sandbox_ids: list[str] = []
        end = min(queue.explain_cursor + _SEARCHED_MAX, len(queue.entries))
        while queue.explain_cursor < end and len(sandbox_ids) < limit:
            entry = queue.entries[queue.explain_cursor]
            queue.explain_cursor += 1
            if entry[3] not in queue.explained and self._is_current(entry, queue):
                sandbox_ids.append(entry[3])
                queue.explained.add(entry[3])
        if queue.explain_cursor >= len(queue.entries):
            queue.explain_cursor = 0
        return Explanation(tuple(sandbox_ids), *queue.explanation) if sandbox_ids else None

    def reset_explained(self, sandbox_ids: Iterable[str]) -> None:
        """Record that these sandboxes did not receive their explanation."""
        for key in sandbox_ids:
            known = self._members.get(key)
            if known is not None:
                known[1].explained.discard(key)
                known[1].explain_cursor = 0

    def _is_current(self, entry: QueueEntry, queue: ShapeQueue) -> bool:
        known = self._members.get(entry[3])
        return known is not None and known[0] == entry[2] and known[1] is queue

    def _drop_stale(self, queue: ShapeQueue) -> None:
        while queue.entries and not self._is_current(queue.entries[0], queue):
            heapq.heappop(queue.entries)

    def _make_ready(self, queue: ShapeQueue) -> None:
        """Add a shape to the ready shapes, under its first entry, which may be outdated."""
        first = queue.entries[0]
        if queue.ready_entry is not first:
            queue.ready_entry = first
            heapq.heappush(queue.ready, (first, queue.shape))
