"""The in-memory part of the Raft log: the entries after the last compaction (§5.3, §7).

`Log` knows the entries, their terms, and which of them are on disk. It does not know the commit
index; the core never truncates the log below it.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import TYPE_CHECKING

from prism_control.raft.entry_codec import HEADER_BYTES
from prism_control.raft.errors import InvariantError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from prism_control.raft.types import Entry


def _term(entry: Entry) -> int:
    return entry.term


class Log:
    """The entries after `base_index`, up to and including `last_index`."""

    def __init__(self, base_index: int, base_term: int, entries: Sequence[Entry]) -> None:
        """Create the log from the entries on disk.

        Args:
            base_index: Index of the last compacted entry; 0 if there is none.
            base_term: Term of that entry.
            entries: All entries after `base_index`; all of them are durable.

        Raises:
            InvariantError: The entries are not contiguous, or their terms decrease.
        """
        self._entries: list[Entry] = []
        #: Index and term of the entry before the first one in memory. Compaction increases them.
        self.base_index = base_index
        self.base_term = base_term
        #: Index and term of the last entry; equal to the base if the log is empty.
        self.last_index = base_index
        self.last_term = base_term
        self.append(entries)
        #: All entries up to this index are on disk; base_index <= persisted <= last_index.
        self.persisted = self.last_index

    def append(self, entries: Sequence[Entry]) -> None:
        """Append `entries`. They are not durable until `persisted_to` is called.

        Raises:
            InvariantError: The entries do not follow the last one, or their terms decrease.
        """
        for entry in entries:
            if entry.index != self.last_index + 1 or entry.term < self.last_term:
                raise InvariantError(
                    f"entry {entry.index} of term {entry.term} cannot follow entry "
                    f"{self.last_index} of term {self.last_term}"
                )
            self._entries.append(entry)
            self.last_index = entry.index
            self.last_term = entry.term

    def truncate(self, index: int) -> None:
        """Remove the entry at `index` and all entries after it.

        Raises:
            InvariantError: There is no entry at `index`.
        """
        position = index - self.base_index - 1
        if not 0 <= position < len(self._entries):
            raise InvariantError(
                f"cannot truncate at {index}: the log has {self.base_index + 1}..{self.last_index}"
            )
        del self._entries[position:]
        self.last_index = index - 1
        self.last_term = self._entries[-1].term if self._entries else self.base_term
        self.persisted = min(self.persisted, self.last_index)

    def reset(self, index: int, term: int) -> None:
        """Remove all entries, because a snapshot up to `index` replaces the log."""
        self._entries.clear()
        self.base_index = self.last_index = self.persisted = index
        self.base_term = self.last_term = term

    def compact(self, index: int) -> None:
        """Remove the entries up to and including `index`, which must be persisted."""
        if index <= self.base_index:
            return
        if index > self.persisted:
            raise InvariantError(f"cannot compact to {index}: persisted is {self.persisted}")
        position = index - self.base_index
        self.base_term = self._entries[position - 1].term
        self.base_index = index
        del self._entries[:position]

    def persisted_to(self, index: int) -> None:
        """Record that all entries up to `index` are on disk."""
        if not self.persisted <= index <= self.last_index:
            raise InvariantError(
                f"persisted cannot go from {self.persisted} to {index}; last is {self.last_index}"
            )
        self.persisted = index

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if it is compacted or does not exist."""
        position = index - self.base_index
        if position == 0:
            return self.base_term
        if position < 0 or index > self.last_index:
            return None
        return self._entries[position - 1].term

    def first_conflict(self, entries: Sequence[Entry]) -> int:
        """Return how many of `entries` this log already contains.

        The entry before `entries` must match. Two entries with the same index and term are equal
        (Log Matching, §5.3).
        """
        held = self._entries
        position = entries[0].index - self.base_index - 1 if entries else 0
        for count, entry in enumerate(entries):
            if position + count >= len(held) or held[position + count].term != entry.term:
                return count
        return len(entries)

    def is_up_to_date(self, last_index: int, last_term: int) -> bool:
        """Whether a log with this last entry is at least as up to date as this log (§5.4.1)."""
        return (last_term, last_index) >= (self.last_term, self.last_index)

    def last_index_of_term(self, index: int, term: int) -> int:
        """Return the greatest index <= `index` whose entry has a term of at most `term`.

        Leader and follower use it to skip all entries of a conflicting term in one round trip (end
        of §5.3): the logs cannot match at an index where the term in one log is greater than any
        possible term in the other. For an index below the base the terms are unknown, so the result
        is an index that may still match.
        """
        end = min(index, self.last_index) - self.base_index
        if end < 0:
            return index
        position = bisect_right(self._entries, term, 0, end, key=_term)
        if position == 0 and self.base_term > term:
            return self.base_index - 1
        return self.base_index + position

    def slice(self, first: int, last: int) -> tuple[Entry, ...]:
        """Return the entries from `first` to `last`, both included.

        Raises:
            InvariantError: An entry is compacted or does not exist.
        """
        if first > last:
            return ()
        if first <= self.base_index or last > self.last_index:
            raise InvariantError(
                f"no entries {first}..{last}: the log has {self.base_index + 1}..{self.last_index}"
            )
        return tuple(self._entries[first - self.base_index - 1 : last - self.base_index])

    def bounded_slice(self, first: int, last: int, bytes_max: int) -> tuple[tuple[Entry, ...], int]:
        """Return entries from `first` up to at most `last`, limited to `bytes_max` when encoded.

        At least one entry is returned, even if it is larger than `bytes_max`.

        Returns:
            The entries, and their encoded size in bytes.
        """
        size_bytes = 0
        position = first - self.base_index - 1
        for index in range(first, last + 1):
            entry_bytes = HEADER_BYTES + len(self._entries[position].data)
            if size_bytes and size_bytes + entry_bytes > bytes_max:
                return self.slice(first, index - 1), size_bytes
            size_bytes += entry_bytes
            position += 1
        return self.slice(first, last), size_bytes
