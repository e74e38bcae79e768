"""A node that has the only copy of anything stays."""

import dataclasses
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace
from prism.agent.v1 import agent_pb2
from prism.node.v1 import node_pb2

from prism_control.api.nodes import NodeServicer
from prism_control.calls.leader_memory import LeaderMemory
from prism_control.dispatch.inventory import InventoryTracker
from prism_control.scheduler.logs import LogPlanner
from prism_control.state import commands
from prism_control.state import commands as c
from prism_control.state.logs import ChangeLog
from prism_control.state.node_groups import ChangeInstances, InstanceChange, PutNodeGroup
from prism_control.state.nodes import OBJECT_STORE_LABEL, Inventory
from prism_control.state.objects import (
    EndLeases,
    FinishSave,
    Kind,
    SavedRow,
)
from prism_control.state.results import Refused
from prism_control.state.specs import VolumeMount
from prism_control.state.stored import BeginUpload, FinishUpload, Folder, StoredCopy
from prism_control.state.volumes import CreateVolume, RemoveVolume
from prism_daemon_base import caller
from prism_daemon_base.objects import object_reference
from tests.rigs.state_builders import WITH_VOLUMES, create, register
from tests.unit.control.scaling.fleet import (
    ENDING,
    LEAVING,
    MINUTE,
    SMALL,
    STOPPING,
    WANTED,
    Fleet,
    group,
)

READY = "snapshot://evals.17/ready"
LABELS = ((OBJECT_STORE_LABEL, "s"),)


def fleet_with(**nodes: tuple[str, ...]) -> Fleet:
    """Return a group with empty nodes, whose ids are their names."""
    fleet = Fleet(group())
    fleet.driver.add_owners("evals.17")
    for name, saved in nodes.items():
        fleet.run(ChangeInstances((InstanceChange(name, "cpu", WANTED),)))
        fleet.run(register(name, name=name, capacity=SMALL, labels=LABELS, runtimes=WITH_VOLUMES))
        report(fleet, name, *saved)
    return fleet


def report(fleet: Fleet, node_id: str, *names: str) -> None:
    """Let a node report the objects with some names. Missing ones are saved first."""
    for name in names:
        row = fleet.driver.machine.catalogue.named(name) or fleet.driver.save(name)
        fleet.driver.hold(node_id, row.reference)


def idle(fleet: Fleet) -> list[str]:
    """Let all machines go that can, and return the names of the others."""
    for _ in range(3):
        fleet.plan(10 * MINUTE)
    assert fleet.plan(MINUTE) == {}
    return [row.name for row in fleet.driver.machine.instances() if row.state is not STOPPING]


def use_volume(fleet: Fleet, name: str) -> None:
    fleet.run(create("s", volumes=(VolumeMount(name, "/data", size_bytes=1),)))
    assert fleet.placed(1000)
    fleet.end("s")


def decisions(fleet: Fleet) -> tuple[str, ...]:
    return fleet.driver.machine.node_groups()[0].notes[-1].decisions


def test_a_node_with_a_volume_takes_sandboxes_until_the_volume_is_removed():
    fleet = fleet_with(a=())
    use_volume(fleet, "data")
    assert idle(fleet) == ["a"]
    assert not fleet.driver.machine.node("a").cordoned
    fleet.run(RemoveVolume("data"))
    assert idle(fleet) == []


@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_node_stops_only_after_a_check_of_its_logs(is_damaged: bool):
    fleet = fleet_with()
    fleet.run(register("n1"))
    fleet.run(create("s", history_ms=1000))
    assert fleet.placed(1000)
    fleet.run(ChangeInstances((InstanceChange("a", "cpu", WANTED),)))
    fleet.run(register("a", name="a", capacity=SMALL))
    machine = fleet.driver.machine
    (log,) = machine.histories.logs.rows.values()
    log = replace(log, holders=("n1", "a"), joining=())
    fleet.run(ChangeLog.to(log))
    assert idle(fleet) == ["a"]
    assert machine.instance("a").state is LEAVING
    log = machine.histories.logs.rows[log.id]
    drains = LogPlanner(machine).unchecked_drains(log)
    fleet.run(ChangeLog.to(replace(log, checked_drains=drains, is_damaged=is_damaged)))
    assert idle(fleet) == (["a"] if is_damaged else [])


