"""One large cluster under constant load: many simulated agents, many sandboxes, many creates.

    python -m bench.scale.cluster cluster.json

Three control nodes get creates at a fixed rate. The oldest sandboxes are deleted in batches, so
that their number stays. At the end, the leader is killed. The cluster must have exactly the
sandboxes that were acknowledged and not deleted. The exit status is 1 if it has not, or if a call
has failed.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import os
import sys
import time
from collections import Counter
from pathlib import Path
from typing import Any

from prism.sandbox.v1 import sandbox_pb2 as pb

from bench.clusters import LocalTarget, simulated
from bench.scale.usage import ProcessorUsage, Results, memory_mb
from prism_cli.bench.figures import latencies_ms
from prism_cli.bench.load import Load
from prism_cli.bench.runner import Size
from prism_client.aio.batches import delete_sandboxes
from prism_client.aio.watching import list_sandboxes
from prism_client.sync.event_loop import run

SAMPLE_S = 5.0
DELETE_INTERVAL_S = 0.1
#: Sandboxes that are created at once before the run.
FILL_COUNT = 10_000
#: For how long sandboxes may still start or end after the run.
SETTLE_S = 120.0


class Churn:
    """Creates sandboxes at a fixed rate, and deletes as many.

    Args:
        target: The cluster.
        first: Ids of the sandboxes that it has at the start.
    """

    def __init__(self, target: LocalTarget, first: list[str]) -> None:
        self._target = target
        self._first = first
        self.load = Load(target, ready=False)
        self.deleted = 0
        #: Failed deletes by reason.
        self.errors: Counter[str] = Counter()

    def _ids(self, start: int, end: int) -> list[str]:
        """Return a part of all acknowledged sandboxes, the oldest first."""
        count = len(self._first)
        return self._first[start:end] + self.load.ids[max(0, start - count) : max(0, end - count)]

    def remaining(self) -> set[str]:
        """Return the sandboxes that the cluster must have."""
        return set(self._ids(self.deleted, len(self._first) + len(self.load.ids)))

    async def run(self, rate: int, seconds: float, batch: int) -> None:
        async with asyncio.TaskGroup() as tasks:
            creating = tasks.create_task(self.load.keep_rate(rate, seconds, batch))
            while not creating.done():
                await asyncio.sleep(DELETE_INTERVAL_S)
                await self._delete_oldest()

    async def _delete_oldest(self) -> None:
        ids = self._ids(self.deleted, len(self.load.ids))
        requests = [pb.DeleteSandboxRequest(sandbox=each, force=True) for each in ids]
        batch = delete_sandboxes(self._target.client.connection, requests)
        await batch.send()
        self.errors.update(f"delete: {error.reason}" for error in batch.failed.values())
        self.deleted += len(ids)


def read_cluster(target: LocalTarget, usage: ProcessorUsage) -> dict[str, float]:
    """Return figures of the processes, and what the leader reports."""
    leader, cores = target.cluster.leader(), usage.take_cores()
    memory = {node.name: memory_mb(node.process.pid) for node in target.cluster.running}
    followers = memory.keys() - {leader.name}
    return {
        **{
            f"{state.lower()}_sandboxes": leader.metric(f'prism_sandboxes{{state="{state}"}}')
            for state in ("PENDING", "SCHEDULED", "READY", "DELETING")
        },
        "ready_nodes": leader.metric('prism_nodes{state="READY"}'),
        "term": leader.metric("prism_raft_term"),
        "leader_mb": memory[leader.name],
        "follower_mb": max(memory[name] for name in followers),
        "leader_cores": cores[leader.name],
        "follower_cores": max(cores[name] for name in followers),
        "agents_cores": cores["agents"],
        "load_cores": cores["load"],
    }


async def sample(target: LocalTarget, churn: Churn, results: Results) -> None:
    """Add a sample every few seconds, until cancelled."""
    assert target.agents is not None
    pids = {node.name: node.process.pid for node in target.cluster.running}
    usage = ProcessorUsage(pids | {"agents": target.agents.process.pid, "load": os.getpid()})
    started_s = last_s = time.monotonic()
    created = deleted = 0
    while True:
        await asyncio.sleep(SAMPLE_S)
        now_s, new = time.monotonic(), churn.load.successes[created:]
        figures = {
            "time_s": now_s - started_s,
            "created_per_s": len(new) / (now_s - last_s),
            "deleted_per_s": (churn.deleted - deleted) / (now_s - last_s),
            **latencies_ms([latency for _, latency in new]),
        }
        last_s, created, deleted = now_s, created + len(new), churn.deleted
        results.add(figures | await asyncio.to_thread(read_cluster, target, usage))


async def count_wrong(target: LocalTarget, churn: Churn) -> Counter[str]:
    """Compare the sandboxes of the cluster with those that it must have, once it is calm."""
    wanted, end_s = churn.remaining(), time.monotonic() + SETTLE_S
    while True:
        found, _ = await list_sandboxes(target.client.connection, pb.ListSandboxesRequest())
        ids = {each.id for each in found}
        wrong = Counter(
            LOST=len(wanted - ids),
            # A create that has failed may have made a sandbox.
            SURPLUS=len(ids - wanted) - churn.load.errors.total(),
            NOT_READY=sum(each.state != pb.SANDBOX_STATE_READY for each in found),
        )
        if not +wrong or time.monotonic() > end_s:
            return +wrong
        await asyncio.sleep(2)


def kill_leader(target: LocalTarget) -> float:
    """Return the seconds until the next leader has heard from all agents."""
    assert target.agents is not None
    target.cluster.leader().kill()
    killed_s = time.time()
    target.agents.wait_connected(since_ms=1000 * killed_s)
    return time.time() - killed_s


async def measure(
    target: LocalTarget, churn: Churn, sizes: dict[str, Any], results: Results
) -> Counter[str]:
    """Run the load, and return the errors."""
    async with asyncio.TaskGroup() as tasks:
        sampling = tasks.create_task(sample(target, churn, results))
        await churn.run(sizes["rate"], sizes["seconds"], sizes["batch"])
        sampling.cancel()
    ends_s, took_s = zip(*churn.load.successes, strict=True)
    total = {"created_per_s": len(ends_s) / ends_s[-1], **latencies_ms(took_s)}
    results.update(total=total)
    errors = churn.load.errors + churn.errors + await count_wrong(target, churn)
    if not sizes["whole_agents"]:  # in one process, they could not connect again in time
        total["reconnect_s"] = await asyncio.to_thread(kill_leader, target)
        results.update(total=total)
        errors += await count_wrong(target, churn)
    results.update(errors=errors)
    print(f"all together: {total}; errors: {dict(errors) or 'none'}")
    return errors


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("json", type=Path, help="file for the results")
    parser.add_argument("--agents", type=int, default=1000)
    parser.add_argument("--sandboxes", type=int, default=100_000)
    parser.add_argument("--rate", type=int, default=1000, help="creates per second")
    parser.add_argument("--batch", type=int, default=10, help="creates in each call")
    parser.add_argument("--seconds", type=float, default=600)
    parser.add_argument(
        "--whole-agents", action="store_true", help="with journals and leases; needs more cores"
    )
    sizes = vars(parser.parse_args())
    results = Results(sizes.pop("json"), "cluster", **sizes)
    with simulated(sizes["agents"], Size(), thin=not sizes["whole_agents"]) as target:
        target.connect_to_all()
        first: list[str] = []
        while missing := min(FILL_COUNT, sizes["sandboxes"] - len(first)):
            first += (box.id for box in target.prism.create_many(missing, **target.options("fake")))
        churn = Churn(target, first)
        if wrong := run(count_wrong(target, churn)):
            sys.exit(f"the first sandboxes have not become READY: {dict(wrong)}")
        errors = run(measure(target, churn, sizes, results))
    return 1 if errors else 0


if __name__ == "__main__":
    gc.set_threshold(100_000)  # as in prismctl; pauses would count as latency of the cluster
    sys.exit(main())
