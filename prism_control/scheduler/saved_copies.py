"""Decides which saved sandboxes need a copy."""

from __future__ import annotations

from typing import Final

from prism_control.state.machine import Machine
from prism_control.state.model import SandboxRow, SandboxState
from prism_control.state.nodes import NodeState, object_store_of
from prism_control.state.saving_handlers import is_saved_on_node

#: A sandbox gets a copy when it has been saved for this time. Many are resumed sooner, and a copy
#: in progress would delay the resume.
COPY_AFTER_MS: Final = 3000


def needing_copy(machine: Machine, now_ms: int) -> list[SandboxRow]:
    """Return the saved sandboxes that have no copy and can get one now, the oldest first.

    `now_ms` is the time of the cluster's clock. After a clock was set back, a sandbox can have been
    saved in the future. Its copy does not wait until that time.
    """
    ready = {node.id: node for node in machine.nodes() if node.state is NodeState.READY}
    if len(ready) < 2 and not any(map(object_store_of, ready.values())):
        return []
    moving = {key for move in machine.moves() for key in move.sandbox_ids}
    rows = [
        row
        for state in (SandboxState.SAVED, SandboxState.QUEUED)
        for row in machine.in_state(state)
        if row.saved is not None
        and row.saved.copy not in machine.catalogue.rows
        and is_saved_on_node(row)
        and row.node_id in ready
        and row.id not in moving
        and abs(now_ms - row.end_ms) >= COPY_AFTER_MS
    ]
    return sorted(rows, key=lambda row: (row.end_ms, row.id))
