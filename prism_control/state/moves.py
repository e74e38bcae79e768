"""Moves of volumes and stopped sandboxes to another node: the row, and its commands.

See `state.commands` before you change a command, and `state.model` before you change a row.

A move is a row, and exists only while its data cannot change. The step that starts, places, deletes
or loses one of its sandboxes, or removes one of its volumes, also drops the row. So does the loss,
cordon, uncordon or registration of one of the two nodes. A lock would instead make a start wait for
a move that hangs. A cancelled move begins again from its first byte.

The target puts all data in its place before `FinishMove`, so nothing can fail after that commit. A
moved sandbox keeps its epoch: with a new one, the remains of a cancelled move could be mistaken for
its next placement.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from prism_control.state.model import NODE_DRAINED, SandboxRow, SandboxState
from prism_control.state.nodes import NodeRow
from prism_control.state.specs import KeptRoom, OnNodeLoss, Spec

#: From this command version on, sandboxes that must leave a node take their files with them.
KEEPS_FILES_VERSION: Final = 3


class MoveRow(Struct, frozen=True, array_like=True, gc=False):
    """A move in progress. As long as this row exists, the data on the source has not changed.

    Attributes:
        id: Chosen by the leader; never used again.
        source_id: The node that has the data, and to which it still belongs.
        target_id: The node that receives the data.
        sandbox_ids: The ids of the sandboxes that move, sorted.
        volumes: The names of the volumes that move, sorted.
    """

    id: str
    source_id: str
    target_id: str
    sandbox_ids: tuple[str, ...] = ()
    volumes: tuple[str, ...] = ()

    def concerns(self, row: SandboxRow) -> bool:
        """Return whether a sandbox is part of the move, or uses one of its volumes."""
        return row.node_id == self.source_id and (
            row.id in self.sandbox_ids or any(it.name in self.volumes for it in row.spec.volumes)
        )


class BeginMove(Struct, frozen=True, array_like=True, gc=False, tag=100):
    """Adds a move. Result: Applied, or Refused (WRONG_STATE)."""

    move: MoveRow
    kept: KeptRoom | None = None


class FinishMove(Struct, frozen=True, array_like=True, gc=False, tag=101):
    """Assigns the data to the target node, which must have all of it on its disk.

    Result: Applied, or Refused (WRONG_STATE); then the move is cancelled.
    """

    move_id: str
    kept: KeptRoom | None = None


class CancelMove(Struct, frozen=True, array_like=True, gc=False, tag=102):
    """Ends a move, if it still exists. The data stays on the source. Result: Applied."""

    move_id: str


def is_at_rest(row: SandboxRow, node: NodeRow, command_version: int) -> bool:
    """Return whether a sandbox has files on its node, and no processes now or soon."""
    if row.state is SandboxState.QUEUED:
        if command_version < KEEPS_FILES_VERSION:
            return (node.cordoned and not row.spec.reschedules) or row.saved is not None
        needs_disk = row.spec.on_node_loss is not OnNodeLoss.RESTORE
        return (node.cordoned and needs_disk) or row.saved is not None or waits_after_drain(row)
    return row.state is SandboxState.STOPPED or row.state is SandboxState.SAVED


def waits_after_drain(row: SandboxRow) -> bool:
    """Return whether a drain has stopped a sandbox that starts again on any node with room."""
    return row.state is SandboxState.QUEUED and row.reason == NODE_DRAINED and row.saved is None


def spec_after_move(spec: Spec) -> Spec:
    """Return the spec of a sandbox on its new node, where network volumes begin an epoch."""
    if not any(mount.directory for mount in spec.volumes):
        return spec
    return replace(spec, volumes=tuple(replace(it, epoch=it.epoch + 1) for it in spec.volumes))
