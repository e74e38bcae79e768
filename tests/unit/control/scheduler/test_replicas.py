"""Which nodes get replicas of objects, and what is written to the object store."""

from collections import Counter
from functools import partial

import pytest
from msgspec.structs import replace

from prism_contract.downloads import version_name
from prism_control.data.recordings import by_recording, heads
from prism_control.data.records import redundancy
from prism_control.scheduler.replicas import (
    ReplicaPlanner,
    ReplicaTask,
    choose_bases,
    count_moving,
    replaced_versions,
)
from prism_control.state import commands as c
from prism_control.state.model import SandboxState
from prism_control.state.node_groups import ChangeInstances, InstanceChange
from prism_control.state.nodes import OBJECT_STORE_LABEL, PULLS_IMAGES_LABEL
from prism_control.state.objects import (
    Kind,
    SavedRow,
)
from prism_control.state.projects import NO_QUOTA, CreateProject
from tests.rigs.state_builders import register, restored
from tests.unit.control.scaling.fleet import ENDING, WANTED, Fleet, group
from tests.unit.control.scheduler.harness import LABELS

READY = "snapshot://ready"


class Nodes:
    """Nodes whose ids are their names. Those that begin with g belong to a node group."""

    def __init__(self, *names: str) -> None:
        self.run = (fleet := Fleet(group())).run
        self.machine = fleet.driver.machine
        self.planner = ReplicaPlanner()
        self.now_ms = 0
        self.driver = fleet.driver
        self.save = partial(self.driver.save, copies=2)
        for name in names:
            if name.startswith("g"):
                self.run(ChangeInstances((InstanceChange(name, "cpu", WANTED),)))
            self.run(register(name, name=name, labels=LABELS))

    def finish(self, task: ReplicaTask) -> None:
        self.planner.finish(task, self.now_ms, succeeded=True)
        if task.store:
            self.driver.upload(task.row, task.store)
        else:
            self.driver.hold(task.node_id, task.row.reference)

    def plan(self, after_ms: int = 0, short: tuple[str, ...] = ()) -> list[ReplicaTask]:
        self.now_ms += after_ms
        return self.planner.plan(self.machine, self.now_ms, short)

    def settle(self) -> list[str]:
        """Make all copies, and return their nodes."""
        nodes = []
        while tasks := self.plan():
            for task in tasks:
                self.finish(task)
                nodes.append(task.node_id)
        return nodes


def test_a_second_copy_is_made_once_and_again_when_a_node_is_lost():
    cluster = Nodes("a", "b", "c")
    cluster.save(READY, "a")
    assert cluster.settle() == ["b"]
    cluster.run(c.SuspectNode("a", "i1", 0))
    assert cluster.settle() == []
    cluster.run(c.LoseNode("a", "i1", 0))
    assert cluster.settle() == ["c"]
    assert cluster.planner.wanting_count == 0


@pytest.mark.parametrize(("has_root", "expected"), [(False, ["c"]), (True, [])])
def test_nodes_without_root_replace_the_replica_of_a_removed_node_without_root(has_root, expected):
    without_root = ((PULLS_IMAGES_LABEL, ""),)
    cluster = Nodes()
    for name in "ab":
        cluster.run(register(name, name=name, labels=LABELS if has_root else without_root))
    cluster.run(register("c", name="c", labels=without_root))
    cluster.save(READY, "a", "b", node_id="a")
    cluster.run(c.SuspectNode("a", "i1", 0), c.LoseNode("a", "i1", 0), c.RemoveNode("a"))
    assert cluster.machine.node("a") is None
    assert cluster.settle() == expected


def test_nothing_is_copied_without_a_source_or_a_target_and_that_is_counted():
    cluster = Nodes("a", "b")
    cluster.save(READY, "a")
    cluster.save("snapshot://lost")
    cluster.run(c.CordonNode("b", True))
    assert cluster.settle() == []
    assert cluster.planner.wanting_count == 2
    cluster.run(c.CordonNode("b", False))
    assert cluster.plan(short=("b",)) == []
    assert cluster.settle() == ["b"]


def test_nodes_that_stay_and_have_room_come_first():
    cluster = Nodes("a", "g1", "z")
    small = replace(register().capacity, disk_bytes=1)
    cluster.run(register("b", name="b", labels=LABELS, capacity=small))
    cluster.save(READY, "a", copies=4, size_bytes=100)
    assert cluster.settle() == ["z", "g1", "b"]


