"""Applies the commands of the catalogue to the tables.

Messages written here are part of the replicated state; see `machine` before you change one.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from prism_contract.image_names import SNAPSHOT, without_owner
from prism_control.state.catalogue import PutSaved, RemoveSaved, SetContentDigest
from prism_control.state.results import Applied, RefusalKind, Refused
from prism_control.state.stored import BeginUpload, FinishUpload, ForgetFolders, ReleaseCopies
from prism_control.state.tables import Tables


def put(tables: Tables, command: PutSaved) -> Applied | Refused:
    """Add a row, or give the name of an image to another one."""
    row = command.row
    known = tables.catalogue.rows.get(row.reference)
    name = without_owner(row.reference).removeprefix(SNAPSHOT)
    if known is not None and row.origin and not known.origin:
        return Refused(RefusalKind.ALREADY_EXISTS, f"this region has its own {name}", "name")
    if known is not None and row.is_snapshot and known.id != row.id and not row.origin:
        return snapshot_exists(name)
    if not tables.catalogue.has_room(row):
        text = "the cluster cannot record more images and snapshots: remove some"
        return Refused(RefusalKind.QUOTA_EXCEEDED, text)
    _update_nodes(tables, tables.catalogue.put(row))
    return Applied()


def remove(tables: Tables, command: RemoveSaved) -> Applied:
    """Remove a row, unless its name belongs to something else by now."""
    row = tables.catalogue.rows.get(command.reference)
    if row is not None and row.id == command.id:
        _update_nodes(tables, tables.catalogue.remove(row, discards=command.discards))
    return Applied()


def set_content_digest(tables: Tables, command: SetContentDigest) -> Applied:
    """Give a snapshot its digest. It never changes afterwards."""
    row = tables.catalogue.rows.get(command.reference)
    if row is not None and row.id == command.id and not row.content_digest:
        tables.catalogue.set_content_digest(row, command.content_digest)
    return Applied()


def begin_upload(tables: Tables, command: BeginUpload) -> Applied | Refused:
    """Reserve a folder of the object store for a row."""
    row = tables.catalogue.rows.get(command.folder.reference)
    if row is None or row.id != command.id:
        return Refused(RefusalKind.NOT_FOUND, "it was removed or replaced")
    if not tables.catalogue.stored.begin(command.folder):
        return Refused(RefusalKind.WRONG_STATE, "too many folders wait for their removal")
    return Applied()


def finish_upload(tables: Tables, command: FinishUpload) -> Applied | Refused:
    """Record that the object store has a copy."""
    if not tables.catalogue.stored.finish(command.copy):
        return Refused(RefusalKind.WRONG_STATE, "it, or something that it needs, was removed")
    return Applied()


def release_copies(tables: Tables, command: ReleaseCopies) -> Applied:
    """Let the folders of retired copies go."""
    tables.catalogue.stored.release(command.names)
    return Applied()


def forget_folders(tables: Tables, command: ForgetFolders) -> Applied:
    """Forget garbage that the object store no longer has."""
    tables.catalogue.stored.forget(command.names)
    return Applied()


def remove_owner(tables: Tables, owner: str) -> None:
    """Remove all rows of a project that is deleted."""
    for reference, key in sorted((r.reference, r.id) for r in tables.catalogue.of_owner(owner)):
        remove(tables, RemoveSaved(reference, key))


def snapshot_exists(name: str) -> Refused:
    """Return the refusal of a snapshot whose name is taken."""
    return Refused(
        RefusalKind.ALREADY_EXISTS,
        f"name: there is a snapshot {name!r} already: choose another name, or remove it with "
        f"`prismctl snapshot rm {name}`",
        "name",
    )


def _update_nodes(tables: Tables, node_ids: Iterable[str]) -> None:
    for node_id in node_ids:
        node, outdated = tables.nodes[node_id], tables.catalogue.outdated(node_id)
        if outdated != node.outdated:
            tables.put_node(replace(node, outdated=outdated))
