"""Dispatcher: sessions of agents with the leader, from registration to the end."""

import asyncio
import contextlib

import pytest
from google.protobuf.timestamp_pb2 import Timestamp
from prism.agent.v1 import agent_pb2
from prism.node.v1 import node_pb2

from prism_common import limits
from prism_common.errors import (
    InvalidArgumentError,
    NotLeaderError,
    QueueFullError,
    StoppingError,
    WrongStateError,
)
from prism_control.encoding.rows import node_proto
from prism_control.state import commands
from prism_control.state.model import (
    NO_RESOURCES,
    NodeState,
    ObservedState,
    RegistryLogin,
    SandboxState,
    SecretUse,
    VolumeMount,
)
from prism_control.state.projects import NO_QUOTA, CreateProject, DeleteProject
from prism_control.state.secrets import PutSecret, RemoveSecret, SecretRow
from prism_control.state.volumes import CreateVolume, RemoveVolume
from tests.unit.control.sessions import (
    NODE_ID,
    READY,
    Agent,
    Control,
    joined,
    register,
)
from tests.unit.control.state.builders import create


async def test_each_session_gets_all_assignments_and_then_the_changes(control: Control) -> None:
    agent = await joined(control)
    batch = await agent.get("assignments")
    assert (batch.complete, batch.term, list(batch.assignments)) == (True, 3, [])
    control.place("sb-1")
    batch = await agent.get("assignments")
    assert not batch.complete
    ((key, desired),) = [(a.sandbox_id, a.desired) for a in batch.assignments]
    assert (key, desired) == ("sb-1", agent_pb2.DESIRED_STATE_RUNNING)

    agent.report(7, agent_pb2.SandboxReport(sandbox_id="sb-1", generation=1, state=READY,
                                            start_count=1))  # fmt: skip
    assert (await agent.get("report_ack")).sequence == 7
    row = control.machine.sandbox("sb-1")
    assert row is not None
    assert row.state is SandboxState.READY
    agent.send(None)
    await agent.task

    control.place("sb-2")
    batch = await (await joined(control, "sb-1")).get("assignments")
    assert batch.complete
    assert {a.sandbox_id for a in batch.assignments} == {"sb-1", "sb-2"}


async def test_heartbeats_are_acknowledged_and_their_load_recorded(control: Control) -> None:
    agent = await joined(control)
    await agent.get("assignments")
    agent.heartbeat(41, 0.75, shortage="has no disk space")
    assert await agent.get("heartbeat_ack") == agent_pb2.HeartbeatAck(sequence=41, time_ms=5_000)
    assert control.loads == {NODE_ID: (0.75, "has no disk space")}
    node = node_pb2.Node(id=NODE_ID)
    control.dispatcher.add_reported(node)
    assert node == node_pb2.Node(
        id=NODE_ID,
        shortage="has no disk space",
        total=node_pb2.ResourceAmounts(cpu_millicores=2000),
    )
    agent.send(None)
    await agent.task
    other = node_pb2.Node(id=NODE_ID)
    control.dispatcher.add_reported(other)
    assert other == node_pb2.Node(id=NODE_ID), "only a connected node has reported anything"


