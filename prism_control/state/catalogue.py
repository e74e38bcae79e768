"""The catalogue: which saved images and snapshots exist, and who has copies (docs/adr/0138).

Only the leader's own acts change a row. A node's report is compared with the rows, and decides
nothing. See `state.commands` before you change a command, and `state.model` before you change a
row.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from prism_contract.image_names import (
    PREPARED,
    SHARED,
    SNAPSHOT,
    add_owner,
    forked_from,
    is_paused_copy,
    split_owner,
    without_owner,
)
from prism_contract.limits import MIB
from prism_control.state.model import Original, Originals
from prism_control.state.stored import StoredCopies

#: Size of all rows, which each control node has in memory, and of those of one owner.
CATALOGUE_BYTES_MAX: Final = 256 * MIB
OWNER_BYTES_MAX: Final = 32 * MIB
_ROW_BYTES: Final = 1024
#: Removals that are remembered, for copies that were on their way. Copies that nodes had reported
#: are marked instead, for any time.
REMOVALS_MAX: Final = 10_000


class SavedRow(Struct, frozen=True, array_like=True, gc=False):
    """A snapshot, or an image that no registry supplies under its name.

    Attributes:
        reference: The short reference, or snapshot://NAME, with its owner.
        id: Digest of the image, or id of the snapshot.
        content_digest: As in prism.image.v1.Image or prism.snapshot.v1.Snapshot.
        node_id: The node that had the first copy.
        copies: How many nodes should have it.
        origin: The region in which it was made, if that is another one. Then it is a cache here.
        expire_ms: When a snapshot is removed; 0: never.
        is_pulled: Whether it is a shared image that an operator has pulled from a registry.
        details: For a snapshot: its prism.snapshot.v1.Snapshot, encoded, without the copies.
        request_id: Of the call that has created a snapshot; for the copy of a sandbox, its id.
        previous: The reference of a snapshot that probably has most chunks of this one.
    """

    reference: str
    id: str
    content_digest: str = ""
    size_bytes: int = 0
    create_ms: int = 0
    node_id: str = ""
    copies: int = 1
    origin: str = ""
    expire_ms: int = 0
    is_pulled: bool = False
    details: bytes = b""
    request_id: str = ""
    previous: str = ""

    @property
    def owner(self) -> str:
        """The owner in the reference."""
        return split_owner(self.reference)[0]

    @property
    def is_snapshot(self) -> bool:
        """Whether it is a snapshot, and not an image."""
        return self.reference.startswith(SNAPSHOT)

    @property
    def is_prepared(self) -> bool:
        """Whether it is the snapshot of a template's program, which the gateway can make again."""
        is_named = without_owner(self.reference).startswith(SNAPSHOT + PREPARED)
        return is_named and bool(self.expire_ms)

    @property
    def row_bytes(self) -> int:
        """About how much memory the row takes."""
        return _ROW_BYTES + len(self.details)

    def matches(self, other: Original | SavedRow) -> bool:
        """Return whether something has the content that the row describes."""
        # A snapshot gets its digest later, and its id is never used again.
        return self.id == other.id and (
            self.is_snapshot or self.content_digest == other.content_digest
        )


class PutSaved(Struct, frozen=True, array_like=True, gc=False, tag=90):
    """Adds a row, or replaces that of an image. Result: Applied, or Refused.

    A copy from another region never replaces what was made in this one.
    """

    row: SavedRow


class RemoveSaved(Struct, frozen=True, array_like=True, gc=False, tag=91):
    """Removes a row, if it still has this id. Result: Applied.

    Attributes:
        discards: Whether nodes must drop their copies.
    """

    reference: str
    id: str
    discards: bool = True


class SetContentDigest(Struct, frozen=True, array_like=True, gc=False, tag=110):
    """Gives a snapshot its digest, if it still has this id and no digest. Result: Applied."""

    reference: str
    id: str
    content_digest: str


class Removal(Struct, frozen=True, array_like=True, gc=False):
    """An image or a snapshot that was removed or replaced."""

    reference: str
    id: str


class NodeReport(Struct, frozen=True, array_like=True, gc=False):
    """What a node has reported last, for a snapshot of the state."""

    node_id: str
    originals: Originals


class Standing(enum.Enum):
    """What the catalogue says about something that a node has reported."""

    #: A whole copy of what a row describes.
    COPY = enum.auto()
    #: The node may use it and may lose it.
    CACHE = enum.auto()
    #: It was removed or replaced. The node must not use it, and drops it.
    STALE = enum.auto()
    #: No row has its name. It may be somebody's data, so it stays, but no other node gets it.
    UNKNOWN = enum.auto()
    #: As UNKNOWN, but a row gives its name to something else. So the node must not use it.
    CONFLICT = enum.auto()


