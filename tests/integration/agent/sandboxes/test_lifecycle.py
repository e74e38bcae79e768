"""Stop, start and delete sandboxes; TTL, idle timeout, lease and supervisor death."""

import signal

import grpc
import grpc.aio
import psutil
import pytest
from google.protobuf import duration_pb2
from prism.agent.v1 import agent_pb2
from prism.node.v1 import node_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_common.limits import GIB, MIB
from tests.integration.agent.control_plane import FakeControlPlane
from tests.integration.agent.process import AgentProcess
from tests.integration.agent.shared_fixtures import SHARED_LOOP
from tests.integration.agent.steps import (
    DELETED,
    FAILED,
    READY,
    kill_and_restart,
    leftovers,
    wait_until,
    wait_until_removed,
)

pytestmark = SHARED_LOOP


async def test_files_survive_stop_and_start(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    first = await agent.run(sandbox, ["sh", "-c", "echo kept > f; echo output"])
    await control_plane.halt(sandbox)
    assert not [each for each in leftovers(agent, sandbox) if each.startswith("process")]
    early = agent.start_exec(sandbox, ["cat", "f"], stdin=True, wait_ready=True)
    await early.send(stdin_eof={})
    with pytest.raises(grpc.aio.AioRpcError) as failure:
        await agent.run(sandbox, ["true"])
    assert failure.value.code() == grpc.StatusCode.FAILED_PRECONDITION
    logs = agent.stub.StreamLogs(sandbox_pb2.StreamLogsRequest(sandbox=sandbox))
    assert [piece.data async for piece in logs] == [b"output\n"]
    control_plane.set_desired(sandbox, agent_pb2.DESIRED_STATE_RUNNING, start_count=2)
    report = await control_plane.wait_for(sandbox, READY)
    assert report.start_count == 2
    assert (await early.result()).stdout == b"kept\n"
    again = await agent.attach(sandbox, first.exec_id).result()
    assert (again.stdout, again.code) == (b"output\n", 0)


async def test_stop_sends_sigterm_first(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    script = "trap 'echo bye > /workspace/f; exit 0' TERM; echo up; while :; do sleep 0.05; done"
    call = agent.start_exec(sandbox, ["sh", "-c", script])
    await call.read_until(b"up\n")
    await control_plane.halt(sandbox, grace_s=300)
    result = await call.result()
    assert result.code == 0
    await control_plane.start_again(sandbox)
    assert (await agent.run(sandbox, ["cat", "f"])).stdout == b"bye\n"


async def test_command_that_a_stop_ends_is_no_failed_program(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    call = agent.start_exec(sandbox, ["sh", "-c", "echo up; exec sleep 1000"])
    await call.read_until(b"up\n")
    control_plane.set_desired(sandbox, agent_pb2.DESIRED_STATE_STOPPED)
    with pytest.raises(grpc.aio.AioRpcError, match="ended before the command: it was stopped"):
        await call.result()
    listed = await agent.stub.ListExecs(sandbox_pb2.ListExecsRequest(sandbox=sandbox))
    assert [each.exit.reason for each in listed.execs] == ["SANDBOX_ENDED"]


async def test_forced_delete_ends_a_slow_stop(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    call = agent.start_exec(
        sandbox, ["sh", "-c", "trap '' TERM; echo up; while :; do sleep 0.1; done"]
    )
    await call.read_until(b"up\n")
    control_plane.set_desired(sandbox, agent_pb2.DESIRED_STATE_STOPPED, grace_s=300)
    await control_plane.wait_for(sandbox, agent_pb2.OBSERVED_STATE_STOPPING)
    await control_plane.delete(sandbox, grace_s=0)
    call.cancel()


async def test_forced_delete_overrides_a_stop_in_the_same_batch(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    call = agent.start_exec(
        sandbox, ["sh", "-c", "trap '' TERM; echo up; while :; do sleep 0.1; done"]
    )
    await call.read_until(b"up\n")
    both = [agent_pb2.DESIRED_STATE_STOPPED, agent_pb2.DESIRED_STATE_DELETED]
    stop, delete = (
        agent_pb2.Assignment(
            sandbox_id=sandbox,
            generation=1,
            start_count=1,
            desired=desired,
            grace_period=duration_pb2.Duration(seconds=seconds),
        )
        for desired, seconds in zip(both, (300, 0), strict=True)
    )
    control_plane.assignments[sandbox] = delete
    # Both are in one batch, so the agent reads the delete before it has begun to stop.
    control_plane.send(stop, delete)
    await control_plane.wait_for(sandbox, DELETED)
    call.cancel()


async def test_idle_timeout_waits_for_the_end_of_a_silent_exec(
    agent: AgentProcess, control_plane: FakeControlPlane, slack: int
) -> None:
    spec = sandbox_pb2.SandboxSpec(idle_timeout=duration_pb2.Duration(seconds=slack))
    control_plane.assign("sb-idle", spec=spec)
    await control_plane.wait_for("sb-idle", READY, timeout_s=5 * slack)
    result = await agent.run("sb-idle", ["sleep", str(2 * slack)])
    assert result.code == 0
    report = await control_plane.wait_for("sb-idle", DELETED)
    assert report.reason == "IDLE_TIMEOUT"


async def test_exec_that_exceeds_the_memory_limit_is_killed_alone(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    spec = sandbox_pb2.SandboxSpec(limits=sandbox_pb2.Limits(memory_bytes=64 * MIB))
    await control_plane.create("sb-oom", spec=spec)
    result = await agent.python("sb-oom", "x = bytearray(500 << 20)")
    assert result.exit == sandbox_pb2.ExecExit(exit_code=137, signal=9, reason="OUT_OF_MEMORY")
    killed = agent.start_exec("sb-oom", ["sh", "-c", "echo up; exec sleep 100"])
    await killed.read_until(b"up\n")
    await killed.send(signal=9)
    assert (await killed.result()).exit == sandbox_pb2.ExecExit(exit_code=137, signal=9)
    assert (await agent.run("sb-oom", ["echo", "alive"])).stdout == b"alive\n"


async def test_sandbox_missing_from_a_complete_batch_is_deleted(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    await agent.end(signal.SIGKILL)
    control_plane.assignments.clear()
    await agent.start()
    report = await control_plane.wait_for(sandbox, DELETED)
    assert report.reason == "NOT_ASSIGNED"
    await wait_until_removed(agent, sandbox)


async def test_lease_expiry_ends_only_sandboxes_that_may_be_rescheduled(
    agent: AgentProcess,
    control_plane: FakeControlPlane,
    monkeypatch: pytest.MonkeyPatch,
    slack: int,
) -> None:
    monkeypatch.setattr(control_plane, "lease_s", 2.0 * slack)
    await kill_and_restart(agent, control_plane)
    control_plane.assign(
        "sb-move", spec=sandbox_pb2.SandboxSpec(on_node_loss=sandbox_pb2.ON_NODE_LOSS_RESCHEDULE)
    )
    control_plane.assign("sb-stay")
    await control_plane.wait_for("sb-move", READY)
    await control_plane.wait_for("sb-stay", READY)
    monkeypatch.setattr(control_plane, "acknowledges", False)
    report = await control_plane.wait_for("sb-move", FAILED)
    assert report.reason == "LEASE_EXPIRED"
    assert (await agent.run("sb-stay", ["echo", "on"])).stdout == b"on\n"


async def test_health_and_resources_are_measured(agent: AgentProcess, sandbox: str) -> None:
    resources = await agent.node.GetResources(node_pb2.GetResourcesRequest())
    assert resources.node_name == "test-node"
    assert resources.allocated == node_pb2.ResourceAmounts(disk_bytes=10 * GIB, slots=1)
    assert 0 < resources.capacity.memory_bytes < resources.total.memory_bytes
    assert 0 < resources.score <= 100
    assert [each.name for each in resources.runtimes if each.ready] == ["namespaces"]
    health = await agent.node.GetHealth(node_pb2.GetHealthRequest())
    names = [each.name for each in health.checks]
    assert names == [
        "runtime",
        "cgroup",
        "disk",
        "journal",
        "network",
        "memory_pressure",
        "clock",
        "control_session",
    ]
    by_name = {each.name: each for each in health.checks}
    assert by_name["control_session"].status == node_pb2.HEALTH_STATUS_OK


async def test_new_generation_starts_with_an_empty_workspace(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    await agent.run(sandbox, ["sh", "-c", "echo old > f"])
    control_plane.assign(sandbox, generation=2)
    await control_plane.wait(
        lambda: (
            control_plane.reports[sandbox].generation == 2
            and control_plane.reports[sandbox].state == READY
        )
    )
    assert (await agent.run(sandbox, ["ls"])).stdout == b""


async def test_compilers_and_tools_work(agent: AgentProcess, sandbox: str) -> None:
    script = (
        "printf '#include <stdio.h>\\nint main(){puts(\"c\");}' > a.c && gcc a.c -o a && ./a && "
        "git init -q r && cd r && git -c user.name=a -c user.email=b commit -q --allow-empty -m x "
        "&& git log --oneline | wc -l && python3 -c 'import ssl, sqlite3, subprocess, threading, "
        "multiprocessing as m; p = m.Pool(2); print(p.map(abs, [-1, -2]))'"
    )
    result = await agent.run(sandbox, ["bash", "-c", script])
    assert (result.stdout, result.code) == (b"c\n1\n[1, 2]\n", 0), result.stderr


async def test_launchers_of_running_sandboxes_are_reaped(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    names = [f"sb-launched-{number}" for number in range(4)]
    for name in names:
        await control_plane.create(name)

    def most_are_reaped() -> bool:
        children = psutil.Process(agent.pid).children()
        return sum(each.status() == psutil.STATUS_ZOMBIE for each in children) <= 1

    await wait_until(most_are_reaped)
    for name in names:
        await control_plane.delete(name, grace_s=0)
