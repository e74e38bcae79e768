"""Runs single cases of `large-steps-peer` and `large-steps-store`. Needs root.

python -m bench.large_steps --scale 0.05
python -m bench.large_steps files recovery --replica store --against HEAD~5
"""

import contextlib
import gc
import itertools
import os
import sys
import tempfile
from collections import defaultdict
from pathlib import Path
from typing import Annotated, Final, Literal

import typer

from bench import page
from bench.compare import checkout, print_side_by_side
from bench.large_steps.cases import CASES, WORKLOADS, join, measure, why_not
from bench.large_steps.lab import Setup
from bench.object_store import server_name
from prism_cli.bench.figures import Outcome, Round
from prism_cli.bench.report import as_data, describe, write_json, write_table
from prism_client import PrismError
from prism_client.sync.event_loop import run

#: The name of the side that is always measured.
_THIS: Final = "this checkout"
#: The results of the cases of one side, by the kind of replica and the number of the round.
_Results = dict[tuple[str, int], list[Round]]


def _try_case(case: str, setup: Setup) -> Round:
    try:
        return run(measure(case, setup))
    except PrismError as error:  # the other cases may still work
        print(f"  FAILED: {error.reason}: {error}", file=sys.stderr)
        return Round({}, {error.reason: 1})


def _outcomes(results: _Results) -> list[Outcome]:
    found = {key: Outcome(it.name, it.summary, it.bars) for key, it in WORKLOADS.items()}
    for (replica, _), cases in results.items():
        found[replica].rounds.append(join(cases))
    return [each for each in found.values() if each.rounds]


def main(
    cases: Annotated[list[str] | None, typer.Argument(help=f"Of: {', '.join(CASES)}.")] = None,
    replica: Annotated[Literal["peer", "store", "both"], typer.Option()] = "both",
    scale: Annotated[float, typer.Option(min=0.001, help="Factor for files and bytes.")] = 1.0,
    image: Annotated[
        Path | None,
        typer.Option(exists=True, help="A tar file with python3-venv, and wheels in /wheels."),
    ] = None,
    against: Annotated[str, typer.Option(help="A commit, or the path of a built checkout.")] = "",
    rounds: Annotated[int, typer.Option(min=1, help="Measurements of each side.")] = 1,
    json_file: Annotated[Path | None, typer.Option("--json", help="Gets all figures.")] = None,
    record: Annotated[bool, typer.Option(help="Write the results to docs/benchmarks.md.")] = False,
) -> None:
    """Measure large steps, also by turns with the daemons of another commit."""
    if reason := why_not(["zstd"]):
        sys.exit(f"bench.large_steps: {reason}")
    if unknown := set(cases or ()) - CASES.keys():
        raise typer.BadParameter(f"there is no case {min(unknown)}; see --help")
    if record and (cases or scale != 1 or server_name() == "moto"):
        raise typer.BadParameter("--record needs all cases, the full size, and `weed` in PATH")
    machine = describe()
    commit = page.current_commit()
    print(f"object store: {server_name()}; scale: {scale:g}", file=sys.stderr)
    this: _Results = defaultdict(list)
    other: _Results = defaultdict(list)
    sides = [(_THIS, page.ROOT, this)]
    replicas = [*WORKLOADS] if replica == "both" else [replica]
    with contextlib.ExitStack() as stack:
        if against:
            is_path = Path(against, "prism_agent").is_dir()
            code = Path(against).resolve() if is_path else stack.enter_context(checkout(against))
            sides.append((against, code, other))
        for number in range(rounds):
            for kind, case, side in itertools.product(replicas, cases or CASES, sides):
                label, code, results = side
                print(f"{case}, with a {kind}: {label}", file=sys.stderr)
                setup = Setup(kind == "store", scale, code, image)
                results[kind, number].append(_try_case(case, setup))
                if json_file:
                    others = as_data(machine, _outcomes(other))
                    write_json(json_file, machine, _outcomes(this), against=others)
            sides.reverse()  # a machine that becomes slower must not favour one side
    outcomes = _outcomes(this)
    write_table(machine, outcomes)
    if against:
        print_side_by_side(against, as_data(machine, _outcomes(other)), as_data(machine, outcomes))
    if record:
        page.record(page.make_run(as_data(machine, outcomes), commit))
    raise typer.Exit(int(any(each.has_failed for each in outcomes)))


if __name__ == "__main__":
    gc.set_threshold(100_000)  # as in prismctl; pauses would count as latency of the cluster
    with tempfile.TemporaryDirectory(prefix="prism-bench-") as settings_directory:
        os.environ["XDG_CONFIG_HOME"] = settings_directory  # control nodes link their tokens there
        typer.run(main)
