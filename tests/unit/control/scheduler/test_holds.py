"""Room that is kept for one project must not harm the others, and they must not take it."""

import pytest
from msgspec.structs import replace

from prism_control.scheduler.holds import MIN_WAIT_MS
from prism_control.state import commands as c
from tests.rigs.state_builders import MIB
from tests.unit.control.scheduler.harness import Leader, ends, gang, seconds_until_placed
from tests.unit.control.scheduler.holds import almost_empty, member, sandbox


@pytest.mark.parametrize("nodes", [1, 2, 4, 16])
@pytest.mark.parametrize("waited_ms", [0, MIN_WAIT_MS])
def test_a_project_that_waits_for_every_node_does_not_delay_others(nodes, waited_ms):
    leader = almost_empty(nodes)
    leader.run(*(sandbox(f"whole{k}", "b", 1000) for k in range(nodes)))
    leader.step()
    leader.step(waited_ms)
    decision, _ = leader.scheduler.decide_creates([sandbox("new", "a", 100)])
    assert len(decision.placements) == 1
    leader.scheduler.cancel_command(decision)
    leader.run(*(sandbox(f"s{k}", "a", 100) for k in range(4 * nodes)))
    assert len(leader.placed()) == 4 * nodes
    leader.check()


@pytest.mark.parametrize("renews", [False, True])
def test_the_only_node_that_a_sandbox_can_use_is_kept_for_two_minutes_at_most(renews):
    leader = almost_empty(4)
    leader.run(*(sandbox(f"{project}-whole", project, 1000, "n0") for project in "bc"))
    leader.step()
    leader.run(sandbox("small", "a", 100, "n0"))
    assert leader.placed() == {}
    for second in range(123):
        if renews and second == 100:
            leader.run(
                sandbox("next", "b", 999, "n0"), c.DeleteSandbox("", b"", "b-whole", project="b")
            )
        if leader.placed(1000):
            break
    assert leader.driver.sandbox("small").node_id == "n0"


def test_room_that_a_project_keeps_while_it_is_alone_is_free_for_a_project_that_comes():
    leader = almost_empty(4)
    leader.run(replace(gang("g", 4, memory_bytes=1000 * MIB), project="a"))
    leader.step()
    leader.step(MIN_WAIT_MS)
    leader.run(sandbox("own", "a", 100))
    assert leader.placed() == {}
    leader.run(sandbox("theirs", "b", 100))
    assert "theirs" in leader.placed()


def turn_of_a() -> Leader:
    """Return a cluster in which the node n0 is kept for a large sandbox of the project `a`."""
    leader = almost_empty(4)
    leader.run(sandbox("large", "a", 1000, "n0"))
    leader.step()
    leader.step(MIN_WAIT_MS)
    return leader


def test_a_high_priority_does_not_open_room_that_is_kept_for_another_project():
    leader = turn_of_a()
    leader.run(sandbox("thief", "b", 100, "n0", priority=1000))
    assert leader.placed() == {}
    ends(leader, "service0")
    assert leader.placed(1000) == {"large": "n0"}


def test_a_preemption_does_not_open_room_that_is_kept_for_another_project():
    leader = almost_empty(4)
    leader.run(sandbox("pawn", "b", 10, "n0"), sandbox("large", "a", 1000, "n0"))
    leader.step()
    leader.step(MIN_WAIT_MS)
    leader.run(sandbox("thief", "b", 985, "n0", priority=1000), sandbox("own", "a", 100, "n0"))
    for _ in range(5):
        decision = leader.step(1000)
        assert decision.placements == ()
        assert decision.preemptions == ()


def test_a_more_important_sandbox_of_the_same_project_preempts_as_if_nothing_were_kept():
    leader = turn_of_a()
    leader.run(sandbox("important", "a", 995, "n0", priority=1))
    assert [each.victims for each in leader.step().preemptions] == [("service0",)]


def test_a_sandbox_that_was_kept_out_before_does_not_shorten_the_turn_of_another_project():
    leader = almost_empty(4)
    leader.run(sandbox("b-service", "b", 500, "n1"), sandbox("decoy", "b", 1000, "n0"))
    leader.step()
    leader.step(MIN_WAIT_MS)
    leader.run(sandbox("old", "b", 10, "n0"))
    for _ in range(100):
        assert leader.placed(1000) == {}
    leader.run(sandbox("large", "a", 1000, "n0"))
    assert seconds_until_placed(leader, "old") <= 22
    # Now the other project has a whole turn, however many sandboxes come.
    for second in range(118):
        leader.run(sandbox(f"more{second}", "b", 10, "n0"))
        assert leader.placed(1000) == {}
    for key in ("old", "service0"):
        ends(leader, key)
    assert leader.placed() == {"large": "n0"}


def test_a_sandbox_above_the_share_of_its_project_gets_room_from_a_project_that_has_all():
    leader = almost_empty(1)
    leader.run(*(sandbox(f"s{k}", "a", 99) for k in range(30)))
    assert len(leader.placed()) == 10
    leader.run(sandbox("large", "b", 690))
    leader.step()
    for number in range(6):
        ends(leader, f"s{number}")
        assert leader.placed(1000) == {}
    ends(leader, "s6")
    assert leader.placed(1000) == {"large": "n0"}


def test_private_networks_keep_at_most_the_share_of_their_project_from_others():
    leader = almost_empty(4)
    leader.run(*(member(f"m{k}", f"net{k}", f"n{k}") for k in range(4)))
    assert len(leader.placed()) == 4
    leader.run(*(sandbox(f"s{k}", "a", 900) for k in range(4)))
    assert sum(len(leader.placed(1000)) for _ in range(100)) == 2
    assert sum(len(leader.placed(1000)) for _ in range(60)) == 2, "and for a limited time"


def test_a_private_network_keeps_its_room_if_it_would_not_help_another_project():
    leader = almost_empty(1)
    leader.run(member("first", "net", "n0"))
    leader.step()
    leader.run(sandbox("too-large", "a", 1000), sandbox("own", "b", 100))
    for _ in range(20):
        assert leader.placed(10_000) == {}
    leader.run(member("second", "net", "n0"))
    assert leader.placed() == {"second": "n0"}


def test_a_private_network_cannot_keep_more_than_its_node_has():
    leader = almost_empty(1)
    leader.run(member("first", "net", "n0", 20), member("second", "net", "n0", 10**6))
    assert len(leader.placed()) == 2
    assert leader.scheduler.cluster.nodes["n0"].memory_free == 0
    leader.check()


@pytest.mark.parametrize("priority", [1, 2])
def test_a_preemption_does_not_open_kept_room_to_a_sandbox_that_is_not_more_important(priority):
    leader = almost_empty(2)
    leader.run(sandbox("peer", "a", 100, "n0", priority=2))
    leader.step()
    ends(leader, "service0")
    leader.run(sandbox("large", "a", 1000, "n0", priority=2))
    leader.step()
    leader.step(MIN_WAIT_MS)
    leader.run(sandbox("small", "a", 100, "n0", priority=priority))
    for _ in range(3):
        assert leader.placed(1000) == {}
    ends(leader, "peer")
    assert leader.placed(1000) == {"large": "n0"}
