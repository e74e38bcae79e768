"""Applies the commands of users to the tables, and returns their results.

Messages written here are part of the replicated state; see `machine` before you change one.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from prism_contract.limits import GRACE_S_DEFAULT
from prism_control.state.commands import (
    WAKES_VERSION,
    CreateSandbox,
    DeleteSandbox,
    ExpireSandboxes,
    PauseSandbox,
    RestoreSandbox,
    ResumeSandbox,
    StartSandbox,
    StopSandbox,
)
from prism_control.state.life_cycle import is_reclaimed, restart, start_anywhere
from prism_control.state.model import (
    DATA_UNAVAILABLE,
    HOLDS_ALL_RESOURCES,
    IDLE_TIMEOUT,
    LIMITS_NOT_HELD,
    NODE_DRAINED,
    PAUSE_FAILURES,
    RESTARTING_STATES,
    SAVING_STATES,
    DesiredState,
    Restore,
    SandboxRow,
    SandboxState,
    has_saved_memory,
    is_asleep,
    is_pending_or_starting,
    is_placed,
    is_recovering_from_history,
    is_waiting,
    new_sandbox,
    starts_from_saved_copy,
)
from prism_control.state.nodes import NodeRow, NodeState
from prism_control.state.placed import minus
from prism_control.state.project_handlers import (
    check_isolation,
    check_more,
    check_quota,
    check_row_bytes,
    no_project,
)
from prism_control.state.projects import NO_QUOTA, counted
from prism_control.state.results import Applied, Ok, RefusalKind, Refused
from prism_control.state.saving_handlers import begin_save, is_saved_on_node
from prism_control.state.secret_handlers import check as check_secrets
from prism_control.state.sizes import ROW_BYTES, spec_bytes
from prism_control.state.specs import (
    NO_RESOURCES,
    KeptRoom,
    ResourceAmounts,
    Spec,
    needed_resources,
)
from prism_control.state.tables import Tables
from prism_control.state.transitions import Cause, next_state
from prism_control.state.volume_handlers import check_start, resolve

TTL_EXPIRED: Final = "TTL_EXPIRED"
GRACE_MS_DEFAULT: Final = int(GRACE_S_DEFAULT * 1000)
#: About what the snapshot of a step and its image take in the catalogue, without the spec.
_STEP_ROWS_BYTES: Final = 4096


def create(tables: Tables, command: CreateSandbox) -> Ok | Refused:
    """Add a PENDING sandbox."""
    project = command.project
    index = tables.project_indexes.get(project)
    if index is None:
        return no_project(project)
    if command.name in index.names:
        return Refused(
            RefusalKind.ALREADY_EXISTS,
            f"the name {command.name!r} is taken by sandbox {index.names[command.name]}",
            "name",
            resource="sandbox",
            name=command.name,
        )
    if command.sandbox_id in tables.sandboxes:
        return Refused(
            RefusalKind.ALREADY_EXISTS, f"the id {command.sandbox_id!r} is taken", "sandbox_id"
        )
    if index.isolation and (refused := check_isolation(tables, project, command.spec)):
        return refused
    spec = tables.with_image_object(command.spec)
    if spec.snapshot_id and (refused := check_snapshot_id(tables, spec)):
        return refused
    if index.quota is not NO_QUOTA:
        refused = check_quota(index.quota, tables.used_everywhere(project), project, spec, None)
        if refused is not None:
            return refused
    if (refused := check_row_bytes(tables, project, ROW_BYTES + spec_bytes(spec))) is not None:
        return refused
    if spec.history_ms and (refused := _check_history(tables, project, spec)):
        return refused
    if spec.secrets:
        refused = check_secrets(tables, spec)
        if refused is not None:
            return refused
    if spec.volumes:
        resolved = resolve(tables, command.sandbox_id, spec, index, project)
        if isinstance(resolved, Refused):
            return resolved
        spec = tables.intern(resolved)
    row = new_sandbox(
        command.sandbox_id,
        command.name,
        spec,
        tables.now_ms,
        tables.revision + 1,
        project,
    )
    return Ok(tables.create_sandbox(row, index))


def check_snapshot_id(tables: Tables, spec: Spec) -> Refused | None:
    """Return a refusal if the name in a spec has resolved to another snapshot than it asks for."""
    saved = tables.catalogue.rows.get(spec.image_object)
    if saved is None or spec.snapshot_id in ("", saved.id):
        return None
    text = (
        f"the sandbox needs the snapshot {spec.snapshot_id}, but the name {saved.plain_name!r} now "
        f"belongs to {saved.id}: give each version of a snapshot its own name"
    )
    return Refused(RefusalKind.SNAPSHOT_REPLACED, text, "snapshot_id")


def _check_history(tables: Tables, project: str, spec: Spec) -> Refused | None:
    owner = tables.image_owner(project)
    if not tables.histories.has_room(owner, spec, tables.command_version):
        text = "the cluster cannot record more histories: remove some with `prismctl history rm`"
    elif not tables.catalogue.has_room(owner, _STEP_ROWS_BYTES + spec_bytes(spec)):
        text = (
            "the cluster cannot record more images and snapshots, which a history needs: remove "
            "some, or create the sandbox without `history` and `on_node_loss=restore`"
        )
    else:
        return None
    return Refused(RefusalKind.QUOTA_EXCEEDED, text, "spec.history")


def delete(tables: Tables, command: DeleteSandbox) -> Ok | Refused:
    """Delete a sandbox; immediately if it is not placed on a node."""
    row = tables.sandbox(command.sandbox, command.project)
    if row is None or row.state is SandboxState.DELETED:
        return not_found(command.sandbox)
    grace_ms = 0 if command.force else command.grace_ms
    # If the sandbox would have run again, clear its reason: it now ends because of this request.
    is_interrupted = row.state in RESTARTING_STATES or row.state in SAVING_STATES
    clears_reason = _has_temporary_reason(row) or is_interrupted or is_waiting(row)
    clears_reason |= row.reason == IDLE_TIMEOUT and row.state is SandboxState.STOPPED
    reason, message = ("", "") if clears_reason else (row.reason, row.message)
    return Ok(remove(tables, row, grace_ms, reason, message))


def stop(tables: Tables, command: StopSandbox) -> Ok | Refused:
    """Request that the processes of a sandbox are stopped."""
    row = tables.sandbox(command.sandbox, command.project)
    if row is None or row.state is SandboxState.DELETED:
        return not_found(command.sandbox)
    if row.reason == IDLE_TIMEOUT and is_asleep(row) and tables.command_version >= WAKES_VERSION:
        row = tables.update_sandbox(row, reason="", message="")  # calls no longer wake it
    state = next_state(row.state, Cause.STOP)
    if state is None:
        return wrong_state(row, "stopped")
    if row.detached is not None:
        return Ok(row)
    if row.awaits_history or (is_recovering_from_history(row) and not row.ready_ms):
        text = f"sandbox {row.name!r} has not started on its new node yet: stop it when it runs"
        return Refused(RefusalKind.WRONG_STATE, text, "sandbox")
    if starts_from_saved_copy(row) or not is_placed(row):
        text = f"sandbox {row.name!r} has lost its node: resume it, and stop it when it runs"
        return Refused(RefusalKind.WRONG_STATE, text, "sandbox")
    if (refused := _check_saved_quota(tables, row, is_saved=False)) is not None:
        return refused
    # After a stop, the sandbox does not restart by itself, and its saved memory is discarded.
    would_start = row.state in RESTARTING_STATES or row.state is SandboxState.QUEUED
    if would_start or row.desired is DesiredState.SAVED:
        # A stop can only shorten the grace period of a preemption or a drain.
        has_grace = row.displaced_by or row.state is SandboxState.STOPPING_TO_RESCHEDULE
        updated = tables.update_sandbox(
            row,
            state=state,
            desired=DesiredState.STOPPED,
            grace_ms=min(row.grace_ms, command.grace_ms) if has_grace else command.grace_ms,
            reason="",
            message="",
            displaced_by="",
            saved=None,
        )
        return Ok(updated)
    if state is row.state:
        return Ok(row)
    cleared = {"reason": "", "message": ""} if _has_temporary_reason(row) else {}
    return Ok(
        tables.update_sandbox(
            row, state=state, desired=DesiredState.STOPPED, grace_ms=command.grace_ms, **cleared
        )
    )


def _has_temporary_reason(row: SandboxRow) -> bool:
    """Return whether the reason is about a start or a running sandbox, and not about its end."""
    is_about_run = row.reason == LIMITS_NOT_HELD or bool(_cleared_pause_failure(row))
    is_about_run |= row.reason == IDLE_TIMEOUT and row.state is SandboxState.PAUSED
    return is_about_run or is_pending_or_starting(row)


def start(tables: Tables, command: StartSandbox) -> Ok | Refused:
    """Request that a sandbox runs: start it again, resume it, or leave it as it is."""
    row = tables.sandbox(command.sandbox, command.project)
    if row is None or row.state is SandboxState.DELETED:
        return not_found(command.sandbox)
    if tables.command_version >= WAKES_VERSION:
        if command.only_if_idle and not is_asleep(row):
            return Ok(row)
        if next_state(row.state, Cause.RESUME) is not None:
            return resume(tables, command)
        if is_pending_or_starting(row) or row.state in RESTARTING_STATES:
            if row.transition is not None and row.transition.stays_paused:
                transition = replace(row.transition, stays_paused=False)
                return Ok(tables.update_sandbox(row, transition=transition))
            return Ok(row)
    return _start(tables, row, command.kept)


def _start(tables: Tables, row: SandboxRow, kept: KeptRoom | None) -> Ok | Refused:
    state = next_state(row.state, Cause.START)
    if state is None:
        return wrong_state(row, "started")
    if state is row.state:
        # The sandbox is already QUEUED.
        return Ok(row)
    # The sandbox may have been created before this region learned of the project's isolation.
    if (refused := check_isolation(tables, row.project, row.spec)) is not None:
        return refused
    if (refused := _check_saved_quota(tables, row, is_saved=False)) is not None:
        return refused
    if row.detached is not None or _starts_sooner_elsewhere(tables, row, kept):
        return Ok(start_anywhere(tables, row))
    if not is_placed(row):
        # Only the copy of the sandbox is left, so it needs a new node.
        pending = SandboxState.PENDING
        running = DesiredState.RUNNING
        return Ok(tables.update_sandbox(row, state=pending, desired=running, message="", end_ms=0))
    if row.spec.volumes:
        refused = check_start(tables, row)
        if refused is not None:
            return refused
    is_drained = _is_drained(tables, row)
    if is_drained or not can_start_again(tables, row, kept):
        text = f"waits until its node {row.node_name!r} has room"
        if is_drained:
            text = f"waits until it has left its node {row.node_name!r}, which is drained"
        elif row.saved is not None:
            text = "waits until a node has room"
        why = {"reason": "", "message": text, "wait_reason": NODE_DRAINED if is_drained else ""}
        return Ok(tables.update_sandbox(row, state=SandboxState.QUEUED, **why))
    return Ok(restart(tables, row))


def _starts_sooner_elsewhere(tables: Tables, row: SandboxRow, kept: KeptRoom | None) -> bool:
    """Return whether a sandbox would have to wait for a node whose disk it does not need."""
    if not tables.histories.replaces_disk(row):
        return False
    is_silent = tables.nodes[row.node_id].state is not NodeState.READY
    return is_silent or _is_drained(tables, row) or not can_start_again(tables, row, kept)


def _is_drained(tables: Tables, row: SandboxRow) -> bool:
    """Return whether a start would only cancel the sandbox's move, and be stopped again."""
    node = tables.nodes[row.node_id]
    return node.drain_ms > 0 or is_reclaimed(tables, node)


