"""Checks whether the history of one register is linearizable (Wing and Gong 1993, Lowe 2017).

The search builds an order of the operations step by step. The next operation must have begun before
any other remaining operation ended, and a register must give the same answer. If no operation fits,
the search goes back. Lowe's improvement makes it fast: each combination of completed operations and
register value is tried only once.

An operation without an answer may take effect at any time after it began, or never.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Sequence
from dataclasses import dataclass

UNKNOWN_END = math.inf


class Kind(enum.Enum):
    """The kind of an operation."""

    READ = "read"
    WRITE = "write"
    CAS = "cas"


@dataclass(frozen=True)
class Operation:
    """One operation on one register.

    Attributes:
        kind: The kind of the operation.
        begin: When the operation was sent.
        end: When its answer arrived; `UNKNOWN_END` if there was none.
        value: WRITE and CAS: the new value. READ: the value that was read.
        expected: CAS: the old value that the operation requires.
        succeeded: CAS: whether the answer said that the value was replaced.
    """

    kind: Kind
    begin: float
    end: float
    value: int
    expected: int = 0
    succeeded: bool = True

    def apply(self, value: int) -> int | None:
        """Return the register's value after the operation; None if the answer is impossible."""
        is_known = self.end != UNKNOWN_END
        if self.kind is Kind.READ:
            return value if not is_known or value == self.value else None
        if self.kind is Kind.WRITE:
            return self.value
        swaps = value == self.expected
        if is_known and swaps != self.succeeded:
            return None
        return self.value if swaps else value


class TooHardError(Exception):
    """The search has reached its limit without a result."""


def is_linearizable(
    history: Sequence[Operation], initial: int = 0, steps_max: int = 200_000
) -> bool:
    """Return whether some order of the operations explains every answer.

    The order must respect time: an operation that ended before another began comes first.

    Args:
        history: Operations on one register, in any order.
        initial: The register's value before all operations.
        steps_max: Maximum number of steps of the search.

    Raises:
        TooHardError: The search needs more than `steps_max` steps.
    """
    # Reads without an answer do not restrict the order.
    operations = sorted(
        (op for op in history if op.kind is not Kind.READ or op.end != UNKNOWN_END),
        key=lambda op: (op.end, op.begin),
    )
    wanted = sum(1 << i for i, op in enumerate(operations) if op.end != UNKNOWN_END)
    seen: set[tuple[int, int]] = set()
    stack: list[tuple[int, int]] = [(0, initial)]
    steps = 0
    while stack:
        done, value = stack.pop()
        if done & wanted == wanted:
            return True
        if (done, value) in seen:
            continue
        seen.add((done, value))
        steps += 1
        if steps > steps_max:
            raise TooHardError(f"{len(operations)} operations, {steps} steps")
        # The stack is last in, first out, so the operations that end first are pushed last and
        # tried first.
        stack.extend(reversed(_next(operations, done, value)))
    return False


def _next(operations: Sequence[Operation], done: int, value: int) -> list[tuple[int, int]]:
    """Return the possible next steps: the completed operations as a bit set, and the value."""
    found: list[tuple[int, int]] = []
    first_end = UNKNOWN_END
    # The operations are sorted by end, so the first remaining one ends first. Completed operations
    # at the front are skipped in one step.
    front = (~done & (done + 1)).bit_length() - 1
    for i in range(front, len(operations)):
        if done >> i & 1:
            continue
        operation = operations[i]
        first_end = min(first_end, operation.end)
        if operation.begin <= first_end:
            after = operation.apply(value)
            if after is not None:
                found.append((done | 1 << i, after))
    return found
