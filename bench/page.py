"""Keeps the latest results of each workload in bench/results.json, and writes their page.

bench/page.toml chooses and names the figures of docs/benchmarks.md. Its tables stand between two
comments, and the rest is written by hand. `make docs` writes the tables and the charts again.
"""

import json
import re
import statistics
import subprocess
from collections import Counter
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from html import escape
from pathlib import Path
from typing import Any, Final

import msgspec

from bench.workloads import PARTS
from prism_cli.bench.figures import Bar, Outcome, Round
from prism_cli.bench.report import format_figure, format_target

ROOT: Final = Path(__file__).parents[1]
RESULTS: Final = ROOT / "bench" / "results.json"
PAGE: Final = ROOT / "docs" / "benchmarks.md"
_GENERATED: Final = re.compile(r"(<!-- make bench: ([\w ]+) -->\n).*?(<!-- end -->)", re.S)
#: The verdict if the median reaches its target, and there was no error.
_MET: Final = "met"
#: The verdict for any other valid measurement. It is bold, so that nobody overlooks it.
_MISSED: Final = "**missed**"
#: The verdict for a measurement that cannot be judged.
_INVALID: Final = "**invalid**"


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


class Table(msgspec.Struct, forbid_unknown_fields=True):
    """The names of figures, and of the workloads that stand side by side."""

    rows: dict[str, str]
    columns: dict[str, str] = msgspec.field(default_factory=lambda: {"": "measured"})

    def cells(self, row: str) -> list[tuple[str, str]]:
        """Return the workload and the figure of each cell in a row."""
        workload, _, figure = row.rpartition(" ")
        return [(column or workload, figure) for column in self.columns]


class Chart(msgspec.Struct, forbid_unknown_fields=True):
    """A bar chart. Its figures have the same unit, or are all times."""

    title: str
    bars: dict[str, str]


class Layout(msgspec.Struct, forbid_unknown_fields=True):
    """The content of bench/page.toml."""

    tables: dict[str, Table]
    charts: dict[str, Chart]


LAYOUT: Final = msgspec.toml.decode((ROOT / "bench" / "page.toml").read_bytes(), type=Layout)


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
    """Write the tables and the charts of the page from the recorded results."""
    runs = read_runs()
    PAGE.write_text(fill(PAGE.read_text(encoding="utf-8"), runs), encoding="utf-8")
    for path, chart in draw_charts(runs).items():
        path.write_text(chart, encoding="utf-8")


def fill(page: str, runs: Sequence[Run]) -> str:
    """Return the text of the page with the tables of some runs.

    Raises:
        ValueError: The page has no place for one of the tables.
    """
    outcomes = _outcomes(runs)
    verdicts = Counter(
        _judge(bar, each) for each in outcomes.values() if each.rounds for bar in each.bars
    )
    parts = {name: _table(table, outcomes) for name, table in LAYOUT.tables.items()}
    parts["runs"] = _table_of_runs(runs)
    parts["summary"] = (
        f"`make bench` has {verdicts.total()} targets: {verdicts[_MET]} met, "
        f"{verdicts[_MISSED]} missed."
    )
    if missing := parts.keys() - {found[2] for found in _GENERATED.finditer(page)}:
        raise ValueError(f"{PAGE.name} needs the line <!-- make bench: {min(missing)} -->")
    return _GENERATED.sub(lambda found: f"{found[1]}\n{parts[found[2]]}\n\n{found[3]}", page)


def _outcomes(runs: Sequence[Run]) -> dict[str, Outcome]:
    rounds = {name: each for run in runs for name, each in run.workloads.items()}
    return {
        each.name: Outcome(each.name, each.summary, each.bars, rounds.get(each.name, []))
        for part in PARTS
        for each in part.workloads
    }


def _table(table: Table, outcomes: Mapping[str, Outcome]) -> str:
    headings = ["what", *table.columns.values()]
    lines = [f"| {' | '.join(headings)} |", "|---" * len(headings) + "|"]
    for row, label in table.rows.items():
        cells = [_cell(outcomes[workload], figure) for workload, figure in table.cells(row)]
        if any(cells):
            lines.append(f"| {label} | {' | '.join(cells)} |")
    names = dict.fromkeys(f"`{name}`" for row in table.rows for name, _ in table.cells(row))
    return "\n".join([*lines, "", f"From [the runs](#the-runs) of {', '.join(names)}."])


