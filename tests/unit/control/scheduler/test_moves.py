"""Which volumes and stopped sandboxes move to which nodes, and why others stay."""

from __future__ import annotations

import random
from itertools import count

import pytest

from prism_control.scheduler.core import Scheduler
from prism_control.scheduler.moves import MovePlanner, MoveProgress
from prism_control.scheduler.views import shape_of
from prism_control.state import commands as c
from prism_control.state import volume_handlers
from prism_control.state.model import ObservedState
from prism_control.state.model import SandboxState as S
from prism_control.state.moves import BeginMove, FinishMove, MoveRow
from prism_control.state.node_groups import (
    ChangeInstances,
    InstanceChange,
    InstanceState,
    NodeGroupRow,
    PutNodeGroup,
)
from prism_control.state.nodes import RuntimeRow
from prism_control.state.specs import Egress, EgressRow, ResourceAmounts, SecretUse, Spec
from tests.rigs.state_builders import MIB, WITH_VOLUMES, Driver, create, register
from tests.unit.control.state.moves import DATA, delete, moving, two_nodes

_ids = map(str, count())
GPU = (("gpu", "yes"),)


def plan(driver: Driver, planner: MovePlanner | None = None, now_ms: int = 0) -> list[MoveRow]:
    return (planner or MovePlanner()).plan(driver.machine, now_ms, (), (), lambda: next(_ids))


def progress(driver: Driver, planner: MovePlanner | None = None) -> MoveProgress:
    return (planner or MovePlanner()).progress(driver.machine, ["n1"])["n1"]


def in_group(*node_ids: str, nodes_min: int = 0) -> Driver:
    """Return a cluster whose nodes belong to a group that keeps idle ones for a second."""
    driver = Driver()
    group = NodeGroupRow("cpu", "local", nodes_max=5, nodes_min=nodes_min, idle_ms=1000)
    wanted = (InstanceChange(f"name-{key}", "cpu", InstanceState.WANTED) for key in node_ids)
    driver.run(PutNodeGroup(group, True), ChangeInstances(tuple(wanted)))
    driver.run(*(register(key, labels=GPU, runtimes=WITH_VOLUMES) for key in node_ids))
    return driver


def test_a_volume_leaves_a_drained_node_when_its_last_sandbox_has_stopped():
    driver = two_nodes()
    driver.create_in_state(S.STOPPED, "alone")
    driver.create_in_state(S.READY, volumes=DATA)
    assert plan(driver) == []
    driver.run(c.DrainNode("n1", 60_000))
    assert [(it.sandbox_ids, it.volumes) for it in plan(driver)] == [(("alone",), ())]
    assert progress(driver) == MoveProgress(2)
    driver.report(ObservedState.STOPPED)
    assert (("s1",), ("data",)) in [(it.sandbox_ids, it.volumes) for it in plan(driver)]


@pytest.mark.parametrize(
    ("target", "reason"),
    [
        ({"labels": ()}, "name-n2 lacks the label gpu=yes"),
        (
            {"runtimes": (RuntimeRow("fake", True),)},
            "name-n2 does not run prism-agent as root",
        ),
        (
            {"runtimes": (RuntimeRow("other", True, capabilities=("volumes",)),)},
            "name-n2 has no runtime fake",
        ),
        ({"capacity": ResourceAmounts(4000, MIB, 4096 * MIB, 8)}, "256 MiB of memory"),
    ],
)
def test_a_sandbox_stays_if_no_other_node_could_run_it(target, reason: str):
    driver = Driver()
    driver.run(
        register(labels=GPU, runtimes=WITH_VOLUMES),
        register("n2", **{"labels": GPU, "runtimes": WITH_VOLUMES, **target}),
    )
    driver.create_in_state(S.READY, node_selector=GPU)
    driver.report(ObservedState.STOPPED, runtime="fake")
    driver.run(c.DrainNode("n1"))
    assert plan(driver) == []
    (text,) = progress(driver).staying
    assert text.startswith("sandbox name-s1: no other node is suitable")
    assert reason in text


def test_a_sandbox_stays_if_its_agent_has_no_root_or_the_other_nodes_are_full():
    driver = Driver()
    driver.create_in_state(S.STOPPED)
    driver.run(c.DrainNode("n1"), register("n2", runtimes=WITH_VOLUMES))
    assert progress(driver).staying == ("sandbox name-s1: prism-agent does not run as root there",)
    driver.run(register(runtimes=WITH_VOLUMES, reports=(c.Report("s1", 1, ObservedState.STOPPED),)))
    planner = MovePlanner()
    assert planner.plan(driver.machine, 0, {"n2"}, (), str) == []
    assert "no other node takes sandboxes now" in progress(driver, planner).staying[0]
    driver.run(create("large", disk_bytes=4000 * MIB))
    driver.place("large", "n2")
    assert progress(driver).staying == ("sandbox name-s1: no suitable node has room for it",)


