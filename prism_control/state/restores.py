"""Records how a restore has ended.

A restore is a start that also replaces the files. Until its node reports that start, the sandbox
keeps its image and its pin, and `SandboxRow.restore` pins the snapshot too.

Messages written here are part of the replicated state; see `machine` before you change one.
"""

from __future__ import annotations

from msgspec.structs import replace

from prism_control.state.commands import Report
from prism_control.state.model import (
    DesiredState,
    FailedRestore,
    ObservedState,
    Restore,
    SandboxRow,
    SandboxState,
)
from prism_control.state.tables import Tables


def settle(tables: Tables, row: SandboxRow, restore: Restore, report: Report) -> SandboxRow:
    """End a restore by the first report about its start. The node's decision is final."""
    is_starting = row.state is SandboxState.STARTING
    message = "" if is_starting else row.message
    if report.restored_epoch == row.epoch:
        return adopt(tables, row, restore, message=message)
    why = report.restore_failure or "the sandbox was stopped before the restore"
    stays_paused = row.desired is DesiredState.RUNNING and report.state is ObservedState.PAUSED
    return tables.update_sandbox(
        row,
        restore=None,
        failed_restore=FailedRestore(restore.epoch, why),
        desired=DesiredState.PAUSED if stays_paused else row.desired,
        message=message,
    )


def adopt(tables: Tables, row: SandboxRow, restore: Restore, **changes: object) -> SandboxRow:
    """Replace the image and the pin of a sandbox with the snapshot that it has restored."""
    spec = replace(row.spec, image=restore.image, memory_format="")
    image = tables.catalogue.rows.get(tables.catalogue.image_of(restore.pin))
    return tables.update_sandbox(
        row,
        spec=tables.with_object(spec, restore.pin),
        pin=restore.pin,
        image_digest="" if image is None else image.id,
        restore=None,
        restored_epoch=restore.epoch,
        recovery=row.recovery and replace(row.recovery, pin="", image=restore.image),
        **changes,
    )
