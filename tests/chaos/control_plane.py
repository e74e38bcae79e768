"""Faults of control nodes, while clients create, read and delete sandboxes."""

from __future__ import annotations

import asyncio
import math
import random
import time
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from google.protobuf.duration_pb2 import Duration
from prism.sandbox.v1 import sandbox_pb2

from prism_client.aio.connection import Connection
from prism_client.config import load_config
from tests.chaos.scenario import Scenario, scenario
from tests.chaos.testbed import Testbed
from tests.nemesis.clients import History
from tests.nemesis.rounds import run_fault
from tests.rigs import faults
from tests.rigs.faults import Fault
from tests.rigs.network import CLIENTS
from tests.rigs.waiting import time_until

#: Longer than any election, so that a fault without an end would show.
_FAULT_S: Final = 4.0
#: Longer than gRPC needs to notice that a connection is dead.
_CLIENT_CUT_OFF_S: Final = 16.0


@asynccontextmanager
async def _using(testbed: Testbed) -> AsyncIterator[list[float]]:
    """Create sandboxes with the client library during the block. Yield how long each call took.

    The client is connected to the leader, which most faults hit.
    """
    apis = [testbed.cluster.leader().api, *(node.api for node in testbed.cluster.followers())]
    connection = Connection(load_config(",".join(apis)))
    stop = asyncio.Event()
    spec = sandbox_pb2.SandboxSpec(node_selector={"no": "such"}, ttl=Duration(seconds=60))
    took_s: list[float] = []

    async def create() -> bool:
        request = sandbox_pb2.CreateSandboxRequest(request_id=str(uuid.uuid4()), spec=spec)
        begin = time.monotonic()
        await connection.call(lambda stubs: stubs.sandboxes.CreateSandbox, request)
        took_s.append(time.monotonic() - begin)
        return stop.is_set()

    await create()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(time_until("the end of the fault", create, math.inf))
        yield took_s
        stop.set()
    await connection.close()


def _scenario(name: str, fault: Fault, bound_s: float) -> Scenario:
    async def run(testbed: Testbed) -> float:
        history = History()
        rng = random.Random(1)
        async with _using(testbed) as took_s:
            result = await run_fault(testbed.cluster, fault, history, name, rng, _FAULT_S)
        assert result.had_effect, f"no effect: {result.description}"
        assert not (wrong := history.wrong_names()), f"lost or repeated: {', '.join(wrong)}"
        return max(took_s)

    return Scenario(name, "longest call of a client", bound_s, run)


@scenario("client-cut-off", "longest call of a client", 10)
async def client_cut_off(testbed: Testbed) -> float:
    """Drop the packets of clients to the leader. They still reach the other control nodes."""
    leader = testbed.cluster.leader()
    async with _using(testbed) as took_s:
        await asyncio.to_thread(leader.host.block_packets_from, [CLIENTS])
        await asyncio.sleep(_CLIENT_CUT_OFF_S)
        assert leader.host.dropped_packets, "no effect"
    await asyncio.to_thread(leader.host.block_packets_from, ())
    return max(took_s)


SCENARIOS: Final = (
    client_cut_off,
    _scenario("follower", faults.kill_follower, 5),
    _scenario("leader", faults.kill_leader, 5),
    _scenario("leader-frozen", faults.pause_leader, 8),
    _scenario("disk-full", faults.fill_leaders_disk, 10),
    _scenario("disk-slow", faults.hang_leaders_disk, 8),
    _scenario("clock-jump", faults.shift_clocks, 2),
    _scenario("leader-cut-off", faults.isolate_leader, 10),
    _scenario("leader-hears-nothing", faults.block_packets_to_leader, 10),
    _scenario("leader-not-heard", faults.block_packets_from_leader, 10),
    _scenario("follower-cut-off", faults.isolate_follower, 5),
    _scenario("two-cut-off", faults.bridge, 5),
    _scenario("all-cut-off", faults.isolate_all, 15),
)
