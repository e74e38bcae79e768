"""Volumes in the replicated state."""

from __future__ import annotations

from typing import Any

import pytest

from prism_control.state import commands as c
from prism_control.state.model import ObservedState, SandboxState
from prism_control.state.node_handlers import LOST_NODE_KEPT_MS
from prism_control.state.projects import NO_QUOTA, CreateProject, DeleteProject, Quota
from prism_control.state.results import Applied, Assigned, RefusalKind, Refused
from prism_control.state.specs import OnNodeLoss, VolumeMount
from prism_control.state.volumes import CreateVolume, RemoveVolume, VolumeRow
from tests.rigs.state_builders import Driver, create, register, report, restored

SIZE = 1 << 30


def mounts(*names: str) -> tuple[VolumeMount, ...]:
    return tuple(VolumeMount(name, f"/{name}", size_bytes=SIZE) for name in names)


def create_volume(name: str, size_bytes: int = SIZE) -> CreateVolume:
    return CreateVolume(name, f"vol-{name}", size_bytes)


def volume(driver: Driver, name: str) -> VolumeRow:
    row = driver.machine.volume(name)
    assert row is not None
    return row


def refusal(result: Any) -> tuple[RefusalKind, str]:
    assert isinstance(result, Refused)
    return result.kind, result.message


def test_creating_a_volume_twice_needs_the_same_size() -> None:
    driver = Driver()
    assert driver.run_one(create_volume("data")) == Applied()
    assert driver.run_one(CreateVolume("data", "vol-2", SIZE)) == Applied()
    assert refusal(driver.run_one(create_volume("data", 2 * SIZE)))[0] is RefusalKind.ALREADY_EXISTS
    assert driver.machine.volumes() == [VolumeRow("data", "vol-data", SIZE, driver.now_ms)]


def test_a_create_adds_missing_volumes_and_the_first_placement_gives_them_a_node() -> None:
    driver = Driver()
    driver.run(register("n1"), register("n2"), create_volume("old"))
    driver.run(create("sb-7", volumes=mounts("new", "old")))
    new = volume(driver, "new")
    assert new.id == "vol-7-0"
    assert new.size_bytes == SIZE
    assert new.node_id == ""
    assert [each.volume_id for each in driver.sandbox("sb-7").spec.volumes] == [new.id, "vol-old"]
    assert driver.place("sb-7", "n2") == Assigned()
    assert {row.node_id for row in driver.machine.volumes()} == {"n2"}
    assert volume(driver, "new").node_name == "name-n2"
    driver.run(create("sb-8", volumes=mounts("old")))
    assert driver.place("sb-8", "n1") == Assigned(("sb-8",))
    assert driver.place("sb-8", "n2") == Assigned()


def test_volumes_of_two_nodes_cannot_be_combined() -> None:
    driver = Driver()
    driver.run(register("n1"), register("n2"))
    for number in (1, 2):
        driver.run(create(f"s{number}", volumes=mounts(f"v{number}")))
        driver.place(f"s{number}", f"n{number}")
    kind, message = refusal(driver.run_one(create("s3", volumes=mounts("v1", "v2", "v3"))))
    assert kind is RefusalKind.INVALID
    assert "'v1' is on node name-n1, and volume 'v2' on node name-n2" in message
    assert driver.machine.volume("v3") is None


def test_a_volume_is_removed_only_when_no_sandbox_uses_it() -> None:
    driver = Driver()
    driver.create_in_state(SandboxState.STOPPED, "s1", volumes=mounts("data"))
    driver.run(create("s2", volumes=mounts("data")))
    kind, message = refusal(driver.run_one(RemoveVolume("data")))
    assert kind is RefusalKind.WRONG_STATE
    assert "used by name-s1, name-s2: delete" in message
    driver.run(c.DeleteSandbox("", b"", "s2"), c.DeleteSandbox("", b"", "s1"))
    assert "used by name-s1:" in refusal(driver.run_one(RemoveVolume("data")))[1]
    driver.run(c.LoseNode("n1", "i1", 0))
    assert driver.run_one(RemoveVolume("data")) == Applied()


def test_projects_have_their_own_volumes_which_must_be_removed_first() -> None:
    driver = Driver()
    assert refusal(driver.run_one(create_volume("p/data")))[0] is RefusalKind.NOT_FOUND
    driver.run(CreateProject("", "p", NO_QUOTA, 1), create_volume("data"), create_volume("p/data"))
    kind, message = refusal(driver.run_one(DeleteProject("p")))
    assert kind == RefusalKind.WRONG_STATE
    assert "has 1 volume: remove it first" in message
    assert driver.run(RemoveVolume("p/data"), DeleteProject("p")) == (Applied(), Applied())
    assert [row.name for row in driver.machine.volumes()] == ["data"]


