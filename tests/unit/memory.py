"""Measures what an object keeps, without knowing its attributes."""

from collections import deque


def items_in(owner: object) -> int:
    """Return the number of items in the collections of an object, also in nested ones."""
    return sum(map(_count, vars(owner).values()))


def _count(value: object) -> int:
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list | set | deque):
        return len(value) + sum(map(_count, value))
    return 0
