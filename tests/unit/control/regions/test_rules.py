"""What stays in a region, and what another region may read."""

from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest
from google.protobuf import empty_pb2
from prism.image.v1 import image_pb2
from prism.sandbox.v1 import sandbox_pb2
from prism.snapshot.v1 import snapshot_pb2

from prism_contract.errors import NotFoundError, PermissionDeniedError, WrongStateError
from prism_contract.image_names import SNAPSHOT
from prism_contract.regions import matches
from prism_control.api.regions import exports
from prism_control.api.regions.placing import RegionPlacer
from prism_control.api.regions.router import RegionRouter
from prism_control.data.copies.regions import OtherRegions
from prism_control.data.copies.sources import digest_of
from prism_control.scheduler.regions import Offer, is_tied
from prism_control.state.projects import NO_QUOTA, CreateProject, Placement, UpdateProject
from prism_control.state.regions import PutRegions, RegionRow
from prism_control.state.specs import ImageMount
from prism_daemon_base import caller, tokens
from prism_daemon_base.caller import Caller
from tests.rigs.leader import CALL, Leader
from tests.rigs.state_builders import create, register, spec


class East(Leader):
    """The region `east`. Its node has an image and a snapshot, and `west` calls for a project."""

    def __init__(self, regions: str = "", origin: str = "") -> None:
        super().__init__()
        self.run(
            PutRegions((RegionRow("west", "cl-w", ("w1:8008",), tokens.digest("of-west"), 5),)),
            CreateProject("r", "p", NO_QUOTA, 1, regions, project_id="pj-1"),
        )
        self.image = image_pb2.FindImageResponse(config=b"{}", is_complete=True)
        self.agents["FindImage"] = lambda *_: self.image
        self.run(register())
        self.saved = self.save("p.1//app:1", "n1", id=digest_of(self.image), origin=origin)
        self.save("snapshot://p.1/ready", "n1", origin=origin)
        self.service = exports.RegionTransferServicer(replace(self.api, region=lambda: "east"))
        call_as("of-west", "pj-1")

    async def read(self, kind: str) -> object:
        if kind == "image":
            return await self.service.FindImage(image_pb2.FindImageRequest(image="app:1"), CALL)
        return await self.service.GetSnapshot(snapshot_pb2.GetSnapshotRequest(name="ready"), CALL)


def call_as(secret: str, project_id: str) -> None:
    caller.identity.set(Caller(project="p"))
    caller.metadata.set([tokens.to_metadata(secret), (exports.PROJECT_ID, project_id)])


both_kinds = pytest.mark.parametrize("kind", ["image", "snapshot"])


@both_kinds
async def test_only_a_region_with_the_same_project_gets_its_data(kind):
    east = East()
    await east.read(kind)
    call_as("of-an-operator", "pj-1")
    with pytest.raises(PermissionDeniedError):
        await east.read(kind)
    call_as("of-west", "pj-2")
    with pytest.raises(NotFoundError, match="another project with this name"):
        await east.read(kind)


@both_kinds
async def test_data_is_not_sent_to_a_region_that_the_project_may_not_use(kind):
    with pytest.raises(WrongStateError, match="not copied to west"):
        await East("east,eu-*").read(kind)


@both_kinds
async def test_a_copy_is_not_passed_on(kind):
    east = East(origin="asia")
    with pytest.raises(NotFoundError):
        await east.read(kind)


async def test_a_digest_only_opens_images_of_the_project():
    """Digests are no secrets. A node has the image, but nothing of this project refers to it."""
    east = East()
    east.remove(east.saved)
    east.save("app:1", "n1", id=east.saved.id)
    request = image_pb2.FindImageRequest(image="app:1", digest=east.saved.id)
    with pytest.raises(NotFoundError):
        await east.service.FindImage(request, CALL)
    east.save("snapshot://p.1/its", base=east.saved.id)
    assert (await east.service.FindImage(request, CALL)).config == east.image.config


async def test_a_removed_shared_image_is_sent_only_for_a_snapshot_of_the_project():
    east = East()
    east.remove(east.saved)
    shared = east.save("shared//app:1", "n1", id=east.saved.id)
    east.save("snapshot://of-another-project", parent=shared.reference)
    request = image_pb2.FindImageRequest(image="app:1", digest=shared.id)
    await east.service.FindImage(request, CALL)
    east.remove(shared)
    with pytest.raises(NotFoundError):
        await east.service.FindImage(request, CALL)
    east.save("snapshot://p.1/its", parent=shared.reference)
    assert (await east.service.FindImage(request, CALL)).config == east.image.config


