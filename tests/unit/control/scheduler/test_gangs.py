"""Sandboxes that are created together, and large ones that get their turn."""

from unittest.mock import patch

import pytest
from msgspec.structs import replace

from prism_control.scheduler.cluster import ClusterView
from prism_control.scheduler.holds import MIN_WAIT_MS
from prism_control.state import commands as c
from prism_control.state.model import ObservedState, SandboxState
from prism_control.state.nodes import NODE_LABEL
from prism_control.state.projects import NO_QUOTA, CreateProject
from prism_control.state.results import GangOk, Refused
from prism_control.state.specs import ResourceAmounts
from tests.rigs.state_builders import create, register
from tests.unit.control.scheduler.harness import Leader, ends, gang, seconds_until_placed

#: Two sandboxes of 500 thousandths of a core fit on such a node.
SMALL = ResourceAmounts(1000, 10**12, 10**12, 100)


def test_a_gang_starts_when_there_is_room_for_all():
    leader = Leader()
    leader.run(register("n1", capacity=SMALL), create("s"))
    leader.step()
    leader.run(gang("g", 3))
    assert leader.placed(60_000) == {}
    message = leader.driver.sandbox("g0").message
    assert message == "no node can run it with its gang of 3: there are places for 2"
    leader.run(register("n2", capacity=SMALL), create("t", cpu_millicores=1000, priority=1))
    assert leader.placed() == {"t": "n2"}
    leader.step(60_000)
    message = leader.driver.sandbox("g0").message
    assert message == "waiting for room for its gang of 3: there is room for 1"
    leader.report(ObservedState.STOPPED, "t")
    assert set(leader.placed()) == {"g0", "g1", "g2"}
    leader.check()


def test_two_gangs_do_not_wait_for_each_other():
    leader = Leader()
    leader.run(*(register(f"n{k}", capacity=SMALL) for k in range(2)))
    leader.run(gang("a", 3), gang("b", 3))
    assert {key[0] for key in leader.placed()} == {"a"}
    assert leader.placed(60_000) == {}
    for key in ("a0", "a1"):
        leader.report(ObservedState.STOPPED, key)
    assert {key[0] for key in leader.placed()} == {"b"}


def test_sandboxes_that_must_be_apart_are_on_different_nodes():
    leader = Leader()
    leader.run(*(register(f"n{k}") for k in range(2)), gang("g", 3, apart=True))
    placed = leader.placed()
    assert sorted(placed.values()) == ["n0", "n1"]
    leader.take_over()
    assert leader.placed(60_000) == {}
    leader.run(register("n2"))
    assert list(leader.placed().values()) == ["n2"]
    leader.run(create("other"))
    assert len(leader.placed()) == 1


def test_a_gang_is_created_completely_or_not_at_all():
    leader = Leader()
    leader.run(register(), create("s", name="name-g2"))
    (refused,) = leader.run(gang("g", 3))
    assert isinstance(refused, Refused)
    assert "name-g2" in refused.message
    assert leader.driver.sandbox("g0").state is SandboxState.DELETED
    leader.run(c.DeleteSandbox("", b"", "s"))
    wanted = gang("g", 3)
    members = tuple(replace(each, sandbox_id=f"h{k}") for k, each in enumerate(wanted.members))
    (first,) = leader.run(replace(wanted, members=members))
    assert isinstance(first, GangOk)
    assert [row.id for row in first.sandboxes] == ["h0", "h1", "h2"]
    (again,) = leader.run(replace(wanted, members=wanted.members))  # the client repeats it
    assert again == first


def test_a_large_sandbox_gets_its_turn():
    leader = Leader()
    leader.run(register(capacity=SMALL), create("a"), create("b"))
    leader.step()
    leader.run(create("large", cpu_millicores=1000))
    leader.step(1000)
    ends(leader, "a")
    leader.run(create("c"))
    assert leader.placed(1000) == {"c": "n1"}  # it has not waited for long
    leader.step(MIN_WAIT_MS)
    ends(leader, "b")
    leader.run(create("d"))
    assert leader.placed() == {}
    decision, unplaced = leader.scheduler.decide_creates([create("e", cpu_millicores=400)])
    assert decision.placements == ()
    assert unplaced == 1
    leader.scheduler.finish_creates(1)
    leader.run(create("important", priority=1))
    assert leader.placed() == {"important": "n1"}, "and not the others at this opportunity"
    ends(leader, "important")
    ends(leader, "c")
    assert leader.placed() == {"large": "n1"}
    leader.check()


