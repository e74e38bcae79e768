"""Keeps the latest results of each workload in bench/results.json, and writes their tables.

The tables of docs/benchmarks.md stand between two comments. The rest of the page is written by
hand. `make docs` writes the tables again, for example after a target has changed.
"""

import json
import re
import statistics
import subprocess
from collections import Counter
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import msgspec

from bench.workloads import TABLES
from prism_cli.bench.figures import Bar, Outcome, Round
from prism_cli.bench.report import format_target, rows
from prism_cli.bench.runner import Workload

ROOT: Final = Path(__file__).parents[1]
RESULTS: Final = ROOT / "bench" / "results.json"
PAGE: Final = ROOT / "docs" / "benchmarks.md"
_GENERATED: Final = re.compile(r"(<!-- make bench: ([\w ]+) -->\n).*?(<!-- end -->)", re.S)
_MET, _MISSED, _INVALID = "met", "**missed**", "**invalid**"


class Run(msgspec.Struct, frozen=True):
    """One run of `make bench`.

    Attributes:
        date: The day on which it ended, in UTC.
        commit: The code that was measured.
        machine: Facts about the machine, and the settings of the run.
        workloads: The rounds of each workload that no later run has measured again.
    """

    date: str
    commit: str
    machine: dict[str, str]
    workloads: dict[str, list[Round]]


def read_runs() -> list[Run]:
    """Return the recorded runs, the oldest first."""
    return msgspec.json.decode(RESULTS.read_bytes(), type=list[Run])


def make_run(results: Mapping[str, Any], commit: str) -> Run:
    """Return the run for what `--json` has written. Workloads without a round are left out."""
    # More digits say nothing, and make the file hard to read.
    rounded = json.loads(json.dumps(results), parse_float=lambda it: float(f"{float(it):.4g}"))
    workloads = {
        each["name"]: msgspec.convert(each["rounds"], list[Round])
        for each in rounded["workloads"]
        if each["rounds"]
    }
    return Run(datetime.now(UTC).date().isoformat(), commit, results["machine"], workloads)


def add_run(runs: Sequence[Run], new: Run) -> list[Run]:
    """Return the runs with a new one, which replaces the earlier results of its workloads."""
    kept = [
        msgspec.structs.replace(
            run, workloads={k: v for k, v in run.workloads.items() if k not in new.workloads}
        )
        for run in runs
    ]
    return [run for run in (*kept, new) if run.workloads]


def current_commit() -> str:
    """Return the commit of this checkout, and say if its code was changed."""

    def git(*arguments: str) -> str:
        return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True).strip()

    changed = git("status", "--porcelain", "--", ".", ":!docs", f":!{RESULTS.relative_to(ROOT)}")
    return git("rev-parse", "--short=8", "HEAD") + (" with changes" if changed else "")


def record(run: Run) -> None:
    """Add a run to the results, and write the page."""
    RESULTS.write_bytes(msgspec.json.format(msgspec.json.encode(add_run(read_runs(), run))) + b"\n")
    write_page()


def write_page() -> None:
    """Write the tables of the page from the recorded results."""
    PAGE.write_text(fill(PAGE.read_text(encoding="utf-8"), read_runs()), encoding="utf-8")


def fill(page: str, runs: Sequence[Run]) -> str:
    """Return the text of the page with the tables of some runs.

    Raises:
        ValueError: The page has no place for one of the tables.
    """
    verdicts: Counter[str] = Counter()
    parts = {name: _table(workloads, runs, verdicts) for name, workloads in TABLES.items()}
    parts["runs"] = _table_of_runs(runs)
    parts["summary"] = (
        f"The workloads below have {verdicts.total()} targets: {verdicts[_MET]} met, "
        f"{verdicts[_MISSED]} missed."
    )
    if missing := parts.keys() - {found[2] for found in _GENERATED.finditer(page)}:
        raise ValueError(f"{PAGE.name} needs the line <!-- make bench: {min(missing)} -->")
    return _GENERATED.sub(lambda found: f"{found[1]}\n{parts[found[2]]}\n\n{found[3]}", page)


def _table(workloads: Sequence[Workload], runs: Sequence[Run], verdicts: Counter[str]) -> str:
    lines = ["| workload | measured | target | run |", "|---|---|---|---|"]
    for workload in workloads:
        outcome, origin = Outcome(workload.name, workload.summary), ""
        for number, run in enumerate(runs, 1):
            if workload.name in run.workloads:
                outcome.rounds, origin = run.workloads[workload.name], f"[{number}](#the-runs)"
        if not origin:
            continue
        judged = [(format_target(bar), _judge(bar, outcome)) for bar in workload.bars]
        verdicts.update(verdict for _, verdict in judged)
        measured = "; ".join(f"{row.figure} {row.value}" for row in rows(outcome))
        targets = "; ".join(f"{bar}: {verdict}" for bar, verdict in judged)
        cells = (f"`{workload.name}`: {workload.summary}", measured, targets)
        lines.append(f"| {' | '.join((*cells, origin))} |")
    return "\n".join(lines)


def _judge(bar: Bar, outcome: Outcome) -> str:
    """Return whether the median meets a target. A workload with errors meets none."""
    values = outcome.values_of(bar.figure)
    if not values or not outcome.is_valid:
        return _INVALID
    return _MET if bar.holds(statistics.median(values)) and not outcome.errors else _MISSED


def _table_of_runs(runs: Sequence[Run]) -> str:
    lines = ["| run | date | commit | rounds | machine |", "|---|---|---|---|---|"]
    for number, run in enumerate(runs, 1):
        counts = sorted({len(rounds) for rounds in run.workloads.values()})
        rounds = " or ".join(map(str, counts))
        machine = "; ".join(f"{key}: {value}" for key, value in run.machine.items())
        lines.append(f"| {number} | {run.date} | {run.commit} | {rounds} | {machine} |")
    return "\n".join(lines)


if __name__ == "__main__":
    write_page()
