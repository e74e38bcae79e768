"""Workloads for the limits of one cluster: too much load, many sandboxes, and many agents.

Each has a cluster of its own with thin agents, and keeps the number of sandboxes constant: for each
new one, it deletes the oldest. At the end, the cluster must have exactly the sandboxes that were
acknowledged and not deleted. Samples go to a file, which `bench.scale.plot` draws.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import os
import time
from collections import Counter, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, cast

import grpc.aio
import psutil
from prism.sandbox.v1 import sandbox_pb2 as pb

from bench.clusters import CALL_TIMEOUT_S, LocalTarget, simulated
from bench.faults import processor_s
from bench.scale.usage import ProcessorUsage, Results, memory_mb
from prism_cli.bench.figures import Bar, Round, latencies_ms, percentile
from prism_cli.bench.runner import Part, Size, Workload
from prism_cli.bench.target import Target
from prism_client.aio.options import make_request
from prism_client.aio.sandbox import AsyncSandbox
from prism_client.failures import Deadline
from prism_client.sync.event_loop import run
from prism_contract.errors import PrismError
from prism_contract.rpc.status import from_rpc_error

MANY_AGENTS = 1000
SANDBOXES = 100_000
LARGE_AGENTS = 200
LARGE_SANDBOXES = 400_000
LARGE_RATE = 5000
#: Calls of `create_many` at a time. If the cluster is slower than the rate, the next one waits.
LARGE_CALLS_MAX = 3
#: Sandboxes that are created at once before the run.
FILL_COUNT = 10_000
#: The search for the best rate begins here, and goes on in steps until the cluster falls behind.
FIRST_RATE = 200
RATE_STEP = 1.25
STEP_S = 8.0
#: The overload lasts so many times as long as other workloads with a fixed rate: ten minutes.
OVERLOAD_FACTOR = 10
#: Time that the overload is followed by the first rate again.
RECOVERY_S = 15.0
#: A second counts as normal if its median latency is at most so many times that of the first step.
NORMAL_FACTOR = 2
SAMPLE_S = 5.0
DELETE_INTERVAL_S = 0.1
#: For how long sandboxes may still start or end after the run.
SETTLE_S = 60.0


class Known(NamedTuple):
    """All that `delete_many` needs of a sandbox. Whole ones would take a gigabyte."""

    id: str
    region: str = ""


class Churn:
    """Creates sandboxes, deletes as many, and records what happens."""

    def __init__(self, target: Target, count: int) -> None:
        assert isinstance(target, LocalTarget)
        self.target = target
        target.connect_to_all()
        self._count = count
        self._options = target.options("fake")
        self._request = make_request("host", self._options)
        self._request.wait_until = pb.WAIT_UNTIL_COMMITTED
        # The cluster is thrown away afterwards, so the end of the run need not delete these.
        target.labels = dict.fromkeys(target.labels, "none")
        #: Acknowledged sandboxes that are not deleted, the oldest first.
        self.sandboxes: deque[Known] = deque()
        #: For each created sandbox: the time at which it was due, and that of the answer.
        self.times: list[tuple[float, float]] = []
        self.deleted = self.refused = 0
        self.errors: Counter[str] = Counter()
        self.samples: list[dict[str, float]] = []

    async def fill(self) -> None:
        while missing := min(FILL_COUNT, self._count - len(self.sandboxes)):
            created = await self.target.async_prism.create_many(missing, **self._options)
            self.sandboxes += (Known(each.id) for each in created)

    async def create_one(self, due_s: float) -> None:
        """Make one call without retries, so that the rate of the calls is the offered load."""
        link = await self.target.client.connection.connect(Deadline(CALL_TIMEOUT_S))
        request = pb.CreateSandboxRequest()
        request.spec.CopyFrom(self._request.spec)
        request.wait_until = self._request.wait_until
        try:
            sandbox = await link.stubs.sandboxes.CreateSandbox(request, timeout=CALL_TIMEOUT_S)
        except grpc.aio.AioRpcError as failure:
            error = from_rpc_error(failure)
            if error.status_code is grpc.StatusCode.RESOURCE_EXHAUSTED and error.retry_after_s:
                self.refused += 1
            else:
                self.errors[error.reason] += 1
        else:
            self.sandboxes.append(Known(sandbox.id))
            self.times.append((due_s, time.monotonic()))

    async def create_many(self, count: int, due_s: float) -> None:
        try:
            created = await self.target.async_prism.create_many(count, **self._options)
        except PrismError as error:
            self.errors[error.reason] += count
        else:
            self.sandboxes += (Known(each.id) for each in created)
            self.times += [(due_s, time.monotonic())] * count

    async def _delete(self, oldest: Sequence[Known]) -> None:
        try:
            await self.target.async_prism.delete_many(cast("Sequence[AsyncSandbox]", oldest))
        except PrismError as error:
            self.errors[f"delete: {error.reason}"] += 1
        else:
            self.deleted += len(oldest)

    def served_per_s(self, begin_s: float, end_s: float) -> float:
        return sum(begin_s <= at_s < end_s for _, at_s in self.times) / (end_s - begin_s)

    def latencies_s(self, begin_s: float, end_s: float) -> list[float]:
        """Return the latencies of the creates that were due between two times."""
        return [at_s - due_s for due_s, at_s in self.times if begin_s <= due_s < end_s]

    @contextlib.asynccontextmanager
    async def running(self, name: str) -> AsyncIterator[asyncio.TaskGroup]:
        """Delete and take samples during the block. Its end waits for the tasks of the group."""
        results = Results(samples_file(name), "cluster", sandboxes=self._count)
        async with asyncio.TaskGroup() as background:
            sampling = background.create_task(self._sample(results))
            deleting = background.create_task(self._keep_count(background))
            async with asyncio.TaskGroup() as calls:
                yield calls
            sampling.cancel()
            deleting.cancel()

    async def _keep_count(self, tasks: asyncio.TaskGroup) -> None:
        while True:
            await asyncio.sleep(DELETE_INTERVAL_S)
            surplus = range(len(self.sandboxes) - self._count)
            tasks.create_task(self._delete([self.sandboxes.popleft() for _ in surplus]))

    async def _sample(self, results: Results) -> None:
        assert self.target.agents is not None
        pids = {node.name: node.process.pid for node in self.target.cluster.running}
        pids |= {"agents": self.target.agents.process.pid, "load": os.getpid()}
        usage = ProcessorUsage(pids)
        started_s = last_s = time.monotonic()
        created = deleted = refused = 0
        while True:
            await asyncio.sleep(SAMPLE_S)
            now_s = time.monotonic()
            new = self.times[created:]
            figures = {
                "time_s": now_s - started_s,
                "created_per_s": len(new) / (now_s - last_s),
                "deleted_per_s": (self.deleted - deleted) / (now_s - last_s),
                "refused_per_s": (self.refused - refused) / (now_s - last_s),
                **latencies_ms([at_s - due_s for due_s, at_s in new]),
            }
            last_s = now_s
            created = len(self.times)
            deleted = self.deleted
            refused = self.refused
            with contextlib.suppress(psutil.NoSuchProcess):  # the leader was killed just now
                found = await asyncio.to_thread(read_cluster, self.target, usage)
                # A leader that has just changed lacks some metrics.
                figures |= {name: each for name, each in found.items() if not math.isnan(each)}
            self.samples.append(figures)
            results.add(figures)

    async def count_wrong(self) -> Counter[str]:
        """Compare the sandboxes of the cluster with those that it must have, once it is calm."""
        wanted = {each.id for each in self.sandboxes}
        end_s = time.monotonic() + SETTLE_S
        while True:
            states = {
                each.id: (each.state, each.reason)
                async for page in self.target.client.connection.pages(
                    lambda stubs: stubs.sandboxes.ListSandboxes, pb.ListSandboxesRequest()
                )
                for each in page.sandboxes
            }
            wrong = +Counter(
                LOST=len(wanted - states.keys()),
                # A create that has failed may have made a sandbox.
                SURPLUS=len(states.keys() - wanted) - self.errors.total(),
            )
            wrong.update(
                f"{pb.SandboxState.Name(state)} {reason}".strip()
                for state, reason in states.values()
                if state != pb.SANDBOX_STATE_READY
            )
            if not wrong or time.monotonic() > end_s:
                return wrong
            await asyncio.sleep(2)

    def highest(self, figure: str) -> float:
        """Return the highest value of a figure in the samples."""
        return max((each.get(figure, 0) for each in self.samples), default=0)

    def mean(self, figure: str, begin: int = 0, end: int | None = None) -> float:
        """Return the mean of a figure in some samples."""
        values = [each[figure] for each in self.samples[begin:end] if figure in each]
        return sum(values) / max(len(values), 1)


def draw_samples(names: Collection[str], directory: Path) -> None:
    """Draw the last samples of those of some workloads that have a plot."""
    for name in {"overload", "large-cluster"}.intersection(names):
        from bench.scale import plot  # only this needs matplotlib

        plot.save(samples_file(name), directory / f"scale-{name}.svg")


def samples_file(name: str) -> Path:
    return Path(f"bench-{name}.json")


def read_cluster(target: LocalTarget, usage: ProcessorUsage) -> dict[str, float]:
    """Return figures of the processes, and what the leader reports; none if it has just ended."""
    leader = target.cluster.leader()
    cores = usage.take_cores()
    process = leader.process
    if process is None or leader.name not in cores:
        return {}
    followers = cores.keys() - {leader.name, "agents", "load"}
    return {
        **{
            f"{state.lower()}_sandboxes": leader.metric(f'prism_sandboxes{{state="{state}"}}')
            for state in ("PENDING", "SCHEDULED", "READY", "DELETING")
        },
        "ready_nodes": leader.metric('prism_nodes{state="READY"}'),
        "lost_nodes": leader.metric('prism_nodes{state="LOST"}'),
        "term": leader.metric("prism_raft_term"),
        "leader_mb": memory_mb(process.pid),
        "leader_cores": cores[leader.name],
        "follower_cores": max(cores[name] for name in followers),
        "agents_cores": cores["agents"],
        "load_cores": cores["load"],
    }


async def offer(
    calls: asyncio.TaskGroup, call: Callable[[float], Awaitable[None]], rate: float, seconds: float
) -> tuple[float, float]:
    """Start calls at a fixed rate, however long they take. Return the times of begin and end."""
    begin_s = time.monotonic()
    for number in range(math.ceil(rate * seconds)):
        due_s = begin_s + number / rate
        if (wait_s := due_s - time.monotonic()) > 0 or not number % 16:
            await asyncio.sleep(wait_s)
        calls.create_task(cast("Any", call(due_s)))
    return begin_s, max(time.monotonic(), begin_s + seconds)


def kill_leader(target: LocalTarget) -> float:
    """Return the seconds until the next leader has heard from all agents."""
    assert target.agents is not None
    target.cluster.leader().kill()
    killed_s = time.time()
    target.agents.wait_connected(since_ms=1000 * killed_s)
    return time.time() - killed_s


async def overload(churn: Churn, size: Size) -> Round:
    """Find the best rate of single creates, and offer twice as many."""
    term = churn.target.cluster.leader().metric("prism_raft_term")
    step_s = min(STEP_S, size.seconds)
    overload_s = OVERLOAD_FACTOR * size.seconds
    best = 0.0
    async with churn.running("overload") as calls:
        for step in itertools.count():
            rate = FIRST_RATE * RATE_STEP**step
            span = await offer(calls, churn.create_one, rate, step_s)
            if not step:
                normal_s = percentile(churn.latencies_s(*span), 0.5)
            served = churn.served_per_s(*span)
            best = max(best, served)
            if served < 0.9 * rate:
                break
        first = len(churn.samples)
        refused = churn.refused
        span = await offer(calls, churn.create_one, 2 * best, overload_s)
        last = len(churn.samples)
        refused = churn.refused - refused
        await offer(calls, churn.create_one, FIRST_RATE, RECOVERY_S)
    # A second without any success is not normal.
    medians_s = [
        percentile(churn.latencies_s(span[1] + second, span[1] + second + 1) or [math.inf], 0.5)
        for second in range(int(RECOVERY_S))
    ]
    normal = (n for n, each_s in enumerate(medians_s) if each_s <= NORMAL_FACTOR * normal_s)
    figures = {
        "best_per_s": best,
        "offered_per_s": 2 * best * overload_s / (span[1] - span[0]),
        "served_per_s": churn.served_per_s(*span),
        "refused_per_s": refused / (span[1] - span[0]),
        "share_of_best": churn.served_per_s(*span) / best,
        **latencies_ms(churn.latencies_s(*span)),
        "recovery_s": next(normal, RECOVERY_S),
        "elections": churn.target.cluster.leader().metric("prism_raft_term") - term,
        "lost_nodes": churn.highest("lost_nodes"),
        "leader_cores": churn.mean("leader_cores", first, last),
    }
    errors = churn.errors + await churn.count_wrong()
    return Round(figures, errors, churn.mean("load_cores", first, last))


async def large_cluster(churn: Churn, size: Size) -> Round:
    """Create and delete in batches at a fixed rate, and kill the leader halfway."""
    count = size.limit(LARGE_RATE)
    room = asyncio.Semaphore(LARGE_CALLS_MAX)
    leader = churn.target.cluster.leader().process
    assert leader is not None

    async def create(due_s: float) -> None:
        async with room:
            if time.monotonic() < begin_s + size.seconds:
                await churn.create_many(count, due_s)

    async with churn.running("large-cluster") as calls:
        begin_s = time.monotonic()
        used_s = processor_s(leader.pid)
        calls.create_task(offer(calls, create, 1, size.seconds))
        await asyncio.sleep(size.seconds / 2)
        used_s = processor_s(leader.pid) - used_s
        created = len(churn.times)
        reconnect_s = await asyncio.to_thread(kill_leader, churn.target)
    figures = {
        "created_before_kill_per_s": created / (size.seconds / 2),
        "created_per_s": len(churn.times) / max(time.monotonic() - begin_s, size.seconds),
        "leader_cpu_for_each_ms": 1000 * used_s / max(created, 1),
        "reconnect_s": reconnect_s,
        "lost_nodes": churn.highest("lost_nodes"),
        "leader_mb": churn.highest("leader_mb"),
    }
    return Round(figures, churn.errors + await churn.count_wrong(), churn.mean("load_cores"))


async def new_leader(churn: Churn, _: Size) -> Round:
    """Kill the leader of a cluster without load."""
    reconnect_s = await asyncio.to_thread(kill_leader, churn.target)
    return Round({"reconnect_s": reconnect_s}, await churn.count_wrong())


def part(
    name: str,
    summary: str,
    measure: Callable[[Churn, Size], Awaitable[Round]],
    agents: int,
    sandboxes: int,
    *bars: Bar,
) -> Part:
    """Return a workload on a cluster of its own that has some agents and sandboxes."""

    def work(target: Target, size: Size) -> Round:
        async def fill_and_measure(churn: Churn) -> Round:
            await churn.fill()
            return await measure(churn, size)

        return run(fill_and_measure(Churn(target, size.limit(sandboxes))))

    return Part(partial(simulated, agents, thin=True), (Workload(name, summary, work, bars),))


LIMITS = (
    part(
        "overload",
        f"twice the single creates that the leader can take, on {MANY_AGENTS:,} nodes",
        overload,
        MANY_AGENTS,
        SANDBOXES,
        Bar("share_of_best", "at least", 0.8),
        Bar("recovery_s", "at most", 10),
        Bar("elections", "at most", 0),
        Bar("lost_nodes", "at most", 0),
    ),
    part(
        "large-cluster",
        f"{LARGE_SANDBOXES:,} sandboxes on {LARGE_AGENTS} nodes, {LARGE_RATE:,} creates and "
        "deletes per second in batches, leader killed",
        large_cluster,
        LARGE_AGENTS,
        LARGE_SANDBOXES,
        Bar("created_before_kill_per_s", "at least", 0.95 * LARGE_RATE),
        Bar("lost_nodes", "at most", 0),
    ),
    part(
        "new-leader",
        f"leader of {MANY_AGENTS:,} nodes and {SANDBOXES:,} sandboxes killed",
        new_leader,
        MANY_AGENTS,
        SANDBOXES,
    ),
)
