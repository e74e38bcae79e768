"""What the leader removes from the object store, and who may read it until then."""

import asyncio
from unittest.mock import Mock

import pytest
from msgspec.structs import replace
from prism.agent.v1 import agent_pb2
from prism.image.v1 import image_pb2
from prism.snapshot.v1 import snapshot_pb2

from prism_contract.downloads import version_name
from prism_contract.errors import WrongStateError
from prism_control.api.images.search import digest_of, find_images
from prism_control.node import store_keeper
from prism_control.state import stored as stored_module
from prism_control.state.catalogue import PutSaved, RemoveSaved, SavedRow
from prism_control.state.model import OBJECT_STORE_LABEL, ObservedState, SandboxState
from prism_control.state.stored import BeginUpload, FinishUpload, Folder, StoredCopy
from tests.integration.agent.steps import wait_until
from tests.unit.control.api.leader import Leader
from tests.unit.control.state.builders import register


async def test_an_old_version_of_a_recording_stays_for_the_sandboxes_that_may_load_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(store_keeper, "_SWEEP_MIN_S", 0.001)
    leader = Leader()
    leader.agents["RemoveFolder"] = lambda *_: agent_pb2.RemoveFolderResponse()
    leader.run(register(labels=((OBJECT_STORE_LABEL, "s"),)))
    for name in ("used", "other"):
        row = SavedRow(version_name(name, 1), "sha256:1")
        folder = Folder(name, "s", row.reference)
        leader.run(PutSaved(row), BeginUpload(folder, row.id), FinishUpload(StoredCopy(folder)))
        leader.run(RemoveSaved(row.reference, row.id))
    leader.create_in_state(SandboxState.PENDING, downloads="replay:used")
    stored = leader.machine.catalogue.stored
    async with asyncio.TaskGroup() as tasks:
        running = tasks.create_task(store_keeper.StoreKeeper(leader.api, Mock()).run())
        await wait_until(lambda: "other" not in stored.retired | stored.garbage)
        running.cancel()
    assert [*stored.retired] == ["used"]


async def test_a_folder_stays_for_the_sandboxes_of_each_image_that_has_needed_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(store_keeper, "_SWEEP_MIN_S", 0.001)
    leader = Leader()
    removed = set[str]()

    def remove(_: str, request: agent_pb2.RemoveFolderRequest) -> agent_pb2.RemoveFolderResponse:
        removed.add(request.folder)
        return agent_pb2.RemoveFolderResponse()

    leader.agents["RemoveFolder"] = remove
    leader.run(register(labels=((OBJECT_STORE_LABEL, "s"),)))
    rows = {name: SavedRow(f"{name}:1", name) for name in ("base", "used", "last")}
    for name, row in rows.items():
        folder = Folder(name, "s", row.reference)
        copy = StoredCopy(folder, needs=() if name == "base" else ("base",))
        leader.run(PutSaved(row), BeginUpload(folder, row.id), FinishUpload(copy))
    leader.create_in_state(SandboxState.READY, image="used:1")
    leader.run(*(RemoveSaved(row.reference, row.id) for row in rows.values()))
    async with asyncio.TaskGroup() as tasks:
        running = tasks.create_task(store_keeper.StoreKeeper(leader.api, Mock()).run())
        await wait_until(lambda: "last" in removed)
        kept = rows.keys() - removed
        leader.report(ObservedState.DELETED)
        await wait_until(lambda: len(removed) == len(rows))
        running.cancel()
    assert kept == {"base", "used"}


@pytest.mark.parametrize(
    ("owner", "is_read", "is_found"),
    [("a.1", True, True), ("a.1", False, False), ("b.2", True, False)],
)
async def test_a_retired_copy_is_only_for_sandboxes_of_its_project_that_have_started(
    owner: str, is_read: bool, is_found: bool
) -> None:
    leader, image = Leader(), image_pb2.FindImageResponse(config=b"old")
    other = image_pb2.FindImageResponse(config=b"other")
    leader.agents["FindImage"] = lambda _, request: image if request.stored_folder else other
    leader.run(register(labels=((OBJECT_STORE_LABEL, "s"),)))
    row = SavedRow("a.1//app:1", digest_of(image))
    copy = StoredCopy(Folder("old", "s", row.reference), image_digest=row.id)
    leader.run(PutSaved(row), BeginUpload(copy.folder, row.id), FinishUpload(copy))
    leader.run(RemoveSaved(row.reference, row.id))
    request = image_pb2.FindImageRequest(image=f"{owner}//app:1", digest=row.id)
    found = await find_images(leader.api, leader.machine, request, is_read=is_read)
    assert [each.stored.folder for each, _ in found] == ["old"] * is_found


@pytest.mark.parametrize(
    ("other", "is_found"),
    [("shared//app:2", True), ("snapshot://a.1/ready", True), ("snapshot://b.2/ready", False)],
)
async def test_a_fork_loads_its_image_from_a_copy_with_another_name(
    other: str, is_found: bool
) -> None:
    leader, image = Leader(), image_pb2.FindImageResponse(config=b"old")
    wrong = image_pb2.FindImageResponse(config=b"other")
    leader.agents["FindImage"] = lambda _, request: image if request.stored_folder else wrong
    row = SavedRow(other, "id")
    copy = StoredCopy(Folder("other", "s", other), image_digest=digest_of(image))
    leader.run(register(labels=((OBJECT_STORE_LABEL, "s"),)), PutSaved(row))
    leader.run(BeginUpload(copy.folder, row.id), FinishUpload(copy))
    request = image_pb2.FindImageRequest(image="a.1//app:1", digest=digest_of(image))
    found = await find_images(leader.api, leader.machine, request, is_read=True)
    assert [each.stored.folder for each, _ in found] == ["other"] * is_found


