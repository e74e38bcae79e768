"""Placement, the queue of pending sandboxes, and their explanations."""

from __future__ import annotations

from collections import Counter

import pytest

from prism_control.encoding.rows import sandbox_proto
from prism_control.scheduler import explanations
from prism_control.state import commands as c
from prism_control.state.model import ObservedState, SandboxState
from prism_control.state.nodes import IMAGE_LABEL, PULLS_IMAGES_LABEL, SNAPSHOTS_LABEL, RuntimeRow
from prism_control.state.projects import NO_QUOTA, CreateProject
from prism_control.state.specs import Egress, OnNodeLoss, ResourceAmounts
from tests.rigs.state_builders import MIB, create, register
from tests.unit.control.scheduler.harness import Leader


def test_many_nodes_are_filled_evenly_and_completely():
    leader = Leader()
    leader.run(
        *(register(f"n{k}", capacity=ResourceAmounts(10**5, 10**12, 10**12, 20)) for k in range(50))
    )
    leader.run(*(create(f"s{k}") for k in range(500)))
    counts = Counter(leader.placed().values())
    assert len(counts) == 50
    assert max(counts.values()) <= 12
    leader.run(*(create(f"t{k}") for k in range(505)))
    assert len(leader.placed()) == 500


def test_nodes_with_the_image_are_preferred_until_they_are_much_fuller():
    leader = Leader()
    pulls = (PULLS_IMAGES_LABEL, "")
    leader.run(
        *(register(f"n{k}", labels=(pulls,)) for k in range(1, 20)),
        register("n0", labels=((f"{IMAGE_LABEL}python:3.12", ""), pulls)),
    )
    leader.run(create("s0", image="docker.io/library/python:3.12"))
    assert leader.placed() == {"s0": "n0"}
    leader.run(*(create(f"s{k}", image="python:3.12") for k in range(1, 20)))
    counts = Counter(leader.placed().values())
    assert 2 <= counts["n0"] < 8
    assert len(counts) > 5
    leader.run(*(create(f"h{k}") for k in range(19)))
    assert len(set(leader.placed().values())) > 10
    leader.check()


def test_the_image_of_another_project_does_not_count():
    leader = Leader()
    owned = "evals.1//python:3.12"
    leader.run(CreateProject("r", "evals", NO_QUOTA, 1))
    for node, image in (("n1", "python:3.12"), ("n2", owned), ("n3", "evals.2//python:3.12")):
        leader.run(register(node, labels=((PULLS_IMAGES_LABEL, ""), (IMAGE_LABEL + image, ""))))
    leader.run(*(create(f"s{k}", image=owned, project="evals") for k in range(3)))
    assert set(leader.placed().values()) == {"n2"}


def test_node_that_cannot_pull_gets_only_sandboxes_with_its_images():
    leader = Leader()
    leader.run(register("n1"), register("n2", labels=((f"{IMAGE_LABEL}python:3.12", ""),)))
    leader.run(create("s1", image="python:3.12"), create("s2", image="node:22"))
    assert leader.placed() == {"s1": "n2"}
    leader.run(c.SetNodeImages("n1", "i1", ("node:22",)))
    assert leader.placed() == {"s2": "n1"}


def test_a_snapshot_goes_only_to_nodes_that_can_fetch_it():
    leader = Leader()
    pulls = (PULLS_IMAGES_LABEL, "")
    fetches = (SNAPSHOTS_LABEL, "")
    leader.run(
        register("n0", labels=((f"{IMAGE_LABEL}snapshot://ready", ""), pulls, fetches)),
        register("n1", labels=(pulls,)),  # its agent is not root
    )
    leader.run(*(create(f"s{k}", image="snapshot://ready") for k in range(20)))
    placed = leader.placed()
    assert set(placed.values()) == {"n0"}
    assert len(placed) < 20
    leader.run(register("n2", labels=(pulls, fetches)))
    assert set(leader.placed().values()) == {"n2"}


