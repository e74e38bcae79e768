"""The quotas for images and snapshots of projects."""

import asyncio
import contextlib
import dataclasses
import time
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace
from prism.image.v1 import image_pb2

from prism_contract.errors import QuotaExceededError
from prism_contract.image_names import add_owner, split_owner
from prism_control.data.expected_images import ExpectedImages
from prism_control.data.quota import StoredQuota, stored_amounts
from prism_control.state.commands import Command, DeleteSandbox, SetNodeImages
from prism_control.state.model import SandboxState
from prism_control.state.nodes import IMAGE_LABEL, Inventory, ReportedObject
from prism_control.state.objects import Kind
from prism_control.state.projects import CreateProject, Quota
from prism_control.state.results import Result
from prism_control.state.saved_copies import PutCopy
from tests.rigs.leader import Leader
from tests.rigs.state_builders import create, register
from tests.unit.memory import items_in

#: The id of a snapshot that the catalogue does not know.
UNKNOWN = "@ffffffffffff-1-0"


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("prism_control.data.records._REPORT_TIMEOUT_S", 0.1)


class Node(Leader):
    """A leader with a node that stores images and snapshots of the project `p`."""

    def __init__(self, quota: Quota) -> None:
        super().__init__()
        self.run(CreateProject("r", "p", quota, 1, project_id="pj-1"), register("n1"))
        self.owner = self.machine.image_owner("p")
        # Any other call to a node fails the test.
        self.agents = {"DeleteImage": lambda _, request: self._remove(request.image)}

    def _remove(self, name: str) -> image_pb2.DeleteImageResponse:
        self.run(SetNodeImages("n1", "i1", (), gone=(name,)))
        return image_pb2.DeleteImageResponse()

    def store(self, reference: str, size_bytes: int, node_id: str = "n1") -> None:
        """Let a node report a size. Images are named after their digests."""
        item = ReportedObject(reference, False, size_bytes, True, split_owner(reference)[1])
        self.run(SetNodeImages(node_id, "i1", (), Inventory((item,)), ()))


@pytest.mark.parametrize("prefix", ["p.1//app:", "snapshot://p.1/"])
@pytest.mark.parametrize(
    "limits", [Quota(images=2, snapshots=2), Quota(image_bytes=10, snapshot_bytes=10)]
)
async def test_uploads_at_the_same_time_do_not_exceed_a_limit_together(
    limits: Quota, prefix: str
) -> None:
    node = Node(limits)
    all_began = asyncio.Barrier(3)
    machine = node.machine
    quota = node.quota
    old = node.save(f"{prefix}old", size_bytes=1)

    async def upload(plain: str) -> None:
        room = quota.room_for_snapshot("p") if old.is_snapshot else quota.room_for_image("p", "")
        assert await room == (9 if limits.image_bytes else 0)
        await all_began.wait()
        save = node.begin_save(prefix + plain, size_bytes=5, node_id="n1")
        node.hold("n1", save.rows[0].reference)
        await quota.record(save)

    results = await asyncio.gather(*map(upload, "abc"), return_exceptions=True)
    assert [type(each) for each in results if each] == [QuotaExceededError] * 2
    assert [row.size_bytes for row in machine.catalogue.rows.values()] == [1, 5]


async def test_pulls_at_the_same_time_do_not_exceed_the_size_limit_together() -> None:
    node = Node(Quota(image_bytes=9))
    all_began = asyncio.Barrier(3)

    async def pull(plain: str) -> None:
        async with node.quota.pulling("p", f"p.1//app:{plain}") as room:
            await all_began.wait()
            node.store(f"p.1//sha256:{plain}", 5)
            room.pulled[f"sha256:{plain}"] = 5

    results = await asyncio.gather(*map(pull, "abc"), return_exceptions=True)
    assert [type(each) for each in results if each] == [QuotaExceededError] * 2
    assert stored_amounts(node.api, "p")[:2] == (1, 5)


async def test_what_has_no_name_but_is_in_use_counts_only_for_the_size_limits() -> None:
    node = Node(Quota())
    for key, name in enumerate(("p.1//app:1", "snapshot://p.1/ready")):
        row = node.save(name, size_bytes=5)
        node.run(create(f"s{key}", image=name, project="p"))
        node.remove(row)
    found = stored_amounts(node.api, "p")
    assert found.images == 0
    assert found.snapshots == 0
    assert found.image_bytes == 5
    assert found.snapshot_bytes == 5