def test_the_cache_of_builds_goes_with_its_node():
    fleet = fleet_with(a=())
    use_volume(fleet, "build-cache-" + "1" * 24)
    fleet.run(CreateVolume("unused", "vol-2", 1))
    assert idle(fleet) == []
    fleet.boot()
    assert [row.name for row in fleet.driver.machine.volumes()] == ["unused"]


@pytest.mark.parametrize(("kind", "staying"), [(Kind.TEMPLATE, []), (Kind.SNAPSHOT, ["a"])])
def test_the_prepared_snapshot_of_a_template_goes_with_its_node(kind, staying):
    fleet = fleet_with(a=())
    row = fleet.driver.save(READY, "a", base="sha256:1", kind=kind, expire_ms=10**13)
    fleet.driver.hold("a", row.parent)
    assert idle(fleet) == staying


def test_a_node_stays_while_it_saves_something():
    fleet = fleet_with(a=())
    save = fleet.driver.begin_save("app:1")
    fleet.driver.hold("a", save.rows[0].reference)
    assert idle(fleet) == ["a"]
    fleet.run(EndLeases((save.lease,)))
    assert idle(fleet) == []


def test_a_removed_image_keeps_its_node_while_it_is_needed_and_others_have_only_parts():
    fleet = fleet_with(a=(), b=())
    image = fleet.driver.save("app:1", "a")
    child = fleet.driver.save("snapshot://ready", parent=image.reference)
    fleet.driver.hold("b", image.reference, is_partial=True)
    fleet.driver.remove(image)
    assert idle(fleet) == ["a"]
    fleet.driver.remove(child)
    assert idle(fleet) == []


@pytest.mark.parametrize(("other", "staying"), [(READY, 1), ("snapshot://ready", 2), ("app:1", 2)])
def test_one_node_stays_for_each_thing(other, staying):
    assert len(idle(fleet_with(a=(READY,), b=(other,), c=()))) == staying


def test_the_state_machine_never_stops_the_last_copy():
    fleet = fleet_with(a=(READY,), b=(READY,))
    fleet.run(ChangeInstances(tuple(InstanceChange(name, "cpu", STOPPING) for name in "ab")))
    fleet.run(ChangeInstances((InstanceChange("b", "cpu", STOPPING),)))
    assert fleet.states() == [STOPPING, WANTED]


def test_a_copy_on_a_node_that_is_lost_drained_or_taken_away_does_not_count():
    for command, why in (
        (c.LoseNode("b", "i1", 0), "is LOST"),
        (c.DrainNode("b", 0), "is drained"),
        (ChangeInstances((InstanceChange("b", "cpu", ENDING),)), "leaves"),
    ):
        fleet = fleet_with(a=(READY,), b=(READY,))
        fleet.run(command)
        (said,) = fleet.driver.machine.only_copies().on(fleet.driver.machine.node("a"))
        assert said == f"snapshot ready of project evals (node b has it too, but {why})"
        assert "a" in idle(fleet)


def parse_inventory(message: agent_pb2.Inventory) -> Inventory:
    reported = InventoryTracker()
    reported.update(message)
    return reported.take_changes()[0]


def test_a_node_with_data_outside_the_catalogue_stays():
    fleet = fleet_with(a=(), b=())
    disk = agent_pb2.ReportedObject(reference="/disk rescued/vol-1.2")
    fleet.run(c.SetNodeImages("a", "i1", (), parse_inventory(agent_pb2.Inventory(listed=[disk]))))
    assert idle(fleet) == ["a"]
    machine = fleet.driver.machine
    assert machine.only_copies().on(machine.node("a")) == ["disk rescued/vol-1.2"]


def test_a_group_returns_to_zero_when_the_object_store_has_a_copy():
    fleet = fleet_with(a=())
    folder = Folder("f", "s", fleet.driver.save(READY, "a").reference)
    fleet.run(BeginUpload(folder))
    assert idle(fleet) == ["a"]
    fleet.run(FinishUpload(StoredCopy(folder)))
    assert idle(fleet) == []


