"""A queue that serves projects by their weights, and within a project its clients in turn.

So a project cannot get a larger share by opening more connections. The algorithm is start-time fair
queuing (Goyal, Vin and Cheng 1996): a project's virtual time advances by the cost of its removed
items, divided by its weight, and the project with the earliest time is next. A project whose first
item arrives begins at the current virtual time, so it is served before the rest of a long queue.
If its earlier items have ended at a later time, it begins there.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Sequence
from typing import Generic

from prism_control.batching.fair_queue import FairQueue, PopFilter, T


class _Project(Generic[T]):
    """The waiting items of one project."""

    __slots__ = ("items", "name", "time")

    def __init__(self, name: str, time: float) -> None:
        self.name = name
        #: Each client is a flow. Never empty while the queue contains the project.
        self.items: FairQueue[T] = FairQueue()
        #: The cost that the project has used, in bytes for each unit of weight.
        self.time = time

    def __lt__(self, other: _Project[T]) -> bool:
        return self.time < other.time


class ProjectQueue(Generic[T]):
    """A queue that is fair between projects and their clients. Callers limit it with `evict`.

    Args:
        weight_of: Returns the weight of a project, which is above 0.
    """

    def __init__(self, weight_of: Callable[[str], int]) -> None:
        self._weight_of = weight_of
        self._projects: dict[str, _Project[T]] = {}
        #: Heap of the same projects.
        self._turns: list[_Project[T]] = []
        #: The time of the project that was served last.
        self._time = 0.0
        #: The times of the projects that have left since the queue was last empty. Without them,
        #: projects that send one item at a time would always be first.
        self._finish_times: dict[str, float] = {}
        self._length = 0

    def __len__(self) -> int:
        return self._length

    def first(self, project: str, client: str) -> T | None:
        """Return a client's oldest item in a project, or None if it has none."""
        existing = self._projects.get(project)
        return None if existing is None else existing.items.first(client)

    def can_pop(self, allowed: PopFilter[T] | None = None) -> bool:
        """Return whether `pop` with the same filter would return an item."""
        if allowed is None:
            return bool(self._length)
        return any(project.items.can_pop(allowed) for project in self._turns)

    def push(self, project: str, client: str, items: Sequence[tuple[T, int]]) -> None:
        """Append items of a client, as `FairQueue.push` does."""
        if not items:
            return
        state = self._projects.get(project)
        if state is None:
            if not self._projects:
                self._finish_times.clear()
            start = max(self._time, self._finish_times.pop(project, 0.0))
            state = self._projects[project] = _Project(project, start)
            heapq.heappush(self._turns, state)
        state.items.push(client, items)
        self._length += len(items)

    def pop(self, count_max: int, allowed: PopFilter[T] | None = None) -> list[T]:
        """Remove and return items of the next client of the next project.

        Args:
            count_max: Maximum number of items.
            allowed: Takes a client and its first item; returns whether it may be removed now.

        Returns:
            The items, oldest first; empty if the queue is empty or the filter allows no item.
        """
        held_back: list[_Project[T]] = []
        popped: list[T] = []
        while self._turns and not popped:
            project = self._turns[0]
            cost = project.items.cost_served
            popped = project.items.pop(count_max, allowed)
            if not popped:
                held_back.append(heapq.heappop(self._turns))
                continue
            self._time = project.time
            cost = project.items.cost_served - cost
            project.time += cost / self._weight_of(project.name)
            self._length -= len(popped)
            if project.items:
                heapq.heapreplace(self._turns, project)
            else:
                heapq.heappop(self._turns)
                del self._projects[project.name]
                self._finish_times[project.name] = project.time
        for project in held_back:
            heapq.heappush(self._turns, project)
        return popped

    def evict(self, project: str, client: str) -> T:
        """Remove and return the newest item of the project with the most items for its weight.

        Args:
            project: The project that loses the item if several have the most.
            client: The client that loses it if several clients of that project have the most.
        """
        longest = max(
            self._turns,
            key=lambda each: (len(each.items) / self._weight_of(each.name), each.name == project),
        )
        item = longest.items.evict(client)
        self._length -= 1
        if not longest.items:
            del self._projects[longest.name]
            self._turns.remove(longest)
            heapq.heapify(self._turns)
        return item

    def check(self) -> None:
        """Check the invariants of the fields, for tests.

        Raises:
            AssertionError: An invariant does not hold.
        """
        for project in self._turns:
            project.items.check()
        lengths = [len(project.items) for project in self._turns]
        names = sorted(project.name for project in self._turns)
        if 0 in lengths or sum(lengths) != self._length or names != sorted(self._projects):
            raise AssertionError(f"the queue is inconsistent: {names}, {lengths}, {self._length}")
