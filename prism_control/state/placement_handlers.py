"""Applies the decisions of the scheduler to the tables, and finds the images of placed sandboxes.

Messages written here are part of the replicated state; see `machine` before you change one.
"""

from __future__ import annotations

from typing import Final

from prism_control.state.commands import AssignSandboxes, Explanation, Placement, Preemption
from prism_control.state.life_cycle import evict, restart
from prism_control.state.model import (
    NO_SUITABLE_NODE,
    PREEMPTED,
    PREEMPTING,
    PULLING_IMAGE,
    REFUSALS_MAX,
    SandboxRow,
    SandboxState,
    gang_of,
    has_unresolved_image,
    is_waiting,
    starts_from_saved_copy,
)
from prism_control.state.nodes import NodeRow, NodeState
from prism_control.state.objects import PinSandboxes
from prism_control.state.results import Applied, Assigned
from prism_control.state.sandbox_handlers import (
    can_start_again,
    check_snapshot_id,
    has_room,
    remove,
)
from prism_control.state.saving_handlers import about_to_run, can_be_saved
from prism_control.state.specs import OnPreemption, needed_resources
from prism_control.state.tables import Tables
from prism_control.state.transitions import Cause, next_state
from prism_control.state.volume_handlers import bind, can_use

#: Grace period of a preempted sandbox.
PREEMPTION_NOTICE_MS: Final = 30_000
#: Maximum number of sandboxes that a message about a preemption names.
_NAMES_MAX: Final = 5


def assign(tables: Tables, command: AssignSandboxes) -> Assigned:
    """Apply the scheduler's decisions that are still valid."""
    refused = [
        placement.sandbox_id for placement in command.placements if not _place(tables, placement)
    ]
    refused += [each.sandbox_id for each in command.preemptions if not _preempt(tables, each)]
    for explanation in command.explanations:
        _explain(tables, explanation)
    return Assigned(tuple(refused))


def pin_sandboxes(tables: Tables, command: PinSandboxes) -> Applied:
    """Pin the images that were not yet in the catalogue when the sandboxes were created."""
    for row in filter(None, map(tables.sandboxes.get, command.sandbox_ids)):
        if has_unresolved_image(row):
            spec = tables.with_image_object(row.spec)
            if refused := check_snapshot_id(tables, spec):
                remove(tables, row, 0, refused.reason, refused.message)
            elif spec.image_object:
                tables.update_sandbox(row, spec=spec, pin=spec.image_object)
    return Applied()


def _place(tables: Tables, placement: Placement) -> bool:
    row = tables.sandboxes.get(placement.sandbox_id)
    node = tables.nodes.get(placement.node_id)
    if row is None or node is None or row.epoch != placement.epoch:
        return False
    state = next_state(row.state, Cause.PLACE)
    if state is None or node.state is not NodeState.READY or node.cordoned:
        return False
    if row.state is SandboxState.QUEUED:
        return _start_again(tables, row, node)
    spec = row.spec
    if not has_room(tables, node, needed_resources(spec)):
        return False
    if spec.private is not None:
        others = tables.placed.private_networks.get(spec.private.name, {})
        if any(node_id != node.id for node_id in others.values()):
            # All sandboxes of a private network must be on one node.
            return False
    if spec.volumes:
        if not can_use(tables, spec, node):
            return False
        spec = tables.intern(bind(tables, spec, node))
    tables.update_sandbox(
        row,
        spec=spec,
        state=state,
        node_id=node.id,
        node_name=node.name,
        schedule_ms=tables.now_ms,
        reason=PULLING_IMAGE if placement.must_pull else "",
        message="",
        placement=(),
        displaced_by="",
        claimed_node_id="",
        saved=about_to_run(row),
    )
    return True


def _start_again(tables: Tables, row: SandboxRow, node: NodeRow) -> bool:
    """Start a QUEUED sandbox on the node that has its files."""
    if row.node_id != node.id or not can_start_again(tables, row):
        return False
    restart(tables, row, preemption="")
    return True


def _preempt(tables: Tables, preemption: Preemption) -> bool:
    """Start to end the victims of a preemption.

    The winner remains pending until they have ended.
    """
    winner = tables.sandboxes.get(preemption.sandbox_id)
    if winner is None or not is_waiting(winner) or winner.epoch != preemption.epoch:
        return False
    names: list[str] = []
    for key in preemption.victims:
        row = tables.sandboxes.get(key)
        if (
            row is not None
            and (row.node_id == preemption.node_id or gang_of(row))
            and row.spec.priority < winner.spec.priority
            and next_state(row.state, Cause.PREEMPT) is not None
            # A stop would lose the saved memory that the node has not loaded yet.
            and not starts_from_saved_copy(row)
        ):
            _evict_victim(tables, row, winner)
            names.append(row.name if row.project == winner.project else "another project's sandbox")
    text = f"preempts {', '.join(names[:_NAMES_MAX])}" if names else ""
    if len(names) > _NAMES_MAX:
        text += f" and {len(names) - _NAMES_MAX} more"
    tables.update_sandbox(
        winner,
        reason=PREEMPTING,
        message=f"{text}, and then starts" if text else "waits for preempted sandboxes to stop",
        placement=(),
        preemption=text,
        claimed_node_id=preemption.node_id,
    )
    return True


def _evict_victim(tables: Tables, row: SandboxRow, winner: SandboxRow) -> None:
    is_same_project = winner.project == row.project
    name = f"sandbox {winner.name}" if is_same_project else "another project's sandbox"
    victim = "its gang" if gang_of(row) else "it"
    text = f"{name} with the priority {winner.spec.priority} has preempted {victim}"
    if row.spec.on_preemption is OnPreemption.DELETE:
        removed = remove(tables, row, PREEMPTION_NOTICE_MS, PREEMPTED, text)
        tables.update_sandbox(removed, displaced_by=winner.id)
        return
    # Either all members of a gang start again from their image, or none does.
    restarts_from_image = gang_of(row) and row.spec.on_preemption is OnPreemption.REQUEUE
    saves_memory = can_be_saved(row, tables.nodes[row.node_id]) and not restarts_from_image
    evict(
        tables,
        row,
        text,
        saves_memory=saves_memory,
        grace_ms=PREEMPTION_NOTICE_MS,
        reason=PREEMPTED,
        preemption=text,
        displaced_by=winner.id,
    )


def _explain(tables: Tables, explanation: Explanation) -> None:
    refusals = explanation.refusals[:REFUSALS_MAX]
    for key in explanation.sandbox_ids:
        row = tables.sandboxes.get(key)
        if row is None or not is_waiting(row):
            continue
        if row.reason == PREEMPTING:
            # The claimed room has not become free, so the sandbox waits for any node again.
            row = tables.update_sandbox(row, reason="", preemption="", claimed_node_id="")
        reason = explanation.reason
        if reason == NO_SUITABLE_NODE and row.state is SandboxState.QUEUED:
            # The sandbox already has a node, so calls must continue to wait for it.
            reason = ""
        if row.placement != refusals or row.message != explanation.message:
            tables.update_sandbox(
                row, message=explanation.message, placement=refusals, wait_reason=reason
            )
