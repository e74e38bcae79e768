"""Applies the commands of nodes, of the leader, and of operators to the tables.

Messages written here are part of the replicated state; see `machine` before you change one.
"""

from __future__ import annotations

import heapq
import re
from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from prism_contract.names import MACHINE_LABEL
from prism_control.state.commands import (
    VERSION,
    CordonNode,
    DrainNode,
    LoseNode,
    MoveSandboxes,
    RaiseVersion,
    RegisterNode,
    RemoveNode,
    ReviveNode,
    SetNodeImages,
    SuspectNode,
    UnknownCommandError,
)
from prism_control.state.joining import GROUP_ADMISSION, AdmitAgent, locked_out_message
from prism_control.state.life_cycle import (
    evict,
    is_reclaimed,
    leave_node,
    lose_sandbox,
    stop_to_move,
)
from prism_control.state.model import (
    NODE_DRAINED,
    NODE_LOST,
    RESTARTING_STATES,
    SandboxRow,
    SandboxState,
    is_placed,
    keeps_files_in_drain,
    starts_from_saved_copy,
)
from prism_control.state.moves import KEEPS_FILES_VERSION
from prism_control.state.node_groups import InstanceState
from prism_control.state.nodes import (
    CERTIFIED_LABEL,
    IMAGE_LABEL,
    LAST_LOSS_VERSION,
    NodeRow,
    NodeState,
    RecordGenerations,
    RuntimeRow,
    copy_problem,
)
from prism_control.state.only_copies import OnlyCopies, has_last_log, only_copy_of
from prism_control.state.report_handlers import apply_registration
from prism_control.state.results import Applied, NodeOk, RefusalKind, Refused
from prism_control.state.sandbox_handlers import GRACE_MS_DEFAULT, remove
from prism_control.state.saving_handlers import (
    can_be_saved,
    is_saved_on_node,
)
from prism_control.state.specs import OnNodeLoss, Pairs, ResourceAmounts
from prism_control.state.tables import Tables
from prism_control.state.transitions import Cause, next_state
from prism_control.state.volume_handlers import drop_build_caches

#: A LOST node is kept for this time, so that operators notice it; then it is removed. A node that
#: is cordoned or has joined with a token is kept, because operators must see that it can come back.
LOST_NODE_KEPT_MS: Final = 24 * 3600 * 1000


def register(tables: Tables, command: RegisterNode) -> NodeOk | Refused:
    """Add a node, or update it when its agent returns, and apply the agent's reports."""
    admission = dict(command.labels).get(CERTIFIED_LABEL)
    if admission is not None and not tables.joining.admits(
        command.name, admission, tables.instances, tables.now_ms
    ):
        return Refused(RefusalKind.WRONG_STATE, locked_out_message(command.name), "name")
    previous = tables.nodes.get(command.node_id)
    if previous is None and command.must_exist:
        message = f"the node {command.name} was removed while its agent registered"
        return Refused(RefusalKind.WRONG_STATE, message)
    if previous is not None and (
        text := copy_problem(previous, command.home, command.address, takes_over=command.takes_over)
    ):
        return Refused(RefusalKind.WRONG_STATE, text)
    holder = tables.nodes.get(tables.node_names.get(command.name, ""))
    if holder is not None and holder is not previous and holder.state is not NodeState.LOST:
        return Refused(
            RefusalKind.ALREADY_EXISTS,
            f"the name {command.name!r} belongs to node {holder.id} at {holder.address}, which "
            "is alive: give this agent another --name",
            "name",
        )
    instance = tables.instances.get(command.name)
    if instance is not None and instance.state is InstanceState.STOPPING:
        text = f"{command.name} is being stopped by its node group {instance.group!r}"
        return Refused(RefusalKind.WRONG_STATE, text, "name")
    for group in tables.node_groups.values():
        has_group_name = re.fullmatch(f"{re.escape(group.name)}-[0-9a-f]{{8}}", command.name)
        if has_group_name and command.name not in tables.instances:
            text = f"{command.name} does not belong to node group {group.name!r} any more"
            return Refused(RefusalKind.WRONG_STATE, text, "name")
    if holder is not None and holder is not previous:
        give_up(tables, holder)
    _drop_old_lost_nodes(tables, command.node_id)
    # An agent chooses its own id, and perhaps its name. Changing either must not end a cordon.
    earlier_rows = [each for each in (previous, holder) if each is not None]
    tables.joining.record_registration(command.name)
    if instance is not None and admission and admission != GROUP_ADMISSION:
        tables.instances[instance.name] = replace(instance, admission=admission)
    is_leaving = instance is not None and instance.state is not InstanceState.WANTED
    # In a new session, the agent deletes the data of moves that are not finished.
    tables.cancel_moves(command.node_id)
    tables.set_report(command.node_id, command.inventory)
    node = tables.put_node(
        NodeRow(
            id=command.node_id,
            name=command.name,
            state=NodeState.READY,
            incarnation=command.incarnation,
            address=command.address,
            capacity=command.capacity,
            runtimes=command.runtimes,
            labels=tuple(sorted(command.labels)),
            version=command.version,
            lease_ms=command.lease_ms,
            heartbeat_ms=command.heartbeat_ms,
            revision=0,
            create_ms=tables.now_ms if previous is None else previous.create_ms,
            last_seen_ms=tables.now_ms,
            cordoned=is_leaving or any(each.cordoned for each in earlier_rows),
            drain_ms=max((each.drain_ms for each in earlier_rows), default=0),
            log_key=command.log_key,
            cordoned_by_operator=any(each.cordoned_by_operator for each in earlier_rows),
            home=command.home,
            generation=command.generation,
            last_loss_ms=0 if previous is None else previous.last_loss_ms,
        )
    )
    if previous is None or _offer(previous) != _offer(node):
        _update_group_from_node(tables, node, is_new=previous is None)
    apply_registration(tables, node, command.reports)
    return NodeOk(node)


