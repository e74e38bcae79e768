"""The simulated disk of a member. A write is durable as soon as its method returns."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from prism_control.raft.types import Entry, HardState, SnapshotMeta
from prism_control.storage.errors import CorruptStoreError


class MemoryLog:
    """Replaces `prism_control.storage.log.LogStore`."""

    def __init__(self, hard_state: HardState, entries: Sequence[Entry]) -> None:
        self.hard_state = hard_state
        self.snapshot = SnapshotMeta()
        self.entries = {entry.index: entry for entry in entries}

    def persist(
        self, hard_state: HardState | None, snapshot: SnapshotMeta | None, entries: Sequence[Entry]
    ) -> None:
        """Write the changes of one loop iteration."""
        if snapshot is not None:
            self.snapshot = snapshot
            self.entries.clear()
        if entries:
            while self.entries and next(reversed(self.entries)) >= entries[0].index:
                self.entries.popitem()
            self.entries |= {entry.index: entry for entry in entries}
        if hard_state is not None:
            self.hard_state = hard_state

    def compact(self, snapshot: SnapshotMeta, first_kept: int) -> None:
        """Record a snapshot, and drop the entries before `first_kept`."""
        self.snapshot = snapshot
        self.entries = {index: e for index, e in self.entries.items() if index >= first_kept}

    def in_order(self) -> list[Entry]:
        """Return all entries by index."""
        return [self.entries[index] for index in sorted(self.entries)]


class MemorySnapshots:
    """Replaces `prism_control.storage.snapshots.SnapshotStore`."""

    def __init__(self) -> None:
        self.files: dict[int, list[bytes]] = {}

    def write(self, index: int, chunks: Iterable[bytes]) -> int:
        """Write a snapshot; return its size in bytes."""
        self.files[index] = list(chunks)
        return sum(map(len, self.files[index]))

    def read(self, index: int) -> Iterator[bytes]:
        """Return the chunks of a snapshot.

        Raises:
            CorruptStoreError: There is no such snapshot.
        """
        if index not in self.files:
            raise CorruptStoreError(f"snapshot {index} is missing")
        return iter(self.files[index])

    def delete(self, index: int) -> None:
        """Delete a snapshot, if it exists."""
        self.files.pop(index, None)

    def prune(self, current: int, *, newer: bool = False) -> None:
        """Delete the snapshots older than `current`, and with `newer` also the later ones."""
        for index in list(self.files):
            if index < current or (newer and index > current):
                del self.files[index]
