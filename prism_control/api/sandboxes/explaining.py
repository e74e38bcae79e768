"""Explains to people why a sandbox waits, or why it is on its node. Reads only the state."""

from collections.abc import Iterator
from itertools import islice
from typing import Final

from prism_control.scheduler.views import NodeView, Shape, queue_entry, shape_of
from prism_control.state.machine import Machine
from prism_control.state.model import (
    NO_RESOURCES,
    NODE_LABEL,
    THE_NODE_GROUP,
    SandboxRow,
    SandboxState,
    has_no_suitable_node,
    is_placed,
    is_waiting,
    plain_name,
)

#: Waiting sandboxes that one explanation looks at. If there are more, it estimates.
_LOOKED_AT_MAX: Final = 10_000
#: Deleted sandboxes that show how fast places become free.
_DELETED_MAX: Final = 1000
_RECENT_MS: Final = 600_000


def explain(machine: Machine, row: SandboxRow) -> list[str]:
    """Return sentences about the place of a sandbox; none if it neither has one nor waits."""
    if is_waiting(row):
        return list(_explain_wait(machine, row))
    return list(_explain_node(machine, row)) if is_placed(row) else []


def _explain_wait(machine: Machine, row: SandboxRow) -> Iterator[str]:
    if row.state is SandboxState.QUEUED:
        yield f"Its files are on {row.node_name}, so it waits for room there."
    yield _sentence(row.message or "the scheduler is choosing a node")
    if has_no_suitable_node(row):
        yield "It starts when a node joins that can run it."
        return
    if row.message.startswith(THE_NODE_GROUP):
        yield "It starts when that changes, or when a node joins that can run it."
        return
    before = _count_before(machine, row)
    yield (
        f"{before} waiting sandboxes are more important or older."
        if before
        else "No other waiting sandbox is more important or older."
    )
    freed = machine.deleted_since(machine.now_ms - _RECENT_MS, _DELETED_MAX)
    if not freed:
        yield "No sandbox was deleted in the last 10 minutes, so nobody can say when it starts."
        return
    each_ms = max(1, machine.now_ms - freed[-1].end_ms) / len(freed)
    minutes = round((before + 1) * each_ms / 60_000)
    duration = f"{minutes} minutes" if minutes > 1 else "a minute"
    yield (
        f"It may start in about {duration}, if places become free as fast as in the last 10 "
        "minutes."
    )


def _count_before(machine: Machine, row: SandboxRow) -> int:
    """Return how many sandboxes get their turn first; of very many, an estimate."""
    own = queue_entry(row)
    total = machine.counts[SandboxState.PENDING] + machine.counts[SandboxState.QUEUED]
    looked_at = list(islice(machine.waiting(), _LOOKED_AT_MAX))
    group = row.spec.group
    before = sum(
        queue_entry(each) < own and (group is None or each.spec.group != group)
        for each in looked_at
    )
    return before * total // len(looked_at) if looked_at else 0


def _explain_node(machine: Machine, row: SandboxRow) -> Iterator[str]:
    if row.preemption:
        yield _sentence(row.preemption)
    spec, shape = row.spec, shape_of(row.spec, row.project)
    if spec.volumes and any(not mount.directory for mount in spec.volumes):
        names = ", ".join(plain_name(mount.name) for mount in spec.volumes)
        yield f"Its volumes are on {row.node_name}: {names}."
        return
    if spec.private is not None:
        name = plain_name(spec.private.name)
        yield f"All sandboxes of the private network {name} are on {row.node_name}."
        return
    if dict(spec.node_selector).get(NODE_LABEL):
        yield f"It was created near another sandbox, which was on {row.node_name}."
        return
    views = [NodeView(node, NO_RESOURCES, "") for node in machine.nodes()]
    suitable = [view for view in views if view.could_run(shape)]
    needs = ", ".join(_requirements(shape))
    yield (
        f"{len(suitable)} of {len(views)} nodes can run it"
        + (f", because it needs {needs}." if needs else ".")
    )
    if spec.group is not None and spec.group.apart:
        yield "Each sandbox of its group is on another node."
    if len(suitable) > 1:
        yield "Prism chose one with much free room, and preferred those that had the image."


def _requirements(shape: Shape) -> Iterator[str]:
    for key, value in shape.node_selector:
        if not key.startswith("prism/"):
            yield f"the label {key}={value}"
    for kind, count in shape.devices:
        yield f"{count} {kind}"
    if shape.runtime:
        yield f"the runtime {shape.runtime}"


def _sentence(text: str) -> str:
    return f"{text[:1].upper()}{text[1:]}."
