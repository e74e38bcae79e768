"""Compares what real and simulated episodes cost the control plane in messages and bytes."""

import asyncio
import contextlib
import re
import time
from collections import Counter
from pathlib import Path
from typing import Final

from bench.clusters import SimulatedAgents
from bench.fleet.cluster import connect, control_plane
from bench.fleet.trainer import Trainer
from bench.object_store import run_proxy
from prism_cli.bench.episodes import GROUP_SIZE
from tests.rigs.cluster import Cluster
from tests.rigs.fakes.object_store import run_object_store

#: The size of both the real and the simulated cluster.
_NODES: Final = 2
#: How many different tasks the trainer prepares for its episodes.
_TASKS: Final = 2
#: Episodes at a time: few enough for real nodes on two cores.
_SANDBOXES: Final = 16
#: Episodes in a second: slow enough for real nodes on two cores.
_RATE: Final = 2.0
#: The simulated side must cause at least this share of the real side's traffic.
_RATIO_MIN: Final = 0.9
#: The simulated side may cause more, because a busy real node puts more reports into one message.
_RATIO_MAX: Final = 1.2
#: A session joins the changes of a few milliseconds into one message. With fewer groups than this,
#: the number of these messages varies too much, so only their bytes are compared.
_GROUPS_FOR_BATCHES: Final = 4
#: The time for the last reports of the nodes. A call that waits for them would be counted.
_REPORT_S: Final = 1.0
#: Kinds of messages whose number depends on the time, and not on the episodes.
_PERIODIC: Final = "RenewLease", "Session.heartbeat", "UpdateLogs", "Exchange", "ListControlNodes"
_SAMPLE: Final = re.compile(r'^bench_(\w+)_total\{kind="(.+)"\} (\S+)$', re.MULTILINE)
_UNITS: Final = "messages", "bytes"
#: By the kind of message and the unit.
Traffic = Counter[tuple[str, str]]


async def _start_real_nodes(
    stack: contextlib.AsyncExitStack, cluster: Cluster, directory: Path
) -> None:
    moto = stack.enter_context(run_object_store())
    store = stack.enter_context(run_proxy(moto.url))
    for name in (f"real-node-{it:04d}" for it in range(_NODES)):
        agent = cluster.create_agent(name, "--on-exit=delete", f"--object-store={store.url}")
        agent.data_dir = directory / name
        stack.push_async_callback(agent.clear)
        await agent.start()
        stack.push_async_callback(agent.end)


def _read(cluster: Cluster) -> Traffic:
    traffic = Traffic()
    for node in cluster.nodes:
        for unit, kind, value in _SAMPLE.findall(node.get("/metrics")[1]):
            traffic[kind, unit] += int(float(value))
    return traffic


async def _run_episodes(cluster: Cluster, groups: int, is_simulated: bool) -> Traffic:
    async with connect(cluster) as prism:
        trainer = Trainer(prism, min(_SANDBOXES, groups * GROUP_SIZE), _RATE, is_simulated)
        await trainer.make_tasks(_TASKS)
        await trainer.run(1)  # meanwhile, the tasks are replicated, and the SDK gets its grants
        await asyncio.sleep(_REPORT_S)
        before = _read(cluster)
        began_s = time.monotonic()
        await trainer.run(groups)
        assert not trainer.errors, trainer.errors
        await asyncio.sleep(_REPORT_S)
        kind = "simulated" if is_simulated else "real"
        print(f"{groups * GROUP_SIZE} {kind} episodes took {time.monotonic() - began_s:.0f} s")
        return _read(cluster) - before


async def _measure(directory: Path, groups: int, *, is_simulated: bool) -> Traffic:
    prelude = "import bench.fleet.counting; bench.fleet.counting.install()"
    async with contextlib.AsyncExitStack() as stack:
        cluster = stack.enter_context(control_plane(directory, prelude=prelude))
        if is_simulated:
            stack.callback(SimulatedAgents(cluster, _NODES, store=directory).close)
        else:
            await _start_real_nodes(stack, cluster, directory)
        cluster.leader().wait_for_nodes(_NODES)
        return await _run_episodes(cluster, groups, is_simulated)


async def compare(directory: Path, groups: int) -> list[str]:
    """Run the same episodes on both kinds of nodes. Print the counts, and return the problems."""
    real = await _measure(directory / "real", groups, is_simulated=False)
    simulated = await _measure(directory / "simulated", groups, is_simulated=True)
    kinds = sorted({kind for kind, _ in real + simulated})
    total = "sum"
    periodic = [it for it in kinds if it.startswith(_PERIODIC)]
    caused = [it for it in kinds if it not in periodic]
    counted = dict.fromkeys(_UNITS, caused)
    if groups < _GROUPS_FOR_BATCHES:
        print("This run is short, so the sum of messages leaves out the rows of sessions.")
        counted["messages"] = [it for it in caused if not it.startswith("Session.")]
    for side in (real, simulated):
        for unit in _UNITS:
            side[total, unit] = sum(side[it, unit] for it in counted[unit])
    print("For one episode, at all control nodes. A call has two messages or more.")
    print("The messages below the sum depend on the time. Exchange is Raft.")
    print(f"{'':32}{'messages, real':>16}{'simulated':>16}{'bytes, real':>16}{'simulated':>16}")
    for kind in (*caused, total, *periodic):
        values = (side[kind, unit] for unit in _UNITS for side in (real, simulated))
        print(f"{kind:32}" + "".join(f"{it / groups / GROUP_SIZE:16.2f}" for it in values))
    return [
        f"a simulated episode causes {ratio:.2f} times the {unit} of a real one"
        for unit in _UNITS
        if not _RATIO_MIN <= (ratio := simulated[total, unit] / real[total, unit]) <= _RATIO_MAX
    ]
