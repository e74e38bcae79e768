"""A workload for node groups: a burst for which the cluster has to start nodes."""

from __future__ import annotations

import asyncio
import contextlib
import os
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

from prism.node.v1 import node_group_pb2 as pb

from bench.clusters import LocalTarget
from prism_cli.bench.figures import Round
from prism_cli.bench.runner import Size, Workload
from prism_cli.bench.target import Target
from prism_client.aio.operations.nodes import create_node_group, get_node_group, update_node_group
from prism_client.sync.event_loop import run
from prism_contract.errors import PrismError
from tests.rigs.cluster import Cluster
from tests.rigs.waiting import wait_for

BURST = 10_000
NODES_MIN = 2
NODES_MAX = 20
#: The capacity of each node. All nodes share this machine.
SLOTS = 50
TIMEOUT_S = 570.0
#: Messages that are printed for each reason.
_SHOWN_ERRORS = 5


class GrowingTarget(LocalTarget):
    """A cluster whose nodes are all in one node group. They run on this machine."""

    def group(self) -> pb.NodeGroup:
        """Return the node group."""
        return self.client.run(get_node_group, "here")

    def nodes(self) -> int:
        """Return how many nodes run or start. None of them stops."""
        instances = self.group().instances
        is_calm = all(each.state == pb.INSTANCE_STATE_WANTED for each in instances)
        return len(instances) if is_calm else 0


@contextlib.contextmanager
def growing(size: Size) -> Iterator[GrowingTarget]:
    """Run control nodes, and a node group with two agents, until the block ends."""
    with (
        tempfile.TemporaryDirectory() as directory,
        mock.patch.dict(os.environ, LOCAL_NODES_DIRECTORY=f"{directory}/nodes"),
        Cluster(Path(directory, "control"), 3) as cluster,
        contextlib.closing(GrowingTarget(cluster)) as target,
    ):
        options = {"slots": str(SLOTS)}
        group = pb.NodeGroup(
            name="here", provider="local", nodes_min=NODES_MIN, nodes_max=NODES_MAX, options=options
        )
        group.idle.seconds = 5
        target.connect_to_all()
        target.client.run(create_node_group, group)
        try:
            wait_for("the first nodes", target.runtimes)
            yield target
        finally:
            target.remove_run()
            group.nodes_min = group.nodes_max = 0
            target.client.run(update_node_group, group)
            wait_for("the end of all nodes", lambda: not target.group().instances, TIMEOUT_S)
            assert os.listdir(f"{directory}/nodes") == []


def grow(target: Target, size: Size) -> Round:
    """Run a command in each of many new sandboxes, and kill the leader meanwhile."""
    assert isinstance(target, GrowingTarget)
    count = size.limit(BURST)
    most = 0
    failed = Counter[str]()
    room = asyncio.Semaphore(2 * SLOTS * NODES_MAX)

    async def use_one() -> None:
        async with room:
            try:
                async with await target.async_prism.create(**target.options("namespaces")) as box:
                    await box.exec("true", check=True)
            except PrismError as error:
                failed[error.reason] += 1
                if failed[error.reason] <= _SHOWN_ERRORS:
                    print(f"{error.reason}: {error}", flush=True)

    async def use_all() -> None:
        async with asyncio.TaskGroup() as group:
            for _ in range(count):
                group.create_task(use_one())

    started = time.monotonic()
    with ThreadPoolExecutor(1) as pool:
        using = pool.submit(run, use_all())
        wait_for("more nodes", lambda: using.done() or target.nodes() > NODES_MAX / 2, TIMEOUT_S)
        assert not using.done() or count < BURST, "the cluster has not grown"
        leader = target.cluster.leader()
        leader.kill()
        while not using.done():
            most = max(most, target.nodes())
            time.sleep(0.5)
        using.result()
    ended = time.monotonic()
    leader.start()
    wait_for("two nodes", lambda: target.nodes() == NODES_MIN, TIMEOUT_S)
    figures = {"all_s": ended - started, "nodes": most, "two_nodes_s": time.monotonic() - ended}
    return Round(figures, dict(failed))


GROWTH = (
    Workload(
        "node-group",
        f"a command in each of {BURST:,} sandboxes, with a node group",
        grow,
        why_not=Target.why_no_code,
    ),
)
