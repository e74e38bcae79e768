"""Divides the cluster between projects: dominant resource fairness (Ghodsi et al., 2011).

The dominant share of a project is its largest share of any resource: CPU, memory, disk, slots, or a
kind of devices. The next sandbox to place is one of the project with the lowest dominant share,
divided by its weight. So a project that needs much memory and one that needs much CPU get equal
shares of what each of them needs most.
"""

from __future__ import annotations

import heapq
from collections import Counter, deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from prism_control.scheduler.views import NodeView
from prism_control.state.commands import CreateSandbox
from prism_control.state.nodes import NodeState
from prism_control.state.placed import add, to_amounts
from prism_control.state.projects import WEIGHT_DEFAULT
from prism_control.state.specs import ResourceAmounts, counts


class ProjectShares:
    """The resources that each project holds, and its share of the cluster.

    Args:
        nodes: All nodes, by id.
    """

    def __init__(self, nodes: Mapping[str, NodeView]) -> None:
        self._nodes = nodes
        #: By project: CPU, memory, disk, slots. Omits projects that never had a sandbox.
        self._held: dict[str, list[int]] = {}
        #: The same for devices, by project and kind. Most projects have none.
        self._devices: dict[str, Counter[str]] = {}
        #: Weights by project. The default project is listed only if its weight was changed.
        self._weights: dict[str, int] = {}
        #: Capacity of all nodes that are not LOST; None means that it must be added up again.
        self._capacity: ResourceAmounts | None = None

    def set_weight(self, project: str, weight: int) -> None:
        """Set the weight of a project."""
        self._weights[project] = weight

    def forget(self, project: str) -> None:
        """Remove a project without sandboxes."""
        self._weights.pop(project, None)
        # A create that will be refused may still have a reservation, which is released later.
        if not any(self._held.get(project, ())):
            self._held.pop(project, None)
            self._devices.pop(project, None)

    def nodes_changed(self) -> None:
        """Record that the capacity of the cluster may have changed."""
        self._capacity = None

    def allocate(self, project: str, amounts: ResourceAmounts, sign: int) -> None:
        """Record that a project holds more, or less with sign −1."""
        add(self._held.setdefault(project, [0, 0, 0, 0]), amounts, sign)
        for kind, count in amounts.devices:
            self._devices.setdefault(project, Counter())[kind] += sign * count

    def fair_share(self, wanting: Collection[str]) -> float:
        """Return the `share` that each project can claim. `wanting` projects count as active.

        The cluster is divided by the weights of all projects that run or want sandboxes.
        """
        return 1 / self._active_weights(wanting)

    def beyond_share(self, project: str, other: str, kinds: Sequence[str]) -> list[int]:
        """Return what a project holds beyond its fair share of each resource, if `other` competes.

        Returns:
            CPU, memory, disk, slots, and the devices of these kinds; negative if it has less.
        """
        total = self._total()
        devices = self._devices.get(project, Counter())
        offered = dict(total.devices)
        held = *self._held.get(project, (0, 0, 0, 0)), *(devices[kind] for kind in kinds)
        sizes = (
            total.cpu_millicores,
            total.memory_bytes,
            total.disk_bytes,
            total.slots,
            *(offered.get(kind, 0) for kind in kinds),
        )
        weight = self._weights.get(project, WEIGHT_DEFAULT)
        weights = self._active_weights((project, other))
        pairs = zip(held, sizes, strict=True)
        return [(has * weights - size * weight) // weights for has, size in pairs]

    def share(self, project: str, more: ResourceAmounts | None = None) -> float:
        """Return the dominant share of a project, with `more` added, divided by its weight."""
        if more is not None:
            self.allocate(project, more, 1)
            share = self.share(project)
            self.allocate(project, more, -1)
            return share
        held = self._held.get(project)
        if held is None:
            return 0.0
        cpu, memory, disk, slots = held
        capacity = self._total()
        dominant = max(
            cpu / (capacity.cpu_millicores or 1),
            memory / (capacity.memory_bytes or 1),
            disk / (capacity.disk_bytes or 1),
            slots / (capacity.slots or 1),
        )
        if devices := self._devices.get(project):
            dominant = max([dominant, *(devices[kind] / size for kind, size in capacity.devices)])
        return dominant / self._weights.get(project, WEIGHT_DEFAULT)

    def _active_weights(self, wanting: Collection[str]) -> int:
        active = {name for name, held in self._held.items() if held[3] > 0}.union(wanting)
        return sum(self._weights.get(name, WEIGHT_DEFAULT) for name in active)

    def _total(self) -> ResourceAmounts:
        if self._capacity is None:
            total = [0, 0, 0, 0]
            devices = Counter[str]()
            for view in self._nodes.values():
                if view.row.state is not NodeState.LOST:
                    add(total, view.capacity, 1)
                    devices.update(dict(view.capacity.devices))
            self._capacity = to_amounts(total, counts(devices))
        return self._capacity


class ProjectOrder:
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
    turns = ProjectOrder(shares, waiting)
    project = turns.next
    while project is not None:
        yield waiting[project].popleft()
        project = turns.end() if waiting[project] else turns.drop()
