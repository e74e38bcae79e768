"""Tells the data directory of a node from its older copies, by a counter.

An agent with a session raises the counter on its disk, and then reports it. A registration with a
lower number needs `--take-over`, so an old image cannot replace newer files. A clone with equal
hardware ids counts as a reboot if it has the last number that the leader knows.
"""

from collections.abc import Container
from typing import Final

from prism_control.state.machine import Machine
from prism_control.state.nodes import GENERATIONS_VERSION, NodeRow, RecordGenerations

#: While a node has a session, its generation is committed after this many steps: about 5 minutes.
#: That only matters if the leader dies together with the node.
_STEPS_MAX: Final = 30
#: Nodes in one command, which keeps its log entry small. The others wait for the next one.
_ITEMS_MAX: Final = 500


class Generations:
    """The generations that agents have reported to this leader, and that are not committed yet."""

    def __init__(self) -> None:
        #: By node id: the incarnation of the agent, and its generation.
        self._reported: dict[str, tuple[str, int]] = {}

    def record(self, node_id: str, incarnation: str, generation: int) -> None:
        """Record the generation in a heartbeat."""
        self._reported[node_id] = incarnation, generation

    def explain_outdated(self, node: NodeRow, generation: int, address: str) -> str | None:
        """Return why the agent at an address may not have a node; None if its data is current."""
        incarnation, reported = self._reported.get(node.id, ("", 0))
        if generation >= max(node.generation, reported if incarnation == node.incarnation else 0):
            return None
        return (
            f"the --data-dir of the agent at {address} is an outdated copy: node {node.name} has "
            f"run at {node.address} since. To add this machine as a new node, delete the "
            "directory; or, to continue with the older files because the newer ones are gone, run "
            "`prism-agent --take-over` once"
        )

    def due(self, machine: Machine, connected: Container[str]) -> RecordGenerations | None:
        """Return the command to propose now, if any. `connected` has the nodes with a session."""
        items = []
        for node_id, (incarnation, generation) in list(self._reported.items()):
            node = machine.node(node_id)
            if node is None or node.incarnation != incarnation or node.generation >= generation:
                del self._reported[node_id]
            elif node_id not in connected or generation >= node.generation + _STEPS_MAX:
                items.append((node_id, incarnation, generation))
        if not items or machine.command_version < GENERATIONS_VERSION:
            return None
        return RecordGenerations(tuple(items[:_ITEMS_MAX]))