async def test_removed_snapshots_that_machines_keep_count_for_the_size_limit() -> None:
    node = Node(Quota(snapshots=1, snapshot_bytes=10))
    node.store("snapshot://p.1/", 6)
    assert await node.quota.room_for_snapshot("p") == 4
    with pytest.raises(QuotaExceededError):
        await node.quota.record(node.begin_save("snapshot://p.1/a", size_bytes=5, origin="west"))
    node.store("snapshot://p.1/", 10)
    with pytest.raises(QuotaExceededError, match="kept by sandboxes"):
        await node.quota.room_for_snapshot("p")


async def test_the_snapshots_of_other_projects_do_not_count_for_the_default_project() -> None:
    node = Node(Quota())
    node.store(f"snapshot://{UNKNOWN}", 1)
    node.store(f"snapshot://p.1/{UNKNOWN}", 2)
    assert stored_amounts(node.api, "")[2:4] == (1, 1)


async def test_a_call_waits_for_the_report_that_frees_space() -> None:
    node = Node(Quota(snapshot_bytes=10))
    node.store("snapshot://p.1/", 10)
    asyncio.get_running_loop().call_soon(node.store, "snapshot://p.1/", 3)
    assert await node.quota.room_for_snapshot("p") == 7


async def test_a_check_takes_no_longer_with_many_objects() -> None:
    node = Node(Quota(snapshot_bytes=10**9))
    quota = StoredQuota(dataclasses.replace(node.api, submit=AsyncMock()))
    save = node.begin_save("snapshot://p.1/new", layers=(("blob", 1),))
    times_s = []
    for numbers in (range(10), range(10, 10_000)):
        for number in numbers:
            name = f"snapshot://p.1/{number}"
            node.machine.catalogue.add(replace(save.rows[0], reference=name, name=name))
        start_s = time.process_time()
        for _ in range(200):
            await quota.room_for_snapshot("p")
            await quota.admit(save, save, 0)
        times_s.append(time.process_time() - start_s)
    assert times_s[1] < 5 * times_s[0]


async def test_a_client_cannot_keep_too_much_by_cancelling_its_call() -> None:
    node = Node(Quota(image_bytes=10))
    removed = asyncio.Event()
    node.agents["DeleteImage"] = lambda *_: removed.set()
    with contextlib.suppress(asyncio.CancelledError):
        async with node.quota.pulling("p", "p.1//app:1") as room:
            room.pulled["sha256:large"] = 11  # its node has not reported it yet
            raise asyncio.CancelledError
    await removed.wait()


async def test_each_new_image_counts_once_and_only_until_a_node_has_it_or_it_has_failed() -> None:
    node = Node(Quota(images=2))
    items = [(create(f"s{k}", image=f"p.1//new:{k // 2}", project="p"), 1) for k in range(5)]
    assert list(map(type, node.quota.check_creates(items))) == [tuple] * 4 + [QuotaExceededError]
    node.store("p.1//new:0", 1)
    assert node.quota.check_creates(items[:4]) == items[:4]
    assert "2 of 2 images" in str(node.quota.check_creates(items[4:])[0])
    for key in ("s2", "s3"):
        node.create_in_state(SandboxState.FAILED, key, image="p.1//new:1", project="p")
    assert node.quota.check_creates(items[4:]) == items[4:]


async def test_hundreds_of_new_images_do_not_stop_the_leader() -> None:
    node = Node(Quota(image_bytes=10))
    labels = tuple((f"{IMAGE_LABEL}old:{number}", "") for number in range(300))
    node.run(*(register(f"n{number}", labels=labels) for number in range(10)))
    items = [(create(f"s{number}", image=f"new:{number}", project="p"), 1) for number in range(500)]
    start_s = time.process_time()
    assert node.quota.check_creates(items) == items
    assert time.process_time() - start_s < 5  # takes 0.1 s; comparing all with all took minutes


def test_ended_creates_take_no_memory_while_another_one_waits_for_the_image() -> None:
    node = Node(Quota())
    expected = ExpectedImages()
    for number in range(20):
        node.run(create(f"s{number}", image="new:1", project="p"))
        if number:
            node.run(DeleteSandbox("", b"", f"s{number}", project="p"))
        expected.record_create("p", "new:1", f"s{number}")
        assert expected.has(node.machine, "p", "new:1")
    assert items_in(expected) < 10


