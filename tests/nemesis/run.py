"""Injects faults into a real cluster while clients use it, and checks the answers they get.

    python -m tests.nemesis.run --members 3 --seconds 60 --seed 1

Needs root, iproute2, nftables and a C compiler. It runs in its own namespaces and removes
everything that it has created.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

from tests.nemesis.clients import History
from tests.nemesis.rounds import run_fault
from tests.rigs.cluster import Cluster
from tests.rigs.faults import FAULTS, Fault, kill_workers
from tests.rigs.hosts import Hosts
from tests.rigs.network import enter_namespaces

FAULT_S: Final = (2.0, 4.0)
#: Longest acceptable time from the end of a fault until all nodes know one leader.
HEALED_MAX_S: Final = 5.0


async def run_faults(
    cluster: Cluster, faults: list[Fault], seconds: float, rng: random.Random
) -> tuple[History, list[float], list[str]]:
    """Run clients and inject one fault after another.

    Returns:
        The clients' history, the time that each healing took in seconds, and the faults without
        effect.
    """
    history = History()
    healings: list[float] = []
    ineffective: list[str] = []
    remaining: list[Fault] = []
    ends = time.monotonic() + seconds
    number = 0
    while time.monotonic() < ends:
        number += 1
        if not remaining:
            # Every fault occurs once before any occurs again.
            remaining = rng.sample(faults, len(faults))
        result = await run_fault(
            cluster, remaining.pop(), history, f"r{number:04}", rng, rng.uniform(*FAULT_S)
        )
        healings.append(result.healed_s)
        if not result.had_effect:
            ineffective.append(result.description)
        print(
            f"{result.description} for {result.duration_s:.1f} s: {result.answers} answers; "
            f"healed in {result.healed_s:.1f} s",
            flush=True,
        )
    return history, healings, ineffective


def check(history: History) -> int:
    """Print the results. Return the number of names whose history is not linearizable."""
    bad = history.wrong_names()
    for name in bad:
        operations = sorted(history.operations[name], key=lambda o: o.begin)
        print(f"NOT LINEARIZABLE: {name}", *operations, sep="\n  ")
    total = sum(map(len, history.operations.values()))
    print(
        f"{total} operations on {len(history.operations)} names, "
        f"{len(bad)} of them not linearizable; longest gap {history.longest_gap_s():.1f} s; "
        f"retries {dict(history.retries)}"
    )
    return len(bad)


def main() -> int:
    """Run the command line. Return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--members", type=int, choices=(3, 5), default=3)
    parser.add_argument("--workers", type=int, default=0, help="of each control node")
    parser.add_argument("--seconds", type=float, default=60.0)
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    enter_namespaces("tests.nemesis.run")
    rng = random.Random(arguments.seed)
    faults = [it for it in FAULTS if arguments.workers or it is not kill_workers]
    with tempfile.TemporaryDirectory(prefix="prism-nemesis-") as scratch:
        path = Path(scratch)
        flag = f"--api-workers={arguments.workers}"
        with Hosts(path) as hosts, Cluster(path, arguments.members, flag, hosts=hosts) as cluster:
            work = run_faults(cluster, faults, arguments.seconds, rng)
            history, healings, ineffective = asyncio.run(work)
        bad = check(history)
        crashed = [node for node in cluster.nodes if "Traceback" in node.log]
        for node in crashed:
            print(f"traceback in the log of {node.name}:\n{node.log[-3000:]}")
    slow = [healed for healed in healings if healed > HEALED_MAX_S]
    print(
        f"{len(healings)} faults; one leader after healing within {max(healings):.1f} s, "
        f"median {statistics.median(healings):.1f} s"
    )
    for description in ineffective:
        print(f"no effect: {description}")
    return 1 if bad or slow or crashed or ineffective else 0


if __name__ == "__main__":
    sys.exit(main())
