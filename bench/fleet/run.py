"""Measures a fleet under a steady load, and then kills a tenth of its nodes and the leader."""

import asyncio
import contextlib
import os
import statistics
import time
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import psutil
from prism.node.v1 import node_pb2

from bench.clusters import SimulatedAgents
from bench.faults import processor_s
from bench.fleet.cluster import connect, control_plane
from bench.fleet.trainer import Trainer, for_each
from prism_client import AsyncSandbox, PrismError
from tests.rigs.cluster import Cluster

#: The target for the CPU usage of the leader.
_CORES_MAX: Final = 0.7
#: The target for the leader's memory at the end, relative to the middle of the run.
_GROWTH_MAX: Final = 1.05
#: The share of the wanted rate that the run must reach.
_RATE_MIN: Final = 0.98
#: A shorter run has no targets, because the tables of a new cluster are still filling.
_JUDGED_S: Final = 1200
#: A long run is measured in this many intervals.
_SAMPLES: Final = 30
#: A short run has fewer intervals of at least this length, but never fewer than two.
_SAMPLE_MIN_S: Final = 10.0
_RECOVERY_TIMEOUT_S: Final = 600.0


class Size(NamedTuple):
    """The flags of the benchmark."""

    nodes: int
    sandboxes: int
    rate: float
    seconds: float
    tasks: int


class Sample(NamedTuple):
    """The figures of one period. `leader` to `trainer` are cores; `index` is the leader's."""

    second: float
    sandboxes: float
    episodes_per_s: float
    grading_p99_s: float
    leader_mb: float
    leader: float
    index: float
    followers: float
    nodes: float
    trainer: float


class _Fleet:
    def __init__(self, cluster: Cluster, agents: list[SimulatedAgents], trainer: Trainer) -> None:
        self._cluster = cluster
        self._agents = agents
        self._trainer = trainer
        self._leader = cluster.leader()
        self._followers = cluster.followers()

    def _cpu_s(self) -> list[float]:
        leader = psutil.Process(self._leader.process.pid)
        return [
            processor_s(leader.pid),
            sum(leader.cpu_times()[2:4]) + sum(processor_s(it.pid) for it in leader.children()),
            sum(processor_s(it.process.pid) for it in self._followers),
            sum(processor_s(it.process.pid) for it in self._agents),
            processor_s(os.getpid()),
        ]

    async def measure(self, size: Size) -> list[str]:
        """Print samples for the time of the run, and return the missed targets."""
        count = max(2, min(_SAMPLES, int(size.seconds / _SAMPLE_MIN_S)))
        began_s = time.monotonic()
        samples = list[Sample]()
        term = self._leader.metric("prism_raft_term")
        print(*(f"{it:>9}" for it in Sample._fields), sep="  ")
        for number in range(1, count + 1):
            samples.append(await self._sample(began_s, number * size.seconds / count))
            values = samples[-1]._asdict().items()
            print(*(f"{round(it, 2):{max(9, len(name))}g}" for name, it in values), sep="  ")
        mean = Sample(*map(statistics.fmean, zip(*samples, strict=True)))
        half_mb = samples[count // 2 - 1].leader_mb
        end_mb = samples[-1].leader_mb
        print(
            f"{mean.episodes_per_s:.1f} episodes a second; the leader needs {mean.leader:.2f} "
            f"cores, {half_mb:.0f} MB after half of the time, and {end_mb:.0f} MB at the end"
        )
        missed = {
            f"the leader needs more than {_CORES_MAX} cores": mean.leader > _CORES_MAX,
            "the memory of the leader grows": end_mb > _GROWTH_MAX * half_mb,
            "too few episodes were graded": mean.episodes_per_s < _RATE_MIN * size.rate,
            "there was an election": self._leader.metric("prism_raft_term") != term,
        }
        return [text for text, it in missed.items() if it and size.seconds >= _JUDGED_S]

    async def _sample(self, began_s: float, second: float) -> Sample:
        trainer = self._trainer
        last_s = time.monotonic()
        before_s = self._cpu_s()
        graded = len(trainer.grading_s)
        await asyncio.sleep(began_s + second - last_s)
        took_s = time.monotonic() - last_s
        grading_s = sorted(trainer.grading_s[graded:])
        return Sample(
            second,
            len(trainer.playing),
            len(grading_s) / took_s,
            grading_s[int(0.99 * len(grading_s))] if grading_s else 0,
            psutil.Process(self._leader.process.pid).memory_info().rss / 1e6,
            *((now - then) / took_s for now, then in zip(self._cpu_s(), before_s, strict=True)),
        )

    async def kill(self) -> list[str]:
        """Kill nodes and the leader, and wait until the sandboxes of these nodes go on."""
        trainer = self._trainer
        doomed = self._agents[-1]
        names = {it.name for it in doomed.nodes()}
        query = {"states": ["SANDBOX_STATE_READY"]}
        for name in names:
            ask = partial(self._leader.call, "ListSandboxes", node=name, page_size=1000, **query)
            trainer.started.update(it.id for it in (await asyncio.to_thread(ask)).sandboxes)
        trainer.dead_nodes = names
        hit = trainer.started & trainer.playing.keys()
        doomed.process.kill()
        term = (leader := self._cluster.leader()).metric("prism_raft_term")
        leader.kill()
        killed_s = time.monotonic()
        graded = len(trainer.grading_s)
        print(f"killed the leader, and {doomed.count} nodes with {len(hit)} sandboxes")
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_RECOVERY_TIMEOUT_S):
                while any(map(trainer.is_interrupted, trainer.playing.values())):  # noqa: ASYNC110
                    await asyncio.sleep(1)
        if not (took_s := sorted(it - killed_s for it in trainer.restored_s.values())):
            return ["no sandbox was restored"]
        rate = (len(trainer.grading_s) - graded) / (time.monotonic() - killed_s)
        print(
            f"{len(took_s)} sandboxes were restored: the first after {took_s[0]:.0f} s, half after "
            f"{statistics.median(took_s):.0f} s, the last after {took_s[-1]:.0f} s; meanwhile "
            f"{rate:.1f} episodes a second, and {trainer.lost_graders} graders were repeated"
        )
        print(
            f"elections since the kill: {self._cluster.leader().metric('prism_raft_term') - term:g}"
        )
        is_late = time.monotonic() - killed_s >= _RECOVERY_TIMEOUT_S
        return ["some sandboxes were not restored in time"] if is_late else []

    async def check(self, kept_before: int) -> list[str]:
        """Check that each sandbox runs a command, and that each reward is stored."""
        trainer = self._trainer
        problems = Counter[str]()

        async def run_command(sandbox: AsyncSandbox) -> None:
            try:
                await trainer.run_command(sandbox)
            except PrismError as error:
                problems[f"last command: {error.reason}"] += 1

        await for_each(trainer.playing.values(), run_command)
        print(
            f"{len(trainer.playing) - problems.total()} of {len(trainer.playing)} sandboxes go on"
        )
        query = {"label_selector": {"run": "fleet"}, "filter": "scores.reward = 1"}
        rewards = _count_histories(self._cluster, **query)
        graded = len(trainer.grading_s)
        print(f"{graded} rewards were acknowledged, and {rewards} are stored")
        problems["lost reward"] = graded - rewards
        problems["lost episode"] = kept_before + graded - _count_histories(self._cluster)
        states = (it.state for it in self._agents[0].nodes())
        problems["lost healthy node"] = sum(it == node_pb2.NODE_STATE_LOST for it in states)
        return [f"{count} × {text}" for text, count in (problems + trainer.errors).items()]


