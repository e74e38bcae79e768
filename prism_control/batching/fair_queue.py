"""A queue that serves several flows in turn, so that a long flow does not delay a short one.

The algorithm is deficit round robin (Shreedhar and Varghese 1995), in the variant that lets a flow
go into debt: each flow in turn may remove items that cost about one quantum together. Within a flow
the order is first in, first out.

Operations take constant time per item, and less when many items of one flow are added or removed
together. A filter adds the time to skip the flows that it holds back.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, Generic, TypeAlias, TypeVar

#: Cost that a flow may remove in one round. Costs are bytes: this is a few dozen small commands.
_QUANTUM: Final = 4096

T = TypeVar("T")
#: Takes a flow's name and its first item; returns whether the item may be removed now.
PopFilter: TypeAlias = Callable[[str, T], bool]


class _Flow(Generic[T]):
    """The waiting items of one flow."""

    __slots__ = ("credit", "items", "name")

    def __init__(self, name: str) -> None:
        self.name = name
        #: Pairs of item and cost. Never empty while the queue contains the flow.
        self.items: deque[tuple[T, int]] = deque()
        #: Cost that the flow may still remove in this round: at most a quantum, negative in debt.
        self.credit = _QUANTUM


class FairQueue(Generic[T]):
    """A queue that is fair between flows. It has no size limit; callers use `evict` to keep one."""

    def __init__(self) -> None:
        self._flows: dict[str, _Flow[T]] = {}
        #: The same flows in the order in which they are served.
        self._rotation: deque[_Flow[T]] = deque()
        self._length = 0
        #: Number of items → flows with that many items, by name. Finds the longest flow quickly.
        self._by_length: dict[int, dict[str, _Flow[T]]] = {}
        self._longest = 0
        #: Total cost of all items that `pop` has returned.
        self.cost_served = 0

    def __len__(self) -> int:
        return self._length

    def first(self, flow: str) -> T | None:
        """Return the oldest item of a flow, or None if the flow has no items."""
        existing = self._flows.get(flow)
        return None if existing is None else existing.items[0][0]

    def can_pop(self, allowed: PopFilter[T] | None = None) -> bool:
        """Return whether `pop` with the same filter would return an item."""
        if allowed is None:
            return bool(self._flows)
        return any(allowed(name, flow.items[0][0]) for name, flow in self._flows.items())

    def push(self, flow: str, items: Sequence[tuple[T, int]]) -> None:
        """Append items to a flow.

        Args:
            flow: Name of the flow.
            items: Pairs of item and cost. The cost is above 0, in the unit of the quantum (bytes).
        """
        if not items:
            return
        state = self._flows.get(flow)
        if state is None:
            state = self._flows[flow] = _Flow(flow)
            self._rotation.append(state)
        state.items.extend(items)
        self._update_length(state, len(items))

    def pop(self, count_max: int, allowed: PopFilter[T] | None = None) -> list[T]:
        """Remove and return the next items. All of them belong to one flow.

        Args:
            count_max: Above 0. The result may be shorter although more items wait, because a flow
                may remove only about a quantum at a time.
            allowed: Filter for items that must stay. An item that stays also holds back the items
                behind it in its flow.

        Returns:
            The items, oldest first; empty if the queue is empty or the filter allows no item.
        """
        rotation = self._rotation
        skipped = 0
        while skipped < len(rotation):
            flow = rotation[0]
            if allowed is not None and not allowed(flow.name, flow.items[0][0]):
                rotation.rotate(-1)
                skipped += 1
                continue
            if flow.credit > 0:
                popped: list[T] = []
                before = flow.credit
                while flow.items and flow.credit > 0 and len(popped) < count_max:
                    item, cost = flow.items[0]
                    if allowed is not None and not allowed(flow.name, item):
                        break
                    flow.items.popleft()
                    flow.credit -= cost
                    popped.append(item)
                self.cost_served += before - flow.credit
                self._update_length(flow, -len(popped))
                return popped
            # One quantum per round: a flow with a debt of many quanta waits for as many rounds.
            flow.credit += _QUANTUM
            rotation.rotate(-1)
            skipped = 0
        return []

    def evict(self, flow: str) -> T:
        """Remove and return the newest item of the longest flow. The queue must not be empty.

        Args:
            flow: The flow that loses the item if several flows are the longest.
        """
        longest = self._by_length[self._longest]
        longest_flow = longest.get(flow) or next(iter(longest.values()))
        item, _ = longest_flow.items.pop()
        self._update_length(longest_flow, -1)
        return item

    def check(self) -> None:
        """Check the invariants of the fields, for tests.

        Raises:
            AssertionError: An invariant does not hold.
        """
        lengths = {name: len(flow.items) for name, flow in self._flows.items()}
        indexed = {name: size for size, flows in self._by_length.items() for name in flows}
        if not (
            indexed == lengths
            and 0 not in lengths.values()
            and self._length == sum(lengths.values())
            and self._longest == max(lengths.values(), default=0)
            and sorted(flow.name for flow in self._rotation) == sorted(self._flows)
            and all(flow.credit <= _QUANTUM for flow in self._rotation)
        ):
            raise AssertionError(f"the queue is inconsistent: {lengths}, {indexed}")

    def _update_length(self, flow: _Flow[T], change: int) -> None:
        """Update the index by length after `change` items were added (or removed, if negative)."""
        length = len(flow.items)
        before = length - change
        self._length += change
        if before:
            same_length = self._by_length[before]
            del same_length[flow.name]
            if not same_length:
                del self._by_length[before]
        if length:
            self._by_length.setdefault(length, {})[flow.name] = flow
        else:
            del self._flows[flow.name]
            self._rotation.remove(flow)  # constant time after `pop`: the flow is the first one
        self._longest = max(self._longest, length)
        while self._longest and self._longest not in self._by_length:
            self._longest -= 1  # in total at most one step for each item that was ever added
