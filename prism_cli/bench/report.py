"""Writes the results as a table and as JSON, and describes the machine."""

import json
import os
import platform
import statistics
import tempfile
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final, NamedTuple

from prism_cli.bench.figures import Bar, Outcome
from prism_cli.files import errors_of
from prism_client.atomic_files import write_atomically
from prism_contract import __version__

#: Suffixes of figure names, and the units that are printed instead. The first match counts.
_UNITS: Final = {
    "_mb_per_s": " MB/s", "_per_s": "/s", "_ms": " ms", "_s": " s", "_cores": " cores",
    "_percent": " %", "_kb": " kB", "_mb": " MB", "_mib": " MiB", "_gib": " GiB",
}  # fmt: skip
#: The reported time of an fsync is the median of this many calls.
_FSYNC_SAMPLES: Final = 50
#: The data that is written before each measured fsync.
_BLOCK: Final = b"x" * 4096


class Row(NamedTuple):
    """A figure of a workload, or the reason why there is none."""

    figure: str
    value: str
    target: str
    #: The key of the figure in its rounds; empty in other rows.
    name: str = ""


def rows(outcome: Outcome) -> list[Row]:
    """Return the rows of a workload: its figures with their targets, then its errors."""
    bars = {bar.figure: bar for bar in outcome.bars}
    result = []
    for name in dict.fromkeys(name for one in outcome.rounds for name in one.figures):
        values = outcome.values_of(name)
        label, value = format_figure(name, values)
        target = _describe(bars[name], statistics.median(values)) if name in bars else ""
        result.append(Row(label, value, target, name))
    if not outcome.is_valid:
        result.append(Row("invalid", "the benchmark itself used too much CPU", ""))
    if outcome.errors:
        reasons = ", ".join(f"{count} {reason}" for reason, count in outcome.errors.items())
        result.append(Row("errors", reasons, ""))
    if outcome.skipped:
        result.append(Row("skipped", outcome.skipped, ""))
    if outcome.error:
        result.append(Row("failed", outcome.error, ""))
    return result


def format_figure(name: str, values: Sequence[float]) -> tuple[str, str]:
    """Return the label of a figure, and its median with its range: `p50` and `4 ms [3–7]`."""
    label, unit = _label_and_unit(name)
    value = f"{format_number(statistics.median(values))}{unit}"
    if min(values) != max(values):
        value += f" [{format_number(min(values))}–{format_number(max(values))}]"
    return label, value


def _describe(bar: Bar, value: float) -> str:
    """Return a target as text, and whether it was missed."""
    return f"{format_target(bar)}{'' if bar.holds(value) else ', missed'}"


def format_target(bar: Bar) -> str:
    """Return a target as text, such as `≤ 4 ms`."""
    sign = "≥" if bar.kind == "at least" else "≤"
    return f"{sign} {format_number(bar.limit)}{_label_and_unit(bar.figure)[1]}"


def _label_and_unit(figure: str) -> tuple[str, str]:
    for suffix, unit in _UNITS.items():
        if figure.endswith(suffix):
            return figure.removesuffix(suffix).replace("_", " "), unit
    return figure.replace("_", " "), ""


def format_number(value: float) -> str:
    """Format a number with about three significant digits."""
    if value == int(value) or abs(value) >= 100:
        return f"{value:,.0f}"
    return f"{value:.1f}" if abs(value) >= 10 else f"{value:.2f}"


def write_table(machine: Mapping[str, str], outcomes: Sequence[Outcome]) -> None:
    """Print the results as a table."""
    from rich.table import Table

    from prism_cli.terminal.output import console

    out = console()
    for key, value in machine.items():
        out.print(f"{key}: {value}")
    targets = "TARGET" if any(outcome.bars for outcome in outcomes) else ""
    table = Table("WORKLOAD", "FIGURE", "MEDIAN [MIN–MAX]", targets, box=None)
    for outcome in outcomes:
        for number, row in enumerate(rows(outcome)):
            table.add_row("" if number else outcome.name, row.figure, row.value, row.target)
    out.print(table)


def as_data(machine: Mapping[str, str], outcomes: Sequence[Outcome]) -> dict[str, Any]:
    """Return the results of every round, as written by --json."""
    return {"machine": dict(machine), "workloads": [asdict(outcome) for outcome in outcomes]}


def write_json(
    path: Path, machine: Mapping[str, str], outcomes: Sequence[Outcome], **details: Any
) -> None:
    """Write the results and the fields `details` as JSON. The file is replaced atomically."""
    with errors_of(path, "--json"), write_atomically(path, 0o666) as file:
        file.write(json.dumps(as_data(machine, outcomes) | details, indent=2).encode() + b"\n")


def fsync_p50_ms(directory: Path) -> float:
    """Return the median time of an fdatasync of 4 KiB in a directory."""
    took: list[float] = []
    with tempfile.TemporaryFile(dir=directory) as file:
        for _ in range(_FSYNC_SAMPLES):
            file.write(_BLOCK)
            file.flush()
            started = time.perf_counter()
            os.fdatasync(file.fileno())
            took.append(time.perf_counter() - started)
    return statistics.median(took) * 1e3


def describe() -> dict[str, str]:
    """Return facts about this machine, which may not be the machine of the nodes."""
    import grpc

    return {
        "processor": f"{_processor()}, {os.cpu_count()} cores",
        "memory": f"{os.sysconf('SC_PAGE_SIZE') * os.sysconf('SC_PHYS_PAGES') / 2**30:.0f} GiB",
        "system": f"{platform.system()} {platform.release().partition('-')[0]}",
        "versions": f"prism {__version__}, Python {platform.python_version()}, "
        f"grpc {grpc.__version__}",
        "fsync p50": f"{fsync_p50_ms(Path(tempfile.gettempdir())):.2f} ms",
        "load average": f"{os.getloadavg()[0]:.2f}",
    }


def _processor() -> str:
    try:
        lines = Path("/proc/cpuinfo").read_text().splitlines()
    except OSError:
        lines = []
    names = (line.partition(":")[2].strip() for line in lines if line.startswith("model name"))
    return next(names, platform.machine())