def _update_group_from_node(tables: Tables, node: NodeRow, *, is_new: bool) -> None:
    """Record the capacity, labels, runtimes and boot time of a group's nodes."""
    instance = tables.instances.get(node.name)
    group = None if instance is None else tables.node_groups.get(instance.group)
    if group is None or instance is None:
        return
    boot_ms = tables.now_ms - instance.create_ms
    if is_new and boot_ms <= group.start_ms:
        # A longer time means that the machine has registered before.
        group = replace(group, boot_ms=boot_ms)
        tables.put_node_group(group)
    members = [
        row
        for row in tables.instances.values()
        if row.group == group.name and row.name in tables.node_names
    ]
    if group.is_known and len(members) > 1:
        # Use the median, so that one machine cannot change what is known about the others. Use only
        # the latest machines, because older ones can be of another type.
        latest = heapq.nlargest(3, members, key=lambda row: (row.create_ms, row.name))
        capacities = [tables.nodes[tables.node_names[row.name]].capacity for row in latest]
        learned = replace(group, capacity=_median_capacity(group.capacity, capacities))
    else:
        capacity, labels, runtimes = _offer(node)
        learned = replace(group, capacity=capacity, labels=labels, runtimes=runtimes)
    if learned != group:
        tables.put_node_group(learned)


def _offer(node: NodeRow) -> tuple[ResourceAmounts, Pairs, tuple[RuntimeRow, ...]]:
    """Return the capacity, labels and runtimes of a node, without its images and its machine."""
    labels = tuple(
        it for it in node.labels if it[0] != MACHINE_LABEL and not it[0].startswith(IMAGE_LABEL)
    )
    return node.capacity, labels, node.runtimes


