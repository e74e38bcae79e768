"""Images and snapshots: who may read them, when they are removed, and who gets a name."""

import asyncio

import pytest
from prism.image.v1 import image_pb2 as pb
from prism.snapshot.v1 import snapshot_pb2

from prism_contract.errors import (
    AlreadyExistsError,
    InvalidArgumentError,
    NotFoundError,
    PermissionDeniedError,
    UnauthenticatedError,
    WrongStateError,
)
from prism_control.api.agent_answers import WrongAnswerError
from prism_control.api.copies.regions import PROJECT_ID
from prism_control.api.images.image_sources import ImageTransferServicer
from prism_control.api.images.search import digest_of
from prism_control.api.images.service import ImageServicer
from prism_control.api.images.users import check_unused, wait_unused
from prism_control.api.regions.exports import RegionTransferServicer
from prism_control.api.snapshots.service import SnapshotServicer
from prism_control.state import commands as c
from prism_control.state.catalogue import PutSaved, SavedRow
from prism_control.state.model import Original, Originals, SandboxState
from prism_control.state.projects import NO_QUOTA, CreateProject
from prism_control.state.regions import PutRegions, RegionRow
from prism_daemon_base import caller, tokens
from tests.unit.control.api.leader import CALL, Leader
from tests.unit.control.state.builders import Driver, register
from tests.unit.control.state.test_moves import moving

IMAGE = pb.FindImageResponse(config=b"{}", is_complete=True)
DIGEST = digest_of(IMAGE)
NAME = "docker.io/library/python:3"


def found(*references: str, in_use: bool = True, node: str = "n1") -> pb.Image:
    copy = pb.ImageCopy(node_id=node, node_name=f"name-{node}", in_use=in_use)
    return pb.Image(digest=DIGEST, references=references, copies=[copy])


def test_an_image_in_use_can_only_lose_one_of_several_names() -> None:
    driver = Driver()
    driver.run(CreateProject("", "other", NO_QUOTA, 1))
    driver.create_in_state(SandboxState.READY, "s9", image="python:3", project="other")
    driver.create_in_state(SandboxState.READY, "s1", image="python:3")
    for reference in ("python:3", DIGEST):
        # Users of other projects are not named.
        with pytest.raises(WrongStateError, match="used by sandbox name-s1 on name-n1,"):
            check_unused(
                driver.machine, reference, [found(NAME), found(NAME, in_use=False, node="n2")]
            )
    check_unused(driver.machine, "python:3", [found(NAME, f"{NAME}.12")])
    check_unused(driver.machine, DIGEST, [found(NAME, f"evals.17//{NAME}")])


@pytest.mark.parametrize("image", ["python:3", "snapshot://a"])
async def test_removal_waits_for_a_sandbox_that_is_being_deleted(image: str) -> None:
    driver, asked = Driver(), 0
    driver.create_in_state(SandboxState.DELETING, "s1", image=image)

    async def ask() -> tuple[list[pb.Image], None]:
        nonlocal asked
        asked += 1
        return [found(NAME, in_use=asked < 3)], None

    await wait_unused(lambda: driver.machine, "python:3", ask)
    assert asked == 3


@pytest.fixture
def leader() -> Leader:
    """The nodes have IMAGE, which only the snapshot `its` names. Digests are no secrets."""

    def find_image(_node: str, request: pb.FindImageRequest) -> pb.FindImageResponse:
        if request.digest != DIGEST:  # without it, agents only find what the project names
            raise NotFoundError("no such image")
        return IMAGE

    def get_snapshot(_node: str, request: snapshot_pb2.GetSnapshotRequest) -> snapshot_pb2.Snapshot:
        return snapshot_pb2.Snapshot(id="snap-1")

    made = Leader()
    made.run(*(register(key, address=key) for key in ("n1", "n2")))
    for name in ("its", "another", "of-host", "p.new/ready"):
        details = snapshot_pb2.Snapshot(image_digest=DIGEST if name == "its" else "")
        row = SavedRow(f"snapshot://{name}", "snap-1", details=details.SerializeToString())
        made.run(PutSaved(row))
    made.agents = {"FindImage": find_image, "GetSnapshot": get_snapshot}
    return made


