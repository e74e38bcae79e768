"""Placement, the queue of pending sandboxes, and their explanations."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from prism_control.encoding.rows import sandbox_proto
from prism_control.scheduler import explanations
from prism_control.scheduler.core import Scheduler
from prism_control.scheduler.placement import Strategy
from prism_control.state import commands as c
from prism_control.state.model import (
    IMAGE_LABEL,
    PULLS_IMAGES_LABEL,
    SNAPSHOTS_LABEL,
    Egress,
    ObservedState,
    ResourceAmounts,
    RuntimeRow,
    SandboxState,
    has_no_suitable_node,
)
from prism_control.state.projects import NO_QUOTA, CreateProject
from tests.unit.control.state.builders import MIB, Driver, create, register


class Leader:
    def __init__(self, **options) -> None:
        self.driver = Driver()
        self.options = options
        self.now_ms = 0
        self.take_over()

    def take_over(self) -> None:
        uniform = random.Random(1).random
        self.scheduler = Scheduler.from_machine(
            self.driver.machine, uniform, now_ms=self.now_ms, **self.options
        )

    def run(self, *commands: c.Command):
        results = self.driver.run(*commands)
        self.scheduler.observe(self.driver.events)
        return results

    def decide(self, after_ms: int = 0, limit: int = 1000) -> c.AssignSandboxes:
        self.now_ms += after_ms
        return self.scheduler.decide(self.now_ms, limit) or c.AssignSandboxes()

    def step(self, after_ms: int = 0) -> c.AssignSandboxes:
        """Decide, commit the decision and observe its events."""
        decision = self.decide(after_ms)
        if decision != c.AssignSandboxes():
            (result,) = self.run(decision)
            assert result.refused == ()
        return decision

    def placed(self, after_ms: int = 0) -> dict[str, str]:
        return {one.sandbox_id: one.node_id for one in self.step(after_ms).placements}

    def report(self, state: ObservedState, key: str) -> None:
        self.driver.report(state, key)
        self.scheduler.observe(self.driver.events)

    def check(self) -> None:
        """Check that the view is equal to a new one that is created from the machine."""
        fresh = Scheduler.from_machine(self.driver.machine, random.Random(1).random)
        current = self.scheduler
        assert {key: free(view) for key, view in current._nodes.items()} == {
            key: free(view) for key, view in fresh._nodes.items()
        }
        assert current.pending_count == fresh.pending_count


def free(view):
    devices = {kind: count for kind, count in view.devices_free.items() if count}
    amounts = view.cpu_free, view.memory_free, view.disk_free, view.slots_free, devices
    return *amounts, view.is_schedulable


def test_spread_is_even_over_many_nodes():
    leader = Leader()
    leader.run(
        *(
            register(f"n{k}", capacity=ResourceAmounts(10**5, 10**12, 10**12, 100))
            for k in range(50)
        )
    )
    leader.run(*(create(f"s{k}") for k in range(500)))
    counts = Counter(leader.placed().values())
    assert len(counts) == 50
    assert max(counts.values()) <= 12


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
    leader, owned = Leader(), "evals.1//python:3.12"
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


def test_state_says_which_sandboxes_wait_for_their_image():
    leader = Leader()
    labels = ((f"{IMAGE_LABEL}python:3.12", ""), (PULLS_IMAGES_LABEL, ""))
    leader.run(register("n1", labels=labels))
    leader.run(create("s1", image="python:3.12"), create("s2", image="node:22"), create("s3"))
    leader.step()
    reasons = {key: leader.driver.machine.sandbox_by_id(key).reason for key in ("s1", "s2", "s3")}
    assert reasons == {"s1": "", "s2": "PULLING_IMAGE", "s3": ""}


def test_snapshot_is_used_where_it_is_as_long_as_there_is_room():
    leader = Leader()
    pulls, fetches = (PULLS_IMAGES_LABEL, ""), (SNAPSHOTS_LABEL, "")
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


def test_fork_is_placed_on_its_node_before_the_node_reports_the_snapshot():
    leader = Leader()
    labels = ((PULLS_IMAGES_LABEL, ""), (SNAPSHOTS_LABEL, ""))
    leader.run(*(register(f"n{k}", labels=labels) for k in range(5)))
    leader.scheduler.expect_image("n3", "snapshot://fork")
    leader.run(*(create(f"s{k}", image="snapshot://fork") for k in range(8)))
    assert set(leader.placed().values()) == {"n3"}


def test_pack_fills_one_node_before_the_next():
    leader = Leader(strategy=Strategy.PACK)
    leader.run(*(register(f"n{k}") for k in range(4)))
    leader.run(*(create(f"s{k}") for k in range(10)))
    assert sorted(Counter(leader.placed().values()).values()) == [2, 8]


def test_the_leaders_node_and_nodes_with_a_high_load_are_second_choice():
    leader = Leader(leader_host="n1.example")
    leader.run(register("n1"), register("n2"))
    leader.run(create("s1"))
    assert leader.placed() == {"s1": "n2"}
    leader.scheduler.record_load("n2", 0.9)
    leader.run(create("s2"))
    assert leader.placed() == {"s2": "n1"}


def test_a_node_that_reports_a_shortage_gets_no_sandboxes_until_it_ends():
    leader = Leader()
    leader.run(register("n1"))
    leader.scheduler.record_load("n1", 0.1, "has 1.0 GiB of disk space left")
    leader.run(create("s1"))
    decision = leader.step()
    assert decision.placements == ()
    explanation = decision.explanations[0]
    assert explanation.refusals[0].reason == "has 1.0 GiB of disk space left"
    # Clients report this at once, but not that the sandboxes have reserved everything.
    assert explanation.message == "waiting for a node: 1 checked, 1 not accepting new sandboxes"
    leader.scheduler.record_load("n1", 0.1)
    assert [one.node_id for one in leader.step().placements] == ["n1"]


def test_missing_capacity_is_explained_until_capacity_is_freed():
    leader = Leader()
    leader.run(register(capacity=ResourceAmounts(600, 300 * MIB, 300 * MIB, 1)))
    leader.run(create("s1"), create("s2"))
    decision = leader.step()
    assert len(decision.placements) == 1
    row = leader.driver.sandbox("s2")
    assert row.message == "waiting for a node: 1 checked, 1 without enough free capacity"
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
        ({"runtime": "namespaces"}, "has no runtime namespaces"),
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
    never, waits = leader.driver.sandbox("never"), leader.driver.sandbox("waits")
    assert has_no_suitable_node(never)
    assert sandbox_proto(never).reason == "NO_SUITABLE_NODE"
    assert reason in never.placement[0].reason
    assert waits.state is SandboxState.PENDING
    assert sandbox_proto(waits).reason == ""


def test_a_closed_node_says_why_unless_it_could_not_run_the_sandbox_anyway():
    leader = Leader()
    leader.run(*(register(f"n{k}", labels=(("gpu", "a100"),)) for k in range(3)), register("n3"))
    leader.run(c.CordonNode("n0", True), c.SuspectNode("n1", "i1", 5), c.LoseNode("n2", "i1", 5))
    leader.run(c.CordonNode("n3", True), register("n4", runtimes=()))
    leader.run(create("s1", node_selector=(("gpu", "a100"),)))
    assert leader.placed() == {}
    assert [each.reason for each in leader.driver.sandbox().placement] == [
        "is cordoned",
        "is SUSPECT",
        "is LOST",
        "lacks the label gpu=a100",
        "has no working runtime",
    ]


def test_all_sandboxes_of_a_shape_learn_at_once_that_a_suitable_node_has_joined():
    leader = Leader()
    leader.run(register())
    needs = {"node_selector": (("gpu", "a100"),)}
    leader.run(*(create(f"s{number}", **needs) for number in range(150)))
    leader.step()
    leader.run(register("gpu", labels=(("gpu", "a100"),)), create("late", **needs))
    assert len(leader.step(600).placements) == 8
    rows = [leader.driver.sandbox(f"s{number}") for number in range(150)]
    assert not any(map(has_no_suitable_node, [*rows, leader.driver.sandbox("late")]))


def test_explanations_are_repeated_only_after_a_change_and_not_often():
    leader = Leader()
    leader.run(register(capacity=ResourceAmounts(4000, 400 * MIB, 10**12, 9)))
    leader.run(create("s0", memory_bytes=1 * MIB), create("big", memory_bytes=400 * MIB))
    assert len(leader.step().explanations) == 1
    assert leader.step(6000).explanations == ()
    leader.run(create("s1", memory_bytes=100 * MIB))
    assert leader.step(100).explanations == ()
    assert leader.step(6000).explanations[0].refusals[0].reason.endswith("299 MiB free")
    leader.run(create("big2", memory_bytes=400 * MIB))
    assert leader.step(600).explanations[0].sandbox_ids == ("big2",)


def test_the_number_of_explanations_per_pass_is_limited(monkeypatch):
    monkeypatch.setattr(explanations, "EXPLAINED_MAX", 10)
    leader = Leader()
    for begin in range(0, 30, 10):
        leader.run(*(create(f"s{k}") for k in range(begin, begin + 10)))
    leader.run(*(create(f"t{k}", priority=k, cpu_millicores=100 + k) for k in range(6)))
    explained: Counter[str] = Counter()
    for _ in range(40):
        decision = leader.step(500)
        ids = [key for one in decision.explanations for key in one.sandbox_ids]
        assert len(ids) <= 10
        explained.update(ids)
    assert set(explained) == {f"s{k}" for k in range(30)} | {f"t{k}" for k in range(6)}
    assert set(explained.values()) == {1}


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
    assert (before.placements, unplaced) == ((), 1)
    leader.run(c.DeleteSandbox("", b"", "first"))
    leader.report(ObservedState.DELETED, "first")
    after, waits = leader.scheduler.decide_creates([create("late")])
    # No search was made for this create, so later ones need not wait for it.
    assert (after.placements, waits) == ((), 0)
    leader.run(create("early", priority=5), before)
    leader.scheduler.finish_creates(unplaced)
    leader.run(create("late"), after)
    leader.scheduler.finish_creates(waits)
    assert leader.placed() == {"early": "n1"}
    leader.check()


def test_an_id_is_reserved_only_once():
    leader = Leader()
    leader.run(register("n1"))
    assert create_with_placement(leader, create("s1"), create("s1", name="again")) == {"s1": "n1"}


def test_the_highest_priority_is_placed_first_if_capacity_is_short():
    leader = Leader()
    leader.run(register("n1", capacity=ResourceAmounts(10_000, 10**10, 10**10, 2)))
    creates = [create(f"s{priority}", priority=priority) for priority in (0, 2, 1)]
    assert set(create_with_placement(leader, *creates)) == {"s2", "s1"}
    assert leader.scheduler.pending_count == 1


def test_a_removed_node_gets_no_sandboxes():
    leader = Leader()
    leader.run(register("n1"), create("s1"))
    leader.decide()
    leader.run(c.LoseNode("n1", "i1", 5))
    leader.run(register("n2", name="name-n1"))
    leader.scheduler.cancel_placements(("s1",))
    assert leader.placed() == {"s1": "n2"}


def test_all_slots_of_many_nodes_are_used():
    for strategy in Strategy:
        leader = Leader(strategy=strategy)
        capacity = ResourceAmounts(10**5, 10**12, 10**12, 3)
        leader.run(*(register(f"n{k}", capacity=capacity) for k in range(40)))
        leader.run(*(create(f"s{k}") for k in range(125)))
        assert len(leader.placed()) == 120
        assert leader.scheduler.pending_count == 5


def test_changed_limits_change_the_free_capacity() -> None:
    leader = Leader()
    leader.run(register(capacity=ResourceAmounts(1000, 2048 * MIB, 4096 * MIB, 8)))
    leader.run(create("s1"), create("s2", cpu_millicores=600))
    assert leader.placed() == {"s1": "n1"}
    leader.run(c.UpdateSandbox("", b"", "s1", cpu_millicores=400))
    leader.check()
    assert leader.placed() == {"s2": "n1"}
    leader.run(create("s3", cpu_millicores=1))
    leader.check()
    assert leader.placed() == {}


def test_many_shapes_that_fit_nowhere_are_spread_over_several_passes() -> None:
    leader = Leader()
    leader.run(register(), *(create(f"s{n}", memory_bytes=4096 * MIB + n) for n in range(250)))
    leader.run(create("small"))
    assert leader.decide().placements == ()
    assert leader.scheduler.next_ms(leader.now_ms) == leader.now_ms
    assert [one.sandbox_id for one in leader.decide().placements] == ["small"]


def test_sandboxes_that_wait_are_found_among_many_deleted_ones():
    leader = Leader()
    leader.run(*(create(f"s{k}") for k in range(200)))
    assert leader.scheduler.next_ms(0) == 0
    leader.step()
    leader.run(*(c.DeleteSandbox("", b"", f"s{k}") for k in range(200) if k != 100), register())
    assert leader.scheduler.next_ms(0) == 0
    assert leader.placed() == {"s100": "n1"}
    assert leader.scheduler.next_ms(0) is None
