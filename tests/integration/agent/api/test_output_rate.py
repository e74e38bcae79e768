"""The limit `output_bytes_per_second` slows a program down and loses no output."""

import time

from prism.sandbox.v1 import sandbox_pb2

from tests.integration.agent.control_plane import FakeControlPlane
from tests.integration.agent.process import AgentProcess
from tests.integration.agent.shared_fixtures import SHARED_LOOP
from tests.integration.agent.steps import kill_and_restart

pytestmark = SHARED_LOOP


RATE = 512 * 1024
#: Bytes that the limit lets through at once.
BURST = 64 * 1024
SEQUENCE = b"".join(b"%d\n" % number for number in range(1, 60_001))


async def start(control_plane: FakeControlPlane, sandbox_id: str) -> None:
    limits = sandbox_pb2.Limits(output_bytes_per_second=RATE)
    await control_plane.create(sandbox_id, spec=sandbox_pb2.SandboxSpec(limits=limits))


async def test_output_is_complete_and_slow_also_after_a_restart_of_the_agent(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    await control_plane.wait_for_registrations(1)
    await start(control_plane, "sb-killed")
    began_s = time.monotonic()
    call = agent.start_exec("sb-killed", ["seq", "60000"])
    so_far = await call.read_until(b"10\n")
    await kill_and_restart(agent, control_plane)
    assert (await agent.attach("sb-killed", so_far.exec_id).result()).stdout == SEQUENCE
    took_s = time.monotonic() - began_s
    assert took_s > (len(SEQUENCE) - BURST) / RATE * 0.95
    began_s = time.monotonic()
    assert (await agent.run("sb-killed", ["seq", "60000"])).stdout == SEQUENCE
    assert time.monotonic() - began_s > (len(SEQUENCE) - 2 * BURST) / RATE * 0.95
