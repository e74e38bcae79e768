"""Applies the commands of nodes, of the leader, and of operators to the tables.

Messages written here are part of the replicated state; see `machine` before you change one.
"""

from __future__ import annotations

import heapq
import re
from collections.abc import Sequence
from sys import intern
from typing import Final

from msgspec.structs import replace

from prism_control.state.commands import (
    VERSION,
    CordonNode,
    DrainNode,
    LoseNode,
    MoveSandboxes,
    RaiseVersion,
    RegisterNode,
    RemoveNode,
    Report,
    ReportSandboxes,
    ReviveNode,
    SetNodeImages,
    SuspectNode,
    UnknownCommandError,
)
from prism_control.state.model import (
    IMAGE_LABEL,
    LEASE_EXPIRED,
    LIMITS_NOT_HELD,
    NODE_DRAINED,
    PAUSE_FAILURES,
    DesiredState,
    NodeRow,
    NodeState,
    ObservedState,
    OnNodeLoss,
    Pairs,
    ResourceAmounts,
    RuntimeRow,
    SandboxRow,
    SandboxState,
    is_moving,
    is_placed,
)
from prism_control.state.results import Applied, NodeOk, RefusalKind, Refused
from prism_control.state.sandbox_handlers import GRACE_MS_DEFAULT, remove
from prism_control.state.tables import Tables
from prism_control.state.transitions import CAUSE_OF_REPORT, Cause, next_state

NODE_LOST: Final = "NODE_LOST"
NODE_FORGOT: Final = "NODE_FORGOT"
#: A LOST node is kept for this time, so that operators notice it; then it is removed.
LOST_NODE_KEPT_MS: Final = 24 * 3600 * 1000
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


def register(tables: Tables, command: RegisterNode) -> NodeOk | Refused:
    """Add a node, or update it when its agent returns, and apply the agent's reports."""
    holder_id = tables.node_names.get(command.name, command.node_id)
    if holder_id != command.node_id:
        holder = tables.nodes[holder_id]
        if holder.state is not NodeState.LOST:
            return Refused(
                RefusalKind.ALREADY_EXISTS,
                f"the name {command.name!r} belongs to node {holder.id} at {holder.address}, which "
                "is alive: give this agent another --name",
                "name",
            )
        tables.drop_node(holder)
    for group in tables.node_groups.values():
        is_named_so = re.fullmatch(f"{re.escape(group.name)}-[0-9a-f]{{8}}", command.name)
        if is_named_so and command.name not in tables.instances:
            text = f"{command.name} does not belong to node group {group.name!r} any more"
            return Refused(RefusalKind.WRONG_STATE, text, "name")
    _drop_old_lost_nodes(tables, command.node_id)
    previous = tables.nodes.get(command.node_id)
    node = tables.put_node(
        NodeRow(
            id=command.node_id,
            name=command.name,
            state=NodeState.READY,
            incarnation=command.incarnation,
            address=command.address,
            capacity=command.capacity,
            runtimes=command.runtimes,
            labels=command.labels,
            version=command.version,
            lease_ms=command.lease_ms,
            heartbeat_ms=command.heartbeat_ms,
            revision=0,
            create_ms=tables.now_ms if previous is None else previous.create_ms,
            last_seen_ms=tables.now_ms,
            cordoned=previous is not None and previous.cordoned,
            drain_ms=0 if previous is None else previous.drain_ms,
        )
    )
    if previous is None or _offer(previous) != _offer(node):
        _learn(tables, node, is_new=previous is None)
    for one in command.reports:
        if one.state is ObservedState.FAILED:
            _recover_failed(tables, node, one)
        _report(tables, node.id, one)
    has = {(one.sandbox_id, one.generation) for one in command.reports}
    for row in tables.placed_on(node.id):
        if (row.id, row.generation) not in has:
            _handle_missing(tables, row)
    return NodeOk(node)


