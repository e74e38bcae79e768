"""Batches, updates, cordons and drains through a follower, with two agents of the fake runtime."""

from collections.abc import Iterator
from typing import Any

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from tests.rigs.cluster import Cluster, fake_agent
from tests.rigs.control_node import ControlNode
from tests.rigs.waiting import ExpiredWaitError, wait_for

AGENTS = ("fake1", "fake2")
SMALL = pb.Limits(cpu_millicores=1, memory_bytes=16 << 20, disk_bytes=1 << 20)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlNode]:
    directory = tmp_path_factory.mktemp("with_agents")
    flags = ("--slots=5000", "--cpu=64", "--memory=256Gi", "--disk=256Gi")
    with (
        Cluster(directory, 2) as made,
        fake_agent(directory, AGENTS[0], made, *flags),
        fake_agent(directory, AGENTS[1], made, *flags),
    ):
        yield made.followers()[0]


def create(node: ControlNode, names: list[str], timeout_s: float = 60, **spec: Any) -> Any:
    """Create sandboxes in a batch, wait until they run, and return the results."""
    common = {"spec": pb.SandboxSpec(limits=SMALL, **spec), "wait_until": pb.WAIT_UNTIL_READY}
    requests = [{"name": name, **common} for name in names]
    return node.call("BatchCreateSandboxes", timeout_s=timeout_s, requests=requests).results


def test_batch_has_a_result_for_each_item(node: ControlNode) -> None:
    names = [f"batch-{i}" for i in range(300)]
    *made, malformed, taken = create(node, [*names, "NOT A NAME", "batch-7"])
    assert [one.sandbox.name for one in made] == names
    assert {(one.code, one.sandbox.state) for one in made} == {(0, pb.SANDBOX_STATE_READY)}
    assert malformed.code == 3
    assert malformed.reason == "INVALID_ARGUMENT"
    assert taken.code == 6
    assert taken.reason == "ALREADY_EXISTS"

    deletes = [{"sandbox": name, "force": True, "wait": True} for name in [*names, "nobody"]]
    *gone, missing = node.call("BatchDeleteSandboxes", requests=deletes).results
    assert {(one.code, one.sandbox.state) for one in gone} == {(0, pb.SANDBOX_STATE_DELETED)}
    assert missing.code == 5
    assert missing.reason == "NOT_FOUND"
    for wrong in ([], deletes[:1] * 1001):
        assert node.reason("BatchDeleteSandboxes", requests=wrong) == "INVALID_ARGUMENT"


def test_batch_says_why_its_sandboxes_do_not_start(node: ControlNode, slack: int) -> None:
    results = create(node, ["", ""], node_selector={"no": "where"})
    assert [one.reason for one in results] == ["NO_SUITABLE_NODE"] * 2
    assert "lacks the label no=where" in results[0].message
    assert node.reason("CordonNode", node="nobody") == "NOT_FOUND"
    try:
        node.call("CordonNode", node="fake2")
        assert {one.sandbox.node_name for one in create(node, ["", "", ""])} == {"fake1"}
        node.call("CordonNode", node="fake1")
        # The answer comes before the deadline.
        results = create(node, ["", ""], timeout_s=slack)
        assert [one.reason for one in results] == ["DEADLINE_EXCEEDED"] * 2
        if "PENDING" not in results[0].message:  # the creates were not even committed in time
            raise ExpiredWaitError(results[0].message)
    finally:
        for name in AGENTS:
            node.call("UncordonNode", node=name)


def test_updates_are_checked_against_the_node_and_reach_its_agent(node: ControlNode) -> None:
    (made,) = create(node, ["web"], labels={"a": "1"})
    key = made.sandbox.id

    def get() -> pb.Sandbox:
        return node.call("GetSandbox", sandbox=key, with_usage=True)

    for limits, reason in (
        ({"disk_bytes": 257 << 30}, "NO_CAPACITY"),
        ({"cpu_millicores": -1}, "INVALID_ARGUMENT"),
        ({"cpu_millicores": 300, "disk_bytes": 4 << 20}, ""),
        ({"disk_bytes": 2 << 20}, "INVALID_ARGUMENT"),  # a disk cannot become smaller
    ):
        assert node.reason("UpdateSandbox", sandbox="web", limits=limits) == reason
    wait_for("the new limits", lambda: get().usage.limits.cpu_millicores == 300)
    # The fake runtime has no cgroups, so the usage is unknown but the limits are known.
    assert not get().usage.HasField("memory_bytes")
    measured = node.call("MeasureSandboxes", node=made.sandbox.node_name, sandbox_ids=[key])
    assert [usage.limits.cpu_millicores for usage in measured.usages] == [300]
    assert node.reason("MeasureSandboxes", node="no-node") == "NOT_FOUND"

    row = node.call("UpdateSandbox", sandbox=key, labels={"a": "", "b": "2"}, ttl={"seconds": 1})
    assert dict(row.spec.labels) == {"b": "2"}
    wait_for("the sandbox to expire", lambda: get().state == pb.SANDBOX_STATE_DELETED)
    assert get().reason == "TTL_EXPIRED"
    assert node.reason("StatFile", sandbox=key, path="/") == "SANDBOX_GONE"


def test_drain_stops_the_sandboxes_of_a_node(node: ControlNode) -> None:
    moving = [f"moves-{i}" for i in range(10)]
    create(node, moving, on_node_loss=pb.ON_NODE_LOSS_RESCHEDULE)
    create(node, [""] * 10, on_node_loss=pb.ON_NODE_LOSS_LOST)
    watch = node.call("WatchNodes")
    assert {next(watch).node.name for _ in AGENTS} == set(AGENTS)
    drained = node.call("DrainNode", node="fake1", deadline={"seconds": 1})
    seen = next(each.node for each in watch if each.node.cordoned)
    assert seen.id == drained.id
    assert seen.drain_time == drained.drain_time
    watch.cancel()
    wait_for("the node to be empty", lambda: node.call("GetNode", node="fake1").sandboxes == 0)

    def states() -> set[int]:
        return {row.state for row in node.list_all() if row.name in moving}

    # These agents cannot move disks, so the sandboxes wait with their files.
    assert "does not run as root" in node.call("GetNode", node="fake1").staying[0]
    assert pb.SANDBOX_STATE_QUEUED in states()
    drained = node.call("UncordonNode", node="fake1")
    wait_for("the sandboxes to start again", lambda: states() == {pb.SANDBOX_STATE_READY})
    assert not drained.cordoned
    assert not drained.HasField("drain_time")
