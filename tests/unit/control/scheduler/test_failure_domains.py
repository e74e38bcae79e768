"""Replicas of logs and objects go to different machines and zones."""

from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from prism_contract.names import MACHINE_LABEL, ZONE_LABEL
from prism_control.batching.clock import ClusterClock
from prism_control.calls.leader_memory import LeaderMemory
from prism_control.data.histories.log_keeper import LogKeeper
from prism_control.node import findings
from prism_control.scheduler.logs import LogPlanner, Progress
from prism_control.scheduler.replicas import ReplicaPlanner
from prism_control.state import commands as c
from prism_control.state import failure_domains
from prism_control.state.failure_domains import Domain
from prism_control.state.logs import STORE, ChangeLog, LogRow
from prism_control.state.nodes import OBJECT_STORE_LABEL, NodeRow
from prism_control.state.objects import SavedRow
from tests.rigs.state_builders import Driver, register
from tests.unit.control.scheduler.harness import LABELS
from tests.unit.control.state.histories import delete, first_log, start

SAVED = "snapshot://saved"


class Nodes(Driver):
    """n1 is on machine 1 of zone a. The node b2x is on machine 2 of zone b; u means no zone."""

    def __init__(self, *names: str, first: str = "a1") -> None:
        super().__init__()
        self.planner = ReplicaPlanner()
        self.add("n1", first)
        for name in names:
            self.add(name)

    def add(self, name: str, place: str = "") -> None:
        place = (place or name).rstrip("xyz")
        zone = () if place[0] == "u" else ((ZONE_LABEL, place[0]),)
        self.run(register(name, name=name, labels=(*LABELS, (MACHINE_LABEL, place), *zone)))

    def settle_log(self, *failing: str, copies: int = 2) -> LogRow:
        for _ in range(10):
            log = first_log(self)
            new = LogPlanner(self.machine, copies).plan(log, Progress(log.places), failing, 0)
            if new == log:
                return log
            self.run(ChangeLog.to(new))
        raise AssertionError("the replicas keep moving")

    def settle_objects(self) -> list[str]:
        """Make all copies, and return their nodes."""
        nodes = []
        while tasks := self.planner.plan(self.machine, 0, ()):
            for task in tasks:
                self.planner.finish(task, 0, succeeded=True)
                self.hold(task.node_id, task.row.reference)
                nodes.append(task.node_id)
        return nodes

    def report_domains(self, *short_of_space: str, **voters: Domain) -> list[str]:
        found = findings.failure_domains(self.machine, voters, short_of_space)
        return [f"PROBLEM: {it.text}" if it.runbook else it.text for it in found]


@pytest.mark.parametrize(
    ("first", "others", "expected"),
    [
        ("u1", "u1x u1y u1z u2", "u2"),
        ("a1", "a1x a2 a3 a4 u1 b1", "b1"),
        ("a1", "a1x a1y a1z a2", "a2"),
        ("a1", "a1x", "a1x"),
    ],
)
def test_logs_and_objects_go_to_the_farthest_node(first: str, others: str, expected: str) -> None:
    nodes = Nodes(*others.split(), first=first)
    start(nodes, "sb-1")
    assert first_log(nodes).holders == ("n1", expected)
    assert nodes.settle_log().holders == ("n1", expected)
    nodes.save(SAVED, "n1", copies=2)
    assert nodes.settle_objects() == [expected]


def test_three_replicas_use_three_zones() -> None:
    nodes = Nodes("a2", "b1", "b2", "b3", "b4", "c1")
    start(nodes, "sb-1")
    nodes.save(SAVED, "n1", copies=3)
    assert sorted(it[0] for it in nodes.settle_log(copies=3).holders) == ["b", "c", "n"]
    assert sorted(it[0] for it in nodes.settle_objects()) == ["b", "c"]


def test_replicas_follow_when_a_farther_node_appears() -> None:
    nodes = Nodes("a1x")
    start(nodes, "sb-1")
    nodes.save(SAVED, "n1", "a1x", copies=2)
    nodes.save("snapshot://single", "n1", copies=1)
    for name, has_moved in ("a1y", False), ("a2", True), ("u1", False), ("b1", True), ("c1", False):
        nodes.add(name)
        assert (nodes.settle_log().holders == ("n1", name)) == has_moved
        assert nodes.settle_objects() == ([name] if has_moved else [])
    assert nodes.planner.wanting_count == 0


def test_a_store_that_catches_up_counts_as_another_zone() -> None:
    nodes = Nodes("b1")
    nodes.run(register("n1", name="n1", labels=((OBJECT_STORE_LABEL, "s"),)))
    start(nodes, "sb-1")
    log = replace(first_log(nodes), behind=(STORE + "s",))
    assert log.holders == ("n1", STORE + "s")
    assert LogPlanner(nodes.machine).next_place(log) == ""


