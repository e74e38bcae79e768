"""The snapshots of a node in memory, indexed so that no frequent question reads all of them."""

import bisect
from collections import Counter
from collections.abc import Hashable, Iterable
from typing import TypeVar

from prism_agent.data.snapshots.snapshot import Snapshot

_Key = TypeVar("_Key", bound=Hashable)


class SnapshotTable:
    """Change it only with `put` and `remove`. Other threads must copy a field before a loop."""

    def __init__(self) -> None:
        self.by_name: dict[str, Snapshot] = {}
        self.latest_first: list[Snapshot] = []
        #: The snapshots with `is_partial`, by name.
        self.partial: dict[str, Snapshot] = {}
        #: The snapshots that have a layer, by its id and their names.
        self.by_layer: dict[str, dict[str, Snapshot]] = {}
        # Each counter has the number of snapshots with a key, and no zeros.
        #: By `Snapshot.stack`.
        self.stacks = Counter[tuple[str, ...]]()
        #: By the id of a layer, without partial snapshots.
        self.complete_layers = Counter[str]()
        #: By the owner and the id of a layer.
        self.owned_layers = Counter[tuple[str, str]]()
        #: By the owner and the digest of the image.
        self.owned_images = Counter[tuple[str, str]]()
        self._watchers: list[set[str]] = []

    def watch(self) -> set[str]:
        """Return a set with all names. Each change adds a name, and the caller removes names."""
        self._watchers.append(names := {*self.by_name})
        return names

    def put(self, snapshot: Snapshot) -> None:
        """Add a snapshot, or replace one that has the same name, time and layers."""
        old = self.by_name.get(snapshot.name)
        self.by_name[snapshot.name] = snapshot
        self._count(snapshot, 1)
        if old is None:
            bisect.insort(self.latest_first, snapshot, key=age)
        else:  # in place, so that other threads never miss the snapshot
            self.latest_first[self._position(old)] = snapshot
            self.partial.pop(old.name, None)
            self._count(old, -1)
        if snapshot.is_partial:
            self.partial[snapshot.name] = snapshot
        for blob_id in snapshot.blobs:
            self.by_layer.setdefault(blob_id, {})[snapshot.name] = snapshot

    def remove(self, name: str) -> None:
        """Remove a snapshot, if it exists."""
        if (snapshot := self.by_name.pop(name, None)) is None:
            return
        del self.latest_first[self._position(snapshot)]
        self.partial.pop(name, None)
        for blob_id in {*snapshot.blobs}:
            del self.by_layer[blob_id][name]
            if not self.by_layer[blob_id]:
                del self.by_layer[blob_id]
        self._count(snapshot, -1)

    def _position(self, snapshot: Snapshot) -> int:
        first = bisect.bisect_left(self.latest_first, age(snapshot), key=age)
        return self.latest_first.index(snapshot, first)

    def _count(self, snapshot: Snapshot, change: int) -> None:
        blobs = snapshot.blobs
        _add(self.stacks, [snapshot.stack], change)
        _add(self.complete_layers, () if snapshot.is_partial else blobs, change)
        _add(self.owned_layers, ((snapshot.owner, each) for each in blobs), change)
        _add(self.owned_images, [(snapshot.owner, snapshot.image_digest)], change)
        for names in self._watchers:
            names.add(snapshot.name)


def age(snapshot: Snapshot) -> float:
    """Return a sort key that puts the latest snapshot first."""
    return -snapshot.create_time_s


def _add(counter: Counter[_Key], keys: Iterable[_Key], change: int) -> None:
    for key in keys:
        if count := counter[key] + change:
            counter[key] = count
        else:
            del counter[key]
