"""A reboot of the node ends all processes. The disks of the sandboxes survive."""

import os
import signal

import pytest
from prism.agent.v1 import agent_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.storage.journal import Journal
from prism_common.limits import MIB
from tests.integration.agent.control_plane import FakeControlPlane
from tests.integration.agent.process import AgentProcess
from tests.integration.agent.steps import READY, STOPPED, wait_until

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="without root no files outlive a stop")


async def reboot(agent: AgentProcess, control_plane: FakeControlPlane) -> None:
    """Kill all processes, and start the agent as if the machine had booted again."""
    await agent.end(signal.SIGKILL)
    records = agent.records()
    for name in records:
        for pid in agent.supervised(name):
            os.kill(pid, signal.SIGKILL)
        await wait_until(lambda name=name: not agent.supervised(name))
    journal = Journal(agent.data_dir / "sandboxes")
    for record in records.values():
        record.boot_id = "an-earlier-boot"
        journal.write(record)
    journal.close()
    count = len(control_plane.registrations)
    await agent.start()
    await control_plane.wait_for_registrations(count + 1)


async def test_sandboxes_keep_their_files_over_a_reboot(
    needs_sandboxes: None, agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    names = ("sb-ran", "sb-stopped", "sb-always")
    stays = sandbox_pb2.SandboxSpec()
    restarts = sandbox_pb2.SandboxSpec(on_node_loss=sandbox_pb2.ON_NODE_LOSS_RESCHEDULE)
    for name in names:
        await control_plane.create(name, spec=restarts if name == "sb-always" else stays)
        await agent.run(name, ["sh", "-c", f"echo {name} > /root/kept; sync"])
    await control_plane.halt("sb-stopped")
    await reboot(agent, control_plane)
    registered = {each.sandbox_id: each for each in control_plane.registrations[-1].sandboxes}
    ran, stopped = registered["sb-ran"], registered["sb-stopped"]
    assert (ran.state, ran.reason) == (STOPPED, "NODE_REBOOTED")
    assert (stopped.state, stopped.reason) == (STOPPED, "")
    await control_plane.wait_for("sb-always", READY)
    for name in ("sb-ran", "sb-stopped"):
        await control_plane.start_again(name)
    for name in names:
        assert (await agent.run(name, ["cat", "/root/kept"])).stdout.decode() == f"{name}\n"


async def test_sandbox_whose_start_fails_keeps_its_files(
    needs_sandboxes: None, agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    await agent.run(sandbox, ["sh", "-c", "echo kept > /root/f"])
    await control_plane.halt(sandbox)
    disk = agent.data_dir / "sandboxes" / sandbox / "disk"
    disk.rename(disk.with_name("moved"))
    disk.write_bytes(bytes(MIB))
    control_plane.set_desired(sandbox, agent_pb2.DESIRED_STATE_RUNNING, start_count=2)
    await control_plane.wait(lambda: control_plane.reports[sandbox].reason == "START_FAILED")
    report = control_plane.reports[sandbox]
    assert (report.state, "disk is damaged" in report.message) == (STOPPED, True)
    disk.with_name("moved").rename(disk)
    await control_plane.start_again(sandbox, start_count=3)
    assert (await agent.run(sandbox, ["cat", "/root/f"])).stdout == b"kept\n"
