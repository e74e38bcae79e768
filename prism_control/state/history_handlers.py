"""Applies the commands of histories and logs, and begins recoveries (docs/adr/0200).

Messages written here are part of the replicated state; see `machine` before you change one.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from prism_contract.image_names import SNAPSHOT
from prism_control.state.commands import DETACHES_VERSION
from prism_control.state.histories import DelayHistory, ResumeHistory
from prism_control.state.logs import ChangeLog, PinLogImage
from prism_control.state.model import (
    DesiredState,
    FailedRestore,
    Recovery,
    SandboxRow,
    SandboxState,
)
from prism_control.state.nodes import SNAPSHOTS_LABEL
from prism_control.state.objects import Kind, SavedRow
from prism_control.state.results import Applied, RefusalKind, Refused
from prism_control.state.specs import OnNodeLoss
from prism_control.state.tables import Tables
from prism_daemon_base.bitmaps import has_bit
from prism_daemon_base.objects import stream_position

#: A reader of a step must make all snapshots on which it builds. After so many, a log repeats them.
_SNAPSHOT_CHAIN_MAX: Final = 4
#: The reason of a sandbox that waits for a replica of its history.
HISTORY_UNREACHABLE: Final = "HISTORY_UNREACHABLE"
#: The reason of a sandbox whose history has no replica left.
HISTORY_LOST: Final = "HISTORY_LOST"


def leave_node(tables: Tables, row: SandboxRow, cause: str, why: str) -> dict[str, object]:
    """Return the changes of a sandbox that gets its next epoch, if it has a history.

    The old node has no lease for it, or has given it up. So no answer leaves that node any more.
    """
    if (history := tables.histories.rows.get(row.id)) is None:
        return {}
    is_starting = row.state in (SandboxState.SCHEDULED, SandboxState.STARTING)
    # A node answers calls before READY is committed, and a recovery must find these steps.
    is_unused = is_starting and row.is_first_start and row.spec.on_node_loss != OnNodeLoss.RESTORE
    if history.is_open and (row.awaits_history or is_unused):
        history = replace(history, streams=history.streams[:-1], is_open=False)
        tables.histories.put(history, tables.now_ms)
    changes: dict[str, object] = {"awaits_history": bool(history.streams)}
    if row.spec.on_node_loss is not OnNodeLoss.RESTORE:
        return changes
    if row.restore is not None:
        changes |= {"restore": None, "failed_restore": FailedRestore(row.restore.epoch, why)}
    recovery = replace(row.recovery or Recovery(image=row.spec.image), cause=cause, message=why)
    if needs_root(tables, row):
        recovery = replace(recovery, needs_root=True)
    # Without a step, the leader must still check that a node has the first files.
    awaits = changes["awaits_history"] = bool(history.streams or history.origin[1])
    changes["recovery"] = recovery if awaits else _recovered(recovery, 0, "")
    return changes | _starting_from(tables, row, *history.origin)


def needs_root(tables: Tables, row: SandboxRow) -> bool:
    """Return whether a sandbox that leaves its node has got files from a node with root."""
    if row.detached is not None:
        return row.detached.needs_root
    history = tables.histories.rows[row.id]
    node = tables.nodes.get(row.node_id)
    has_files = row.ready_ms or (not history.streams and history.origin[0].startswith(SNAPSHOT))
    return bool(has_files) and node is not None and (SNAPSHOTS_LABEL, "") in node.labels


def resume(tables: Tables, command: ResumeHistory) -> Applied | Refused:
    """End the earlier streams of a history, and give its sandbox a starting point."""
    row = _find_waiting(tables, command)
    snapshot = tables.catalogue.rows.get(command.pin)
    if row is None or (command.pin and snapshot is None):
        return Refused(RefusalKind.WRONG_STATE, "the sandbox or its snapshot has changed")
    history = tables.histories.rows[row.id]
    ends = dict(command.ends)
    ended = (replace(it, last_step=ends.get(it.id, it.last_step)) for it in history.streams)
    streams = tuple(it for it in ended if it.last_step != -1)
    next_step = max((it.last_step + 1 for it in streams if it.last_step is not None), default=0)
    if snapshot is not None and command.step >= next_step:
        return Refused(RefusalKind.WRONG_STATE, "a node has named a step after the last one")
    if snapshot is not None and _may_build_on(tables, snapshot, command):
        streams = *streams[:-1], replace(streams[-1], earlier_step=command.step)
    tables.histories.put(replace(history, streams=streams), tables.now_ms)
    remove_step_names(tables, history.owner, {row.id: next_step})
    next_step += command.skipped
    changes: dict[str, object] = {}
    if row.recovery is not None and row.saved is None:
        changes["recovery"] = _recovered(row.recovery, command.step, command.pin, command.calls)
    if snapshot is not None:
        changes |= _starting_from(tables, row, snapshot.name, snapshot.reference)
    tables.update_sandbox(
        row, awaits_history=False, next_step=next_step, reason="", message="", **changes
    )
    return Applied()


def _may_build_on(tables: Tables, step: SavedRow, command: ResumeHistory) -> bool:
    """Return whether later steps may need the data of a step instead of repeating it."""
    log = tables.histories.logs.find(step.log_id)
    if log is None or log.is_damaged:
        return False
    is_replicated = command.is_replicated
    if tables.command_version < DETACHES_VERSION:
        is_replicated = bool(log.in_sync.store)
    return is_replicated and len(tables.catalogue.bases_of(step)) < _SNAPSHOT_CHAIN_MAX


def delay(tables: Tables, command: DelayHistory) -> Applied:
    """Show why a sandbox cannot start yet, or let it fail."""
    if (row := _find_waiting(tables, command)) is None:
        return Applied()
    if command.is_final:
        tables.update_sandbox(
            row,
            state=SandboxState.FAILED,
            desired=DesiredState.STOPPED,
            node_id="",
            reason=HISTORY_LOST,
            message=command.message,
            end_ms=tables.now_ms,
        )
    else:
        tables.update_sandbox(row, reason=HISTORY_UNREACHABLE, message=command.message)
    return Applied()


def _find_waiting(tables: Tables, command: ResumeHistory | DelayHistory) -> SandboxRow | None:
    if command.sandbox_id not in tables.histories.awaited:
        return None
    row = tables.sandboxes[command.sandbox_id]
    return row if row.epoch == command.epoch else None


def _starting_from(tables: Tables, row: SandboxRow, image: str, pin: str) -> dict[str, object]:
    spec = replace(row.spec, image=image, memory_format="")
    return {"spec": tables.with_object(spec, pin), "pin": pin}


def _recovered(earlier: Recovery, step: int, pin: str, calls: bytes | None = None) -> Recovery:
    calls = earlier.calls if calls is None else calls
    return replace(earlier, step=step, pin=pin, count=earlier.count + 1, calls=calls)


def remove_step_names(tables: Tables, owner: str, first_steps: Mapping[str, int]) -> None:
    """Remove the names of the snapshots of steps. `first_steps` has a number for each sandbox."""
    for row in [it for it in tables.catalogue.of_owner(owner) if it.sandbox_id in first_steps]:
        if row.kind is Kind.STEP and row.step_number >= first_steps[row.sandbox_id]:
            tables.catalogue.remove_name(row.reference)


def is_in_history(tables: Tables, step: SavedRow) -> bool:
    """Return whether a new snapshot of a step shows a step that is still in its history."""
    if (history := tables.histories.rows.get(step.sandbox_id)) is not None:
        return any(it.id == step.stream and it.may_have(step.step_number) for it in history.streams)
    log = tables.histories.logs.find(step.log_id)
    return log is not None and not has_bit(log.removed, stream_position(step.stream))


def change_log(tables: Tables, command: ChangeLog) -> Applied:
    """Change the replicas of a log."""
    tables.histories.logs.change(command, tables.now_ms)
    return Applied()


def pin_image(tables: Tables, command: PinLogImage) -> Applied:
    """Keep a pulled image for as long as a log."""
    catalogue = tables.catalogue
    log = tables.histories.logs.rows.get(command.log_id)
    image = catalogue.find_base(command.base, "") or command.base
    is_known = image.reference in catalogue.rows
    # Even a full catalogue takes it. That is limited, because no history begins in such a state.
    if log is not None and (is_known or command.lease in catalogue.leases):
        if not is_known:
            catalogue.add(image)
        images = (
            replace(it, pin=image.reference) if it.digest == image.id else it for it in log.images
        )
        tables.histories.logs.put(replace(log, images=tuple(images)))
    catalogue.end_lease(command.lease, (image,))
    return Applied()