def restore(tables: Tables, command: RestoreSandbox) -> Ok | Refused:
    """Request that a sandbox starts again with the files of a snapshot; see `restores`."""
    row = tables.sandbox(command.sandbox, command.project)
    if row is None or row.state is SandboxState.DELETED:
        return not_found(command.sandbox)
    if row.detached is not None:
        text = f"sandbox {row.name!r} is stopped, and has no node: start it, and then restore it"
        return Refused(RefusalKind.WRONG_STATE, text, "sandbox")
    state = next_state(row.state, Cause.RESTORE)
    if state is None or not is_placed(row):
        return wrong_state(row, "restored")
    saved = tables.catalogue.rows.get(command.pin)
    if saved is None or not saved.is_named or saved.owner != tables.image_owner(row.project):
        return Refused(RefusalKind.NOT_FOUND, "the snapshot was removed meanwhile", "snapshot")
    if not HOLDS_ALL_RESOURCES[row.state] and (
        refused := _check_immediate_start(tables, row, command.kept)
    ):
        return refused
    message = f"it is being restored from the snapshot {saved.plain_name}"
    wanted = Restore(row.epoch + 1, saved.reference, saved.name)
    return Ok(restart(tables, row, message=message, saved=None, restore=wanted))


def _check_immediate_start(
    tables: Tables, row: SandboxRow, kept: KeptRoom | None
) -> Refused | None:
    """Return why a sandbox without processes cannot start at once. A restore is never queued."""
    spec = row.spec
    refused = (
        check_isolation(tables, row.project, spec)
        or _check_saved_quota(tables, row, is_saved=False)
        or (check_start(tables, row) if spec.volumes else None)
    )
    if refused is not None:
        return refused
    is_drained = _is_drained(tables, row)
    if not is_drained and can_start_again(tables, row, kept):
        return None
    why = "is drained" if is_drained else "has no room"
    text = (
        f"sandbox {row.name!r} cannot start now, because its node {row.node_name!r} {why}: "
        "start it, which waits for capacity, and restore it when it runs"
    )
    return Refused(RefusalKind.NO_CAPACITY, text)


