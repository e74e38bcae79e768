"""The quotas for images and snapshots of projects."""

import asyncio
import time
from types import SimpleNamespace
from typing import Any

import pytest
from prism.image.v1 import image_pb2
from prism.snapshot.v1 import snapshot_pb2

from prism_common.errors import PrismError, QuotaExceededError
from prism_common.image_names import add_owner, split_owner
from prism_control.api.projects.expected_images import ExpectedImages
from prism_control.api.projects.quota import StoredQuota
from prism_control.state import commands as c
from prism_control.state.model import IMAGE_LABEL, ObservedState
from prism_control.state.projects import CreateProject, Quota
from tests.unit.control.state.builders import Driver, create, register


class Agent:
    """A node that stores images and snapshots of the project `p`. It is also the channel to it."""

    def __init__(self, quota: Quota) -> None:
        self.driver = Driver()
        self.driver.run(CreateProject("r", "p", quota, 1), register("n1"))
        self.owner = self.driver.machine.image_owner("p")
        #: Sizes by name: images by their digests with the owner, snapshots by their names.
        self.stored: dict[str, int] = {}
        self.lists = 0
        api: Any = SimpleNamespace(machine=lambda: self.driver.machine, channel_to=lambda _: self)
        self.quota = StoredQuota(api)

    def unary_unary(self, path: str, **_: Any) -> Any:
        async def call(request: Any, **_: Any) -> Any:
            await asyncio.sleep(0)
            return getattr(self, path.rpartition("/")[2])(request)

        return call

    stream_unary = unary_stream = stream_stream = unary_unary

    def ListImages(self, _: Any) -> image_pb2.ListImagesResponse:
        self.lists += 1
        found = image_pb2.ListImagesResponse()
        for name, size in self.stored.items():
            owner, digest = split_owner(name)
            reference = add_owner(owner, f"docker.io/library/{digest[7:]}:1")
            found.images.add(digest=digest, size_bytes=size, references=[reference])
        return found

    def ListSnapshots(self, _: Any) -> snapshot_pb2.ListSnapshotsResponse:
        found = snapshot_pb2.ListSnapshotsResponse()
        for name, size in self.stored.items():
            found.snapshots.add(name=name, data_bytes=size)
        return found

    def RemoveImage(self, request: image_pb2.RemoveImageRequest) -> None:
        del self.stored[request.image]

    def DeleteSnapshot(self, request: snapshot_pb2.DeleteSnapshotRequest) -> None:
        del self.stored[request.name]


@pytest.mark.parametrize("kind", ["images", "snapshots"])
async def test_uploads_at_the_same_time_do_not_exceed_the_size_limit_together(kind: str) -> None:
    agent = Agent(Quota(image_bytes=10, snapshot_bytes=10))
    machine, quota = agent.driver.machine, agent.quota

    def name_of(plain: str) -> str:
        if kind == "images":
            return add_owner(agent.owner, f"sha256:{plain}")
        return f"{agent.owner}/{plain}"

    agent.stored[name_of("old")] = 1
    all_began = asyncio.Barrier(3)

    async def upload(plain: str) -> None:
        room = quota.image(machine, "p", "") if kind == "images" else quota.snapshot(machine, "p")
        async with room as left:
            assert left.bytes_max == 9
            await all_began.wait()
            agent.stored[name_of(plain)] = 5
            left.added.add(f"sha256:{plain}" if kind == "images" else name_of(plain))

    results = await asyncio.gather(*map(upload, "abc"), return_exceptions=True)
    refused = [each for each in results if each is not None]
    assert [type(each) for each in refused] == [QuotaExceededError] * 2
    assert sorted(agent.stored.values()) == [1, 5]