def test_an_unreachable_zone_is_not_tried_node_by_node() -> None:
    nodes = Nodes("a2", *(f"b{it}" for it in range(20)))
    start(nodes, "sb-1")
    log = first_log(nodes)
    assert LogPlanner(nodes.machine).next_place(log, log.holders[1:]) == "a2"
    nodes.save(SAVED, "n1", copies=2)
    (task,) = nodes.planner.plan(nodes.machine, 0, ())
    nodes.planner.finish(task, 0, succeeded=False)
    assert nodes.settle_objects()[0] == "a2"


async def test_a_finished_log_is_planned_again_when_a_zone_appears(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(LogPlanner, "is_check_due", lambda *_: False)
    nodes = Nodes("a2")
    start(nodes, "sb-1")
    delete(nodes, "sb-1")
    planner = LogPlanner(nodes.machine)
    nodes.run(ChangeLog.to(planner.plan(first_log(nodes), Progress((), 9), (), 0)))
    api = Mock(machine=lambda: nodes.machine, memory=LeaderMemory(), copies_wanted=2)
    api.submit_all = AsyncMock(side_effect=lambda it: nodes.run(*(each for each, _ in it)))
    api.clock = ClusterClock()
    keeper = LogKeeper(api, tuple, Mock())
    plan = vars(LogKeeper)["_plan"]
    await plan(keeper)
    assert first_log(nodes).is_complete
    nodes.add("b1")
    await plan(keeper)
    assert first_log(nodes).joining == ("b1",)


def test_a_new_zone_does_not_delay_an_object_with_one_replica() -> None:
    nodes = Nodes("a2", *(f"b{it}" for it in range(4)))
    for number in range(100):
        nodes.save(f"snapshot://old-{number}", "n1", "a2", copies=2)
    tasks = nodes.planner.plan(nodes.machine, 0, ())
    assert nodes.planner.wanting_count < 10
    for task in tasks:
        nodes.planner.finish(task, 0, succeeded=True)
        nodes.hold(task.node_id, task.row.reference)
    assert len(tasks) + sum(len(nodes.settle_objects()) for _ in range(100)) == 100


@pytest.mark.parametrize("step_s", [1, 600])
def test_objects_whose_copies_fail_do_not_keep_others_from_a_new_zone(step_s: int) -> None:
    nodes = Nodes("a2", "b1")
    planner = nodes.planner
    rows = [nodes.save(f"snapshot://old-{it}", "n1", "a2", copies=2) for it in range(40)]
    healthy = rows[17:-17]
    copied: set[SavedRow] = set()
    failed: set[SavedRow] = set()

    def run(steps: range, possible: list[SavedRow]) -> None:
        for now_ms in (1000 * step_s * each for each in steps):
            for task in planner.plan(nodes.machine, now_ms, ()):
                planner.finish(task, now_ms, succeeded=task.row in possible)
                (copied if task.row in possible else failed).add(task.row)
                if task.row in possible:
                    nodes.hold(task.node_id, task.row.reference)

    run(range(120), healthy)
    assert planner.wanting_count == len(rows) - len(healthy)
    assert copied == set(healthy)
    assert planner.wanting_since_ms(10**9) == 0
    assert not any(planner.expects_farther_replica(nodes.machine, it) for it in failed)
    run(range(120, 900), rows)
    assert copied == set(rows)
    assert planner.wanting_since_ms(10**9) == 10**9


def test_postponed_objects_wait_for_the_end_of_a_scan(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(f"{ReplicaPlanner.__module__}._ROWS_PER_PASS", 25)
    nodes = Nodes("a2", "b1")
    rows = [nodes.save(f"snapshot://old-{it}", "n1", "a2", copies=2) for it in range(496)]
    left = set(rows[16:])
    for now_ms in range(0, 1_500_000, 1000):
        for task in nodes.planner.plan(nodes.machine, now_ms, ()):
            nodes.planner.finish(task, now_ms, succeeded=task.row in left)
            if task.row in left:
                nodes.hold(task.node_id, task.row.reference)
                left.remove(task.row)
    assert not left


def test_postponed_objects_are_forgotten_when_the_new_zone_is_gone() -> None:
    nodes = Nodes("a2", "b1")
    for number in range(100):
        nodes.save(f"snapshot://old-{number}", "n1", "a2", copies=2)
    for now_ms in range(0, 200_000, 1000):
        for task in nodes.planner.plan(nodes.machine, now_ms, ()):
            nodes.planner.finish(task, now_ms, succeeded=False)
    assert nodes.planner.wanting_count == 100
    assert nodes.planner.plan(nodes.machine, 200_000, ("b1",)) == []
    assert nodes.planner.wanting_count == 0


def test_a_create_waits_for_a_farther_replica_until_an_attempt_fails() -> None:
    nodes = Nodes("a2", "b1", "b2")
    row = nodes.save(SAVED, "n1", "a2", copies=2)
    (task,) = nodes.planner.plan(nodes.machine, 0, ())
    assert nodes.planner.expects_farther_replica(nodes.machine, row)
    nodes.planner.finish(task, 0, succeeded=False)
    assert not nodes.planner.expects_farther_replica(nodes.machine, row)


def test_a_pass_looks_at_each_node_only_once(monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = Nodes(*(f"a{it}" for it in range(2, 101)))
    start(nodes, "sb-1")
    for number in range(100):
        nodes.save(f"snapshot://old-{number}", "n1", "a2", copies=2)
    seen: list[NodeRow] = []
    domain_of = failure_domains.domain_of
    monkeypatch.setattr(failure_domains, "domain_of", lambda it: seen.append(it) or domain_of(it))
    assert nodes.settle_objects() == []
    planner = LogPlanner(nodes.machine)
    assert not any(planner.next_place(first_log(nodes)) for _ in range(100))
    assert len(seen) <= 2 * (100 + 100 * 2)


def test_shared_domains_are_a_problem_only_if_the_cluster_has_others() -> None:
    assert Nodes().report_domains(n1=Domain("a1")) == []
    nodes = Nodes("a2")
    in_one_zone = "all nodes that take replicas are in zone a, so its loss can lose data"
    assert nodes.report_domains() == [in_one_zone]
    nodes.add("b1")
    nodes.add("u1")
    assert nodes.report_domains() == [
        "replicas go to different zones (2 zones take them)",
        "PROBLEM: node u1 has no --zone, so its replicas may stay in one zone",
    ]
    assert nodes.report_domains("b1", "u1") == [f"PROBLEM: {in_one_zone}"]
    nodes.run(c.LoseNode("b1", "i1", 0), c.LoseNode("u1", "i1", 0))
    assert nodes.report_domains() == [f"PROBLEM: {in_one_zone}"]


def test_half_of_the_voters_in_one_domain_are_reported() -> None:
    voters = {"v1": Domain("a1", "a"), "v2": Domain("a2", "a"), "v3": Domain("b1", "b")}
    text = "2 of 3 voters (v1, v2) are in zone a, so its loss stops all writes"
    assert Nodes().report_domains(**voters) == [text]
    assert Nodes(first="c1").report_domains(**voters) == [f"PROBLEM: {text}"]
    assert "2 of 4 voters" in Nodes().report_domains(**voters, v4=Domain("c1", "c"))[0]
    assert not Nodes().report_domains(**voters, v4=Domain("c1", "c"), v5=Domain("c2", "c"))


def test_a_far_node_that_hangs_does_not_keep_objects_at_one_replica() -> None:
    nodes = Nodes("a2", "b1")
    for number in range(3):
        nodes.save(f"snapshot://s{number}", "n1", copies=2)
    assert [it.node_id for it in nodes.planner.plan(nodes.machine, 0, ())] == ["b1", "b1"]
    assert [it.node_id for it in nodes.planner.plan(nodes.machine, 60_000, ())] == ["a2"]


async def test_logs_that_move_apart_leave_room_for_a_log_with_one_replica(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(LogPlanner, "is_check_due", lambda *_: False)
    nodes = Nodes("a2")
    start(nodes, "sb-1")
    delete(nodes, "sb-1")
    log = LogPlanner(nodes.machine).plan(first_log(nodes), Progress((), 9), (), 0)
    logs = nodes.machine.histories.logs
    for number in range(100):
        logs.put(replace(log, id=f"old-{number}", create_ms=0))
    logs.put(replace(log, id="single", holders=("n1",)))
    nodes.add("b1")
    api = Mock(machine=lambda: nodes.machine, memory=LeaderMemory(), copies_wanted=2)
    api.submit_all = AsyncMock(side_effect=lambda it: nodes.run(*(each for each, _ in it)))
    api.clock = ClusterClock()
    keeper = LogKeeper(api, tuple, Mock())
    plan = vars(LogKeeper)["_plan"]
    await plan(keeper)
    assert logs.rows["single"].joining == ("b1",)
    for _ in range(20):
        for each in [it for it in logs.rows.values() if it.joining]:
            logs.put(replace(each, holders=("n1", "b1"), joining=()))
        await plan(keeper)
    assert {it.holders for it in logs.rows.values()} == {("n1", "b1")}


def test_a_damaged_log_does_not_wait_for_a_farther_replica() -> None:
    nodes = Nodes("a2")
    start(nodes, "sb-1")
    nodes.add("b1")
    planner = LogPlanner(nodes.machine)
    assert planner.next_place(first_log(nodes)) == "b1"
    assert planner.next_place(replace(first_log(nodes), is_damaged=True)) == ""