def test_a_node_that_fails_is_asked_ever_less_and_others_get_their_turn():
    cluster = Nodes("a", "b")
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
    cluster = Nodes("a", "b", "c")
    cluster.save(READY, "a")
    (task,) = cluster.plan()
    assert cluster.plan(60_000) == []
    cluster.planner.finish(task, cluster.now_ms, succeeded=True)
    assert cluster.plan(5000) == []
    assert [each.node_id for each in cluster.plan(60_000)] == ["c"]


def test_copies_are_bounded_and_projects_take_turns():
    cluster = Nodes(*"abcdefh")
    for project in "pqr":
        cluster.run(CreateProject("", project, NO_QUOTA, 1, project_id="pj-1"))
    for number in range(30):
        cluster.save(f"snapshot://p.1/s{number}", "a")
    tasks = cluster.plan()
    assert len(tasks) == 4
    for number in range(10):
        cluster.save(f"snapshot://{'qr'[number % 2]}.1/s{number}", "a")
    tasks += cluster.plan()
    assert Counter(task.row.owner for task in tasks) == {"p.1": 4, "q.1": 2, "r.1": 2}
    assert max(Counter(task.node_id for task in tasks).values()) == 2


@pytest.mark.parametrize(
    "command", [c.DrainNode("g1", 0), ChangeInstances((InstanceChange("g1", "cpu", ENDING),))]
)
def test_data_leaves_a_node_that_is_about_to_go(command):
    cluster = Nodes("g1", "g2")
    cluster.save(READY, "g1", copies=1)
    assert cluster.settle() == []
    assert count_moving(cluster.machine)["g1"] == 0
    cluster.run(command)
    assert count_moving(cluster.machine)["g1"] == 1
    assert cluster.settle() == ["g2"]
    assert count_moving(cluster.machine)["g1"] == 0


def test_data_leaves_idle_nodes_of_a_group_for_a_node_that_stays():
    cluster = Nodes("g1", "g2", "g3", "z")
    cluster.save(READY, "g1", "g2")
    assert cluster.settle() == ["z"]


def test_a_copy_from_another_region_gets_no_second_one():
    cluster = Nodes("a", "b")
    cluster.save(READY, "a", origin="west")
    assert cluster.settle() == []


@pytest.mark.parametrize("is_mounted", [True, False])
@pytest.mark.parametrize("values", [{"origin": "west"}, {"kind": Kind.BUILD_CACHE}, {}])
def test_an_image_has_as_many_replicas_as_the_snapshot_that_needs_it(values, is_mounted):
    cluster = Nodes("a", "b", "c")
    image = cluster.save("data:1", "a", copies=1, **values)
    use = {"mounted": (image.reference,)} if is_mounted else {"parent": image.reference}
    cluster.save(READY, "a", "b", "c", copies=3, **use)
    assert sorted(cluster.settle()) == ["b", "c"]
    assert redundancy(cluster.machine, image).wanted == 3


def test_a_copy_from_another_region_is_a_cache_again_after_its_last_snapshot():
    cluster = Nodes("a", "b")
    image = cluster.save("data:1", "a", copies=1, origin="west")
    node = cluster.machine.find_node("a")
    for name in ("snapshot://first", "snapshot://second"):
        cluster.save(name, "a", "b", mounted=(image.reference,))
    for name in ("snapshot://first", "snapshot://second"):
        assert restored(cluster.machine).only_copies().on(node) == ["image data:1"]
        cluster.driver.remove(cluster.machine.catalogue.named(name))
    assert cluster.machine.only_copies().on(node) == []
    assert cluster.settle() == []


def test_a_drain_moves_the_copy_from_another_region_that_a_snapshot_mounts():
    cluster = Nodes("a", "b")
    image = cluster.save("data:1", "a", copies=1, origin="west")
    cluster.save(READY, "b", copies=1, mounted=(image.reference,))
    cluster.run(c.DrainNode("a", 0))
    assert count_moving(cluster.machine)["a"] == 1
    assert cluster.settle() == ["b"]


def test_the_objects_below_a_mounted_step_have_as_many_replicas_as_the_snapshot():
    cluster = Nodes("a", "b")
    catalogue = cluster.machine.catalogue
    catalogue.count_step = lambda _row, _sign: None  # this step has no log
    first = cluster.save("snapshot://first", "a", copies=1, origin="west", base="sha256:1")
    cluster.driver.hold("a", first.parent)
    step = replace(first, reference=f"{first.reference}0", name="snapshot://step", origin="")
    catalogue.add(replace(step, kind=Kind.STEP, expire_ms=1, base=first.reference))
    assert cluster.settle() == []
    cluster.save(READY, "a", "b", mounted=(step.reference,))
    assert {task.row.reference for task in cluster.plan()} == {first.reference, first.parent}