async def test_a_node_reads_only_the_images_that_its_sandboxes_need(leader: Leader) -> None:
    servicer = ImageTransferServicer(leader.api, leader.copies)

    async def find(image: str, digest: str) -> pb.FindImageResponse:
        request = pb.FindImageRequest(image=image, digest=digest, node_id="n1")
        return await servicer.FindImage(request, CALL)

    for key, image in enumerate(("snapshot://a-lost", "snapshot://of-host", "node:22")):
        leader.create_in_state(SandboxState.SCHEDULED, f"s{key}", image=image)
    for digest in ("", DIGEST):
        with pytest.raises(PermissionDeniedError, match="no sandbox of node"):
            await find("secret:1", digest)
    with pytest.raises(NotFoundError):
        await find("node:22", DIGEST)
    leader.create_in_state(SandboxState.SCHEDULED, "s9", image="snapshot://its")
    assert await find("secret:1", DIGEST) == IMAGE


@pytest.mark.parametrize(
    ("missing", "similar"),
    [
        ("localhost/shop:latest", "localhost/shop:v1"),
        ("localhost/shpo:v1", "localhost/shop:v1"),
        ("shop:v1", "localhost/shop:v1"),
        ("localhost/base:2", "localhost/base:1"),
        ("localhost/secret:2", ""),
        ("localhost/its:v1", ""),
    ],
)
async def test_a_missing_image_names_a_similar_one_of_its_project(
    leader: Leader, missing: str, similar: str
) -> None:
    names = ["localhost/shop:v1", "shared//localhost/base:1", "b.2//localhost/secret:1"]
    names += (f"localhost/task:{number}" for number in range(40))
    leader.run(*(PutSaved(SavedRow(name, DIGEST, node_id="n2")) for name in names))
    leader.create_in_state(SandboxState.SCHEDULED, image=missing)
    request = pb.FindImageRequest(image=missing, node_id="n1")
    with pytest.raises(NotFoundError) as caught:
        await ImageTransferServicer(leader.api, leader.copies).FindImage(request, CALL)
    assert caught.value.metadata.get("similar", "") == (similar and f"did you mean {similar}?")


async def test_a_digest_cannot_name_the_image_of_another_project(leader: Leader) -> None:
    leader.run(PutSaved(SavedRow("b.2//secret:1", DIGEST, node_id="n2")))
    leader.create_in_state(SandboxState.SCHEDULED, image="app:1")
    request = pb.FindImageRequest(image="app:1", digest="b.2//secret:1", node_id="n1")
    with pytest.raises(InvalidArgumentError, match="a digest is"):
        await ImageTransferServicer(leader.api, leader.copies).FindImage(request, CALL)
    with pytest.raises(InvalidArgumentError, match="a digest is"):
        await RegionTransferServicer(leader.api).FindImage(request, CALL)


async def test_a_region_reads_only_the_images_of_the_project(leader: Leader) -> None:
    leader.run(PutRegions((RegionRow("west", "cl-w", ("w1:8008",), tokens.digest("secret"), 5),)))
    caller.metadata.set([tokens.to_metadata("secret")])

    async def find(snapshot: str) -> pb.FindImageResponse:
        request = pb.FindImageRequest(image="app:1", digest=DIGEST, snapshot=snapshot)
        return await RegionTransferServicer(leader.api).FindImage(request, CALL)

    for snapshot in ("", "another"):
        with pytest.raises(NotFoundError):
            await find(snapshot)
    assert await find("its") == IMAGE


async def test_a_region_reads_nothing_of_another_project_of_the_same_name(leader: Leader) -> None:
    west = RegionRow("west", "cl-w", ("w1:8008",), tokens.digest("secret"), 5)
    leader.run(PutRegions((west,)), CreateProject("", "p", NO_QUOTA, 1, project_id="pj-new"))
    caller.identity.set(caller.Caller(project="p"))

    async def find(project_id: str) -> snapshot_pb2.Snapshot:
        caller.metadata.set([tokens.to_metadata("secret"), (PROJECT_ID, project_id)])
        request = snapshot_pb2.GetSnapshotRequest(name="ready")
        return await RegionTransferServicer(leader.api).GetSnapshot(request, CALL)

    await find("pj-new")
    with pytest.raises(NotFoundError, match="another project with this name"):
        await find("pj-old")


