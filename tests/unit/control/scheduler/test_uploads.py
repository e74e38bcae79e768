"""What is written to the object store, and how its copies count."""

from msgspec.structs import replace

from prism_contract.downloads import version_name
from prism_control.scheduler.copies import replaced_versions
from prism_control.scheduler.uploads import Upload, UploadPlanner, choose_bases, find_readers
from prism_control.state import commands as c
from prism_control.state.catalogue import PutSaved, RemoveSaved, SavedRow
from prism_control.state.model import OBJECT_STORE_LABEL, ObservedState, SandboxState
from prism_control.state.node_groups import (
    ChangeInstances,
    InstanceChange,
    InstanceState,
    NodeGroupRow,
    PutNodeGroup,
)
from prism_control.state.recordings import details_for
from prism_control.state.stored import BeginUpload, FinishUpload, Folder, StoredCopy
from tests.unit.control.scheduler.test_copies import LABELS, READY, Cluster
from tests.unit.control.state.builders import Driver, register


def cluster_with(**stores: str) -> Cluster:
    cluster = Cluster()
    for name, store in stores.items():
        labels = (*[(OBJECT_STORE_LABEL, store)] * bool(store), *LABELS)
        cluster.run(register(name, name=name, labels=labels))
    return cluster


def store(cluster: Cluster, row: SavedRow, *marks: int, where: str = "s") -> None:
    folder = Folder(row.reference, where, row.reference)
    cluster.run(BeginUpload(folder, row.id))
    cluster.run(FinishUpload(StoredCopy(folder, (), marks)))


def test_what_is_meant_to_last_is_written_once_by_a_node_that_has_it():
    cluster, planner = cluster_with(a="", b="s", c="s"), UploadPlanner()
    cluster.save(READY, "a", "b")
    cluster.save(replace(READY, reference="snapshot://expires", expire_ms=1), "b")
    cluster.save(replace(READY, reference="snapshot://far", origin="west"), "b")
    upload = Upload(READY, "b", "s")
    assert planner.plan(cluster.machine, 0) == [upload]
    assert planner.plan(cluster.machine, 0) == []
    store(cluster, READY)
    planner.finish(upload, 0, succeeded=True)
    assert planner.plan(cluster.machine, 0) == []


def test_after_a_failure_the_next_node_tries_it_later():
    cluster, planner = cluster_with(a="s", b="s"), UploadPlanner()
    cluster.save(replace(READY, node_id="b"), "a", "b")
    for now_ms, node in ((0, "b"), (2000, "a"), (6000, "b")):
        assert now_ms == 0 or planner.plan(cluster.machine, now_ms - 1) == []
        (upload,) = planner.plan(cluster.machine, now_ms)
        assert upload.node_id == node
        planner.finish(upload, now_ms, succeeded=False)


def test_a_copy_in_a_store_that_no_node_has_does_not_count():
    cluster = cluster_with(a="new", b="new")
    cluster.save(READY, "a")
    store(cluster, READY, where="old")
    assert UploadPlanner().plan(cluster.machine, 0) == [Upload(READY, "a", "new")]
    assert cluster.machine.only_copies().on(cluster.machine.node("a")) == ["snapshot ready"]
    assert cluster.settle() == ["b"]


def test_the_store_counts_as_one_copy_and_is_a_source():
    cluster = cluster_with(a="s", b="s")
    cluster.save(READY, "a")
    store(cluster, READY)
    assert cluster.machine.only_copies().on(cluster.machine.node("a")) == []
    assert cluster.settle() == []
    cluster.run(c.LoseNode("a", "i1", 0))
    assert cluster.settle() == ["b"]


def test_bases_are_the_latest_related_copies_of_the_same_owner():
    cluster = cluster_with(a="s")
    for time_ms, (name, marks) in enumerate(
        {"old": (1, 2), "new": (1, 2), "image": (3,), "other": (4,), "p.1//all": (1, 2, 3)}.items()
    ):
        cluster.save(row := SavedRow(name, "id", create_ms=time_ms))
        store(cluster, row, *marks)
    bases = choose_bases(cluster.machine.catalogue, Upload(READY, "a", "s"), (1, 2, 3))
    assert bases == ["new", "image"]