class Catalogue:
    """The rows, and the reports of the nodes. Only commands may change them."""

    def __init__(self) -> None:
        # Durable.
        #: By reference.
        self.rows: dict[str, SavedRow] = {}
        #: As keys, the oldest first. None of them has a row.
        self._removals: dict[Removal, None] = {}
        #: By node id and reference.
        self._reports: dict[str, dict[str, Original]] = {}
        #: By node id: the number of things for which its report had no room.
        self._unlisted: dict[str, int] = {}
        self.stored = StoredCopies()

        # Derived.
        self._by_owner: dict[str, dict[str, SavedRow]] = {}
        self._bytes = Counter[str]()
        self._all_bytes = 0
        #: By reference: the ids of the nodes that report it.
        self._reporters: dict[str, set[str]] = {}
        #: The references of the snapshots of forks and of saved sandboxes that nodes report.
        self.forks: set[str] = set()
        #: The rows that are copies of saved sandboxes, by reference.
        self.paused_copies: dict[str, SavedRow] = {}

    # ── Reading ──────────────────────────────────────────────────────────────────────────────

    def resolve(self, reference: str) -> SavedRow | None:
        """Return the row that a short reference means: its owner's, or else a shared image."""
        return self.rows.get(reference) or self.rows.get(shared_name(reference))

    def of_owner(self, owner: str) -> Collection[SavedRow]:
        """Return the rows of an owner, in any order."""
        return self._by_owner.get(owner, {}).values()

    def has_room(self, row: SavedRow) -> bool:
        """Return whether the limits of the catalogue allow a row."""
        known = self.rows.get(row.reference)
        more = row.row_bytes - (known.row_bytes if known else 0)
        return (
            self._bytes[row.owner] + more <= OWNER_BYTES_MAX
            and self._all_bytes + more <= CATALOGUE_BYTES_MAX
        )

    def reported(self, node_id: str) -> Mapping[str, Original]:
        """Return what a node has reported, by reference."""
        return self._reports.get(node_id, {})

    def unlisted(self, node_id: str) -> int:
        """Return the number of things for which the report of a node had no room."""
        return self._unlisted.get(node_id, 0)

    def reporters(self, reference: str) -> list[str]:
        """Return the ids of the nodes that report anything under a reference."""
        return sorted(self._reporters.get(reference, ()))

    def holders(self, row: SavedRow) -> list[str]:
        """Return the ids of the nodes that have a copy, also of those that are away."""
        return [
            node_id
            for node_id in self.reporters(row.reference)
            if _is_copy(row, self._reports[node_id][row.reference])
        ]

    def store_of(self, row: SavedRow) -> str:
        """Return the object store that has a copy; empty: none has."""
        copy = self.stored.copies.get(row.reference)
        return "" if copy is None else copy.folder.store

    def standing(self, item: Original) -> Standing:
        """Compare something that a node has reported with the rows."""
        row = self.rows.get(item.reference)
        if row is not None and row.matches(item):
            return Standing.COPY if _is_copy(row, item) else Standing.CACHE
        if item.is_removed or (item.is_cache and row is not None):
            return Standing.STALE
        if item.is_cache:
            return Standing.CACHE
        if Removal(item.reference, item.id) in self._removals:
            return Standing.STALE
        if row is not None:
            return Standing.CONFLICT
        # A node that gets a shared image for a sandbox may store it under the project's name.
        shared = shared_name(item.reference)
        if shared in self.rows and self.rows[shared].matches(item):
            return Standing.CACHE
        return Standing.STALE if Removal(shared, item.id) in self._removals else Standing.UNKNOWN

    def outdated(self, node_id: str) -> tuple[str, ...]:
        """Return the references from which a node must not start sandboxes."""
        return tuple(
            sorted(
                reference
                for reference, item in self.reported(node_id).items()
                if self.standing(item) in (Standing.STALE, Standing.CONFLICT)
            )
        )

    def concerns(self, node_id: str, item: Original) -> bool:
        """Return whether the state must know something that a node reports. Most caches: no."""
        return (
            not item.is_cache
            or self.resolve(item.reference) is not None
            or item.reference in self.reported(node_id)
        )

    # ── Writing ──────────────────────────────────────────────────────────────────────────────

    def put(self, row: SavedRow) -> list[str]:
        """Add or replace a row. Return the ids of the nodes for which `outdated` may change."""
        if (known := self.rows.get(row.reference)) is not None:
            if known.matches(row):
                row = replace(row, content_digest=known.content_digest or row.content_digest)
            self.remove(known, discards=True, keeps_stored=known.matches(row))
        self._add(row)
        self._removals.pop(Removal(row.reference, row.id), None)
        found = list(self._named(row.reference))
        for node_id, item in found:
            if item.is_removed and row.matches(item):
                self._reports[node_id][item.reference] = replace(item, is_removed=False)
        return sorted({node_id for node_id, _ in found})

    def set_content_digest(self, row: SavedRow, content_digest: str) -> None:
        """Give a snapshot its digest."""
        row = replace(row, content_digest=content_digest)
        self.rows[row.reference] = self._by_owner[row.owner][row.reference] = row

    def remove(self, row: SavedRow, *, discards: bool, keeps_stored: bool = False) -> list[str]:
        """Remove a row. The result is that of `put`."""
        if not keeps_stored:
            self.stored.remove(row.reference)
        del self.rows[row.reference], self._by_owner[row.owner][row.reference]
        self.paused_copies.pop(row.reference, None)
        self._bytes[row.owner] -= row.row_bytes
        self._all_bytes -= row.row_bytes
        if not self._by_owner[row.owner]:
            del self._by_owner[row.owner], self._bytes[row.owner]
        found = list(self._named(row.reference))
        if discards:
            self._removals[Removal(row.reference, row.id)] = None
            if len(self._removals) > REMOVALS_MAX:
                del self._removals[next(iter(self._removals))]
            for node_id, item in found:
                if item.id == row.id:
                    self._reports[node_id][item.reference] = replace(item, is_removed=True)
        return sorted({node_id for node_id, _ in found})

    def set_report(self, node_id: str, originals: Originals) -> None:
        """Replace the report of a node. What was marked as removed keeps its mark."""
        before = self._reports.pop(node_id, {})
        now = {item.reference: item for item in originals.listed}
        for reference, item in before.items():
            if item.is_removed and reference in now and now[reference].id == item.id:
                now[reference] = replace(now[reference], is_removed=True)
        for reference in before.keys() - now.keys():
            self._reporters[reference].remove(node_id)
            if not self._reporters[reference]:
                del self._reporters[reference]
                self.forks.discard(reference)
        for reference in now.keys() - before.keys():
            self._reporters.setdefault(reference, set()).add(node_id)
            if forked_from(plain := without_owner(reference)) or is_paused_copy(plain):
                self.forks.add(reference)
        self._unlisted.pop(node_id, None)
        if now or originals.unlisted:
            self._reports[node_id], self._unlisted[node_id] = now, originals.unlisted

    def _add(self, row: SavedRow) -> None:
        self.rows[row.reference] = self._by_owner.setdefault(row.owner, {})[row.reference] = row
        if is_paused_copy(without_owner(row.reference)) and not row.origin:
            self.paused_copies[row.reference] = row
        self._bytes[row.owner] += row.row_bytes
        self._all_bytes += row.row_bytes

    def _named(self, reference: str) -> Iterator[tuple[str, Original]]:
        """Yield what nodes report under a reference; for a shared one, also for projects."""
        names = [reference]
        if split_owner(reference)[0] == SHARED:
            plain = split_owner(reference)[1]
            names += (
                each
                for each in self._reporters
                if each.endswith(plain) and each not in self.rows and shared_name(each) == reference
            )
        for name in set(names):
            for node_id in self.reporters(name):
                yield node_id, self._reports[node_id][name]

    # ── Snapshots of the state ───────────────────────────────────────────────────────────────

    def removals(self) -> tuple[Removal, ...]:
        """Return the removals that are remembered, the oldest first."""
        return tuple(self._removals)

    def node_reports(self) -> tuple[NodeReport, ...]:
        """Return the reports of all nodes."""
        return tuple(
            NodeReport(node_id, Originals(tuple(items.values()), self._unlisted[node_id]))
            for node_id, items in self._reports.items()
        )

    def load(
        self, rows: Iterable[SavedRow], removals: Iterable[Removal], reports: Iterable[NodeReport]
    ) -> None:
        """Fill an empty catalogue."""
        for row in rows:
            self._add(row)
        self._removals = dict.fromkeys(removals)
        for report in reports:
            self.set_report(report.node_id, report.originals)


def shared_name(reference: str) -> str:
    """Return the reference that an image would have if all projects shared it."""
    return add_owner(SHARED, split_owner(reference)[1])


def _is_copy(row: SavedRow, item: Original) -> bool:
    return row.matches(item) and (bool(row.origin) or not item.is_cache)