def _median_capacity(
    known: ResourceAmounts, capacities: Sequence[ResourceAmounts]
) -> ResourceAmounts:
    """Return the median of the capacities. Of two middle values, use the one nearer to `known`.

    Equal machines differ a little. If the first one was the largest, a sandbox that needs all of it
    would wait for one new node after the other.
    """
    medians = {}
    for field in ("cpu_millicores", "memory_bytes", "disk_bytes", "slots"):
        amounts = sorted(getattr(each, field) for each in capacities)
        low = amounts[(len(amounts) - 1) // 2]
        high = amounts[len(amounts) // 2]
        medians[field] = min(max(getattr(known, field), low), high)
    return replace(known, **medians)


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
        return Applied()
    seen_ms = max(command.last_seen_ms, node.last_seen_ms)
    loss_ms = tables.now_ms if tables.command_version >= LAST_LOSS_VERSION else 0
    tables.put_node(replace(node, state=NodeState.LOST, last_seen_ms=seen_ms, last_loss_ms=loss_ms))
    tables.catalogue.forget_sizes(node.id)
    for row in tables.placed_on(node.id):
        lose_sandbox(tables, row, NODE_LOST, f"its node {row.node_name!r} was lost", seen_ms)
    return Applied()


def cordon(tables: Tables, command: CordonNode) -> NodeOk | Refused:
    """Cordon or uncordon a node. Uncordoning also ends a drain, and keeps a LEAVING machine."""
    node = tables.node(command.node)
    if node is None:
        return Refused(RefusalKind.NOT_FOUND, f"no node {command.node!r}", "node", resource="node")
    instance = None if command.cordoned else tables.instances.get(node.name)
    if instance is not None and instance.state is InstanceState.LEAVING:
        wanted = replace(instance, state=InstanceState.WANTED, change_ms=tables.now_ms)
        tables.instances[node.name] = wanted
    elif instance is not None and instance.state is not InstanceState.WANTED:
        text = f"node {node.name} of the node group {instance.group!r} will be stopped soon"
        return Refused(RefusalKind.WRONG_STATE, f"{text}, so it takes no new sandboxes", "node")
    drain_ms = node.drain_ms if command.cordoned else 0
    updated = replace(
        node, cordoned=command.cordoned, cordoned_by_operator=command.cordoned, drain_ms=drain_ms
    )
    return NodeOk(node if updated == node else tables.put_node(updated))


def forget(tables: Tables, command: RemoveNode) -> Applied | Refused:
    """Forget a node, and refuse its certificates from now on. Its sandboxes are LOST."""
    node = tables.node(command.node)
    if node is None:
        return Refused(RefusalKind.NOT_FOUND, f"no node {command.node!r}", "node", resource="node")
    if not command.force and (refused := _check_removal(tables, node)) is not None:
        return refused
    placed = [row.id for row in tables.placed_on(node.id)]
    give_up(tables, node)
    # The agent may still run, and answer calls until its lease ends.
    for row in filter(None, map(tables.sandboxes.get, placed)):
        if row.transition is not None and row.awaits_history:
            transition = replace(row.transition, lease_left_ms=node.lease_ms)
            tables.update_sandbox(row, transition=transition)
        elif row.detached is not None and not row.detached.may_return:  # it was still stopping
            detached = replace(row.detached, lease_end_ms=tables.now_ms + node.lease_ms)
            tables.update_sandbox(row, detached=detached)
    if (instance := tables.instances.get(node.name)) is not None:
        stopping = replace(instance, state=InstanceState.STOPPING, change_ms=tables.now_ms)
        tables.instances[node.name] = stopping
    if node.is_certified:
        tables.joining.lock_out(node.name)
    return Applied()


def _check_removal(tables: Tables, node: NodeRow) -> Refused | None:
    """Return why the removal of a node needs --force; None if the removal is safe."""
    only_copies = OnlyCopies(tables).on(node)
    if node.state is NodeState.LOST and not only_copies:
        return None
    facts = [] if node.state is NodeState.LOST else [f"is {node.state.name}, not LOST"]
    advice = "stop its prism-agent, or use --force"
    if only_copies:
        facts.append(f"has {only_copy_of(only_copies)}")
        advice = "use --force to discard that data"
    return Refused(RefusalKind.WRONG_STATE, f"node {node.name} {', and '.join(facts)}: {advice}")


def give_up(tables: Tables, node: NodeRow) -> None:
    """Remove a node that does not come back. Its sandboxes are LOST."""
    lose(tables, LoseNode(node.id, node.incarnation, tables.now_ms))
    tables.drop_node(tables.nodes[node.id])
    drop_build_caches(tables, node)


def admit(tables: Tables, command: AdmitAgent) -> Applied | Refused:
    """Give a name to an agent that has a join token."""
    name = command.admission.name
    is_taken = name in tables.node_names or name in tables.instances
    node = tables.nodes.get(tables.node_names.get(name, ""))
    is_lost = node is not None and node.state is NodeState.LOST
    return tables.joining.admit(command, tables.now_ms, is_taken=is_taken, is_lost=is_lost)


def drain(tables: Tables, command: DrainNode) -> NodeOk | Refused:
    """Cordon a node and set the deadline until which its sandboxes may stay."""
    node = tables.node(command.node)
    if node is None:
        return Refused(RefusalKind.NOT_FOUND, f"no node {command.node!r}", "node", resource="node")
    drain_ms = max(tables.now_ms + command.deadline_ms, 1)
    return NodeOk(tables.put_node(replace(node, cordoned=True, drain_ms=drain_ms)))


def move(tables: Tables, command: MoveSandboxes) -> Applied:
    """Stop sandboxes on a node that is to be empty: those that stay stopped, at its deadline.

    The next epoch begins only when the node reports that the current one has ended,
    so that there are never two running copies. Stopped sandboxes stay until `FinishMove` has moved
    them.
    """
    node = tables.nodes.get(command.node_id)
    if node is None or not node.cordoned:
        return Applied()
    is_overdue = 0 < node.drain_ms <= tables.now_ms or is_reclaimed(tables, node)
    for key in command.sandbox_ids:
        row = tables.sandboxes.get(key)
        if row is not None and row.node_id == node.id and is_placed(row):
            _move(tables, row, is_overdue, command.has_time)
    return Applied()


def set_images(tables: Tables, command: SetNodeImages) -> Applied:
    """Replace the labels that list the images of a node, and its inventory."""
    node = tables.nodes.get(command.node_id)
    if node is None or node.incarnation != command.incarnation:
        return Applied()
    # Reuse the old labels, because the ring of events keeps thousands of versions of node rows.
    images = {(IMAGE_LABEL + image, "") for image in command.images}
    kept = [it for it in node.labels if it in images or not it[0].startswith(IMAGE_LABEL)]
    labels = tuple(sorted((*kept, *images.difference(kept))))
    tables.set_report(node.id, command.inventory, command.gone)
    if labels != node.labels:
        tables.put_node(replace(node, labels=labels))
    return Applied()


def record_generations(tables: Tables, command: RecordGenerations) -> Applied:
    """Store the generations of data directories. Clients do not see them, so there is no event."""
    for node_id, incarnation, generation in command.items:
        node = tables.nodes.get(node_id)
        if node is not None and node.incarnation == incarnation and generation > node.generation:
            tables.nodes[node_id] = replace(node, generation=generation)
    return Applied()


def raise_version(tables: Tables, command: RaiseVersion) -> Applied:
    """Allow the use of all commands up to a version."""
    if command.version > VERSION:
        raise UnknownCommandError(
            f"the log holds commands of version {command.version}; this control node knows up to "
            f"{VERSION}: upgrade it"
        )
    tables.command_version = max(tables.command_version, command.version)
    return Applied()


def _move(tables: Tables, row: SandboxRow, is_overdue: bool, has_time: bool) -> None:
    if row.transition is not None and row.transition.lets_calls_finish and not has_time:
        tables.update_sandbox(row, transition=replace(row.transition, lets_calls_finish=False))
    if row.state in RESTARTING_STATES or is_saved_on_node(row) or starts_from_saved_copy(row):
        return
    message = f"its node {row.node_name!r} was drained"
    movable = next_state(row.state, Cause.RESCHEDULE) is not None
    can_save = can_be_saved(row, tables.nodes[row.node_id])
    if movable and can_save and row.state is not SandboxState.QUEUED:
        evict(tables, row, message, saves_memory=True, reason=NODE_DRAINED)
    elif _moves_with_disk(tables, row):
        is_running = movable and row.state is not SandboxState.QUEUED
        if is_running and (is_overdue or row.spec.reschedules):
            stop_to_move(tables, row, message, GRACE_MS_DEFAULT)
    elif row.spec.reschedules and row.state is SandboxState.QUEUED:
        # The sandbox has no processes that must end first.
        leave_node(tables, row, NODE_DRAINED, message)
    elif row.spec.reschedules and movable:
        evict(
            tables,
            row,
            f"{message}; it stops there, and is then placed again",
            saves_memory=False,
            lets_calls_finish=has_time,
            grace_ms=GRACE_MS_DEFAULT,
            reason=NODE_DRAINED,
        )
    elif is_overdue and row.state is not SandboxState.DELETING and not keeps_files_in_drain(row):
        # Since KEEPS_FILES_VERSION, only a FAILED sandbox gets here. It has no files to keep.
        remove(tables, row, GRACE_MS_DEFAULT, NODE_DRAINED, message)


def _moves_with_disk(tables: Tables, row: SandboxRow) -> bool:
    """Return whether a sandbox may have files that are only on the disk of its node."""
    if tables.command_version < KEEPS_FILES_VERSION or row.state is SandboxState.FAILED:
        return False
    return row.spec.on_node_loss is not OnNodeLoss.RESTORE and not row.awaits_history


def _set_node_state(
    tables: Tables, command: SuspectNode | ReviveNode, before: NodeState, after: NodeState
) -> Applied:
    node = tables.nodes.get(command.node_id)
    if node is None or node.incarnation != command.incarnation or node.state is not before:
        return Applied()
    seen_ms = max(command.last_seen_ms, node.last_seen_ms)
    tables.put_node(replace(node, state=after, last_seen_ms=seen_ms))
    return Applied()


def _drop_old_lost_nodes(tables: Tables, node_id: str) -> None:
    """Remove nodes that have been LOST for a long time, except the one that registers now."""
    horizon = tables.now_ms - LOST_NODE_KEPT_MS
    for node in list(tables.nodes.values()):
        is_old = node.state is NodeState.LOST and node.last_seen_ms < horizon
        is_kept = node.cordoned or node.name in tables.joining.admissions
        if is_old and not is_kept and node.id != node_id and not has_last_log(tables, node):
            give_up(tables, node)