def _count_histories(cluster: Cluster, **query: object) -> int:
    return cluster.leader().call("ListHistories", page_size=1, **query).total_size


async def _run(cluster: Cluster, agents: list[SimulatedAgents], size: Size) -> list[str]:
    kept = _count_histories(cluster)
    began_s = time.monotonic()
    async with connect(cluster) as prism:
        trainer = Trainer(prism, size.sandboxes, size.rate, is_simulated=True)
        await trainer.make_tasks(size.tasks)
        await trainer.fill()
        print(
            f"{size.nodes} nodes, {kept} archived episodes; {size.tasks} tasks and "
            f"{len(trainer.playing)} sandboxes were created in {time.monotonic() - began_s:.0f} s"
        )
        fleet = _Fleet(cluster, agents, trainer)
        async with asyncio.TaskGroup() as group:
            group.create_task(trainer.run())
            problems = await fleet.measure(size) + await fleet.kill()
            trainer.is_stopping = True
        return problems + await fleet.check(kept)


async def run_fleet(
    directory: Path, size: Size, *flags: str, archive: Path | None = None
) -> list[str]:
    """Print the figures of a fleet whose control nodes have some flags. Return the problems."""
    doomed = max(1, size.nodes // 10)
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(control_plane(directory, *flags, archive=archive))
        (store := directory / "store").mkdir()
        agents = []
        for prefix, count in (("simulated", size.nodes - doomed), ("doomed", doomed)):
            agents.append(SimulatedAgents(cluster, count, prefix, store=store))
            stack.callback(agents[-1].close)
        for each in agents:
            each.wait_connected()
        return await _run(cluster, agents, size)
