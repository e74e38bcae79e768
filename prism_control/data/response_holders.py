"""Chooses the node from which another node reads a download.

Only the leader's memory records which node has cached which response. A new leader lets one node
download each response again, unless a node finds it on its own disk.
"""

import random
from typing import Final, NamedTuple

from cachetools import LRUCache
from prism.agent.v1 import downloads_pb2 as pb

from prism_control.state.machine import Machine
from prism_control.state.nodes import NodeRow, NodeState

#: Maximum responses to remember; the least recently needed are evicted. Each takes up to 2 KiB.
_ANSWERS_MAX: Final = 100_000
#: Maximum nodes to remember for one response. Each node that reads it becomes a source too.
_HOLDERS_MAX: Final = 8
#: Maximum length of a key or a ticket.
_KEY_LENGTH_MAX: Final = 64


class _Holder(NamedTuple):
    """A node that has cached a response, or is downloading it."""

    node_id: str
    ticket: str


class ResponseHolders:
    """The nodes that have cached each response."""

    def __init__(self) -> None:
        #: By scope and key.
        self._holders: LRUCache[tuple[str, str], list[_Holder]] = LRUCache(_ANSWERS_MAX)

    def find(
        self, machine: Machine, node: NodeRow, scope: str, request: pb.FindAnswerRequest
    ) -> pb.FindAnswerResponse:
        """Return a source of a response, if there is one, and add `node` to its holders."""
        response = pb.FindAnswerResponse()
        key = scope, request.key[:_KEY_LENGTH_MAX]
        holders = self._holders.get(key, [])
        # Forget all holders: each of them may have read the response from the failed node, or may
        # have been its source.
        if any(each.ticket == request.failed_ticket for each in holders):
            holders = []
        holders = [it for it in holders if it.node_id != node.id and _is_ready(machine, it.node_id)]
        if holders:
            holder = random.choice(holders)  # noqa: S311 - spreads the load
            source = machine.find_node(holder.node_id)
            response.ticket = holder.ticket
            response.source.name = source.name
            response.source.address = source.address
            response.source.is_certified = source.is_certified
        new_holder = _Holder(node.id, request.ticket[:_KEY_LENGTH_MAX])
        self._holders[key] = [*holders[1 - _HOLDERS_MAX :], new_holder]
        return response


def _is_ready(machine: Machine, node_id: str) -> bool:
    node = machine.node(node_id)
    return node is not None and node.state is NodeState.READY
