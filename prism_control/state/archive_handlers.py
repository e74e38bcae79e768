"""Applies the commands that annotate, archive and remove histories (docs/adr/0230).

Messages written here are part of the replicated state; see `machine` before you change one.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from prism_contract.image_names import project_of_owner
from prism_contract.limits import KIB
from prism_control.state.archive import PartRow
from prism_control.state.archive_commands import (
    AddPart,
    AnnotateHistory,
    Archived,
    BeginDraft,
    ExpireArchive,
    RemoveHistories,
    ReplaceLog,
    SealDraft,
)
from prism_control.state.history_handlers import remove_step_names
from prism_control.state.logs import LogRow, Phase, first_replica
from prism_control.state.results import Applied, RefusalKind, Refused
from prism_control.state.tables import Tables
from prism_daemon_base.bitmaps import with_bit

#: A history can have this many scores, and as many texts.
ANNOTATIONS_MAX: Final = 64
#: Total size of the scores and texts of one history. They are a part of the replicated state.
_ANNOTATION_BYTES_MAX: Final = 16 * KIB
_MOVED: Final = Refused(RefusalKind.NOT_FOUND, "the history was archived or removed meanwhile")
_LOG_CHANGED: Final = Refused(RefusalKind.WRONG_STATE, "the log has changed meanwhile")


def annotate(tables: Tables, command: AnnotateHistory) -> Applied | Refused:
    """Change scores and metadata. An archived history gets a row again."""
    histories = tables.histories
    archived = command.archived
    if (row := histories.rows.get(command.sandbox_id)) is not None:
        archived = None
    elif archived is not None and _counts(tables, archived):
        row = archived.row
    if row is None or 0 < row.expire_ms <= tables.now_ms:
        return _MOVED
    scores = {key: it for key, it in row.scores if f"scores.{key}" not in command.remove}
    metadata = {key: it for key, it in row.metadata if f"metadata.{key}" not in command.remove}
    scores.update(command.scores)
    metadata.update(command.metadata)
    new = replace(
        row, scores=tuple(sorted(scores.items())), metadata=tuple(sorted(metadata.items()))
    )
    if new == row:
        return Applied()
    too_many = max(len(scores), len(metadata)) > ANNOTATIONS_MAX
    if too_many or new.annotation_bytes > _ANNOTATION_BYTES_MAX:
        text = "a history can have 64 scores and 64 texts, with 16 KiB in all: remove some"
        return Refused(RefusalKind.INVALID, text, "metadata")
    if not histories.has_room_for_annotations(row.owner, tables.command_version):
        text = "too many histories wait for the archive: see `prismctl info`, and try again"
        return Refused(RefusalKind.QUOTA_EXCEEDED, text)
    # The old version stays in its part, so endless changes would fill the disks.
    project = tables.projects.get(project_of_owner(row.owner))
    quota_bytes = project.quota.snapshot_bytes if project and archived else 0
    if 0 < 2 * quota_bytes < histories.logs.complete_bytes[row.owner]:
        text = "the histories have twice the project's --snapshot-size: remove some, or raise it"
        return Refused(RefusalKind.QUOTA_EXCEEDED, text)
    histories.put(replace(new, version=row.version + 1), tables.now_ms)
    if archived is not None:
        _take_out(tables, archived)
    return Applied()


def remove(tables: Tables, command: RemoveHistories) -> Applied | Refused:
    """Remove histories, and the names of the snapshots of their steps."""
    histories = tables.histories
    found = map(histories.rows.get, dict.fromkeys(command.sandbox_ids))
    rows = [row for row in found if row is not None and row.expire_ms]
    histories.remove(rows, tables.now_ms)
    for each in command.archived:
        if _counts(tables, each):
            _take_out(tables, each)
            histories.remove_streams(each.row.streams, tables.now_ms)
            rows.append(each.row)
    for owner in dict.fromkeys(row.owner for row in rows):
        remove_step_names(tables, owner, {row.id: 0 for row in rows})
    if (part := histories.archive.parts.get(command.part_id)) is not None:
        histories.archive.put(replace(part, next_expire_ms=command.next_expire_ms))
    return Applied() if rows or command.part_id else _MOVED


def _counts(tables: Tables, archived: Archived) -> bool:
    return tables.histories.archive.has(archived.part_id, archived.position)


def _take_out(tables: Tables, archived: Archived) -> None:
    archive = tables.histories.archive
    part = archive.parts[archived.part_id]
    archive.unpin(part, archived.row.references)
    _put_part(tables, replace(part, removed=with_bit(part.removed, archived.position)))


def _put_part(tables: Tables, part: PartRow) -> None:
    if part.remaining:
        tables.histories.archive.put(part)
    else:
        tables.histories.archive.drop(part.id)
        tables.histories.logs.retire(part.id, tables.now_ms)


def begin_draft(tables: Tables, command: BeginDraft) -> Applied | Refused:
    """Add a log that a node writes for the leader."""
    logs = tables.histories.logs
    writer = tables.nodes.get(command.writer)
    if writer is None or command.log_id in logs.rows:
        return _LOG_CHANGED
    if command.source:
        if (source := logs.rows.get(command.source)) is None or not source.is_compactable:
            return _LOG_CHANGED
        if source.streams != command.streams or tables.histories.is_recoverable_from(source):
            return _LOG_CHANGED
        logs.put(replace(source, phase=Phase.CLOSED))
    key = command.log_id
    now_ms = tables.now_ms
    holders = writer.id, *first_replica(key, writer, tables.nodes.values())
    log = LogRow(
        id=key,
        owner=command.owner,
        writer=writer.id,
        key=writer.log_key,
        create_ms=now_ms,
        epoch=now_ms,
        holders=holders,
    )
    logs.put(replace(log, streams=command.streams, phase=Phase.DRAFT))
    return Applied()


def seal_draft(tables: Tables, command: SealDraft) -> Applied | Refused:
    """Let a draft become complete."""
    log = tables.histories.logs.rows.get(command.log_id)
    if log is None or log.phase is not Phase.DRAFT:
        return _LOG_CHANGED
    tables.histories.logs.put(replace(log, phase=Phase.SEALED))
    return Applied()


def _complete_draft(tables: Tables, log_id: str) -> LogRow | None:
    log = tables.histories.logs.rows.get(log_id)
    return log if log is not None and log.phase is Phase.SEALED and log.is_complete else None


def add_part(tables: Tables, command: AddPart) -> Applied | Refused:
    """Replace rows with a part. A history that has changed since the part was written stays."""
    histories = tables.histories
    now_ms = tables.now_ms
    if (log := _complete_draft(tables, command.log_id)) is None:
        return _LOG_CHANGED
    rows = []
    removed = b""
    for position, (key, version, pin_count) in enumerate(command.histories):
        row = histories.rows.get(key)
        row = row and histories.as_archived(row)
        if row is not None and (row.version, len(row.pins)) == (version, pin_count):
            rows.append(row)
        else:
            removed = with_bit(removed, position)
    times_ms = [row.expire_ms for row in rows] or [now_ms]
    count = len(command.histories)
    part = PartRow(
        id=log.id,
        owner=log.owner,
        digest=command.digest,
        count=count,
        create_ms=now_ms,
        next_expire_ms=min(times_ms),
        removed=removed,
    )
    histories.logs.put(replace(log, phase=Phase.CLOSED, expire_ms=max(times_ms)))
    for row in rows:
        histories.archive.pin(part, row.references, row.expire_ms)
    histories.forget_archived(rows)
    _put_part(tables, part)
    return Applied()


def replace_log(tables: Tables, command: ReplaceLog) -> Applied | Refused:
    """Replace a log with its compacted copy."""
    logs = tables.histories.logs
    old = logs.rows.get(command.source)
    new = _complete_draft(tables, command.log_id)
    if new is None or old is None or not old.is_compactable:
        return _LOG_CHANGED
    new = replace(
        new,
        phase=Phase.CLOSED,
        origin=old.origin or old.id,
        removed=old.removed,
        garbage_ms=new.create_ms if logs.garbage_of(old) != command.removed else 0,
        images=old.images,
        expire_ms=old.expire_ms,
    )
    logs.put(new)
    logs.retire(old.id, tables.now_ms)
    return Applied()


def expire(tables: Tables, command: ExpireArchive) -> Applied:
    """Release abandoned drafts, and what only expired histories have needed."""
    histories = tables.histories
    logs = filter(None, map(histories.logs.rows.get, command.log_ids))
    _release(tables, [it for it in logs if histories.may_release(it, command.before_ms)])
    for pin in [it for it in histories.archive.pins.values() if it.expire_ms < command.before_ms]:
        histories.archive.put_pin(replace(pin, count=0))
    return Applied()


def remove_owner(tables: Tables, owner: str) -> None:
    """Remove all finished histories of a project that is deleted."""
    histories = tables.histories
    finished = [row for row in histories.of_owner(owner).values() if row.expire_ms]
    histories.remove(finished, tables.now_ms)
    logs = (it for it in histories.logs.rows.values() if it.owner == owner and it.holders)
    _release(tables, [it for it in logs if not histories.has_rows_in(it)])
    for pin in [it for it in histories.archive.pins.values() if it.owner == owner]:
        histories.archive.put_pin(replace(pin, count=0))


def _release(tables: Tables, logs: Iterable[LogRow]) -> None:
    for log in logs:
        tables.histories.archive.drop(log.id)
        tables.histories.logs.release(log.id, tables.now_ms)
