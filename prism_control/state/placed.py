"""The index of the sandboxes on each node, and of the resources that are allocated to them."""

from __future__ import annotations

from collections import Counter

from prism_control.state.model import SandboxRow, held_resources
from prism_control.state.nodes import NodeRow
from prism_control.state.specs import NO_RESOURCES, Counts, KeptRoom, ResourceAmounts, counts


class PlacedSandboxes:
    """The sandboxes for which `is_placed` is true, by node. It is derived from their rows."""

    def __init__(self) -> None:
        #: Ids of the sandboxes, by the id of their node. Nodes without any are missing.
        self.by_node: dict[str, set[str]] = {}
        #: Ids of the sandboxes in each private network, with the ids of their nodes.
        self.private_networks: dict[str, dict[str, str]] = {}
        #: Sum of `held_resources` of each node's sandboxes: CPU, memory, disk, slots.
        self._held: dict[str, list[int]] = {}
        #: The allocated devices, by node and kind. Most sandboxes have none.
        self._held_devices: dict[str, Counter[str]] = {}

    def allocated(self, node_id: str) -> ResourceAmounts:
        """Return the resources that are allocated to the sandboxes of a node."""
        devices = self._held_devices.get(node_id)
        return to_amounts(self._held.get(node_id, [0, 0, 0, 0]), counts(devices) if devices else ())

    def free(self, node: NodeRow, kept: KeptRoom | None = None) -> ResourceAmounts:
        """Return the resources of a node that are not allocated, nor reserved for others."""
        free = minus(node.capacity, self.allocated(node.id))
        if kept is None:
            return free
        return minus(free, kept.amounts) if kept.node_id == node.id else NO_RESOURCES

    def add(self, row: SandboxRow) -> None:
        """Add a sandbox."""
        self.by_node.setdefault(row.node_id, set()).add(row.id)
        self._hold(row, 1)
        if row.spec.private is not None:
            self.private_networks.setdefault(row.spec.private.name, {})[row.id] = row.node_id

    def remove(self, row: SandboxRow) -> None:
        """Remove a sandbox. The row must use the same resources as when it was added."""
        node_id = row.node_id
        private = row.spec.private
        self.by_node[node_id].remove(row.id)
        self._hold(row, -1)
        if not self.by_node[node_id]:
            del self.by_node[node_id], self._held[node_id]
            self._held_devices.pop(node_id, None)
        if private is not None:
            del self.private_networks[private.name][row.id]
            if not self.private_networks[private.name]:
                del self.private_networks[private.name]

    def _hold(self, row: SandboxRow, sign: int) -> None:
        amounts = held_resources(row)
        add(self._held.setdefault(row.node_id, [0, 0, 0, 0]), amounts, sign)
        for kind, count in amounts.devices:
            self._held_devices.setdefault(row.node_id, Counter())[kind] += sign * count


def add(total: list[int], amounts: ResourceAmounts, sign: int) -> None:
    """Add amounts to a sum of (CPU, memory, disk, slots), or subtract them with sign −1."""
    total[0] += sign * amounts.cpu_millicores
    total[1] += sign * amounts.memory_bytes
    total[2] += sign * amounts.disk_bytes
    total[3] += sign * amounts.slots


def plus(one: ResourceAmounts, other: ResourceAmounts) -> ResourceAmounts:
    """Return the sum of two amounts."""
    return ResourceAmounts(
        one.cpu_millicores + other.cpu_millicores,
        one.memory_bytes + other.memory_bytes,
        one.disk_bytes + other.disk_bytes,
        one.slots + other.slots,
        counts(Counter(dict(one.devices)) + Counter(dict(other.devices))),
    )


def minus(one: ResourceAmounts, other: ResourceAmounts) -> ResourceAmounts:
    """Return the difference of two amounts. No resource in it is below 0."""
    return ResourceAmounts(
        max(0, one.cpu_millicores - other.cpu_millicores),
        max(0, one.memory_bytes - other.memory_bytes),
        max(0, one.disk_bytes - other.disk_bytes),
        max(0, one.slots - other.slots),
        counts(Counter(dict(one.devices)) - Counter(dict(other.devices))) if one.devices else (),
    )


def to_amounts(total: list[int], devices: Counts = ()) -> ResourceAmounts:
    """Return a sum of (CPU, memory, disk, slots), and devices, as one value."""
    cpu, memory, disk, slots = total
    return ResourceAmounts(cpu, memory, disk, slots, devices)