async def test_a_call_reads_nothing_after_its_token_is_gone(leader: Leader) -> None:
    caller.identity.set(caller.Caller(token_id="tk-of-a-deleted-project"))
    servicer = ImageServicer(leader.api, leader.quota, leader.copies)
    with pytest.raises(UnauthenticatedError):
        await servicer.ListImages(pb.ListImagesRequest(), CALL)


async def test_new_image_takes_its_name_from_all_nodes_but_its_own(leader: Leader) -> None:
    def commit(_node: str, request: pb.CommitSandboxRequest) -> pb.Image:
        originals = Originals((Original(request.image, DIGEST),))
        leader.run(c.SetNodeImages("n1", "i1", (request.image,), originals))  # before it returns
        return pb.Image(digest=DIGEST)

    forgotten = {}
    leader.agents = {"CommitSandbox": commit, "DeleteImage": forgotten.setdefault}
    leader.create_in_state(SandboxState.READY)
    request = pb.CommitSandboxRequest(sandbox="s1", image="app:1")
    await ImageServicer(leader.api, leader.quota, leader.copies).CommitSandbox(request, CALL)
    assert forgotten == {"n2": pb.DeleteImageRequest(image="app:1", reference_only=True)}


async def test_a_repeated_request_does_not_free_the_name_of_a_snapshot_too_early(
    leader: Leader,
) -> None:
    leader.create_in_state(SandboxState.READY)
    servicer = SnapshotServicer(leader.api, leader.quota, leader.copies.regions)
    refusal, slow = asyncio.Future(), asyncio.Future()
    refusal.set_exception(WrongStateError("the disk is busy"))
    answers = [refusal, slow]
    leader.agents["CreateSnapshot"] = lambda *_: answers.pop()

    async def create(request_id: str) -> None:
        request = snapshot_pb2.CreateSnapshotRequest(sandbox="s1", name="a", request_id=request_id)
        await servicer.CreateSnapshot(request, CALL)

    async with asyncio.TaskGroup() as tasks:
        first = tasks.create_task(create("one"))
        await asyncio.sleep(0)
        with pytest.raises(WrongStateError):
            await create("one")
        with pytest.raises(AlreadyExistsError, match="is being created"):
            await create("two")
        first.cancel()


@pytest.mark.parametrize(
    "false", [pb.FindImageResponse(config=b"[]"), pb.FindImageResponse(config=b"{}")]
)
async def test_only_the_image_of_the_catalogue_is_passed_on(
    leader: Leader, false: pb.FindImageResponse
) -> None:
    """The second one has the right configuration, but other indexes of its layers."""
    true = pb.FindImageResponse(config=b"{}", content_digest="true")
    answers = {"n2": false, "n3": true}
    leader.run(register("n3", address="n3"))
    leader.agents["FindImage"] = lambda node, _: answers.get(node, false)
    leader.create_in_state(SandboxState.SCHEDULED, image="app:1")
    servicer = ImageTransferServicer(leader.api, leader.copies)
    request = pb.FindImageRequest(image="app:1", node_id="n1")
    with pytest.raises(NotFoundError):
        await servicer.FindImage(request, CALL)
    leader.run(PutSaved(SavedRow("shared//app:1", DIGEST, "true", node_id="n2")))
    assert (await servicer.FindImage(request, CALL)).content_digest == "true"
    del answers["n3"]
    with pytest.raises(WrongStateError, match="no node has a copy"):
        await servicer.FindImage(request, CALL)


