"""An index of names and ids by prefix.

Without it, each call for a name that does not exist would block the leader for 30 ms in a project
with 100,000 sandboxes.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from prism_contract.errors import AmbiguousError, NotFoundError

#: Stop counting the sandboxes that match a prefix at this number.
MATCHES_MAX: Final = 1000
#: With a single sorted list, each change would move all later keys. A lookup searches all lists.
_LISTS: Final = 256


class PrefixIndex:
    """Keys in several sorted lists. Duplicate keys are allowed."""

    def __init__(self) -> None:
        self._lists: defaultdict[int, list[str]] = defaultdict(list)

    def add(self, *keys: str) -> None:
        """Add keys."""
        for key in keys:
            insort(self._lists[hash(key) % _LISTS], key)

    def remove(self, *keys: str) -> None:
        """Remove keys that were added."""
        for key in keys:
            bucket = self._lists[hash(key) % _LISTS]
            del bucket[bisect_left(bucket, key)]

    def with_prefix(self, prefix: str) -> Iterator[str]:
        """Yield the keys that start with `prefix`, in an order that differs between processes."""
        for keys in self._lists.values():
            position = bisect_left(keys, prefix)
            while position < len(keys) and keys[position].startswith(prefix):
                yield keys[position]
                position += 1


def single_match(noun: str, reference: str, found: set[str]) -> str:
    """Return the only id in `found`.

    Raises:
        NotFoundError: `found` is empty.
        AmbiguousError: `found` has several ids.
    """
    if not found or not reference:
        raise NotFoundError(f"no {noun} {reference!r}", field=noun, metadata={"resource": noun})
    if len(found) > 1:
        count = (
            f"{len(found)} match" if len(found) < MATCHES_MAX else f"{MATCHES_MAX} or more match"
        )
        raise AmbiguousError(f"{reference!r} is the prefix of more than one {noun}: {count}")
    return found.pop()
