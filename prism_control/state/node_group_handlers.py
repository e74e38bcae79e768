"""Applies the commands for node groups to the tables.

Messages written here are part of the replicated state; see `machine` before you change one.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from msgspec.structs import replace

from prism_control.state.node_groups import (
    NOTES_MAX,
    ChangeInstances,
    GroupNote,
    InstanceChange,
    InstanceCounts,
    InstanceRow,
    InstanceState,
    NodeGroupRow,
    PutNodeGroup,
    RemoveNodeGroup,
)
from prism_control.state.node_handlers import give_up
from prism_control.state.nodes import NodeRow
from prism_control.state.only_copies import OnlyCopies, only_copy_of
from prism_control.state.results import Applied, RefusalKind, Refused
from prism_control.state.specs import NO_RESOURCES, Pairs
from prism_control.state.tables import Tables

#: Options that say where a provider looks for the machines of a group.
_LOCATION_OPTIONS: Final = frozenset(
    {"project", "region", "resource_group", "subscription", "zone"}
)
#: Maximum number of nodes that a refusal names.
_NAMED_MAX: Final = 3
#: Maximum number of data losses that a note names. The row of a group has hundreds of notes.
_LOSSES_MAX: Final = 10


def put(tables: Tables, command: PutNodeGroup) -> Applied | Refused:
    """Add or change a node group."""
    group = command.group
    known = tables.node_groups.get(group.name)
    if command.is_new and known is not None:
        text = f"there is already a node group {group.name!r}"
        return Refused(
            RefusalKind.ALREADY_EXISTS, text, "name", resource="node_group", name=group.name
        )
    if not command.is_new and known is None:
        return _not_found(group.name)
    location_changed = known is not None and _location(group) != _location(known)
    if known is not None and location_changed and (count := _count_machines(tables, known)):
        return Refused(
            RefusalKind.WRONG_STATE,
            f"node group {group.name!r} has {count} nodes, which could not be stopped any more "
            "after a change of the provider or location: create another group",
            "options",
        )
    if known is None:
        group = replace(group, create_ms=tables.now_ms)
    else:
        provider_changed = (group.provider, group.options) != (known.provider, known.options)
        group = replace(
            group,
            create_ms=known.create_ms,
            problem=known.problem,
            boot_ms=known.boot_ms,
            notes=known.notes,
            may_lack_machines=known.may_lack_machines,
            capacity=NO_RESOURCES if provider_changed else known.capacity,
            labels=() if provider_changed else known.labels,
            runtimes=() if provider_changed else known.runtimes,
        )
    tables.put_node_group(group)
    return Applied()


def _location(group: NodeGroupRow) -> tuple[str, Pairs]:
    """Return where the machines of a group are."""
    return group.provider, tuple(
        option for option in group.options if option[0] in _LOCATION_OPTIONS
    )


def remove(tables: Tables, command: RemoveNodeGroup) -> Applied | Refused:
    """Remove a node group without nodes."""
    group = tables.node_groups.get(command.name)
    if group is None:
        return _not_found(command.name)
    if count := _count_machines(tables, group):
        return Refused(
            RefusalKind.WRONG_STATE,
            f"node group {command.name!r} has {count} nodes: first set the limits --min and --max "
            f"to 0, and wait until they have left{_describe_nodes_with_data(tables, group)}",
        )
    for row in [row for row in tables.instances.values() if row.group == command.name]:
        del tables.instances[row.name]
    tables.drop_node_group(command.name)
    return Applied()


def _describe_nodes_with_data(tables: Tables, group: NodeGroupRow) -> str:
    """Return the end of a refusal that names the nodes with data; empty if there are none."""
    copies = OnlyCopies(tables)
    names = sorted(row.name for row in tables.instances.values() if row.group == group.name)
    texts = [
        f"; {name} stays, because it has {only_copy_of(only)}"
        for name in names
        if (node := _node_of(tables, name)) is not None and (only := copies.on(node))
    ]
    if not texts:
        return ""
    if len(texts) > _NAMED_MAX:
        texts[_NAMED_MAX:] = [f"; `prismctl node-group info {group.name}` lists the others"]
    return f"{''.join(texts)}; remove that data, or discard it with `prismctl node rm NODE --force`"


def _count_machines(tables: Tables, group: NodeGroupRow) -> int:
    """Return how many machines of a group exist.

    While the provider fails, machines that have never registered do not count, because nobody can
    say whether they exist.
    """
    members = (row.name for row in tables.instances.values() if row.group == group.name)
    return sum(not group.problem or name in tables.node_names for name in members)


def _not_found(name: str) -> Refused:
    return Refused(RefusalKind.NOT_FOUND, f"no node group {name!r}", "name", resource="node_group")


def change(tables: Tables, command: ChangeInstances) -> Applied:
    """Change machines of node groups. Changes that are outdated or unsafe by now are ignored."""
    applied: dict[str, Counter[tuple[str, str]]] = {}
    losses: dict[str, list[str]] = {}
    end_states = (InstanceState.STOPPING, InstanceState.ENDING)
    # Most commands end no machine, and need not examine the data of all nodes.
    ending = [*(each.name for each in command.changes if each.state in end_states), *command.gone]
    copies = OnlyCopies(tables) if ending else None
    for each in command.changes:
        node = _node_of(tables, each.name) if each.state in end_states else None
        only_copies = copies.on(node) if copies and node else []
        if (only_copies and each.state is InstanceState.STOPPING) or not _set_state(tables, each):
            continue
        applied.setdefault(each.group, Counter())[each.state.name.lower(), each.reason] += 1
        if copies and node:
            copies.exclude_node(node)
        if only_copies:
            text = f"{only_copy_of(only_copies)} will be lost with {each.name}"
            losses.setdefault(each.group, []).append(text)
    for name in command.gone:
        row = tables.instances.pop(name, None)
        node = _node_of(tables, name)
        if row is None:
            continue
        if row.state is not InstanceState.STOPPING:
            applied.setdefault(row.group, Counter())[
                "gone", "the machine is no longer running"
            ] += 1
        if copies and node:
            if row.state is not InstanceState.STOPPING and (only_copies := copies.on(node)):
                text = f"{only_copy_of(only_copies)} was lost with {name}"
                losses.setdefault(row.group, []).append(text)
            copies.exclude_node(node)
            give_up(tables, node)
    problems = dict(command.problems)
    limits = dict(command.limits)
    counts = count_instances(tables)
    for group in list(tables.node_groups.values()):
        new = replace(
            group,
            problem=problems.get(group.name, group.problem),
            limit=limits.get(group.name, group.limit),
            may_lack_machines=group.may_lack_machines and group.name not in command.all_known,
        )
        texts = [_describe(*key, count) for key, count in applied.get(group.name, {}).items()]
        texts += losses.get(group.name, ())[:_LOSSES_MAX]
        if new.problem != group.problem:
            texts.append(
                f"the provider fails: {new.problem}" if new.problem else "the provider works again"
            )
        if new.limit != group.limit and new.limit:
            texts.append(f"no more nodes start: {new.limit}")
        last = group.notes[-1] if group.notes else GroupNote(0, 0, 0, 0, 0)
        waiting = last.waiting if command.waiting < 0 else command.waiting
        note = GroupNote(tables.now_ms, *counts[group.name], waiting, tuple(texts))
        if texts or note.counts != last.counts:
            new = replace(new, notes=(*group.notes, note)[-NOTES_MAX:])
        if new != group:
            tables.put_node_group(new)
    return Applied()


def _set_state(tables: Tables, change: InstanceChange) -> bool:
    known = tables.instances.get(change.name)
    node = _node_of(tables, change.name)
    if known is None:
        if change.group not in tables.node_groups or change.state is not InstanceState.WANTED:
            return False
        known = InstanceRow(change.name, change.group, change.state, tables.now_ms)
    elif known.state is InstanceState.STOPPING:
        # The provider may have stopped the machine already.
        return False
    elif change.state is InstanceState.STOPPING:
        if node is not None and node.id in tables.placed.by_node:
            # The node still has a sandbox, even if it is only a stopped one.
            return False
    elif known.state in (InstanceState.ENDING, change.state):
        return False
    elif change.state is InstanceState.WANTED and node is not None and node.awaits_uncordon:
        # Only an operator may end a drain, or a cordon by an operator.
        return False
    tables.instances[change.name] = replace(known, state=change.state, change_ms=tables.now_ms)
    if node is not None:
        cordoned = change.state is not InstanceState.WANTED
        if node.cordoned != cordoned:
            tables.put_node(replace(node, cordoned=cordoned, drain_ms=0))
    return True


def _describe(action: str, reason: str, count: int) -> str:
    """Return a change as people read it in the history of a group."""
    nodes = "1 node" if count == 1 else f"{count} nodes"
    return f"{nodes} {action}{reason and ': '}{reason}"


def count_instances(tables: Tables) -> dict[str, InstanceCounts]:
    """Return the numbers of nodes of each group."""
    by_group = {name: [0, 0, 0] for name in tables.node_groups}
    # Copy the rows, because the thread of the metrics server calls this too.
    for row in list(tables.instances.values()):
        is_wanted = row.state is InstanceState.WANTED
        by_group[row.group][(row.name not in tables.node_names) if is_wanted else 2] += 1
    return {name: InstanceCounts(*counts) for name, counts in by_group.items()}


def _node_of(tables: Tables, name: str) -> NodeRow | None:
    return tables.nodes.get(tables.node_names.get(name, ""))
