"""When node groups become larger and smaller."""

import random
from collections import Counter

import pytest
from msgspec.structs import replace

from prism_control.api.sandboxes.explaining import explain
from prism_control.scaling.policy import Scaler
from prism_control.scheduler.drains import DrainPlanner
from prism_control.scheduler.moves import MovePlanner
from prism_control.scheduler.views import shape_of
from prism_control.state import commands as c
from prism_control.state.model import ObservedState, SandboxState
from prism_control.state.moves import BeginMove, FinishMove
from prism_control.state.node_groups import (
    ChangeInstances,
    InstanceChange,
    PutNodeGroup,
    RemoveNodeGroup,
)
from prism_control.state.nodes import NODE_LABEL, PRIVATE_NETWORKS_LABEL, NodeState
from prism_control.state.results import Refused
from prism_control.state.specs import Gang, OnNodeLoss, PrivateNetwork, ResourceAmounts, VolumeMount
from tests.rigs.seeds import more
from tests.rigs.state_builders import WITH_VOLUMES, create, register, spec
from tests.unit.control.scaling.fleet import (
    ENDING,
    LARGE,
    LEAVING,
    MINUTE,
    SMALL,
    STOPPING,
    WANTED,
    Fleet,
    group,
)


def test_as_many_nodes_start_as_the_waiting_sandboxes_need_and_only_once():
    fleet = Fleet(group(capacity=ResourceAmounts()))
    fleet.run(*(create(f"s{k}") for k in range(7)))
    assert fleet.plan() == {("cpu", WANTED): 1}, "the first shows what the others will offer"
    assert fleet.plan(1000) == {}
    fleet.boot()
    assert fleet.plan(1000) == {("cpu", WANTED): 3}
    fleet.scaler = Scaler(random.Random(2).random)  # that of a new leader
    assert fleet.plan(1000) == {}
    fleet.boot()
    assert len(fleet.placed(60_000)) == 5


def test_the_cheapest_place_is_chosen_and_others_if_the_provider_fails():
    large = group("large", capacity=LARGE, price=30)
    fleet = Fleet(group(price=10), large)
    fleet.run(create("s"))
    assert fleet.plan(unavailable=("large",)) == {("cpu", WANTED): 1}
    fleet.boot()
    fleet.run(*(create(f"t{k}") for k in range(25)))
    assert fleet.plan(1000) == {("large", WANTED): 2}  # 3 for a place instead of 5


def test_no_group_grows_beyond_its_limit_or_for_what_it_cannot_run():
    fleet = Fleet(group(nodes_max=2))
    fleet.run(*(create(f"s{k}") for k in range(9)), create("large", cpu_millicores=5000))
    assert fleet.plan() == {("cpu", WANTED): 2}
    fleet.boot()
    assert fleet.plan(1000) == {}
    fleet.step(10_000)
    row = fleet.driver.sandbox("large")
    assert row.message.startswith("no node can run it")


def test_a_superfluous_node_leaves_when_its_sandboxes_have_ended():
    fleet = Fleet(group())
    fleet.grow_for("s0", "s1", "s2", "s3")
    one_of_each = {fleet.driver.sandbox(f"s{k}").node_id: f"s{k}" for k in range(4)}
    fleet.end(*one_of_each.values())  # now one node is enough
    assert fleet.plan(2 * MINUTE) == {}
    assert fleet.plan(MINUTE - 1) == {}
    assert fleet.plan(1) == {("cpu", LEAVING): 1}
    fleet.run(create("a"), create("b"))
    assert fleet.plan(1000) == {("cpu", WANTED): 1}
    assert fleet.states() == [WANTED, WANTED], "it is taken back before a new one starts"
    fleet.step(MINUTE)
    fleet.end("a", "b")
    fleet.plan(2 * MINUTE)
    assert fleet.plan(MINUTE) == {("cpu", LEAVING): 1}
    assert fleet.plan(MINUTE) == {}, "it has a sandbox"
    (leaving,) = (row for row in fleet.driver.machine.instances() if row.state is LEAVING)
    node = fleet.driver.machine.node(leaving.name)
    assert node.cordoned
    fleet.run(ChangeInstances((InstanceChange(leaving.name, "cpu", STOPPING),)))
    assert LEAVING in fleet.states(), "the state machine refuses to stop it, too"
    fleet.end(*(row.id for row in fleet.driver.machine.sandboxes_on(node.id)))
    assert fleet.plan(1000) == {("cpu", STOPPING): 1}
    fleet.boot()
    assert fleet.states() == [WANTED]
    assert fleet.driver.machine.node(leaving.name) is None


