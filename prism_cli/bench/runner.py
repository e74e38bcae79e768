"""Runs the rounds of workloads. An error ends one workload's round, and the others still run."""

import os
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from typing import NamedTuple

from prism_cli.bench.figures import Bar, Outcome, Round
from prism_cli.bench.target import Target
from prism_contract.errors import PrismError


@dataclass(frozen=True, slots=True)
class Size:
    """Size of the workloads, as chosen by the user."""

    #: Duration of workloads with a fixed rate.
    seconds: float = 60.0
    #: Limit for the number of sandboxes, commands and simulated agents.
    count_max: int | None = None

    def limit(self, default: int) -> int:
        """Return `default`, or the user's limit if that is lower."""
        return default if self.count_max is None else min(default, self.count_max)


@dataclass(frozen=True, slots=True)
class Workload:
    """A workload, and its targets on a machine with two cores."""

    name: str
    summary: str
    run: Callable[[Target, Size], Round]
    bars: tuple[Bar, ...] = ()
    #: Returns why the workload cannot run on a cluster, or None if it can run.
    why_not: Callable[[Target], str | None] = Target.why_no_simulation


class Part(NamedTuple):
    """Workloads, and a function that returns the cluster on which they run in one round."""

    start: Callable[[Size], AbstractContextManager[Target]]
    workloads: Sequence[Workload]


def run_rounds(
    parts: Sequence[Part], rounds: int, size: Size, save: Callable[[Sequence[Outcome]], None]
) -> None:
    """Run all workloads once per round, and save all outcomes after each workload.

    This puts minutes between two rounds of the same workload, so a short disturbance of the machine
    affects only one of them.
    """
    outcomes = {
        workload.name: Outcome(workload.name, workload.summary, workload.bars)
        for part in parts
        for workload in part.workloads
    }
    save(list(outcomes.values()))
    for number in range(rounds):
        for part in parts:
            try:
                with part.start(size) as target:
                    for workload in part.workloads:
                        sys.stderr.write(f"round {number + 1} of {rounds}: {workload.name} … ")
                        sys.stderr.flush()
                        started = time.monotonic()
                        problem = _run_one(target, workload, size, outcomes[workload.name])
                        sys.stderr.write(f"{time.monotonic() - started:.1f} s{problem or ''}\n")
                        save(list(outcomes.values()))
            except AssertionError as error:
                # A cluster that bench/ manages did not start in time, or did not clean up.
                for workload in part.workloads:
                    outcomes[workload.name].error = describe_error(error)
                save(list(outcomes.values()))


def _run_one(target: Target, workload: Workload, size: Size, outcome: Outcome) -> str | None:
    """Run one round of a workload. Return why it was skipped or failed, or None on success."""
    load_average = os.getloadavg()[0]
    try:
        outcome.skipped = workload.why_not(target) or ""
        if outcome.skipped:
            return f", skipped: {outcome.skipped}"
        result = workload.run(target, size)
        target.remove_run()
    # The other workloads may still work, and the earlier results must be kept. AssertionError comes
    # from the functions with which bench/ waits for its clusters.
    except (PrismError, TimeoutError, AssertionError, ExceptionGroup) as error:
        outcome.error = describe_error(error)
        # The next workload would count the remaining sandboxes as duplicates.
        with suppress(PrismError):
            target.remove_run()
        return f", failed: {outcome.error}"
    result.load_average = load_average
    outcome.rounds.append(result)
    return None


def describe_error(error: Exception) -> str:
    """Return an error as one line. For an exception group, describe its first error.

    Raises:
        Exception: The error is not one that can be expected from a workload.
    """
    first: BaseException = error
    while isinstance(first, BaseExceptionGroup):
        first = first.exceptions[0]
    if isinstance(first, PrismError):
        return f"{first.reason}: {first}"
    if isinstance(first, TimeoutError | AssertionError):
        return f"{type(first).__name__}: {first}"
    raise error
