"""Readers of output that consists of single bytes leave the node to its other projects."""

import asyncio
import time
from pathlib import Path

import grpc.aio
import psutil
from prism.sandbox.v1 import sandbox_pb2 as pb
from prism.sandbox.v1 import sandbox_pb2_grpc

from prism_client import AsyncPrism
from tests import needs
from tests.rigs.cluster import Cluster
from tests.rigs.waiting import until

pytestmark = needs.sandboxes

READERS = 200
#: Waits until the supervisor has read each byte, so that each becomes a record.
PROGRAM = """
import fcntl, os, termios, time
for n in range(6000):
    os.write(1 + n % 2, b'.')
    while any(fcntl.ioctl(1 + n % 2, termios.FIONREAD, bytes(4))): time.sleep(0.00001)
"""
#: A call continues only after its command has ended, and another one has displaced all old output.
LATE_TURNS = """
from prism_agent import limits
from prism_agent.sandboxes.execs.manager import ExecManager
limits.EXECS_KEPT_MAX = 0
async def start_late(self, request, *arguments, start=ExecManager.start):
    exec_ = await start(self, request, *arguments)
    await exec_.wait()
    await start(self, type(request)(argv=["true"], helper=True, detach=True))
    self._table.removals.flush()
    return exec_
ExecManager.start = start_late
"""


async def test_readers_of_tiny_records_take_turns(tmp_path: Path) -> None:
    async with (
        Cluster(tmp_path, agents=["one"]) as cluster,
        grpc.aio.insecure_channel(cluster.control.api) as channel,
        AsyncPrism(cluster.control.api, project="other") as prism,
    ):
        cluster.control.call("CreateProject", name="other")
        neighbour = await prism.create()
        await neighbour.exec(["true"])
        sandbox = await cluster.prism.create()
        await sandbox.exec(["python3", "-c", PROGRAM], check=True)
        agent = psutil.Process(cluster.agents["one"].pid)
        stub = sandbox_pb2_grpc.SandboxServiceStub(channel)
        request = pb.StreamLogsRequest(sandbox=sandbox.id)
        readers = [stub.StreamLogs(request) for _ in range(READERS)]
        # The agent's CPU time during each command does not depend on the load of the machine.
        used_s = []
        waited_s = []
        for _ in range(10):
            before_s = agent.cpu_times().user
            began_s = time.monotonic()
            await neighbour.exec(["true"], check=True)
            waited_s.append(time.monotonic() - began_s)
            used_s.append(agent.cpu_times().user - before_s)
            await asyncio.sleep(0.05)  # spreads the samples over the flood
        print(f"the longest command: {max(waited_s):.2f} s; CPU time: {max(used_s):.2f} s")
        assert (await anext(aiter(readers[0]))).data == b"."
        assert max(used_s) < 2


async def test_a_call_that_waits_for_its_turn_keeps_its_output(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"], agent_prelude=LATE_TURNS) as cluster:
        sandbox = await cluster.prism.create()
        assert (await sandbox.exec(["echo", "marker"])).stdout == "marker\n"

        async def is_deleted() -> bool:
            await sandbox.exec(["true"])
            return "marker" not in cluster.run(f"logs {sandbox.id}")

        await until(is_deleted)
