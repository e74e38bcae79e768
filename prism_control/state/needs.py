"""Counts the replicas that objects must have because other objects need them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

from prism_control.state.objects import Kind, SavedRow


class _Need(NamedTuple):
    """The `copies` and `is_durable` of an object, which also apply to everything that it needs."""

    copies: int
    is_durable: bool


class Needs:
    """Passes the protection of each object on to its image, its mounts and its base, transitively.

    The counts are derived from the rows, so snapshots of the state do not store them. A lookup
    does not depend on the number of objects that need an object.

    Args:
        rows: The rows of the catalogue. A row is added after the rows that it needs, and is removed
            before them.
    """

    def __init__(self, rows: Mapping[str, SavedRow]) -> None:
        self._rows = rows
        #: By reference and need: how many objects have or inherit this need, and refer directly to
        #: the reference. No count is 0, and no counter is empty.
        self._counts: dict[str, Counter[_Need]] = {}

    def is_needed(self, row: SavedRow) -> bool:
        """Return whether a durable or replicated object needs `row`, which is then no cache."""
        return row.reference in self._counts

    def copies_of(self, row: SavedRow) -> int:
        """Return how many replicas an object should have, for itself and for those that need it."""
        needs = self._counts.get(row.reference)
        return max(row.copies, *(need.copies for need in needs)) if needs else row.copies

    def is_durable(self, row: SavedRow) -> bool:
        """Return whether an object is durable, or a durable object needs it."""
        return row.is_durable or any(it.is_durable for it in self._counts.get(row.reference, ()))

    def count_row(self, row: SavedRow, sign: int) -> None:
        """Count a row that is added (`sign` is 1) or removed (-1)."""
        if not (row.is_durable or row.copies > 1):
            return
        need = _Need(row.copies, row.is_durable)
        # No recursion: each snapshot of a long chain can mount the one before it.
        references = self._needed_by(row)
        while references:
            reference = references.pop()
            counts = self._counts.setdefault(reference, Counter())
            had_need = need in counts
            counts += Counter({need: sign})
            if not counts:
                del self._counts[reference]
            # Only the first and the last user change what the objects further down inherit.
            if had_need != (need in counts) and reference in self._rows:
                references += self._needed_by(self._rows[reference])

    def _needed_by(self, row: SavedRow) -> list[str]:
        parent = self._rows.get(row.parent)
        # Each replica of a snapshot has its base too. The log of a step does not.
        if parent is None or (parent.kind is Kind.BASE and row.kind is not Kind.STEP):
            return list(row.pins)
        return [parent.reference, *row.pins]
