"""Measures this checkout and another commit by turns.

Each side runs its own benchmarks with its own SDK, so their APIs need not fit each other. Both use
the Python packages of this checkout.
"""

import contextlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import typer
from rich.table import Table

from bench.page import ROOT
from prism_cli.bench.figures import Outcome, Round
from prism_cli.bench.report import rows
from prism_cli.terminal.output import console


@contextlib.contextmanager
def checkout(commit: str) -> Iterator[Path]:
    """Return a temporary directory with the files of a commit, and its compiled C code."""
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        sys.exit(f"AGAINST: git does not know the commit {commit}; see git log")
    with tempfile.TemporaryDirectory(prefix="prism-bench-") as name:
        os.chmod(name, 0o755)  # some processes of an agent run as other users
        subprocess.run(["tar", "-x", "-C", name], input=archive.stdout, check=True)
        subprocess.run([sys.executable, "hatch_build.py"], cwd=name, check=True)
        # Those processes cannot write byte code, so they would compile modules at each start.
        packages = [
            each for code in (Path(name), ROOT) for each in code.glob("prism_*/__init__.py")
        ]
        compile_all = [sys.executable, "-m", "compileall", "-q", "-j0"]
        subprocess.run([*compile_all, *(each.parent for each in packages)], check=True)
        yield Path(name)


def compare(commit: str, arguments: Sequence[str], rounds: int, json_file: Path) -> None:
    """Run the rounds on both sides, print a table, and write the results of this side as JSON.

    Args:
        commit: The other side, as git names it.
        arguments: For `bench/run.py` of both sides: the workloads and their size.
        rounds: Number of rounds of each side.
        json_file: Gets the results of this checkout.

    Raises:
        typer.Exit: A workload failed on this side.
    """
    other: dict[str, Any] = {}
    this: dict[str, Any] = {}
    with checkout(commit) as directory:
        sides = [(commit, directory, other), ("this checkout", ROOT, this)]
        for _ in range(rounds):
            for label, code, results in sides:
                sys.stderr.write(f"{label}:\n")
                add_round(results, _run_round(code, arguments, directory / "round.json"))
            json_file.write_text(json.dumps(this, indent=2) + "\n")
            sides.reverse()  # a machine that becomes slower must not favour one side
    print_side_by_side(commit, other, this)
    if any(outcome.has_failed for outcome in _outcomes(this).values()):
        raise typer.Exit(1)


def print_side_by_side(commit: str, other: Mapping[str, Any], this: Mapping[str, Any]) -> None:
    """Print the results of another commit and of this checkout as a table."""
    table = Table("WORKLOAD", "FIGURE", commit, "THIS CHECKOUT", "RATIO", box=None)
    for line in side_by_side(other, this):
        table.add_row(*line)
    console().print(table)


def _run_round(code: Path, arguments: Sequence[str], file: Path) -> dict[str, Any]:
    file.unlink(missing_ok=True)
    variables = {key: text for key, text in os.environ.items() if key != "AGAINST"}
    subprocess.run(
        [sys.executable, "bench/run.py", f"--json={file}", *arguments],
        cwd=code,
        env=variables | {"PYTHONPATH": f"{code}{os.pathsep}{code / 'proto'}"},
        stdout=subprocess.DEVNULL,
        check=False,
    )
    if not file.exists():  # the run has said why
        raise typer.Exit(1)
    return json.loads(file.read_text())


def add_round(results: dict[str, Any], latest: Mapping[str, Any]) -> None:
    """Add the results of a further run with the same workloads."""
    if not results:
        results.update(latest)
        return
    for workload, again in zip(results["workloads"], latest["workloads"], strict=True):
        workload["rounds"] += again["rounds"]
        workload["error"] = again["error"] or workload["error"]


def _outcomes(results: Mapping[str, Any]) -> dict[str, Outcome]:
    return {
        each["name"]: Outcome(
            each["name"],
            each["summary"],
            (),
            [Round(**one) for one in each["rounds"]],
            each["skipped"],
            each["error"],
        )
        for each in results["workloads"]
    }


def side_by_side(other: Mapping[str, Any], this: Mapping[str, Any]) -> Iterator[tuple[str, ...]]:
    """Return a line for each figure or problem: both values, and this median by the other one."""
    others = _outcomes(other)
    for name, after in _outcomes(this).items():
        before = others.get(name, Outcome(name, ""))
        old, new = ({row.figure: row for row in rows(side)} for side in (before, after))
        for number, (label, row) in enumerate((old | new).items()):
            above = after.values_of(row.name)
            below = before.values_of(row.name)
            divisor = statistics.median(below) if above and below else 0
            ratio = f"{statistics.median(above) / divisor:.2f}" if divisor else ""
            values = (side[label].value if label in side else "" for side in (old, new))
            yield ("" if number else name, label, *values, ratio)
