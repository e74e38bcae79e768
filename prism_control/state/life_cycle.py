"""The one way in which a sandbox starts again, on its node or on another one (docs/adr/0252).

1. Save if possible: `evict` lets the node save the memory, or store the last step.
2. Fence: the node reports the end, or its lease runs out. Then `leave_node` begins the next epoch.
3. Place: the scheduler chooses a node. `restart` keeps the node and the disk instead.
4. Start from a `Source`. If the node fails at that, `try_another_node` goes back to step 2.

A sandbox that needs its disk keeps its placement instead: `stop_to_move`, a move, and `restart`.

Messages written here are part of the replicated state; see `machine` before you change one.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from prism_control.state import history_handlers, restores
from prism_control.state.histories import RejectNode
from prism_control.state.model import (
    DATA_UNAVAILABLE,
    NODE_DRAINED,
    DesiredState,
    SandboxRow,
    SandboxState,
    Source,
    Transition,
    gang_of,
    is_recovering_from_history,
)
from prism_control.state.moves import KEEPS_FILES_VERSION
from prism_control.state.node_groups import InstanceState
from prism_control.state.nodes import NodeRow
from prism_control.state.results import Applied
from prism_control.state.saving_handlers import (
    BEING_SAVED,
    about_to_run,
    begin_save,
    can_resume_from_copy,
    saved_copy_hint,
)
from prism_control.state.specs import OnNodeLoss
from prism_control.state.tables import Tables
from prism_control.state.transitions import (
    Cause,
    next_state,
    state_after_preemption,
)

#: A sandbox fails after this many failed starts in a row, because it is probably the cause itself.
FAILED_STARTS_MAX: Final = 5
#: How many failed nodes a transition remembers, to keep its row small.
_FAILED_NODES_MAX: Final = 8


def is_meant_to_run(row: SandboxRow) -> bool:
    """Return whether the policy RESCHEDULE applies: nobody has stopped or deleted the sandbox."""
    return next_state(row.state, Cause.RESCHEDULE) is not None


def is_reclaimed(tables: Tables, node: NodeRow) -> bool:
    """Return whether a provider has announced the end of a node, which is then like a drain."""
    instance = tables.instances.get(node.name)
    is_ending = instance is not None and instance.state is InstanceState.ENDING
    return is_ending and tables.command_version >= KEEPS_FILES_VERSION


def lose_sandbox(tables: Tables, row: SandboxRow, reason: str, message: str, seen_ms: int) -> None:
    """Mark a sandbox that its node no longer has as LOST, or reschedule it."""
    state = next_state(row.state, Cause.LOSE)
    if can_resume_from_copy(tables, row):
        leave_node(tables, row, reason, message, Transition(Source.SAVED_COPY))
        return
    if state is SandboxState.PENDING or (row.spec.reschedules and is_meant_to_run(row)):
        leave_node(tables, row, reason, message)
        return
    if state is row.state:
        # The sandbox is FAILED, so it had already ended. Its files are lost with the node.
        tables.update_sandbox(row, node_id="")
        return
    deleted = state is SandboxState.DELETED
    tables.update_sandbox(
        row,
        state=state,
        # If the node returns with the sandbox, it continues in the desired state.
        desired=DesiredState.DELETED if deleted else row.desired,
        reason=row.reason if deleted else reason,
        message=row.message if deleted else message + saved_copy_hint(row),
        last_seen_ms=row.last_seen_ms if deleted else seen_ms,
        state_before_loss=None if deleted else row.state,
        end_ms=tables.now_ms,
    )


def evict(
    tables: Tables,
    row: SandboxRow,
    message: str,
    *,
    saves_memory: bool,
    lets_calls_finish: bool = False,
    **changes: object,
) -> None:
    """Tell a node to end a sandbox for a drain or a preemption, and to save what it can."""
    is_preempted = bool(changes.get("displaced_by"))
    if saves_memory:
        stays_paused = row.desired is DesiredState.PAUSED and not (is_preempted and gang_of(row))
        cause = Cause.EVICT_AND_SAVE_PAUSED if stays_paused else Cause.EVICT_AND_SAVE
        begin_save(tables, row, cause, message=message + BEING_SAVED, **changes)
        return
    state = SandboxState.STOPPING_TO_RESCHEDULE
    # A sandbox that has not got its history yet has no files to wait for on this node.
    if is_preempted and not (row.awaits_history or is_recovering_from_history(row)):
        state = state_after_preemption(row.spec)
    transition = _transition_of(row)
    if lets_calls_finish and transition.source is Source.HISTORY and not transition.stays_paused:
        transition = replace(transition, lets_calls_finish=row.state is SandboxState.READY)
    tables.update_sandbox(
        row,
        state=state,
        desired=DesiredState.STOPPED,
        message=message,
        transition=transition,
        **changes,
    )


def stop_to_move(tables: Tables, row: SandboxRow, message: str, grace_ms: int) -> None:
    """Stop a sandbox whose node is to be empty. It then moves with its disk (docs/adr/0140).

    It starts again by itself only with the policy RESCHEDULE. The owners of other sandboxes do not
    expect that their programs are gone, so they must get an error.
    """
    cause = Cause.PREEMPT if row.spec.reschedules else Cause.STOP
    tables.update_sandbox(
        row,
        state=next_state(row.state, cause),
        desired=DesiredState.STOPPED,
        grace_ms=grace_ms,
        reason=NODE_DRAINED,
        interrupted_by=NODE_DRAINED,
        message=f"{message}; it keeps its files",
    )


def restart(tables: Tables, row: SandboxRow, **changes: object) -> SandboxRow:
    """Begin the next epoch of a sandbox on the node that has its disk."""
    usual = {"state": SandboxState.STARTING, "saved": about_to_run(row), "displaced_by": ""}
    return _begin_epoch(tables, row, usual | changes)


def leave_node(
    tables: Tables, row: SandboxRow, reason: str, message: str, transition: Transition | None = None
) -> None:
    """Begin the next epoch of a sandbox without a node. It must not run on its old node now."""
    transition = replace(transition or _transition_of(row), lets_calls_finish=False)
    if row.restore is not None and transition.source is Source.IMAGE:
        # The sandbox starts from scratch, so it has no files to keep.
        row = restores.adopt(tables, row, row.restore)
    changes: dict[str, object] = {
        "state": SandboxState.PENDING,
        "transition": transition,
        "placed_epoch": row.epoch + 1,
        "node_id": "",
        "node_name": "",
        "acknowledged": False,
    }
    if row.saved is not None and transition.source is Source.SAVED_COPY:
        changes |= {
            # Pin the image, because the sandbox needs it for longer than the copy.
            "pin": row.pin or tables.catalogue.image_of(row.saved.copy),
            "message": f"{message}; it resumes from its saved copy",
            "awaits_history": bool(row.spec.history_ms),
        }
        if row.state is SandboxState.SAVED:  # it needs no node until it is woken
            changes |= {"state": row.state, "desired": row.desired, "end_ms": row.end_ms}
    else:
        changes |= {
            "runtime": "",
            "reason": reason,
            "interrupted_by": reason,
            "message": f"{message}; it waits to be placed again",
            "schedule_ms": 0,
            "ready_ms": 0,
            "memory_format": "",
            "saved": None,
        }
        changes |= history_handlers.leave_node(tables, row, reason, message)
    _begin_epoch(tables, row, changes)


def try_another_node(tables: Tables, row: SandboxRow, reason: str, why: str) -> None:
    """Take a sandbox from a node that could not start it. The scheduler then avoids that node."""
    transition = _transition_of(row)
    failed = (*(it for it in transition.failed_nodes if it != row.node_id), row.node_id)
    transition = replace(transition, failed_nodes=failed[-_FAILED_NODES_MAX:], lease_left_ms=0)
    if reason != DATA_UNAVAILABLE or not is_recovering_from_history(row):
        transition = replace(transition, failed_starts=transition.failed_starts + 1)
    message = f"node {row.node_name!r} could not start it: {why}"
    if row.transition is not None:  # its callers must learn of the first cause
        reason = row.interrupted_by
        message = message if row.recovery is None else row.recovery.message
    leave_node(tables, row, reason, message, transition)


def reject_node(tables: Tables, command: RejectNode) -> Applied:
    """Place a sandbox again, because its new node cannot prepare the step of its recovery."""
    row = tables.sandboxes.get(command.sandbox_id)
    if row is not None and row.epoch == command.epoch and row.id in tables.histories.awaited:
        try_another_node(tables, row, DATA_UNAVAILABLE, row.message)
    return Applied()


def _transition_of(row: SandboxRow) -> Transition:
    """Return the transition in progress, or a new one."""
    if row.transition is not None and row.transition.source is not Source.SAVED_COPY:
        return row.transition
    if row.spec.on_node_loss is not OnNodeLoss.RESTORE:
        return Transition(Source.IMAGE)
    return Transition(Source.HISTORY, stays_paused=row.desired is DesiredState.PAUSED)


def _begin_epoch(tables: Tables, row: SandboxRow, changes: Mapping[str, object]) -> SandboxRow:
    usual: dict[str, object] = {
        "desired": DesiredState.RUNNING,
        "reason": "",
        "message": "",
        "end_ms": 0,
        "placement": (),
        "claimed_node_id": "",
    }
    return tables.update_sandbox(row, epoch=row.epoch + 1, **{**usual, **changes})