def two_versions(cluster: Cluster, first_on: str, second_on: str) -> list[SavedRow]:
    first = SavedRow(version_name("suite", 1), "sha256:1")
    second = SavedRow(version_name("suite", 2), "sha256:2", details=details_for([first], [first]))
    cluster.save(first, first_on)
    cluster.save(second, second_on)
    return [first, second]


def test_a_recording_stays_in_the_store_until_a_later_version_is_there():
    cluster = cluster_with(a="s", b="s")
    first, second = versions = two_versions(cluster, "a", "b")
    store(cluster, first)
    assert replaced_versions(cluster.machine, [versions]) == []
    store(cluster, second)
    assert replaced_versions(cluster.machine, [versions]) == [first]


def test_a_version_on_a_machine_that_is_taken_away_replaces_no_other():
    cluster = cluster_with(a="")
    cluster.run(PutNodeGroup(NodeGroupRow("cpu", "test", 5), is_new=True))
    cluster.run(ChangeInstances((InstanceChange("b", "cpu", InstanceState.WANTED),)))
    cluster.run(register("b", name="b", labels=LABELS))
    versions = two_versions(cluster, "a", "b")
    assert replaced_versions(cluster.machine, [versions]) == versions[:1]
    cluster.run(ChangeInstances((InstanceChange("b", "cpu", InstanceState.ENDING),)))
    assert replaced_versions(cluster.machine, [versions]) == []


def readers(driver: Driver, *, of_any_image: bool = False) -> dict[str, list[str]]:
    """Return by folder the sandboxes that would keep it if only they were left."""
    folders = [each.folder for each in driver.machine.catalogue.stored.retired.values()]
    found: dict[str, list[str]] = {each.name: [] for each in folders}
    for row in driver.machine.sandboxes():
        for name, each in find_readers(driver.machine, folders, of_any_image=of_any_image).items():
            found[name] += [row.id] * each.remain(row.id.__eq__)
    return found


def test_a_sandbox_keeps_no_later_versions_of_its_image_in_the_store():
    driver = Driver()
    driver.create_in_state(SandboxState.PENDING, "waits", image=READY.reference)
    for name in ("first", "second", "third"):
        row = replace(READY, id=name, create_ms=driver.now_ms)
        folder = Folder(name, "s", row.reference, row.create_ms)
        driver.run(PutSaved(row), BeginUpload(folder, row.id), FinishUpload(StoredCopy(folder)))
        if name == "first":
            driver.create_in_state(SandboxState.READY, image=row.reference)
        driver.run(RemoveSaved(row.reference, row.id), after_ms=60_000)
    assert readers(driver) == {"first": ["s1"], "second": [], "third": []}


def test_a_sandbox_that_starts_late_keeps_the_version_that_it_may_have_got():
    driver = Driver()
    for name in ("late", "never"):
        driver.create_in_state(SandboxState.SCHEDULED, name, image=READY.reference)
    driver.now_ms += 60_000
    for name in ("first", "second", "third"):
        row = replace(READY, id=name, create_ms=driver.now_ms)
        folder = Folder(name, "s", row.reference, row.create_ms)
        driver.run(PutSaved(row), BeginUpload(folder, row.id), FinishUpload(StoredCopy(folder)))
        if name == "first":
            driver.report(ObservedState.READY, "late")
        driver.run(RemoveSaved(row.reference, row.id), after_ms=400_000)
    assert readers(driver) == {"first": ["late", "never"], "second": ["never"], "third": []}


def test_snapshots_and_digests_may_mean_any_image_of_their_project():
    driver = Driver()
    images = {"fork": "snapshot://x", "digest": "sha256:1", "other": "snapshot://b.2/x"}
    for name, image in images.items():
        driver.create_in_state(SandboxState.READY, name, image=image)
    for name in ("app:1", "shared//app:1", "c.3//app:1", "snapshot://x", "snapshot://y"):
        row, folder = SavedRow(name, "id"), Folder(name, "s", name)
        driver.run(PutSaved(row), BeginUpload(folder, row.id), FinishUpload(StoredCopy(folder)))
        driver.run(RemoveSaved(row.reference, row.id))
    assert {name: ids for name, ids in readers(driver).items() if ids} == {"snapshot://x": ["fork"]}
    assert readers(driver, of_any_image=True) == {
        "app:1": ["fork", "digest"],
        "shared//app:1": ["fork", "digest", "other"],
        "c.3//app:1": [],
        "snapshot://x": ["fork", "digest"],
        "snapshot://y": ["fork", "digest"],
    }
