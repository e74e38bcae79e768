"""The latest state of the history of a sandbox on this node, and its file."""

import contextlib
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec
from prism.history.v1 import history_pb2 as pb

from prism_agent.data.snapshots.packs import Files, Pack
from prism_agent.storage.journal import boot_id
from prism_daemon_base.files import write_atomically

_FILE: Final = "history"
_FILE_CALL: Final = "history-file-call"


class Head(msgspec.Struct, kw_only=True):
    """The summary of the stored steps of one part of a history.

    The field names are part of the file format.

    Fields without a comment are described in prism.snapshot.v1.HistoryPart.
    """

    #: The file is not synced before the catalogue gets the head, so it is invalid after a reboot.
    boot_id: str = msgspec.field(default_factory=boot_id)
    first_step: int
    last_step: int
    #: Wall clock time at which the part began.
    began_s: float
    packs: tuple[Pack, ...] = ()
    commands: int = 0
    failed_commands: int = 0
    steps_with_files: int = 0
    last_exit_code: int | None = None
    #: The latest files that were read, and their step. The packs lack them if the quota is full.
    files: Files = msgspec.field(default_factory=Files)
    files_step: int = -1
    #: The latest files in the packs, and their step.
    packed: Files = msgspec.field(default_factory=Files)
    packed_step: int = -1
    #: Whether the last step is the end of the sandbox, and whether the sandbox is being deleted.
    has_ended: bool = False
    is_deleted: bool = False
    #: Whether no client has been notified yet that the sandbox was restored to a step.
    must_tell: bool = False

    @property
    def blobs(self) -> tuple[str, ...]:
        """The ids of the blobs that this head pins."""
        return (*self.files.blobs, *self.packed.blobs, *(each.blob for each in self.packs))

    def count(self, steps: Sequence[pb.Step]) -> None:
        """Update the counters with steps that were stored."""
        for step in steps:
            self.last_step, self.has_ended = step.number, step.kind == pb.STEP_KIND_END
            self.steps_with_files += not step.gap
            if step.kind == pb.STEP_KIND_COMMAND:
                self.last_exit_code = step.exit.exit_code if step.HasField("exit") else None
                self.commands += 1
                self.failed_commands += self.last_exit_code != 0


def read_head(directory: Path) -> Head | None:
    """Return the head in a sandbox's directory, or None if it is missing or invalid."""
    with contextlib.suppress(OSError, msgspec.MsgspecError):
        head = msgspec.json.decode((directory / _FILE).read_bytes(), type=Head)
        return head if head.boot_id == boot_id() else None
    return None


def write_head(directory: Path, head: Head | None) -> None:
    """Store a head, or remove the stored head if `head` is None. Raises OSError."""
    if head is None:
        (directory / _FILE).unlink(missing_ok=True)
    else:
        write_atomically(directory / _FILE, msgspec.json.encode(head), durable=False)


def record_file_call(directory: Path, number: int) -> None:
    """Store the number of the last step that is a file call; 0 clears it. Errors are ignored."""
    with contextlib.suppress(OSError):
        if number:
            write_atomically(directory / _FILE_CALL, b"%d" % number, durable=False)
        else:
            (directory / _FILE_CALL).unlink()


def last_file_call(directory: Path) -> int:
    """Return the step number that `record_file_call` has stored; 0 if there is none."""
    with contextlib.suppress(OSError, ValueError):
        return int((directory / _FILE_CALL).read_bytes())
    return 0
