"""Decides when the object store may give up the copy of something removed (docs/adr/0139).

A sandbox that was started by the name of a copy keeps that copy. Of forks and some other sandboxes,
the state does not know the image. For them, and for the snapshots that the store does not have,
one copy of each image stays: the oldest.
"""

from collections.abc import Iterable

from prism_contract.downloads import parse_version
from prism_contract.image_names import SNAPSHOT
from prism_control.api.context import ApiContext
from prism_control.api.leader_memory import OwnedImage, images_of
from prism_control.scheduler.uploads import Readers, find_readers
from prism_control.state.catalogue import Catalogue, SavedRow
from prism_control.state.machine import Machine
from prism_control.state.model import SandboxState
from prism_control.state.stored import StoredCopy


class RetiredCopies:
    """Remembers who needs each retired copy, so that not every pass reads the whole state."""

    def __init__(self, api: ApiContext) -> None:
        self._api = api
        #: By folder: the sandboxes that were started by the name of the copy.
        self._readers: dict[str, Readers] = {}
        #: By the folder of the oldest copy of an image: a snapshot, or sandboxes, that need it.
        self._users: dict[str, SavedRow | Readers] = {}
        #: The folders of `_users` whose images may have got other users since.
        self._outdated: set[str] = set()

    def unneeded(self) -> list[str]:
        """Return the retired copies that can be released now, by their folders."""
        machine = self._api.machine()
        stored = machine.catalogue.stored
        retired = stored.retired
        new = [copy for name, copy in retired.items() if name not in self._readers]
        readers = self._readers | find_readers(machine, [each.folder for each in new])
        self._readers = {name: readers[name] for name in retired}

        oldest = _oldest(retired.values())
        changed = self._api.memory.take_passed_on() | set(map(_image_of, new))
        self._outdated |= {name for name, copy in oldest.items() if _image_of(copy) in changed}
        self._users = {name: each for name, each in self._users.items() if name in oldest}
        self._outdated &= self._users.keys()

        unread = [
            name
            for name, copy in retired.items()
            if stored.has_little_garbage(copy.folder.store)
            if not readers[name].remain(self._exists)
        ]
        candidates = [oldest[name] for name in unread if name in oldest]
        self._find_users(machine, [each for each in candidates if self._needs_search(each)])
        kept = {each.folder.name for each in candidates if self._is_used(each)}
        return [name for name in unread if name not in kept]

    def _needs_search(self, copy: StoredCopy) -> bool:
        """Return whether the known users of an image are gone, and there may be others."""
        name = copy.folder.name
        # Sandboxes may have started from a snapshot at any time.
        is_complete = isinstance(self._users.get(name), Readers) and name not in self._outdated
        return not is_complete and not self._is_used(copy)

    def _is_used(self, copy: StoredCopy) -> bool:
        if self._api.memory.is_passing_on(_image_of(copy)):
            return True
        user = self._users.get(copy.folder.name)
        if isinstance(user, SavedRow):
            return _is_unstored(self._api.machine().catalogue, user)
        return user is not None and user.remain(self._exists)

    def _find_users(self, machine: Machine, copies: list[StoredCopy]) -> None:
        if not copies:
            return
        snapshots = _unstored_snapshots(machine.catalogue)
        # An image that is still saved is read from its own copy, and is retired later.
        saved = (it for it in machine.catalogue.stored.copies.values() if not _is_snapshot(it))
        needed = _oldest([*saved, *copies])
        folders = [each.folder for each in copies if each.folder.name in needed]
        readers = find_readers(machine, folders, of_any_image=True)
        for copy in copies:
            name = copy.folder.name
            if name in needed:
                self._users[name] = snapshots.get(_image_of(copy)) or readers[name]
            else:
                self._users[name] = Readers()
            self._outdated.discard(name)

    def _exists(self, sandbox_id: str) -> bool:
        row = self._api.machine().sandbox_by_id(sandbox_id)
        return row is not None and row.state not in (SandboxState.DELETED, SandboxState.LOST)


def _image_of(copy: StoredCopy) -> OwnedImage:
    return copy.folder.owner, copy.image_digest, copy.image_content_digest


def _is_snapshot(copy: StoredCopy) -> bool:
    return copy.folder.reference.startswith(SNAPSHOT)


def _oldest(copies: Iterable[StoredCopy]) -> dict[str, StoredCopy]:
    """Return the oldest copy of each image in each store, by its folder."""
    found: dict[tuple[str, OwnedImage], StoredCopy] = {}
    for copy in sorted(copies, key=lambda it: it.folder.create_ms):
        if copy.image_digest and not parse_version(copy.folder.reference)[0]:  # no recording
            found.setdefault((copy.folder.store, _image_of(copy)), copy)
    return {each.folder.name: each for each in found.values()}


def _is_unstored(catalogue: Catalogue, row: SavedRow) -> bool:
    """Return whether a row still exists, and no object store has it."""
    now = catalogue.rows.get(row.reference)
    return now is not None and now.matches(row) and not catalogue.store_of(row)


def _unstored_snapshots(catalogue: Catalogue) -> dict[OwnedImage, SavedRow]:
    """Return for each image a snapshot that the store lacks. Its node may lack some chunks."""
    rows = (row for row in catalogue.rows.values() if row.details and not catalogue.store_of(row))
    return {image: row for row in rows for image in images_of(row)}
