"""Runs the workloads of `prismctl bench`, and those that need a cluster of their own.

    make bench
    make bench ONLY=list
    make bench ONLY="first-command leader-killed" ROUNDS=3
    make bench ONLY=images

Each round starts new clusters on this machine.
"""

from __future__ import annotations

import gc
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from bench.clusters import real, simulated
from bench.etcd import ETCD
from bench.faults import FAULTS, MANY_NODES
from bench.growth import GROWTH, growing
from bench.images.run import GROUPS, IMAGES
from bench.scale.cluster import LIMITS, draw_samples
from prism_cli.bench.command import Count, JsonFile, Markdown, Names, Rounds, Seconds, measure
from prism_cli.bench.control_plane import CONTROL_PLANE, FULL_CLUSTER
from prism_cli.bench.runner import Part, Size
from prism_cli.bench.sandboxes import SANDBOXES
from prism_cli.settings import Settings
from prism_cli.terminal.errors import exit_on_error

PARTS = (
    Part(real, SANDBOXES),
    Part(partial(simulated, 20), (*CONTROL_PLANE, *FAULTS)),
    # Control nodes remember the requests of other workloads for an hour, which needs memory.
    Part(partial(simulated, 20), (FULL_CLUSTER,)),
    Part(partial(simulated, 1000), MANY_NODES),
    Part(partial(simulated, 0), ETCD),
    Part(growing, GROWTH),
    IMAGES,
    *LIMITS,
)


def main(
    workloads: Names = None,
    rounds: Rounds = 1,
    seconds: Seconds = None,
    count: Count = None,
    json_file: JsonFile = None,
    markdown: Markdown = False,
    plots: Annotated[Path | None, typer.Option(help="Folder for plots; needs matplotlib.")] = None,
) -> None:
    """Run the workloads on temporary clusters, print the results, and write them as JSON."""
    settings, size = Settings(), Size(60.0 if seconds is None else seconds, count)
    workloads = [name for each in workloads or () for name in GROUPS.get(each, (each,))]
    with exit_on_error(settings):
        try:
            measure(settings, PARTS, workloads, rounds, size, json_file, markdown)
        finally:
            if plots is not None:
                draw_samples(workloads, plots)


if __name__ == "__main__":
    gc.set_threshold(100_000)  # as in prismctl; pauses would count as latency of the cluster
    typer.run(main)
