"""Placement of sandboxes with volumes."""

from __future__ import annotations

from prism_control.state import commands as c
from prism_control.state.nodes import NETWORK_VOLUMES_LABEL, NODE_LABEL
from prism_control.state.specs import VolumeMount
from prism_control.state.volumes import CreateVolume
from tests.rigs.state_builders import WITH_VOLUMES, create, register
from tests.unit.control.scheduler.harness import Leader


def create_with(key: str, *volumes: str, **changes) -> c.CreateSandbox:
    mounts = tuple(VolumeMount(name, f"/{name}", size_bytes=1 << 20) for name in volumes)
    return create(key, volumes=mounts, **changes)


def leader_with_nodes(count: int = 4) -> Leader:
    leader = Leader()
    leader.run(*(register(f"n{number}", runtimes=WITH_VOLUMES) for number in range(count)))
    return leader


def message(leader: Leader, key: str) -> str:
    leader.step(after_ms=10_000)
    row = leader.driver.sandbox(key)
    return " ".join([row.message, *(each.reason for each in row.placement)])


def test_sandboxes_that_share_a_new_volume_get_the_same_node():
    leader = leader_with_nodes()
    leader.run(*(create_with(f"s{number}", "data") for number in range(6)))
    assert len(set(leader.placed().values())) == 1
    leader.run(create_with("s7", "data", "other"))
    assert leader.placed()["s7"] == leader.driver.sandbox("s0").node_id
    leader.take_over()
    leader.run(create_with("s8", "other"))
    assert leader.placed()["s8"] == leader.driver.sandbox("s0").node_id
    leader.check()


def test_a_cancelled_placement_frees_the_volume():
    leader = leader_with_nodes(2)
    leader.run(create_with("s1", "data"))
    (placement,) = leader.decide().placements
    leader.scheduler.cancel_placements(["s1"])
    leader.run(c.CordonNode(placement.node_id, True))
    assert leader.placed() == {"s1": "n1" if placement.node_id == "n0" else "n0"}


def test_a_sandbox_waits_for_the_node_of_its_volume():
    leader = leader_with_nodes(2)
    leader.run(create_with("s1", "data"))
    node = leader.placed()["s1"]
    leader.run(c.CordonNode(node, True), create_with("s2", "data"))
    expected = f"waiting for node name-{node}, which has the files of volume data: it is cordoned"
    assert expected in message(leader, "s2")
    leader.run(c.CordonNode(node, False))
    assert leader.placed() == {"s2": node}
    leader.run(create_with("s3", "data", memory_bytes=1 << 40))
    assert message(leader, "s3").startswith(
        f"no node can run it, not even node name-{node}, which has the files of volume data: "
        "it needs 1048576 MiB of memory"
    )
    leader.run(c.LoseNode(node, "i1", 0), create_with("s4", "data"))
    assert "volume data: it is LOST" in message(leader, "s4")


def test_network_volumes_are_used_where_their_directory_is_and_wait_for_its_last_sandbox():
    leader = Leader()
    with_directory = ((NETWORK_VOLUMES_LABEL, "dir-1"),)
    leader.run(
        register("n0", runtimes=WITH_VOLUMES),
        *(register(key, labels=with_directory, runtimes=WITH_VOLUMES) for key in ("n1", "n2")),
        CreateVolume("data", "vol-1", 1 << 30, "dir-1"),
    )
    creates = [create_with(f"s{number}", "data") for number in range(2)]
    decision, unplaced = leader.scheduler.decide_creates(creates)
    leader.run(*creates, decision)
    leader.scheduler.finish_creates(unplaced)
    node = leader.driver.sandbox("s0").node_id
    assert leader.driver.sandbox("s1").node_id == node != "n0"
    leader.run(c.CordonNode(node, True), create_with("s2", "data"))
    assert "which has the files of volume data: it is cordoned" in message(leader, "s2")
    leader.run(c.LoseNode(node, "i1", 0))
    other = {"n1": "n2", "n2": "n1"}[node]
    assert leader.placed() == dict.fromkeys(("s0", "s1", "s2"), other)
    leader.check()


def test_sandboxes_with_the_same_new_volume_take_places_on_one_node():
    leader = leader_with_nodes(2)
    for number in range(4):  # the two least important ones are on different nodes
        node = ((NODE_LABEL, f"n{number % 2}"),)
        leader.run(create(f"old{number}", cpu_millicores=2000, priority=number, node_selector=node))
    assert len(leader.placed()) == 4
    leader.run(*(create_with(key, "data", cpu_millicores=2000, priority=9) for key in "ab"))
    assert [each.node_id for each in leader.step().preemptions] == ["n0", "n0"]