def _check_saved_quota(tables: Tables, row: SandboxRow, *, is_saved: bool) -> Refused | None:
    """Return why the quota does not allow a sandbox to enter or leave SAVED; None if it does."""
    was_saved = row.state is SandboxState.SAVED
    quota = tables.project_indexes[row.project].quota
    if was_saved == is_saved or quota is NO_QUOTA:
        return None
    more = counted(row.spec, is_saved=is_saved).plus(counted(row.spec, is_saved=was_saved), -1)
    return check_more(quota, tables.used_everywhere(row.project), row.project, more)


def can_start_again(tables: Tables, row: SandboxRow, kept: KeptRoom | None = None) -> bool:
    """Return whether the node of a stopped sandbox has room to start the sandbox again."""
    node = tables.nodes.get(row.node_id)
    # The disk space of a stopped sandbox is still allocated.
    needed = replace(needed_resources(row.spec), disk_bytes=0)
    if node is None or not has_room(tables, node, needed):
        return False
    return minus(needed, tables.placed.free(node, kept)) == NO_RESOURCES


def has_room(tables: Tables, node: NodeRow, needed: ResourceAmounts) -> bool:
    """Return whether a node has room for one more sandbox."""
    held = tables.placed.allocated(node.id)
    capacity = node.capacity
    return (
        held.cpu_millicores + needed.cpu_millicores <= capacity.cpu_millicores
        and held.memory_bytes + needed.memory_bytes <= capacity.memory_bytes
        and (not needed.disk_bytes or held.disk_bytes + needed.disk_bytes <= capacity.disk_bytes)
        and held.slots < capacity.slots
        and not (needed.devices and minus(needed, minus(capacity, held)).devices)
    )


