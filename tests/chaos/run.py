"""Breaks a real cluster in each way that docs/failure-contract.md lists, and checks the promises.

    python -m tests.chaos.run                   # all rows: make chaos
    python -m tests.chaos.run --only leader     # one row

Needs root, iproute2, nftables and a C compiler. Everything runs in namespaces of its own, whose
processes end with this program. The exit status is 1 if a promise or a time bound is broken.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from rich.console import Console
from rich.table import Table

from tests.chaos.scenario import Scenario
from tests.chaos.scenarios import SCENARIOS
from tests.chaos.testbed import Testbed, run_testbed
from tests.rigs.network import enter_namespaces

#: What the preparation of a scenario and its end may take in addition to the bound, so that a run
#: always ends.
_SETUP_S: Final = 90.0
_PROBLEM_LENGTH_MAX: Final = 300
#: Columns of the table if the output is a file.
_TABLE_WIDTH: Final = 130


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a scenario.

    Attributes:
        name: Name of the scenario.
        measures: What took the time.
        measured_s: The time; None if the scenario failed.
        bound_s: The longest time that the contract allows.
        problem: What was broken; empty if nothing was.
        load: How many programs wanted to run on each CPU of this machine. A time above the bound
            does not break the contract if it is in proportion to that.
    """

    name: str
    measures: str
    measured_s: float | None
    bound_s: float
    problem: str
    load: float

    @property
    def is_late(self) -> bool:
        """Whether it took longer than the contract allows."""
        return self.measured_s is not None and self.measured_s > self.bound_s


async def run_all(scenarios: Sequence[Scenario], directory: Path) -> list[Outcome]:
    """Run scenarios on one cluster, one after the other.

    If the cluster does not recover from a fault, the scenarios after it are missing in the result.
    """
    outcomes = []
    async with run_testbed(directory) as testbed:
        for each in scenarios:
            begin = time.monotonic()
            measured_s, problem = await _run_one(each, testbed)
            is_healed = await _heal(testbed)
            load = os.getloadavg()[0] / (os.cpu_count() or 1)
            if not is_healed:
                problem = problem or "the cluster has not recovered"
            elif measured_s is not None and measured_s > each.bound_s * max(load, 1.0):
                problem = "too slow"
            took_s = time.monotonic() - begin
            print(f"{each.name}: {problem or 'kept'} ({took_s:.0f} s)", file=sys.stderr, flush=True)
            outcomes.append(
                Outcome(each.name, each.measures, measured_s, each.bound_s, problem, load)
            )
            if not is_healed:
                break
    return outcomes


async def _run_one(scenario: Scenario, testbed: Testbed) -> tuple[float | None, str]:
    """Return the measured time of a scenario, and what was broken."""
    try:
        async with asyncio.timeout(scenario.bound_s + _SETUP_S):
            measured_s = await scenario.run(testbed)
    except Exception as error:  # noqa: BLE001 - the other rows still count
        # The end of a scenario can fail too, and hide the first error.
        traceback.print_exception(error)
        while isinstance(error, ExceptionGroup):
            error = error.exceptions[0]
        return None, f"{type(error).__name__}: {error}"[:_PROBLEM_LENGTH_MAX]
    return measured_s, ""


async def _heal(testbed: Testbed) -> bool:
    """End all faults. Return whether the cluster works again."""
    try:
        await testbed.heal()
    except AssertionError:
        return False
    return True


def show(outcomes: Sequence[Outcome]) -> None:
    """Print a table."""
    table = Table("fault", "what was measured", "measured", "bound", "contract")
    console = Console()
    if not console.is_terminal:
        console.width = _TABLE_WIDTH
    for each in outcomes:
        measured = "" if each.measured_s is None else f"{each.measured_s:.1f} s"
        if each.problem:
            verdict = f"[red]BROKEN[/]: {each.problem}"
        elif each.is_late:
            verdict = f"[yellow]kept[/], but {each.load:.0f} programs shared each CPU"
        else:
            verdict = "[green]kept[/]"
        table.add_row(each.name, each.measures, measured, f"{each.bound_s:g} s", verdict)
    console.print(table)


def main() -> int:
    """Run the command line. Return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__)
    names = [each.name for each in SCENARIOS]
    parser.add_argument("--only", action="append", choices=names, metavar="NAME")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the results to a file")
    arguments = parser.parse_args()
    enter_namespaces("tests.chaos.run")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    chosen = [each for each in SCENARIOS if not arguments.only or each.name in arguments.only]
    with tempfile.TemporaryDirectory(prefix="prism-chaos-") as directory:
        try:
            outcomes = asyncio.run(run_all(chosen, Path(directory)))
        except KeyboardInterrupt:
            print("chaos: stopped", file=sys.stderr)
            return 130
    show(outcomes)
    if arguments.json:
        arguments.json.write_text(json.dumps([asdict(each) for each in outcomes], indent=2) + "\n")
    is_kept = len(outcomes) == len(chosen) and not any(each.problem for each in outcomes)
    return 0 if is_kept else 1


if __name__ == "__main__":
    sys.exit(main())
