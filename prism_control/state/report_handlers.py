"""Applies to the tables what agents report about their sandboxes, and the loss of sandboxes.

Messages written here are part of the replicated state; see `machine` before you change one.
"""

from __future__ import annotations

from collections.abc import Sequence
from sys import intern
from typing import Final

from prism_control.state.commands import (
    Report,
    ReportSandboxes,
)
from prism_control.state.model import (
    DATA_UNAVAILABLE,
    LEASE_EXPIRED,
    LIMITS_NOT_HELD,
    PAUSE_FAILURES,
    DesiredState,
    NodeRow,
    NodeState,
    ObservedState,
    OnNodeLoss,
    SandboxRow,
    SandboxState,
    is_moving,
    will_return,
)
from prism_control.state.results import Applied
from prism_control.state.tables import Tables
from prism_control.state.transitions import CAUSE_OF_REPORT, Cause, next_state

#: Reasons that a running sandbox has for some time.
_PASSING: Final = frozenset({LIMITS_NOT_HELD, DATA_UNAVAILABLE})
NODE_FORGOT: Final = "NODE_FORGOT"
#: Maximum length of a message from an agent, so that rows stay small.
_MESSAGE_LENGTH_MAX: Final = 500

_DESIRED_AFTER: Final = {
    SandboxState.STOPPING: DesiredState.STOPPED,
    SandboxState.STOPPED: DesiredState.STOPPED,
    SandboxState.QUEUED: DesiredState.STOPPED,
    # An agent that has lost a FAILED sandbox must not start it again.
    SandboxState.FAILED: DesiredState.STOPPED,
    SandboxState.DELETED: DesiredState.DELETED,
}
#: The desired state after a failed pause or resume: the sandbox stays in its state.
_DESIRED_OF: Final = {
    SandboxState.READY: DesiredState.RUNNING,
    SandboxState.PAUSED: DesiredState.PAUSED,
}
_ENDED: Final = frozenset(
    {
        SandboxState.STOPPED,
        SandboxState.QUEUED,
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
        _report(tables, node.id, one)
    has = {(one.sandbox_id, one.generation) for one in reports}
    for row in tables.placed_on(node.id):
        if (row.id, row.generation) not in has:
            _handle_missing(tables, row)


def _report(tables: Tables, node_id: str, report: Report) -> None:
    """Apply one report, unless it is outdated or not a valid transition."""
    row = tables.sandboxes.get(report.sandbox_id)
    if row is None or row.node_id != node_id or row.generation != report.generation:
        return
    if row.state is SandboxState.LOST:
        _recover_lost(tables, row, report)
        return
    cause = CAUSE_OF_REPORT[report.state]
    if report.start_count < row.start_count and cause is not Cause.REPORT_DELETED:
        return  # the agent has not received the latest start command yet
    state = next_state(row.state, cause)
    if state is None:
        return
    # Interned, because many thousand rows have the same text.
    runtime = intern(report.runtime) if report.runtime else row.runtime
    if state is row.state and row.acknowledged and runtime == row.runtime:
        # Nothing new, except for reasons that appear and disappear while the sandbox runs, for the
        # progress of a start, and for failures to pause or resume.
        is_passing = report.reason in _PASSING or row.reason in _PASSING
        has_news = state is SandboxState.STARTING or is_passing
        if has_news and _has_new_reason(report, row):
            message = report.message[:_MESSAGE_LENGTH_MAX]
            tables.update_sandbox(row, reason=report.reason, message=message)
        elif report.reason in PAUSE_FAILURES:
            _revert_desired(tables, row, report)
        return
    ended, moving = state in _ENDED, is_moving(row)
    if moving and ended:
        text = row.preemption if row.displaced_by else f"its node {row.node_name!r} was drained"
        reschedule(tables, row, SandboxState.PENDING, row.reason, text)
        return
    if row.displaced_by and state is SandboxState.STOPPED:
        state = SandboxState.QUEUED
    if report.reason == LEASE_EXPIRED:
        again = next_state(row.state, Cause.RESCHEDULE)
        if row.spec.on_node_loss is OnNodeLoss.RESCHEDULE and again is not None:
            # Reschedule only when the node reports the end, so that there are never two running
            # copies.
            if ended:
                message = f"its node {row.node_name!r} heard no leader, and ended it"
                reschedule(tables, row, again, LEASE_EXPIRED, message)
            return
    now_ms = tables.now_ms
    # If a command has ended the sandbox (for example by TTL), its reason is kept unless the agent
    # reports another one.
    kept = ended or will_return(row)
    end_ms = row.end_ms
    if ended and (not end_ms or state is SandboxState.DELETED):
        end_ms = now_ms
    reason = row.reason if moving else report.reason or (row.reason if kept else "")
    message = report.message or (row.message if kept else "")
    desired = _DESIRED_AFTER.get(state, row.desired)
    if report.reason in PAUSE_FAILURES:
        desired = _DESIRED_OF.get(state, desired)
    tables.update_sandbox(
        row,
        state=state,
        desired=desired,
        runtime=runtime,
        reason=reason,
        message=message[:_MESSAGE_LENGTH_MAX],
        ready_ms=now_ms if state is SandboxState.READY else row.ready_ms,
        end_ms=end_ms,
        acknowledged=True,
    )


def _recover_failed(tables: Tables, node: NodeRow, report: Report) -> None:
    """Assign a FAILED sandbox to its node again, which was lost and has kept its files and logs."""
    row = tables.sandboxes.get(report.sandbox_id)
    if (
        row is not None
        and row.state is SandboxState.FAILED
        and not row.node_id
        and (row.node_name, row.generation) == (node.name, report.generation)
    ):
        tables.update_sandbox(row, node_id=node.id)


def _recover_lost(tables: Tables, row: SandboxRow, report: Report) -> None:
    """Recover a LOST sandbox whose node has returned with it, or record that it has ended there.

    Reports that were sent before the loss are ignored.
    """
    state = next_state(SandboxState.LOST, CAUSE_OF_REPORT[report.state])
    is_node_lost = tables.nodes[row.node_id].state is NodeState.LOST
    if state is None or (is_node_lost and state is not SandboxState.DELETED):
        return
    # If its volumes have moved meanwhile, it would get a second version of them.
    own = (tables.volumes[mount.name] for mount in row.spec.volumes if not mount.directory)
    if state is not SandboxState.DELETED and any(each.node_id != row.node_id for each in own):
        return
    # Carry out commands from before the loss that the node has not received.
    if row.displaced_by and state is SandboxState.STOPPED:
        state = SandboxState.QUEUED
    elif state is not SandboxState.DELETED:
        if row.desired is not DesiredState.STOPPED and report.start_count < row.start_count:
            state = SandboxState.STARTING
        elif row.desired is DesiredState.STOPPED and state not in _ENDED:
            state = SandboxState.STOPPING
    is_ready = state is SandboxState.READY
    tables.update_sandbox(
        row,
        state=state,
        desired=_DESIRED_AFTER.get(state, row.desired),
        runtime=intern(report.runtime) if report.runtime else row.runtime,
        reason=report.reason,
        message=report.message[:_MESSAGE_LENGTH_MAX],
        last_seen_ms=0,
        ready_ms=row.ready_ms or (tables.now_ms if is_ready else 0),
        end_ms=tables.now_ms if state in _ENDED else 0,
        acknowledged=True,
    )


def _revert_desired(tables: Tables, row: SandboxRow, report: Report) -> None:
    """Keep the current state as the desired one, because the pause or resume has failed."""
    desired = _DESIRED_OF.get(row.state)
    if desired is None or row.desired not in _DESIRED_OF.values() or row.desired is desired:
        return  # a newer command has changed the desired state
    message = report.message[:_MESSAGE_LENGTH_MAX]
    tables.update_sandbox(row, desired=desired, reason=report.reason, message=message)


def _has_new_reason(report: Report, row: SandboxRow) -> bool:
    return (report.reason, report.message[:_MESSAGE_LENGTH_MAX]) != (row.reason, row.message)


def _handle_missing(tables: Tables, row: SandboxRow) -> None:
    """Handle a sandbox that the agent did not list in its registration.

    If the agent had never acknowledged the sandbox, it is assigned again.
    """
    if row.state is SandboxState.DELETING:
        lose_sandbox(tables, row, row.reason, row.message, row.last_seen_ms)
    elif row.acknowledged:
        message = f"its node {row.node_name!r} came back without it"
        lose_sandbox(tables, row, NODE_FORGOT, message, tables.now_ms)


def lose_sandbox(tables: Tables, row: SandboxRow, reason: str, message: str, seen_ms: int) -> None:
    """Mark a sandbox that its node no longer has as LOST, or reschedule it."""
    if is_moving(row):
        reschedule(tables, row, SandboxState.PENDING, reason, message)
        return
    if row.spec.on_node_loss is OnNodeLoss.RESCHEDULE:
        state = next_state(row.state, Cause.RESCHEDULE)
        if state is not None:
            reschedule(tables, row, state, reason, message)
            return
    state = next_state(row.state, Cause.LOSE)
    if state is row.state:  # FAILED: it had already ended. Its files are lost with the node
        tables.update_sandbox(row, node_id="")
        return
    deleted = state is SandboxState.DELETED
    tables.update_sandbox(
        row,
        state=state,
        # If the node returns with the sandbox, it continues in the desired state.
        desired=DesiredState.DELETED if deleted else row.desired,
        reason=row.reason if deleted else reason,
        message=row.message if deleted else message,
        last_seen_ms=row.last_seen_ms if deleted else seen_ms,
        end_ms=tables.now_ms,
    )


def reschedule(
    tables: Tables, row: SandboxRow, state: SandboxState, reason: str, message: str
) -> None:
    """Make a sandbox PENDING again, with the next generation."""
    tables.update_sandbox(
        row,
        state=state,
        desired=DesiredState.RUNNING,
        generation=row.generation + 1,
        start_count=1,
        node_id="",
        node_name="",
        runtime="",
        reason=reason,
        interrupted_by=reason,
        message=f"{message}; it waits to be placed again",
        schedule_ms=0,
        ready_ms=0,
        acknowledged=False,
    )
