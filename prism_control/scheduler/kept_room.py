"""Adds the scheduler's reservations to the commands that take room without a placement.

A start, a resume, an update and a move already know their node, so the state machine decides them.
But only the scheduler knows which room is reserved: for a turn, a private network, the winner of a
preemption, or a placement that is not committed yet. So the leader adds that amount to the command.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from prism_control.scheduler.cluster import ClusterView
from prism_control.scheduler.holds import CapacityHolder
from prism_control.scheduler.views import NodeView, Shape
from prism_control.state.commands import TakesRoom, UpdateSandbox
from prism_control.state.machine import Machine
from prism_control.state.model import SandboxRow, held_resources
from prism_control.state.moves import BeginMove, FinishMove
from prism_control.state.placed import minus, plus
from prism_control.state.specs import NO_RESOURCES, KeptRoom, ResourceAmounts, needed_resources
from prism_control.state.update_handlers import resized


class _Demand(NamedTuple):
    """A sandbox, its node, and the additional resources that a command would take there."""

    row: SandboxRow
    view: NodeView
    more: ResourceAmounts


def with_kept_room(
    commands: Sequence[TakesRoom],
    machine: Machine,
    cluster: ClusterView,
    holds: CapacityHolder,
    now_ms: int,
) -> list[TakesRoom]:
    """Return the commands of a log entry, each with the room that it must leave to others."""
    demands = [_demand(each, machine, cluster) for each in commands]
    if projects := {each.row.project for each in demands if each and each.more != NO_RESOURCES}:
        holds.update(projects, now_ms)
    updated = []
    for command, demand in zip(commands, demands, strict=True):
        kept = KeptRoom()
        if demand is not None:
            row, view, _ = demand
            _ask_networks(demand, cluster, now_ms)
            amounts = minus(view.allocated, machine.allocated(view.row.id))
            amounts = minus(amounts, cluster.private_networks.kept_for(row, view))
            kept = KeptRoom(view.row.id, plus(amounts, holds.held_against(row, view)))
        updated.append(replace(command, kept=kept))
    return updated


def _demand(command: TakesRoom, machine: Machine, cluster: ClusterView) -> _Demand | None:
    """Return the resources that a command would take; None if it affects no placed sandbox."""
    if isinstance(command, BeginMove | FinishMove):
        move = command.move if isinstance(command, BeginMove) else machine.move(command.move_id)
        if move is None or (view := cluster.nodes.get(move.target_id)) is None:
            return None
        rows = list(filter(None, map(machine.sandbox_by_id, move.sandbox_ids)))
        disks = ResourceAmounts(disk_bytes=sum(each.spec.disk_bytes for each in rows))
        return _Demand(rows[0], view, disks) if rows else None
    row = machine.sandbox(command.sandbox, command.project)
    if row is None or (view := cluster.nodes.get(row.node_id)) is None:
        return None
    if isinstance(command, UpdateSandbox):
        wanted = held_resources(replace(row, spec=resized(row.spec, command)))
    else:
        wanted = needed_resources(row.spec)
    return _Demand(row, view, minus(wanted, held_resources(row)))


def _ask_networks(demand: _Demand, cluster: ClusterView, now_ms: int) -> None:
    """Ask private networks of other projects to release room, as for a sandbox that waits."""
    row, view, more = demand
    shape = Shape(
        more.cpu_millicores, more.memory_bytes, more.disk_bytes, "", (), project=row.project
    )
    # A shape always needs a slot, but an update and a move need none.
    spare = ResourceAmounts(slots=1 - more.slots)
    view.allocate(spare, -1)
    if more != NO_RESOURCES and cluster.private_networks.release_reservation(shape, [view], now_ms):
        cluster.capacity_freed(view)
    view.allocate(spare, 1)