def test_a_pulled_base_is_copied_only_with_its_snapshot():
    cluster = Nodes("a", "b", "c")
    row = cluster.save(READY, "a", base="sha256:1")
    cluster.driver.hold("a", row.parent)
    assert [task.row for task in cluster.plan()] == [row]


def test_the_next_snapshot_of_a_sandbox_goes_where_the_previous_one_is():
    cluster = Nodes("a", "b", "c")
    first = cluster.save(READY, "a", "c")
    cluster.save("snapshot://next", "a", previous=first.reference)
    assert cluster.settle() == ["c"]


def cluster_with(**stores: str) -> Nodes:
    cluster = Nodes()
    for name, store in stores.items():
        labels = ((OBJECT_STORE_LABEL, store), *LABELS) if store else LABELS
        cluster.run(register(name, name=name, labels=labels))
    return cluster


def test_what_is_meant_to_last_is_written_once_by_a_node_that_has_it():
    cluster = cluster_with(a="", b="s", c="s")
    row = cluster.save(READY, "a", "b", expire_ms=2**50)
    cluster.save("snapshot://expires", "b", kind=Kind.TEMPLATE, expire_ms=1, copies=1)
    cluster.save("snapshot://far", "b", origin="west")
    assert cluster.plan() == [ReplicaTask(row, "b", "s")]
    assert cluster.plan() == []
    cluster.driver.upload(row)
    cluster.planner.finish(ReplicaTask(row, "b", "s"), 0, succeeded=True)
    assert cluster.plan(60_000) == []


def test_the_store_gets_the_pulled_image_of_a_snapshot_before_the_snapshot():
    cluster = cluster_with(a="s")
    row = cluster.save(READY, "a", base="sha256:1")
    base = cluster.machine.catalogue.rows[row.parent]
    for task in (ReplicaTask(base, "a"), ReplicaTask(base, "a", "s"), ReplicaTask(row, "a", "s")):
        assert cluster.plan() == [task]
        cluster.finish(task)


@pytest.mark.parametrize(("kind", "store"), [(Kind.SNAPSHOT, "s"), (Kind.TEMPLATE, "")])
def test_the_store_gets_what_a_durable_snapshot_mounts_from_another_region(kind, store):
    cluster = cluster_with(a="s")
    catalogue = cluster.machine.catalogue
    data = cluster.save("snapshot://data", "a", copies=1, origin="west", base="sha256:1")
    cluster.driver.hold("a", data.parent)
    cluster.save(READY, "a", kind=kind, expire_ms=2**50, mounted=(data.reference,))
    cluster.settle()
    assert catalogue.store_of(catalogue.rows[data.parent]) == store
    assert catalogue.store_of(data) == store


def test_after_a_failed_upload_the_next_node_tries_it_and_each_waits_ever_longer():
    cluster = cluster_with(a="s", b="s")
    tries = []
    cluster.save(READY, "a", "b", node_id="b")
    for _ in range(10):
        for task in cluster.plan(1000):
            tries.append(f"{task.node_id}{cluster.now_ms // 1000}")
            cluster.planner.finish(task, cluster.now_ms, succeeded=False)
    assert tries == ["b1", "a2", "b3", "a4", "b7", "a8"]


def test_a_copy_in_a_store_that_no_node_has_does_not_count():
    cluster = cluster_with(a="new", b="new")
    row = cluster.save(READY, "a")
    cluster.driver.upload(row, "old")
    assert cluster.plan() == [ReplicaTask(row, "b"), ReplicaTask(row, "a", "new")]
    assert cluster.machine.only_copies().on(cluster.machine.node("a")) == ["snapshot ready"]


def test_the_store_counts_as_one_copy_and_is_a_source():
    cluster = cluster_with(a="s", b="s")
    row = cluster.save(READY, "a")
    cluster.driver.upload(row)
    assert cluster.machine.only_copies().on(cluster.machine.node("a")) == []
    assert cluster.settle() == []
    cluster.run(c.LoseNode("a", "i1", 0))
    assert cluster.settle() == ["b"]