def test_projects_without_creates_take_no_memory() -> None:
    node = Node(Quota())
    expected = ExpectedImages()
    expected.record_create("p", "p.1//new:1", "s1")
    node.store("p.1//new:1", 1)
    assert not expected.of_project(node.machine, "p")
    assert items_in(expected) == 0


async def test_what_is_stored_and_what_is_in_progress_counts_once() -> None:
    node = Node(Quota(images=2, snapshots=1))
    node.run(register("n2"))  # it has the same
    for node_id in ("n1", "n2"):
        node.store("p.1//sha256:old", 1, node_id)
        node.store(f"snapshot://p.1/{UNKNOWN}", 1, node_id)
    with pytest.raises(QuotaExceededError, match="1 of 1 snapshots in use"):
        await node.quota.room_for_snapshot("p")
    for name in ("p.1//app:1", "p.1//app:2"):  # a pull that has stored nothing gives its room back
        async with node.quota.pulling("p", name), node.quota.pulling("p", name):
            with pytest.raises(QuotaExceededError, match="2 of 2 images in use"):
                await node.quota.room_for_image("p", "other:1")
            with pytest.raises(QuotaExceededError, match="2 of 2 images in use"):
                await node.quota.record(node.begin_save("p.1//other:1"))


async def test_an_image_makes_room_for_its_replacement_only_if_it_has_no_other_name() -> None:
    node = Node(Quota(images=1))
    for tag, digest in ("aa", "ba", "cc"):
        node.save(f"p.1//app:{tag}", id=digest)
    await node.quota.record(node.begin_save("p.1//app:c", id="d"))
    with pytest.raises(QuotaExceededError):
        await node.quota.record(node.begin_save("p.1//app:b", id="e"))


async def test_a_save_counts_during_its_commit_even_if_its_client_cancels() -> None:
    node = Node(Quota(images=1))
    proposed = asyncio.Event()
    agreed = asyncio.Event()

    async def submit(command: Command, size: int) -> Result:
        proposed.set()
        await agreed.wait()
        return await node.api.submit(command, size)

    quota = StoredQuota(dataclasses.replace(node.api, submit=submit))
    async with asyncio.TaskGroup() as group:
        first = group.create_task(quota.record(node.begin_save("p.1//app:1")))
        await proposed.wait()
        first.cancel()
    (checked,) = quota.check_creates([(create("s1", image="p.1//new:1", project="p"), 1)])
    assert isinstance(checked, QuotaExceededError)
    agreed.set()
    with pytest.raises(QuotaExceededError):
        await quota.record(node.begin_save("p.1//app:2"))


async def test_images_of_others_do_not_count() -> None:
    node = Node(Quota(images=1))
    node.store("other.1//sha256:a", 1)
    node.save("shared//app:1")
    assert stored_amounts(node.api, "p").images == 0


@pytest.mark.parametrize("prefix", ["p.1//app:", "snapshot://p.1/"])
@pytest.mark.parametrize(
    "quota", [Quota(images=2, snapshots=2), Quota(image_bytes=10, snapshot_bytes=10)]
)
async def test_a_copy_from_another_region_needs_room(quota: Quota, prefix: str) -> None:
    node = Node(quota)
    node.save(f"{prefix}old", size_bytes=5)
    await node.quota.record(node.begin_save(f"{prefix}coming", size_bytes=5, origin="west"))
    with pytest.raises(QuotaExceededError):
        await node.quota.record(node.begin_save(f"{prefix}new", size_bytes=1, origin="west"))


async def test_what_is_on_a_node_that_is_away_counts() -> None:
    node = Node(Quota())
    for reference in ("app:1", "snapshot://ready"):
        node.save(add_owner(node.owner, reference), id="id", size_bytes=5)
    found = stored_amounts(node.api, "p")
    assert found[:4] == (1, 5, 1, 5)


async def test_the_copy_of_a_saved_sandbox_does_not_count_as_a_snapshot() -> None:
    node = Node(Quota(snapshots=1))
    node.save("snapshot://p.1/own")
    node.create_in_state(SandboxState.SAVED, project="p")
    node.run(PutCopy("s1", 1, node.begin_save("snapshot://p.1/copy", kind=Kind.PAUSED)))
    assert len(node.machine.catalogue.rows) == 2
    found = stored_amounts(node.api, "p")
    assert found.snapshots == 1
