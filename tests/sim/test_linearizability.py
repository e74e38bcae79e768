"""The linearizability checker gives the right answer for known histories."""

from __future__ import annotations

import itertools

import pytest

from tests.rigs.linearizability import (
    UNKNOWN_END,
    Kind,
    Operation,
    is_linearizable,
)


def write(begin: float, end: float, value: int) -> Operation:
    return Operation(Kind.WRITE, begin, end, value)


def read(begin: float, end: float, value: int) -> Operation:
    return Operation(Kind.READ, begin, end, value)


def cas(begin: float, end: float, expected: int, value: int, succeeded: bool = True) -> Operation:
    return Operation(Kind.CAS, begin, end, value, expected, succeeded)


LINEARIZABLE = {
    "a read during a write sees either": [write(0, 9, 1), read(1, 2, 0), read(3, 4, 1)],
    "concurrent writes in the other order": [write(0, 9, 1), write(0, 9, 2), read(10, 11, 1)],
    "an unanswered write that took effect late": [
        write(0, UNKNOWN_END, 1),
        read(5, 6, 0),
        read(7, 8, 1),
    ],
    "an unanswered write that never took effect": [
        write(0, UNKNOWN_END, 1),
        read(5, 6, 0),
        read(7, 8, 0),
    ],
    "one of two concurrent swaps succeeds": [
        cas(0, 9, 0, 1),
        cas(0, 9, 0, 2, succeeded=False),
        read(10, 11, 1),
    ],
    "an unanswered swap": [cas(0, UNKNOWN_END, 0, 1), read(2, 3, 0), read(4, 5, 1)],
}
NOT_LINEARIZABLE = {
    "a stale read": [write(0, 1, 1), write(2, 3, 2), read(4, 5, 1)],
    "a later read returns an older value": [write(0, 9, 1), read(1, 2, 1), read(3, 4, 0)],
    "an unanswered write read before it began": [read(0, 1, 1), write(2, UNKNOWN_END, 1)],
    "an unanswered write that is undone": [write(0, UNKNOWN_END, 1), read(2, 3, 1), read(4, 5, 0)],
    "two successful swaps of the same value": [cas(0, 9, 0, 1), cas(0, 9, 0, 2)],
    "a swap that failed without a reason": [cas(0, 1, 0, 1, succeeded=False)],
    "reads see concurrent writes in two orders": [
        write(0, 20, 1),
        write(0, 20, 2),
        read(1, 2, 1),
        read(3, 4, 2),
        read(5, 6, 1),
    ],
}


@pytest.mark.parametrize("history", LINEARIZABLE.values(), ids=LINEARIZABLE)
def test_linearizable_histories_are_accepted(history: list[Operation]) -> None:
    for order in itertools.islice(itertools.permutations(history), 24):
        assert is_linearizable(order)


@pytest.mark.parametrize("history", NOT_LINEARIZABLE.values(), ids=NOT_LINEARIZABLE)
def test_histories_that_are_not_linearizable_are_rejected(history: list[Operation]) -> None:
    for order in itertools.islice(itertools.permutations(history), 24):
        assert not is_linearizable(order)
