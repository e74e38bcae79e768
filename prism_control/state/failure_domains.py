"""Machines and zones, whose nodes fail together, and the choice of nodes that do not.

`farthest` decides for all kinds of replicas.

It prefers another zone, then another machine, then any other node. Distance is only a preference:
otherwise the loss of one of two zones would stop the other one. After a failed copy, the next node
is far from the failed one, so that an answer does not wait for each node of an unreachable zone.
With three replicas or more, only two are moved apart later.

A machine is a hash of the kernel's boot ID, which containers share and copies of a machine image do
not. Agents do not ask a metadata service for their zone, because node groups block that service.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterable
from typing import NamedTuple

from prism_contract.names import MACHINE_LABEL, ZONE_LABEL
from prism_control.state.nodes import NodeRow


class Domain(NamedTuple):
    """Where a node or a control node runs. `zone` is empty if it is not known."""

    machine: str
    zone: str = ""


class Distance(enum.IntEnum):
    """How far replicas are apart. A greater distance survives a larger failure."""

    SAME_MACHINE = 0
    #: The zone is the same, or not known.
    OTHER_MACHINE = 1
    OTHER_ZONE = 2


def domain_of(node: NodeRow) -> Domain:
    """Return where a node runs. A node that names no machine has its own."""
    return Domain(node.label(MACHINE_LABEL) or node.id, node.label(ZONE_LABEL) or "")


class Footprint:
    """The machines and zones of some nodes, such as those with the replicas of one object."""

    def __init__(self, nodes: Iterable[NodeRow]) -> None:
        domains = [*map(domain_of, nodes)]
        self.machines = {it.machine for it in domains}
        #: Has the empty text if a node has no zone.
        self.zones = {it.zone for it in domains}

    @property
    def spread(self) -> Distance:
        """The greatest distance between two of the nodes."""
        if len(self.zones - {""}) > 1:
            return Distance.OTHER_ZONE
        return Distance.OTHER_MACHINE if len(self.machines) > 1 else Distance.SAME_MACHINE

    def distance_to(self, domain: Domain) -> Distance:
        """Return the distance to the nearest of the nodes; the greatest one if there are none."""
        is_comparable = bool(domain.zone) and "" not in self.zones
        if not self.machines or (is_comparable and domain.zone not in self.zones):
            return Distance.OTHER_ZONE
        return Distance.SAME_MACHINE if domain.machine in self.machines else Distance.OTHER_MACHINE

    def is_widened_by(self, domains: Iterable[Domain]) -> bool:
        """Return whether a replica in one of these domains would survive a larger failure."""
        spread = self.spread
        return any(self.distance_to(it) > spread for it in domains)


def farthest(
    candidates: Iterable[NodeRow], holders: Iterable[NodeRow], failed: Iterable[NodeRow] = ()
) -> list[NodeRow]:
    """Return the candidates that are farthest from the holders of a replica, in their order.

    The result is empty only without candidates: a near replica is better than none.

    Args:
        candidates: The nodes that can take the replica.
        holders: The nodes that have one.
        failed: The nodes that could not get one. The distance from them counts first. Otherwise
            each node of an unreachable zone would be tried before a near one.
    """
    avoided = Footprint(failed)
    taken = Footprint(holders)
    by_rank: dict[tuple[Distance, Distance], list[NodeRow]] = {}
    for node in candidates:
        domain = domain_of(node)
        rank = avoided.distance_to(domain), taken.distance_to(domain)
        by_rank.setdefault(rank, []).append(node)
    return by_rank[max(by_rank)] if by_rank else []


def widening(candidates: Iterable[NodeRow], holders: Iterable[NodeRow]) -> list[NodeRow]:
    """Return the candidates whose replica would survive a larger failure than the holders do."""
    taken = Footprint(holders)
    spread = taken.spread
    return [it for it in candidates if taken.distance_to(domain_of(it)) > spread]


def sample_domains(nodes: Iterable[NodeRow]) -> Collection[Domain]:
    """Return two machines of each zone. If any node widens a footprint, one of these does.

    So the check of one object costs the same in a cluster of any size.
    """
    by_zone: dict[str, set[Domain]] = {}
    for domain in map(domain_of, nodes):
        if len(sample := by_zone.setdefault(domain.zone, set())) < 2:
            sample.add(domain)
    return frozenset().union(*by_zone.values())
