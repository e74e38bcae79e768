"""Explains to users why a sandbox waits or has ended, or why it is on its node."""

from collections.abc import Iterator
from itertools import islice
from typing import Final

from prism_contract.causes import DATA_UNAVAILABLE, REQUESTED
from prism_contract.names import MACHINE_LABEL, ZONE_LABEL
from prism_control.calls.waiter import condition_of
from prism_control.data.records import holders
from prism_control.scheduler.views import NodeView, Shape, queue_entry, shape_of, shape_of_stopped
from prism_control.state.history_handlers import HISTORY_UNREACHABLE
from prism_control.state.machine import Machine
from prism_control.state.model import (
    NO_SUITABLE_NODE,
    NODE_GROUP_CANNOT_GROW,
    PREEMPTED,
    PREEMPTING,
    REFUSALS_MAX,
    SandboxRow,
    SandboxState,
    SavedMemory,
    has_saved_memory,
    is_placed,
    is_waiting,
)
from prism_control.state.nodes import NODE_LABEL
from prism_control.state.placement_handlers import PREEMPTION_NOTICE_MS
from prism_control.state.specs import NO_RESOURCES, plain_name
from prism_daemon_base.capabilities import Capability

#: Maximum number of waiting sandboxes that one explanation examines. If there are more, the
#: position in the queue is estimated.
_EXAMINED_MAX: Final = 10_000
#: Maximum recently deleted sandboxes from which the rate of freed capacity is estimated.
_DELETED_MAX: Final = 1000
#: Older deletes do not count for the rate of freed capacity.
_RECENT_MS: Final = 600_000
_ACTIVE_STATES: Final = frozenset(
    {SandboxState.SCHEDULED, SandboxState.STARTING, SandboxState.READY}
)


def explain(machine: Machine, row: SandboxRow) -> list[str]:
    """Return sentences about why a sandbox does not run, and about its placement."""
    sentences = list(_explain_cause(row))
    if is_waiting(row):
        sentences += _explain_wait(machine, row)
    if row.saved is not None and has_saved_memory(row):
        sentences += _explain_saved(machine, row, row.saved)
    elif is_placed(row) and not is_waiting(row):
        sentences += _explain_node(machine, row)
    return sentences


def _explain_cause(row: SandboxRow) -> Iterator[str]:
    if row.state in _ACTIVE_STATES:
        if row.reason == HISTORY_UNREACHABLE:
            yield _sentence(row.message)
        if row.reason == DATA_UNAVAILABLE:
            yield _sentence(row.message)
            yield (
                f"The cause is {DATA_UNAVAILABLE}: the cluster has caused this. If a command has "
                "ended with this reason, try again in a new sandbox."
            )
        if row.interrupted_by:
            yield f"It had to leave a node. The cause was {row.interrupted_by}."
        if row.preemption:
            yield _sentence(row.preemption)
        return
    condition = condition_of(row)
    if row.reason == PREEMPTED and row.preemption:
        yield _sentence(row.preemption)
    elif row.message and not is_waiting(row):
        yield _sentence(row.message)
    if condition.advice:
        yield f"The cause is {condition.advice}."
    elif condition.cause == REQUESTED:
        yield "A user requested this."


def _explain_saved(machine: Machine, row: SandboxRow, saved: SavedMemory) -> Iterator[str]:
    if row.state is SandboxState.SAVED:
        yield "Its programs are saved. A command, a file call or `sandbox resume` wakes them."
    copy = machine.catalogue.rows.get(saved.copy)
    places = [it.name for it in (holders(machine, copy) if copy else ()) if it.id != row.node_id]
    if copy is not None and machine.catalogue.store_of(copy):
        places.append("the object store")
    yield (
        f"It has a copy in another place: {', '.join(places)}."
        if places
        else "It has no copy in another place yet, so it would be lost with its node."
    )
    shape = shape_of_stopped(row)
    views = (NodeView(node, NO_RESOURCES, "") for node in machine.nodes())
    for view in islice((each for each in views if not each.could_run(shape)), REFUSALS_MAX):
        yield f"Node {view.row.name} {view.refusal(shape)}."


