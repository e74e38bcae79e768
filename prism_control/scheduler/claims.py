"""Claims: the capacity that a preemption is freeing for a waiting sandbox.

Until the victims have ended, the capacity of a *claim* counts as allocated. So no other sandbox
gets it, and no further sandboxes are preempted for the same waiting sandbox.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from prism_control.scheduler.views import NodeView, QueueEntry, Shape
from prism_control.state.specs import ResourceAmounts

#: Timeout of a claim. If the capacity is still not free, the node may be stuck, and the claim is
#: released. Victims have a grace period of 30 s.
CLAIM_MS_MAX: Final = 60_000


class Claim(NamedTuple):
    """Capacity on a node that a preemption is freeing for one sandbox.

    Attributes:
        entry: The sandbox's position in the queue, which is restored if the claim times out.
    """

    node_id: str
    held: ResourceAmounts
    shape: Shape
    entry: QueueEntry
    until_ms: int


class Claims:
    """All claims, by sandbox, node and gang.

    Args:
        nodes: All nodes, by id.
    """

    def __init__(self, nodes: Mapping[str, NodeView]) -> None:
        self._nodes = nodes
        #: By the id of the waiting sandbox, oldest first.
        self._claims: dict[str, Claim] = {}
        #: The ids of these sandboxes, by node.
        self._by_node: dict[str, dict[str, None]] = {}
        #: The ids of the waiting sandboxes, by gang. The claims of a gang are used together, or
        #: given up together.
        self._by_gang: dict[str, dict[str, None]] = {}
        #: Ids of the nodes on which a claim has timed out.
        self.stuck: set[str] = set()

    def __contains__(self, sandbox_id: str) -> bool:
        return sandbox_id in self._claims

    def __len__(self) -> int:
        return len(self._claims)

    def add(self, entry: QueueEntry, shape: Shape, node_id: str, now_ms: int) -> None:
        """Claim the resources of a sandbox on a node on which they are not free yet."""
        self._claims[entry[3]] = Claim(node_id, shape.needs, shape, entry, now_ms + CLAIM_MS_MAX)
        self._by_node.setdefault(node_id, {})[entry[3]] = None
        if shape.gang is not None:
            self._by_gang.setdefault(shape.gang.id, {})[entry[3]] = None
        self._nodes[node_id].allocate(shape.needs, 1)

    def nodes_with(self, volumes: Iterable[str]) -> set[str]:
        """Return the nodes that claims have chosen for sandboxes with one of these volumes."""
        names = set(volumes)
        return {it.node_id for it in self._claims.values() if names.intersection(it.shape.volumes)}

    def drop(self, sandbox_id: str) -> Claim | None:
        """Release a claim; return None if there is none."""
        claim = self._forget(sandbox_id)
        if claim is not None and claim.node_id in self._nodes:
            self._nodes[claim.node_id].allocate(claim.held, -1)
        return claim

    def _forget(self, sandbox_id: str) -> Claim | None:
        claim = self._claims.pop(sandbox_id, None)
        if claim is not None:
            _discard(self._by_node, claim.node_id, sandbox_id)
            if claim.shape.gang is not None:
                _discard(self._by_gang, claim.shape.gang.id, sandbox_id)
        return claim

    def _claim_group(self, sandbox_id: str) -> list[str]:
        """Return the ids of the sandboxes whose claims are used together: one, or a gang."""
        claim = self._claims.get(sandbox_id)
        if claim is None or claim.shape.gang is None:
            return [] if claim is None else [sandbox_id]
        return list(self._by_gang[claim.shape.gang.id])

    def take_free(self, nodes: Iterable[NodeView]) -> list[tuple[str, Claim]]:
        """Remove and return the claims on these nodes whose capacity is free now.

        The capacity stays allocated.
        """
        free: dict[str, dict[str, None]] = {}

        def free_on(node_id: str) -> dict[str, None]:
            if node_id not in free:
                free[node_id] = self._free_on(node_id)
            return free[node_id]

        taken: list[str] = []
        seen: set[str] = set()
        for view in nodes:
            for key in free_on(view.row.id) if view.row.id in self._by_node else ():
                if key not in seen:
                    keys = self._claim_group(key)
                    seen.update(keys)
                    if all(each in free_on(self._claims[each].node_id) for each in keys):
                        taken += keys
        return [(key, claim) for key in taken if (claim := self._forget(key)) is not None]

    def _free_on(self, node_id: str) -> dict[str, None]:
        """Return the sandboxes whose claimed capacity on a node is free, older claims first."""
        view = self._nodes.get(node_id)
        if view is None or not view.is_schedulable:
            return {}
        claims = {key: self._claims[key] for key in self._by_node[node_id]}
        for claim in claims.values():
            view.allocate(claim.held, -1)
        free: dict[str, None] = {}
        for key, claim in claims.items():
            if view.fits(claim.shape):
                view.allocate(claim.held, 1)
                free[key] = None
        for key, claim in claims.items():
            if key not in free:
                view.allocate(claim.held, 1)
        return free

    def take_stale(self, now_ms: int) -> list[Claim]:
        """Release and return the claims that have timed out, or whose node is not schedulable."""
        stale: list[str] = []
        for key, claim in self._claims.items():
            view = self._nodes.get(claim.node_id)
            if claim.until_ms <= now_ms or view is None or not view.is_schedulable:
                stale.append(key)
                self.stuck.add(claim.node_id)
        return [
            dropped
            for key in stale
            for each in self._claim_group(key)
            if (dropped := self.drop(each)) is not None
        ]

    @property
    def next_ms(self) -> int | None:
        """When the oldest claim ends; None if there is none."""
        return next((claim.until_ms for claim in self._claims.values()), None)


def _discard(index: dict[str, dict[str, None]], key: str, sandbox_id: str) -> None:
    del index[key][sandbox_id]
    if not index[key]:
        del index[key]
