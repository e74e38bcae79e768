"""The fake runtime, which runs no processes, and the agent's session with the control plane."""

from prism.node.v1 import node_pb2
from prism.sandbox.v1 import sandbox_pb2

from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.steps import DELETED, FAILED, READY, failure
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.waiting import until


async def test_fake_runtime_refuses_execs_and_sandboxes_of_other_runtimes(
    fake_agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    await control_plane.wait_for_registrations(1)
    runtime = control_plane.registrations[0].runtimes[0]
    assert runtime.name == "fake"
    assert runtime.ready
    assert "runs nothing" in runtime.message
    await control_plane.create("sb-1")
    assert (await failure(fake_agent.run("sb-1", ["true"]))).reason == "RUNTIME_FAKE"
    health = await fake_agent.node.GetHealth(node_pb2.GetHealthRequest())
    assert health.checks[0].status == node_pb2.HEALTH_STATUS_WARNING

    control_plane.assign("sb-2", spec=sandbox_pb2.SandboxSpec(runtime="namespaces"))
    assert (await control_plane.wait_for("sb-2", FAILED)).reason == "START_FAILED"


async def test_agent_follows_a_redirect_and_obeys_no_older_term_and_no_other_cluster(
    fake_agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    async def stays_ready() -> None:
        # The agent reconnects repeatedly. Obeying the empty complete batch would delete all.
        await control_plane.wait_for_registrations(len(control_plane.registrations) + 2)
        assert control_plane.registered() == {"sb-1": READY}

    await control_plane.wait_for_registrations(1)
    other = FakeControlPlane()
    other.term = 2
    await other.start()
    control_plane.leader = other.address
    control_plane.send(term=0)  # a batch of an older term ends the session
    await other.create("sb-1")
    await other.stop()

    control_plane.leader = None
    await stays_ready()
    assert control_plane.registrations[-1].term == 2
    control_plane.term = 3
    control_plane.cluster_id = "other"
    await stays_ready()
    control_plane.cluster_id = other.cluster_id
    await control_plane.wait_for("sb-1", DELETED)


async def test_reports_are_resent_until_acknowledged(
    fake_agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    await control_plane.wait_for_registrations(1)
    control_plane.acknowledges = False
    # The node deletes it by itself, so the leader would not ask for this deletion again.
    control_plane.assign("sb-1", ttl_s=0.2)
    await control_plane.wait_for("sb-1", DELETED)
    await fake_agent.end()
    await fake_agent.start()
    await control_plane.wait_for_registrations(2)
    assert control_plane.registered() == {"sb-1": DELETED}
    control_plane.acknowledges = True
    await fake_agent.end()
    await fake_agent.start()
    # After the acknowledgement the agent removes its record.
    await until(lambda: "sb-1" not in fake_agent.records())


async def test_agent_obeys_no_leader_whose_term_it_cannot_store(
    fake_agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    await control_plane.create("sb-1")
    file = fake_agent.data_dir / "node"
    file.unlink()
    file.mkdir()  # no file can replace it
    control_plane.assignments.clear()
    control_plane.term = 2
    control_plane.send(term=0)  # a batch of an older term ends the session
    await control_plane.wait_for_registrations(3)
    assert control_plane.registered() == {"sb-1": READY}
    file.rmdir()
    await control_plane.wait_for("sb-1", DELETED)
