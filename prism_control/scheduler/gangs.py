"""Places sandboxes that were created as a gang: all at once, or each on a different node.

A gang with `spread` alone never preempts, and one that starts together preempts nothing while one
of its volumes has no node. Another project cannot preempt a gang if the gang's project would then
have less than its share.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping

from prism_control.scheduler.pending import Diagnosis, no_suitable_node
from prism_control.scheduler.views import NodeView, Shape
from prism_control.state.model import (
    RESTARTING_STATES,
    SandboxRow,
    SandboxState,
    gang_of,
    is_placed,
)


class GangNodes:
    """For each gang with anti-affinity: the nodes that have one of its sandboxes."""

    def __init__(self) -> None:
        self._nodes: dict[str, Counter[str]] = {}
        #: Gang and node of each placed sandbox.
        self._places: dict[str, tuple[str, str]] = {}

    def add(self, sandbox_id: str, shape: Shape, node_id: str) -> None:
        """Record the placement of a sandbox, if its gang has anti-affinity."""
        if shape.gang is not None and shape.gang.apart:
            self.remove(sandbox_id)
            self._places[sandbox_id] = shape.gang.id, node_id
            self._nodes.setdefault(shape.gang.id, Counter())[node_id] += 1

    def remove(self, sandbox_id: str) -> None:
        """Record that a sandbox is not placed any more. An unknown id is ignored."""
        gang, node_id = self._places.pop(sandbox_id, ("", ""))
        if gang:
            nodes = self._nodes[gang]
            nodes[node_id] -= 1
            if not nodes[node_id]:
                del nodes[node_id]
            if not nodes:
                del self._nodes[gang]

    def others(self, shape: Shape, nodes: Iterable[NodeView]) -> list[NodeView]:
        """Return the nodes that have no sandbox of the gang yet."""
        taken: Collection[str] = ()
        if shape.gang is not None and shape.gang.apart:
            taken = self._nodes.get(shape.gang.id, ())
        return [view for view in nodes if view.row.id not in taken]

    def room_for(self, shape: Shape, nodes: Iterable[NodeView]) -> int:
        """Return how many sandboxes of a gang can be placed now."""
        return _usable_places(shape, (view.room_for(shape) for view in self.others(shape, nodes)))

    def places_for(self, shape: Shape, nodes: Iterable[NodeView]) -> int:
        """Return how many sandboxes of a gang some nodes could run if they were empty."""
        return _usable_places(
            shape, (view.capacity_for(shape) for view in self.others(shape, nodes))
        )

    def explain(self, shape: Shape, nodes: Iterable[NodeView], count: int) -> Diagnosis | None:
        """Return why sandboxes wait because of their gang; None if the gang is not the cause."""
        others = self.others(shape, nodes)
        places = self.places_for(shape, others)
        if shape.gang is None or not shape.gang.together:
            return None if places else no_suitable_node(": each has another sandbox of its gang")
        gang = f"its gang of {count}" + (" on the node of its volumes" if shape.volumes else "")
        if places < count:
            return no_suitable_node(f" with {gang}: there are places for {places}")
        suitable = (view for view in others if view.is_schedulable and view.matches(shape))
        room = _usable_places(shape, (view.room_for(shape) for view in suitable))
        return Diagnosis(f"waiting for room for {gang}: there is room for {room}")


class GangMembers:
    """The placed sandboxes of each gang that is started, preempted and restarted as a whole."""

    def __init__(self) -> None:
        #: By gang, then by id.
        self._rows: dict[str, dict[str, SandboxRow]] = {}

    def update(self, row: SandboxRow) -> None:
        """Record the latest row of a sandbox, if its gang starts together."""
        if gang := gang_of(row):
            rows = self._rows.setdefault(gang, {})
            rows[row.id] = row
            if not is_placed(row):
                del rows[row.id]
            if not rows:
                del self._rows[gang]

    def of(self, gang: str) -> Mapping[str, SandboxRow]:
        """Return the placed sandboxes of a gang, by id."""
        return self._rows.get(gang, {})

    def is_leaving(self, shape: Shape) -> bool:
        """Whether members of the gang are still being preempted. The others must wait for them."""
        rows = self._of_shape(shape)
        return any(row.displaced_by and row.state in RESTARTING_STATES for row in rows)

    def previous_nodes(self, shape: Shape) -> Counter[str]:
        """Return for each node how many sandboxes of the gang wait to return to it."""
        return Counter(
            row.node_id
            for row in self._of_shape(shape)
            if row.displaced_by and row.state is SandboxState.QUEUED
        )

    def _of_shape(self, shape: Shape) -> Iterable[SandboxRow]:
        return () if shape.gang is None else self.of(shape.gang.id).values()


def _usable_places(shape: Shape, rooms: Iterable[int]) -> int:
    apart = shape.gang is not None and shape.gang.apart
    rooms = (min(room, 1) if apart else room for room in rooms)
    # A gang that uses a volume must fit on one node.
    return max(rooms, default=0) if shape.volumes else sum(rooms)
