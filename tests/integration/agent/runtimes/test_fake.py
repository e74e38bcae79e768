"""The fake runtime, which runs no processes, and the agent's session with the control plane."""

import grpc
import grpc.aio
import pytest
from prism.agent.v1 import agent_pb2
from prism.node.v1 import node_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_common.rpc.status import from_rpc_error
from tests.integration.agent.control_plane import FakeControlPlane
from tests.integration.agent.process import AgentProcess
from tests.integration.agent.steps import READY, wait_until


async def test_fake_runtime_refuses_execs(
    fake_agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    await control_plane.wait_for_registrations(1)
    runtime = control_plane.registrations[0].runtimes[0]
    assert (runtime.name, runtime.ready) == ("fake", True)
    assert "runs nothing" in runtime.message
    await control_plane.create("sb-1")
    with pytest.raises(grpc.aio.AioRpcError) as failure:
        await fake_agent.run("sb-1", ["true"])
    assert failure.value.code() == grpc.StatusCode.FAILED_PRECONDITION
    assert from_rpc_error(failure.value).reason == "RUNTIME_FAKE"
    health = await fake_agent.node.GetHealth(node_pb2.GetHealthRequest())
    assert health.checks[0].status == node_pb2.HEALTH_STATUS_WARNING


async def test_start_fails_if_the_node_lacks_the_requested_runtime(
    fake_agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    await control_plane.wait_for_registrations(1)
    control_plane.assign("sb-1", spec=sandbox_pb2.SandboxSpec(runtime="namespaces"))
    report = await control_plane.wait_for("sb-1", agent_pb2.OBSERVED_STATE_FAILED)
    assert report.reason == "START_FAILED"


async def test_agent_starts_and_deletes_a_thousand_sandboxes_at_once(
    fake_agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    await control_plane.wait_for_registrations(1)
    names = [f"sb-{i}" for i in range(1000)]
    for name in names:
        control_plane.assign(name)
    await control_plane.wait(
        lambda: sum(report.state == READY for report in control_plane.reports.values()) == 1000
    )
    for name in names:
        control_plane.set_desired(name, agent_pb2.DESIRED_STATE_DELETED)
    deleted = agent_pb2.OBSERVED_STATE_DELETED
    await control_plane.wait(
        lambda: sum(report.state == deleted for report in control_plane.reports.values()) == 1000
    )


async def test_batch_of_an_older_term_is_refused(
    fake_agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    control_plane.term = 5
    await control_plane.create("sb-1")
    stale = agent_pb2.Assignment(
        sandbox_id="sb-1", generation=9, desired=agent_pb2.DESIRED_STATE_DELETED
    )
    before = len(control_plane.registrations)
    control_plane.send(stale, term=0)
    await control_plane.wait_for_registrations(before + 1)
    assert control_plane.reports["sb-1"].state == READY


async def test_assignments_of_another_cluster_are_ignored(
    fake_agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    await control_plane.create("sb-1")
    await control_plane.stop()
    port = int(control_plane.address.rpartition(":")[2])
    other = FakeControlPlane()
    other.cluster_id = "other"
    await other.start(port)
    try:
        # The agent reconnects repeatedly. Obeying the empty complete batch would delete all.
        await other.wait_for_registrations(2)
        assert all(each.sandboxes[0].state == READY for each in other.registrations)
    finally:
        await other.stop()


async def test_reports_are_resent_until_acknowledged(
    fake_agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    await control_plane.wait_for_registrations(1)
    control_plane.acknowledges = False
    # The node deletes it by itself, so the leader would not ask for this deletion again.
    control_plane.assign("sb-1", ttl_s=0.2)
    await control_plane.wait_for("sb-1", agent_pb2.OBSERVED_STATE_DELETED)
    await fake_agent.end()
    await fake_agent.start()
    await control_plane.wait_for_registrations(2)
    again = control_plane.registrations[1].sandboxes
    assert [(each.sandbox_id, each.state) for each in again] == [
        ("sb-1", agent_pb2.OBSERVED_STATE_DELETED)
    ]
    control_plane.acknowledges = True
    await fake_agent.end()
    await fake_agent.start()
    # After the acknowledgement the agent removes its record.
    await wait_until(lambda: "sb-1" not in fake_agent.records())
