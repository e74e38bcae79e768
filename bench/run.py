"""Runs the workloads of `prismctl bench`, and those that need a cluster of their own.

    make bench
    make bench ONLY=list
    make bench ONLY="first-command leader-killed" ROUNDS=3
    make bench ONLY=first-command AGAINST=HEAD~5

Each round starts new clusters on this machine.

Workloads with images need root, `docker-registry`, `mmdebstrap` and `skopeo`. Fast snapshots of
machines need `xfsprogs`, and the comparisons need `bubblewrap`, `etcd-server`, `podman` and `isal`.
A result is invalid if the benchmark itself uses more than 90 % of a core. With COUNT, nothing is
recorded. At the end, the leader is killed, and all acknowledged sandboxes must still exist.
"""

from __future__ import annotations

import gc
import json
import os
import tempfile
from pathlib import Path
from typing import Annotated

import typer

from bench import page
from bench.compare import compare
from bench.images.run import GROUPS
from bench.scale.cluster import draw_samples
from bench.workloads import PARTS
from prism_cli.bench.command import Count, Names, Rounds, Seconds, measure
from prism_cli.bench.runner import Size
from prism_cli.settings import Settings
from prism_cli.terminal.errors import exit_on_error


def main(
    workloads: Names = None,
    rounds: Rounds = 1,
    seconds: Seconds = None,
    count: Count = None,
    json_file: Annotated[Path, typer.Option("--json", help="Gets all figures.")] = Path(
        "bench-results.json"
    ),
    against: Annotated[str, typer.Option(help="A commit that is measured by turns.")] = "",
    record: Annotated[bool, typer.Option(help="Write the results to docs/benchmarks.md.")] = False,
) -> None:
    """Run the workloads on temporary clusters, print the results, and write them as JSON."""
    if record and count is not None:
        raise typer.BadParameter("the page needs the full size; leave out --count or --record")
    settings = Settings()
    size = Size(60.0 if seconds is None else seconds, count)
    workloads = [name for each in workloads or () for name in GROUPS.get(each, (each,))]
    commit = page.current_commit() if record else ""
    if workloads != ["list"]:
        json_file.unlink(missing_ok=True)
    with exit_on_error(settings):
        try:
            if against:
                flags = [f"--seconds={size.seconds:g}", *([f"--count={count}"] if count else [])]
                compare(against, [*flags, *workloads], rounds, json_file)
            else:
                measure(settings, PARTS, workloads, rounds, size, json_file)
        finally:
            if record and workloads != ["list"] and json_file.exists():
                run = page.make_run(json.loads(json_file.read_text()), commit)
                run.machine["SECONDS"] = f"{size.seconds:g}"
                page.record(run)
                draw_samples(run.workloads, page.PAGE.with_name("images"))


if __name__ == "__main__":
    gc.set_threshold(100_000)  # as in prismctl; pauses would count as latency of the cluster
    with tempfile.TemporaryDirectory(prefix="prism-bench-") as settings_directory:
        os.environ["XDG_CONFIG_HOME"] = settings_directory  # control nodes link their tokens there
        typer.run(main)
