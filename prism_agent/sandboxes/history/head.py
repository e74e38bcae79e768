"""What a restarted agent must know about a history besides its log."""

import contextlib
from pathlib import Path
from typing import Final

import msgspec

from prism_agent.storage.journal import boot_id
from prism_daemon_base.files import write_atomically

_FILE: Final = "history"
_FILE_CALLS: Final = "history-file-calls"
_UNSTORED: Final = "history-unstored"


class Start(msgspec.Struct, frozen=True):
    """The step of a start. The field names are part of the file format."""

    number: int
    #: Wall clock time.
    time_s: float
    #: As `PendingStep.layers`.
    layers: tuple[str, ...] | None
    #: As `segment.IS_ORIGIN`.
    is_origin: bool = False
    #: As `StepRecord.restored_epoch`.
    restored_epoch: int = 0
    #: Whether it may have resumed saved programs.
    is_resumed: bool = True
    #: The ids of the execs that it has resumed. They can be older than `Head.began_s`.
    resumed_execs: tuple[str, ...] = ()


class FileCall(msgspec.Struct, frozen=True):
    """The step of a file call. The field names are part of the file format."""

    #: 0 while the call runs.
    number: int = 0
    #: As `PendingStep.call` and `PendingStep.response`.
    key: int = 0
    response: bytes | None = None


class Head(msgspec.Struct, kw_only=True):
    """The state of a recorder. The field names are part of the file format."""

    #: Neither this file nor those of execs are synced, so they are invalid after a reboot.
    boot_id: str = msgspec.field(default_factory=boot_id)
    #: Wall clock time of the first start on this node since its boot.
    began_s: float
    #: The latest start or restore.
    start: Start | None = None


def read_head(directory: Path) -> Head | None:
    """Return the head in a sandbox's directory, or None if it is missing or invalid."""
    with contextlib.suppress(OSError, msgspec.MsgspecError):
        head = msgspec.json.decode((directory / _FILE).read_bytes(), type=Head)
        return head if head.boot_id == boot_id() else None
    return None


def write_head(directory: Path, head: Head) -> None:
    """Store a head. Errors are ignored."""
    with contextlib.suppress(OSError):
        write_atomically(directory / _FILE, msgspec.json.encode(head), durable=False)


def record_file_calls(directory: Path, calls: list[FileCall]) -> None:
    """Store the file calls that the log may lack. Errors are ignored."""
    with contextlib.suppress(OSError):
        if calls:
            write_atomically(directory / _FILE_CALLS, msgspec.json.encode(calls), durable=False)
        else:
            (directory / _FILE_CALLS).unlink()


def read_file_calls(directory: Path) -> list[FileCall]:
    """Return what `record_file_calls` has stored."""
    with contextlib.suppress(OSError, msgspec.MsgspecError):
        return msgspec.json.decode((directory / _FILE_CALLS).read_bytes(), type=list[FileCall])
    return []


def record_unstored_steps(directory: Path, *, exist: bool) -> None:
    """Store whether calls go on although the log has refused a step. Errors are ignored."""
    with contextlib.suppress(OSError):
        if exist:
            (directory / _UNSTORED).write_bytes(b"")  # an empty file fits on a full disk
        else:
            (directory / _UNSTORED).unlink()


def has_unstored_steps(directory: Path) -> bool:
    """Return what `record_unstored_steps` has stored."""
    return (directory / _UNSTORED).exists()