def test_a_node_with_more_than_it_can_report_stays(monkeypatch):
    monkeypatch.setattr("prism_control.dispatch.inventory._ENTRIES_MAX", 2000)
    fleet = fleet_with(a=(), b=())
    lease = fleet.driver.begin_save("app:1").lease
    rows = [
        SavedRow(object_reference("", lease, k), f"app:{k}", Kind.IMAGE, "1") for k in range(2044)
    ]
    fleet.run(FinishSave(lease, tuple(rows)))
    many = [agent_pb2.ReportedObject(reference=row.reference) for row in rows]
    inventory = parse_inventory(agent_pb2.Inventory(listed=many, unlisted=1))
    fleet.run(*(c.SetNodeImages(name, "i1", (), inventory) for name in "ab"))
    assert idle(fleet) == ["a", "b"]
    machine = fleet.driver.machine
    assert machine.only_copies().on(machine.node("a")) == ["45 more"]


def test_a_leaving_node_that_gets_data_is_taken_back_unless_the_group_is_too_large():
    fleet = fleet_with(a=(), b=())
    fleet.run(ChangeInstances((InstanceChange("a", "cpu", LEAVING),)))
    report(fleet, "a", READY)
    assert fleet.plan(1000) == {("cpu", WANTED): 1}
    fleet.run(PutNodeGroup(group(nodes_max=1), is_new=False))
    fleet.plan(1000)
    assert fleet.states() == [WANTED, STOPPING]
    fleet.run(PutNodeGroup(group(nodes_max=0), is_new=False), create("waits", cpu_millicores=2000))
    assert idle(fleet) == ["a"]
    assert fleet.states() == [LEAVING, STOPPING]


def test_a_silent_machine_with_data_is_replaced_but_only_an_operator_stops_it():
    fleet = fleet_with(a=(READY,))
    fleet.run(PutNodeGroup(group(nodes_min=1), is_new=False), c.LoseNode("a", "i1", 0))
    assert fleet.plan(11 * MINUTE) == {("cpu", LEAVING): 1, ("cpu", WANTED): 1}
    fleet.boot()
    assert "a" in idle(fleet)
    (refused,) = fleet.run(c.RemoveNode("a"))
    assert isinstance(refused, Refused)
    assert "has the only copy of snapshot ready of project evals" in refused.message
    fleet.run(c.RemoveNode("a", force=True))
    assert fleet.states() == [STOPPING, WANTED]
    (refused,) = fleet.run(register("a", name="a", capacity=SMALL))
    assert isinstance(refused, Refused), "its sandboxes would return, and keep it from stopping"


def test_the_notice_of_a_spot_machine_names_what_is_lost_with_it():
    fleet = fleet_with(a=("shared//app:1",))
    use_volume(fleet, "data")
    data = "the only copy of volume data, shared image app:1"
    fleet.run(ChangeInstances((InstanceChange("a", "cpu", ENDING),)))
    assert f"{data} will be lost with a" in decisions(fleet)
    assert idle(fleet) == ["a"], "until the last moment, people can save the data"
    fleet.run(ChangeInstances(gone=("a",)))
    assert f"{data} was lost with a" in decisions(fleet)


@pytest.mark.parametrize("role", [caller.Role.VIEWER, caller.Role.ADMIN, caller.Role.OPERATOR])
async def test_only_operators_learn_of_the_data_of_all_projects(role):
    fleet = fleet_with(a=(READY,))
    machine = fleet.driver.machine
    api = Mock(machine=lambda: machine, read_barrier=AsyncMock(), last_seen_ms=lambda _: 0)
    api.forwarder.call = lambda request, context, serve: serve(request, 1.0)
    caller.identity.set(dataclasses.replace(caller.identity.get(), role=role))
    request = node_pb2.GetNodeRequest(node="a")
    context = Mock(time_remaining=lambda: 10.0)
    api.memory = LeaderMemory()
    node = await NodeServicer(api, Mock()).GetNode(request, context)
    is_operator = role is caller.Role.OPERATOR
    assert node.only_copies == (["snapshot ready of project evals"] if is_operator else [])
    fleet.run(commands.DrainNode("a", 0))
    (item,) = (await NodeServicer(api, Mock()).GetNode(request, context)).only_copies
    assert ("evals" in item) == is_operator
