"""The one way in which a sandbox starts again, on its node or on another one (docs/adr/0252).

1. Save if possible: `evict` lets the node save the memory, or store the last step.
2. Fence: the node reports the end, or its lease runs out. Then `leave_node` begins the next epoch.
3. Place: the scheduler chooses a node. `restart` keeps the node and the disk instead.
4. Start from a `Source`. If the node fails at that, `try_another_node` goes back to step 2.

A sandbox that needs its disk keeps its placement instead: `stop_to_move`, a move, and `restart`.
A stopped restorable sandbox rests between steps 2 and 3: `detach`, and later `start_anywhere`.

Messages written here are part of the replicated state; see `machine` before you change one.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from prism_control.state import history_handlers, restores
from prism_control.state.commands import DETACHES_VERSION
from prism_control.state.histories import DetachSandboxes, RejectNode
from prism_control.state.model import (
    DATA_UNAVAILABLE,
    NODE_DRAINED,
    NODE_LOST,
    DesiredState,
    Detached,
    FailedRestore,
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
    """Mark a sandbox that its node no longer has as LOST, or let it go on without that node."""
    state = next_state(row.state, Cause.LOSE)
    if _stays_stopped_without_node(tables, row):
        may_return = row.state is SandboxState.STOPPED and reason == NODE_LOST
        detach(tables, row, Detached(reason, message, may_return=may_return))
        return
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


def _stays_stopped_without_node(tables: Tables, row: SandboxRow) -> bool:
    if tables.command_version < DETACHES_VERSION or row.spec.on_node_loss is not OnNodeLoss.RESTORE:
        return False
    return row.state in (SandboxState.STOPPING, SandboxState.STOPPED)


def detach(tables: Tables, row: SandboxRow, why: Detached, **changes: object) -> SandboxRow:
    """Make a restorable sandbox STOPPED without a node. It keeps the reason of its stop."""
    if row.restore is not None:
        changes |= {
            "restore": None,
            "failed_restore": FailedRestore(row.restore.epoch, why.message),
        }
    if not why.may_return:  # only its disk has needed the snapshot of its last start
        changes["pin"] = tables.catalogue.image_of(row.pin)
    return tables.update_sandbox(
        row,
        state=SandboxState.STOPPED,
        desired=DesiredState.STOPPED,
        node_id="",
        node_name="",
        end_ms=row.end_ms or tables.now_ms,
        saved=None,
        detached=replace(why, needs_root=history_handlers.needs_root(tables, row)),
        **changes,
    )


def detach_stopped(tables: Tables, command: DetachSandboxes) -> Applied:
    """Let a node delete the disks of stopped sandboxes that do not need them."""
    for row in filter(None, map(tables.sandboxes.get, command.sandbox_ids)):
        if row.node_id == command.node_id and tables.histories.replaces_disk(row):
            detach(tables, row, _without_fault(row))
    return Applied()


def _without_fault(row: SandboxRow) -> Detached:
    return Detached("", f"it was stopped, and has left its node {row.node_name!r}")


def start_anywhere(tables: Tables, row: SandboxRow) -> SandboxRow:
    """Start a stopped sandbox from its history. If it still has a disk, that is deleted."""
    why = row.detached or _without_fault(row)
    lease_left_ms = max(0, why.lease_end_ms - tables.now_ms)
    transition = Transition(Source.HISTORY, lease_left_ms=lease_left_ms, was_stopped=True)
    leave_node(tables, row, why.cause, why.message, transition)
    return tables.sandboxes[row.id]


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
    """Stop a sandbox whose node is to be empty. It then moves with its disk.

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
        "has_last_step": False,
        "detached": None,
    }
    return tables.update_sandbox(row, epoch=row.epoch + 1, **{**usual, **changes})
