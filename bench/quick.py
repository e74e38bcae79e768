"""Compares the headline figures of this checkout with those of another commit: `make bench-quick`.

Each round starts new clusters for both sides, which then run the workloads in short turns. So a
machine whose speed drifts affects both. The value of a round is the mean of its turns.

By default, the other commit is the baseline, which `bench/baseline.txt` defines.

RECORD=1 writes that file if a figure is better, none is worse, and no ratio is above 1.1. To accept
a loss, write `commit: ID` and the reason there. MINUTES=15 finds smaller differences.

`daemons cpu` is the CPU time of the control nodes and the agents. `machine cpu` also has the
client, helpers, sandboxes and the kernel, so nothing else should run on the machine.
"""

import contextlib
import itertools
import json
import math
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Final, NamedTuple

import typer

from bench.compare import checkout
from bench.page import ROOT, current_commit
from prism_cli.bench.command import Count
from prism_cli.bench.report import describe, format_figure
from tests.rigs.image_builder import debian_image
from tests.rigs.programs import environment
from tests.rigs.registry import run_registry, write_settings

#: The values of one side in all rounds or turns, by workload and figure.
Values = dict[tuple[str, str], list[float]]

#: With fewer rounds, even a third more time is often within the noise.
_ROUNDS_MIN: Final = 4
#: Student's t for a confidence of 99 %, two-sided, by the number of rounds. With 95 %, one of the
#: figures would differ by chance in most runs.
_STUDENT_T: Final = {
    2: 63.66, 3: 9.92, 4: 5.84, 5: 4.60, 6: 4.03, 7: 3.71, 8: 3.50, 10: 3.25, 14: 3.01, 20: 2.86,
}  # fmt: skip
#: The verdict if the whole confidence interval is above 1. It makes the run fail.
WORSE: Final = "WORSE"
#: The verdict if the whole confidence interval is below 1.
BETTER: Final = "better"
_BASELINE: Final = "bench/baseline.txt"
#: A higher ratio keeps the baseline where it is, even within the noise. Otherwise a gain in one
#: figure would hide the losses in others from all later comparisons.
_RECORDED_RATIO_MAX: Final = 1.1


class Ratio(NamedTuple):
    """This side's values divided by the other side's: their geometric mean, and its interval."""

    mean: float
    low: float
    high: float

    @classmethod
    def of(cls, other: Sequence[float], this: Sequence[float]) -> "Ratio":
        """Return the ratio of pairs of positive values, by a paired t-test on their logarithms."""
        logs = [math.log(new / old) for old, new in zip(other, this, strict=True)]
        mean = statistics.fmean(logs)
        noise = math.inf
        if len(logs) > 1:
            factor = min(each for rounds, each in _STUDENT_T.items() if rounds <= len(logs))
            noise = factor * statistics.stdev(logs) / math.sqrt(len(logs))
        return cls(math.exp(mean), math.exp(mean - noise), math.exp(mean + noise))

    @property
    def verdict(self) -> str:
        """Whether the difference is larger than the noise, and in which direction."""
        return WORSE if self.low > 1 else BETTER if self.high < 1 else "within the noise"


def lines(other: Values, this: Values) -> Iterator[tuple[str, ...]]:
    """Return a line for each figure: workload, figure, both values, ratio and verdict."""
    for (workload, figure), values in this.items():
        label, before = format_figure(figure, other[workload, figure])
        ratio = Ratio.of(other[workload, figure], values)
        shown = f"{ratio.mean:.2f} [{ratio.low:.2f}–{ratio.high:.2f}]"
        yield workload, label, before, format_figure(figure, values)[1], shown, ratio.verdict


def run_round(
    sides: Sequence[tuple[Path, Values]],
    arguments: Sequence[str],
    variables: Mapping[str, str],
    program: Path = ROOT / "bench" / "headlines.py",
) -> None:
    """Run a program in each checkout, and add its figures to the values of its side."""
    with contextlib.ExitStack() as stack:
        running = []
        for code, _ in sides:
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="prism-bench-"))
            # In a session of its own, it gets no Ctrl-C. It cleans up when its input ends.
            process = subprocess.Popen(
                [sys.executable, "-P", program, directory, *arguments],
                env={**environment(code), **variables, "XDG_CONFIG_HOME": directory},
                cwd=code,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                start_new_session=True,
            )
            stack.callback(process.communicate)
            running.append(process)
        # Both sides start their first clusters at the same time.
        waiting = [process for process in running if _read(process, {})]
        turns: list[Values] = [defaultdict(list) for _ in sides]
        while waiting:
            for process, values in zip(running, turns, strict=True):
                print(file=process.stdin, flush=True)
                if not _read(process, values):
                    waiting.remove(process)
    for (_, rounds), values in zip(sides, turns, strict=True):
        for key, each in values.items():
            rounds[key].append(statistics.fmean(each))


