"""Decides how many nodes each node group has. Pure: it gets the time and the state.

In one step, waiting sandboxes are packed into the nodes that are starting, then into nodes that
were about to leave, and then into new nodes, cheapest first. Headroom is kept for as many sandboxes
as were added recently, because a new node needs time to start. A node leaves when the other nodes
have had room for all its sandboxes for a while: it takes no new sandboxes, and is stopped when the
last one has ended. A node with the only copy of any data stays. A machine that its provider will
reclaim soon gets a replacement at once. Sandboxes that must start together get machines only if all
of them will have room. The messages for waiting sandboxes come from the same decisions.
"""

from __future__ import annotations

import itertools
from collections import Counter, deque
from collections.abc import Collection, Iterable, Mapping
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

#: Time over which the growth is measured: about the time that a new node needs to start.
_GROWTH_MS: Final = 60_000
#: That time is divided into this number of intervals, and the usage must have grown in each. A
#: single burst can span two intervals.
_GROWTH_PARTS: Final = 3
#: Interval between two samples of the resource usage.
_SAMPLE_MS: Final = 5000
#: Maximum number of shapes for which one decision looks for room. More would take the leader too
#: long.
_SHAPES_MAX: Final = 200


class Scaler:
    """Changes the number of nodes. Each new leader creates a new one.

    Args:
        uniform: Source of random numbers, for the names of new machines.
        cost_max: Maximum hourly cost of all machines, in the unit of `price`; 0 means no limit.
    """

    def __init__(self, uniform: Uniform, cost_max: int = 0) -> None:
        self._uniform = uniform
        self._cost_max = cost_max
        #: By machine: since when the other nodes have had room for all its sandboxes.
        self._superfluous: dict[str, int] = {}
        #: `Fleet.unmoved` of the last decision.
        self._unmoved: Unmoved = {}
        #: Samples of the needed resources: (time, amounts).
        self._history: deque[tuple[int, Amounts]] = deque()

    def plan(
        self,
        machine: Machine,
        waiting: Iterable[tuple[Shape, int]],
        now_ms: int,
        unavailable: Collection[str] = (),
        delays: Mapping[str, str] | None = None,
    ) -> ChangeInstances:
        """Return the machines to start, to keep, to empty and to stop.

        Args:
            machine: The state.
            waiting: The shapes for which no node has room, with their numbers, most urgent first.
            now_ms: The time, as in the state.
            unavailable: Groups whose provider has failed lately. They get no new machines.
            delays: By group, what its machines wait for. This only explains why they are late.
        """
        fleet = self._serve(machine, waiting, now_ms, unavailable, delays or {})
        self._unmoved = fleet.unmoved
        fleet.keep_limits()
        ending = fleet.ending()
        more = self._growth(fleet, now_ms).plus(ending)
        # Sums of resources ignore labels, devices and runtimes, so place the sandboxes that move.
        for shape, count in _most_urgent_shapes(fleet.moving().items()):
            more = more.minus(fleet.make_room_to_move(shape, count))
        fleet.make_room_ahead(more, "others end soon" if any(ending) else "the use grows")
        self._scale_down(fleet, more, now_ms)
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
        delays: Mapping[str, str] | None = None,
    ) -> Outlook:
        """Describe what `plan` would do for the waiting sandboxes, without changing anything."""
        return self._serve(machine, waiting, now_ms, unavailable, delays or {}).outlook

    def _serve(
        self,
        machine: Machine,
        waiting: Iterable[tuple[Shape, int]],
        now_ms: int,
        unavailable: Collection[str],
        delays: Mapping[str, str],
    ) -> Fleet:
        """Return the machines after the decisions for the sandboxes that wait."""
        fleet = Fleet(
            machine, now_ms, self._uniform, unavailable, delays, self._cost_max, self._unmoved
        )
        fleet.stop_empty()
        for shape, count in _most_urgent_shapes(waiting):
            fleet.make_room(shape, count)
        return fleet

    def _growth(self, fleet: Fleet, now_ms: int) -> Amounts:
        """Return how much more will probably be in use in a minute.

        A burst does not count. All its sandboxes count as demand as soon as machines start for
        them. So a burst is a single step in the samples, even if placing its sandboxes takes many
        minutes.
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

    def _scale_down(self, fleet: Fleet, more: Amounts, now_ms: int) -> None:
        """Empty the machines that have been superfluous for long enough."""
        superfluous = list(fleet.superfluous(more))
        since = {each.name: self._superfluous.get(each.name, now_ms) for each in superfluous}
        self._superfluous = since
        for each in superfluous:
            if now_ms - since[each.name] >= fleet.groups[each.group].idle_ms:
                fleet.set(each, InstanceState.LEAVING, "other nodes have room for the sandboxes")
        fleet.stop_empty()


def _most_urgent_shapes(waiting: Iterable[tuple[Shape, int]]) -> list[tuple[Shape, int]]:
    """Return the most urgent shapes, with an equal number from each project."""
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
