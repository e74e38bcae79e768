"""Images and snapshots of one region in another: east has one node, and west has two."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from functools import partial
from typing import Any

import grpc
import pytest
import pytest_asyncio
from prism.image.v1 import image_pb2
from prism.region.v1 import transfer_pb2_grpc

from prism_client import AsyncPrism, NotFoundError, PrismError
from prism_daemon_base.caller import Role
from tests import needs
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import ControlNode
from tests.rigs.image_builder import busybox_image
from tests.rigs.registry import Registry
from tests.rigs.tokens import bearer, create, failure
from tests.rigs.waiting import wait_for

pytestmark = [
    pytest.mark.asyncio(loop_scope="module"),
    needs.root,
]
WEST_NODES = ("w1", "w2")
#: No registry has it: nothing listens on port 9.
APP = "127.0.0.1:9/team/app:1"
#: The leader tells a node to drop the old version of an image at any time. Here that order always
#: comes while the node gets the new version, as it does if the image is large.
_DROPS_DURING_TRANSFER = """
import asyncio
from prism_agent.data.images.assembler import ImageAssembler
take = ImageAssembler.take
async def take_slowly(self, transfer, *arguments):
    layers = await take(self, transfer, *arguments)
    while "regions/app" in transfer.name.name and self._table.find(transfer.name):
        await asyncio.sleep(0.01)
    return layers