def _learn(tables: Tables, node: NodeRow, *, is_new: bool) -> None:
    """Remember what the nodes of a group offer and how long a start takes."""
    instance = tables.instances.get(node.name)
    group = None if instance is None else tables.node_groups.get(instance.group)
    if group is None or instance is None:
        return
    boot_ms = tables.now_ms - instance.create_ms
    if is_new and boot_ms <= group.start_ms:  # otherwise it has been here before
        group = replace(group, boot_ms=boot_ms)
        tables.put_node_group(group)
    members = [
        row
        for row in tables.instances.values()
        if row.group == group.name and row.name in tables.node_names
    ]
    if group.is_known and len(members) > 1:
        # A single machine cannot change what is known about the others. Old ones can be of another
        # type.
        latest = heapq.nlargest(3, members, key=lambda row: (row.create_ms, row.name))
        capacities = [tables.nodes[tables.node_names[row.name]].capacity for row in latest]
        learned = replace(group, capacity=_typical(group.capacity, capacities))
    else:
        capacity, labels, runtimes = _offer(node)
        learned = replace(group, capacity=capacity, labels=labels, runtimes=runtimes)
    if learned != group:
        tables.put_node_group(learned)


def _offer(node: NodeRow) -> tuple[ResourceAmounts, Pairs, tuple[RuntimeRow, ...]]:
    """Return what a node offers, without the images that it has now."""
    labels = tuple(label for label in node.labels if not label[0].startswith(IMAGE_LABEL))
    return node.capacity, labels, node.runtimes


