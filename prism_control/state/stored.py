"""What the object store has, and which of its folders can be removed (docs/adr/0139).

A folder is first an upload, then needed by copies, and then garbage. It never goes back, and its
name is never used again. So any node can remove garbage at any time, however late, and however
many nodes write meanwhile. A copy whose row is gone is retired: it keeps its folders until the
leader releases it, because sandboxes may still read them.

See `state.commands` before you change a command.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from prism_contract.image_names import split_owner

#: Folders of one store that wait for their removal. Each failed upload adds one, so above this
#: number no upload begins. It also limits the retired copies, for each owner by itself.
GARBAGE_MAX: Final = 50_000


class Folder(Struct, frozen=True, array_like=True, gc=False):
    """A folder in an object store.

    Attributes:
        store: BUCKET[/PREFIX].
        reference: The row of the catalogue for which it is written. Empty for garbage.
        create_ms: When this row was created.
    """

    name: str
    store: str
    reference: str
    create_ms: int = 0

    @property
    def owner(self) -> str:
        """The owner of its row."""
        return split_owner(self.reference)[0]


class StoredCopy(Struct, frozen=True, array_like=True, gc=False):
    """The copy that an object store has of a row of the catalogue.

    Attributes:
        needs: Names of the other folders that have some of its chunks.
        marks: Copies with equal marks probably have equal chunks.
        image_digest: Of the image, or of the image of the snapshot; so is the next one.
    """

    folder: Folder
    needs: tuple[str, ...] = ()
    marks: tuple[int, ...] = ()
    image_digest: str = ""
    image_content_digest: str = ""

    @property
    def names(self) -> set[str]:
        """The names of all folders that must stay for it."""
        return {self.folder.name, *self.needs}


class BeginUpload(Struct, frozen=True, array_like=True, gc=False, tag=111):
    """Reserves a new folder for a row, if it still has this id. Result: Applied, or Refused.

    The folder of an earlier upload of the row becomes garbage.
    """

    folder: Folder
    id: str


class FinishUpload(Struct, frozen=True, array_like=True, gc=False, tag=112):
    """Records a copy, unless one of its folders has become garbage. Result: Applied, or Refused."""

    copy: StoredCopy


class ReleaseCopies(Struct, frozen=True, array_like=True, gc=False, tag=114):
    """Forgets retired copies that no sandbox reads any more. Result: Applied.

    Attributes:
        names: Of their own folders.
    """

    names: tuple[str, ...]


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
        #: By the name of their own folder.
        self.retired: dict[str, StoredCopy] = {}
        #: By name, the oldest first.
        self.garbage: dict[str, Folder] = {}

        # Derived.
        #: By store and name: the number of copies that need a folder, with the retired ones.
        self._users = Counter[tuple[str, str]]()
        #: By store.
        self._garbage_counts = Counter[str]()
        #: By owner.
        self._retired_counts = Counter[str]()

    def begin(self, folder: Folder) -> bool:
        """Begin an upload; return False if too much garbage waits."""
        waiting = self._garbage_counts[folder.store], self._retired_counts[folder.owner]
        if max(waiting) >= GARBAGE_MAX:
            return False
        if self.uploads.get(folder.reference, folder) != folder:
            self._discard(self.uploads[folder.reference])
        self.uploads[folder.reference] = folder
        return True

    def has_little_garbage(self, store: str) -> bool:
        """Return whether copies may be released. Too much garbage stops the uploads of all."""
        return self._garbage_counts[store] < GARBAGE_MAX // 2

    def finish(self, copy: StoredCopy) -> bool:
        """End an upload; return False if it was given up, or needs a folder that is garbage."""
        folder = copy.folder
        if self.uploads.get(folder.reference) != folder:
            return False
        if not all(self._users[folder.store, name] for name in copy.needs):
            return False
        del self.uploads[folder.reference]
        earlier = self.copies.get(folder.reference)
        self._add(copy)
        if earlier is not None:
            self._retire(earlier)
        return True

    def remove(self, reference: str) -> None:
        """Give up the copy and the upload of a row."""
        if (upload := self.uploads.pop(reference, None)) is not None:
            self._discard(upload)
        if (copy := self.copies.pop(reference, None)) is not None:
            self._retire(copy)

    def release(self, names: Iterable[str]) -> None:
        """Forget retired copies. The folders that only they have needed become garbage."""
        for copy in filter(None, (self.retired.pop(name, None) for name in names)):
            store = copy.folder.store
            self._retired_counts[copy.folder.owner] -= 1
            for name in sorted(copy.names):
                self._users[store, name] -= 1
                if not self._users[store, name]:
                    del self._users[store, name]
                    self._discard(replace(copy.folder, name=name))

    def forget(self, names: Iterable[str]) -> None:
        """Forget garbage."""
        for name in names:
            if (folder := self.garbage.pop(name, None)) is not None:
                self._garbage_counts[folder.store] -= 1

    def load(
        self,
        copies: Iterable[StoredCopy],
        uploads: Iterable[Folder],
        retired: Iterable[StoredCopy],
        garbage: Iterable[Folder],
    ) -> None:
        """Fill an empty table."""
        for copy in copies:
            self._add(copy)
        self.uploads = {each.reference: each for each in uploads}
        for copy in retired:
            self._use(copy)
            self._retire(copy)
        for each in garbage:
            self._discard(each)

    def _add(self, copy: StoredCopy) -> None:
        self.copies[copy.folder.reference] = copy
        self._use(copy)

    def _use(self, copy: StoredCopy) -> None:
        self._users.update((copy.folder.store, name) for name in copy.names)

    def _retire(self, copy: StoredCopy) -> None:
        self.retired[copy.folder.name] = replace(copy, marks=())
        self._retired_counts[copy.folder.owner] += 1

    def _discard(self, folder: Folder) -> None:
        self.garbage[folder.name] = Folder(folder.name, folder.store, "")
        self._garbage_counts[folder.store] += 1
