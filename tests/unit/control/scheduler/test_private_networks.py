"""Sandboxes of a private network are placed on one node, which has room for all."""

from __future__ import annotations

from msgspec.structs import replace

from prism_control.state import commands as c
from prism_control.state.model import SandboxState
from prism_control.state.moves import BeginMove, FinishMove, MoveRow
from prism_control.state.nodes import PRIVATE_NETWORKS_LABEL
from prism_control.state.projects import NO_QUOTA, CreateProject
from prism_control.state.specs import PrivateNetwork, ResourceAmounts
from tests.rigs.state_builders import MIB, create, register
from tests.unit.control.scheduler.harness import Leader, seconds_until_placed

LABELS = ((PRIVATE_NETWORKS_LABEL, ""),)


def member(key: str, network: str = "shop", sandboxes: int = 0) -> c.CreateSandbox:
    needed = ResourceAmounts(100 * sandboxes, 64 * MIB * sandboxes, 0, sandboxes)
    return create(
        key,
        private=PrivateNetwork(network, (key,), needed),
        cpu_millicores=100,
        memory_bytes=64 * MIB,
        disk_bytes=MIB,
    )


def nodes(count: int, slots: int = 4) -> list[c.RegisterNode]:
    capacity = ResourceAmounts(10_000, 10**12, 10**12, slots)
    return [register(f"n{k}", labels=LABELS, capacity=capacity) for k in range(count)]


def test_room_is_kept_for_sandboxes_that_do_not_exist_yet():
    leader = Leader()
    leader.run(*nodes(2, slots=3))
    # The first sandboxes of three networks, of which two fit: the third one waits.
    leader.run(*(member(f"{net}1", net, sandboxes=3) for net in "abc"))
    first = leader.placed()
    assert set(first) == {"a1", "b1"}
    leader.run(create("simple"))
    assert leader.placed() == {}
    leader.take_over()
    leader.run(*(member(f"{net}{k}", net, sandboxes=3) for net in "ab" for k in (2, 3)))
    rest = leader.placed()
    assert {rest[f"a{k}"] for k in (2, 3)} == {first["a1"]}
    assert {rest[f"b{k}"] for k in (2, 3)} == {first["b1"]}
    leader.check()


def test_sandbox_that_waits_for_the_node_of_its_network_says_so():
    leader = Leader()
    leader.run(*nodes(2, slots=1))
    leader.run(member("web"), member("db"))
    (placed,) = leader.placed()
    waiting = leader.driver.machine.sandbox({"web": "db", "db": "web"}[placed])
    assert waiting.state is SandboxState.PENDING
    node = leader.driver.machine.sandbox(placed).node_name
    assert waiting.message == f"waiting for node {node}, on which the private network shop is"
    assert "needs a slot" in waiting.placement[0].reason


def test_state_machine_refuses_another_node_while_a_sandbox_exists():
    leader = Leader()
    leader.run(*nodes(2), member("web"), member("db"))
    run = leader.driver.run
    assert run(c.AssignSandboxes((c.Placement("web", 1, "n0"),)))[0].refused == ()
    assert run(c.AssignSandboxes((c.Placement("db", 1, "n1"),)))[0].refused == ("db",)
    run(c.DeleteSandbox("", b"f", "web"))
    leader.driver.report(c.ObservedState.DELETED, "web")
    assert run(c.AssignSandboxes((c.Placement("db", 1, "n1"),)))[0].refused == ()


def test_a_network_follows_its_sandboxes_to_another_node():
    leader = Leader()
    leader.run(*nodes(1), member("db"), member("web"))
    for key in leader.placed():
        leader.report(c.ObservedState.STOPPED, key)
    move = MoveRow("m", "n0", "n1", ("db", "web"))
    leader.run(nodes(2)[1], BeginMove(move), FinishMove(move.id), member("cache"))
    assert leader.placed() == {"cache": "n1"}
    leader.check()


def test_a_network_gets_the_slots_that_another_project_has_kept_for_too_long():
    leader = Leader()
    leader.run(*nodes(1), CreateProject("other", "other", NO_QUOTA, 1))
    leader.run(replace(member("a1", "other/a", sandboxes=3), project="other"))
    assert set(leader.placed()) == {"a1"}
    leader.run(member("b1", "b", sandboxes=2))
    assert seconds_until_placed(leader, "b1") < 180


def test_a_member_gets_the_room_of_its_own_network_together_with_that_of_another_project():
    def sized(key: str, network: str, cpu: int, total: int, project: str = "") -> c.CreateSandbox:
        private = PrivateNetwork(network, (key,), ResourceAmounts(total))
        return create(key, private=private, cpu_millicores=cpu, project=project)

    leader = Leader()
    leader.run(*nodes(1), CreateProject("other", "other", NO_QUOTA, 1))
    leader.run(sized("a1", "other/a", 1000, 5000, "other"), sized("b1", "b", 1000, 5000))
    assert set(leader.placed()) == {"a1", "b1"}
    leader.run(sized("b2", "b", 6000, 5000))
    assert seconds_until_placed(leader, "b2") < 180