def _typical(known: ResourceAmounts, capacities: Sequence[ResourceAmounts]) -> ResourceAmounts:
    """Return the median of the capacities. Of two, it is the one that is nearer to `known`.

    Equal machines differ a little. If the first one was the largest, a sandbox that needs all of it
    would wait for one new node after the other.
    """
    found = {}
    for field in ("cpu_millicores", "memory_bytes", "disk_bytes", "slots"):
        amounts = sorted(getattr(each, field) for each in capacities)
        low, high = amounts[(len(amounts) - 1) // 2], amounts[len(amounts) // 2]
        found[field] = min(max(getattr(known, field), low), high)
    return replace(known, **found)


def report(tables: Tables, command: ReportSandboxes) -> Applied:
    """Apply the reports of an agent."""
    node = tables.nodes.get(command.node_id)
    if node is None or node.incarnation != command.incarnation:
        return Applied(0, len(command.reports))
    before, ignored = tables.revision, 0
    for one in command.reports:
        if not _report(tables, node.id, one):
            ignored += 1
    return Applied(tables.revision - before, ignored)


def suspect(tables: Tables, command: SuspectNode) -> Applied:
    """Mark a READY node as SUSPECT."""
    return _set_node_state(tables, command, NodeState.READY, NodeState.SUSPECT)


def revive(tables: Tables, command: ReviveNode) -> Applied:
    """Mark a SUSPECT node as READY."""
    return _set_node_state(tables, command, NodeState.SUSPECT, NodeState.READY)


def lose(tables: Tables, command: LoseNode) -> Applied:
    """Mark a node as LOST, and its sandboxes as LOST or PENDING."""
    node = tables.nodes.get(command.node_id)
    if node is None or node.incarnation != command.incarnation or node.state is NodeState.LOST:
        return Applied(0, 1)
    before = tables.revision
    seen_ms = max(command.last_seen_ms, node.last_seen_ms)
    tables.put_node(_with_state(node, NodeState.LOST, seen_ms))
    for row in tables.placed_on(node.id):
        _lose(tables, row, NODE_LOST, f"its node {row.node_name!r} was lost", seen_ms)
    return Applied(tables.revision - before)


def cordon(tables: Tables, command: CordonNode) -> NodeOk | Refused:
    """Cordon or uncordon a node. Uncordoning also ends a drain."""
    node = tables.node(command.node)
    if node is None:
        return Refused(RefusalKind.NOT_FOUND, f"no node {command.node!r}", "node")
    drain_ms = node.drain_ms if command.cordoned else 0
    if node.cordoned == command.cordoned and node.drain_ms == drain_ms:
        return NodeOk(node)
    return NodeOk(tables.put_node(replace(node, cordoned=command.cordoned, drain_ms=drain_ms)))


def forget(tables: Tables, command: RemoveNode) -> Applied | Refused:
    """Forget a LOST node. Its sandboxes stay LOST, until it comes back or they are deleted."""
    node = tables.node(command.node)
    if node is None:
        return Refused(RefusalKind.NOT_FOUND, f"no node {command.node!r}", "node")
    if node.state is not NodeState.LOST:
        text = f"node {node.name} is {node.state.name}, not LOST: first stop its agent"
        return Refused(RefusalKind.WRONG_STATE, text)
    tables.drop_node(node)
    return Applied(1)


def drain(tables: Tables, command: DrainNode) -> NodeOk | Refused:
    """Cordon a node and set the deadline until which its sandboxes may stay."""
    node = tables.node(command.node)
    if node is None:
        return Refused(RefusalKind.NOT_FOUND, f"no node {command.node!r}", "node")
    drain_ms = max(tables.now_ms + command.deadline_ms, 1)
    return NodeOk(tables.put_node(replace(node, cordoned=True, drain_ms=drain_ms)))


def move(tables: Tables, command: MoveSandboxes) -> Applied:
    """Start to move sandboxes off a node that is to be empty; delete the others after its deadline.

    The next generation is placed only when the node reports that this one has ended, so that there
    are never two running copies.
    """
    node = tables.nodes.get(command.node_id)
    if node is None or not node.cordoned:
        return Applied(0, len(command.sandbox_ids))
    deadline_passed = 0 < node.drain_ms <= tables.now_ms
    changed = 0
    for key in command.sandbox_ids:
        row = tables.sandboxes.get(key)
        if row is not None and row.node_id == node.id and is_placed(row):
            changed += _move(tables, row, deadline_passed)
    return Applied(changed, len(command.sandbox_ids) - changed)


def set_images(tables: Tables, command: SetNodeImages) -> Applied:
    """Replace the labels that list the images of a node."""
    node = tables.nodes.get(command.node_id)
    if node is None or node.incarnation != command.incarnation:
        return Applied(0, 1)
    others = {label for label in node.labels if not label[0].startswith(IMAGE_LABEL)}
    labels = tuple(sorted(others | {(IMAGE_LABEL + image, "") for image in command.images}))
    if labels == node.labels:
        return Applied(0)
    tables.put_node(replace(node, labels=labels))
    return Applied(1)


def raise_version(tables: Tables, command: RaiseVersion) -> Applied:
    """Allow the use of all commands up to a version."""
    if command.version > VERSION:
        raise UnknownCommandError(
            f"the log holds commands of version {command.version}; this member knows up to "
            f"{VERSION}: upgrade it"
        )
    raised = command.version > tables.command_version
    tables.command_version = max(tables.command_version, command.version)
    return Applied(0, int(not raised))


def _move(tables: Tables, row: SandboxRow, deadline_passed: bool) -> bool:
    if is_moving(row):
        return False
    message = f"its node {row.node_name!r} was drained"
    movable = next_state(row.state, Cause.RESCHEDULE) is not None
    if row.spec.on_node_loss is OnNodeLoss.RESCHEDULE and row.state is SandboxState.QUEUED:
        _reschedule(tables, row, SandboxState.PENDING, message)  # nothing has to end first
        return True
    if row.spec.on_node_loss is OnNodeLoss.RESCHEDULE and movable:
        tables.update_sandbox(
            row,
            state=SandboxState.STOPPING,
            desired=DesiredState.STOPPED,
            grace_ms=GRACE_MS_DEFAULT,
            reason=NODE_DRAINED,
            message=f"{message}; it ends there, to be placed again",
        )
        return True
    if not deadline_passed or row.state is SandboxState.DELETING:
        return False
    remove(tables, row, GRACE_MS_DEFAULT, NODE_DRAINED, message)
    return True


def _set_node_state(
    tables: Tables, command: SuspectNode | ReviveNode, before: NodeState, after: NodeState
) -> Applied:
    node = tables.nodes.get(command.node_id)
    if node is None or node.incarnation != command.incarnation or node.state is not before:
        return Applied(0, 1)
    seen_ms = max(command.last_seen_ms, node.last_seen_ms)
    tables.put_node(_with_state(node, after, seen_ms))
    return Applied(1)


def _drop_old_lost_nodes(tables: Tables, node_id: str) -> None:
    """Remove nodes that have been LOST for a long time, except the one that registers now."""
    horizon = tables.now_ms - LOST_NODE_KEPT_MS
    for node in list(tables.nodes.values()):
        if node.state is NodeState.LOST and node.last_seen_ms < horizon and node.id != node_id:
            tables.drop_node(node)


def _report(tables: Tables, node_id: str, report: Report) -> bool:
    """Apply one report. Return False if it is outdated or not a valid transition."""
    row = tables.sandboxes.get(report.sandbox_id)
    if row is None or row.node_id != node_id or row.generation != report.generation:
        return False
    if row.state is SandboxState.LOST:
        return _recover_lost(tables, row, report)
    cause = CAUSE_OF_REPORT[report.state]
    if report.start_count < row.start_count and cause is not Cause.REPORT_DELETED:
        return False  # the agent has not received the latest start command yet
    state = next_state(row.state, cause)
    if state is None:
        return False
    # Interned, because many thousand rows have the same text.
    runtime = intern(report.runtime) if report.runtime else row.runtime
    if state is row.state and row.acknowledged and runtime == row.runtime:
        # Nothing new, except for LIMITS_NOT_HELD, which can appear and disappear while the sandbox
        # runs, for the progress of a start, and for failures to pause or resume.
        has_news = state is SandboxState.STARTING or LIMITS_NOT_HELD in (report.reason, row.reason)
        if has_news and _has_new_reason(report, row):
            message = report.message[:_MESSAGE_LENGTH_MAX]
            tables.update_sandbox(row, reason=report.reason, message=message)
        elif report.reason in PAUSE_FAILURES:
            _revert_desired(tables, row, report)
        return True
    ended, moving = state in _ENDED, is_moving(row)
    if moving and ended:
        text = row.preemption if row.displaced_by else f"its node {row.node_name!r} was drained"
        _reschedule(tables, row, SandboxState.PENDING, text)
        return True
    if row.displaced_by and state is SandboxState.STOPPED:
        state = SandboxState.QUEUED
    if report.reason == LEASE_EXPIRED:
        again = next_state(row.state, Cause.RESCHEDULE)
        if row.spec.on_node_loss is OnNodeLoss.RESCHEDULE and again is not None:
            # Reschedule only when the node reports the end, so that there are never two running
            # copies.
            if ended:
                message = f"its node {row.node_name!r} heard no leader, and ended it"
                _reschedule(tables, row, again, message)
            return True
    now_ms = tables.now_ms
    # If a command has ended the sandbox (for example by TTL), its reason is kept unless the agent
    # reports another one.
    kept = ended or moving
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
    return True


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


def _recover_lost(tables: Tables, row: SandboxRow, report: Report) -> bool:
    """Recover a LOST sandbox whose node has returned with it, or record that it has ended there.

    Reports that were sent before the loss are ignored.
    """
    state = next_state(SandboxState.LOST, CAUSE_OF_REPORT[report.state])
    is_node_lost = tables.nodes[row.node_id].state is NodeState.LOST
    if state is None or (is_node_lost and state is not SandboxState.DELETED):
        return False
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
    return True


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
        _lose(tables, row, row.reason, row.message, row.last_seen_ms)
    elif row.acknowledged:
        message = f"its node {row.node_name!r} came back without it"
        _lose(tables, row, NODE_FORGOT, message, tables.now_ms)


def _lose(tables: Tables, row: SandboxRow, reason: str, message: str, seen_ms: int) -> None:
    """Mark a sandbox that its node no longer has as LOST, or reschedule it."""
    if is_moving(row):
        _reschedule(tables, row, SandboxState.PENDING, message)
        return
    if row.spec.on_node_loss is OnNodeLoss.RESCHEDULE:
        state = next_state(row.state, Cause.RESCHEDULE)
        if state is not None:
            _reschedule(tables, row, state, message)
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


def _reschedule(tables: Tables, row: SandboxRow, state: SandboxState, message: str) -> None:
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
        reason="",
        message=f"{message}; it waits to be placed again",
        schedule_ms=0,
        ready_ms=0,
        acknowledged=False,
    )


def _with_state(node: NodeRow, state: NodeState, last_seen_ms: int) -> NodeRow:
    return replace(node, state=state, last_seen_ms=last_seen_ms)