def test_bases_are_the_latest_related_copies_of_the_same_owner():
    cluster = cluster_with(a="s")
    cluster.driver.add_owners("p.1")
    for time_ms, (name, fingerprints) in enumerate(
        {"old": (1, 2), "new": (1, 2), "image": (3,), "other": (4,), "p.1//all": (1, 2, 3)}.items()
    ):
        cluster.driver.upload(
            cluster.save(f"{name}:1", create_ms=time_ms), fingerprints=fingerprints
        )
    bases = choose_bases(
        cluster.machine.catalogue, ReplicaTask(cluster.save(READY), "a", "s"), (1, 2, 3)
    )
    assert bases == ["new:1", "image:1"]


def version(cluster: Nodes, number: int, nodes: str, *replaced: SavedRow) -> SavedRow:
    name = version_name("suite", number)
    replaces = tuple(it.reference for it in replaced)
    return cluster.driver.save(name, *nodes, kind=Kind.RECORDING, copies=2, replaces=replaces)


def two_versions(cluster: Nodes, first_on: str, second_on: str) -> list[SavedRow]:
    return [first := version(cluster, 1, first_on), version(cluster, 2, second_on, first)]


def test_a_version_stays_until_a_later_one_has_as_many_copies():
    cluster = cluster_with(a="", b="", c="")
    first, second = two_versions(cluster, "abc", "a")
    third = version(cluster, 10, "", first, second)
    image = cluster.driver.save("app:1")
    versions = by_recording([third, first, second, image])["", "suite"]
    assert versions == [first, second, third]
    assert heads(versions) == [third]
    assert replaced_versions(cluster.machine, [versions]) == []
    for node, gone in (("a", [second]), ("b", [first, second])):
        cluster.driver.hold(node, third.reference)
        assert replaced_versions(cluster.machine, [versions]) == gone


def test_a_version_stays_while_the_node_of_its_second_copy_is_silent():
    cluster = cluster_with(a="", b="")
    versions = two_versions(cluster, "ab", "a")
    cluster.run(c.SuspectNode("b", "i1", 0))
    assert cluster.machine.find_node("b").state.name == "SUSPECT"
    assert replaced_versions(cluster.machine, [versions]) == []


def test_a_version_that_was_away_with_its_node_is_not_replaced():
    cluster = cluster_with(a="")
    first, away = two_versions(cluster, "a", "a")
    versions = [first, away, meanwhile := version(cluster, 3, "a", first)]
    assert heads(versions) == [away, meanwhile]
    assert replaced_versions(cluster.machine, [versions]) == [first]
    joined = version(cluster, 4, "a", *versions)
    assert replaced_versions(cluster.machine, [[*versions, joined]]) == versions


@pytest.mark.parametrize(("recording", "stays"), [("suite", True), ("other", False)])
def test_an_old_version_of_a_recording_stays_for_the_sandboxes_that_load_it(recording, stays):
    cluster = cluster_with(a="", n1="")
    first, _ = versions = two_versions(cluster, "a", "a")
    cluster.driver.create_in_state(SandboxState.READY, downloads=f"replay:{recording}")
    cluster.driver.hold("n1", first.reference, is_partial=True)
    assert replaced_versions(cluster.machine, [versions]) == ([] if stays else [first])


def test_a_recording_stays_in_the_store_until_a_later_version_is_there():
    cluster = cluster_with(a="s", b="s")
    first, second = versions = two_versions(cluster, "a", "b")
    cluster.driver.upload(first)
    assert replaced_versions(cluster.machine, [versions]) == []
    cluster.driver.upload(second)
    assert replaced_versions(cluster.machine, [versions]) == [first]


def test_a_version_on_a_machine_that_is_taken_away_replaces_no_other():
    cluster = cluster_with(a="")
    cluster.run(ChangeInstances((InstanceChange("b", "cpu", WANTED),)))
    cluster.run(register("b", name="b", labels=LABELS))
    versions = two_versions(cluster, "a", "b")
    assert replaced_versions(cluster.machine, [versions]) == versions[:1]
    cluster.run(ChangeInstances((InstanceChange("b", "cpu", ENDING),)))
    assert replaced_versions(cluster.machine, [versions]) == []


@pytest.mark.parametrize("new_per_pass", [1, 600])
def test_a_lost_replica_is_made_again_while_new_objects_keep_arriving(new_per_pass):
    cluster = Nodes("a", "b", "c")
    cluster.save(READY, "a")
    assert cluster.settle() == ["b"]
    cluster.run(c.SuspectNode("a", "i1", 0), c.LoseNode("a", "i1", 0))
    cluster.planner.notice([f"snapshot://new-{it}" for it in range(new_per_pass)])
    assert [task.node_id for task in cluster.plan()] == ["c"]
