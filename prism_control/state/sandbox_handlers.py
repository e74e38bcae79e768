"""Applies the commands of users to the tables, and returns their results.

Messages written here are part of the replicated state; see `machine` before you change one.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from prism_contract.limits import GRACE_S_DEFAULT, LABELS_MAX, MIB
from prism_control.state.commands import (
    CreateSandbox,
    DeleteSandbox,
    ExpireSandboxes,
    PauseSandbox,
    RestoreSandbox,
    ResumeSandbox,
    StartSandbox,
    StopSandbox,
    UpdateSandbox,
)
from prism_control.state.model import (
    DATA_UNAVAILABLE,
    HOLDS_ALL_RESOURCES,
    NO_RESOURCES,
    PAUSE_FAILURES,
    DesiredState,
    KeptRoom,
    NodeRow,
    ResourceAmounts,
    Restore,
    SandboxRow,
    SandboxState,
    Spec,
    has_saved_memory,
    is_placed,
    is_restoring,
    is_saving,
    is_waiting,
    needed_resources,
    new_sandbox,
    pairs,
    will_return,
)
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
from prism_control.state.saving_handlers import about_to_run, begin_save, rests
from prism_control.state.secret_handlers import check as check_secrets
from prism_control.state.sizes import ROW_BYTES, spec_bytes
from prism_control.state.tables import Tables
from prism_control.state.transitions import Cause, next_state
from prism_control.state.volume_handlers import check_start, resolve

TTL_EXPIRED: Final = "TTL_EXPIRED"
GRACE_MS_DEFAULT: Final = int(GRACE_S_DEFAULT * 1000)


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
        )
    if command.sandbox_id in tables.sandboxes:
        return Refused(
            RefusalKind.ALREADY_EXISTS, f"the id {command.sandbox_id!r} is taken", "sandbox_id"
        )
    if index.isolation and (refused := check_isolation(tables, project, command.spec)):
        return refused
    spec = tables.with_image_object(command.spec)
    if index.quota is not NO_QUOTA:
        refused = check_quota(index.quota, tables.used_everywhere(project), project, spec, None)
        if refused is not None:
            return refused
    if (refused := check_row_bytes(tables, project, ROW_BYTES + spec_bytes(spec))) is not None:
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


def delete(tables: Tables, command: DeleteSandbox) -> Ok | Refused:
    """Delete a sandbox; immediately if it is not placed on a node."""
    row = tables.sandbox(command.sandbox, command.project)
    if row is None or row.state is SandboxState.DELETED:
        return _not_found(command.sandbox)
    grace_ms = 0 if command.force else command.grace_ms
    # Of a sandbox that has not ended for good, the reason is the request.
    is_over = _cleared_pause_failure(row) or will_return(row) or is_waiting(row) or is_saving(row)
    reason, message = ("", "") if is_over else (row.reason, row.message)
    return Ok(remove(tables, row, grace_ms, reason, message))


def stop(tables: Tables, command: StopSandbox) -> Ok | Refused:
    """Request that the processes of a sandbox are stopped."""
    row = tables.sandbox(command.sandbox, command.project)
    if row is None or row.state is SandboxState.DELETED:
        return _not_found(command.sandbox)
    state = next_state(row.state, Cause.STOP)
    if state is None:
        return _wrong_state(row, "stopped")
    if is_restoring(row) or not is_placed(row):
        text = f"sandbox {row.name!r} has lost its node: resume it, and stop it when it runs"
        return Refused(RefusalKind.WRONG_STATE, text, "sandbox")
    if (refused := _check_counted(tables, row, is_saved=False)) is not None:
        return refused
    # It does not start again by itself, and its saved programs are dropped.
    if will_return(row) or row.state is SandboxState.QUEUED or row.desired is DesiredState.SAVED:
        fresh = tables.update_sandbox(
            row,
            state=state,
            desired=DesiredState.STOPPED,
            grace_ms=min(row.grace_ms, command.grace_ms) if row.reason else command.grace_ms,
            reason="",
            message="",
            displaced_by="",
            saved=None,
        )
        return Ok(fresh)
    if state is row.state:
        return Ok(row)
    return Ok(
        tables.update_sandbox(
            row,
            state=state,
            desired=DesiredState.STOPPED,
            grace_ms=command.grace_ms,
            **_cleared_pause_failure(row),
        )
    )


def start(tables: Tables, command: StartSandbox) -> Ok | Refused:
    """Request that a STOPPED or SAVED sandbox is started again."""
    row = tables.sandbox(command.sandbox, command.project)
    if row is None or row.state is SandboxState.DELETED:
        return _not_found(command.sandbox)
    return _start(tables, row, command.kept)


def _start(tables: Tables, row: SandboxRow, kept: KeptRoom | None) -> Ok | Refused:
    state = next_state(row.state, Cause.START)
    if state is None:
        return _wrong_state(row, "started")
    if state is row.state:  # it is QUEUED
        return Ok(row)
    # It was created before this region has learned of the project's isolation.
    if (refused := check_isolation(tables, row.project, row.spec)) is not None:
        return refused
    if (refused := _check_counted(tables, row, is_saved=False)) is not None:
        return refused
    if not is_placed(row):  # only its copy is left
        pending, running = SandboxState.PENDING, DesiredState.RUNNING
        return Ok(tables.update_sandbox(row, state=pending, desired=running, message="", end_ms=0))
    if row.spec.volumes:
        refused = check_start(tables, row)
        if refused is not None:
            return refused
    # On a node that is drained, it would be deleted as soon as it runs.
    is_drained = tables.nodes[row.node_id].drain_ms > 0
    if is_drained or not can_start_again(tables, row, kept):
        text = f"waits until its node {row.node_name!r} has room"
        if is_drained:
            text = f"waits until it has left its node {row.node_name!r}, which is drained"
        elif row.saved is not None:
            text = "waits until a node has room"
        queued = tables.update_sandbox(
            row, state=SandboxState.QUEUED, reason="", message=text, wakes=True
        )
        return Ok(queued)
    return Ok(
        tables.update_sandbox(
            row,
            state=state,
            desired=DesiredState.RUNNING,
            start_count=row.start_count + 1,
            reason="",
            message="",
            end_ms=0,
            saved=about_to_run(row),
        )
    )


def restore(tables: Tables, command: RestoreSandbox) -> Ok | Refused:
    """Request that a sandbox starts again with the files of a snapshot; see `restores`."""
    row = tables.sandbox(command.sandbox, command.project)
    if row is None or row.state is SandboxState.DELETED:
        return _not_found(command.sandbox)
    state = next_state(row.state, Cause.RESTORE)
    if state is None or not is_placed(row):
        return _wrong_state(row, "restored")
    saved = tables.catalogue.rows.get(command.pin)
    if saved is None or not saved.is_named or saved.owner != tables.image_owner(row.project):
        return Refused(RefusalKind.NOT_FOUND, "the snapshot was removed meanwhile", "snapshot")
    if not HOLDS_ALL_RESOURCES[row.state] and (refused := _check_now(tables, row, command.kept)):
        return refused
    return Ok(
        tables.update_sandbox(
            row,
            state=state,
            desired=DesiredState.RUNNING,
            start_count=row.start_count + 1,
            reason="",
            message=f"it is being restored from the snapshot {saved.plain_name}",
            end_ms=0,
            saved=None,
            restore=Restore(tables.revision + 1, saved.reference, saved.name),
        )
    )


def _check_now(tables: Tables, row: SandboxRow, kept: KeptRoom | None) -> Refused | None:
    """Return why a sandbox without processes cannot start at once. A restore is never queued."""
    spec = row.spec
    refused = (
        check_isolation(tables, row.project, spec)
        or _check_counted(tables, row, is_saved=False)
        or (check_start(tables, row) if spec.volumes else None)
    )
    if refused is not None:
        return refused
    is_drained = tables.nodes[row.node_id].drain_ms > 0
    if not is_drained and can_start_again(tables, row, kept):
        return None
    why = "is drained" if is_drained else "has no room"
    text = (
        f"sandbox {row.name!r} cannot start now, because its node {row.node_name!r} {why}: "
        "start it, which waits for a place, and restore it when it runs"
    )
    return Refused(RefusalKind.NO_CAPACITY, text)


def _check_counted(tables: Tables, row: SandboxRow, *, is_saved: bool) -> Refused | None:
    """Return why the quota does not allow a sandbox to become SAVED, or to leave that state."""
    was_saved, quota = row.state is SandboxState.SAVED, tables.project_indexes[row.project].quota
    if was_saved == is_saved or quota is NO_QUOTA:
        return None
    more = counted(row.spec, is_saved=is_saved).plus(counted(row.spec, is_saved=was_saved), -1)
    return check_more(quota, tables.used_everywhere(row.project), row.project, more)


def can_start_again(tables: Tables, row: SandboxRow, kept: KeptRoom | None = None) -> bool:
    """Return whether the node of a sandbox without processes has room for them."""
    node = tables.nodes.get(row.node_id)
    need = replace(needed_resources(row.spec), disk_bytes=0)  # it holds its disk already
    if node is None or not has_room(tables, node, need):
        return False
    return minus(need, tables.placed.free(node, kept)) == NO_RESOURCES


def has_room(tables: Tables, node: NodeRow, need: ResourceAmounts) -> bool:
    """Return whether a node has room for one more sandbox."""
    held, capacity = tables.placed.allocated(node.id), node.capacity
    in_use, offered = dict(held.devices), dict(capacity.devices)
    return (
        held.cpu_millicores + need.cpu_millicores <= capacity.cpu_millicores
        and held.memory_bytes + need.memory_bytes <= capacity.memory_bytes
        and (not need.disk_bytes or held.disk_bytes + need.disk_bytes <= capacity.disk_bytes)
        and held.slots < capacity.slots
        and all(in_use.get(kind, 0) + n <= offered.get(kind, 0) for kind, n in need.devices)
    )


def update(tables: Tables, command: UpdateSandbox) -> Ok | Refused:
    """Change the labels, deadline, limits or network rules of a sandbox."""
    row = tables.sandbox(command.sandbox, command.project)
    if row is None or row.state is SandboxState.DELETED:
        return _not_found(command.sandbox)
    if row.state is SandboxState.DELETING:
        return _wrong_state(row, "changed")
    labels = dict(row.spec.labels)
    labels.update(command.labels)
    kept = pairs({key: value for key, value in labels.items() if value})
    if len(kept) > LABELS_MAX:
        return Refused(
            RefusalKind.INVALID,
            f"labels: sandbox {row.name!r} would have {len(kept)}; at most {LABELS_MAX}",
            "labels",
        )
    expire_ms = tables.now_ms + command.ttl_ms if command.ttl_ms else row.expire_ms
    spec = replace(row.spec, labels=kept)
    if command.has_limits:
        spec = resized(spec, command)
        index = tables.project_indexes[row.project]
        refused = (
            _reservation_refusal(row, spec)
            or _limits_refusal(tables, row, spec, command.kept)
            or check_quota(
                index.quota, tables.used_everywhere(row.project), row.project, spec, row.spec
            )
        )
        if refused is not None:
            return refused
    if command.egress is not None:
        if row.spec.egress is None:
            text = "was created without access to other machines, and cannot get it later"
            return Refused(RefusalKind.WRONG_STATE, f"sandbox {row.name!r} {text}", "network")
        spec = replace(spec, egress=command.egress)
    if spec == row.spec and expire_ms == row.expire_ms:
        return Ok(row)
    refused = check_row_bytes(tables, row.project, spec_bytes(spec) - spec_bytes(row.spec))
    return refused or Ok(tables.update_sandbox(row, spec=tables.intern(spec), expire_ms=expire_ms))


def resized(spec: Spec, command: UpdateSandbox) -> Spec:
    """Return a spec with the limits of an update."""
    return replace(
        spec,
        cpu_millicores=command.cpu_millicores or spec.cpu_millicores,
        memory_bytes=command.memory_bytes or spec.memory_bytes,
        # A disk cannot shrink. Quotas and moves rely on a limit that is not below its size.
        disk_bytes=max(command.disk_bytes, spec.disk_bytes),
        processes_max=command.processes_max or spec.processes_max,
        reserved_cpu_millicores=command.reserved_cpu_millicores
        or _at_most(spec.reserved_cpu_millicores, command.cpu_millicores),
        reserved_memory_bytes=command.reserved_memory_bytes
        or _at_most(spec.reserved_memory_bytes, command.memory_bytes),
    )


def _at_most(reserved: int | None, new_limit: int) -> int | None:
    return min(reserved, new_limit) if reserved is not None and new_limit else reserved


def _reservation_refusal(row: SandboxRow, spec: Spec) -> Refused | None:
    """Return the refusal if `spec` reserves more than its limits allow to use; otherwise None."""
    for what, field, reserved, limit in (
        ("CPU", "reserved_cpu_millicores", spec.reserved_cpu_millicores, spec.cpu_millicores),
        ("memory", "reserved_memory_bytes", spec.reserved_memory_bytes, spec.memory_bytes),
    ):
        if reserved is not None and reserved > limit:
            return Refused(
                RefusalKind.INVALID,
                f"limits.{field}: sandbox {row.name!r} cannot reserve {_amount(what, reserved)} "
                f"with a {what} limit of {_amount(what, limit)}: raise the limit too",
                f"limits.{field}",
            )
    return None


def _limits_refusal(
    tables: Tables, row: SandboxRow, spec: Spec, kept: KeptRoom | None
) -> Refused | None:
    """Return why a sandbox cannot get the limits of `spec`; None if it can.

    The limits of a sandbox that waits for a place cannot change, because the scheduler may be
    placing it.
    """
    node = tables.nodes.get(row.node_id)
    may_change = HOLDS_ALL_RESOURCES[row.state] or row.state is SandboxState.STOPPED
    if not may_change or node is None or row.saved is not None or is_saving(row):
        return _wrong_state(row, "given other limits")
    # Only limits that increase count: the node may have returned with less than is allocated.
    more = minus(needed_resources(spec), needed_resources(row.spec))
    unused, free = tables.placed.free(node), tables.placed.free(node, kept)
    if row.state is SandboxState.STOPPED:  # it takes the rest when it starts
        free = replace(unused, disk_bytes=free.disk_bytes)
    for what, added, left, with_kept in (
        ("CPU", more.cpu_millicores, free.cpu_millicores, unused.cpu_millicores),
        ("memory", more.memory_bytes, free.memory_bytes, unused.memory_bytes),
        ("disk", more.disk_bytes, free.disk_bytes, unused.disk_bytes),
    ):
        if added > left:
            text = f"{_amount(what, added)} more of {what}: {_amount(what, left)} is free"
            if added <= with_kept:
                text += ", and the rest is kept for other sandboxes: try again in a few minutes"
            return Refused(RefusalKind.NO_CAPACITY, f"node {node.name!r} has no room for {text}")
    return None


def _amount(what: str, value: int) -> str:
    return f"{value}m" if what == "CPU" else f"{value // MIB} MiB"


def pause(tables: Tables, command: PauseSandbox) -> Ok | Refused:
    """Request that the processes of a sandbox are frozen or saved. The node reports the result."""
    row = tables.sandbox(command.sandbox, command.project)
    if row is not None and (command.to_disk or row.state is SandboxState.SAVED):
        return _pause_to_disk(tables, row)
    return _set_desired(tables, command, Cause.PAUSE, DesiredState.PAUSED, "paused")


def _pause_to_disk(tables: Tables, row: SandboxRow) -> Ok | Refused:
    if row.state is SandboxState.DELETED:
        return _not_found(row.id)
    if row.state is SandboxState.SAVED:
        return Ok(row)
    if not (next_state(row.state, Cause.SAVE) or is_saving(row) or rests(row)):
        return _wrong_state(row, "paused")
    if not row.memory_format:
        text = (
            f"the programs of sandbox {row.name!r} cannot be saved: that needs the runtime vm, no "
            "volumes, and an --image other than the default, host. Pause it without --to-disk, or "
            "stop it"
        )
        return Refused(RefusalKind.WRONG_STATE, text, "to_disk")
    if (refused := _check_counted(tables, row, is_saved=True)) is not None:
        return refused
    if is_saving(row):
        return Ok(tables.update_sandbox(row, wakes=False) if row.wakes else row)
    if rests(row):  # it stops waiting for a place
        cleared = dict.fromkeys(("reason", "message", "displaced_by", "claimed_node_id"), "")
        saved = SandboxState.SAVED
        return Ok(tables.update_sandbox(row, state=saved, wakes=False, placement=(), **cleared))
    return Ok(
        begin_save(tables, row, wakes=False, reason="", message="its programs are being saved")
    )


def resume(tables: Tables, command: ResumeSandbox) -> Ok | Refused:
    """Request that the frozen or saved processes of a sandbox go on."""
    row = tables.sandbox(command.sandbox, command.project)
    if row is not None and is_saving(row):
        return Ok(row if row.wakes else tables.update_sandbox(row, wakes=True))
    if row is not None and row.state is SandboxState.SAVED:
        return _start(tables, row, command.kept)
    if row is not None and has_saved_memory(row):  # it is about to go on
        return Ok(row)
    return _set_desired(tables, command, Cause.RESUME, DesiredState.RUNNING, "resumed")


def _set_desired(
    tables: Tables,
    command: PauseSandbox | ResumeSandbox,
    cause: Cause,
    desired: DesiredState,
    what: str,
) -> Ok | Refused:
    row = tables.sandbox(command.sandbox, command.project)
    if row is None or row.state is SandboxState.DELETED:
        return _not_found(command.sandbox)
    state = next_state(row.state, cause)
    if state is None:
        return _wrong_state(row, what)
    if row.desired is desired:
        return Ok(row)
    return Ok(
        tables.update_sandbox(row, state=state, desired=desired, **_cleared_pause_failure(row))
    )


def _cleared_pause_failure(row: SandboxRow) -> dict[str, str]:
    """Return the changes that clear the message of an earlier failed pause, resume or read."""
    is_over = row.reason in PAUSE_FAILURES or row.reason == DATA_UNAVAILABLE
    return {"reason": "", "message": ""} if is_over else {}


def create_all(tables: Tables, creates: Sequence[CreateSandbox]) -> list[Ok | Refused]:
    """Add PENDING sandboxes: all, or none. Then the only result is the refusal."""
    rows: list[SandboxRow] = []
    for each in creates:
        result = create(tables, each)
        if isinstance(result, Refused):
            message = "another sandbox of its gang could not be created"
            for row in rows:
                remove(tables, row, 0, "GANG_REFUSED", message)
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
        remove(tables, row, GRACE_MS_DEFAULT, TTL_EXPIRED, "its time to live is over")
    return Applied()


def remove(tables: Tables, row: SandboxRow, grace_ms: int, reason: str, message: str) -> SandboxRow:
    """Delete a sandbox that is not DELETED yet: by its node if it is placed, else immediately."""
    if is_placed(row):
        if row.state is SandboxState.DELETING:  # only a shorter grace period changes anything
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
    )


def _require_next_state(row: SandboxRow, cause: Cause) -> SandboxState:
    """Return the next state of a transition that must exist, because any sandbox can be deleted."""
    state = next_state(row.state, cause)
    if state is None:
        raise ValueError(
            f"sandbox {row.id} is {row.state.name}, which has no transition for {cause.name}"
        )
    return state


def _not_found(reference: str) -> Refused:
    return Refused(RefusalKind.NOT_FOUND, f"no sandbox {reference!r}", "sandbox")


def _wrong_state(row: SandboxRow, what: str) -> Refused:
    return Refused(
        RefusalKind.WRONG_STATE,
        f"sandbox {row.name!r} is {row.state.name} and cannot be {what}",
        "sandbox",
    )