async def test_images_in_a_heartbeat_are_recorded_after_a_failure_too(control: Control) -> None:
    agent = await joined(control)
    await agent.get("assignments")

    def images() -> list[str]:
        node = control.machine.node(NODE_ID)
        assert node is not None
        return list(node_proto(node, NO_RESOURCES, 0).images)

    async def report(reported: list[str], recorded: list[str]) -> None:
        agent.heartbeat(1, images=reported)
        await agent.get("heartbeat_ack")
        while images() != recorded:
            agent.heartbeat(2)
            await agent.get("heartbeat_ack")
            if control.refusal and isinstance(control.submitted[-1], commands.SetNodeImages):
                control.refusal = None

    control.refusal = QueueFullError("full")
    await report(["python:3.12", "node:22"], ["node:22", "python:3.12"])
    many = [f"{number:0500}" for number in range(300)]
    await report(many, many[: limits.NODE_IMAGES_BYTES_MAX // 500])
    await report([], [])


async def test_report_that_is_not_committed_is_not_acknowledged(control: Control) -> None:
    agent = await joined(control)
    await agent.get("assignments")
    control.refusal = StoppingError("not committed")
    agent.report(1, agent_pb2.SandboxReport(sandbox_id="sb-1", state=READY))
    assert (await agent.failure()).reason == "STOPPING"
    assert agent._responses.empty()


async def test_texts_and_times_of_reports_are_cut_to_their_limits(control: Control) -> None:
    agent = await joined(control)
    await agent.get("assignments")
    agent.report(
        1,
        agent_pb2.SandboxReport(
            sandbox_id="sb-1", state=READY, reason="R" * 5000, message="m" * 2_000_000
        ),
        agent_pb2.SandboxReport(sandbox_id="sb-2", state=99),  # type: ignore[arg-type]
        *(
            agent_pb2.SandboxReport(sandbox_id="sb-3", state=READY, time=Timestamp(seconds=seconds))
            for seconds in (2**63 - 1, -(2**63))
        ),
    )
    await agent.get("report_ack")
    command = control.submitted[-1]
    assert isinstance(command, commands.ReportSandboxes)
    report, late, early = command.reports
    assert (len(report.reason), len(report.message)) == (64, 1024)
    # The original times do not fit into a log entry as milliseconds.
    assert (late.at_ms, early.at_ms) == (253_402_300_799_000, 0)


async def test_second_session_of_an_agent_ends_the_first(control: Control) -> None:
    first = await joined(control)
    await first.get("assignments")
    second = await joined(control)
    assert "another session" in (await first.failure()).message
    assert (await second.get("assignments")).complete
    control.place("sb-1")
    assert len((await second.get("assignments")).assignments) == 1
    assert first._responses.empty()


async def test_invalid_registrations_and_messages_end_the_session(control: Control) -> None:
    assert isinstance(await Agent(control, register(term=4)).failure(), WrongStateError)
    assert control.submitted == [], "the agent has seen a newer leader"
    agent = await joined(control)
    namesake = register()
    namesake.node_id = "node-2"
    assert (await Agent(control, namesake).failure()).reason == "ALREADY_EXISTS"
    agent.report(1, *[agent_pb2.SandboxReport(sandbox_id="x", state=READY)] * 1001)
    assert isinstance(await agent.failure(), InvalidArgumentError)
    agent = await joined(control)
    agent.send(agent_pb2.SessionRequest(register=register()))
    with pytest.raises(BaseExceptionGroup) as caught:
        await agent.task
    assert caught.group_contains(InvalidArgumentError, depth=None)


async def test_lost_node_must_register_again(control: Control) -> None:
    agent = await joined(control)
    await agent.get("assignments")
    control.run(commands.LoseNode(NODE_ID, "i1", 0))
    agent.heartbeat(1)
    assert "register" in (await agent.failure()).message
    await joined(control)
    node = control.machine.node(NODE_ID)
    assert node is not None
    assert node.state is NodeState.READY


@pytest.mark.parametrize("reporting", [False, True])
async def test_losing_leadership_ends_all_sessions(control: Control, reporting: bool) -> None:
    """Also a session with a report that waits for a commit that never happens."""
    agent = await joined(control)
    await agent.get("assignments")
    if reporting:
        control.hang = True
        agent.report(1, agent_pb2.SandboxReport(sandbox_id="sb-1", state=READY))
        while len(control.submitted) < 2:  # noqa: ASYNC110 - a list has no event
            await asyncio.sleep(0)
    control.dispatcher.step_down(NotLeaderError("gone", metadata={"leader": "c:3"}))
    failure = await agent.failure()
    assert (failure.reason, failure.metadata) == ("NOT_LEADER", {"leader": "c:3"})
    refused = await Agent(control, register()).failure()
    assert refused.reason == "NOT_LEADER"


async def test_losing_leadership_refuses_registrations_in_progress(control: Control) -> None:
    agent = Agent(control, register())
    await asyncio.sleep(0)
    control.dispatcher.step_down(NotLeaderError("gone"))
    assert (await agent.failure()).reason == "NOT_LEADER"
    # The same happens if this member leads again in a new term by then.
    control.open(5)
    again = Agent(control, register(term=3))
    await asyncio.sleep(0)
    control.open(6)
    assert (await again.failure()).reason == "NOT_LEADER"


async def test_ended_sessions_are_removed(control: Control) -> None:
    for _ in range(5):
        agent = await joined(control)
        agent.send(None)
        await agent.task
    agent = await joined(control)
    agent.task.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await agent.task
    assert control.dispatcher._sessions == {}
    assert control.dispatcher._dispatch.agent(NODE_ID) is None


async def test_only_many_messages_have_pauses_and_another_project_ends_them(
    control: Control, monkeypatch: pytest.MonkeyPatch
) -> None:
    for pause in ("_PAUSE_S", "_PAUSE_BUSY_S"):
        monkeypatch.setattr(f"prism_control.dispatch.dispatcher.{pause}", 600.0)
    monkeypatch.setattr("prism_control.dispatch.session._UNPACED_MESSAGES_PER_S", 0.0)
    control.run(CreateProject("r1", "other", NO_QUOTA, 1))
    agent = await joined(control)
    await agent.get("assignments")
    for number in range(65):  # after 64 messages, each one has a pause
        control.place(f"busy-{number}")
        await agent.get("assignments")
    control.place("waits")
    for _ in range(20):
        await asyncio.sleep(0)
    control.place("quiet", project="other")
    batch = await agent.get("assignments")
    assert {each.sandbox_id for each in batch.assignments} == {"waits", "quiet"}


async def test_agent_gets_the_logins_of_each_project_apart(control: Control) -> None:
    def set_login(project: str) -> None:
        login = RegistryLogin("ghcr.io", project, "secret", project=project)
        control.run(commands.SetRegistryLogin(login))

    for name in ("a", "b"):
        control.run(CreateProject(f"r-{name}", name, NO_QUOTA, 1))
    set_login("a")
    agent = await joined(control)
    owner = control.machine.image_owner("a")
    of_cluster = await agent.get("registry_credentials")
    assert (list(of_cluster.owners), list(of_cluster.credentials)) == ([owner], [])
    first = await agent.get("project_credentials")
    assert (first.owner, first.credentials[0].username) == (owner, "a")
    assert (await agent.get("assignments")).complete
    set_login("b")
    assert len((await agent.get("registry_credentials")).owners) == 2
    assert (await agent.get("project_credentials")).credentials[0].username == "b"
    control.run(DeleteProject("a"))
    (left,) = (await agent.get("registry_credentials")).owners
    assert left == control.machine.image_owner("b")
    agent.send(None)
    await agent.task


async def test_agent_gets_only_the_secrets_that_its_sandboxes_use(control: Control) -> None:
    for name in ("USED", "UNUSED"):
        control.run(PutSecret(SecretRow(name, "1")))

    def place(sandbox_id: str) -> None:
        control.run(create(sandbox_id, secrets=(SecretUse("USED", "USED"),)))
        control.run(commands.AssignSandboxes((commands.Placement(sandbox_id, 1, NODE_ID),)))

    agent = await joined(control)
    assert (await agent.get("assignments")).complete
    place("sb-1")
    secret = await agent.get("secret")
    assert (secret.name, secret.value) == ("USED", "1")
    (assignment,) = (await agent.get("assignments")).assignments
    assert [each.name for each in assignment.spec.secrets] == ["USED"]
    place("sb-2")
    assert (await agent.get("assignments")).assignments
    for name in ("UNUSED", "USED"):
        control.run(PutSecret(SecretRow(name, "2"), replace=True))
    secret = await agent.get("secret")
    assert (secret.name, secret.value) == ("USED", "2")
    deleted = (commands.Report(each, 1, ObservedState.DELETED) for each in ("sb-1", "sb-2"))
    control.run(commands.ReportSandboxes(NODE_ID, "i1", tuple(deleted)))
    control.run(RemoveSecret("USED"))
    while not (response := await agent._responses.get()).HasField("secret"):
        assert response.HasField("assignments")
    assert (response.secret.name, response.secret.value) == ("USED", "")
    control.run(PutSecret(SecretRow("USED", "3")))
    place("sb-3")
    assert (await agent.get("secret")).value == "3"
    agent.send(None)
    await agent.task


async def test_agent_gets_the_list_of_its_volumes_first_and_after_a_removal(
    control: Control,
) -> None:
    mounts = tuple(VolumeMount(name, f"/{name}", size_bytes=1 << 20) for name in ("a", "b"))
    agent = await joined(control)
    assert not (await agent.get("volumes")).volume_ids
    for command in (
        create("sb-1", volumes=mounts),
        commands.AssignSandboxes((commands.Placement("sb-1", 1, NODE_ID),)),
        CreateVolume("elsewhere", "vol-c", 1 << 20),
        commands.ReportSandboxes(
            NODE_ID, "i1", (commands.Report("sb-1", 1, ObservedState.DELETED),)
        ),
        RemoveVolume("a"),
    ):
        control.run(command)
    while not (response := await agent._responses.get()).HasField("volumes"):
        assert response.HasField("assignments")
    assert response.volumes.volume_ids == ["vol-1-1"]