def retire(
    leader: Leader, folder_name: str, reference: str, digest: str = "", content_digest: str = ""
) -> None:
    """Store something and remove it."""
    row = SavedRow(reference, folder_name)
    copy = StoredCopy(Folder(folder_name, "s", reference), (), (), digest, content_digest)
    leader.run(PutSaved(row), BeginUpload(copy.folder, row.id), FinishUpload(copy))
    leader.run(RemoveSaved(reference, row.id))


def snapshot_of(digest: str, content_digest: str = "") -> SavedRow:
    details = snapshot_pb2.Snapshot(image_digest=digest, image_content_digest=content_digest)
    return SavedRow("snapshot://a.1/ready", "snap-1", details=details.SerializeToString())


@pytest.mark.parametrize("needed", ["a.1//app:1", "shared//app:1", "snapshot://a.1/parent"])
async def test_one_copy_of_an_image_stays_until_the_store_has_the_snapshots_that_need_it(
    needed: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store_keeper, "_SWEEP_MIN_S", 0.001)
    leader, row = Leader(), snapshot_of("sha256:1")
    leader.run(PutSaved(row))
    retire(leader, "of-another-project", "b.2//app:1", "sha256:1")
    retire(leader, "another-image", needed, "sha256:2")
    retire(leader, "needed", needed, "sha256:1")
    retire(leader, "second", needed, "sha256:1")
    stored, folder = leader.machine.catalogue.stored, Folder("own", "s", row.reference)
    async with asyncio.TaskGroup() as tasks:
        running = tasks.create_task(store_keeper.StoreKeeper(leader.api, Mock()).run())
        await wait_until(lambda: bool(stored.garbage))
        kept = [*stored.retired]
        leader.run(BeginUpload(folder, row.id), FinishUpload(StoredCopy(folder)))
        await wait_until(lambda: not stored.retired)
        running.cancel()
    assert kept == ["needed"]


async def test_the_image_of_a_removed_snapshot_stays_for_a_sandbox_that_has_started_from_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(store_keeper, "_SWEEP_MIN_S", 0.001)
    leader, row = Leader(), replace(snapshot_of("sha256:1"), reference="snapshot://ready")
    leader.run(PutSaved(row))
    retire(leader, "needed", "app:1", "sha256:1")
    retire(leader, "first", "b.2//app:1")
    stored = leader.machine.catalogue.stored
    async with asyncio.TaskGroup() as tasks:
        running = tasks.create_task(store_keeper.StoreKeeper(leader.api, Mock()).run())
        await wait_until(lambda: "first" in stored.garbage)
        leader.create_in_state(SandboxState.READY, image=row.reference)
        leader.run(RemoveSaved(row.reference, row.id))
        retire(leader, "second", "b.2//app:1")
        await wait_until(lambda: "second" in stored.garbage)
        kept = [*stored.retired]
        leader.report(ObservedState.DELETED)
        await wait_until(lambda: not stored.retired)
        running.cancel()
    assert kept == ["needed"]


async def test_a_snapshot_starts_with_the_retired_copy_of_its_image() -> None:
    leader, image = Leader(), image_pb2.FindImageResponse(config=b"old", content_digest="c")
    other = image_pb2.FindImageResponse(config=b"other")
    leader.agents["FindImage"] = lambda _, it: image if it.stored_folder == "old" else other
    row = snapshot_of(digest_of(image), "c")
    leader.run(register(labels=((OBJECT_STORE_LABEL, "s"),)), PutSaved(row))
    retire(leader, "with-other-layers", "a.1//app:1", digest_of(image), "d")
    retire(leader, "old", "a.1//app:1", digest_of(image), "c")
    request = image_pb2.FindImageRequest(image="a.1//app:1", digest=digest_of(image))
    found = await find_images(leader.api, leader.machine, request, snapshot=row.reference)
    assert [each.is_from_store for each, _ in found] == [True]


async def test_the_removals_of_one_project_do_not_stop_the_uploads_of_another(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(store_keeper, "_SWEEP_MIN_S", 0.001)
    monkeypatch.setattr(store_keeper, "_RELEASED_MAX", 1)
    monkeypatch.setattr(store_keeper, "_SWEEP_MAX_S", 0.001)
    leader, attempts = Leader(), list[object]()

    def fail(_: str, request: object) -> None:
        attempts.append(request)
        raise WrongStateError("the store is slow")

    leader.agents["RemoveFolder"] = fail
    leader.run(register(labels=((OBJECT_STORE_LABEL, "s"),)))
    for number in range(6):
        retire(leader, f"old-{number}", "a.1//app:1")
    monkeypatch.setattr(stored_module, "GARBAGE_MAX", 4)
    async with asyncio.TaskGroup() as tasks:
        running = tasks.create_task(store_keeper.StoreKeeper(leader.api, Mock()).run())
        await wait_until(lambda: len(attempts) > 30)
        running.cancel()
    assert leader.machine.catalogue.stored.begin(Folder("new", "s", "b.2//app:1"))