@pytest.mark.parametrize(
    "path",
    [
        "/prism.volume.v1.VolumeService/CreateVolume",
        "/prism.secret.v1.SecretService/CreateSecret",
        "/prism.image.v1.RegistryService/Login",
        "/prism.image.v1.ImageService/PullImage",
        "/prism.image.v1.ImageService/ImportImage",
    ],
)
async def test_a_region_stores_nothing_of_a_project_that_must_stay_elsewhere(path):
    east = East("west")
    router = RegionRouter(lambda: east.machine, east.read_barrier, lambda: "east", Mock())
    with pytest.raises(WrongStateError) as caught:
        await router.route(path, empty_pb2.Empty(), CALL, None)
    assert caught.value.reason == "REGION_NOT_ALLOWED"


def test_a_pattern_matches_the_whole_name():
    names = ("eu-1", "west", "us-a", "not-eu-1", "west-2", "us-ab")
    assert [name for name in names if matches(name, "eu-*,west,*-a")] == ["eu-1", "west", "us-a"]


@pytest.mark.parametrize("field", ["volumes", "secrets", "private", "node_selector", "image"])
def test_a_sandbox_that_needs_something_of_its_region_stays(field):
    assert not is_tied(spec())
    assert is_tied(spec(**{field: f"{SNAPSHOT}ready" if field == "image" else (Mock(),)}))


def test_a_sandbox_that_mounts_a_snapshot_stays():
    assert not is_tied(spec(image_mounts=(ImageMount("app", "/app"),)))
    assert is_tied(spec(image_mounts=(ImageMount(f"{SNAPSHOT}ready", "/data"),)))


async def test_regions_that_the_project_may_not_use_are_not_asked():
    for regions, asked in (("", ["west"]), ("east", [])):
        east = East(regions)
        others = OtherRegions(replace(east.api, region=lambda: "east"), Mock())
        found = others.to_ask(east.machine, east.machine.image_owner("p"))
        assert [row.name for row in found] == asked


async def place(east: East, batch: sandbox_pb2.BatchCreateSandboxesRequest) -> list[str | None]:
    """Return the regions that `east` chooses if only `west` has room. None means `east`."""
    east.run(
        PutRegions((RegionRow("east", "cl-e", ("e1:8008",), b"of-east", 5),)),
        UpdateProject("p", NO_QUOTA, 1, placement=Placement.NEAREST),
    )
    room = Mock(offers=[Offer(None, 0.0, {}, {}, {"slots": 10})])
    exchange = Mock(contacts={"cl-w": Mock(problem="", round_trip_s=0.1, summary=room)})
    own = Mock(summary=lambda: (Mock(offers=[]),))
    calls = AsyncMock()
    placer = RegionPlacer(replace(east.api, region=lambda: "east"), own, lambda: exchange, calls)
    await placer.create_batch(AsyncMock(), batch, 60)
    return list(calls.spread.call_args.args[3])


async def test_a_sandbox_that_uses_the_default_recording_of_its_project_stays():
    east = East()
    east.run(UpdateProject("p", NO_QUOTA, 1, downloads="replay:deps"))
    egress = {"mode": "NETWORK_MODE_EGRESS", "allow_dns": [{"name": "example.org"}]}
    specs = [{"network": egress}, {"network": egress, "downloads": "direct"}, {}]
    requests = [{"request_id": f"r-{index}", "spec": each} for index, each in enumerate(specs)]
    batch = sandbox_pb2.BatchCreateSandboxesRequest(requests=requests)
    assert await place(east, batch) == [None, "west", "west"]


@pytest.mark.parametrize(("taken", "region"), [("a", None), ("b", None), ("other", "west")])
async def test_a_gang_stays_if_any_of_its_names_is_taken(taken, region):
    east = East()
    east.run(create(taken, project="p"))
    requests = [{"request_id": f"gang-{name}", "name": name} for name in "ab"]
    batch = sandbox_pb2.BatchCreateSandboxesRequest(requests=requests, all_or_nothing=True)
    assert await place(east, batch) == [region, region]