def _cell(outcome: Outcome, figure: str) -> str:
    """Return a figure with its target, and with all that makes it doubtful."""
    if not outcome.rounds:
        return ""
    values = outcome.values_of(figure)
    value = format_figure(figure, values)[1] if values else ""
    bars = [bar for bar in outcome.bars if bar.figure == figure]
    notes = [f"target {format_target(bar)}: {_judge(bar, outcome)}" for bar in bars]
    notes += [f"errors: {count} {reason}" for reason, count in outcome.errors.items()]
    if not outcome.is_valid:
        notes.append("the benchmark itself used too much CPU")
    return f"{value} ({'; '.join(notes)})" if notes else value


def _judge(bar: Bar, outcome: Outcome) -> str:
    """Return whether the median meets a target. A workload with errors meets none."""
    values = outcome.values_of(bar.figure)
    if not values or not outcome.is_valid:
        return _INVALID
    return _MET if bar.holds(statistics.median(values)) and not outcome.errors else _MISSED


def _table_of_runs(runs: Sequence[Run]) -> str:
    """Return a row for each run. Facts that all runs share stand above the table."""
    keys = dict.fromkeys(key for run in runs for key in run.machine)
    varying = [key for key in keys if len({run.machine.get(key) for run in runs}) > 1]
    lines = [f"- {key}: {runs[0].machine[key]}" for key in keys if key not in varying]
    headings = ["workloads", "date", "commit", "rounds", *varying]
    lines += ["", f"| {' | '.join(headings)} |", "|---" * len(headings) + "|"]
    for run in runs:
        counts = sorted({len(rounds) for rounds in run.workloads.values()})
        names = ", ".join(f"`{name}`" for name in run.workloads)
        cells = [names, run.date, run.commit, " or ".join(map(str, counts))]
        cells += [run.machine.get(key, "") for key in varying]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def draw_charts(runs: Sequence[Run]) -> dict[Path, str]:
    """Return each chart as SVG, by its file."""
    return {
        PAGE.parent / "images" / f"bench-{name}.svg": _draw(chart, _outcomes(runs))
        for name, chart in LAYOUT.charts.items()
    }


def _measure_bar(key: str, outcomes: Mapping[str, Outcome]) -> tuple[float, str]:
    """Return the median of a figure, in seconds if it is a time, and its text."""
    workload, figure = key.split()
    outcome = outcomes[workload]
    if not (values := outcome.values_of(figure)) or outcome.errors or not outcome.is_valid:
        return 0, "no valid result"
    median = statistics.median(values)
    return median / (1000 if figure.endswith("_ms") else 1), format_figure(figure, [median])[1]


def _draw(chart: Chart, outcomes: Mapping[str, Outcome]) -> str:
    bars = {label: _measure_bar(key, outcomes) for key, label in chart.bars.items()}
    longest = max(size for size, _ in bars.values()) or 1
    height = 56 + 30 * len(bars)
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="660" height="{height}" role="img"',
        f' viewBox="0 0 660 {height}" font-family="sans-serif" font-size="14" fill="#1f2328">',
        f"<title>{escape(chart.title)}</title>",
        f'<rect width="660" height="{height}" rx="8" fill="#f6f7fb"/>',
        f'<text x="16" y="28" font-weight="bold">{escape(chart.title)}</text>',
    ]
    for number, (label, (size, text)) in enumerate(bars.items()):
        top = 46 + 30 * number
        width = 300 * size / longest
        color = "#4450c8" if label.startswith("Prism") else "#9aa1ad"
        lines += [
            f'<text x="246" y="{top + 16}" text-anchor="end">{escape(label)}</text>',
            f'<rect x="256" y="{top}" width="{width:.1f}" height="22" fill="{color}"/>',
            f'<text x="{264 + width:.1f}" y="{top + 16}">{text}</text>',
        ]
    return "\n".join([*lines, "</svg>\n"])


if __name__ == "__main__":
    write_page()