def test_the_data_of_an_idle_node_leaves_the_groups_after_the_idle_time():
    driver = in_group("n1", "n2")
    planner = MovePlanner()
    driver.create_in_state(S.STOPPED, volumes=DATA)
    assert "no node outside the node groups" in progress(driver).staying[0]
    driver.run(register("fixed", runtimes=WITH_VOLUMES))
    assert plan(driver, planner, 5000) == plan(driver, planner, 5999) == []
    assert [move.target_id for move in plan(driver, planner, 6000)] == ["fixed"]
    driver.create_in_state(S.READY, "busy")
    assert plan(driver, planner, 7000) == []


@pytest.mark.parametrize("is_drained", [False, True])
def test_a_sandbox_that_gets_its_first_network_during_a_move_needs_a_target_with_networks(
    is_drained: bool,
):
    driver = in_group("n1")
    planner = MovePlanner()
    with_egress = {"labels": (("prism/egress", "ready"),), "runtimes": WITH_VOLUMES}
    driver.run(register("n1", **with_egress), register("plain", runtimes=WITH_VOLUMES))
    driver.create_in_state(S.STOPPED)
    if is_drained:
        driver.run(c.DrainNode("n1"))
    (move,) = plan(driver, planner, 0) or plan(driver, planner, 1000)
    rules = Egress(names=(EgressRow("a.org"),))
    driver.run(BeginMove(move), c.UpdateSandbox("", b"", "s1", added_egress=rules))
    driver.run(FinishMove(move.id))
    assert driver.sandbox().node_id == "n1"
    assert plan(driver, planner, 2000) == []

    driver.run(register("networked", **with_egress))
    (move,) = plan(driver, planner, 3000)
    driver.run(BeginMove(move), FinishMove(move.id))
    assert driver.sandbox().node_id == "networked"
    assert driver.sandbox().spec.egress == rules


def test_data_stays_on_a_node_that_its_group_keeps_anyway():
    driver = in_group("n1", nodes_min=1)
    planner = MovePlanner()
    driver.run(register("fixed", runtimes=WITH_VOLUMES))
    driver.create_in_state(S.STOPPED)
    assert plan(driver, planner, 0) == plan(driver, planner, 5000) == []


def test_a_volume_goes_where_its_sandboxes_cannot_run_only_if_its_node_must_go():
    driver = in_group("n1")
    planner = MovePlanner()
    driver.run(register("fixed", runtimes=WITH_VOLUMES))
    driver.create_in_state(S.READY, volumes=DATA, node_selector=GPU)
    delete(driver, "s1")
    assert plan(driver, planner, 0) == plan(driver, planner, 5000) == []
    assert "lacks the label gpu=yes" in progress(driver).staying[0]
    driver.run(c.DrainNode("n1"))
    assert [move.target_id for move in plan(driver)] == ["fixed"]
    driver.run(register("with-gpu", labels=GPU, runtimes=WITH_VOLUMES))
    assert [move.target_id for move in plan(driver)] == ["with-gpu"]


def test_a_failed_move_is_repeated_later_or_elsewhere_and_then_explained():
    driver = two_nodes()
    planner = MovePlanner()
    driver.create_in_state(S.STOPPED)
    driver.run(c.DrainNode("n1"))
    for now_ms in (0, 1000, 3000):
        assert progress(driver, planner) == MoveProgress(1)
        (move,) = plan(driver, planner, now_ms)
        planner.finish(move, now_ms, "its disk is full")
        assert plan(driver, planner, now_ms + 990) == []
    text = "sandbox name-s1: its disk is full; it is tried again"
    assert progress(driver, planner) == MoveProgress(0, (text,))
    driver.run(register("n3", runtimes=WITH_VOLUMES))
    assert [move.target_id for move in plan(driver, planner, 99_000)] == ["n3"]


def test_a_node_has_few_moves_at_a_time():
    driver = two_nodes()
    for number in range(5):
        driver.create_in_state(S.STOPPED, f"s{number}")
    driver.run(c.DrainNode("n1"))
    first, second = plan(driver)
    (third,) = MovePlanner().plan(driver.machine, 0, (), [first], str)
    assert third.sandbox_ids == second.sandbox_ids != first.sandbox_ids


def test_sandboxes_that_have_waited_for_a_move_start_on_its_target():
    driver = moving(is_drained=True)
    driver.run(c.StartSandbox("", b"", "s1"), create("s2", volumes=DATA))
    scheduler = Scheduler(driver.machine, random.Random(1).random)
    waiting = scheduler.decide(0)
    assert waiting is None or not waiting.placements
    driver.run(FinishMove("m1"))
    scheduler.observe(driver.events)
    placed = {(each.sandbox_id, each.node_id) for each in scheduler.decide(1).placements}
    assert placed == {("s1", "n2"), ("s2", "n2")}


@pytest.mark.parametrize(
    "options",
    [{"downloads": "replay:a"}, {"secrets": (SecretUse("key", "KEY", hosts=("a.org",)),)}],
)
def test_a_volume_remembers_that_its_sandbox_needed_a_network(options):
    spec = Spec("host", 1000, MIB, MIB, 0, **options)
    last_use = vars(volume_handlers)["_placement_requirements"](spec)
    assert shape_of(last_use).node_selector == (("prism/egress", "ready"),)
