"""Decides which node writes what to the object store (docs/adr/0139)."""

from __future__ import annotations

import functools
import zlib
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable
from typing import Final, NamedTuple

from prism_contract.downloads import RECORDINGS, owned_downloads, parse_version
from prism_contract.image_names import (
    SNAPSHOT,
    add_owner,
    forked_from,
    short_name,
    split_owner,
    without_owner,
)
from prism_control.state.catalogue import Catalogue, SavedRow, shared_name
from prism_control.state.machine import Machine
from prism_control.state.model import SNAPSHOTS_LABEL, NodeState, SandboxRow, object_store_of
from prism_control.state.stored import Folder

#: Uploads at the same time: in all, for one owner, and on one node.
UPLOADS_MAX, _OWNER_UPLOADS_MAX, _NODE_UPLOADS_MAX = 16, 8, 2
#: Rows that one pass examines.
_ROWS_AT_ONCE: Final = 500
#: After a failure, a row waits for this time, which doubles.
_RETRY_MIN_MS, _RETRY_MAX_MS = 2000, 600_000
#: Earlier copies in which an upload looks for its chunks. The node reads the indexes of each.
_BASES_MAX: Final = 3
#: A row has the time of the leader's clock, which can be ahead of that of the cluster.
_CLOCK_AHEAD_MS: Final = 5000
#: A sandbox can wait on its node before it looks up its image. This much of that time counts.
_START_MS: Final = 600_000
#: Stands for all images of an owner. No reference has this character.
_ANY_IMAGE: Final = "*"


class Upload(NamedTuple):
    """A node is to write its copy of a row to its object store."""

    row: SavedRow
    node_id: str
    store: str


class UploadPlanner:
    """Chooses the uploads. Each new leader creates a new one.

    A row needs one if it is meant to last, and no object store that a node has, has it.
    """

    def __init__(self) -> None:
        #: References that this round over the catalogue has not examined yet, the next one last.
        self._unexamined: list[str] = []
        #: By reference.
        self._running: dict[str, Upload] = {}
        #: By reference: the number of failures, and when the pause after the last one ends.
        self._failures: dict[str, tuple[int, int]] = {}

    @property
    def references(self) -> Iterable[str]:
        """The references of the rows that are being written."""
        return self._running.keys()

    def notice(self, references: Iterable[str]) -> None:
        """Examine new rows in the next pass, and not only when their turn comes."""
        self._unexamined += references

    def plan(self, machine: Machine, now_ms: int) -> list[Upload]:
        """Return the uploads to begin now. Call `finish` for each of them."""
        rows = machine.catalogue.rows
        stores = {object_store_of(node) for node in machine.nodes()} - {""} if rows else set()
        if not stores:
            self._unexamined.clear()
            return []
        if not self._unexamined:
            self._unexamined = list(reversed(rows))
            self._failures = {key: each for key, each in self._failures.items() if key in rows}
        uploads: list[Upload] = []
        for _ in range(min(_ROWS_AT_ONCE, len(self._unexamined))):
            if len(self._running) >= UPLOADS_MAX:
                break
            row = rows.get(self._unexamined.pop())
            if row is None or row.origin or row.expire_ms or row.reference in self._running:
                continue
            is_stored = machine.catalogue.store_of(row) in stores
            if not is_stored and (upload := self._choose(machine, row, now_ms)) is not None:
                self._running[row.reference] = upload
                uploads.append(upload)
        return uploads

    def finish(self, upload: Upload, now_ms: int, *, succeeded: bool) -> None:
        """Record that an upload has ended."""
        reference = upload.row.reference
        del self._running[reference]
        count, _ = self._failures.pop(reference, (0, 0))
        if not succeeded:
            pause_ms = min(_RETRY_MIN_MS << min(count, 20), _RETRY_MAX_MS)
            self._failures[reference] = count + 1, now_ms + pause_ms

    def _choose(self, machine: Machine, row: SavedRow, now_ms: int) -> Upload | None:
        failures, until_ms = self._failures.get(row.reference, (0, 0))
        running = self._running.values()
        of_owner = sum(each.row.owner == row.owner for each in running)
        if now_ms < until_ms or of_owner >= _OWNER_UPLOADS_MAX:
            return None
        nodes = [
            node
            for node in map(machine.node, machine.catalogue.holders(row))
            if node is not None and node.state is NodeState.READY and object_store_of(node)
            if not row.is_snapshot or (SNAPSHOTS_LABEL, "") in node.labels
        ]
        if not nodes:
            return None
        # First the node that has made it, which has all of it. After each failure the next one.
        node = sorted(nodes, key=lambda each: each.id != row.node_id)[failures % len(nodes)]
        if Counter(each.node_id for each in running)[node.id] >= _NODE_UPLOADS_MAX:
            return None
        return Upload(row, node.id, object_store_of(node))


