"""Compares the CPU time of a short command with another commit, by turns. Needs root.

python -m bench.commands HEAD~5
"""

import contextlib
from collections import defaultdict
from pathlib import Path
from typing import Annotated

import typer

from bench.compare import checkout
from bench.page import ROOT
from bench.quick import Values, format_table, lines, run_round
from prism_cli.bench.report import describe


def main(
    against: Annotated[str, typer.Argument(help="A commit, or the path of a built checkout.")],
    rounds: Annotated[int, typer.Option(min=1, help="Each round starts new clusters.")] = 3,
    recorded: Annotated[bool, typer.Option(help="Also in sandboxes with a history.")] = False,
) -> None:
    """Run exec(["true"]) in 32 sandboxes at once, and print what each program needs for one."""
    other: Values = defaultdict(list)
    this: Values = defaultdict(list)
    is_path = Path(against, "prism_agent").is_dir()
    modes = ["plain", "recorded"] if recorded else ["plain"]
    with contextlib.nullcontext(Path(against).resolve()) if is_path else checkout(against) as code:
        print("; ".join(f"{key}: {value}" for key, value in describe().items()), flush=True)
        sides = [(code, other), (ROOT, this)]
        for _ in range(rounds):
            run_round(sides, modes, {}, Path(__file__).with_name("turns.py"))
            sides.reverse()  # it may be an advantage to come first
    print(format_table(against, list(lines(other, this))))


if __name__ == "__main__":
    typer.run(main)
