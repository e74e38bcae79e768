"""Which nodes get copies of saved images and snapshots."""

from collections import Counter

import pytest
from msgspec.structs import replace

from prism_control.scheduler.copies import CopyPlanner, Task, count_moving
from prism_control.state import commands as c
from prism_control.state.catalogue import PutSaved, SavedRow
from prism_control.state.model import PULLS_IMAGES_LABEL, SNAPSHOTS_LABEL, Original, Originals
from prism_control.state.node_groups import ChangeInstances, InstanceChange
from prism_control.state.projects import NO_QUOTA, CreateProject
from tests.unit.control.scaling.test_policy import ENDING, WANTED, Fleet, group
from tests.unit.control.state.builders import register

LABELS = ((PULLS_IMAGES_LABEL, ""), (SNAPSHOTS_LABEL, ""))
READY = SavedRow("snapshot://ready", "snap-1", copies=2)


class Cluster:
    """Nodes whose ids are their names. Those that begin with g belong to a node group."""

    def __init__(self, *names: str) -> None:
        self.run = (fleet := Fleet(group())).run
        self.machine, self.planner, self.now_ms = fleet.driver.machine, CopyPlanner(), 0
        for name in names:
            if name.startswith("g"):
                self.run(ChangeInstances((InstanceChange(name, "cpu", WANTED),)))
            self.run(register(name, name=name, labels=LABELS))

    def save(self, row: SavedRow, *nodes: str) -> None:
        self.run(PutSaved(row))
        for node in nodes:
            self.report(Task(row, node))

    def report(self, task: Task) -> None:
        known = self.machine.catalogue.reported(task.node_id).values()
        originals = Originals((*known, Original(task.row.reference, task.row.id)))
        self.run(c.SetNodeImages(task.node_id, "i1", (), originals))

    def plan(self, after_ms: int = 0, short: tuple[str, ...] = ()) -> list[Task]:
        self.now_ms += after_ms
        return self.planner.plan(self.machine, self.now_ms, short)

    def settle(self) -> list[str]:
        """Make all copies, and return their nodes."""
        nodes = []
        while tasks := self.plan():
            for task in tasks:
                self.planner.finish(task, self.now_ms, succeeded=True)
                self.report(task)
                nodes.append(task.node_id)
        return nodes


def test_a_second_copy_is_made_once_and_again_when_a_node_is_lost():
    cluster = Cluster("a", "b", "c")
    cluster.save(READY, "a")
    assert cluster.settle() == ["b"]
    cluster.run(c.SuspectNode("a", "i1", 0))
    assert cluster.settle() == []
    cluster.run(c.LoseNode("a", "i1", 0))
    assert cluster.settle() == ["c"]
    assert cluster.planner.wanting_count == 0


def test_nothing_is_copied_without_a_source_or_a_target_and_that_is_counted():
    cluster = Cluster("a", "b")
    cluster.save(READY, "a")
    cluster.save(replace(READY, reference="snapshot://lost"))
    cluster.run(c.CordonNode("b", True))
    assert (cluster.settle(), cluster.planner.wanting_count) == ([], 2)
    cluster.run(c.CordonNode("b", False))
    assert cluster.plan(short=("b",)) == []
    assert cluster.settle() == ["b"]


def test_nodes_that_stay_and_have_room_come_first():
    cluster = Cluster("a", "g1", "z")
    small = replace(register().capacity, disk_bytes=1)
    cluster.run(register("b", name="b", labels=LABELS, capacity=small))
    cluster.save(replace(READY, copies=4, size_bytes=100), "a")
    assert cluster.settle() == ["z", "g1", "b"]


def test_a_node_that_fails_is_asked_ever_less_and_others_get_their_turn():
    cluster = Cluster("a", "b")
    cluster.save(READY, "a")
    times = []
    for _ in range(20):
        for task in cluster.plan(1000):
            times.append(cluster.now_ms // 1000)
            cluster.planner.finish(task, cluster.now_ms, succeeded=False)
    assert times == [1, 3, 7, 15]
    cluster.run(register("c", name="c", labels=LABELS))
    assert cluster.settle() == ["c"]


def test_a_copy_is_not_made_twice_while_its_report_is_on_the_way():
    cluster = Cluster("a", "b", "c")
    cluster.save(READY, "a")
    (task,) = cluster.plan()
    assert cluster.plan(60_000) == []
    cluster.planner.finish(task, cluster.now_ms, succeeded=True)
    assert cluster.plan(5000) == []
    assert [each.node_id for each in cluster.plan(60_000)] == ["c"]


def test_copies_are_bounded_and_projects_take_turns():
    cluster = Cluster(*"abcdefh")
    for project in "pqr":
        cluster.run(CreateProject("", project, NO_QUOTA, 1, project_id="pj-1"))
    for number in range(30):
        cluster.save(replace(READY, reference=f"snapshot://p.1/s{number}"), "a")
    tasks = cluster.plan()
    assert len(tasks) == 4
    for number in range(10):
        cluster.save(replace(READY, reference=f"snapshot://{'qr'[number % 2]}.1/s{number}"), "a")
    tasks += cluster.plan()
    assert Counter(task.row.owner for task in tasks) == {"p.1": 4, "q.1": 2, "r.1": 2}
    assert max(Counter(task.node_id for task in tasks).values()) == 2


@pytest.mark.parametrize(
    "command", [c.DrainNode("g1", 0), ChangeInstances((InstanceChange("g1", "cpu", ENDING),))]
)
def test_data_leaves_a_node_that_is_about_to_go(command):
    cluster = Cluster("g1", "g2")
    cluster.save(replace(READY, copies=1), "g1")
    assert (cluster.settle(), count_moving(cluster.machine)["g1"]) == ([], 0)
    cluster.run(command)
    assert count_moving(cluster.machine)["g1"] == 1
    assert (cluster.settle(), count_moving(cluster.machine)["g1"]) == (["g2"], 0)


def test_data_leaves_idle_nodes_of_a_group_for_a_node_that_stays():
    cluster = Cluster("g1", "g2", "g3", "z")
    cluster.save(READY, "g1", "g2")
    assert cluster.settle() == ["z"]


def test_a_copy_from_another_region_gets_no_second_one():
    cluster = Cluster("a", "b")
    cluster.save(replace(READY, origin="west"), "a")
    assert cluster.settle() == []


def test_the_next_snapshot_of_a_sandbox_goes_where_the_previous_one_is():
    cluster = Cluster("a", "b", "c")
    cluster.save(READY, "a", "c")
    cluster.save(replace(READY, reference="snapshot://next", previous=READY.reference), "a")
    assert cluster.settle() == ["c"]