def test_a_group_keeps_its_smallest_size_and_follows_its_limits():
    fleet = Fleet(group(nodes_min=2))
    assert fleet.plan() == {("cpu", WANTED): 2}
    fleet.boot()
    assert fleet.plan(10 * MINUTE) == {}
    (refused,) = fleet.run(RemoveNodeGroup("cpu"))
    assert isinstance(refused, Refused)
    fleet.run(PutNodeGroup(group(nodes_max=0), is_new=False))
    assert fleet.plan(1000) == {("cpu", STOPPING): 2}
    fleet.boot()
    fleet.run(RemoveNodeGroup("cpu"))
    assert fleet.driver.machine.node_groups() == []


def test_room_for_steady_growth_is_made_ahead_but_not_for_a_burst():
    fleet = Fleet(group(nodes_max=50))
    fleet.run(*(create(f"burst{k}") for k in range(20)))
    assert fleet.plan() == {("cpu", WANTED): 10}
    fleet.boot()
    for _ in range(12):
        assert fleet.plan(10_000) == {}
    started = 0
    for number in range(12):
        fleet.run(create(f"s{number}"))
        started += fleet.plan(10_000)["cpu", WANTED]
        fleet.boot()
    # 6 nodes run the 12 sandboxes, and 3 have room for those of the next minute.
    assert 8 <= started <= 10
    assert not fleet.scheduler.waiting()