@pytest.mark.parametrize(
    ("count", "runtime", "elsewhere"), [(16, "fake", 0), (150, "fake", 67), (150, "vm", 0)]
)
def test_a_burst_from_a_snapshot_spreads_unless_it_needs_whole_disks(count, runtime, elsewhere):
    leader = Leader()
    labels = ((PULLS_IMAGES_LABEL, ""), (SNAPSHOTS_LABEL, ""))
    capacity = ResourceAmounts(10**7, 2**44, 2**44, 1000)
    runtimes = (RuntimeRow(runtime, True, capabilities=("privileged",) if runtime == "vm" else ()),)
    for node in ("n0", "n1"):
        leader.run(register(node, labels=labels, capacity=capacity, runtimes=runtimes))
    leader.scheduler.cluster.expect_image("n0", "snapshot://task")
    leader.run(*(create(f"s{k}", image="snapshot://task", runtime=runtime) for k in range(count)))
    assert sorted(leader.placed().values()) == ["n0"] * (count - elsewhere) + ["n1"] * elsewhere


def test_fork_is_placed_on_its_node_before_the_node_reports_the_snapshot():
    leader = Leader()
    labels = ((PULLS_IMAGES_LABEL, ""), (SNAPSHOTS_LABEL, ""))
    leader.run(*(register(f"n{k}", labels=labels) for k in range(5)))
    leader.scheduler.cluster.expect_image("n3", "snapshot://fork")
    leader.run(*(create(f"s{k}", image="snapshot://fork") for k in range(8)))
    assert set(leader.placed().values()) == {"n3"}


def test_the_leaders_node_and_nodes_with_a_high_load_are_second_choice():
    leader = Leader(leader_host="n1.example")
    leader.run(register("n1"), register("n2"))
    leader.run(create("s1"))
    assert leader.placed() == {"s1": "n2"}
    leader.scheduler.cluster.record_load("n2", 0.9)
    leader.run(create("s2"))
    assert leader.placed() == {"s2": "n1"}


def test_the_leaders_node_gets_a_part_of_eight_small_sandboxes():
    leader = Leader(leader_host="n1.example")
    leader.run(register("n1"), register("n2"))
    small = {"cpu_millicores": 10, "memory_bytes": 4 * MIB, "disk_bytes": 4 * MIB}
    leader.run(*(create(f"s{k}", **small) for k in range(8)))
    assert set(leader.placed().values()) == {"n1", "n2"}


def test_a_node_that_reports_a_shortage_gets_no_sandboxes_until_it_ends():
    leader = Leader()
    leader.run(register("n1"))
    leader.scheduler.cluster.record_load("n1", 0.1, "has 1.0 GiB of disk space left")
    leader.run(create("s1"))
    decision = leader.step()
    assert decision.placements == ()
    explanation = decision.explanations[0]
    assert explanation.refusals[0].reason == "has 1.0 GiB of disk space left"
    # Clients report this at once, but not that the sandboxes have reserved everything.
    assert explanation.message == "waiting for a node: 1 checked, 1 not accepting new sandboxes"
    leader.scheduler.cluster.record_load("n1", 0.1)
    assert [one.node_id for one in leader.step().placements] == ["n1"]


def test_missing_capacity_is_explained_until_capacity_is_freed():
    leader = Leader()
    leader.run(register(capacity=ResourceAmounts(600, 300 * MIB, 300 * MIB, 1)))
    leader.run(create("s1"), create("s2"))
    decision = leader.step()
    assert len(decision.placements) == 1
    row = leader.driver.sandbox("s2")
    assert row.message == "waiting for a node: 1 checked, 1 without enough free capacity"
    assert sandbox_proto(row).wait_reason == "CLUSTER_FULL"
    assert row.placement[0].reason == (
        "needs 500m of CPU, 100m free; 256 MiB of memory, 44 MiB free; "
        "256 MiB of disk, 44 MiB free; a slot, all 1 are in use"
    )
    assert leader.placed(100) == {}
    leader.report(ObservedState.READY, "s1")
    leader.report(ObservedState.DELETED, "s1")
    assert leader.placed() == {"s2": "n1"}
    leader.check()


