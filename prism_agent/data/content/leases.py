"""Leases keep blobs while work uses them. They end with the agent's process."""

import threading
from collections import Counter
from collections.abc import Iterable
from typing import Self


class Leases:
    """The open leases, and the blobs that the collector must look at."""

    def __init__(self) -> None:
        #: Guards the fields. The collector holds it while it unlists a blob.
        self.lock = threading.Lock()
        self.open: set[Lease] = set()
        #: The number of leases of each blob that has one.
        self.counts = Counter[str]()
        #: The blobs that have lost a lease or a record. No other blob can be garbage.
        self.released: set[str] = set()

    def release(self, blobs: Iterable[str]) -> None:
        """Add to `released`. Thread-safe."""
        with self.lock:
            self.released.update(blobs)

    def all(self) -> list["Lease"]:
        """Return the open leases. Thread-safe."""
        with self.lock:
            return [*self.open]


class Lease:
    """Keeps blobs until `close`, or until the end of a `with` block. Thread-safe."""

    def __init__(self, leases: Leases, owner: str = "", blobs: Iterable[str] = ()) -> None:
        self._leases = leases
        self.owner = owner
        self.blobs: set[str] = set()
        #: Those of `blobs` that lose no chunk either; see `Collector.hold_chunks`.
        self.whole: set[str] = set()
        #: The sizes that count for the owner's account meanwhile, by `Charge.key`.
        self.spaces: dict[str, int] = {}
        with leases.lock:
            leases.open.add(self)
        for each in blobs:
            self.hold(each)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def hold(self, blob_id: str) -> None:
        """Keep a blob. Call this before you look for the blob, or add it."""
        with self._leases.lock:
            if self not in self._leases.open:  # a thread has outlived its cancelled caller
                self._leases.released.add(blob_id)
            elif blob_id not in self.blobs:
                self.blobs.add(blob_id)
                self._leases.counts[blob_id] += 1

    def close(self) -> None:
        """End the lease, unless it has ended."""
        leases = self._leases
        with leases.lock:
            if self in leases.open:
                leases.open.remove(self)
                leases.released |= self.blobs
                for blob_id in self.blobs:
                    leases.counts[blob_id] -= 1
                    if not leases.counts[blob_id]:
                        del leases.counts[blob_id]
