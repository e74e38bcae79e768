"""Applies the agents' reports about their sandboxes to the tables.

`transitions.TRANSITIONS` says which state follows a report, and `_RULES` chooses the action.

Messages written here are part of the replicated state; see `machine` before you change one.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping, Sequence
from sys import intern
from typing import Final, TypeAlias

from msgspec.structs import replace

from prism_control.state import restores
from prism_control.state.commands import (
    DETACHES_VERSION,
    WAKES_VERSION,
    Report,
    ReportSandboxes,
)
from prism_control.state.history_handlers import HISTORY_UNREACHABLE
from prism_control.state.life_cycle import (
    FAILED_STARTS_MAX,
    detach,
    evict,
    is_meant_to_run,
    leave_node,
    lose_sandbox,
    try_another_node,
)
from prism_control.state.model import (
    DATA_UNAVAILABLE,
    IDLE_TIMEOUT,
    LEASE_EXPIRED,
    LIMITS_NOT_HELD,
    NODE_DRAINED,
    PAUSE_FAILURES,
    RESTARTING_STATES,
    SAVING_STATES,
    DesiredState,
    Detached,
    ObservedState,
    SandboxRow,
    SandboxState,
    SavedMemory,
    is_pending_or_starting,
    is_recovering_from_history,
    starts_from_saved_copy,
)
from prism_control.state.moves import KEEPS_FILES_VERSION
from prism_control.state.nodes import NodeRow, NodeState
from prism_control.state.results import Applied
from prism_control.state.saving_handlers import (
    BEING_SAVED,
    is_saved_on_node,
    saved_copy_hint,
)
from prism_control.state.specs import OnNodeLoss
from prism_control.state.tables import Tables
from prism_control.state.transitions import (
    CAUSE_OF_REPORT,
    next_state,
    state_after_preemption,
)

#: Temporary reasons of a running sandbox.
_TEMPORARY_REASONS: Final = frozenset({LIMITS_NOT_HELD, DATA_UNAVAILABLE})
NODE_FORGOT: Final = "NODE_FORGOT"
_NODE_REBOOTED: Final = "NODE_REBOOTED"
#: The reasons for which a node ends a sandbox that then starts again, and what the node has done.
_CRASHES: Final = {
    LEASE_EXPIRED: "lost contact with the leader, and stopped it",
    _NODE_REBOOTED: "was rebooted",
    "PROCESS_LOST": "has lost its processes",
    HISTORY_UNREACHABLE: "could not get the data of its files",
}
#: The reasons of a failed start that can be the fault of its node.
NODE_FAILURES: Final = frozenset(
    {
        "START_FAILED",
        "START_TIMEOUT",
        "DISK_FULL",
        "IMAGE_DISK_FULL",
        "IMAGE_FAILED",
        "SNAPSHOT_DISK_FULL",
        "SNAPSHOT_FAILED",
        "WORKER_LOST",
        DATA_UNAVAILABLE,
    }
)
#: Maximum length of a message from an agent, so that rows stay small.
_MESSAGE_LENGTH_MAX: Final = 500
#: The highest `epoch` that is accepted from a report. Later counts must still fit into
#: messages.
_EPOCH_MAX: Final = 1 << 48

_DESIRED_AFTER: Final = {
    SandboxState.STOPPING: DesiredState.STOPPED,
    SandboxState.STOPPED: DesiredState.STOPPED,
    SandboxState.QUEUED: DesiredState.STOPPED,
    SandboxState.SAVED: DesiredState.SAVED,
    # An agent that has lost a FAILED sandbox must not start it again.
    SandboxState.FAILED: DesiredState.STOPPED,
    SandboxState.DELETED: DesiredState.DELETED,
}
#: The desired state after a failed pause or resume: the sandbox stays in its state.
_DESIRED_AFTER_FAILED_PAUSE: Final = {
    SandboxState.READY: DesiredState.RUNNING,
    SandboxState.PAUSED: DesiredState.PAUSED,
}
_ENDED: Final = frozenset(
    {
        SandboxState.STOPPED,
        SandboxState.QUEUED,
        SandboxState.SAVED,
        SandboxState.FAILED,
        SandboxState.DELETED,
    }
)


def report(tables: Tables, command: ReportSandboxes) -> Applied:
    """Apply the reports of an agent."""
    node = tables.nodes.get(command.node_id)
    if node is not None and node.incarnation == command.incarnation:
        for one in command.reports:
            _report(tables, node.id, one)
    return Applied()


def apply_registration(tables: Tables, node: NodeRow, reports: Sequence[Report]) -> None:
    """Apply the reports of an agent that registers. They list all sandboxes that it has."""
    for one in reports:
        if one.state is ObservedState.FAILED:
            _recover_failed(tables, node, one)
        elif one.state is ObservedState.STOPPED:
            _reattach(tables, node, one)
        _report(tables, node.id, one)
    reported = {(one.sandbox_id, one.placed_epoch) for one in reports}
    for row in tables.placed_on(node.id):
        if (row.id, row.placed_epoch) not in reported:
            _handle_missing(tables, row)
    tables.histories.close_lost(node.id, {key for key, _ in reported}, tables.now_ms)


def _report(tables: Tables, node_id: str, report: Report) -> None:
    """Apply one report by the first rule of `_RULES` that fits, unless the report is outdated."""
    row = tables.sandboxes.get(report.sandbox_id)
    if row is None or row.node_id != node_id or row.placed_epoch != report.placed_epoch:
        return
    if row.spec.history_ms and report.image_digest and not report.restored_epoch:
        tables.histories.note_image(row, report.image_digest, tables.now_ms)
    if row.state is SandboxState.DELETED:
        return  # a tombstone never changes
    if row.restore is not None and report.epoch >= row.epoch:
        row = restores.settle(tables, row, row.restore, report)
    if report.epoch > row.epoch and row.has_last_step:
        # The control plane has lost the write that started the sandbox, so its files are unknown.
        row = tables.update_sandbox(row, has_last_step=False)
    if report.epoch > row.epoch and row.saved is not None:
        if report.epoch > _EPOCH_MAX:
            return
        # The control plane has lost the write that resumed the sandbox, so the copy is outdated.
        resumed = {"state": SandboxState.STARTING, "desired": DesiredState.RUNNING}
        changes = resumed if is_saved_on_node(row) else {}
        row = tables.update_sandbox(row, epoch=report.epoch, saved=None, **changes)
    if report.state is ObservedState.SAVED and row.desired is DesiredState.STOPPED:
        # The node will discard the saved memory.
        report = replace(report, state=ObservedState.STOPPED)
    if tables.command_version < WAKES_VERSION:
        report = replace(report, activity_ms=0) if report.activity_ms else report
    elif _is_overruled_idleness(row, report):
        report = replace(report, reason="", message="")
    state = next_state(row.state, CAUSE_OF_REPORT[report.state])
    if state is None:
        is_current = report.epoch == row.epoch
        if row.state in SAVING_STATES and _pause_failed(row, report) and is_current:
            _save_failed(tables, row, report)
        return
    for fits, action in _RULES[_classify(row, report, state)]:
        if fits is None or fits(row, report):
            action(tables, row, report, state)
            return


def _is_overruled_idleness(row: SandboxRow, report: Report) -> bool:
    """Return whether a command has also paused or stopped a sandbox that its node found idle."""
    if report.reason != IDLE_TIMEOUT or report.state is ObservedState.DELETED:
        return False
    if row.state is SandboxState.LOST:  # the loss has replaced its reason
        return False
    return row.desired is not DesiredState.RUNNING and row.reason != IDLE_TIMEOUT


class _ReportKind(enum.IntEnum):
    """How a report differs from the row of its sandbox."""

    #: The sandbox is LOST, but its node reports it.
    FOUND = enum.auto()
    #: The agent has not received the latest start command yet.
    EARLIER_START = enum.auto()
    #: The row has this state already.
    SAME_STATE = enum.auto()
    #: The sandbox has another state or runtime, and still has processes.
    CHANGED = enum.auto()
    #: The sandbox has no processes any more.
    ENDED = enum.auto()


def _classify(row: SandboxRow, report: Report, state: SandboxState) -> _ReportKind:
    if row.state is SandboxState.LOST:
        return _ReportKind.FOUND
    if report.epoch < row.epoch and report.state is not ObservedState.DELETED:
        return _ReportKind.EARLIER_START
    if state is row.state and row.acknowledged and report.runtime in ("", row.runtime):
        return _ReportKind.SAME_STATE
    return (
        _ReportKind.ENDED
        if state in _ENDED or state is SandboxState.PENDING
        else _ReportKind.CHANGED
    )


# ── Conditions ───────────────────────────────────────────────────────────────────────────────────


def _state_in(*states: SandboxState) -> _Condition:
    return lambda row, report: row.state in states


def _has_new_reason(row: SandboxRow, report: Report) -> bool:
    """Return whether a start has made progress, or a temporary reason was set or cleared."""
    if row.state is SandboxState.FAILED and row.saved is not None:
        return False  # its message must continue to name the copy
    is_temporary = report.reason in _TEMPORARY_REASONS or row.reason in _TEMPORARY_REASONS
    if not is_temporary and row.state is not SandboxState.STARTING:
        return False
    return (report.reason, report.message[:_MESSAGE_LENGTH_MAX]) != (row.reason, row.message)


def _is_stopped_by_drain(row: SandboxRow, report: Report) -> bool:
    return row.state is SandboxState.STOPPING and row.reason == row.interrupted_by == NODE_DRAINED


def _pause_failed(row: SandboxRow, report: Report) -> bool:
    return report.reason in PAUSE_FAILURES


def _must_revert_desired(row: SandboxRow, report: Report) -> bool:
    """Return whether a pause or resume has failed, and no newer command has replaced it."""
    desired = _DESIRED_AFTER_FAILED_PAUSE.get(row.state)
    is_requested = row.desired in _DESIRED_AFTER_FAILED_PAUSE.values()
    return _pause_failed(row, report) and is_requested and desired not in (None, row.desired)


def _lease_expired(row: SandboxRow, report: Report) -> bool:
    """Return whether the node ends the sandbox so that another node may start it."""
    return report.reason == LEASE_EXPIRED and row.spec.reschedules and is_meant_to_run(row)


def _must_leave(row: SandboxRow, report: Report) -> bool:
    """Return whether a sandbox that has ended goes on elsewhere."""
    if row.state is SandboxState.STOPPING_TO_RESCHEDULE or _lease_expired(row, report):
        return True
    is_restored = row.spec.on_node_loss is OnNodeLoss.RESTORE
    return report.reason in _CRASHES and is_restored and is_meant_to_run(row)


def _was_drained_before_arrival(row: SandboxRow, report: Report) -> bool:
    """Return whether the stop of a drain has overtaken the placement, so that it has no files."""
    # Before KEEPS_FILES_VERSION, only a preemption leads to this state.
    is_drained = row.state is SandboxState.STOPPING_TO_QUEUE and not row.displaced_by
    return is_drained and not row.acknowledged and report.reason == "FILES_LOST"


def _node_failed_start(row: SandboxRow, report: Report) -> bool:
    """Return whether a start has failed that may succeed on another node."""
    if report.state is not ObservedState.FAILED or not is_pending_or_starting(row):
        return False
    # Files on this node must not be given up, and saved programs may have run already.
    if not row.is_first_start or row.saved is not None:
        return False
    if row.transition is None:
        return row.spec.reschedules and report.reason in NODE_FAILURES
    if report.reason == DATA_UNAVAILABLE and is_recovering_from_history(row):
        return True
    return report.reason in NODE_FAILURES and row.transition.failed_starts + 1 < FAILED_STARTS_MAX


def _failed_to_wake(row: SandboxRow, report: Report) -> bool:
    """Return whether the start of a stopped sandbox has failed on a new node."""
    was_stopped = row.transition is not None and row.transition.was_stopped
    return was_stopped and report.state is ObservedState.FAILED


def _reboot_cut_off_stop(row: SandboxRow, report: Report) -> bool:
    """Return whether the disk of a restorable sandbox can lack files that its history has."""
    is_restored = row.spec.on_node_loss is OnNodeLoss.RESTORE
    return report.reason == _NODE_REBOOTED and is_restored and row.state is SandboxState.STOPPING


def _is_saved(row: SandboxRow, report: Report) -> bool:
    return report.state is ObservedState.SAVED


def _is_still_saved(row: SandboxRow, report: Report) -> bool:
    """Return whether the report confirms that a sandbox has not run since it was saved."""
    return _is_saved(row, report) and row.saved is not None and row.saved.may_have_run


# ── Actions. `state` is the next state by `transitions.TRANSITIONS`. ─────────────────────────────


def _ignore(tables: Tables, row: SandboxRow, report: Report, state: SandboxState) -> None:
    """Leave the row as it is."""


def _record_reason(tables: Tables, row: SandboxRow, report: Report, state: SandboxState) -> None:
    tables.update_sandbox(row, reason=report.reason, message=report.message[:_MESSAGE_LENGTH_MAX])


def _revert_desired(tables: Tables, row: SandboxRow, report: Report, state: SandboxState) -> None:
    """Keep the current state as the desired one, because the pause or resume has failed."""
    desired = _DESIRED_AFTER_FAILED_PAUSE[state]
    message = report.message[:_MESSAGE_LENGTH_MAX]
    tables.update_sandbox(row, desired=desired, reason=report.reason, message=message)


def _record_state(tables: Tables, row: SandboxRow, report: Report, state: SandboxState) -> None:
    """Record the state of a sandbox that has processes. A failed pause is not retried."""
    desired = _DESIRED_AFTER.get(state, row.desired)
    is_starting = state is SandboxState.STARTING
    if state is SandboxState.READY and row.transition is not None and row.transition.stays_paused:
        desired = DesiredState.PAUSED
    if report.reason in PAUSE_FAILURES:
        desired = _DESIRED_AFTER_FAILED_PAUSE.get(state, desired)
    tables.update_sandbox(
        row,
        state=state,
        desired=desired,
        runtime=_runtime(row, report),
        reason=report.reason,
        message=report.message[:_MESSAGE_LENGTH_MAX],
        ready_ms=tables.now_ms if state is SandboxState.READY else row.ready_ms,
        acknowledged=True,
        memory_format=intern(report.memory_format) or (row.memory_format if is_starting else ""),
        saved=row.saved if is_starting else None,
        activity_ms=report.activity_ms,
        image_digest=intern(report.image_digest) or row.image_digest,
    )


def _record_leaving(tables: Tables, row: SandboxRow, report: Report, state: SandboxState) -> None:
    """Record that a sandbox stops for a drain or a preemption, and keep that explanation."""
    if state is SandboxState.STOPPING and tables.command_version < KEEPS_FILES_VERSION:
        _record_state(tables, row, report, state)
        return
    is_rescheduled = state is SandboxState.STOPPING_TO_RESCHEDULE
    reason = row.reason if is_rescheduled else report.reason or row.reason
    message = report.message or row.message
    _record_state(tables, row, replace(report, reason=reason, message=message), state)


def _record_end(tables: Tables, row: SandboxRow, report: Report, state: SandboxState) -> None:
    """Record that a sandbox has ended. The agent's reason, if any, replaces the row's."""
    if (
        state is SandboxState.DELETED
        and not report.reason
        and row.desired is not DesiredState.DELETED
    ):
        # A leader ordered the deletion, for example after a move, but the order was lost when the
        # control plane was recovered.
        message = f"its node {row.node_name!r} deleted it before the control plane was recovered"
        report = replace(report, reason=NODE_FORGOT, message=message)
    # If the sandbox failed to resume from its copy, keep the copy: no other data is left.
    keeps_copy = starts_from_saved_copy(row) and state is SandboxState.FAILED
    advice = saved_copy_hint(row) if keeps_copy else ""
    tables.update_sandbox(
        row,
        state=state,
        desired=_DESIRED_AFTER[state],
        runtime=_runtime(row, report),
        reason=report.reason or row.reason,
        message=(report.message or row.message)[:_MESSAGE_LENGTH_MAX] + advice,
        end_ms=tables.now_ms if state is SandboxState.DELETED else row.end_ms or tables.now_ms,
        acknowledged=True,
        saved=row.saved if keeps_copy else None,
        has_last_step=report.has_last_step and tables.command_version >= DETACHES_VERSION,
        activity_ms=report.activity_ms or row.activity_ms,
        image_digest=intern(report.image_digest) or row.image_digest,
    )


def _record_saved(tables: Tables, row: SandboxRow, report: Report, state: SandboxState) -> None:
    """Record that the memory is saved. After a failed resume, the report gives the reason."""
    is_queued = state is SandboxState.QUEUED
    why = row.message.removesuffix(BEING_SAVED) if row.reason else ""
    tables.update_sandbox(
        row,
        state=state,
        desired=DesiredState.SAVED,
        runtime=_runtime(row, report),
        reason=report.reason or (row.reason if is_queued else ""),
        message=report.message[:_MESSAGE_LENGTH_MAX] or why,
        end_ms=tables.now_ms,
        acknowledged=True,
        displaced_by=row.displaced_by if is_queued else "",
        memory_format=intern(report.memory_format),
        activity_ms=report.activity_ms or row.activity_ms,
        saved=SavedMemory(),
    )


def _trust_copy(tables: Tables, row: SandboxRow, report: Report, state: SandboxState) -> None:
    tables.update_sandbox(row, saved=row.saved and replace(row.saved, may_have_run=False))


def _save_failed(tables: Tables, row: SandboxRow, report: Report) -> None:
    """Handle a failed save as if the runtime of the sandbox could not save memory."""
    message = report.message[:_MESSAGE_LENGTH_MAX]
    if row.displaced_by:
        text = f"{row.preemption}; {message}, so its programs end"
        evict(tables, row, text, saves_memory=False, preemption=text, displaced_by=row.displaced_by)
        return
    state = SandboxState.PAUSED if report.state is ObservedState.PAUSED else SandboxState.READY
    tables.update_sandbox(
        row,
        state=state,
        desired=_DESIRED_AFTER_FAILED_PAUSE[state],
        reason=report.reason,
        message=message,
        # Otherwise the drain would retry the save forever.
        memory_format="" if row.reason == NODE_DRAINED else row.memory_format,
    )


def _leave(tables: Tables, row: SandboxRow, report: Report, state: SandboxState) -> None:
    node = f"its node {row.node_name!r}"
    if row.state is SandboxState.STOPPING_TO_RESCHEDULE or _was_drained_before_arrival(row, report):
        text = row.preemption if row.displaced_by else f"{node} was drained"
        leave_node(tables, row, row.reason, text)
    else:
        leave_node(tables, row, report.reason, f"{node} {_CRASHES[report.reason]}")


def _start_elsewhere(tables: Tables, row: SandboxRow, report: Report, state: SandboxState) -> None:
    try_another_node(tables, row, report.reason, report.message[:_MESSAGE_LENGTH_MAX])


def _stay_stopped(tables: Tables, row: SandboxRow, report: Report, state: SandboxState) -> None:
    """As after a failed start on its own node, the owner can start the sandbox again."""
    why = Detached(report.reason, f"node {row.node_name!r} could not start it")
    detach(tables, row, why, reason=report.reason, message=report.message[:_MESSAGE_LENGTH_MAX])


def _give_up_disk(tables: Tables, row: SandboxRow, report: Report, state: SandboxState) -> None:
    if tables.command_version < DETACHES_VERSION:
        _record_end(tables, row, report, state)
    else:
        message = f"its node {row.node_name!r} {_CRASHES[report.reason]}"
        detach(tables, row, Detached(report.reason, message))


def _recover_lost(tables: Tables, row: SandboxRow, report: Report, state: SandboxState) -> None:
    """Recover a LOST sandbox whose node has returned with it, or record that it has ended there.

    Reports that were sent before the loss are ignored.
    """
    is_node_lost = tables.nodes[row.node_id].state is NodeState.LOST
    if is_node_lost and state is not SandboxState.DELETED:
        return
    # If the sandbox's volumes have moved meanwhile, recovering it would fork their data.
    local_volumes = (
        tables.volumes[mount.name] for mount in row.spec.volumes if not mount.directory
    )
    if state is not SandboxState.DELETED and any(
        each.node_id != row.node_id for each in local_volumes
    ):
        return
    # Carry out commands from before the loss that the node has not received.
    must_end = row.desired in (DesiredState.STOPPED, DesiredState.SAVED)
    stopping = _stopping_state(row)
    must_restart = stopping in RESTARTING_STATES or row.state_before_loss is SandboxState.QUEUED
    if must_restart and state in (SandboxState.STOPPED, SandboxState.SAVED):
        state = SandboxState.QUEUED
    elif state is not SandboxState.DELETED:
        if not must_end and report.epoch < row.epoch:
            state = SandboxState.STARTING
        elif must_end and state not in _ENDED:
            state = stopping
    is_ready = state is SandboxState.READY
    is_ending = must_end and state is stopping
    desired = row.desired if is_ending else _DESIRED_AFTER.get(state, row.desired)
    # As in `_record_end`: after a failed start from the copy, no other data is left.
    before_loss = replace(row, state=row.state_before_loss or row.state)
    keeps_copy = starts_from_saved_copy(before_loss) and state is SandboxState.FAILED
    advice = saved_copy_hint(row) if keeps_copy else ""
    saved = row.saved if keeps_copy or state is SandboxState.STARTING else None
    if _is_saved(row, report) and state in _ENDED:
        desired = DesiredState.SAVED
        saved = SavedMemory()
    tables.update_sandbox(
        row,
        state=state,
        desired=desired,
        saved=saved,
        memory_format=intern(report.memory_format) or row.memory_format,
        runtime=_runtime(row, report),
        reason=report.reason,
        message=report.message[:_MESSAGE_LENGTH_MAX] + advice,
        last_seen_ms=0,
        state_before_loss=None,
        ready_ms=row.ready_ms or (tables.now_ms if is_ready else 0),
        end_ms=tables.now_ms if state in _ENDED else 0,
        acknowledged=True,
        image_digest=intern(report.image_digest) or row.image_digest,
    )


def _stopping_state(row: SandboxRow) -> SandboxState:
    """Return the state in which a LOST sandbox stops, if its node has missed that command."""
    if row.desired is not DesiredState.SAVED:
        return state_after_preemption(row.spec) if row.displaced_by else SandboxState.STOPPING
    was_to_resume = row.state_before_loss in (SandboxState.SAVING_TO_QUEUE, SandboxState.QUEUED)
    return SandboxState.SAVING_TO_QUEUE if was_to_resume else SandboxState.SAVING


def _runtime(row: SandboxRow, report: Report) -> str:
    # After a move, the next node uses this runtime. So no report may replace the runtime of the
    # spec. Interned, because many thousand rows have the same text.
    return intern(row.spec.runtime or report.runtime) if report.runtime else row.runtime


# ── The table ────────────────────────────────────────────────────────────────────────────────────

_Condition: TypeAlias = Callable[[SandboxRow, Report], bool]
_Action: TypeAlias = Callable[[Tables, SandboxRow, Report, SandboxState], None]
_OTHERWISE: Final = None

#: The first condition that holds selects the action for a report.
_RULES: Final[Mapping[_ReportKind, Sequence[tuple[_Condition | None, _Action]]]] = {
    _ReportKind.FOUND: [(_OTHERWISE, _recover_lost)],
    _ReportKind.EARLIER_START: [(_OTHERWISE, _ignore)],
    _ReportKind.SAME_STATE: [
        (_is_still_saved, _trust_copy),
        (_must_revert_desired, _revert_desired),
        (_has_new_reason, _record_reason),
        (_OTHERWISE, _ignore),
    ],
    _ReportKind.CHANGED: [
        # The sandbox starts elsewhere only after it has ended, so that it never runs twice.
        (_lease_expired, _ignore),
        (_state_in(*SAVING_STATES), _ignore),
        (_state_in(*RESTARTING_STATES), _record_leaving),
        (_is_stopped_by_drain, _record_leaving),
        (_OTHERWISE, _record_state),
    ],
    _ReportKind.ENDED: [
        (_must_leave, _leave),
        (_was_drained_before_arrival, _leave),
        (_node_failed_start, _start_elsewhere),
        (_failed_to_wake, _stay_stopped),
        (_reboot_cut_off_stop, _give_up_disk),
        (_is_saved, _record_saved),
        (_OTHERWISE, _record_end),
    ],
}


# ── Sandboxes that a node has lost, or has kept while it was lost ────────────────────────────────


def _recover_failed(tables: Tables, node: NodeRow, report: Report) -> None:
    """Reassign a FAILED sandbox to its node, which has returned with its files and logs."""
    row = tables.sandboxes.get(report.sandbox_id)
    if (
        row is not None
        and row.state is SandboxState.FAILED
        and not row.node_id
        and (row.node_name, row.placed_epoch) == (node.name, report.placed_epoch)
    ):
        tables.update_sandbox(row, node_id=node.id)


def _reattach(tables: Tables, node: NodeRow, report: Report) -> None:
    """Give a stopped sandbox back to its node, which has returned with its disk."""
    row = tables.sandboxes.get(report.sandbox_id)
    if row is None or row.detached is None or not row.detached.may_return:
        return
    is_same_disk = (report.placed_epoch, report.epoch) == (row.placed_epoch, row.epoch)
    if not (is_same_disk and tables.histories.can_go_on(row, node.id)):
        return
    # Its volumes or its private network may be on another node by now.
    if not row.spec.volumes and row.spec.private is None:
        tables.update_sandbox(row, node_id=node.id, node_name=node.name, detached=None)


def _handle_missing(tables: Tables, row: SandboxRow) -> None:
    """Handle a sandbox that the agent did not list in its registration.

    If the agent had never acknowledged the sandbox, it is assigned again.
    """
    if row.state is SandboxState.DELETING:
        lose_sandbox(tables, row, row.reason, row.message, row.last_seen_ms)
    elif row.acknowledged:
        message = f"its node {row.node_name!r} reconnected, but no longer has the sandbox"
        lose_sandbox(tables, row, NODE_FORGOT, message, tables.now_ms)
