"""The counters for the quotas of images and snapshots (docs/adr/0181).

They are derived from the rows of the catalogue, and from the sizes in the inventories of nodes.
Each reference has its *charges*. A change recomputes only the charges that depend on it.

A snapshot is charged for the data that no older snapshot has. Its row and each of its nodes give an
upper bound of that, and the lowest bound counts. A removed snapshot counts until its nodes have
charged its data to the next one.
"""

from __future__ import annotations

import enum
from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol, TypeVar

from prism_contract.image_names import SNAPSHOT, short_name, split_owner, without_owner
from prism_control.state.nodes import ReportedObject
from prism_control.state.objects import Kind, SavedRow
from prism_daemon_base.objects import is_object

_Key = TypeVar("_Key")


class Objects(Protocol):
    """What the counters read of the `Catalogue`."""

    rows: dict[str, SavedRow]

    def named(self, name: str) -> SavedRow | None:
        """Return the object to which a name of an owner points."""

    def name_of(self, reference: str) -> str:
        """Return the name under which users see an object or a pulled image; or empty."""


class _Use(enum.Enum):
    NAMED = enum.auto()
    #: Data without a name counts only for the size limits.
    UNNAMED = enum.auto()
    STEP = enum.auto()


class _Charge(NamedTuple):
    use: _Use
    size_bytes: int
    #: The digest of an image; empty for a snapshot.
    digest: str = ""


class Amounts(NamedTuple):
    """What an owner stores. `snapshot_bytes` includes `removed_bytes` and `history_bytes`."""

    images: int
    image_bytes: int
    snapshots: int
    snapshot_bytes: int
    removed_bytes: int
    history_bytes: int


@dataclass(slots=True)
class _Account:
    """The sums of the charges of one owner."""

    images: int = 0
    image_bytes: int = 0
    snapshots: int = 0
    snapshot_bytes: Counter[_Use] = field(default_factory=Counter)
    #: Each image counts once, however many references it has.
    by_digest: dict[str, Counter[_Charge]] = field(default_factory=dict)

    def add(self, charge: _Charge, sign: int) -> None:
        if not charge.digest:
            if charge.use is _Use.NAMED:
                self.snapshots += sign
            _count(self.snapshot_bytes, charge.use, sign * charge.size_bytes)
            return
        charges = self.by_digest.pop(charge.digest, Counter())
        self._add_image(charges, -1)
        _count(charges, charge, sign)
        self._add_image(charges, 1)
        if charges:
            self.by_digest[charge.digest] = charges

    def _add_image(self, charges: Counter[_Charge], sign: int) -> None:
        if any(it.use is _Use.NAMED for it in charges):
            self.images += sign
        self.image_bytes += sign * max((it.size_bytes for it in charges), default=0)

    def after(self, changes: Sequence[tuple[_Charge, int]]) -> _Account:
        """Return the sums that some changes would give."""
        digests = {it.digest: Counter(self.by_digest.get(it.digest)) for it, _ in changes}
        draft = _Account(
            self.images, self.image_bytes, self.snapshots, self.snapshot_bytes.copy(), digests
        )
        for change in changes:
            draft.add(*change)
        return draft


