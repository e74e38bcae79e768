"""Stop, start and delete sandboxes; the idle timeout; the health of their node."""

import time

import grpc
import grpc.aio
import psutil
import pytest
from google.protobuf import duration_pb2
from prism.agent.v1 import agent_pb2
from prism.node.v1 import node_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_contract.limits import GIB, MIB
from tests import needs
from tests.rigs.agent.file_calls import describe
from tests.rigs.agent.port_connection import PortConnection
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.shared_fixtures import SHARED_LOOP
from tests.rigs.agent.steps import DELETED, PAUSED, READY, STOPPED, pause
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.waiting import until

pytestmark = SHARED_LOOP


async def test_command_that_a_stop_ends_is_no_failed_program(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    call = agent.start_exec(sandbox, ["sh", "-c", "echo up; exec sleep 1000"])
    await call.read_until(b"up\n")
    control_plane.set_desired(sandbox, agent_pb2.DESIRED_STATE_STOPPED)
    with pytest.raises(grpc.aio.AioRpcError, match="ended during the command: it was stopped"):
        await call.result()
    listed = await agent.stub.ListExecs(sandbox_pb2.ListExecsRequest(sandbox=sandbox))
    assert [each.exit.reason for each in listed.execs] == ["SANDBOX_ENDED"]


@pytest.mark.parametrize("in_one_batch", [False, True])
async def test_forced_delete_ends_a_slow_stop(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str, in_one_batch: bool
) -> None:
    call = agent.start_exec(sandbox, ["sh", "-c", "trap '' TERM; echo up; sleep 1000"])
    await call.read_until(b"up\n")
    stop, delete = (
        agent_pb2.Assignment(sandbox_id=sandbox, placed_epoch=1, epoch=1, desired=desired)
        for desired in (agent_pb2.DESIRED_STATE_STOPPED, agent_pb2.DESIRED_STATE_DELETED)
    )
    stop.grace_period.seconds = 300
    delete.grace_period.seconds = 0
    if in_one_batch:  # the agent reads the delete before it has begun to stop
        control_plane.send(stop, delete)
    else:
        control_plane.send(stop)
        await control_plane.wait_for(sandbox, agent_pb2.OBSERVED_STATE_STOPPING)
        control_plane.send(delete)
    await control_plane.wait_for(sandbox, DELETED)


@needs.cgroups
async def test_idle_timeout_waits_for_execs_file_calls_connections_and_pauses(
    agent: AgentProcess, control_plane: FakeControlPlane, slack: int
) -> None:
    spec = sandbox_pb2.SandboxSpec(idle_timeout=duration_pb2.Duration(seconds=slack))
    await control_plane.create("sb-port", spec=spec)
    # This server leaves its exec, which would count as use.
    server = (
        "import os, socket, time; s = socket.create_server(('', 80)); os.fork() or time.sleep(60)"
    )
    await agent.python("sb-port", server)
    connection = await PortConnection(agent.stub, "sb-port", 80).connect()
    await control_plane.create("sb-paused", spec=spec)
    await pause(control_plane, "sb-paused")
    await control_plane.create("sb-exec", spec=spec)
    call = agent.start_exec("sb-exec", ["cat"], stdin=True)
    await call.send(stdin=b"")
    await control_plane.create("sb-files", spec=spec)
    end_s = time.monotonic() + 1.5 * slack
    while time.monotonic() < end_s:
        await describe(agent, "sb-files", "/workspace")
    names = ("sb-port", "sb-paused", "sb-exec", "sb-files")
    assert [control_plane.reports[name].state for name in names] == [READY, PAUSED, READY, READY]

    connection.cancel()
    control_plane.set_desired("sb-paused", agent_pb2.DESIRED_STATE_RUNNING)
    await call.send(stdin_eof={})
    assert (await call.result()).code == 0
    for name in names:
        assert (await control_plane.wait_for(name, DELETED)).reason == "IDLE_TIMEOUT"


async def test_health_and_resources_are_measured(agent: AgentProcess, sandbox: str) -> None:
    resources = await agent.node.GetResources(node_pb2.GetResourcesRequest())
    assert resources.node_name == "test-node"
    assert resources.allocated == node_pb2.ResourceAmounts(disk_bytes=10 * GIB, slots=1)
    assert 0 < resources.capacity.memory_bytes < resources.total.memory_bytes
    assert 0 < resources.score <= 100
    assert [each.name for each in resources.runtimes if each.ready] == ["namespaces"]
    health = await agent.node.GetHealth(node_pb2.GetHealthRequest())
    statuses = {each.name: each.status for each in health.checks}
    assert {"cgroup", "disk", "network", "memory_pressure"} < statuses.keys()
    for name in ("runtime", "journal", "clock", "control_session"):
        assert statuses[name] == node_pb2.HEALTH_STATUS_OK


async def test_new_placement_starts_with_an_empty_workspace(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    await agent.run(sandbox, ["sh", "-c", "echo old > f"])
    control_plane.assign(sandbox, placed_epoch=2, epoch=2)
    await control_plane.wait(lambda: control_plane.reports[sandbox].placed_epoch == 2)
    await control_plane.wait_for(sandbox, READY)
    assert (await agent.run(sandbox, ["ls"])).stdout == b""


async def test_launchers_of_running_sandboxes_are_reaped(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    for number in range(4):
        await control_plane.create(f"sb-launched-{number}")

    def most_are_reaped() -> bool:
        processes = (each.info for each in psutil.process_iter(["ppid", "status"]))
        return sum(each == {"ppid": agent.pid, "status": "zombie"} for each in processes) <= 1

    await until(most_are_reaped)


@needs.root
async def test_sandbox_whose_start_fails_keeps_its_files(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    await agent.run(sandbox, ["sh", "-c", "echo kept > /root/f"])
    await control_plane.halt(sandbox)
    disk = agent.data_dir / "sandboxes" / sandbox / "disk"
    disk.rename(disk.with_name("moved"))
    disk.write_bytes(bytes(MIB))
    control_plane.set_desired(sandbox, agent_pb2.DESIRED_STATE_RUNNING, epoch=2)
    await control_plane.wait(lambda: control_plane.reports[sandbox].reason == "START_FAILED")
    report = control_plane.reports[sandbox]
    assert report.state == STOPPED
    assert "disk is damaged" in report.message
    disk.with_name("moved").rename(disk)
    await control_plane.start_again(sandbox, epoch=3)
    assert (await agent.run(sandbox, ["cat", "/root/f"])).stdout == b"kept\n"
