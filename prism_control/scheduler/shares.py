"""Divides the cluster between projects: dominant resource fairness (Ghodsi et al., 2011).

The dominant share of a project is its largest share of any resource. The next sandbox to place is
one of the project with the lowest dominant share, divided by its weight. So a project that needs
much memory and one that needs much CPU get equal shares of what each of them needs most.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from prism_control.scheduler.views import NodeView
from prism_control.state.commands import CreateSandbox
from prism_control.state.model import ResourceAmounts
from prism_control.state.placed import add, to_amounts
from prism_control.state.projects import WEIGHT_DEFAULT


class ProjectShares:
    """What each project holds, and its share of the cluster.

    Args:
        nodes: All nodes, by id.
    """

    def __init__(self, nodes: Mapping[str, NodeView]) -> None:
        self._nodes = nodes
        #: By project: CPU, memory, disk, slots. Without projects that never had a sandbox.
        self._held: dict[str, list[int]] = {}
        #: By project. The default project has one only if it was changed.
        self._weights: dict[str, int] = {}
        #: Capacity of all nodes together; None: it must be added up again.
        self._capacity: ResourceAmounts | None = None

    def set_weight(self, project: str, weight: int) -> None:
        """Set the weight of a project."""
        self._weights[project] = weight

    def forget(self, project: str) -> None:
        """Remove a project without sandboxes."""
        self._weights.pop(project, None)
        self._held.pop(project, None)

    def nodes_changed(self) -> None:
        """Record that the capacity of the cluster may have changed."""
        self._capacity = None

    def allocate(self, project: str, amounts: ResourceAmounts, sign: int) -> None:
        """Record that a project holds more, or less with sign −1."""
        add(self._held.setdefault(project, [0, 0, 0, 0]), amounts, sign)

    def has_share_without(self, project: str, lost: ResourceAmounts, other: str) -> bool:
        """Whether a project would still have its share of the cluster if it lost something.

        The share is its weight, divided by the weights of all projects that have sandboxes, and of
        the `other` one that wants some.
        """
        return self._part_of_share(project, lost, -1, {other}) >= 1.0

    def may_hold(self, project: str, amounts: ResourceAmounts, others: Collection[str]) -> bool:
        """Whether a project would have at most its share of the cluster if it held more.

        The share is as above, with the `others` that want some, too.
        """
        if not any(self._weights):  # there is only the default project
            return True
        return self._part_of_share(project, amounts, 1, {project, *others}) <= 1.0

    def _part_of_share(
        self, project: str, amounts: ResourceAmounts, sign: int, wanting: set[str]
    ) -> float:
        """Return how much of its share a project would have with more, or less with sign −1."""
        active = {name for name, held in self._held.items() if held[3] > 0} | wanting
        weights = sum(self._weights.get(name, WEIGHT_DEFAULT) for name in active)
        self.allocate(project, amounts, sign)
        share = self.share(project)
        self.allocate(project, amounts, -sign)
        return share * weights

    def share(self, project: str) -> float:
        """Return the dominant share of a project, divided by its weight."""
        held = self._held.get(project)
        if held is None:
            return 0.0
        if self._capacity is None:
            total = [0, 0, 0, 0]
            for view in self._nodes.values():
                add(total, view.capacity, 1)
            self._capacity = to_amounts(total)
        cpu, memory, disk, slots = held
        capacity = self._capacity
        dominant = max(
            cpu / (capacity.cpu_millicores or 1),
            memory / (capacity.memory_bytes or 1),
            disk / (capacity.disk_bytes or 1),
            slots / (capacity.slots or 1),
        )
        return dominant / self._weights.get(project, WEIGHT_DEFAULT)


class Turns:
    """The order in which projects place sandboxes during one scheduling pass.

    Shares may only grow while it is used. With one project, nothing is calculated.

    Args:
        shares: The shares of the projects.
        projects: The projects that have sandboxes to place.
    """

    def __init__(self, shares: ProjectShares, projects: Iterable[str]) -> None:
        self._shares = shares
        names = list(projects)
        #: Heap of (share, number of turns, project). The second value lets projects with equal
        #: shares alternate, also while no node is found for the sandboxes of one of them.
        self._heap = [(shares.share(name) if len(names) > 1 else 0.0, 0, name) for name in names]
        heapq.heapify(self._heap)

    @property
    def next(self) -> str | None:
        """The project whose turn it is; None if there are no more projects."""
        return self._heap[0][2] if self._heap else None

    def end(self) -> str | None:
        """End a turn, and return the next project."""
        if len(self._heap) > 1:
            _, count, name = self._heap[0]
            heapq.heapreplace(self._heap, (self._shares.share(name), count + 1, name))
        return self.next

    def drop(self) -> str | None:
        """Remove the project whose turn it is, which has no more sandboxes; return the next."""
        heapq.heappop(self._heap)
        return self.next


def in_turn(creates: Sequence[CreateSandbox], shares: ProjectShares) -> Iterator[CreateSandbox]:
    """Yield creates in the order of placement: by project in turn, then by priority."""
    waiting: dict[str, deque[CreateSandbox]] = {}
    for create in sorted(creates, key=lambda create: -create.spec.priority):
        waiting.setdefault(create.project, deque()).append(create)
    turns = Turns(shares, waiting)
    project = turns.next
    while project is not None:
        yield waiting[project].popleft()
        project = turns.end() if waiting[project] else turns.drop()
