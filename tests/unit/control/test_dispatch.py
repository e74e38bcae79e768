"""Dispatcher: sessions of agents with the leader, from registration to the end."""

import asyncio
import math
from collections.abc import AsyncIterator
from unittest.mock import Mock

import pytest
from msgspec.structs import replace
from prism.agent.v1 import agent_pb2
from prism.node.v1 import node_pb2

from prism_agent import limits as agent_limits
from prism_agent.cluster.registration import NodeData, ReportedImages
from prism_agent.sandboxes.reports import ReportQueue
from prism_contract import limits
from prism_contract.errors import (
    InvalidArgumentError,
    NotLeaderError,
    QueueFullError,
    StoppingError,
    WrongStateError,
)
from prism_control.dispatch.session import NodePace
from prism_control.encoding.rows import node_proto
from prism_control.state import commands
from prism_control.state.events import RegistryLoginsChanged, VolumeRemoved
from prism_control.state.model import ObservedState
from prism_control.state.nodes import Home
from prism_control.state.projects import NO_QUOTA, CreateProject, DeleteProject
from prism_control.state.secrets import PutSecret, RegistryLogin, RemoveSecret, SecretRow
from prism_control.state.specs import NO_RESOURCES, SecretUse, VolumeMount
from prism_control.state.volumes import CreateVolume, RemoveVolume
from tests.rigs.state_builders import create
from tests.rigs.waiting import until
from tests.unit.control.sessions import (
    NODE_ID,
    READY,
    Agent,
    Control,
    joined,
    node_of,
    register,
)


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


async def test_only_the_differences_of_a_nodes_objects_get_into_the_log(control: Control) -> None:
    agent = await joined(control)
    await agent.get("assignments")
    has = {f"@0123456789ab-{number}-0": False for number in range(1, 100)}
    reported = ReportedImages(lambda: NodeData((), dict(has)))
    sizes = []

    def recorded() -> dict[str, bool]:
        found = control.machine.catalogue.reported(NODE_ID).values()
        return {each.reference: each.is_partial for each in found}

    for refusal, gone, partial in ((None, 0, 1), (QueueFullError("full"), 2, 3), (None, 4, 5)):
        has.pop(f"@0123456789ab-{gone}-0", None)
        has[f"@0123456789ab-{partial}-0"] = True
        control.refusal = refusal
        reported.report_now()
        heartbeat = agent_pb2.Heartbeat(sequence=1, images=reported.changes())
        agent.send(agent_pb2.SessionRequest(heartbeat=heartbeat))
        await agent.get("heartbeat_ack")
        while recorded() != has:
            agent.heartbeat(2)
            await agent.get("heartbeat_ack")
            control.refusal = None
        command = control.submitted[-1]
        assert isinstance(command, commands.SetNodeImages)
        sizes.append(len(command.inventory.listed) + len(command.gone or ()))
    assert sizes == [99, 2, 2]


async def test_report_that_is_not_committed_is_not_acknowledged(control: Control) -> None:
    agent = await joined(control)
    await agent.get("assignments")
    control.refusal = StoppingError("not committed")
    agent.report(1, agent_pb2.SandboxReport(sandbox_id="sb-1", state=READY))
    assert (await agent.failure()).reason == "STOPPING"
    assert agent.has_read_all


async def test_texts_of_reports_are_cut_to_their_limits(control: Control) -> None:
    agent = await joined(control)
    await agent.get("assignments")
    agent.report(
        1,
        agent_pb2.SandboxReport(
            sandbox_id="sb-1", state=READY, reason="R" * 5000, message="m" * 2_000_000
        ),
        agent_pb2.SandboxReport(sandbox_id="sb-2", state=99),  # type: ignore[arg-type]
    )
    await agent.get("report_ack")
    command = control.submitted[-1]
    assert isinstance(command, commands.ReportSandboxes)
    (report,) = command.reports
    assert len(report.reason) == 64
    assert len(report.message) == 1024


async def test_second_session_of_an_agent_ends_the_first(control: Control) -> None:
    first = await joined(control)
    await first.get("assignments")
    second = await joined(control)
    assert "another session" in (await first.failure()).message
    assert (await second.get("assignments")).complete
    control.place("sb-1")
    assert len((await second.get("assignments")).assignments) == 1
    assert first.has_read_all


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
    assert failure.reason == "NOT_LEADER"
    assert failure.metadata == {"leader": "c:3"}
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
    assert list(of_cluster.owners) == [owner]
    assert list(of_cluster.credentials) == []
    first = await agent.get("project_credentials")
    assert first.owner == owner
    assert first.credentials[0].username == "a"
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
    assert secret.name == "USED"
    assert secret.value == "1"
    (assignment,) = (await agent.get("assignments")).assignments
    assert [each.name for each in assignment.spec.secrets] == ["USED"]
    place("sb-2")
    assert (await agent.get("assignments")).assignments
    for name in ("UNUSED", "USED"):
        control.run(PutSecret(SecretRow(name, "2"), replace=True))
    secret = await agent.get("secret")
    assert secret.name == "USED"
    assert secret.value == "2"
    deleted = (commands.Report(each, 1, ObservedState.DELETED) for each in ("sb-1", "sb-2"))
    control.run(commands.ReportSandboxes(NODE_ID, "i1", tuple(deleted)))
    control.run(RemoveSecret("USED"))
    secret = await agent.get_after_assignments("secret")
    assert secret.name == "USED"
    assert secret.value == ""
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
    assert (await agent.get_after_assignments("volumes")).volume_ids == ["vol-1-1"]