def _read(process: subprocess.Popen[str], values: Values) -> bool:
    """Wait for the end of a turn, add its figures to the values, and return whether more follow."""
    line = process.stdout.readline()
    if not line and process.wait():
        sys.exit("bench-quick: a workload has failed, as printed above")
    for workload, figures in json.loads(line or "{}").items():
        for figure, value in figures.items():
            values[workload, figure].append(value)
    return bool(line)


def format_table(against: str, table: Sequence[tuple[str, ...]]) -> str:
    """Return the result of `lines` as text."""
    rows = [("WORKLOAD", "FIGURE", against, current_commit(), "RATIO", ""), *table]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "".join("  ".join(map(str.ljust, row, widths)).rstrip() + "\n" for row in rows) + (
        "\nValues are medians [lowest–highest], and CPU times are for each operation.\n"
        "A ratio below 1 is a gain. Its brackets are the confidence interval for 99 %."
    )


def find_baseline(root: Path) -> str:
    """Return the baseline's commit. A gain records no id, which would not survive a rebase."""
    if named := re.search(r"^commit: (\w+)$", (root / _BASELINE).read_text(), re.MULTILINE):
        return named[1]
    command = ["git", "log", "-1", "--format=%h %p", "--", _BASELINE]
    commit_and_parents = subprocess.check_output(command, cwd=root, text=True).split()
    if len(commit_and_parents) < 2:  # the first commit of a shallow clone adds each file
        sys.exit("bench-quick: the baseline is not in this clone; run git fetch --unshallow")
    return commit_and_parents[0]


def is_gain(other: Values, this: Values) -> bool:
    """Return whether this side may become the baseline."""
    ratios = [Ratio.of(other[key], this[key]) for key in this]
    has_loss = any(it.verdict == WORSE or it.mean > _RECORDED_RATIO_MAX for it in ratios)
    return not has_loss and any(it.verdict == BETTER for it in ratios)


def _record(text: str, other: Values, this: Values) -> None:
    if not is_gain(other, this):
        sys.exit(
            "bench-quick: the baseline stays, because it needs a better figure, no worse one, and "
            f"no ratio above {_RECORDED_RATIO_MAX}; more MINUTES reduce the noise"
        )
    heading = (ROOT / _BASELINE).read_text().partition("\n\n")[0].rstrip()
    (ROOT / _BASELINE).write_text(f"{heading}\n\n{text}\n")
    print(f"Commit {_BASELINE} to make this code the baseline.")


def main(
    against: Annotated[str, typer.Argument(help="The other commit; default: the baseline.")] = "",
    minutes: Annotated[float, typer.Option(min=0, help="More time finds smaller changes.")] = 5,
    rounds: Annotated[int, typer.Option(min=1, help="The least number of rounds.")] = _ROUNDS_MIN,
    count: Count = None,
    record: Annotated[bool, typer.Option(help="After a gain, move the baseline here.")] = False,
) -> None:
    """Compare the headline figures with another commit. The exit status is 1 if one is worse."""
    if os.geteuid():
        sys.exit("bench-quick: images and snapshots need root; run it with sudo")
    if record and (against or count):
        sys.exit("bench-quick: only a full comparison with the baseline can move it")
    against = against or find_baseline(ROOT)
    other: Values = defaultdict(list)
    this: Values = defaultdict(list)
    with (
        checkout(against) as code,
        tempfile.TemporaryDirectory(prefix="prism-bench-") as directory,
        run_registry(Path(directory)) as registry,
    ):
        print("; ".join(f"{key}: {value}" for key, value in describe().items()), flush=True)
        arguments = registry.push(debian_image(), "debian:bench"), str(count or 0)
        settings = write_settings(Path(directory, "registries.toml"), registry.address)
        sides = [(code, other), (ROOT, this)]
        began_s = time.monotonic()
        for done in itertools.count(1):
            run_round(sides, arguments, {"PRISM_REGISTRIES": str(settings)})
            sides.reverse()  # it may be an advantage to come first
            took_s = time.monotonic() - began_s
            sys.stderr.write(f"round {done} has ended after {took_s:.0f} s\n")
            if done >= rounds and took_s + took_s / done / 2 > 60 * minutes:
                break
    table = list(lines(other, this))
    print(text := format_table(against, table))
    if record:
        _record(text, other, this)
    raise typer.Exit(int(any(line[-1] == WORSE for line in table)))


if __name__ == "__main__":
    typer.run(main)
