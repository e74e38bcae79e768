"""Workloads that end the leader or some agents, or measure a cluster that does nothing."""

from __future__ import annotations

import asyncio
import itertools
import signal
import time
from collections.abc import Callable

from prism.node.v1 import node_pb2

from bench.clusters import LocalTarget, SimulatedAgents
from prism_cli.bench.control_plane import create_many
from prism_cli.bench.figures import Bar, Round
from prism_cli.bench.load import Load
from prism_cli.bench.runner import Size, Workload
from prism_cli.bench.target import Target
from prism_client.sync.event_loop import run
from tests.rigs.waiting import wait_for

RATE = 500
FAILOVER_S = 10.0
AGENTS = 2
SANDBOXES = 200
LOSS_TIMEOUT_S = 60.0
#: Long enough for two heartbeats of each agent: with 1,000 agents, the interval is ten seconds.
IDLE_S = 20.0


def failover(target: Target, size: Size) -> Round:
    """Create sandboxes at a fixed rate, and kill the leader meanwhile.

    The client knows all control nodes, and repeats calls as every program with the SDK does.
    """
    assert isinstance(target, LocalTarget)
    target.connect_to_all()
    seconds = min(FAILOVER_S, size.seconds)
    load = Load(target, ready=False)

    async def create_and_kill() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(load.keep_rate(RATE, seconds))
            await asyncio.sleep(seconds / 3)
            await asyncio.to_thread(target.cluster.leader().kill)

    run(create_and_kill())
    ends = sorted(at for at, _ in load.successes)
    gap_s = max(later - earlier for earlier, later in itertools.pairwise((0.0, *ends)))
    for node in target.cluster.nodes:
        if node.process is None:
            node.start()
    target.cluster.wait_ready()
    found = load.result()
    return Round({"gap_s": gap_s, **found.figures}, found.errors, found.client_cpu)


def lose_nodes(end: signal.Signals) -> Callable[[Target, Size], Round]:
    """Return a workload that ends some agents, and waits until their sandboxes run elsewhere."""

    def work(target: Target, size: Size) -> Round:
        assert isinstance(target, LocalTarget)
        lost = SimulatedAgents(target.cluster, AGENTS, f"lost-{end.name.lower()}")
        try:
            lost.wait_connected()
            options = target.options("fake")
            target.prism.create_many(size.limit(SANDBOXES), on_node_loss="reschedule", **options)
            started = time.monotonic()
            figures = dict[str, float]()
            lost.process.send_signal(end)

            def is_moved() -> bool:
                states = {node.state for node in lost.nodes()}
                sandboxes = target.prism.sandboxes(labels=target.labels)
                is_elsewhere = all(
                    each.state == "READY" and not each.node.startswith(lost.prefix)
                    for each in sandboxes
                )
                for name, is_reached in (
                    ("suspect_s", node_pb2.NODE_STATE_READY not in states),
                    ("lost_s", states == {node_pb2.NODE_STATE_LOST}),
                    ("moved_s", is_elsewhere),
                ):
                    if is_reached:
                        figures.setdefault(name, time.monotonic() - started)
                return is_elsewhere

            wait_for("sandboxes of lost nodes run elsewhere", is_moved, LOSS_TIMEOUT_S)
            return Round(figures)
        finally:
            lost.close()

    return work


def idle(target: Target, size: Size) -> Round:
    """Measure the CPU usage of the leader while it gets only heartbeats."""
    assert isinstance(target, LocalTarget)
    process = target.cluster.leader().process
    assert process is not None
    started = time.monotonic()
    used_s = processor_s(process.pid)
    time.sleep(min(IDLE_S, size.seconds))
    used_s = processor_s(process.pid) - used_s
    return Round({"leader_cores": used_s / (time.monotonic() - started)})


def processor_s(pid: int) -> float:
    """Return the user and system CPU time of a process."""
    # The clock that clock_getcpuclockid(3) returns. The files in /proc count in steps of 10 ms.
    return time.clock_gettime(~pid << 3 | 2)


FAULTS = (
    Workload(
        "leader-killed",
        f"leader killed during {RATE} creates per second",
        failover,
        (Bar("gap_s", "at most", 0.3),),
    ),
    Workload(
        "nodes-killed",
        f"{AGENTS} nodes killed, with sandboxes that may start elsewhere",
        lose_nodes(signal.SIGKILL),
    ),
    Workload(
        "nodes-silent",
        f"the same with {AGENTS} nodes that stop answering",
        lose_nodes(signal.SIGSTOP),
    ),
)
MANY_NODES = (
    Workload("idle-nodes", "1,000 simulated nodes without sandboxes", idle),
    Workload(
        "many-on-1k-nodes",
        "`create_many()` with 10,000 sandboxes on 1,000 simulated nodes",
        create_many,
    ),
)