@pytest.mark.parametrize(
    ("snapshot", "saved_as", "asked"),
    [
        ("a.1/gone", "a.1//app:1", ("a.1//app:1", DIGEST)),
        ("a.1/gone", "shared//app:1", ("a.1//app:1", DIGEST)),
        ("a.1/gone", "b.2//app:1", (f"a.1//{DIGEST}", "")),
        ("b.2/gone", "a.1//app:1", None),
    ],
)
async def test_a_sandbox_whose_snapshot_is_gone_loads_only_images_of_its_project(
    leader: Leader, snapshot: str, saved_as: str, asked: tuple[str, str] | None
) -> None:
    requests = set[tuple[str, str]]()

    def find_image(_: str, request: pb.FindImageRequest) -> pb.FindImageResponse:
        requests.add((request.image, request.digest))
        raise NotFoundError("no such image")

    leader.agents["FindImage"] = find_image
    leader.agents["GetSnapshot"] = lambda *_: pytest.fail("a read must not wait for all nodes")
    leader.api.memory.remember(SavedRow(f"snapshot://{snapshot}", "used-up", node_id="n2"))
    leader.run(PutSaved(SavedRow(saved_as, DIGEST, node_id="n2")))
    leader.create_in_state(SandboxState.READY, image=f"snapshot://{snapshot}")
    servicer = ImageTransferServicer(leader.api, leader.copies)
    read = pb.ReadChunksRequest(image="a.1//app:1", digest=DIGEST, node_id="n1")
    with pytest.raises((NotFoundError, WrongStateError) if asked else PermissionDeniedError):
        await anext(servicer.ReadChunks(read, CALL))
    assert requests == ({asked} if asked else set())


async def test_a_node_cannot_choose_the_name_of_a_snapshot(leader: Leader) -> None:
    leader.create_in_state(SandboxState.READY)
    servicer = SnapshotServicer(leader.api, leader.quota, leader.copies.regions)
    for name, answer in (("a", "b"), ("", "victim.1/a")):
        made = snapshot_pb2.Snapshot(id="snap-1", name=answer)
        leader.agents["CreateSnapshot"] = lambda *_, made=made: made
        request = snapshot_pb2.CreateSnapshotRequest(sandbox="s1", name=name)
        with pytest.raises(WrongAnswerError):
            await servicer.CreateSnapshot(request, CALL)


@pytest.mark.parametrize(("move_id", "node_id"), [("m1", "n1"), ("m1", "n3"), ("m2", "n2")])
async def test_only_the_target_of_a_move_may_read_its_data(move_id: str, node_id: str) -> None:
    leader = Leader()
    leader.machine = moving().machine
    request = pb.ReadChunksRequest(move_id=move_id, node_id=node_id)
    with pytest.raises(PermissionDeniedError):
        await anext(ImageTransferServicer(leader.api, leader.copies).ReadChunks(request, CALL))


async def test_only_the_node_that_made_a_snapshot_says_what_its_data_is(leader: Leader) -> None:
    leader.run(register("n3", address="n3"))
    details = snapshot_pb2.Snapshot(id="snap-2", image="true").SerializeToString()
    leader.run(PutSaved(SavedRow("snapshot://new", "snap-2", node_id="n3", details=details)))
    leader.create_in_state(SandboxState.SCHEDULED, image="snapshot://new")
    digests = {"n2": "b" * 64}

    def get_snapshot(node: str, _: snapshot_pb2.GetSnapshotRequest) -> snapshot_pb2.Snapshot:
        if node not in digests:
            raise NotFoundError("no such snapshot")
        return snapshot_pb2.Snapshot(id="snap-2", image="false", content_digest=digests[node])

    leader.agents["GetSnapshot"] = get_snapshot
    servicer = ImageTransferServicer(leader.api, leader.copies)
    request = pb.FindImageRequest(image="snapshot://new", node_id="n1")
    with pytest.raises(WrongStateError, match="no other node can prove"):
        await servicer.FindImage(request, CALL)
    digests["n3"] = "a" * 64
    assert (await servicer.FindImage(request, CALL)).content_digest == "a" * 64
    del digests["n3"]
    answer = await servicer.FindImage(request, CALL)
    assert (answer.content_digest, answer.neighbours[0].address) == ("a" * 64, "n2")
    assert snapshot_pb2.Snapshot.FromString(answer.config).image == "true"


async def test_a_removal_that_has_waited_leaves_no_row_without_copies() -> None:
    leader = Leader()
    leader.run(register(), PutSaved(SavedRow("app:1", "sha256:old")))

    def replace_meanwhile(*_: object) -> pb.Image:
        leader.run(PutSaved(SavedRow("app:1", "sha256:new")))
        return pb.Image()

    leader.agents["GetImage"] = replace_meanwhile
    leader.agents["DeleteImage"] = lambda *_: pb.DeleteImageResponse()
    service = ImageServicer(leader.api, leader.quota, leader.copies)
    await service.DeleteImage(pb.DeleteImageRequest(image="app:1"), CALL)
    assert not leader.machine.catalogue.rows
