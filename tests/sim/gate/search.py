"""Checks the contract in each state: what callers have seen, they could see without a fault."""

import functools
import itertools
from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Any

from tests.sim.gate.world import KINDS, Model, Setup, World

History = tuple[Any, ...]


class ViolationError(AssertionError):
    """A state breaks the contract, or the promise to hide a fault."""


def all_setups() -> Iterator[Setup]:
    """Yield each way to give three calls to one or two callers."""
    for calls in itertools.product(KINDS, repeat=3):
        yield Setup((calls,), cancels=False)
        for has_epochs in (True, False):
            yield Setup((calls[:2], calls[2:]), has_epochs)


def _states(
    setup: Setup, simplify: Callable[[History], History], parents: dict[World, World | None]
) -> Iterator[World]:
    model = Model(setup)
    stack = [model.first()]
    parents[stack[0]] = None
    while stack:
        yield (world := stack.pop())
        for found in model.successors(world):
            is_unchanged = found.history is world.history
            successor = found if is_unchanged else found._replace(history=simplify(found.history))
            count = len(parents)
            parents.setdefault(successor, world)  # this hashes a state only once
            if len(parents) > count:
                stack.append(successor)


def _normalize(history: History) -> tuple[History, frozenset[tuple[int, int]]]:
    """Give the first random value that callers have seen of each call the number 0.

    Returns:
        That history, and those first values.
    """
    first: dict[int, int] = {}

    def rename(item: Any) -> Any:
        if not isinstance(item, tuple):
            return item
        if len(item) == 2 and all(type(it) is int for it in item):
            return item[0], int(first.setdefault(*item) != item[1])
        return tuple(map(rename, item))

    return tuple(map(rename, history)), frozenset(first.items())


def _allowed(setup: Setup) -> dict[History, int]:
    """Return all histories without a fault. Those with the same number can go on the same way."""
    worlds = _states(setup._replace(faults=0, bug=""), lambda it: it, {})
    next_events = defaultdict[History, set[Any]](set)
    numbers: dict[frozenset[Any], int] = {}
    allowed = {}
    for history in sorted({it.history for it in worlds}, key=len, reverse=True):
        number = allowed[history] = numbers.setdefault(
            frozenset(next_events[history]), len(numbers)
        )
        next_events[history[:-1]].add((history[-1:], number))
    return allowed


def explore(setup: Setup) -> int:
    """Visit all states of a setup, and return their number. Raises a ViolationError."""
    allowed = _allowed(setup)
    examples: dict[Any, History] = {}
    forbidden = set[History]()

    @functools.cache
    def simplify(history: History) -> History:
        normal, values = _normalize(history)
        if normal not in allowed:
            forbidden.add(history)
            return history
        return examples.setdefault((allowed[normal], values), history)

    kinds = {kind for calls in setup.callers for kind in calls}
    is_sequential = len(setup.callers) == 1 and not setup.cancels
    must_hide = is_sequential and not kinds & {"serve", "stream"}
    parents: dict[World, World | None] = {}
    for world in _states(setup, simplify, parents):
        if (forbidden and world.history in forbidden) or (must_hide and world.errors):
            path = [world]
            while (parent := parents[path[-1]]) is not None:
                path.append(parent)
            lines = (f"{it.epoch} {it.clients} {it.processes[1:]}" for it in reversed(path))
            raise ViolationError("\n".join((f"{setup}: {world.history}", *lines)))
    return len(parents)
