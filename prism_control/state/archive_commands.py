"""The commands that annotate, archive and remove histories (docs/adr/0230).

The result of each is Applied or Refused. See `state.commands` before you change one.
"""

from __future__ import annotations

from typing import TypeAlias

from msgspec import Struct

from prism_control.state.histories import HistoryRow
from prism_control.state.specs import Pairs


class Archived(Struct, frozen=True, array_like=True, gc=False):
    """A history that the leader has read from a part."""

    part_id: str
    position: int
    row: HistoryRow


class RemoveHistories(Struct, frozen=True, array_like=True, gc=False, tag=141):
    """Removes the histories of deleted sandboxes. It is refused if it has no effect.

    Attributes:
        part_id: If set, this part gets the `next_expire_ms`.
    """

    sandbox_ids: tuple[str, ...]
    archived: tuple[Archived, ...] = ()
    part_id: str = ""
    next_expire_ms: int = 0


class AnnotateHistory(Struct, frozen=True, array_like=True, gc=False, tag=150):
    """See prism.history.v1.AnnotateHistoryRequest."""

    sandbox_id: str
    scores: tuple[tuple[str, float], ...] = ()
    metadata: Pairs = ()
    remove: tuple[str, ...] = ()
    archived: Archived | None = None


class BeginDraft(Struct, frozen=True, array_like=True, gc=False, tag=151):
    """Adds a log for a part, or for a copy of the log `source`, which then takes no new streams.

    Attributes:
        streams: The source must still have this number of streams.
    """

    log_id: str
    owner: str
    writer: str
    source: str = ""
    streams: int = 1


class SealDraft(Struct, frozen=True, array_like=True, gc=False, tag=152):
    """Records that a node has written all of a draft."""

    log_id: str


class AddPart(Struct, frozen=True, array_like=True, gc=False, tag=153):
    """Makes a part of a complete draft.

    Attributes:
        histories: For each position: the id, the version and the number of pins of the history.
    """

    log_id: str
    digest: bytes
    histories: tuple[tuple[str, int, int], ...]


class ReplaceLog(Struct, frozen=True, array_like=True, gc=False, tag=154):
    """Puts a complete draft in the place of its source. The draft lacks the `removed` streams."""

    log_id: str
    source: str
    removed: bytes


class ExpireArchive(Struct, frozen=True, array_like=True, gc=False, tag=155):
    """Ends the pins that have expired before a time. Releases such logs, and drafts, if named."""

    before_ms: int
    log_ids: tuple[str, ...]


ArchiverCommand: TypeAlias = BeginDraft | SealDraft | AddPart | ReplaceLog | ExpireArchive