@pytest.mark.parametrize("boot_s", [more(10), 20, more(45)])
@pytest.mark.parametrize("create_s", [1, 10])
def test_no_machine_starts_after_a_burst_that_was_placed_in_steps(boot_s, create_s):
    fleet = Fleet(group(nodes_max=50, capacity=ResourceAmounts(), idle_ms=60 * MINUTE))
    started = 0
    count = 0
    for second in range(240):
        if 62 <= second < 62 + create_s:
            fleet.run(*(create(f"s{count + k}") for k in range(20 // create_s)))
            count += 20 // create_s
        started += fleet.plan(1000)["cpu", WANTED]
        if second % boot_s == 0:  # the machines come in several waves
            machine = fleet.driver.machine
            for row in [row for row in machine.instances() if not machine.node(row.name)][:4]:
                fleet.run(register(f"id-{row.name}", name=row.name, capacity=SMALL))
    assert not fleet.scheduler.waiting()
    assert started == 10


def test_a_new_volume_gets_one_machine_for_all_its_sandboxes():
    fleet = Fleet(group(runtimes=WITH_VOLUMES))
    data, other = ((VolumeMount(name, "/data", size_bytes=1),) for name in ("data", "other"))
    fleet.run(*(create(f"s{k}", volumes=data) for k in range(5)))
    fleet.run(create("larger", volumes=data, cpu_millicores=900))
    assert fleet.plan() == {("cpu", WANTED): 1}
    for key in ("s0", "larger"):
        assert fleet.driver.sandbox(key).message == "waiting for a new node of the group cpu"
    (row,) = fleet.driver.machine.instances()
    fleet.run(register("a", name=row.name, capacity=SMALL, runtimes=WITH_VOLUMES))
    assert len(fleet.placed(1000)) == 2
    assert fleet.plan(10_000) == {}, "a new node would not have the volume"
    assert fleet.driver.sandbox("s4").message.startswith(f"waiting for node {row.name}, which has")
    fleet.run(create("t", volumes=other))
    assert fleet.plan(1000) == {("cpu", WANTED): 1}


def test_nobody_is_told_to_wait_for_a_node_that_does_not_start():
    fleet = Fleet(group(nodes_max=1))
    fleet.run(create("a"), create("b"), create("c"))
    fleet.run(create("tied", node_selector=((NODE_LABEL, "gone"),)))
    assert fleet.plan() == {("cpu", WANTED): 1}
    assert fleet.driver.sandbox("c").message == (
        "waiting for a new node of the group cpu, but not all that wait get one: "
        "the node group cpu cannot grow: it has all its 1 nodes"
    )
    assert "group" not in fleet.driver.sandbox("tied").message
    fleet.run(PutNodeGroup(group(), is_new=False), ChangeInstances(problems=(("cpu", "broken"),)))
    fleet.step(10_000)
    assert fleet.driver.sandbox("c").message == "the node group cpu cannot grow: its provider fails"


def test_sandboxes_of_a_machine_that_was_taken_away_are_lost_at_once():
    fleet = Fleet(group())
    fleet.grow_for("s")
    fleet.report(ObservedState.READY, "s")
    (row,) = fleet.driver.machine.instances()
    assert fleet.driver.machine.node(row.name).state is NodeState.READY
    fleet.run(ChangeInstances(gone=(row.name,)))
    assert fleet.driver.sandbox("s").state is SandboxState.LOST
    assert fleet.driver.machine.nodes() == []


def test_a_group_of_sandboxes_waits_for_nodes_that_can_start():
    fleet = Fleet(group(nodes_max=2))
    members = tuple(c.Member(f"r{k}", b"f", f"g{k}", f"g{k}") for k in range(4))
    together = spec(gang=Gang("g", together=True))
    fleet.run(register("n1", capacity=SMALL), c.CreateGang(members, together))
    assert fleet.plan() == {("cpu", WANTED): 1}, "n1 has room for the other two"
    assert fleet.driver.sandbox("g0").message == "waiting for a new node of the group cpu"
    fleet.boot()
    assert len(fleet.placed(60_000)) == 4


def all_or_nothing(count: int, *, apart: bool = False) -> c.CreateGang:
    members = tuple(c.Member(f"r{k}", b"f", f"g{k}", f"g{k}") for k in range(count))
    return c.CreateGang(members, spec(gang=Gang("g", together=True, apart=apart)))


@pytest.mark.parametrize(("count", "apart"), [(21, False), (11, True)])
def test_no_machine_starts_for_a_gang_that_is_larger_than_all_machines(count, apart):
    fleet = Fleet(group())
    fleet.grow_for("s")
    fleet.run(all_or_nothing(count, apart=apart))
    assert fleet.plan(1000) == {}
    assert fleet.driver.sandbox("g0").message.startswith("no node can run it with its gang")


def test_no_machine_starts_for_a_group_that_would_cost_too_much():
    fleet = Fleet(group(price=3), group("other", price=3))
    fleet.scaler = Scaler(random.Random(1).random, cost_max=10)
    fleet.run(all_or_nothing(7))
    assert fleet.plan() == {}
    why = "all groups together would cost more than 10 an hour"
    assert fleet.driver.sandbox("g0").message == f"the node group cpu cannot grow enough: {why}"
    assert fleet.driver.machine.node_groups()[0].limit == why
    assert "It starts when that" in explain(fleet.driver.machine, fleet.driver.sandbox("g0"))[-1]
    fleet.run(c.DeleteSandbox("", b"", "g6"))
    assert fleet.plan() == {("cpu", WANTED): 3}


def test_machines_start_for_a_group_only_when_the_others_have_left_enough_room():
    fleet = Fleet(group(nodes_max=3))
    fleet.grow_for("s")
    fleet.run(all_or_nothing(6))
    assert fleet.plan(1000) == {}
    assert fleet.driver.sandbox("g0").message.endswith("enough: it has at most 3 nodes")
    fleet.end("s")
    assert fleet.plan(1000) == {("cpu", WANTED): 2}
    assert fleet.plan(MINUTE + 1000) == {}, "the empty node stays for the group"
    fleet.boot()
    assert len(fleet.placed(1000)) == 6


def test_sandboxes_that_must_be_apart_get_all_their_nodes_in_one_step():
    fleet = Fleet(group())
    members = tuple(c.Member(f"r{k}", b"f", f"g{k}", f"g{k}") for k in range(5))
    fleet.run(c.CreateGang(members, spec(gang=Gang("g", apart=True))))
    assert fleet.plan() == {("cpu", WANTED): 5}
    fleet.boot()
    assert len(set(fleet.placed(1000).values())) == 5


def test_no_node_starts_for_a_private_network_that_is_on_another_one():
    labels = ((PRIVATE_NETWORKS_LABEL, ""),)
    fleet = Fleet(group(labels=labels))
    fleet.run(register("n1", capacity=SMALL, labels=labels))
    network = PrivateNetwork("shop", needed=ResourceAmounts(600, 0, 0, 2))
    for key, changes in (("web", {"private": network}), ("other", {"cpu_millicores": 400})):
        fleet.run(create(key, **changes))
        assert fleet.placed(1000) == {key: "n1"}
    fleet.run(create("db", private=network))
    assert fleet.placed(1000) == {}
    assert fleet.driver.sandbox("db").message.startswith("waiting for node name-n1")
    assert fleet.plan(1000) == {}


def test_a_hostile_machine_changes_nothing_for_the_others():
    fleet = Fleet(group())
    fleet.run(*(create(f"s{k}") for k in range(4)))
    fleet.plan()
    names = [row.name for row in fleet.driver.machine.instances()]
    fleet.run(register("a", name=names[0], capacity=SMALL))
    tiny = ResourceAmounts(0, 0, 0, 0)
    fleet.run(register("b", name=names[1], capacity=tiny))
    (known,) = fleet.driver.machine.node_groups()
    assert known.capacity == SMALL
    fleet.plan(MINUTE)
    fleet.run(ChangeInstances(gone=(names[1],)))
    (refused,) = fleet.run(register("b", name=names[1], capacity=tiny))
    assert isinstance(refused, Refused)
    assert refused.message == f"{names[1]} does not belong to node group 'cpu' any more"


def test_a_sandbox_that_needs_more_than_most_machines_offer_does_not_start_one_after_the_other():
    fleet = Fleet(group())
    fleet.grow_for("s1", "s2")
    fleet.run(create("whole", cpu_millicores=SMALL.cpu_millicores))
    started = 0
    for _ in range(20):
        fleet.placed(1000)
        started += fleet.plan(1000)["cpu", WANTED]
        for row in fleet.driver.machine.instances():
            if fleet.driver.machine.node(row.name) is None:
                less = replace(SMALL, cpu_millicores=SMALL.cpu_millicores - 1)
                fleet.run(register(f"id-{row.name}", name=row.name, capacity=less))
    assert started == 2


def test_no_machine_is_forgotten_when_its_group_changes_its_place():
    here, there = (group(options=(("type", "a"), ("zone", zone))) for zone in "ab")
    fleet = Fleet(here)
    fleet.run(PutNodeGroup(there, is_new=False), PutNodeGroup(here, is_new=False), create("s"))
    fleet.plan()
    (refused,) = fleet.run(PutNodeGroup(there, is_new=False))
    assert "has 1 nodes, which could not be stopped any more" in refused.message
    (refused,) = fleet.run(PutNodeGroup(replace(here, provider="other"), is_new=False))
    assert isinstance(refused, Refused)
    other_type = replace(here, options=(("type", "b"), ("zone", "a")))
    (done,) = fleet.run(PutNodeGroup(other_type, is_new=False))
    assert not isinstance(done, Refused)


def test_many_different_sandboxes_of_a_project_do_not_delay_the_nodes_of_others():
    fleet = Fleet(group(nodes_max=1000), group("large", capacity=LARGE, price=1))
    # Each needs a node of its own.
    waiting = [(shape_of(spec(cpu_millicores=600 + k), "a"), 1) for k in range(300)]
    waiting.append((shape_of(spec(cpu_millicores=5000), "b"), 1))
    machine = fleet.driver.machine
    plan = fleet.scaler.plan(machine, waiting, machine.now_ms)
    # One decision only looks at 200 shapes, because the leader has other work too.
    assert Counter(each.group for each in plan.changes) == {"cpu": 199, "large": 1}


def test_a_provider_that_fails_does_not_delay_the_sandboxes_of_others():
    fleet = Fleet(group("bad"), group("good"))
    fleet.run(create("s"))
    assert fleet.plan() == {("bad", WANTED): 1}
    fleet.run(ChangeInstances(problems=(("bad", "no such program"),)))
    assert fleet.plan(1000) == {("good", WANTED): 1}
    fleet.run(RemoveNodeGroup("bad"))
    assert [row.name for row in fleet.driver.machine.node_groups()] == ["good"]
    assert fleet.plan(1000) == {}


@pytest.mark.parametrize("way", ["notice", "drain"])
def test_a_machine_starts_for_sandboxes_that_have_stopped_and_wait_for_their_move(way):
    fleet = Fleet(group(runtimes=WITH_VOLUMES))
    fleet.run(c.RaiseVersion(c.VERSION), create("s", on_node_loss=OnNodeLoss.RESCHEDULE))
    fleet.plan()
    fleet.boot(runtimes=WITH_VOLUMES)
    assert "s" in fleet.placed()
    fleet.report(ObservedState.READY, "s")
    machine = fleet.driver.machine
    (old,) = machine.instances()
    notice = ChangeInstances((InstanceChange(old.name, "cpu", ENDING),))
    fleet.run(notice if way == "notice" else c.DrainNode(old.name))
    fleet.run(DrainPlanner().due(machine, machine.now_ms))
    fleet.report(ObservedState.STOPPED, "s")
    assert fleet.plan(1000) == {("cpu", WANTED): 1}
    assert fleet.plan(10_000) == {}
    fleet.boot(runtimes=WITH_VOLUMES)
    assert fleet.plan(1000) == {}
    (move,) = MovePlanner().plan(machine, 0, (), (), lambda: "m1")
    fleet.run(BeginMove(move), FinishMove("m1"))
    fleet.step(MINUTE)
    assert fleet.driver.sandbox("s").state is SandboxState.STARTING
    assert fleet.driver.sandbox("s").node_name != old.name


def test_a_machine_that_will_be_taken_away_is_replaced():
    fleet = Fleet(group())
    fleet.grow_for("s")
    (old,) = fleet.driver.machine.instances()
    fleet.run(ChangeInstances((InstanceChange(old.name, "cpu", ENDING),)))
    assert fleet.plan(1000) == {("cpu", WANTED): 1}
    assert fleet.plan(10_000) == {}


def test_all_groups_together_stay_below_the_limit_for_the_cost():
    fleet = Fleet(group(price=3), group("large", capacity=LARGE, price=100))
    fleet.scaler = Scaler(random.Random(1).random, cost_max=10)
    fleet.run(*(create(f"s{k}") for k in range(30)))
    assert fleet.plan() == {("cpu", WANTED): 3}
    assert fleet.plan(1000) == {}
    fleet.boot()
    fleet.placed(10_000)
    waiting = next(row for row in fleet.driver.machine.sandboxes() if not row.node_id)
    assert "the node group cpu cannot grow: all groups together would cost" in waiting.message


def test_a_schedule_starts_nodes_before_they_are_needed():
    fleet = Fleet(group(schedules=("daily 8-20 min 3",)))
    hour = 60 * MINUTE
    now = fleet.driver.machine.now_ms
    until_8 = (8 * hour - now) % (24 * hour)
    if until_8:
        fleet.plan(until_8 - 1)
        assert fleet.states() == []
    assert fleet.plan(1) == {("cpu", WANTED): 3}
    fleet.boot()
    assert fleet.plan(11 * hour) == {}
    fleet.plan(hour)
    assert fleet.plan(2 * MINUTE) == {("cpu", STOPPING): 3}
    first = fleet.driver.machine.node_groups()[0].notes[0]
    assert first.decisions == ("3 nodes wanted: the group has at least 3 now",)


def test_nobody_waits_for_machines_that_do_not_come():
    fleet = Fleet(group("cheap", capacity=ResourceAmounts()), group("good", price=10))
    fleet.run(create("s"))
    assert fleet.plan() == {("cheap", WANTED): 1}
    assert fleet.plan(MINUTE) == {}
    assert fleet.plan(MINUTE) == {("good", WANTED): 1}
    assert fleet.plan(9 * MINUTE)["cheap", STOPPING] == 1


@pytest.mark.parametrize("nodes_max", [0, 1])
def test_waiting_sandboxes_do_not_bring_back_nodes_above_the_maximum(nodes_max):
    fleet = Fleet(group())
    fleet.grow_for("s0", "s1", "s2", "s3")
    fleet.run(PutNodeGroup(group(nodes_max=nodes_max), is_new=False))
    assert fleet.plan(1000) == {("cpu", LEAVING): 2 - nodes_max}
    machine = fleet.driver.machine
    leaving = next(row for row in machine.instances() if row.state is LEAVING)
    fleet.end(next(iter(machine.sandboxes_on(f"id-{leaving.name}"))).id)
    fleet.run(create("new"))
    assert fleet.plan(1000) == {}
    assert "the node group cpu cannot grow" in fleet.driver.sandbox("new").message


@pytest.mark.parametrize("nodes_min", [0, 1])
def test_a_leaving_node_that_an_operator_drains_is_not_taken_back(nodes_min):
    fleet = Fleet(group())
    fleet.grow_for("s0")
    (row,) = fleet.driver.machine.instances()
    fleet.run(ChangeInstances((InstanceChange(row.name, "cpu", LEAVING),)))
    fleet.run(c.DrainNode(row.name, 10 * MINUTE))
    fleet.run(PutNodeGroup(group(nodes_min=1), is_new=False) if nodes_min else create("s1"))
    assert fleet.plan(1000) == {("cpu", WANTED): 1}
    assert sorted(fleet.states()) == [WANTED, LEAVING], "a new machine starts"
    fleet.run(ChangeInstances((InstanceChange(row.name, "cpu", WANTED),)))
    assert fleet.driver.machine.node(row.name).drain_ms, "an earlier decision does not end it"


@pytest.mark.parametrize("is_cordoned_first", [False, True])
def test_a_leaving_node_stays_cordoned_until_the_operator_who_cordoned_it_ends_that(
    is_cordoned_first,
):
    fleet = Fleet(group())
    fleet.grow_for("s0")
    machine = fleet.driver.machine
    (row,) = machine.instances()
    leave = ChangeInstances((InstanceChange(row.name, "cpu", LEAVING),))
    cordon = c.CordonNode(row.name, True)
    fleet.run(*((cordon, leave) if is_cordoned_first else (leave, cordon)))
    fleet.run(replace(register(machine.node(row.name).id), name=row.name))
    fleet.run(PutNodeGroup(group(nodes_min=1), is_new=False))
    assert fleet.plan(1000) == {("cpu", WANTED): 1}
    assert sorted(fleet.states()) == [WANTED, LEAVING], "a new machine starts"
    take_back = ChangeInstances((InstanceChange(row.name, "cpu", WANTED),))
    fleet.run(take_back)
    assert machine.node(row.name).cordoned, "an earlier decision does not end it"
    fleet.run(c.CordonNode(row.name, False), leave, take_back)
    assert not machine.node(row.name).cordoned


def test_an_uncordon_takes_a_leaving_node_back():
    fleet = Fleet(group())
    fleet.grow_for("s0")
    (row,) = fleet.driver.machine.instances()
    fleet.run(ChangeInstances((InstanceChange(row.name, "cpu", LEAVING),)))
    assert not fleet.driver.run_one(c.CordonNode(row.name, False)).node.cordoned
    assert list(fleet.states()) == [WANTED]


@pytest.mark.parametrize("state", [ENDING, STOPPING])
def test_a_machine_that_will_be_stopped_cannot_be_uncordoned(state):
    fleet = Fleet(group(nodes_min=1))
    fleet.plan()
    fleet.boot()
    (row,) = fleet.driver.machine.instances()
    fleet.run(ChangeInstances((InstanceChange(row.name, "cpu", state),)))
    assert isinstance(fleet.driver.run_one(c.CordonNode(row.name, False)), Refused)
    assert fleet.driver.machine.node(row.name).cordoned


@pytest.mark.parametrize("has_label", [False, True])
def test_a_node_leaves_only_if_another_one_can_run_the_sandboxes_that_would_move(has_label):
    labels = (("pool", "special"),)
    fleet = Fleet(group(labels=labels))
    fleet.run(create("s", node_selector=labels, on_node_loss=OnNodeLoss.RESCHEDULE))
    fleet.plan()
    (row,) = fleet.driver.machine.instances()
    fleet.run(register("own", name=row.name, capacity=SMALL, labels=labels, runtimes=WITH_VOLUMES))
    assert "s" in fleet.placed()
    fleet.run(register("other", capacity=LARGE, labels=labels if has_label else ()))
    fleet.plan(1000)
    fleet.plan(MINUTE)
    assert fleet.states() == [LEAVING if has_label else WANTED]


def test_a_replacement_comes_from_a_group_whose_machines_can_start():
    fleet = Fleet(group("bad", price=1), group("good", price=2))
    fleet.grow_for("s")
    (old,) = fleet.driver.machine.instances()
    ending = InstanceChange(old.name, "bad", ENDING)
    fleet.run(ChangeInstances((ending,), problems=(("bad", "no machine has room"),)))
    assert fleet.plan(1000) == {("good", WANTED): 1}


@pytest.mark.parametrize("has_other_node", [False, True])
def test_a_replacement_has_the_labels_that_the_moving_sandboxes_select(has_other_node):
    labels = (("pool", "special"),)
    fleet = Fleet(group("plain", price=1), group("special", price=2, labels=labels))
    fleet.run(create("s", node_selector=labels, on_node_loss=OnNodeLoss.RESCHEDULE))
    fleet.plan()
    (old,) = fleet.driver.machine.instances()
    fleet.run(register("old", name=old.name, capacity=SMALL, labels=labels))
    assert "s" in fleet.placed()
    if has_other_node:
        fleet.run(register("other", capacity=LARGE))
    fleet.run(ChangeInstances((InstanceChange(old.name, "special", ENDING),)))
    assert fleet.plan(1000) == {("special", WANTED): 1}
    assert fleet.plan(1000) == {}
    (new,) = (row for row in fleet.driver.machine.instances() if row.state is WANTED)
    fleet.run(register("new", name=new.name, capacity=SMALL, labels=labels))
    assert fleet.plan(1000) == {}
    assert fleet.plan(MINUTE) == {}, "the replacement is empty, but not surplus"


def test_a_replacement_does_not_wait_for_a_group_that_never_had_a_node():
    fleet = Fleet(group("spot"))
    fleet.run(create("s", on_node_loss=OnNodeLoss.RESCHEDULE))
    fleet.plan()
    (old,) = fleet.driver.machine.instances()
    fleet.run(register("old", name=old.name, capacity=SMALL))
    assert "s" in fleet.placed()
    fleet.run(PutNodeGroup(group("gpu", capacity=ResourceAmounts()), is_new=True))
    fleet.run(ChangeInstances((InstanceChange(old.name, "spot", ENDING),)))
    assert fleet.plan(1000) == {("spot", WANTED): 1}


def test_a_group_says_what_its_machines_wait_for_when_they_are_late():
    fleet = Fleet(group())
    fleet.run(create("s"))
    delays = {"cpu": "the job 7 waits in the queue"}
    assert fleet.plan(delays=delays) == {("cpu", WANTED): 1}
    for limit in ("", delays["cpu"]):
        assert fleet.plan(MINUTE, delays=delays) == {}
        assert [each.limit for each in fleet.driver.machine.node_groups()] == [limit]