@pytest.mark.parametrize("ends_with", [asyncio.CancelledError, None])
async def test_a_client_cannot_keep_too_much_by_cancelling_its_call(
    ends_with: type[BaseException] | None,
) -> None:
    agent = Agent(Quota(image_bytes=10))
    machine = agent.driver.machine
    large = add_owner(agent.owner, "sha256:large")

    async def pull() -> None:
        async with agent.quota.image(machine, "p", "") as room:
            agent.stored |= {large: 9, add_owner(agent.owner, "sha256:other"): 9}
            room.added.add("sha256:large")
            if ends_with is not None:
                raise ends_with  # the client has cancelled the call while it got the answer

    call = asyncio.get_running_loop().create_task(pull())
    while not agent.stored:  # noqa: ASYNC110
        await asyncio.sleep(0)
    call.cancel()
    await asyncio.wait([call])
    assert call.cancelled()
    async with asyncio.timeout(10):
        while large in agent.stored:  # noqa: ASYNC110
            await asyncio.sleep(0)


async def test_each_new_image_counts_once_and_only_until_a_node_has_it() -> None:
    agent = Agent(Quota(images=2))
    items = [(create(f"s{k}", image=f"new:{k // 2}", project="p"), 1) for k in range(5)]
    checked = await asyncio.gather(*(agent.quota.check_creates([each]) for each in items))
    assert [type(each) for (each,) in checked] == [tuple] * 4 + [QuotaExceededError]
    agent.driver.run(register("n2", labels=((f"{IMAGE_LABEL}new:0", ""),)))
    assert await agent.quota.check_creates(items[4:]) == items[4:]


async def test_hundreds_of_new_images_do_not_stop_the_leader() -> None:
    agent = Agent(Quota(image_bytes=10))
    labels = tuple((f"{IMAGE_LABEL}old:{number}", "") for number in range(300))
    agent.driver.run(*(register(f"n{number}", labels=labels) for number in range(10)))
    items = [(create(f"s{number}", image=f"new:{number}", project="p"), 1) for number in range(500)]
    start_s = time.process_time()
    assert await agent.quota.check_creates(items) == items
    assert time.process_time() - start_s < 5  # takes 0.1 s; comparing all with all took minutes
    assert agent.lists == 10  # each node is asked once


async def test_a_misspelled_image_counts_only_until_its_sandbox_has_failed() -> None:
    agent = Agent(Quota(images=1))
    driver = agent.driver

    async def check(command: c.CreateSandbox) -> object:
        (found,) = await agent.quota.check_creates([(command, 1)])
        return found

    wrong = create("s1", image="pyhton:3", project="p")
    right = create("s2", image="python:3", project="p")
    assert not isinstance(await check(wrong), PrismError)
    assert isinstance(await check(right), QuotaExceededError)  # its sandbox is about to be created
    driver.run(wrong)
    driver.place("s1")
    assert isinstance(await check(right), QuotaExceededError)  # it pulls the image
    driver.report(ObservedState.FAILED, "s1")
    assert not isinstance(await check(right), PrismError)


def test_creates_that_have_ended_take_no_memory_while_another_one_waits() -> None:
    driver, expected = Driver(), ExpectedImages()
    driver.run(create("waits", image="python:3"))
    expected.add("", "python:3")
    expected.record_create("", "python:3", "waits")
    for number in range(100):
        driver.run(create(f"s{number}", image="python:3"))
        expected.record_create("", "python:3", f"s{number}")
        driver.run(c.DeleteSandbox("", b"", f"s{number}", force=True))
        assert expected.has(driver.machine, "", "python:3")
    assert len(expected._creates[""]["python:3"]) < 5


def test_removed_nodes_take_no_memory() -> None:
    driver, expected = Driver(), ExpectedImages()
    driver.run(register("n1"))
    assert not expected.is_on_node(driver.machine, "python:3")
    driver.run(c.LoseNode("n1", "i1", 0), register("n2", name="name-n1"))
    assert not expected.is_on_node(driver.machine, "python:3")
    expected.update(driver.machine, "")
    assert expected._labels.keys() == {"n2"}
