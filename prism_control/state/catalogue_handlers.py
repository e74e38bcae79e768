"""Applies the commands of the catalogue to the tables.

Messages written here are part of the replicated state; see `machine` before you change one.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from prism_contract.image_names import SHARED, project_of_owner, short_name
from prism_control.state import archive_handlers
from prism_control.state.history_handlers import is_in_history
from prism_control.state.logs import STORE
from prism_control.state.model import is_pending_or_starting
from prism_control.state.objects import (
    BeginSave,
    EndLeases,
    FinishSave,
    Kind,
    PinMounts,
    RemoveNames,
    SavedRow,
)
from prism_control.state.results import Applied, Leased, RefusalKind, Refused, Result
from prism_control.state.specs import mounted_by
from prism_control.state.stored import BeginUpload, FinishUpload, ForgetFolders, Hold, HoldFolders
from prism_control.state.tables import Tables


def begin_save(tables: Tables, command: BeginSave) -> Leased:
    """Take a lease."""
    sandbox = tables.sandboxes.get(command.sandbox_id)
    pin = "" if sandbox is None else sandbox.pin
    lease = tables.catalogue.begin_lease(command.series, command.holder, pin, command.salt)
    if sandbox is not None and sandbox.spec.image_mounts:
        tables.catalogue.keep_mounted(lease, mounted_by(sandbox.spec))
    return Leased(lease.id)


def finish_save(tables: Tables, command: FinishSave, use: Callable[[], Result] = Applied) -> Result:
    """Add objects. `use` runs before the lease ends, so it can pin them; its result is returned."""
    catalogue = tables.catalogue
    base = command.base
    if (refused := _check_save(tables, command)) is not None:
        catalogue.end_lease(command.lease)
        return refused
    if base is not None:
        base = catalogue.find_base(base, catalogue.leases[command.lease].pin) or base
        if base.reference not in catalogue.rows:
            catalogue.add(base)
    mounted = catalogue.leases[command.lease].mounted
    for row in command.rows:
        known = catalogue.named(row.name)
        if known is None or known.reference != row.previous:
            added = replace(row, mounted=mounted) if mounted and row.is_snapshot else row
            catalogue.add(added if base is None else replace(added, parent=base.reference))
    result = use()
    catalogue.end_lease(command.lease, command.rows)
    return result


def _check_save(tables: Tables, command: FinishSave) -> Refused | None:
    if command.lease not in tables.catalogue.leases:
        return Refused(RefusalKind.WRONG_STATE, "the leader changed during the save: try again")
    size_bytes = sum(row.row_bytes for row in (*command.rows, command.base) if row is not None)
    for old in filter(None, map(tables.catalogue.named, {row.name for row in command.rows})):
        if not (tables.catalogue.is_pinned(old) or any(tables.catalogue.children(old))):
            # The old object is removed when it loses its name.
            size_bytes -= old.row_bytes
    for row in command.rows:
        project = project_of_owner(row.owner)
        known = tables.catalogue.named(row.name)
        if row.owner not in (SHARED, tables.image_owner(project)):
            text = f"project: {project!r} was removed meanwhile"
            return Refused(RefusalKind.NOT_FOUND, text, "project")
        if row.kind is Kind.STEP and not is_in_history(tables, row):
            return Refused(RefusalKind.NOT_FOUND, "the step is not in the history any more")
        if row.base and row.base not in tables.catalogue.rows:
            return Refused(RefusalKind.WRONG_STATE, "the snapshot below it has expired: try again")
        # The snapshot of a step can be made again.
        if not row.origin and row.kind is not Kind.STEP and _may_be_gone(tables, row):
            text = (
                f"the node that has {row.plain_name} is drained or removed: save it on another node"
            )
            return Refused(RefusalKind.WRONG_STATE, text)
        if row.parent and row.parent not in tables.catalogue.rows:
            return Refused(RefusalKind.NOT_FOUND, "its base image was removed during the save")
        if known is not None and row.origin and not known.origin:
            text = f"the name {row.plain_name} is already used in this region"
            return Refused(RefusalKind.ALREADY_EXISTS, text, "name")
        if known is not None and row.is_snapshot:
            return snapshot_exists(row.plain_name)
        if not (command.is_recovery or tables.catalogue.has_room(row.owner, size_bytes)):
            text = "the cluster cannot record more images and snapshots: remove some"
            return Refused(RefusalKind.QUOTA_EXCEEDED, text)
    return None


def _may_be_gone(tables: Tables, row: SavedRow) -> bool:
    """Return whether an operator may have been told that the node of a new object is empty."""
    if (node := tables.nodes.get(row.node_id)) is None:
        return bool(row.node_id)
    # A node reports the HTTP responses that it has not saved in a recording yet.
    is_known = row.kind is Kind.RECORDING or tables.placed.by_node.get(node.id)
    return bool(node.drain_ms) and not is_known


def end_leases(tables: Tables, command: EndLeases) -> Applied:
    """Abort saves by ending their leases."""
    for lease in command.leases:
        tables.catalogue.end_lease(lease)
    return Applied()


def remove_names(tables: Tables, command: RemoveNames) -> Applied | Refused:
    """Remove names, unless they point to other objects by now."""
    if not sum(map(tables.catalogue.remove_name, command.references)):
        return Refused(RefusalKind.NOT_FOUND, "it was removed or replaced meanwhile")
    return Applied()


def pin_mounts(tables: Tables, command: PinMounts) -> Result:
    """Pin objects for the mounts of some sandboxes that are not resolved yet."""
    added = "" if command.save is None else command.save.rows[0].reference

    def pin() -> Applied:
        for row in filter(None, map(tables.sandboxes.get, command.sandbox_ids)):
            mounts = tuple(
                replace(each, digest=command.digest, pin=added)
                if not each.pin
                and short_name(each.image) == command.name
                and each.digest in ("", command.digest)
                else each
                for each in row.spec.image_mounts
            )
            spec = tables.with_mounted_objects(replace(row.spec, image_mounts=mounts))
            if is_pending_or_starting(row) and mounted_by(spec) != mounted_by(row.spec):
                tables.update_sandbox(row, spec=tables.intern(spec))
        return Applied()

    return pin() if command.save is None else finish_save(tables, command.save, pin)


def begin_upload(tables: Tables, command: BeginUpload) -> Applied | Refused:
    """Reserve a folder of the object store for a row."""
    if command.folder.reference not in tables.catalogue.rows:
        return Refused(RefusalKind.NOT_FOUND, "it was removed or replaced")
    if not tables.catalogue.stored.begin(command.folder):
        return Refused(RefusalKind.WRONG_STATE, "too many object store folders await deletion")
    return Applied()


def finish_upload(tables: Tables, command: FinishUpload) -> Applied | Refused:
    """Record that the object store has a copy."""
    if not tables.catalogue.stored.finish(command.copy):
        return Refused(RefusalKind.WRONG_STATE, "the object or one of its dependencies was removed")
    return Applied()


def forget_folders(tables: Tables, command: ForgetFolders) -> Applied:
    """Forget garbage folders that were deleted from the object store."""
    tables.catalogue.stored.forget(command.names)
    return Applied()


def hold_folders(tables: Tables, command: HoldFolders) -> Applied:
    """Keep what the object store has of objects and logs, for a backup of this state."""
    histories = tables.histories
    until_ms = tables.now_ms + command.duration_ms
    logs = []
    for log in histories.logs.rows.values():
        if any(it.startswith(STORE) for it in log.places):
            # Its histories expire in a restored cluster too.
            expires = log.is_in_use and log.expire_ms and not histories.has_rows_in(log)
            logs.append(Hold(log.id, min(until_ms, log.expire_ms) if expires else until_ms))
    tables.catalogue.stored.hold(logs, tables.now_ms, until_ms)
    return Applied()


def remove_owner(tables: Tables, owner: str) -> None:
    """Remove all names and histories of a project that is deleted."""
    for row in list(tables.catalogue.of_owner(owner)):
        tables.catalogue.remove_name(row.reference)
    archive_handlers.remove_owner(tables, owner)


def snapshot_exists(name: str) -> Refused:
    """Return the refusal of a snapshot whose name is taken."""
    return Refused(
        RefusalKind.ALREADY_EXISTS,
        f"name: there is already a snapshot {name!r}: choose another name, or remove it with "
        f"`prismctl snapshot rm {name}`",
        "name",
    )