def pause(tables: Tables, command: PauseSandbox) -> Ok | Refused:
    """Request that the processes of a sandbox are frozen or saved. The node reports the result."""
    row = tables.sandbox(command.sandbox, command.project)
    if row is not None and (command.to_disk or row.state is SandboxState.SAVED):
        return _pause_to_disk(tables, row)
    return _set_desired(tables, command, Cause.PAUSE, DesiredState.PAUSED, "paused")


def _pause_to_disk(tables: Tables, row: SandboxRow) -> Ok | Refused:
    if row.state is SandboxState.DELETED:
        return not_found(row.id)
    if row.state is SandboxState.SAVED:
        return Ok(row)
    state = next_state(row.state, Cause.SAVE)
    if state is None or (row.state is SandboxState.QUEUED and not is_saved_on_node(row)):
        return wrong_state(row, "paused")
    if not row.memory_format:
        text = (
            f"the programs of sandbox {row.name!r} cannot be saved: that needs the runtime gvisor "
            "or vm, no volumes, and an --image other than the default, host. With gvisor, it needs "
            "no tmpfs, and a current release for a network. Pause it without --to-disk, or stop it"
        )
        return Refused(RefusalKind.WRONG_STATE, text, "to_disk")
    if (refused := _check_saved_quota(tables, row, is_saved=True)) is not None:
        return refused
    if row.state in SAVING_STATES:
        return Ok(row if state is row.state else tables.update_sandbox(row, state=state))
    if row.state is SandboxState.QUEUED:
        # The sandbox stops waiting for a node.
        cleared = dict.fromkeys(("reason", "message", "displaced_by", "claimed_node_id"), "")
        return Ok(tables.update_sandbox(row, state=state, placement=(), **cleared))
    return Ok(
        begin_save(tables, row, Cause.SAVE, reason="", message="its programs are being saved")
    )


def resume(tables: Tables, command: ResumeSandbox | StartSandbox) -> Ok | Refused:
    """Request that a sandbox with frozen or saved processes is resumed."""
    row = tables.sandbox(command.sandbox, command.project)
    if row is not None and row.state in SAVING_STATES:
        state = next_state(row.state, Cause.RESUME)
        return Ok(row if state is row.state else tables.update_sandbox(row, state=state))
    if row is not None and row.state is SandboxState.SAVED:
        return _start(tables, row, command.kept)
    if row is not None and has_saved_memory(row):
        # The sandbox is already about to resume.
        return Ok(row)
    return _set_desired(tables, command, Cause.RESUME, DesiredState.RUNNING, "resumed")


