"""Runs graded episodes on a simulated fleet, and then kills a tenth of its nodes and the leader.

    python -m bench.fleet --archive /var/tmp/archive

First it checks that a simulated episode costs the control plane what a real one does: 0.9 to 1.2
times the messages and bytes. Then the SDK keeps the sandboxes busy. Episodes start in groups of 8
from snapshots, and end with a submission, a grader and a reward. The leader may use 0.7 cores, and
its memory may grow by 5 % in the second half. After the kill, each sandbox must run a command, and
each acknowledged reward must be stored.

A simulated node has the real session, gRPC server and grants of prism-agent, but no files. The SDK
chooses a route for each of a model's commands, but sends the command only if it would pass a
control node or its node is dead. There is one client, and no TLS.
"""

import asyncio
import gc
import os
import sys
import tempfile
from pathlib import Path
from typing import Annotated

import typer
import uvloop
from typer import Option

from bench.fleet.run import Size, run_fleet
from bench.fleet.traffic import compare
from prism_cli.bench.report import describe
from prism_daemon_base.process import raise_open_files_limit


def main(
    archive: Annotated[Path | None, Option(help="A directory of bench.archive to copy.")] = None,
    nodes: Annotated[int, Option(min=3, help="Each has room for 256 sandboxes.")] = 200,
    sandboxes: Annotated[int, Option(min=8, help="Episodes at the same time.")] = 20_000,
    rate: Annotated[float, Option(min=1, help="Episodes in a second.")] = 50,
    minutes: Annotated[float, Option(min=0, help="Time until the kill; 0 only compares.")] = 30,
    tasks: Annotated[int, Option(min=1, help="Snapshots from which episodes start.")] = 200,
    groups: Annotated[int, Option(min=0, help="Groups of 8 episodes to compare.")] = 6,
) -> None:
    """Measure the control plane of a large fleet. The exit status is 1 if a target is missed."""
    if groups and os.geteuid():
        sys.exit("bench.fleet: real nodes need root; --groups 0 leaves them out")
    sys.stdout.reconfigure(line_buffering=True)
    print("; ".join(f"{key}: {value}" for key, value in describe().items()))
    raise_open_files_limit()
    gc.set_threshold(100_000)  # as in prismctl; pauses would count as latency of the cluster
    with (
        tempfile.TemporaryDirectory() as directory,
        asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner,
    ):
        problems = runner.run(compare(Path(directory), groups)) if groups else []
        if minutes:
            size = Size(nodes, sandboxes, rate, 60 * minutes, tasks)
            problems += runner.run(run_fleet(Path(directory, "fleet"), size, archive=archive))
    sys.exit("\n".join(f"FAILED: {it}" for it in problems) or 0)


if __name__ == "__main__":
    typer.run(main)