@pytest.mark.parametrize("load", [-math.inf, math.nan])
async def test_what_cannot_be_true_in_a_heartbeat_is_left_out(
    control: Control, load: float
) -> None:
    agent = await joined(control)
    await agent.get("assignments")
    usage = {"totals": [{"project": name, "starts": 1} for name in ("", "invented")]}
    beat = {"load_per_core": load, "shortage": "\x1b[2Jfull", "usage": usage}
    beat["used"] = {"cpu_millicores": 700, "disk_bytes": -1, "devices": {"x" * 1000: 1}}
    agent.send(agent_pb2.SessionRequest(heartbeat=beat))
    await agent.get("heartbeat_ack")
    control.dispatcher.add_reported(node := node_pb2.Node(id=NODE_ID))
    assert node.used == node_pb2.ResourceAmounts(cpu_millicores=700)
    assert control.loads[NODE_ID] == (1.0, " [2Jfull")
    assert [each.project for each in control.usage.take()] == [""]


async def test_a_node_that_floods_the_leader_must_wait_also_in_a_new_session(
    control: Control,
) -> None:
    agent = await joined(control)
    await agent.get("assignments")
    usage = {"totals": [{}] * 300_000}
    agent.send(agent_pb2.SessionRequest(heartbeat={"usage": usage}))
    agent.heartbeat(2, images=["never-recorded"])
    await agent.get("heartbeat_ack")
    again = await Agent(control, register(0, "i2")).failure()
    assert isinstance(again, QueueFullError)
    other = register()
    other.name = "other"
    other.node_id = f"nd-{2:020}"
    await Agent(control, other).get("welcome")
    assert agent.has_read_all
    assert [type(each) for each in control.submitted] == [commands.RegisterNode] * 2


@pytest.mark.parametrize(
    ("kind", "messages", "items", "size"),
    [("heartbeat", 50, 0, 0), ("reports", 1, 20_000, 0), ("reports", 1, 0, 4 << 20)],
)
async def test_a_node_may_send_so_much_per_second(
    kind: str, messages: int, items: int, size: int
) -> None:
    pace = NodePace()
    for _ in range(100 * messages):
        pace.count("node", kind, items, size)
    assert 80 < pace.wait_s("node") < 91, "it may be ten seconds ahead"


async def test_a_registration_does_not_shorten_the_lease_of_a_live_node(control: Control) -> None:
    """The agent relies on its earlier lease if the welcome is lost."""
    control.run(replace(node_of(register()), lease_ms=60_000))
    assert (await Agent(control, register()).get("welcome")).lease.ToSeconds() == 60
    control.run(commands.LoseNode(NODE_ID, "i1", 0))
    assert (await Agent(control, register()).get("welcome")).lease.ToSeconds() == 15


async def test_a_node_whose_registrations_are_refused_is_lost(control: Control) -> None:
    other = node_of(register())
    control.run(other)
    control.run(replace(other, node_id="nd-00000000000000000002", name="other"))
    renamed = register()
    renamed.name = "other"
    assert (await Agent(control, renamed).failure()).reason == "ALREADY_EXISTS"
    due = [each for at_ms in range(0, 20_000, 500) for each in control.liveness.tick(at_ms, 0)]
    assert NODE_ID in {each.node_id for each in due if isinstance(each, commands.LoseNode)}