def marks_of(texts: Iterable[str]) -> tuple[int, ...]:
    """Return `StoredCopy.marks` for texts that related copies share, such as the ids of layers."""
    return tuple(sorted({zlib.crc32(each.encode()) for each in texts if each}))


def choose_bases(catalogue: Catalogue, upload: Upload, marks: Iterable[int]) -> list[str]:
    """Return the folders that probably have the most chunks of an upload.

    They are of the same owner. So no project can notice, or depend on, the data of another.
    """
    left, bases = set(marks), list[str]()
    related = [
        (row.create_ms, copy)
        for row in catalogue.of_owner(upload.row.owner)
        if (copy := catalogue.stored.copies.get(row.reference)) is not None
        if copy.folder.store == upload.store and not left.isdisjoint(copy.marks)
    ]
    while related and len(bases) < _BASES_MAX:
        _, best = max(related, key=lambda it: (len(left.intersection(it[1].marks)), it[0]))
        bases.append(best.folder.name)
        left.difference_update(best.marks)
        related = [each for each in related if not left.isdisjoint(each[1].marks)]
    return bases


class Readers(NamedTuple):
    """The sandboxes that may read a retired copy.

    Attributes:
        groups: Lists that many copies share. Each has times at which sandboxes have looked up their
            images, the latest one last, with the ids of these sandboxes.
        since_ms: Those with an earlier time do not read this copy.
    """

    groups: tuple[list[tuple[int, str]], ...] = ()
    since_ms: int = 0

    def remain(self, exists: Callable[[str], bool]) -> bool:
        """Return whether one of them still exists. This drops others from the lists."""
        for group in self.groups:
            while group and not exists(group[-1][1]):
                group.pop()
        return any(group and group[-1][0] >= self.since_ms for group in self.groups)


def find_readers(
    machine: Machine, retired: Collection[Folder], *, of_any_image: bool = False
) -> dict[str, Readers]:
    """Return the sandboxes that may still read each retired copy, by the name of its folder.

    They load their image on demand. Those of a snapshot have all of its disk, but not of its image.
    The state does not say which image that is, or which one a digest meant. With `of_any_image`,
    the result has these, for all images that their project can use. Without it, it has those that
    were started by the name of the copy.

    One that has started before a row was created does not count. Otherwise a single sandbox would
    keep all later versions of its image, until so many wait that no upload can begin. Those with a
    recording may load any of its versions, also later ones.
    """
    groups = defaultdict[str, list[tuple[int, str]]](list)
    readers = {}
    for folder in retired:
        names, since_ms = [folder.reference], folder.create_ms - _CLOCK_AHEAD_MS
        if of_any_image:
            names = [add_owner(folder.owner, _ANY_IMAGE)]
        elif recording := parse_version(folder.reference)[0]:
            names, since_ms = [add_owner(folder.owner, RECORDINGS + recording)], 0
        readers[folder.name] = Readers(tuple(groups[each] for each in names), since_ms)
    names_of = functools.cache(_names_of)
    for row in machine.sandboxes() if retired else ():
        for name in names_of(row.spec.image, row.spec.downloads):
            if name in groups:
                groups[name].append((_has_image_ms(row), row.id))
    for group in groups.values():
        group.sort()
    return readers


def _names_of(image: str, downloads: str) -> set[str]:
    """Return the references of what a sandbox may load; those of recordings without a version."""
    owner, plain = split_owner(image)
    names = {short_name(image)} if image else set()
    if plain.startswith((SNAPSHOT, "sha256:")):
        names.add(add_owner(owner, _ANY_IMAGE))
    names |= set(map(shared_name, names))
    if downloads and (it := owned_downloads(downloads)).recording:
        names.add(add_owner(it.owner, RECORDINGS + it.recording))
    return names


def _has_image_ms(row: SandboxRow) -> int:
    """Return the latest time at which a sandbox has looked up its image."""
    # `ready_ms` alone would not do: each later start and resume changes it.
    latest_ms = row.schedule_ms + _START_MS
    time_ms = min(row.ready_ms, latest_ms) if row.ready_ms >= row.schedule_ms else latest_ms
    # A fork that still waits for a node has the image of its original.
    is_fork = time_ms < row.create_ms and forked_from(without_owner(row.spec.image))
    return row.create_ms if is_fork else time_ms
