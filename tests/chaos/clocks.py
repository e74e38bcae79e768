"""Clocks of control nodes and nodes jump ahead, while sandboxes have a time to live."""

from __future__ import annotations

import time
import uuid
from typing import Final

from google.protobuf.duration_pb2 import Duration
from prism.sandbox.v1 import sandbox_pb2 as pb

from tests.chaos.scenario import scenario
from tests.chaos.testbed import Testbed
from tests.rigs.waiting import time_until

_JUMP_S: Final = 3 * 24 * 3600


@scenario("clock-ahead", "until a time to live of 1 s has passed", 5)
async def clock_ahead(testbed: Testbed) -> float:
    """Let the leader's clock jump ahead by three days, and back."""
    leader = testbed.cluster.leader()
    stub = testbed.sandboxes(leader)

    async def create(ttl_s: int) -> str:
        spec = pb.SandboxSpec(ttl=Duration(seconds=ttl_s), node_selector={"no": "such"})
        request = pb.CreateSandboxRequest(request_id=str(uuid.uuid4()), spec=spec)
        return (await stub.CreateSandbox(request, timeout=10)).id

    async def exists(sandbox: str) -> bool:
        found = await stub.GetSandbox(pb.GetSandboxRequest(sandbox=sandbox), timeout=10)
        return found.state == pb.SANDBOX_STATE_PENDING

    async def expire_one() -> float:
        short = await create(1)

        async def has_expired() -> bool:
            return not await exists(short)

        return await time_until("a sandbox expires", has_expired)

    kept = await create(3600)
    leader.host.injector.shift_clock(_JUMP_S)
    await expire_one()  # so the leader has looked at all deadlines
    assert leader.host.injector.shifted_reads, "no effect"
    assert await exists(kept), "a sandbox was deleted an hour too early"
    leader.host.injector.shift_clock(0)
    return await expire_one()


@scenario("node-clock-ahead", "until a new sandbox has run a command", 10)
async def node_clock_ahead(testbed: Testbed) -> float:
    """Let the clocks of all nodes jump ahead by three days, and create a sandbox."""
    workers = await testbed.workers()
    for worker in workers:
        worker.host.injector.shift_clock(_JUMP_S)
    begin = time.monotonic()
    async with testbed.prism.create(ttl=3600) as sandbox:
        assert (await sandbox.exec("echo works")).stdout == "works\n"
        took_s = time.monotonic() - begin
        await sandbox.exec("sleep 2", check=True)  # it would be ended meanwhile
        assert (await sandbox.info()).state == "READY", "a sandbox was deleted an hour too early"
    assert all(worker.host.injector.shifted_reads for worker in workers), "no effect"
    return took_s


SCENARIOS: Final = (clock_ahead, node_clock_ahead)
