"""Decides when sandboxes stop on nodes that are being drained, or that leave their node group."""

from __future__ import annotations

import math
from typing import Final, NamedTuple

from prism_control.state.commands import MoveSandboxes
from prism_control.state.machine import Machine
from prism_control.state.model import (
    SandboxRow,
    SandboxState,
    lets_calls_finish,
    starts_from_saved_copy,
)
from prism_control.state.moves import KEEPS_FILES_VERSION
from prism_control.state.node_groups import InstanceState
from prism_control.state.nodes import NodeRow, offers
from prism_control.state.saving_handlers import can_be_saved, is_saved_on_node
from prism_control.state.specs import OnNodeLoss
from prism_daemon_base.capabilities import Capability

#: Maximum sandboxes in one command, because a log entry is applied without interruption.
MOVES_MAX: Final = 1000
#: Interval between checks of a draining node. A check takes about 1 ms for 1,000 sandboxes.
_CHECK_INTERVAL_MS: Final = 1000

#: States in which a sandbox can be moved: it has not ended, and nobody has requested its end.
_MOVABLE: Final = frozenset(
    {
        SandboxState.SCHEDULED,
        SandboxState.STARTING,
        SandboxState.READY,
        SandboxState.PAUSED,
        SandboxState.QUEUED,
    }
)


#: Sandboxes leave a node of a node group when the node has been in a state for this time. A LEAVING
#: node may be needed again. An ENDING node is reclaimed after about two minutes, and copying files
#: takes time.
_MOVE_AFTER_MS: Final = {InstanceState.LEAVING: 600_000, InstanceState.ENDING: 0}
#: Until this time, the running calls of restorable sandboxes may finish.
_FINISH_UNTIL_MS: Final = {InstanceState.LEAVING: 1_200_000, InstanceState.ENDING: 60_000}


class _Source(NamedTuple):
    """A node that is to be empty."""

    node: NodeRow
    #: The deadline of its drain has passed.
    is_overdue: bool
    #: Its provider has announced its end.
    is_reclaimed: bool
    #: The running calls of restorable sandboxes may still finish.
    has_time: bool
    #: False while an older control node would delete the files of a sandbox. The sandbox runs on.
    keeps_files: bool


class DrainPlanner:
    """Chooses the sandboxes that must leave draining nodes. Each new leader creates a new one."""

    def __init__(self) -> None:
        #: Wall time of the next check of each draining node.
        self._next_check_ms: dict[str, int] = {}

    def due(self, machine: Machine, now_ms: int) -> MoveSandboxes | None:
        """Return the next sandboxes to stop, all on one node; None if there are none.

        Sandboxes whose command is not applied yet are returned again, which is harmless.
        """
        leaving = {
            row.name: row.state
            for row in machine.instances()
            if now_ms - row.change_ms >= _MOVE_AFTER_MS.get(row.state, math.inf)
        }
        late = {
            row.name
            for row in machine.instances()
            if now_ms - row.change_ms >= _FINISH_UNTIL_MS.get(row.state, math.inf)
        }
        draining = {
            node.id: node for node in machine.nodes() if node.drain_ms or node.name in leaving
        }
        self._next_check_ms = {
            key: at for key, at in self._next_check_ms.items() if key in draining
        }
        for node in draining.values():
            if self._next_check_ms.get(node.id, 0) > now_ms:
                continue
            is_overdue = 0 < node.drain_ms <= now_ms
            source = _Source(
                node,
                is_overdue,
                is_reclaimed=leaving.get(node.name) is InstanceState.ENDING,
                has_time=node.name not in late and not is_overdue,
                keeps_files=machine.command_version >= KEEPS_FILES_VERSION,
            )
            rows = machine.sandboxes_on(node.id)
            sandbox_ids = [row.id for row in rows if _must_leave(row, source)]
            if sandbox_ids:
                return MoveSandboxes(node.id, tuple(sandbox_ids[:MOVES_MAX]), source.has_time)
            self._next_check_ms[node.id] = now_ms + _CHECK_INTERVAL_MS
        return None


def leaves_surplus_node(row: SandboxRow, node: NodeRow) -> bool:
    """Return whether a running sandbox is interrupted, only so that its node can be stopped."""
    if can_be_saved(row, node) or _restores_on_node_loss(row):
        return True
    # Other sandboxes of its private network may stay, and then its disk could not move.
    return row.spec.reschedules and row.spec.private is None and can_move_disks(node)


def can_move_disks(node: NodeRow) -> bool:
    """Return whether stopped sandboxes can leave a node."""
    return offers(node, Capability.VOLUMES)


def _restores_on_node_loss(row: SandboxRow) -> bool:
    return row.spec.on_node_loss is OnNodeLoss.RESTORE


def _must_leave(row: SandboxRow, source: _Source) -> bool:
    node = source.node
    if lets_calls_finish(row):
        return not source.has_time
    if row.state is SandboxState.FAILED:
        return source.is_overdue
    if row.state not in _MOVABLE or is_saved_on_node(row) or starts_from_saved_copy(row):
        return False
    if _restores_on_node_loss(row):
        return True
    if row.state is SandboxState.QUEUED:
        return False
    if can_be_saved(row, node):
        return True
    if not source.keeps_files:
        return False
    if source.is_overdue or (node.drain_ms and row.spec.reschedules):
        return True
    if source.is_reclaimed:
        return can_move_disks(node)
    return leaves_surplus_node(row, node)