ImageAssembler.take = take_slowly
"""
_CURRENT_NAMES = "from prism_control.regions import directory\ndirectory._IMAGES_AGE_MAX_S = -1"


@dataclass(frozen=True)
class Regions:
    """Two regions with the projects red and blue.

    Attributes:
        west: A control node of west that does not lead.
        token: An operator's token of east.
        base, taken: Two names of an image in the registry.
    """

    east: ControlNode
    west: ControlNode
    token: str
    base: str
    taken: str

    def client(self, region: str, project: str) -> AsyncPrism:
        node = self.east if region == "east" else self.west
        return AsyncPrism(node.api, token=self.token, project=project, request_timeout=60)

    async def build(self, project: str, image: str, text: str) -> str:
        """Make an image with a file in east, and return its digest."""
        async with self.client("east", project) as prism, prism.create(self.base) as sandbox:
            await sandbox.files.write("/version", text)
            who = bearer(self.token, project)
            return self.east.call("CommitSandbox", who, sandbox=sandbox.id, image=image).digest

    def pull(self, project: str, image: str) -> str:
        """Pull an image on one node of west, and return its digest."""
        who = bearer(self.token, project)
        *_, last = self.west.call("PullImage", who, image=image, node=WEST_NODES[0])
        return last.image.digest

    def sent(self, method: str) -> int:
        """Return how many calls of west east has served."""
        lines = self.east.get("/metrics")[1].splitlines()
        wanted = ("grpc_server_handled_total", "RegionTransferService", f'"{method}"')
        return sum(int(float(it.split()[-1])) for it in lines if all(x in it for x in wanted))

    def is_reported(self, image: str) -> bool:
        """Return whether the control node of east has learned that its node has an image."""
        return image in str(self.east.call("GetNode", bearer(self.token, "red"), node="e1"))


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def regions(
    registry: Registry, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[Regions]:
    directory = tmp_path_factory.mktemp("regions")
    base = registry.push(busybox_image(directory / "layout"), "regions/base:1")
    taken = registry.push(directory / "layout", "regions/app:1")
    registry.push(directory / "layout", "regions/away:1")
    agents: dict[str, Any] = {
        "agent_flags": ["--on-exit=delete"],
        "agent_prelude": _DROPS_DURING_TRANSFER,
    }
    async with (
        Cluster(directory / "east", agents=["e1"], prelude=_CURRENT_NAMES, **agents) as first,
        Cluster(directory / "west", 2, agents=WEST_NODES, **agents) as west,
    ):
        east = first.control
        token = create(east, "root", Role.OPERATOR)
        for name in ("red", "blue"):
            east.call("CreateProject", bearer(token), name=name)
        addresses = [node.api for node in west.nodes]
        its_token = create(west.leader(), "root", Role.OPERATOR)
        # A node that has not heard of the first token lets everybody in.
        wait_for("all need tokens", lambda: all(map(failure, west.nodes)))
        join = {"name": "west", "api_addresses": addresses, "token": its_token, "here": "east"}
        east.call("JoinRegion", bearer(token), **join)
        follower = west.followers()[0]
        wait_for("west knows the projects", lambda: not failure(follower, token, "blue"))
        yield Regions(east, follower, token, base, taken)


async def versions(prism: AsyncPrism, image: str = "host", **options: Any) -> set[str]:
    """Start sandboxes on all nodes of west at once, and return what their file says."""

    async def read(node: str) -> str:
        async with prism.create(image, node_selector={"n": node}, **options) as sandbox:
            return await sandbox.files.read("/version")

    return set(await asyncio.gather(*map(read, WEST_NODES * 2)))


async def test_an_image_is_copied_once_and_only_for_its_project(regions: Regions) -> None:
    async with regions.client("west", "red") as west:
        first = await regions.build("red", regions.taken, "one")
        # Somebody else's image in the registry has the same name.
        wait_for("east knows of it", partial(regions.is_reported, regions.taken))
        assert await versions(west, regions.taken) == {"one"}
        # Each of the two layers comes in three calls: its index, its file system, and the rest.
        assert regions.sent("ReadChunks") == 6

        assert regions.pull("blue", regions.taken) != first
        # Even an operator cannot pretend to be a region.
        by_digest = image_pb2.FindImageRequest(image=regions.taken, digest=first)
        stub = transfer_pb2_grpc.RegionTransferServiceStub(regions.east.channel)
        with pytest.raises(grpc.RpcError, match="only other regions"):
            stub.FindImage(by_digest, metadata=bearer(regions.token, "red"))

        # The copy stays until a pull gets the new version, for all nodes.
        second = await regions.build("red", regions.taken, "two")
        assert regions.pull("red", regions.taken) == second
        assert await versions(west, regions.taken) == {"two"}
        assert regions.sent("ReadChunks") == 9


async def test_a_snapshot_comes_with_its_image_and_its_settings(regions: Regions) -> None:
    async with regions.client("east", "red") as east, regions.client("west", "red") as west:
        await regions.build("red", APP, "image")
        async with east.create(APP, env={"A": "1"}) as web:
            await web.files.write("/version", "saved")
            await web.snapshot("first")
            await web.snapshot("second")
            await web.files.write("/answer", "42")
            submission = await web.submission("first", ["/answer"])
        # Only the snapshots know this image now.
        await regions.build("red", APP, "later")
        before = regions.sent("ReadChunks")
        assert await versions(west, snapshot="first") == {"saved"}
        # The image and the disk need about 8 requests. Only one of the nodes makes them.
        assert 0 < regions.sent("ReadChunks") - before < 12
        async with west.create(snapshot="first") as copy:
            assert (await copy.exec("echo $A")).stdout == "1\n"
        async with west.create_grader(submission) as grader:
            assert await grader.files.read("/answer") == "42"
        assert await versions(west, APP) == {"later"}
        async with regions.client("west", "blue") as blue:
            with pytest.raises(NotFoundError):
                await blue.snapshots.pull("first")

        # A copy does not bring back a snapshot that was removed. It counts for the quota.
        await east.snapshots.delete("first")
        with pytest.raises(NotFoundError):
            await east.snapshots.get("first")
        regions.east.call(
            "UpdateProject", bearer(regions.token), name="red", quota={"snapshots": 1}
        )
        get = partial(regions.west.call, "GetProject", bearer(regions.token), name="red")
        wait_for("west knows the quota", lambda: get().quota.snapshots)
        with pytest.raises(PrismError, match="1 of 1 snapshots in use"):
            await west.snapshots.pull("second")
        await west.snapshots.delete("first")
        await west.snapshots.pull("second")
        assert [each.name for each in await west.snapshots.list()] == ["second"]


async def test_the_sending_region_checks_the_policy(regions: Regions) -> None:
    """Each region has its own settings for the default project, so west knows of no rule."""
    async with regions.client("east", "default") as east, regions.client("west", "default") as west:
        await regions.build("default", APP, "secret")
        async with east.create(APP) as web:
            await web.snapshot("records")
        regions.east.call(
            "UpdateProject", bearer(regions.token), name="default", regions="east,eu-*"
        )
        before = regions.sent("ReadChunks")
        for attempt in (
            lambda: west.create(APP),
            lambda: west.images.pull(APP),
            lambda: west.create(snapshot="records"),
            lambda: west.snapshots.pull("records"),
        ):
            with pytest.raises(PrismError, match=r"must stay in .*eu-\*, so .* not copied to west"):
                await attempt()
        assert regions.sent("ReadChunks") == before


async def test_a_mount_comes_from_another_region_with_the_same_data_or_not_at_all(
    regions: Regions,
) -> None:
    name = "127.0.0.1:9/team/mounted:1"
    mounts = [f"{name}:/version:subpath=version"]
    # An earlier test has set a quota.
    regions.east.call("UpdateProject", bearer(regions.token), name="red", quota={"snapshots": 0})
    await regions.build("red", name, "old")
    async with regions.client("east", "red") as prism:
        async with prism.create(regions.base, mounts=mounts) as sandbox:
            await sandbox.snapshot("mounts-old")
        await regions.build("red", name, "new")
        async with prism.create(regions.base, mounts=mounts) as sandbox:
            await sandbox.snapshot("mounts-new")
    async with regions.client("west", "red") as prism:
        assert await versions(prism, mounts=mounts) == {"new"}
        assert await versions(prism, snapshot="mounts-new") == {"new"}
        with pytest.raises(PrismError) as refused:
            await prism.create(snapshot="mounts-old", node_selector={"n": WEST_NODES[0]})
        assert refused.value.reason == "MOUNT_REPLACED"
    async with regions.client("west", "blue") as prism:
        with pytest.raises(PrismError, match="team/mounted"):
            await prism.create(mounts=mounts, node_selector={"n": WEST_NODES[0]})


async def test_without_the_other_region_registries_work(regions: Regions) -> None:
    """This is the last test, because east does not come back."""
    away = regions.base.replace("/base:", "/away:")
    await regions.build("blue", away, "not from the registry")
    # The names of images travel with the tokens.
    made = regions.east.call(
        "CreateToken", bearer(regions.token), name="later", role="ROLE_OPERATOR"
    )
    wait_for("west has the names", lambda: not failure(regions.west, made.secret, "blue"))
    regions.east.kill()
    async with regions.client("west", "blue") as west:
        with pytest.raises(PrismError, match="was saved in another region"):
            await west.create(away)
        reason = regions.west.reason("PullImage", bearer(regions.token, "blue"), image=away)
        assert reason == "REGION_UNREACHABLE"
        await west.images.pull(regions.base)
        with pytest.raises(PrismError, match="the region east does not answer, and may have it"):
            await west.create(APP)
