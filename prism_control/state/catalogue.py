"""The catalogue: which objects exist, what refers to them, and who has replicas.

Only `_collect` removes rows: it garbage-collects an object when nothing refers to it any more. The
inventories of nodes are compared with the rows, but never add or remove a row.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from prism_contract.image_names import (
    SHARED,
    add_owner,
    project_of_owner,
    short_name,
    split_owner,
    without_owner,
)
from prism_contract.limits import MIB
from prism_control.state.amounts import AmountCounters
from prism_control.state.needs import Needs
from prism_control.state.nodes import Inventory, ReportedObject
from prism_control.state.objects import (
    SANDBOX_OWNED_KINDS,
    Kind,
    Lease,
    NodeReport,
    SavedRow,
    Series,
)
from prism_control.state.stored import StoredCopies
from prism_daemon_base.limit_use import LimitUse, of_projects
from prism_daemon_base.objects import (
    is_object,
    lease_of,
    split_lease,
    unknown_name,
    unknown_reference,
)

if TYPE_CHECKING:
    from _collections_abc import dict_values

#: Size of all rows, which each control node keeps in memory.
CATALOGUE_BYTES_MAX: Final = 256 * MIB
#: Size of the rows of one owner, so that one owner cannot fill the catalogue.
OWNER_BYTES_MAX: Final = 64 * MIB


class Status(enum.Enum):
    """The life-cycle status of an object reference."""

    #: It is being saved.
    LEASED = enum.auto()
    #: It has a row.
    LIVE = enum.auto()
    #: It was removed, or never committed. Nodes delete it, and it never comes back.
    TOMBSTONE = enum.auto()
    #: It may have been saved after the backup from which this state comes, so it stays.
    UNKNOWN = enum.auto()


class Catalogue:
    """The objects, the leases, and the reports of the nodes. Only commands may change them."""

    def __init__(self) -> None:
        # Durable.
        #: By reference, each parent before its children.
        self.rows: dict[str, SavedRow] = {}
        #: By id.
        self.leases: dict[str, Lease] = {}
        #: By id. Each start of a control node adds at most one.
        self.series: dict[str, Series] = {}
        #: By node id and reference.
        self._reports: dict[str, dict[str, ReportedObject]] = {}
        #: The same for the entries that only have a size.
        self._size_reports: dict[str, dict[str, ReportedObject]] = {}
        #: By node id: the number of objects that did not fit into the node's inventory.
        self._unlisted: dict[str, int] = {}
        #: References of the objects, except caches, of which no node has ever reported a replica.
        self.awaited: set[str] = set()
        self.stored = StoredCopies()

        # Derived.
        self.amounts = AmountCounters(self)
        self.needs = Needs(self.rows)
        #: The references by the names that point to them.
        self._names: dict[str, str] = {}
        #: By reference: the number of sandboxes, leases and mounts of snapshots that refer to it.
        self._pins = Counter[str]()
        #: By reference: an ordered set of the references of the object's children.
        self._children: dict[str, dict[str, None]] = {}
        #: The objects of the kind BASE, by their owners and digests.
        self._bases: dict[tuple[str, str, str], str] = {}
        self._by_owner: dict[str, dict[str, SavedRow]] = {}
        #: By owner and `SavedRow.id`: an ordered set of references.
        self._by_id: dict[tuple[str, str], dict[str, None]] = {}
        #: By reference and owner: how many of its pins belong to histories and logs.
        self._history_pins: dict[str, Counter[str]] = {}
        self._bytes = Counter[str]()
        self._all_bytes = 0
        #: By reference: the ids of the nodes that report it.
        self._reporters: dict[str, set[str]] = {}
        #: The references that nodes report, and that have no rows.
        self._without_rows: set[str] = set()
        #: Called with 1 when the snapshot of a step is added, and with -1 when it is removed.
        self.count_step: Callable[[SavedRow, int], None] = lambda _row, _sign: None

    # ── Names ────────────────────────────────────────────────────────────────────────────────

    def named(self, name: str) -> SavedRow | None:
        """Return the object to which a name of an owner points."""
        return self.rows.get(self._names.get(short_name(name), ""))

    def resolve(self, name: str) -> SavedRow | None:
        """Return the owner's object with this name, or else the shared image with this name."""
        return self.named(name) or self.named(add_owner(SHARED, split_owner(name)[1]))

    def with_digest(self, owner: str, digest: str, *, for_copy: bool = False) -> list[SavedRow]:
        """Return the objects with this `SavedRow.id` that an owner may use, its own objects first.

        Only this method turns a client's digest into objects (docs/architecture.md, invariant 13).

        Args:
            owner: The owner of the project that asks.
            digest: The digest of an image, or the id of a snapshot.
            for_copy: Also return a removed shared image to which a snapshot or a history of the
                owner refers. A copy of that snapshot needs the image.
        """
        owners = dict.fromkeys((owner, SHARED))
        rows = (self.rows[it] for each in owners for it in self._by_id.get((each, digest), ()))
        return [
            row
            for row in rows
            if row.owner == owner or row.is_named or (for_copy and self._is_needed_by(owner, row))
        ]

    def _is_needed_by(self, owner: str, row: SavedRow) -> bool:
        return owner in self._history_pins.get(row.reference, ()) or any(
            row.reference in (each.parent, *each.mounted) for each in self.of_owner(owner)
        )

    def reference_of(self, name: str) -> str:
        """Return the reference to which a name or a digest resolves, even of an UNKNOWN object.

        An empty value means that there is none.
        """
        if self._names and (row := self.resolve(name)) is not None:
            return row.reference
        if "sha256:" not in name:
            return self.unknown(name)
        rows = self.with_digest(*split_owner(short_name(name)))
        # A base has replicas only where its children are, so nothing else may depend on it.
        images = [it for it in rows if not it.is_snapshot and it.kind is not Kind.BASE]
        # An image may have been imported again, because the replicas of the older object are lost.
        return max(images, key=lambda it: (it.is_durable, it.is_named)).reference if images else ""

    def to_mount(self, name: str, digest: str) -> str:
        """Like `reference_of`, but if `digest` is given, the object must have this `SavedRow.id`.

        An object that has lost its name is still found while something pins it.
        """
        reference = self.reference_of(name)
        if not digest or (reference in self.rows and self.rows[reference].id == digest):
            return reference
        owner, plain = split_owner(short_name(name))
        matches = (
            row.reference
            for row in self.with_digest(owner, digest, for_copy=True)
            if self.is_pinned(row) and row.kind is not Kind.BASE
            if plain in (without_owner(row.name), digest)
        )
        return min(matches, default="")

    def unknown(self, name: str) -> str:
        """Return the reference of the UNKNOWN object that users see under a name; or empty."""
        if self._without_rows and (reference := unknown_reference(name)) in self._without_rows:
            return reference if self.status(reference) is Status.UNKNOWN else ""
        return ""

    def name_of(self, reference: str) -> str:
        """Return the name under which users see an object or a pulled image.

        An empty value means that there is none.
        """
        if (row := self.rows.get(reference)) is not None:
            return row.name if row.is_named else ""
        if is_object(reference):
            return unknown_name(reference) if self.status(reference) is Status.UNKNOWN else ""
        return "" if split_owner(reference)[0] == SHARED or self.resolve(reference) else reference

    # ── Objects ──────────────────────────────────────────────────────────────────────────────

    def status(self, reference: str) -> Status:
        """Return the life-cycle status of an object."""
        if reference in self.rows:
            return Status.LIVE
        if (lease := lease_of(reference)) in self.leases:
            return Status.LEASED
        key, number = split_lease(lease)
        series = self.series.get(key)
        if series is None or number > series.count or number in series.undecided:
            return Status.UNKNOWN
        return Status.TOMBSTONE

    def of_owner(self, owner: str) -> dict_values[str, SavedRow]:
        """Return the objects of an owner, with and without names, the oldest first."""
        return self._by_owner.get(owner, {}).values()

    def children(self, row: SavedRow) -> Iterable[SavedRow]:
        """Return the objects that have this object as their parent."""
        return map(self.rows.__getitem__, self._children.get(row.reference, ()))

    def is_pinned(self, row: SavedRow) -> bool:
        """Return whether a sandbox, a lease or the mount of a snapshot refers to an object."""
        return row.reference in self._pins

    def image_of(self, reference: str) -> str:
        """Return the reference of the image of a snapshot, or of an image itself.

        An empty value means that there is none.
        """
        row = self.rows.get(reference)
        return "" if row is None else row.parent if row.is_snapshot else reference

    def bases_of(self, row: SavedRow) -> list[SavedRow]:
        """Return the snapshots with data that the log of a step lacks, the latest first."""
        base = self.rows.get(row.base)
        return [] if base is None else [base, *self.bases_of(base)]

    def find_base(self, base: SavedRow, pin: str) -> SavedRow | None:
        """Return an existing object with the content of `base`, preferably the pinned image."""
        pinned = self.rows.get(self.image_of(pin))
        if pinned is not None and pinned.content == base.content:
            return pinned
        return self.rows.get(self._bases.get((base.owner, *base.content), ""))

    def limit_use(self) -> LimitUse:
        """Return how near the rows are to the limits of `has_room`."""
        use = of_projects("catalogue_rows", self._bytes, CATALOGUE_BYTES_MAX, OWNER_BYTES_MAX)
        return use._replace(project=project_of_owner(use.project) or use.project)

    def has_room(self, owner: str, more_bytes: int) -> bool:
        """Return whether the limits of the catalogue allow more rows."""
        return (
            self._bytes[owner] + more_bytes <= OWNER_BYTES_MAX
            and self._all_bytes + more_bytes <= CATALOGUE_BYTES_MAX
        )

    # ── Histories ────────────────────────────────────────────────────────────────────────────

    def keep_for_history(self, owner: str, added: Iterable[str], dropped: Iterable[str]) -> None:
        """Add and drop pins of histories. Ignores empty references."""
        for reference in filter(None, added):
            self._history_pins.setdefault(reference, Counter())[owner] += 1
            self.pin(reference)
        for reference in filter(None, dropped):
            self._history_pins[reference] -= Counter((owner,))
            if not self._history_pins[reference]:
                del self._history_pins[reference]
            self.unpin(reference)

    def is_kept_for_history(self, row: SavedRow) -> bool:
        """Return whether steps need an object, which must then survive a node as they do."""
        return row.reference in self._history_pins

    # ── Replicas ─────────────────────────────────────────────────────────────────────────────

    def is_needed(self, row: SavedRow) -> bool:
        """Return whether a history or another object needs replicas of `row`, even of a cache."""
        return self.is_kept_for_history(row) or self.needs.is_needed(row)

    def reported(self, node_id: str) -> Mapping[str, ReportedObject]:
        """Return the inventory of a node, by reference."""
        return self._reports.get(node_id, {})

    def unlisted(self, node_id: str) -> int:
        """Return the number of objects that did not fit into the inventory of a node."""
        return self._unlisted.get(node_id, 0)

    def reporters(self, reference: str) -> list[str]:
        """Return the ids of the nodes that have an object, or a part of it."""
        return sorted(self._reporters.get(reference, ()))

    def holders(self, row: SavedRow) -> list[str]:
        """Return the ids of the nodes that have a complete replica, even of unreachable nodes."""
        reporters = self.reporters(row.reference)
        return [each for each in reporters if not self._reports[each][row.reference].is_partial]

    def unreported(self) -> list[SavedRow]:
        """Return the objects that exist only on the node that saved them, and are not reported yet.

        A report can come after the commit, and a base is at first only a pulled image on its node.
        """
        rows = map(self.rows.__getitem__, sorted(self.awaited))
        return [row for row in rows if row.kind is not Kind.BASE or self.is_pinned(row)]

    def store_of(self, row: SavedRow) -> str:
        """Return the object store that has a replica; empty if none has."""
        copy = self.stored.copies.get(row.reference)
        return "" if copy is None else copy.folder.store

    def reported_as(self, status: Status) -> list[str]:
        """Return the reported references that have this status, which must not be LIVE."""
        return sorted(each for each in self._without_rows if self.status(each) is status)

    # ── Writing ──────────────────────────────────────────────────────────────────────────────

    def begin_lease(self, series_id: str, holder: str, pin: str, salt: str = "") -> Lease:
        """Return a new lease."""
        series = self.series.get(series_id, Series(series_id))
        self.series[series_id] = replace(series, count=series.count + 1)
        lease = Lease(f"{series_id}-{series.count + 1}" + (salt and f"x{salt}"), holder, pin)
        self.leases[lease.id] = lease
        self.pin(pin)
        return lease

    def keep_mounted(self, lease: Lease, mounted: tuple[str, ...]) -> None:
        """Pin the objects that the sandbox of a new lease mounts, until the lease ends."""
        self.leases[lease.id] = replace(lease, mounted=mounted)
        for reference in mounted:
            self.pin(reference)

    def end_lease(self, lease_id: str, added: Iterable[SavedRow] = ()) -> None:
        """End a lease, if it is open, and collect the `added` objects to which nothing refers."""
        if (lease := self.leases.pop(lease_id, None)) is not None:
            for row in added:
                self._collect(row.reference)
            for reference in (lease.pin, *lease.mounted):
                self.unpin(reference)

    def forget_leases(self) -> None:
        """End all leases without tombstones, because the state does not know how they ended."""
        for lease_id in list(self.leases):
            key, number = split_lease(lease_id)
            series = self.series[key]
            self.series[key] = replace(series, undecided=(*series.undecided, number))
            self.end_lease(lease_id)
        self.amounts.recount(self._without_rows.union(*self._size_reports.values()))

    def add(self, row: SavedRow) -> None:
        """Add an object. If an older object has the same name, the older one loses the name."""
        self._put(row)
        self._count(row, 1)
        self._by_id.setdefault((row.owner, row.id), {})[row.reference] = None
        self._without_rows.discard(row.reference)
        if not (row.is_cache or self.holders(row)):
            self.awaited.add(row.reference)
        if row.parent:
            self._children.setdefault(row.parent, {})[row.reference] = None
        if row.kind is Kind.STEP:
            self.count_step(row, 1)
        for reference in row.pins:
            self.pin(reference)
        if row.kind is Kind.BASE:
            self._bases[row.owner, *row.content] = row.reference
        if row.is_named:
            self.remove_name(self._names.get(row.name, ""))
            self._names[row.name] = row.reference
            self.amounts.count_name(row, 1)

    def remove_name(self, reference: str) -> bool:
        """Remove the name of an object. Return whether the object had a name."""
        row = self.rows.get(reference)
        if row is None or not row.is_named:
            return False
        del self._names[row.name]
        self._put(replace(row, is_named=False))
        self.amounts.count_name(row, -1)
        self._collect(reference)
        return True

    def pin(self, reference: str) -> None:
        """Add a pin, which protects an object from garbage collection.

        Ignores an empty reference.
        """
        if reference:
            self._pins[reference] += 1

    def unpin(self, reference: str) -> None:
        """Undo `pin`."""
        if reference and self._drop_pin(reference):
            self._collect(reference)

    def _drop_pin(self, reference: str) -> bool:
        """Remove one pin, and return whether it was the last pin of the object."""
        self._pins[reference] -= 1
        if is_last := not self._pins[reference]:
            del self._pins[reference]
        return is_last

    def _collect(self, reference: str) -> None:
        """Remove an object if nothing refers to it, then do the same for its parent and mounts."""
        # No recursion: each snapshot of a long chain can mount the one before it.
        candidates = [reference]
        while candidates:
            if (row := self.rows.get(reference := candidates.pop())) is None:
                continue
            has_name = row.is_named and row.kind not in SANDBOX_OWNED_KINDS
            if not (has_name or reference in self._pins or reference in self._children):
                self._remove(row)
                candidates += (row.parent, *filter(self._drop_pin, row.pins))

    def _remove(self, row: SavedRow) -> None:
        del self.rows[row.reference], self._by_owner[row.owner][row.reference]
        self._count(row, -1)
        del self._by_id[row.owner, row.id][row.reference]
        if not self._by_id[row.owner, row.id]:
            del self._by_id[row.owner, row.id]
        if not self._by_owner[row.owner]:
            del self._by_owner[row.owner], self._bytes[row.owner]
        if row.is_named:
            del self._names[row.name]
        if row.kind is Kind.BASE:
            del self._bases[row.owner, *row.content]
        if row.parent:
            del self._children[row.parent][row.reference]
            if not self._children[row.parent]:
                del self._children[row.parent]
        if row.reference in self._reporters:
            self._without_rows.add(row.reference)
        self.awaited.discard(row.reference)
        self.stored.remove(row.reference)
        if row.kind is Kind.STEP:
            self.count_step(row, -1)

    def _put(self, row: SavedRow) -> None:
        self.rows[row.reference] = self._by_owner.setdefault(row.owner, {})[row.reference] = row

    def _count(self, row: SavedRow, sign: int) -> None:
        self._bytes[row.owner] += sign * row.row_bytes
        self._all_bytes += sign * row.row_bytes
        self.amounts.count_row(row, sign)
        self.needs.count_row(row, sign)

    def set_report(
        self, node_id: str, inventory: Inventory, gone: Iterable[str] | None = None
    ) -> None:
        """Update the inventory of a node; see `SetNodeImages`."""
        report = self._reports.setdefault(node_id, {})
        sizes = self._size_reports.setdefault(node_id, {})
        if gone is None:
            gone = {*report, *sizes} - {item.reference for item in inventory.listed}
        for reference in (*gone, *(it.reference for it in inventory.listed if it.is_only_size)):
            self.amounts.count_report(node_id, ReportedObject(reference))
            sizes.pop(reference, None)
            if report.pop(reference, None) is not None:
                self._reporters[reference].remove(node_id)
                if not self._reporters[reference]:
                    del self._reporters[reference]
                    self._without_rows.discard(reference)
        for item in inventory.listed:
            self.amounts.count_report(node_id, item)
            if item.is_only_size:
                sizes[item.reference] = item
                continue
            sizes.pop(item.reference, None)
            report[item.reference] = item
            self._reporters.setdefault(item.reference, set()).add(node_id)
            if item.reference not in self.rows and is_object(item.reference):
                self._without_rows.add(item.reference)
            if not item.is_partial:
                self.awaited.discard(item.reference)
        self._unlisted[node_id] = inventory.unlisted
        if not (report or sizes or inventory.unlisted):
            del self._reports[node_id], self._size_reports[node_id], self._unlisted[node_id]

    def forget_sizes(self, node_id: str) -> None:
        """Stop counting the sizes of a lost node, because nobody can free its space."""
        listed = tuple(replace(it, size_bytes=None) for it in self.reported(node_id).values())
        self.set_report(node_id, Inventory(listed, self.unlisted(node_id)))

    # ── Snapshots of the state ───────────────────────────────────────────────────────────────

    def node_reports(self) -> tuple[NodeReport, ...]:
        """Return the reports of all nodes."""
        return tuple(
            NodeReport(key, Inventory((*items.values(), *sizes.values()), self._unlisted[key]))
            for key, items in self._reports.items()
            for sizes in [self._size_reports[key]]
        )

    def load(
        self,
        rows: Iterable[SavedRow],
        leases: Iterable[Lease],
        series: Iterable[Series],
        reports: Iterable[NodeReport],
    ) -> None:
        """Fill an empty catalogue. The caller adds the pins of sandboxes afterwards."""
        for row in rows:
            self.add(row)
        for lease in leases:
            self.keep_mounted(lease, lease.mounted)
            self.pin(lease.pin)
        self.series = {each.id: each for each in series}
        for report in reports:
            self.set_report(report.node_id, report.inventory)