def _set_desired(
    tables: Tables,
    command: PauseSandbox | ResumeSandbox | StartSandbox,
    cause: Cause,
    desired: DesiredState,
    action: str,
) -> Ok | Refused:
    row = tables.sandbox(command.sandbox, command.project)
    if row is None or row.state is SandboxState.DELETED:
        return not_found(command.sandbox)
    state = next_state(row.state, cause)
    if state is None:
        return wrong_state(row, action)
    changes: dict[str, object] = {**_cleared_pause_failure(row)}
    has_pause = row.state is SandboxState.PAUSED or row.desired is DesiredState.PAUSED
    if cause is Cause.RESUME and has_pause and tables.command_version >= WAKES_VERSION:
        changes["resume_count"] = row.resume_count + 1
    elif row.desired is desired:
        return Ok(row)
    elif row.reason == IDLE_TIMEOUT:  # it is now paused on request
        changes |= {"reason": "", "message": ""}
    return Ok(tables.update_sandbox(row, state=state, desired=desired, **changes))


def _cleared_pause_failure(row: SandboxRow) -> dict[str, str]:
    """Return the changes that clear the message of an earlier failed pause, resume or read."""
    has_failure = row.reason in PAUSE_FAILURES or row.reason == DATA_UNAVAILABLE
    return {"reason": "", "message": ""} if has_failure else {}


def create_all(tables: Tables, creates: Sequence[CreateSandbox]) -> list[Ok | Refused]:
    """Add PENDING sandboxes: all, or none. If one is refused, only that refusal is returned."""
    rows: list[SandboxRow] = []
    volume_count = len(tables.volumes)
    for each in creates:
        result = create(tables, each)
        if isinstance(result, Refused):
            message = "another sandbox of its gang could not be created"
            for row in rows:
                remove(tables, row, 0, "GANG_REFUSED", message)
            # The volumes that these sandboxes have created are the newest ones.
            while len(tables.volumes) > volume_count:
                tables.drop_volume(next(reversed(tables.volumes.values())))
            return [result]
        rows.append(result.sandbox)
    return [Ok(row) for row in rows]


def expire(tables: Tables, command: ExpireSandboxes) -> Applied:
    """Delete sandboxes whose TTL has expired."""
    for key in command.sandbox_ids:
        row = tables.sandboxes.get(key)
        if row is None or not 0 < row.expire_ms <= tables.now_ms:
            continue
        if row.state in (SandboxState.DELETING, SandboxState.DELETED):
            continue
        remove(tables, row, GRACE_MS_DEFAULT, TTL_EXPIRED, "its time to live has expired")
    return Applied()


def remove(tables: Tables, row: SandboxRow, grace_ms: int, reason: str, message: str) -> SandboxRow:
    """Delete a sandbox that is not DELETED yet: by its node if it is placed, else immediately."""
    if is_placed(row):
        if row.state is SandboxState.DELETING:
            # A repeated delete can only shorten the grace period.
            return (
                row if grace_ms >= row.grace_ms else tables.update_sandbox(row, grace_ms=grace_ms)
            )
        return tables.update_sandbox(
            row,
            state=_require_next_state(row, Cause.DELETE),
            desired=DesiredState.DELETED,
            grace_ms=grace_ms,
            reason=reason,
            message=message,
        )
    return tables.update_sandbox(
        row,
        state=_require_next_state(row, Cause.REMOVE),
        desired=DesiredState.DELETED,
        reason=reason,
        message=message if reason else "",
        end_ms=tables.now_ms,
        placement=(),
        detached=None,
    )


def _require_next_state(row: SandboxRow, cause: Cause) -> SandboxState:
    """Return the next state of a transition that must exist, because any sandbox can be deleted."""
    state = next_state(row.state, cause)
    if state is None:
        raise ValueError(
            f"sandbox {row.id} is {row.state.name}, which has no transition for {cause.name}"
        )
    return state


def not_found(reference: str) -> Refused:
    """Return the refusal for a sandbox that does not exist."""
    return Refused(
        RefusalKind.NOT_FOUND, f"no sandbox {reference!r}", "sandbox", resource="sandbox"
    )


def wrong_state(row: SandboxRow, what: str) -> Refused:
    """Return the refusal for a sandbox that cannot be `what`, such as "paused", in its state."""
    return Refused(
        RefusalKind.WRONG_STATE,
        f"sandbox {row.name!r} is {row.state.public.name} and cannot be {what}",
        "sandbox",
    )
