"""The copies in the object store, and the folders that can be removed.

A folder has three states, in this order: uploading, referenced by copies, and garbage. It never
returns to an earlier state, and its name is never used again. So any node can remove garbage at any
time, however late, and however many nodes write meanwhile. A backup holds the folders that it
needs, also those of logs: they are removed only when the hold has ended.

See `state.commands` before you change a command.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from prism_contract.image_names import split_owner

#: Maximum number of garbage folders per owner and store. Each failed upload adds one, so at this
#: limit the owner's new uploads are refused.
GARBAGE_MAX: Final = 50_000
#: The first command version with `HoldFolders`.
HOLDS_VERSION: Final = 3


class Folder(Struct, frozen=True, array_like=True, gc=False):
    """A folder in an object store.

    Attributes:
        store: BUCKET[/PREFIX].
        reference: The key of the catalogue row whose data this folder holds.
    """

    name: str
    store: str
    reference: str

    @property
    def owner(self) -> str:
        """The owner of its row."""
        return split_owner(self.reference)[0]


class StoredCopy(Struct, frozen=True, array_like=True, gc=False):
    """A copy of a catalogue object in an object store.

    Attributes:
        needs: Names of the other folders that have some of its chunks.
        fingerprints: Hashes of identifiers, such as layer ids, that related copies have in common.
            Copies with a common fingerprint probably have common chunks.
    """

    folder: Folder
    needs: tuple[str, ...] = ()
    fingerprints: tuple[int, ...] = ()

    @property
    def names(self) -> set[str]:
        """The names of all folders that this copy needs."""
        return {self.folder.name, *self.needs}


class Hold(Struct, frozen=True, array_like=True, gc=False):
    """Keeps a folder for a backup. The name of a log's folder is the id of the log."""

    name: str
    until_ms: int


class HoldFolders(Struct, frozen=True, array_like=True, gc=False, tag=114):
    """Keeps all folders that are in use for some time, for a backup. Result: Applied."""

    duration_ms: int


class BeginUpload(Struct, frozen=True, array_like=True, gc=False, tag=111):
    """Reserves a new folder for a catalogue row, if the row still exists.

    The folder of an earlier upload of the row becomes garbage. Result: Applied, or Refused.
    """

    folder: Folder


class FinishUpload(Struct, frozen=True, array_like=True, gc=False, tag=112):
    """Records a copy, unless one of its folders has become garbage. Result: Applied, or Refused."""

    copy: StoredCopy


class ForgetFolders(Struct, frozen=True, array_like=True, gc=False, tag=113):
    """Forgets garbage that was removed from its store. Result: Applied."""

    names: tuple[str, ...]


class StoredCopies:
    """The folders of the object stores. Only commands may change them."""

    def __init__(self) -> None:
        # Durable.
        #: By reference.
        self.copies: dict[str, StoredCopy] = {}
        self.uploads: dict[str, Folder] = {}
        #: By name, the oldest first.
        self.garbage: dict[str, Folder] = {}
        #: By name. A hold that has ended stays here until the next backup.
        self.holds: dict[str, Hold] = {}

        # Derived.
        #: By store and name: the number of copies that need a folder.
        self._ref_counts = Counter[tuple[str, str]]()
        #: By store and owner: the garbage without a hold. Backups must not cause refusals.
        self._garbage_counts = Counter[tuple[str, str]]()

    def is_held(self, name: str, now_ms: int) -> bool:
        """Return whether a backup may still need a folder."""
        return name in self.holds and self.holds[name].until_ms > now_ms

    def hold(self, logs: Iterable[Hold], now_ms: int, until_ms: int) -> None:
        """Hold the folders of some logs, and those of all copies. No hold becomes shorter."""
        self.holds = {name: it for name, it in self.holds.items() if it.until_ms > now_ms}
        for each in (*logs, *(Hold(name, until_ms) for _, name in sorted(self._ref_counts))):
            if not self.is_held(each.name, each.until_ms):
                self.holds[each.name] = each
        self._garbage_counts = Counter(
            (it.store, it.owner) for it in self.garbage.values() if it.name not in self.holds
        )

    def begin(self, folder: Folder) -> bool:
        """Begin an upload; return False if too much garbage waits."""
        if self._garbage_counts[folder.store, folder.owner] >= GARBAGE_MAX:
            return False
        if self.uploads.get(folder.reference, folder) != folder:
            self._discard(self.uploads[folder.reference])
        self.uploads[folder.reference] = folder
        return True

    def finish(self, copy: StoredCopy) -> bool:
        """End an upload; return False if it was given up, or needs a folder that is garbage."""
        folder = copy.folder
        if self.uploads.get(folder.reference) != folder:
            return False
        if not all(self._ref_counts[folder.store, name] for name in copy.needs):
            return False
        del self.uploads[folder.reference]
        earlier = self.copies.get(folder.reference)
        self._add(copy)
        if earlier is not None:
            self._release(earlier)
        return True

    def remove(self, reference: str) -> None:
        """Remove the copy and the upload of a row. Folders that nothing needs become garbage."""
        if (upload := self.uploads.pop(reference, None)) is not None:
            self._discard(upload)
        if (copy := self.copies.pop(reference, None)) is not None:
            self._release(copy)

    def _release(self, copy: StoredCopy) -> None:
        """Mark the folders that only this copy has needed as garbage."""
        store = copy.folder.store
        for name in sorted(copy.names):
            self._ref_counts[store, name] -= 1
            if not self._ref_counts[store, name]:
                del self._ref_counts[store, name]
                self._discard(replace(copy.folder, name=name))

    def forget(self, names: Iterable[str]) -> None:
        """Drop the records of garbage folders that were deleted from their store."""
        for name in names:
            if (folder := self.garbage.pop(name, None)) is not None and name not in self.holds:
                self._garbage_counts[folder.store, folder.owner] -= 1

    def load(
        self,
        copies: Iterable[StoredCopy],
        uploads: Iterable[Folder],
        garbage: Iterable[Folder],
        holds: Iterable[Hold],
    ) -> None:
        """Fill an empty table."""
        self.holds = {each.name: each for each in holds}
        for copy in copies:
            self._add(copy)
        self.uploads = {each.reference: each for each in uploads}
        for each in garbage:
            self._discard(each)

    def _add(self, copy: StoredCopy) -> None:
        self.copies[copy.folder.reference] = copy
        self._ref_counts.update((copy.folder.store, name) for name in copy.names)

    def _discard(self, folder: Folder) -> None:
        self.garbage[folder.name] = folder
        if folder.name not in self.holds:
            self._garbage_counts[folder.store, folder.owner] += 1