class AmountCounters:
    """The `Amounts` of all owners. Only the catalogue may change them."""

    def __init__(self, objects: Objects) -> None:
        self._objects = objects
        self._accounts: dict[str, _Account] = {}
        #: By reference.
        self._charges: dict[str, set[_Charge]] = {}
        #: By reference and node id: the size and the digest that the node has reported.
        self._sizes: dict[str, dict[str, tuple[int, str]]] = {}
        #: By a short name without its owner: the pulled images that an object with it may hide.
        self._tags: dict[str, set[str]] = {}
        #: By reference: how many named objects have it in `SavedRow.replaces`.
        self._replaced = Counter[str]()
        #: By owner and the digest of a layer or of a snapshot's content: the snapshots that have
        #: this data, and those that were added to it. Both are sorted by `save_ms`.
        self._sharers: dict[tuple[str, str], list[tuple[int, str]]] = {}
        self._dependants: dict[tuple[str, str], list[tuple[int, str]]] = {}

    # ── Reading ──────────────────────────────────────────────────────────────────────────────

    def of_owner(
        self,
        owner: str,
        new: Sequence[SavedRow] = (),
        pulled: Mapping[str, int] | None = None,
        log_bytes: int = 0,
    ) -> Amounts:
        """Return what an owner stores.

        Args:
            owner: The owner.
            new: Objects that count as if they were committed. Images that they replace make room.
            pulled: The sizes of more images, by their digests.
            log_bytes: The size of the owner's logs.
        """
        added = [_Charge(_Use.NAMED, size, digest) for digest, size in (pulled or {}).items()]
        replaced = {row.reference for row in new}
        for row in new:
            added += self._charges_of_row(row)
            if row.is_named and not row.is_snapshot:
                replaced.update(self._references_of(row.name), row.replaces)
        changes = [(it, -1) for each in replaced for it in self._charges.get(each, ())]
        sums = self._accounts.get(owner, _Account()).after(changes + [(it, 1) for it in added])
        sizes = sums.snapshot_bytes
        return Amounts(
            sums.images,
            sums.image_bytes,
            sums.snapshots,
            sizes.total() + log_bytes,
            sizes[_Use.UNNAMED],
            sizes[_Use.STEP] + log_bytes,
        )

    def size_of_image(self, name: str) -> int | None:
        """Return the size of the image that counts under a name, which includes the owner."""
        charges = (it for each in self._references_of(name) for it in self._charges.get(each, ()))
        return max((it.size_bytes for it in charges), default=None)

    def has_image(self, owner: str, digest: str) -> bool:
        """Return whether an image with a name and this digest counts for an owner."""
        charges = self._accounts.get(owner, _Account()).by_digest.get(digest, ())
        return any(it.use is _Use.NAMED for it in charges)

    def _references_of(self, name: str) -> list[str]:
        row = self._objects.named(name)
        return [short_name(name) if row is None else row.reference]

    # ── Charges ──────────────────────────────────────────────────────────────────────────────

    def _charges_of_row(self, row: SavedRow) -> Iterator[_Charge]:
        use = _Use.NAMED if row.is_named else _Use.UNNAMED
        if not row.is_snapshot:
            if not (row.is_named and row.reference in self._replaced):  # that is removed soon
                yield _Charge(use, max(0, row.size_bytes), row.id or row.reference)
        elif row.kind is Kind.STEP:
            if not row.is_named:  # until then, the log of its history has the same data
                yield _Charge(_Use.STEP, self._new_bytes(row))
        elif row.kind is not Kind.PAUSED:  # that counts for the quota of disks
            yield _Charge(use, self._new_bytes(row))

    def _new_bytes(self, row: SavedRow) -> int:
        def is_in_older(digest: str) -> bool:
            sharers = self._sharers.get((row.owner, digest))
            return sharers is not None and sharers[0][0] < row.save_ms

        bounds = [row.size_bytes, *(it for it, _ in self._sizes.get(row.reference, {}).values())]
        if row.layers:
            bounds.append(sum(size for blob, size in row.layers if not is_in_older(blob)))
        if is_in_older(row.added_to):
            bounds.append(row.added_bytes)
        return max(0, min(bounds))

    def _charges_without_row(self, reference: str) -> Iterator[_Charge]:
        if not (sizes := self._sizes.get(reference, {}).values()):
            return
        if not reference.startswith(SNAPSHOT):
            if self._objects.name_of(reference):
                yield from (_Charge(_Use.NAMED, size, it or reference) for size, it in sizes)
        elif is_object(reference):
            use = _Use.NAMED if self._objects.name_of(reference) else _Use.UNNAMED
            yield _Charge(use, min(sizes)[0])
        else:  # what only sandboxes keep; the forks on several nodes keep the same data
            yield _Charge(_Use.UNNAMED, max(sizes)[0])

    # ── Writing ──────────────────────────────────────────────────────────────────────────────

    def recount(self, references: Iterable[str]) -> None:
        """Recompute the charges of some references."""
        for reference in references:
            row = self._objects.rows.get(reference)
            owner = split_owner(reference)[0]
            old = self._charges.pop(reference, ())
            account = self._accounts.pop(owner, _Account())
            new = set(self._charges_of_row(row) if row else self._charges_without_row(reference))
            for sign, charges in ((-1, old), (1, new)):
                for charge in charges:
                    account.add(charge, sign)
            if new:
                self._charges[reference] = new
            if account.snapshots or account.snapshot_bytes or account.by_digest:
                self._accounts[owner] = account

    def count_report(self, node_id: str, item: ReportedObject) -> None:
        """Replace the size that a node has reported for a reference."""
        reference = item.reference
        sizes = self._sizes.pop(reference, {})
        sizes.pop(node_id, None)
        if item.size_bytes is not None:
            sizes[node_id] = item.size_bytes, item.digest
        if sizes:
            self._sizes[reference] = sizes
        if not is_object(reference):
            tags = self._tags.pop(name := without_owner(reference), set())
            (tags.add if sizes else tags.discard)(reference)
            if tags:
                self._tags[name] = tags
        self.recount([reference])

    def count_name(self, row: SavedRow, sign: int) -> None:
        """Follow an object that has got its name (1), or has lost it (-1)."""
        for reference in row.replaces:
            _count(self._replaced, reference, sign)
        self.recount(row.replaces)
        self.recount([row.reference, *self._tags.get(without_owner(row.name), ())])

    def count_row(self, row: SavedRow, sign: int) -> None:
        """Follow a row that was added (1) or removed (-1)."""
        entry = (row.save_ms, row.reference)
        changed = {row.reference}
        if row.added_to:
            _sort_in(self._dependants, (row.owner, row.added_to), entry, sign)
        digests = {row.content_digest, *(blob for blob, _ in row.layers)} - {""}
        for digest in digests if row.layers and row.kind is not Kind.PAUSED else ():
            key = row.owner, digest
            if _sort_in(self._sharers, key, entry, sign) == 0:
                # It is the oldest snapshot with this data. Those after the second oldest do not
                # depend on it.
                others = [it for it in self._sharers.get(key, ())[:2] if it != entry]
                start = (row.save_ms + 1,)
                end = (others[0][0] + 1 if others else 2**63,)
                for each in (self._sharers.get(key, []), self._dependants.get(key, [])):
                    between = each[bisect_left(each, start) : bisect_left(each, end)]
                    changed.update(reference for _, reference in between)
        self.recount(changed)


def _count(counter: Counter[_Key], key: _Key, amount: int) -> None:
    counter[key] += amount
    if not counter[key]:
        del counter[key]


def _sort_in(
    lists: dict[_Key, list[tuple[int, str]]], key: _Key, entry: tuple[int, str], sign: int
) -> int:
    """Add an entry to a sorted list (1), or remove it (-1). Return its position."""
    entries = lists.setdefault(key, [])
    position = bisect_left(entries, entry)
    if sign > 0:
        insort(entries, entry)
    else:
        del entries[position]
    if not entries:
        del lists[key]
    return position