@pytest.mark.parametrize(
    ("needs", "reason"),
    [
        ({"runtime": "gvisor"}, "runtime gvisor does not work: needs ptrace"),
        ({"runtime": "namespaces"}, "has no runtime namespaces, only fake"),
        ({"devices": (("a.b/c", 1),)}, "the runtime fake does not support devices"),
        ({"node_selector": (("gpu", "a100"),)}, "lacks the label gpu=a100"),
        ({"egress": Egress()}, "cannot provide a network"),
        ({"memory_bytes": 2048 * MIB}, "needs 2048 MiB of memory, has 1024 MiB"),
    ],
    ids=str,
)
def test_a_sandbox_that_fits_no_node_is_told_apart_from_one_that_waits(needs, reason):
    leader = Leader()
    capacity = ResourceAmounts(4000, 1024 * MIB, 10**12, 9)
    runtimes = (RuntimeRow("fake", True), RuntimeRow("gvisor", False, "needs ptrace"))
    leader.run(
        *(register(key, capacity=capacity, runtimes=runtimes) for key in ("full", "cordoned"))
    )
    leader.run(c.CordonNode("cordoned", True), create("s1", memory_bytes=1024 * MIB))
    leader.run(create("never", **needs), create("waits"))
    leader.step()
    never = leader.driver.sandbox("never")
    waits = leader.driver.sandbox("waits")
    assert never.wait_reason == "NO_SUITABLE_NODE"
    assert sandbox_proto(never).reason == "NO_SUITABLE_NODE"
    assert reason in never.placement[0].reason
    assert waits.state is SandboxState.PENDING
    assert sandbox_proto(waits).reason == ""


def test_all_sandboxes_of_a_shape_learn_at_once_that_a_suitable_node_has_joined():
    leader = Leader()
    leader.run(register())
    needs = {"node_selector": (("gpu", "a100"),)}
    leader.run(*(create(f"s{number}", **needs) for number in range(150)))
    leader.step()
    leader.run(register("gpu", labels=(("gpu", "a100"),)), create("late", **needs))
    assert len(leader.step(600).placements) == 8
    rows = [leader.driver.sandbox(f"s{number}") for number in range(150)]
    assert "NO_SUITABLE_NODE" not in {
        it.wait_reason for it in [*rows, leader.driver.sandbox("late")]
    }


