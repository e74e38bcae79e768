"""The histories in the catalogue, and the step from which a sandbox recovers (docs/adr/0200).

A history has one *part* for each time that its sandbox was placed on a node, or got another image.
Each part has *versions*. A version is an object that contains all steps of the earlier versions.

Messages written here are part of the replicated state; see `machine` before you change one.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import groupby
from typing import Final

from msgspec.structs import replace

from prism_contract.image_names import SNAPSHOT, add_owner, step_name
from prism_control.state.catalogue import OWNER_BYTES_MAX
from prism_control.state.model import FailedRestore, Recovery, SandboxRow, SandboxState, is_placed
from prism_control.state.nodes import NodeState, object_store_of
from prism_control.state.objects import NO_STEPS, HistoryVersion, SavedRow, SaveHistories
from prism_control.state.results import HistoriesSaved
from prism_control.state.specs import OnNodeLoss, mounted_by
from prism_control.state.tables import Tables

#: This part of a project's catalogue quota is reserved for images and snapshots.
_RESERVED_BYTES: Final = OWNER_BYTES_MAX // 4
#: Number of earlier recoveries that a row lists, for clients that have missed them.
_EARLIER_STEPS_MAX: Final = 32


def save(tables: Tables, command: SaveHistories) -> HistoriesSaved:
    """Add versions of histories."""
    catalogue, refusals = tables.catalogue, []
    for version in command.versions:
        sandbox, base = tables.sandboxes.get(version.row.sandbox_id), version.base
        refusals.append(_check(tables, command.lease, sandbox, version))
        if refusals[-1] or sandbox is None:
            continue
        if base is not None:
            base = catalogue.find_base(base, sandbox.pin) or base
            if base.reference not in catalogue.rows:
                catalogue.add(base)
        parent = "" if base is None else base.reference
        catalogue.add(replace(version.row, parent=parent, mounted=mounted_by(sandbox.spec)))
    catalogue.end_lease(command.lease)
    return HistoriesSaved(tuple(refusals))


def _check(tables: Tables, lease: str, sandbox: SandboxRow | None, version: HistoryVersion) -> str:
    """Return why a version is refused; empty if it is accepted."""
    row, catalogue = version.row, tables.catalogue
    if lease not in catalogue.leases:
        return HistoriesSaved.AGAIN
    # A node that was lost must not add steps after the sandbox has left it.
    place = row.node_id, version.generation
    if sandbox is None or not is_placed(sandbox) or (sandbox.node_id, sandbox.generation) != place:
        return "the sandbox is not on this node any more"
    last = next((each.steps for each in reversed(catalogue.versions(sandbox.id))), NO_STEPS)
    is_later = row.steps.first == last.first and row.steps.last >= last.last
    if not (is_later or row.steps.first > last.last):
        return "the catalogue already has different steps with these numbers"
    # A sandbox that needs its history for a recovery may use the reserved room too.
    is_needed = last is not NO_STEPS and sandbox.spec.on_node_loss is OnNodeLoss.RESTORE
    size_bytes = row.row_bytes + (version.base.row_bytes if version.base else 0)
    if not catalogue.has_room(row.owner, size_bytes + (0 if is_needed else _RESERVED_BYTES)):
        return "the cluster cannot record more histories: remove some with `prismctl history rm`"
    return ""


def parts(versions: Iterable[SavedRow]) -> list[list[SavedRow]]:
    """Return the versions of one history by their parts, the oldest first."""
    return [[*rows] for _, rows in groupby(versions, lambda row: row.steps.first)]


def replica_count(tables: Tables, row: SavedRow) -> int:
    """Count the replicas of an object on nodes that are not LOST, plus one for an object store."""
    catalogue, nodes = tables.catalogue, tables.nodes
    holders = {*catalogue.holders(row), *[row.node_id] * (row.reference in catalogue.awaited)}
    count = sum(each in nodes and nodes[each].state is not NodeState.LOST for each in holders)
    store = catalogue.store_of(row)
    return count + bool(store and store in map(object_store_of, nodes.values()))


def superseded(tables: Tables, sandbox_id: str) -> list[SavedRow]:
    """Return the versions of a history that a later version with enough replicas supersedes."""
    obsolete = []
    for versions in parts(tables.catalogue.versions(sandbox_id)):
        best = 0
        for row in reversed(versions):
            # Replicas on lost nodes count for the older version, because these nodes can return.
            kept = len(tables.catalogue.holders(row)) + bool(tables.catalogue.store_of(row))
            if min(max(kept, 1), row.copies) <= best:
                obsolete.append(row)
            best = max(best, replica_count(tables, row))
    return obsolete


def _last_usable(tables: Tables, row: SandboxRow) -> SavedRow | None:
    """Return the latest version from which a sandbox can recover."""
    catalogue, earlier = tables.catalogue, row.recovery or Recovery()
    # Steps that an earlier recovery has rolled back are not part of the sandbox's state.
    start_version = catalogue.rows.get(row.spec.image_object) if row.recovery else None
    own = [
        each
        for each in catalogue.versions(row.id)
        if each.steps.first >= earlier.next_step
        or (
            start_version
            and each.steps.first == start_version.steps.first
            and each.steps.files <= earlier.step
        )
    ]
    usable = (it for it in reversed(own) if it.steps.files >= 0 and replica_count(tables, it))
    return next(usable, None)


def roll_back(tables: Tables, row: SandboxRow, cause: str, why: str) -> SandboxRow:
    """Roll a sandbox back to its latest available step, from which its next placement starts."""
    catalogue, earlier = tables.catalogue, row.recovery or Recovery()
    changes: dict[str, object] = {}
    if row.restore is not None:
        changes = {"restore": None, "failed_restore": FailedRestore(row.restore.revision, why)}
    step = earlier.step
    if (version := _last_usable(tables, row)) is not None:
        step = version.steps.files
        name = add_owner(version.owner, SNAPSHOT + step_name(row.id, step))
        spec = replace(row.spec, image=name, image_object=version.reference, memory_format="")
        changes |= {"spec": tables.intern(spec), "pin": version.reference}
    steps = (*earlier.earlier_steps, earlier.step) if row.recovery else ()
    if len(steps) > _EARLIER_STEPS_MAX:
        steps = min(steps[:2]), *steps[2:]
    recovery = Recovery(step, cause, why, catalogue.next_step(row.id), earlier.count + 1, steps)
    return tables.update_sandbox(row, recovery=recovery, **changes)


def needs_earlier_step(tables: Tables, row: SandboxRow) -> bool:
    """Return whether a sandbox's start version is lost, but an earlier version is usable."""
    version = tables.catalogue.rows.get(row.pin)
    if row.recovery is None or version is None or replica_count(tables, version):
        return False
    return row.start_count == 1 and not row.ready_ms and _last_usable(tables, row) is not None


def roll_back_further(tables: Tables) -> None:
    """After a node loss, choose earlier steps for PENDING sandboxes whose step has no replica."""
    waiting = map(tables.sandboxes.__getitem__, tables.by_state[SandboxState.PENDING])
    for row in sorted((it for it in waiting if it.recovery), key=lambda it: it.create_revision):
        version = tables.catalogue.rows.get(row.pin)
        if row.recovery and version is not None and not replica_count(tables, version):
            roll_back(tables, row, row.recovery.cause, row.recovery.message)