async def test_a_heartbeat_does_not_wait_behind_reports_that_are_not_committed(
    control: Control, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a slow commit would hide the load and the shortages of busy nodes."""
    monkeypatch.setattr(agent_limits, "REPORT_LINGER_S", 0.0)
    monkeypatch.setattr(agent_limits, "REPORT_LINGER_MAX_S", 0.0)
    agent = await joined(control)
    queue = ReportQueue()
    await agent.get("assignments")
    control.hang = True

    async def send_reports() -> None:
        while True:
            agent.send(agent_pb2.SessionRequest(reports=await queue.next_batch()))

    async with asyncio.timeout(10), asyncio.TaskGroup() as group:
        sender = group.create_task(send_reports())
        for number in range(100):
            queue.put(agent_pb2.SandboxReport(sandbox_id=f"sb-{number}", state=READY))
            agent.heartbeat(number)
            await agent.get("heartbeat_ack")
        sender.cancel()
    assert len(control.submitted) > 10, "the reports have not reached the leader"


@pytest.mark.parametrize("change", ["end", "login"])
async def test_the_sender_misses_no_change_during_a_write(control: Control, change: str) -> None:
    kinds: list[str | None] = []

    async def read() -> AsyncIterator[agent_pb2.SessionRequest]:
        yield agent_pb2.SessionRequest(reports={"sequence": 1})
        await until(lambda: kinds.count("registry_credentials") == 2)

    async def write(response: agent_pb2.SessionResponse) -> None:
        if response.HasField("report_ack"):
            return
        kinds.append(response.WhichOneof("response"))
        if response.HasField("assignments"):
            removed = Mock(spec=VolumeRemoved, row=Mock(directory="", node_id=NODE_ID))
            control.dispatcher.observe([removed])
        elif kinds[-2:] == ["assignments", "volumes"] and change == "end":
            control.dispatcher.close()
        elif kinds[-2:] == ["assignments", "volumes"]:
            control.dispatcher.observe([Mock(spec=RegistryLoginsChanged, project="")])

    async with asyncio.timeout(5):
        if change == "end":
            with pytest.raises(NotLeaderError):
                await control.dispatcher.serve(register(), read(), write)
        else:
            await control.dispatcher.serve(register(), read(), write)


def from_home(lock_id: str, address: str = "10.0.0.1:7117") -> agent_pb2.Register:
    message = register(incarnation=f"{lock_id} {address}")
    message.MergeFrom(agent_pb2.Register(home_id="home", lock_id=lock_id, address=address))
    return message


async def test_a_clone_with_equal_hardware_does_not_end_the_session(control: Control) -> None:
    original = Agent(control, from_home("first"))
    await original.get("welcome")
    for address in ("10.0.0.1:7117", "10.0.0.2:7117"):
        error = await Agent(control, from_home("second", address)).failure()
        assert "at 10.0.0.1:7117, which is READY" in error.message
        assert f"the agent at {address} waits" in error.message
    assert not original.task.done()

    # A new leader has no session yet, and a node that is cut off may still run its sandboxes.
    control.dispatcher.close()
    await original.failure()
    control.open(4)
    clone = from_home("second", "10.0.0.2:7117")
    assert "READY" in (await Agent(control, clone).failure()).message
    control.run(commands.SuspectNode(NODE_ID, from_home("first").incarnation, 0))
    assert "SUSPECT" in (await Agent(control, clone).failure()).message
    command = replace(node_of(clone), home=Home("home", "second"))
    assert control.run(command).reason == "WRONG_STATE"


async def test_an_outdated_copy_does_not_get_a_lost_node(control: Control) -> None:
    def of_generation(lock_id: str, generation: int) -> agent_pb2.Register:
        message = from_home(lock_id)
        message.generation = generation
        return message

    control.run(commands.RaiseVersion(3))
    original = Agent(control, of_generation("first", 5))
    await original.get("welcome")
    await original.get("assignments")
    original.send(agent_pb2.SessionRequest(heartbeat={"sequence": 1, "generation": 6}))
    await original.get("heartbeat_ack")
    assert control.dispatcher.due_generations() is None
    original.send(None)
    await original.task
    copy = of_generation("second", 5)
    assert "outdated copy" in (await Agent(control, copy).failure()).message

    # The next leader knows it too.
    control.run(control.dispatcher.due_generations())
    control.run(commands.LoseNode(NODE_ID, from_home("first").incarnation, 0))
    control.dispatcher.close()
    control.open(4)
    assert "outdated copy" in (await Agent(control, copy).failure()).message
    rebooted = Agent(control, of_generation("next boot", 6))
    await rebooted.get("welcome")
    rebooted.send(None)
    await rebooted.task

    control.run(commands.LoseNode(NODE_ID, from_home("next boot").incarnation, 0))
    copy.MergeFrom(agent_pb2.Register(home_id="new home", takes_over=True))
    chosen = Agent(control, copy)
    await chosen.get("welcome")
    control.dispatcher.close()
    await chosen.failure()


async def test_a_registration_does_not_undo_the_removal_of_a_control_node(control: Control) -> None:
    control.run(commands.RaiseVersion(3))
    message = register()
    message.control_node = control.addresses[0]
    control.run(node_of(message))
    control.hang = True
    agent = Agent(control, message)
    await until(lambda: control.submitted)
    control.addresses = control.addresses[1:]
    control.run(commands.RemoveNode(NODE_ID, force=True))
    assert "was removed" in control.run(control.submitted[0]).message
    assert control.machine.node(NODE_ID) is None
    agent.task.cancel()
    control.hang = False
    assert "is not a member" in (await Agent(control, message).failure()).message


async def test_neither_a_restart_nor_a_reboot_waits_for_the_lease(control: Control) -> None:
    first = Agent(control, from_home("first"))
    await first.get("welcome")
    with_new_address = from_home("first", "10.0.0.2:7117")
    restarted = Agent(control, with_new_address)
    await restarted.get("welcome")
    await first.failure()
    control.run(commands.SuspectNode(NODE_ID, with_new_address.incarnation, 0))
    rebooted = Agent(control, from_home("next boot", "10.0.0.2:40000"))
    await rebooted.get("welcome")
    await restarted.failure()
    control.dispatcher.close()
    await rebooted.failure()