def test_each_sandbox_is_explained_once_and_not_all_in_one_pass():
    leader = Leader()
    leader.run(*(create(f"s{k}", cpu_millicores=100 + k // 300) for k in range(500)))
    passes = [leader.step(3000).explanations for _ in range(9)]
    counts = [sum(len(one.sandbox_ids) for one in each) for each in passes]
    assert max(counts) == explanations.EXPLAINED_MAX
    assert sum(counts) == 500


def test_explanations_that_were_not_committed_are_repeated():
    leader = Leader()
    leader.run(create("s1"), create("s2"))
    command = leader.decide()
    explained = {key for one in command.explanations for key in one.sandbox_ids}
    assert explained == {"s1", "s2"}
    leader.scheduler.cancel_command(command)
    leader.step(1000)
    leader.step(1000)
    assert leader.driver.sandbox("s1").message.startswith("no node has registered yet")
    assert leader.driver.sandbox("s2").message.startswith("no node has registered yet")


def test_the_order_is_priority_then_arrival_among_those_that_fit():
    leader = Leader()
    leader.run(
        create("too large", priority=9, memory_bytes=10**13),
        create("low"),
        create("first", priority=5),
        create("other", priority=5, cpu_millicores=100),
        create("last", priority=5),
    )
    leader.run(register(capacity=ResourceAmounts(10**5, 10**12, 10**12, 3)))
    decision = leader.step()
    assert [one.sandbox_id for one in decision.placements] == ["first", "other", "last"]


def create_with_placement(leader: Leader, *creates: c.CreateSandbox) -> dict[str, str]:
    """Create sandboxes and place them in the same entry; return the nodes of the placed ones."""
    decision, unplaced = leader.scheduler.decide_creates(creates)
    (*_, result) = leader.run(*creates, decision)
    leader.scheduler.cancel_placements(result.refused)
    leader.scheduler.finish_creates(unplaced)
    leader.check()
    return {
        one.sandbox_id: one.node_id
        for one in decision.placements
        if one.sandbox_id not in result.refused
    }


def test_pending_sandboxes_have_priority_over_new_ones():
    leader = Leader()
    leader.run(register("n1", capacity=ResourceAmounts(1000, 10**9, 10**10, 10)))
    leader.run(create("first", cpu_millicores=100))
    assert create_with_placement(leader, create("s1", cpu_millicores=100)) == {}
    assert set(leader.placed()) == {"first", "s1"}
    # New sandboxes of a pending shape must wait, but sandboxes of other shapes are placed.
    leader.run(create("large", cpu_millicores=900))
    leader.step()
    assert leader.scheduler.pending_count == 1
    late = [create("late", cpu_millicores=900), create("small", cpu_millicores=100)]
    assert create_with_placement(leader, *late) == {"small": "n1"}
    for key in ("first", "s1"):
        leader.run(c.DeleteSandbox("", b"", key))
        leader.report(ObservedState.DELETED, key)
    # Capacity was freed, and the pending sandboxes have priority for it.
    assert create_with_placement(leader, create("s3", cpu_millicores=100)) == {}


def test_unplaced_creates_of_an_unapplied_entry_have_priority_over_later_ones():
    leader = Leader()
    leader.run(register("n1", capacity=ResourceAmounts(10_000, 10**10, 10**10, 1)))
    leader.run(create("first"))
    leader.step()
    before, unplaced = leader.scheduler.decide_creates([create("early", priority=5)])
    assert before.placements == ()
    assert unplaced == 1
    leader.run(c.DeleteSandbox("", b"", "first"))
    leader.report(ObservedState.DELETED, "first")
    after, waits = leader.scheduler.decide_creates([create("late")])
    # No search was made for this create, so later ones need not wait for it.
    assert after.placements == ()
    assert waits == 0
    leader.run(create("early", priority=5), before)
    leader.scheduler.finish_creates(unplaced)
    leader.run(create("late"), after)
    leader.scheduler.finish_creates(waits)
    assert leader.placed() == {"early": "n1"}
    leader.check()


def test_many_shapes_that_fit_nowhere_are_spread_over_several_passes() -> None:
    leader = Leader()
    leader.run(register(), *(create(f"s{n}", memory_bytes=4096 * MIB + n) for n in range(250)))
    leader.run(create("small"))
    assert leader.decide().placements == ()
    assert leader.scheduler.next_ms(leader.now_ms) == leader.now_ms
    assert [one.sandbox_id for one in leader.decide().placements] == ["small"]


def queued_behind_another() -> Leader:
    """Return a node with one slot, which "other" has. "s1" is QUEUED there."""
    leader = Leader()
    leader.run(register(capacity=ResourceAmounts(10**5, 10**12, 10**12, 1)))
    leader.run(create("s1", on_node_loss=OnNodeLoss.RESCHEDULE))
    leader.step()
    leader.run(create("other", priority=1))
    leader.step()
    leader.report(ObservedState.STOPPED, "s1")
    assert leader.placed() == {"other": "n1"}
    return leader


def test_a_sandbox_that_leaves_its_node_while_it_is_placed_there_starts_elsewhere():
    leader = queued_behind_another()
    leader.report(ObservedState.STOPPED, "other")
    decision = leader.decide()
    assert [each.sandbox_id for each in decision.placements] == ["s1"]
    *_, result = leader.run(register("n2"), c.LoseNode("n1", "i1", 5), decision)
    leader.scheduler.cancel_placements(result.refused)
    assert leader.placed() == {"s1": "n2"}
    leader.check()


def test_a_queued_sandbox_starts_on_a_node_whose_disk_is_overcommitted():
    leader = queued_behind_another()
    leader.report(ObservedState.STOPPED, "other")
    rows = leader.driver.machine.sandboxes_on("n1")
    has = tuple(c.Report(it.id, it.placed_epoch, ObservedState.STOPPED, epoch=1) for it in rows)
    leader.run(register(capacity=ResourceAmounts(10**5, 10**12, 300 * MIB, 1), reports=has))
    assert leader.driver.sandbox("s1").state is SandboxState.QUEUED
    assert leader.placed() == {"s1": "n1"}


def test_later_shapes_are_explained_although_the_first_ones_are_due_again():
    leader = Leader()
    leader.run(register())
    leader.run(*(create(f"s{k}", memory_bytes=10**15 + k) for k in range(48)))
    for _ in range(12):
        leader.step(500)
    reasons = {leader.driver.sandbox(f"s{k}").wait_reason for k in range(48)}
    assert reasons == {"NO_SUITABLE_NODE"}