def _explain_wait(machine: Machine, row: SandboxRow) -> Iterator[str]:
    if row.state is SandboxState.QUEUED:
        yield (
            f"Its files are on {row.node_name}, so it waits for room there."
            if row.saved is None
            else f"Its programs are saved on {row.node_name}, and resume on a node with room."
        )
    if row.message != row.preemption or not row.message:
        yield _sentence(row.message or "the scheduler is choosing a node")
    if row.reason == PREEMPTING:
        yield f"Their programs have {PREEMPTION_NOTICE_MS // 1000} seconds to end."
        return
    if row.wait_reason == NO_SUITABLE_NODE:
        yield "It starts when a node joins that can run it."
        return
    if row.wait_reason == NODE_GROUP_CANNOT_GROW:
        yield "It starts when that changes, or when a node joins that can run it."
        return
    ahead = _count_ahead(machine, row)
    yield (
        f"{ahead} waiting sandboxes are more important or older."
        if ahead
        else "No other waiting sandbox is more important or older."
    )
    freed = machine.deleted_since(machine.now_ms - _RECENT_MS, _DELETED_MAX)
    if not freed:
        yield "No sandbox was deleted in the last 10 minutes, so its start cannot be estimated."
        return
    interval_ms = max(1, machine.now_ms - freed[-1].end_ms) / len(freed)
    minutes = round((ahead + 1) * interval_ms / 60_000)
    duration = f"{minutes} minutes" if minutes > 1 else "a minute"
    yield (
        f"It may start in about {duration}, if places become free as fast as in the last 10 "
        "minutes."
    )


def _count_ahead(machine: Machine, row: SandboxRow) -> int:
    """Return how many sandboxes are ahead in the queue; an estimate if there are very many."""
    own_entry = queue_entry(row)
    total = machine.counts[SandboxState.PENDING] + machine.counts[SandboxState.QUEUED]
    examined = list(islice(machine.waiting(), _EXAMINED_MAX))
    gang = row.spec.gang
    ahead = sum(
        queue_entry(each) < own_entry and (gang is None or each.spec.gang != gang)
        for each in examined
    )
    return ahead * total // len(examined) if examined else 0


def _explain_node(machine: Machine, row: SandboxRow) -> Iterator[str]:
    spec = row.spec
    shape = shape_of(row.spec, row.project)
    if spec.volumes and any(not mount.directory for mount in spec.volumes):
        names = ", ".join(plain_name(mount.name) for mount in spec.volumes)
        yield f"Its volumes are on {row.node_name}: {names}."
        return
    if spec.private is not None:
        name = plain_name(spec.private.name)
        yield f"All sandboxes of the private network {name} are on {row.node_name}."
        return
    if dict(spec.node_selector).get(NODE_LABEL):
        yield f"It was created for the node {row.node_name}, or near a sandbox that was there."
        return
    views = [NodeView(node, NO_RESOURCES, "") for node in machine.nodes()]
    suitable = [view for view in views if view.could_run(shape)]
    needs = ", ".join(_requirements(shape))
    yield (
        f"{len(suitable)} of {len(views)} nodes can run it"
        + (f", because it needs {needs}." if needs else ".")
    )
    if spec.gang is not None and spec.gang.apart:
        yield "Each sandbox of its gang is on another node."
    if len(suitable) > 1:
        yield "Prism chose one with much free room, and preferred those that had the image."


def _requirements(shape: Shape) -> Iterator[str]:
    for key, value in shape.node_selector:
        if key in (MACHINE_LABEL, ZONE_LABEL) or not key.startswith("prism/"):
            yield f"the label {key}={value}"
    for kind, count in shape.devices:
        yield f"{count} {kind}"
    if shape.memory_format:
        yield f"a machine of the kind {shape.memory_format!r}"
    if shape.runtime:
        yield f"the runtime {shape.runtime}"
    elif Capability.PRIVILEGED in shape.capabilities:
        yield "a runtime for privileged programs"


def _sentence(text: str) -> str:
    return f"{text[:1].upper()}{text[1:]}."