def test_volumes_count_towards_the_quota_of_their_project() -> None:
    driver = Driver()
    quota = Quota(disk_bytes=4 * SIZE, volumes=2)
    driver.run(CreateProject("", "p", quota, 1))
    driver.run(create_volume("other"), create_volume("p/a"))
    assert driver.machine.used_by_project("p").disk_bytes == SIZE
    kind, message = refusal(
        driver.run_one(create("s1", project="p", volumes=mounts("p/b"), disk_bytes=3 * SIZE))
    )
    assert kind is RefusalKind.QUOTA_EXCEEDED
    assert message.endswith("of disk in use, and the volume needs 1 GiB more")
    assert driver.machine.used_by_project("p").volumes == 1
    driver.run(create("s2", project="p", volumes=mounts("p/b"), disk_bytes=SIZE))
    assert refusal(driver.run_one(create_volume("p/c"))) == (
        RefusalKind.QUOTA_EXCEEDED,
        "project 'p': 2 of 2 volumes in use",
    )
    waiting = create("s3", project="p", volumes=mounts("p/c"), disk_bytes=SIZE)
    assert driver.machine.quota_refusal("p", waiting.spec) is not None
    assert restored(driver.machine).used_by_project("p").volumes == 2
    driver.run(RemoveVolume("p/a"))
    assert isinstance(driver.run_one(create_volume("p/c")), Applied)


def on_network(name: str) -> CreateVolume:
    return CreateVolume(name, f"vol-{name}", SIZE, "dir-1")


def epochs(driver: Driver, sandbox: str) -> list[int]:
    return [mount.epoch for mount in driver.sandbox(sandbox).spec.volumes]


def test_a_network_volume_follows_its_sandboxes() -> None:
    driver = Driver()
    driver.run(register("n1"), register("n2"), on_network("data"))
    driver.run(create("s1", volumes=mounts("data")), create("s2", volumes=mounts("data")))
    assert driver.sandbox("s1").spec.on_node_loss is OnNodeLoss.RESCHEDULE
    driver.place("s1", "n1")
    assert driver.place("s2", "n2") == Assigned(("s2",))
    assert driver.place("s2", "n1") == Assigned()
    assert epochs(driver, "s1") == [1]
    assert epochs(driver, "s2") == [1]
    driver.run(c.LoseNode("n1", driver.machine.node("n1").incarnation, driver.now_ms))
    assert {driver.sandbox(key).state for key in ("s1", "s2")} == {SandboxState.PENDING}
    assert volume(driver, "data").node_id == ""
    driver.place("s1", "n2")
    assert epochs(driver, "s1") == [2]
    assert volume(driver, "data").node_id == "n2"


def test_network_and_other_volumes_cannot_be_combined_or_confused() -> None:
    driver = Driver()
    driver.run(on_network("data"), create_volume("own"))
    assert (
        "not on network storage, but others are"
        in refusal(driver.run_one(create("s1", volumes=mounts("data", "own"))))[1]
    )
    assert ", which is on network storage" in refusal(driver.run_one(create_volume("data")))[1]
    assert ", which is not on network storage" in refusal(driver.run_one(on_network("own")))[1]
    moving = create("s1", volumes=mounts("own"), on_node_loss=OnNodeLoss.RESCHEDULE)
    assert "their files are on its node" in refusal(driver.run_one(moving))[1]


@pytest.mark.parametrize(("name", "after_ms"), [("name-n1", 0), ("other", LOST_NODE_KEPT_MS + 1)])
def test_build_caches_go_with_a_lost_node_that_is_replaced_or_old(name: str, after_ms: int) -> None:
    driver = Driver()
    driver.run(register("n1"), create("s1", volumes=mounts("data", "build-cache-" + "1" * 24)))
    driver.place("s1", "n1")
    driver.run(c.LoseNode("n1", "i1", 0), c.DeleteSandbox("", b"", "s1"))
    driver.run(register("n2", name=name), after_ms=after_ms)
    assert driver.machine.node("n1") is None
    assert [row.name for row in driver.machine.volumes()] == ["data"]


@pytest.mark.parametrize("is_used_meanwhile", [False, True])
def test_a_stopped_sandbox_starts_after_a_node_loss_unless_its_network_volume_was_used(
    is_used_meanwhile: bool,
) -> None:
    driver = Driver()
    driver.run(register("n2"), on_network("data"), on_network("more"))
    driver.create_in_state(SandboxState.STOPPED, volumes=mounts("data", "more"))
    driver.run(c.LoseNode("n1", "i1", 0))
    if is_used_meanwhile:
        driver.run(create("s2", volumes=mounts("more")))
        driver.place("s2", "n2")
        driver.run(c.DeleteSandbox("", b"", "s2"))
        driver.report(ObservedState.DELETED, "s2")
    driver.run(register("n1", reports=(report(ObservedState.STOPPED, epoch=1),)))
    assert driver.sandbox("s1").state is SandboxState.STOPPED
    result = driver.run_one(c.StartSandbox("", b"", "s1"))
    assert isinstance(result, Refused) == is_used_meanwhile
    assert {row.node_id for row in driver.machine.volumes()} == {"" if is_used_meanwhile else "n1"}