def half_full_node() -> Leader:
    """Return a cluster in which a large sandbox never fits, and one node has no room at all."""
    leader = Leader()
    leader.run(register(capacity=SMALL), register("n2", capacity=replace(SMALL, cpu_millicores=1)))
    leader.run(create("service"), create("large", cpu_millicores=1000))
    leader.step()
    return leader


def test_a_sandbox_says_that_its_room_is_kept_and_starts_soon_when_that_ends():
    leader = half_full_node()
    leader.step(MIN_WAIT_MS)
    leader.run(create("small"))
    for _ in range(70):
        assert leader.placed(1000) == {}
    assert leader.driver.sandbox("small").message == (
        "free capacity is held for another waiting sandbox or gang, for at most 2 minutes"
    )
    leader.run(c.DeleteSandbox("", b"", "large"))
    assert seconds_until_placed(leader, "small") <= 2


@pytest.mark.parametrize("others", [0, 3])
def test_room_is_kept_for_two_minutes_however_many_large_sandboxes_wait(others):
    leader = half_full_node()
    for number in range(others):
        leader.run(create(f"large{number}", cpu_millicores=900 + number))
        leader.step(1000)
    leader.step(MIN_WAIT_MS)
    leader.run(create("small"))
    assert 100 < seconds_until_placed(leader, "small") <= 123


def test_after_a_turn_without_success_nothing_is_kept_for_as_long_and_then_for_the_next():
    leader = half_full_node()
    there = {"node_selector": ((NODE_LABEL, "n3"),)}
    leader.run(
        register("n3", capacity=SMALL), create("job", **there, priority=1, cpu_millicores=600)
    )
    leader.run(create("second", cpu_millicores=1000, **there))
    leader.step()
    leader.run(create("small", node_selector=((NODE_LABEL, "n1"),)))
    leader.step(MIN_WAIT_MS)
    assert leader.driver.sandbox("small").node_id == ""
    assert seconds_until_placed(leader, "small") <= 123
    leader.run(create("passes", cpu_millicores=1, **there))
    assert leader.placed(110_000) == {"passes": "n3"}
    leader.run(create("waits", cpu_millicores=1, **there))
    assert leader.placed(11_000) == {}


def test_many_shapes_whose_room_is_kept_do_not_keep_the_leader_busy():
    leader = half_full_node()
    leader.step(MIN_WAIT_MS)
    leader.run(*(create(f"s{k}", memory_bytes=10**8 + k) for k in range(1000)))
    for _ in range(100):
        leader.step(500)
    with patch.object(ClusterView, "choose", autospec=True, side_effect=ClusterView.choose) as spy:
        for _ in range(40):
            leader.step(500)
    assert 0 < spy.call_count <= 3 * 100 * 20  # three searches for a try, 100 tries in a second


def test_nobody_locks_out_other_projects_by_waiting_for_the_whole_cluster():
    leader = Leader()
    nodes = (register(f"n{k}", capacity=SMALL) for k in range(4))
    projects = (CreateProject(name, name, NO_QUOTA, 1) for name in ("greedy", "other"))
    leader.run(*nodes, *projects, create("s", project="greedy", cpu_millicores=1))
    leader.step()
    leader.run(replace(gang("g", 8), project="greedy"))
    leader.step()
    leader.step(MIN_WAIT_MS)
    leader.run(*(create(f"o{k}", project="other") for k in range(3)))
    assert len(leader.placed()) == 3


def test_many_that_may_not_get_a_turn_do_not_hide_one_of_another_project():
    leader = Leader()
    nodes = (register(f"n{k}", capacity=SMALL) for k in range(4))
    weights = {"greedy": 100, "other": 100, "rest": 1}
    projects = (CreateProject(name, name, NO_QUOTA, weight) for name, weight in weights.items())
    full = (create(f"r{k}", project="rest", cpu_millicores=1000) for k in range(3))
    leader.run(*nodes, *projects, *full)
    leader.step()
    leader.run(*(create(key, project="other") for key in "ab"))
    assert len(leader.placed()) == 2
    gangs = (gang(f"g{k}", 4, cpu_millicores=1000 - k) for k in range(20))
    leader.run(*(replace(each, project="greedy") for each in gangs))
    leader.run(create("large", project="other", cpu_millicores=1000))
    leader.step()
    leader.step(MIN_WAIT_MS)
    ends(leader, "a")
    leader.run(create("small", project="other"))
    assert leader.placed() == {}
    ends(leader, "b")
    assert list(leader.placed()) == ["large"]
