"""The manifest of the archive: its parts, and the objects that they need (docs/adr/0230).

Invariant: a history that was not removed is in exactly one place. It has a row in the state, or a
position in a part whose deletion vector does not mark that position.

See `state.commands` before you change a command, and `state.model` before you change a row.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from prism_control.state.catalogue import Catalogue
from prism_daemon_base.bitmaps import count_bits, has_bit

#: Maximum histories in a part. One command moves them there, and a reader decodes a whole part.
PART_HISTORIES_MAX: Final = 2048


class PartRow(Struct, frozen=True, array_like=True, gc=False):
    """An immutable file with finished histories of one owner.

    Attributes:
        id: The id of the log that stores the file.
        digest: The SHA-256 of the file. So no node can change a score or the options of a sandbox.
        count: The number of its histories.
        next_expire_ms: None of its remaining histories expires earlier.
        removed: The deletion vector: a bitmap of the positions that no longer count.
    """

    id: str
    owner: str
    digest: bytes
    count: int
    create_ms: int
    next_expire_ms: int
    removed: bytes = b""

    @property
    def remaining(self) -> int:
        """The number of its histories that still count."""
        return self.count - count_bits(self.removed)


class ArchivePin(Struct, frozen=True, array_like=True, gc=False):
    """Keeps an image or a snapshot for the archived histories of an owner.

    Attributes:
        create_ms: It counts only the histories of parts that are not older.
        expire_ms: When the last of them expires. The pin then ends, even if a part was lost.
    """

    owner: str
    reference: str
    create_ms: int
    count: int = 0
    expire_ms: int = 0


class Archive:
    """The parts and the pins of all owners. Only commands may change them."""

    def __init__(self, catalogue: Catalogue) -> None:
        self._catalogue = catalogue
        # Durable.
        #: By id, the oldest first.
        self.parts: dict[str, PartRow] = {}
        #: By owner and reference.
        self.pins: dict[tuple[str, str], ArchivePin] = {}

        # Derived.
        #: Another object whenever a part is added or dropped, or its log is released.
        self.version = object()
        #: The number of histories in all parts that still count.
        self.count = 0
        self._by_owner: dict[str, tuple[PartRow, ...]] = {}

    def load(self, parts: Iterable[PartRow], pins: Iterable[ArchivePin]) -> None:
        """Fill an empty archive."""
        for part in parts:
            self.put(part)
        for pin in pins:
            self.put_pin(pin)

    def of_owner(self, owner: str) -> tuple[PartRow, ...]:
        """Return the parts of an owner. The result is the same object until one of them changes."""
        if (parts := self._by_owner.get(owner)) is None:
            parts = tuple(it for it in self.parts.values() if it.owner == owner)
            if parts:
                self._by_owner[owner] = parts
        return parts

    def has(self, part_id: str, position: int) -> bool:
        """Return whether the history at a position still counts."""
        return part_id in self.parts and not has_bit(self.parts[part_id].removed, position)

    def put(self, part: PartRow) -> None:
        """Add or replace a part."""
        if (old := self.parts.get(part.id)) is None:
            self.version = object()
        self.count += part.remaining - (old.remaining if old else 0)
        self.parts[part.id] = part
        self._by_owner.pop(part.owner, None)

    def drop(self, part_id: str) -> None:
        """Forget a part, if there is one with this id."""
        self.version = object()
        if (part := self.parts.pop(part_id, None)) is not None:
            self.count -= part.remaining
            self._by_owner.pop(part.owner, None)

    def pin(self, part: PartRow, references: Iterable[str], expire_ms: int) -> None:
        """Keep the objects of one history of a new part."""
        for reference in references:
            key = part.owner, reference
            pin = self.pins.get(key) or ArchivePin(*key, part.create_ms)
            self.put_pin(replace(pin, count=pin.count + 1, expire_ms=max(pin.expire_ms, expire_ms)))

    def unpin(self, part: PartRow, references: Iterable[str]) -> None:
        """Undo `pin`."""
        for reference in references:
            pin = self.pins.get((part.owner, reference))
            if pin is not None and pin.create_ms <= part.create_ms:
                self.put_pin(replace(pin, count=pin.count - 1))

    def put_pin(self, pin: ArchivePin) -> None:
        """Add or replace a pin. One that counts no history ends."""
        if (key := (pin.owner, pin.reference)) not in self.pins:
            self._catalogue.keep_for_history(pin.owner, (pin.reference,), ())
        self.pins[key] = pin
        if not pin.count:
            del self.pins[key]
            self._catalogue.keep_for_history(pin.owner, (), (pin.reference,))
