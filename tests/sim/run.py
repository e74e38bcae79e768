"""Runs the simulators with many seeds: `python -m tests.sim.run --seeds 300`."""

from __future__ import annotations

import argparse
import multiprocessing
import os
import sys
import time
import traceback
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from random import Random

from tests.sim.plane.plane import Plane
from tests.sim.raft.cluster import Cluster
from tests.sim.raft.formation import Formation
from tests.sim.raft.options import Options

#: Every eighth seed also simulates the whole control plane, which takes longer.
PLANE_EVERY = 8

#: Called with a line of text for each event.
Trace = Callable[[str], None] | None


@dataclass(frozen=True)
class Result:
    """The result of one seed.

    Attributes:
        failure: Empty if the seed passed.
        details: The traceback of the failure.
        counts: How often each kind of event has happened.
    """

    seed: int
    failure: str = ""
    details: str = ""
    counts: Counter[str] = field(default_factory=Counter)


def _attempt(seed: int, *runs: Callable[[], None]) -> Result:
    """Run simulations. Any exception is returned as a failure."""
    try:
        for run in runs:
            run()
    except Exception as error:  # noqa: BLE001 - any exception is a finding
        return Result(seed, f"{type(error).__name__}: {error}", traceback.format_exc())
    return Result(seed)


def run_plane(seed: int, trace: Trace = None) -> Result:
    """Simulate the whole control plane with one seed."""
    plane = Plane(seed, trace)
    result = _attempt(seed, plane.run)
    result.counts.update(answers=plane.clients.answers, lost_nodes=len(plane.lost_nodes))
    result.counts.update(plane.saved_machines.counts)
    return result


def run_seed(seed: int, options: Options | None = None, trace: Trace = None) -> Result:
    """Simulate a Raft cluster with one seed: how it forms, and how it runs.

    Without `options`, the seed decides them.
    """
    cluster = Cluster(seed, trace, options)
    result = _attempt(seed, Formation(seed).run, cluster.run)
    result.counts.update(
        elections=cluster.invariants.elections,
        acknowledged=len(cluster.invariants.acknowledged),
        reads=cluster.reads_served,
        crashes=cluster.crashes,
        changes=cluster.clients.changes,
        transfers=cluster.transfers_done,
        histories=cluster.clients.histories_checked,
    )
    return result


def replay_command(seed: int, is_plane: bool = False) -> str:
    """Return the command that repeats the run and prints every event."""
    return f"python -m tests.sim.run --seed {seed} --trace{' --plane' if is_plane else ''}"


def _run_many(seeds: range, processes: int, is_plane: bool) -> bool:
    """Run one simulator with many seeds; return whether all have passed."""
    began = time.monotonic()
    failed = 0
    totals = Counter[str]()
    with multiprocessing.Pool(processes) as pool:
        results = pool.imap_unordered(run_plane if is_plane else run_seed, seeds, chunksize=4)
        for done, result in enumerate(results, 1):
            totals += result.counts
            if result.failure:
                failed += 1
                print(f"seed {result.seed} FAILED: {result.failure}")
                print(f"  replay: {replay_command(result.seed, is_plane)}", flush=True)
            if done % 50 == 0 or done == len(seeds):
                rate = done / (time.monotonic() - began) * 60
                print(
                    f"{done}/{len(seeds)} seeds, {failed} failed, {rate:.0f} a minute", flush=True
                )
    print(", ".join(f"{name} {total}" for name, total in totals.items()))
    return not failed


def shrink(seed: int) -> list[int]:
    """Return the numbers of the faults that the seed does not need to fail.

    Large groups of faults are tried first, then smaller ones, down to single faults.
    """
    options = Options.draw(Random(f"options {seed}"))
    cluster = Cluster(seed)
    with suppress(Exception):
        cluster.run()
    left_out: frozenset[int] = frozenset()
    size = max(1, cluster.faults.count // 2)
    while True:
        for first in range(1, cluster.faults.count + 1, size):
            tried = left_out | set(range(first, first + size))
            shrunk = replace(options, excluded_faults=frozenset(tried))
            if tried != left_out and run_seed(seed, shrunk).failure:
                left_out = frozenset(tried)
        if size == 1:
            return sorted(left_out)
        size //= 2


def main(arguments: list[str] | None = None) -> int:
    """Run the command line. Return 0 if every seed has passed, else 1."""
    parser = argparse.ArgumentParser(prog="python -m tests.sim.run", description=__doc__)
    parser.add_argument("--seeds", type=int, default=100, help="number of seeds to run")
    parser.add_argument("--first-seed", type=int, default=0, help="first seed to run")
    parser.add_argument("--seed", type=int, help="run only this seed")
    parser.add_argument("--trace", action="store_true", help="with --seed: print every event")
    parser.add_argument(
        "--plane", action="store_true", help="simulate only the whole control plane"
    )
    parser.add_argument(
        "--shrink",
        action="store_true",
        help="with --seed: find the faults that the failure does not need",
    )
    parser.add_argument(
        "--leave-out",
        default="",
        help="with --seed: numbers of faults to skip, separated by commas",
    )
    parser.add_argument("--processes", type=int, default=os.cpu_count() or 1)
    options = parser.parse_args(arguments)
    if options.plane and (options.shrink or options.leave_out):
        parser.error("--shrink and --leave-out do not work with --plane")
    if options.seed is None:
        seeds = range(options.first_seed, options.first_seed + options.seeds)
        passed = options.plane or _run_many(seeds, options.processes, is_plane=False)
        seeds = seeds if options.plane else seeds[::PLANE_EVERY]
        return 0 if _run_many(seeds, options.processes, is_plane=True) and passed else 1
    if options.shrink:
        unneeded = ",".join(map(str, shrink(options.seed)))
        print(f"{replay_command(options.seed)} --leave-out={unneeded}")
        return 0
    trace = print if options.trace else None
    if options.plane:
        result = run_plane(options.seed, trace)
    else:
        left_out = frozenset(int(number) for number in options.leave_out.split(",") if number)
        drawn = Options.draw(Random(f"options {options.seed}"))
        result = run_seed(options.seed, replace(drawn, excluded_faults=left_out), trace)
    print(result.details or result)
    return 1 if result.failure else 0


if __name__ == "__main__":
    sys.exit(main())
