"""Decides which node writes what to the object store (docs/adr/0139)."""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from prism_contract.downloads import RECORDINGS, owned_downloads, parse_version
from prism_contract.image_names import add_owner, short_name, split_owner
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


def find_readers(machine: Machine, retired: Collection[Folder]) -> dict[str, list[str]]:
    """Return for the folders of retired copies the ids of the sandboxes that may read these copies.

    They load their image on demand. Those of a snapshot have all of its disk, but not of its image.
    One that has started before a row was created does not count. Otherwise a single sandbox would
    keep all later versions of its image, until so much garbage waits that no upload can begin.
    Those with a recording may load any of its versions, also later ones.
    """
    by_image: dict[str, list[SandboxRow]] = {}
    by_recording: dict[str, list[str]] = {}
    for row in machine.sandboxes() if retired else ():
        if row.spec.downloads and (it := owned_downloads(row.spec.downloads)).recording:
            name = add_owner(it.owner, RECORDINGS + it.recording)
            by_recording.setdefault(name, []).append(row.id)
        if row.spec.image:
            by_image.setdefault(row.spec.image, []).append(row)
    by_name: dict[str, list[SandboxRow]] = {}
    for image, rows in by_image.items():
        # Also under the name of a shared image.
        for name in {short_name(image), shared_name(short_name(image))}:
            by_name.setdefault(name, []).extend(rows)
    return {
        each.name: by_recording.get(_without_version(each.reference))
        or [
            it.id
            for it in by_name.get(each.reference, ())
            if _has_image_ms(it) >= each.create_ms - _CLOCK_AHEAD_MS
        ]
        for each in retired
    }


def _has_image_ms(row: SandboxRow) -> int:
    """Return the latest time at which a sandbox has looked up its image."""
    # `ready_ms` alone would not do: each later start and resume changes it.
    latest_ms = row.schedule_ms + _START_MS
    return min(row.ready_ms, latest_ms) if row.ready_ms >= row.schedule_ms else latest_ms


def _without_version(reference: str) -> str:
    """Return the same text for all versions of a recording. Other references are not changed."""
    name = parse_version(reference)[0]
    return add_owner(split_owner(reference)[0], RECORDINGS + name) if name else reference
