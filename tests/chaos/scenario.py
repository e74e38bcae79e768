"""The form of a scenario: one row of docs/failure-contract.md."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TypeAlias

from tests.chaos.testbed import Testbed

Run: TypeAlias = Callable[[Testbed], Awaitable[float]]


@dataclass(frozen=True, slots=True)
class Scenario:
    """A fault, and what is promised about it.

    Attributes:
        name: As in docs/failure-contract.md, and for `--only`.
        measures: What takes the time that `run` returns.
        bound_s: The longest time that the contract allows.
        run: Injects the fault, heals it, and returns a time in seconds. It raises an error if
            acknowledged work is lost, or if the fault had no effect.
    """

    name: str
    measures: str
    bound_s: float
    run: Run


def scenario(name: str, measures: str, bound_s: float) -> Callable[[Run], Scenario]:
    """Make a scenario of a function."""
    return lambda run: Scenario(name, measures, bound_s, run)
