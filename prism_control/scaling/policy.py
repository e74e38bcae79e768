"""Decides how many nodes each node group has. Pure: it gets the time and the state.

What waits is packed into the nodes that are starting, then into nodes that were about to leave, and
then into new ones, cheapest first, all in one step. The room for as many sandboxes as were added
lately is kept free, because a new node needs a while. A node leaves when the others have had room
for all that it runs for a while: it takes no new sandboxes, and is stopped when the last one has
ended. A node with the only copy of any data stays. What will soon be taken away gets a replacement
at once. Sandboxes that must start together get machines only if all of them will have a place. What
waiting sandboxes are told comes from the same decisions.
"""

from __future__ import annotations

import itertools
from collections import Counter, deque
from collections.abc import Collection, Iterable
from typing import Final

from prism_control.scaling.fleet import Amounts, Fleet, Unmoved
from prism_control.scheduler.explanations import Outlook
from prism_control.scheduler.placement import Uniform
from prism_control.scheduler.views import Shape
from prism_control.state.machine import Machine
from prism_control.state.node_groups import (
    ChangeInstances,
    InstanceState,
)

#: Time over which the growth is measured: about what a new node needs to start.
_GROWTH_MS: Final = 60_000
#: The use must have grown in each of so many parts of that time. A burst can fall into two of them.
_GROWTH_PARTS: Final = 3
#: Interval between two samples of what is in use.
_SAMPLE_MS: Final = 5000
#: Shapes for which one decision looks for room. More would take the leader too long.
_SHAPES_MAX: Final = 200


class Scaler:
    """Changes the number of nodes. Each new leader creates a new one.

    Args:
        uniform: Source of random numbers, for the names of new machines.
        cost_max: Most that all machines may cost in an hour, as `price`; 0: no limit.
    """

    def __init__(self, uniform: Uniform, cost_max: int = 0) -> None:
        self._uniform = uniform
        self._cost_max = cost_max
        #: Since when the others have had room for all that a machine runs.
        self._superfluous: dict[str, int] = {}
        #: `Fleet.unmoved` of the last decision.
        self._unmoved: Unmoved = {}
        #: What was needed: (time, amounts).
        self._history: deque[tuple[int, Amounts]] = deque()

    def plan(
        self,
        machine: Machine,
        waiting: Iterable[tuple[Shape, int]],
        now_ms: int,
        unavailable: Collection[str] = (),
    ) -> ChangeInstances:
        """Return the machines to start, to keep, to empty and to stop.

        Args:
            machine: The state.
            waiting: The shapes for which no node has room, with their numbers, most urgent first.
            now_ms: The time, as in the state.
            unavailable: Groups whose provider has failed lately. They get no new machines.
        """
        fleet = self._serve(machine, waiting, now_ms, unavailable)
        self._unmoved = fleet.unmoved
        fleet.keep_limits()
        ending = fleet.ending()
        more = self._growth(fleet, now_ms).plus(ending)
        fleet.make_room_ahead(more, "others end soon" if any(ending) else "the use grows")
        self._let_leave(fleet, more, now_ms)
        limits = (
            (name, fleet.limits.get(name, ""))
            for name, group in fleet.groups.items()
            if fleet.limits.get(name, "") != group.limit
        )
        return ChangeInstances(tuple(fleet.changes.values()), limits=tuple(limits))

    def forecast(
        self,
        machine: Machine,
        waiting: Iterable[tuple[Shape, int]],
        now_ms: int,
        unavailable: Collection[str] = (),
    ) -> Outlook:
        """Return what `plan` does for the sandboxes that wait, in words. This changes nothing."""
        return self._serve(machine, waiting, now_ms, unavailable).outlook

    def _serve(
        self,
        machine: Machine,
        waiting: Iterable[tuple[Shape, int]],
        now_ms: int,
        unavailable: Collection[str],
    ) -> Fleet:
        """Return the machines after the decisions for the sandboxes that wait."""
        fleet = Fleet(machine, now_ms, self._uniform, unavailable, self._cost_max, self._unmoved)
        fleet.stop_empty()
        for shape, count in _choose(waiting):
            fleet.make_room(shape, count)
        return fleet

    def _growth(self, fleet: Fleet, now_ms: int) -> Amounts:
        """Return how much more will probably be in use in a minute.

        A burst does not count. Its sandboxes are needed from the moment in which machines start for
        them, so it is one step, however many minutes pass until the last one is placed.
        """
        history = self._history
        if not history or now_ms - history[-1][0] >= _SAMPLE_MS:
            history.append((now_ms, fleet.needed()))
        while len(history) > 1 and now_ms - history[1][0] >= _GROWTH_MS:
            history.popleft()
        if now_ms - history[0][0] < _GROWTH_MS:
            return Amounts()
        ages = (_GROWTH_MS * part // _GROWTH_PARTS for part in range(_GROWTH_PARTS + 1))
        # The latest sample of each age, youngest first.
        points = [next(it for at, it in reversed(history) if now_ms - at >= age) for age in ages]
        steps = (later.minus(earlier) for later, earlier in itertools.pairwise(points))
        return Amounts(*(_GROWTH_PARTS * max(0, min(each)) for each in zip(*steps, strict=True)))

    def _let_leave(self, fleet: Fleet, more: Amounts, now_ms: int) -> None:
        """Empty the machines that have been superfluous for long enough."""
        found = list(fleet.superfluous(more))
        since = {each.name: self._superfluous.get(each.name, now_ms) for each in found}
        self._superfluous = since
        for each in found:
            if now_ms - since[each.name] >= fleet.groups[each.group].idle_ms:
                fleet.set(each, InstanceState.LEAVING, "others have room for what runs there")
        fleet.stop_empty()


def _choose(waiting: Iterable[tuple[Shape, int]]) -> list[tuple[Shape, int]]:
    """Return the most urgent shapes, of each project as many as of the others."""
    all_shapes = list(waiting)
    if len(all_shapes) <= _SHAPES_MAX:
        return all_shapes
    turns = Counter[str]()
    places = []
    for place, (shape, _) in enumerate(all_shapes):
        places.append((turns[shape.project], place))
        turns[shape.project] += 1
    chosen = sorted(place for _, place in sorted(places)[:_SHAPES_MAX])
    return [all_shapes[place] for place in chosen]
