"""Images and snapshots: who may read them, when they are removed, and who gets a name."""

import asyncio
from collections.abc import AsyncIterator
from itertools import product
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from prism.image.v1 import image_pb2 as pb
from prism.snapshot.v1 import snapshot_pb2

from prism_contract.downloads import version_name
from prism_contract.errors import (
    AlreadyExistsError,
    CopyInProgressError,
    InvalidArgumentError,
    NodeUnreachableError,
    NotFoundError,
    PermissionDeniedError,
    PrismError,
    UnauthenticatedError,
    WrongStateError,
)
from prism_control.api.images.service import ImageServicer
from prism_control.api.images.transfers import ImageTransferServicer
from prism_control.api.regions.exports import RegionTransferServicer
from prism_control.api.snapshots.service import SnapshotServicer
from prism_control.calls.agent_answers import WrongAnswerError
from prism_control.data import records
from prism_control.data.copies.regions import PROJECT_ID
from prism_control.data.copies.sources import digest_of, find_by_digest
from prism_control.data.images import pulls
from prism_control.data.images.removal import RemovalHandler
from prism_control.data.recordings import usable_heads
from prism_control.state import commands as c
from prism_control.state.catalogue import Status
from prism_control.state.model import ObservedState, SandboxState
from prism_control.state.nodes import OBJECT_STORE_LABEL
from prism_control.state.objects import (
    Kind,
)
from prism_control.state.projects import NO_QUOTA, CreateProject, Quota
from prism_control.state.regions import PutRegions, RegionRow
from prism_daemon_base import caller, tokens
from prism_daemon_base.objects import object_reference
from tests.rigs.leader import CALL, Leader
from tests.rigs.state_builders import register
from tests.unit.control.state.moves import moving

IMAGE = pb.FindImageResponse(config=b"{}", is_complete=True)
DIGEST = digest_of(IMAGE)


@pytest.fixture
def leader() -> Leader:
    """The nodes find IMAGE for each request with its digest. Digests are no secrets."""

    def find_image(_node: str, request: pb.FindImageRequest) -> pb.FindImageResponse:
        if request.digest != DIGEST:
            raise NotFoundError("no such image")
        return IMAGE

    made = Leader()
    made.run(*(register(key, address=key) for key in ("n1", "n2")))
    made.add_owners("a.1", "b.2")
    made.agents = {
        "FindImage": find_image,
        "GetSnapshot": lambda *_: snapshot_pb2.Snapshot(),
        "ReadChunks": lambda *_: b"chunk",
    }
    return made


async def find(leader: Leader, image: str, digest: str = "") -> pb.FindImageResponse:
    request = pb.FindImageRequest(image=image, digest=digest, node_id="n1")
    return await ImageTransferServicer(leader.api, leader.copies).FindImage(request, CALL)


async def read(leader: Leader, image: str, digest: str = DIGEST) -> list[bytes]:
    request = pb.ReadChunksRequest(image=image, digest=digest, node_id="n1")
    servicer = ImageTransferServicer(leader.api, leader.copies)
    return [each async for each in servicer.ReadChunks(request, CALL)]


def saved_by_n1(leader: Leader, name: str, **fields: Any) -> snapshot_pb2.Snapshot:
    leader.hold("n1", f"snapshot://{name}")
    return snapshot_pb2.Snapshot(name=name, sandbox_id="s1", **fields)


async def test_a_node_reads_only_the_images_that_its_sandboxes_need(leader: Leader) -> None:
    secret = leader.save("secret:1", "n2", id=DIGEST)
    its = leader.save("snapshot://its", "n2", parent=secret.reference)
    leader.save("snapshot://of-host")
    for key, image in enumerate(("snapshot://a-lost", "snapshot://of-host", "node:22")):
        leader.create_in_state(SandboxState.SCHEDULED, f"s{key}", image=image)
    names = secret.name, secret.reference, its.name, its.reference
    for call, image, digest in product((find, read), names, ("", DIGEST)):
        with pytest.raises(PermissionDeniedError, match="no sandbox of node"):
            await call(leader, image, digest)
    with pytest.raises(NotFoundError):
        await find(leader, "node:22", DIGEST)
    leader.create_in_state(SandboxState.SCHEDULED, "s9", image="snapshot://its")
    assert (await find(leader, secret.reference)).config == IMAGE.config
    assert await read(leader, its.reference, "") == [b"chunk"]
    leader.report(ObservedState.DELETED, "s9")
    with pytest.raises(PermissionDeniedError):
        await read(leader, secret.reference)


@pytest.mark.parametrize(
    ("origin", "error"), [("east", NodeUnreachableError), ("", WrongStateError)]
)
async def test_a_copy_from_another_region_that_a_new_leader_does_not_know_can_be_retried(
    leader: Leader, origin: str, error: type[PrismError]
) -> None:
    reference = leader.save("app:1", id=DIGEST, origin=origin).reference
    leader.agents["FindImage"] = Mock(side_effect=NotFoundError("no such image"))
    leader.create_in_state(SandboxState.SCHEDULED, image="app:1")
    with pytest.raises(error):
        await read(leader, reference)


async def test_a_node_reads_an_object_only_while_it_is_told_to_get_it(leader: Leader) -> None:
    reference = leader.save("app:1", "n2", id=DIGEST).reference
    with leader.copies.pulling("n1", reference):
        assert await read(leader, reference) == [b"chunk"]
    with leader.copies.pulling("n2", reference), pytest.raises(PermissionDeniedError):
        await read(leader, reference)


@pytest.mark.parametrize("image", ["a.1//python:3", "b.2//secret:1"])
async def test_a_digest_that_a_node_names_is_only_looked_up_in_its_project(
    leader: Leader, image: str
) -> None:
    leader.agents["FindImage"] = asked = Mock(side_effect=NotFoundError("no such image"))
    leader.save("b.2//secret:1", "n2", id=DIGEST)
    leader.create_in_state(SandboxState.SCHEDULED, image="a.1//python:3", project="a")
    leader.report(ObservedState.READY, image_digest=DIGEST)
    with pytest.raises(NotFoundError):
        await read(leader, image)
    assert {call.args[1].image for call in asked.call_args_list} == {f"a.1//{DIGEST}"}


async def test_a_sandbox_gets_an_image_that_was_saved_after_its_create(leader: Leader) -> None:
    leader.create_in_state(SandboxState.SCHEDULED, image="app:1")
    with pytest.raises(NotFoundError):
        await find(leader, "app:1")
    row = leader.save("app:1")
    with pytest.raises(CopyInProgressError):
        await find(leader, "app:1")
    assert leader.sandbox().pin == row.reference


async def test_a_node_with_late_heartbeats_still_reads_the_store(leader: Leader) -> None:
    leader.run(register("n1", labels=((OBJECT_STORE_LABEL, "s"),)))
    leader.agents["FindImage"] = lambda _, it: IMAGE if it.stored_folder else pb.FindImageResponse()
    leader.upload(row := leader.save("app:1", id=DIGEST))
    leader.run(c.SuspectNode("n1", "i1", 0), c.SuspectNode("n2", "i1", 0))
    with leader.copies.pulling("n1", row.reference):
        assert await read(leader, row.reference) == [b"chunk"]
        assert (await find(leader, row.reference)).is_from_store


async def test_a_sandbox_loads_a_removed_image_that_only_the_store_has(leader: Leader) -> None:
    leader.run(register("n3", labels=((OBJECT_STORE_LABEL, "s"),)))
    leader.agents["FindImage"] = lambda _, it: IMAGE if it.stored_folder else pb.FindImageResponse()
    leader.upload(row := leader.save("app:1", id=DIGEST))
    leader.create_in_state(SandboxState.SCHEDULED, image="app:1")
    leader.remove(row)
    assert (await find(leader, row.reference)).is_from_store
    leader.report(ObservedState.READY)
    assert await read(leader, row.reference) == [b"chunk"]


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
    for name in (*names, "snapshot://its"):
        leader.save(name)
    leader.create_in_state(SandboxState.SCHEDULED, image=missing)
    request = pb.FindImageRequest(image=missing, node_id="n1", after_registry=True)
    with pytest.raises(NotFoundError) as caught:
        await ImageTransferServicer(leader.api, leader.copies).FindImage(request, CALL)
    assert caught.value.metadata.get("similar", "") == (similar and f"did you mean {similar}?")


async def test_a_digest_cannot_name_the_image_of_another_project(leader: Leader) -> None:
    leader.save("b.2//secret:1", "n2", id=DIGEST)
    leader.create_in_state(SandboxState.SCHEDULED, image="app:1")
    request = pb.FindImageRequest(image="app:1", digest="b.2//secret:1", node_id="n1")
    with pytest.raises(InvalidArgumentError, match="a digest is"):
        await ImageTransferServicer(leader.api, leader.copies).FindImage(request, CALL)
    with pytest.raises(InvalidArgumentError, match="a digest is"):
        await RegionTransferServicer(leader.api).FindImage(request, CALL)
    with pytest.raises(InvalidArgumentError, match="a digest is"):
        await read(leader, request.image, request.digest)


async def test_a_region_reads_nothing_of_another_project_of_the_same_name(leader: Leader) -> None:
    west = RegionRow("west", "cl-w", ("w1:8008",), tokens.digest("secret"), 5)
    leader.run(PutRegions((west,)), CreateProject("", "p", NO_QUOTA, 1, project_id="pj-new"))
    leader.save("snapshot://p.new/ready")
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


async def test_new_image_takes_its_name_from_the_nodes_that_have_pulled_it(leader: Leader) -> None:
    def commit(_node: str, request: pb.CommitSandboxRequest) -> pb.Image:
        leader.hold("n1", request.image)  # before it returns
        return pb.Image(digest=DIGEST)

    forgotten = {}
    leader.run(c.SetNodeImages("n2", "i1", ("app:1",)))
    leader.agents = {"CommitSandbox": commit, "DeleteImage": forgotten.setdefault}
    leader.create_in_state(SandboxState.READY)
    request = pb.CommitSandboxRequest(sandbox="s1", image="app:1")
    await ImageServicer(leader.api, leader.quota, leader.copies).CommitSandbox(request, CALL)
    assert forgotten == {"n2": pb.DeleteImageRequest(image="app:1")}


async def test_of_snapshots_at_the_same_time_one_gets_the_name_and_a_repeated_request_gets_it(
    leader: Leader,
) -> None:
    leader.create_in_state(SandboxState.READY)
    servicer = SnapshotServicer(leader.api, leader.quota, leader.copies.regions)
    leader.agents["CreateSnapshot"] = lambda _, request: saved_by_n1(leader, request.name)

    async def create(request_id: str) -> str:
        request = snapshot_pb2.CreateSnapshotRequest(sandbox="s1", name="a", request_id=request_id)
        return (await servicer.CreateSnapshot(request, CALL)).id

    first, again, other = await asyncio.gather(*map(create, "aab"), return_exceptions=True)
    assert first == again == leader.machine.catalogue.named("snapshot://a").id
    assert isinstance(other, AlreadyExistsError)
    assert len(leader.machine.catalogue.reported_as(Status.TOMBSTONE)) == 2


async def test_a_new_snapshot_has_its_object_id(leader: Leader) -> None:
    leader.create_in_state(SandboxState.READY)
    servicer = SnapshotServicer(leader.api, leader.quota, leader.copies.regions)
    leader.agents["CreateSnapshot"] = lambda _, request: saved_by_n1(leader, request.name)
    request = snapshot_pb2.CreateSnapshotRequest(sandbox="s1", name="a", request_id="r")
    first = await servicer.CreateSnapshot(request, CALL)
    again = await servicer.CreateSnapshot(request, CALL)
    assert first.object_id
    assert again.object_id == first.object_id


async def test_a_snapshot_has_the_labels_and_limits_that_its_node_does_not_know_yet(
    leader: Leader,
) -> None:
    leader.create_in_state(SandboxState.STOPPED)
    leader.run(c.UpdateSandbox("u", b"u", "s1", labels=(("new", "1"),), processes_max=77))
    known = {"labels": {"removed": "1"}, "limits": {"processes_max": 5}}
    leader.agents["CreateSnapshot"] = lambda _, it: saved_by_n1(leader, it.name, spec=known)
    servicer = SnapshotServicer(leader.api, leader.quota, leader.copies.regions)
    await servicer.CreateSnapshot(snapshot_pb2.CreateSnapshotRequest(sandbox="s1", name="a"), CALL)
    row = leader.machine.catalogue.named("snapshot://a")
    spec = snapshot_pb2.Snapshot.FromString(row.details).spec
    assert spec.labels == {"new": "1"}
    assert spec.limits.processes_max == 77


async def test_a_node_cannot_make_a_snapshot_temporary_or_give_it_a_foreign_image(
    leader: Leader,
) -> None:
    secret = leader.save("b.2//secret:1", id=DIGEST)
    lies = {"kind": "SNAPSHOT_KIND_TEMPLATE", "origin": "west", "expire_time": {"seconds": 1}}
    lies |= {"image": secret.reference, "image_digest": DIGEST}
    leader.agents["CreateSnapshot"] = lambda _, request: saved_by_n1(leader, request.name, **lies)
    leader.create_in_state(SandboxState.READY)
    servicer = SnapshotServicer(leader.api, leader.quota, leader.copies.regions)
    await servicer.CreateSnapshot(snapshot_pb2.CreateSnapshotRequest(sandbox="s1", name="a"), CALL)
    row = leader.machine.catalogue.named("snapshot://a")
    assert row.kind == Kind.SNAPSHOT
    assert row.is_durable
    assert leader.machine.catalogue.rows[row.parent].owner == ""


@pytest.mark.parametrize(
    "false",
    [pb.FindImageResponse(config=b"[]", content_digest="true"), pb.FindImageResponse(config=b"{}")],
)
async def test_only_the_image_of_the_catalogue_is_passed_on(
    leader: Leader, false: pb.FindImageResponse
) -> None:
    """The second one has the right configuration, but other indexes of its layers."""
    true = pb.FindImageResponse(config=b"{}", content_digest="true")
    answers = {"n2": false, "n3": true}
    leader.run(register("n3", address="n3"))
    leader.agents["FindImage"] = lambda node, _: answers.get(node, false)
    row = leader.save("shared//app:1", id=DIGEST, content_digest="true", node_id="n2")
    leader.create_in_state(SandboxState.SCHEDULED, image="app:1")
    assert (await find(leader, row.reference)).content_digest == "true"
    del answers["n3"]
    with pytest.raises(WrongStateError, match="no node has a copy"):
        await find(leader, row.reference)


async def test_a_sandbox_whose_snapshot_is_gone_loads_only_its_own_image(leader: Leader) -> None:
    other = leader.save("b.2//app:1", "n2", id=f"sha256:{'0' * 64}")
    row = leader.save("snapshot://a.1/gone", base=DIGEST)
    leader.hold("n2", row.parent)
    leader.hold("n1", row.reference)
    leader.create_in_state(SandboxState.READY, image=row.name, project="a")
    leader.remove(row)
    rows = leader.machine.catalogue.rows
    assert row.reference not in rows
    assert row.parent in rows  # otherwise, garbage collection would remove it from the nodes
    assert await read(leader, row.parent) == [b"chunk"]
    with pytest.raises(PermissionDeniedError):
        await read(leader, other.reference, other.id)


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
    driver = moving()
    driver.run(register("n3"))
    leader.machine = driver.machine
    request = pb.ReadChunksRequest(move_id=move_id, node_id=node_id)
    with pytest.raises(PermissionDeniedError):
        await anext(ImageTransferServicer(leader.api, leader.copies).ReadChunks(request, CALL))


async def test_the_target_of_a_move_cannot_set_the_fields_of_the_leader() -> None:
    leader = Leader()
    leader.machine = moving().machine
    leader.agents["ReadChunks"] = source = Mock(return_value=b"chunk")
    request = pb.ReadChunksRequest(
        move_id="m1", node_id="n2", digest=DIGEST, stored_folder="a", fetch_missing=True
    )
    servicer = ImageTransferServicer(leader.api, leader.copies)
    assert [each async for each in servicer.ReadChunks(request, CALL)] == [b"chunk"]
    assert source.call_args.args[1] == pb.ReadChunksRequest(
        move_id="m1", node_id="n2", digest=DIGEST
    )


async def test_only_the_node_that_made_a_snapshot_says_what_its_data_is(leader: Leader) -> None:
    leader.run(register("n3", address="n3"))
    details = snapshot_pb2.Snapshot(id="snap-2", image="true").SerializeToString()
    row = leader.save("snapshot://new", node_id="n3", details=details, content_digest="a" * 64)
    leader.create_in_state(SandboxState.SCHEDULED, image="snapshot://new")
    digests = {"n2": "b" * 64}

    def get_snapshot(node: str, _: snapshot_pb2.GetSnapshotRequest) -> snapshot_pb2.Snapshot:
        if node not in digests:
            raise NotFoundError("no such snapshot")
        return snapshot_pb2.Snapshot(id="snap-2", image="false", content_digest=digests[node])

    leader.agents["GetSnapshot"] = get_snapshot
    digests["n3"] = "a" * 64
    assert (await find(leader, row.reference)).content_digest == "a" * 64
    del digests["n3"]
    with pytest.raises(WrongStateError):  # n2 is not asked, so it does not learn the reference
        await find(leader, row.reference)
    leader.hold("n2", row.reference, is_partial=True)
    answer = await find(leader, row.reference)
    assert answer.content_digest == "a" * 64
    assert answer.neighbours[0].address == "n2"
    assert snapshot_pb2.Snapshot.FromString(answer.config).image == "true"


async def test_a_removal_that_has_waited_removes_what_has_the_name_by_then(leader: Leader) -> None:
    leader.save("app:1")
    leader.run(c.SetNodeImages("n1", "i1", ("app:1",)))

    def replace_meanwhile(*_: object) -> pb.DeleteImageResponse:
        leader.run(c.SetNodeImages("n1", "i1", ()))
        leader.save("app:1")
        return pb.DeleteImageResponse()

    leader.agents["DeleteImage"] = replace_meanwhile
    service = ImageServicer(leader.api, leader.quota, leader.copies)
    await service.DeleteImage(pb.DeleteImageRequest(image="app:1"), CALL)
    assert not leader.machine.catalogue.rows


async def test_a_late_report_does_not_let_the_last_replica_be_removed(
    leader: Leader, monkeypatch: pytest.MonkeyPatch
) -> None:
    def get_image(node: str, _request: object) -> pb.Image:
        if node not in having:
            raise NotFoundError("no such image")
        return pb.Image()

    def delete_image(node: str, _request: object) -> pb.DeleteImageResponse:
        having.remove(node)
        return pb.DeleteImageResponse()

    async def remove(node: str) -> None:
        request = pb.DeleteImageRequest(image="localhost/app:1", node=node)
        await RemovalHandler(leader.api).serve(request, "", CALL)

    monkeypatch.setattr(records, "_REPORT_TIMEOUT_S", 0)
    leader.save("localhost/app:1", *(having := ["n1", "n2"]))
    leader.agents = {"GetImage": get_image, "DeleteImage": delete_image}
    await remove("n1")
    with pytest.raises(WrongStateError, match="only reachable replica"):
        await remove("n2")
    assert having == ["n2"]


async def test_a_snapshot_that_only_a_node_knows_is_shown_only_to_its_owner(leader: Leader) -> None:
    own, foreign = (
        object_reference(owner, "ffffffffffff-1", part, is_snapshot=True)
        for part, owner in enumerate(("", "b.2"))
    )
    leader.hold("n1", own, foreign)
    stored = [{"name": it.removeprefix("snapshot://"), "parent": "old"} for it in (own, foreign)]
    leader.agents["ListSnapshots"] = lambda *_: snapshot_pb2.ListSnapshotsResponse(snapshots=stored)
    service = SnapshotServicer(leader.api, Mock(), Mock())
    (listed,) = (await service.ListSnapshots(snapshot_pb2.ListSnapshotsRequest(), CALL)).snapshots
    assert listed.name == "unknown-ffffffffffff-1-0"
    assert listed.parent == ""
    found = await service.GetSnapshot(snapshot_pb2.GetSnapshotRequest(name=listed.name), CALL)
    assert found.spec.image == f"snapshot://{listed.name}"
    assert [*found.spec.node_selector.values()] == ["n1"]


async def test_a_pull_over_the_quota_does_not_remove_an_object_that_its_node_names(
    leader: Leader, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader.run(CreateProject("", "p", Quota(image_bytes=10), 1, project_id="pj-1"))
    caller.identity.set(caller.Caller(project="p"))
    victim = leader.save("p.1//app:1", "n1", "n2")

    async def respond(*_: object) -> AsyncIterator[pb.PullImageResponse]:
        digest = victim.reference.removeprefix("p.1//")
        yield pb.PullImageResponse(image=pb.Image(digest=digest, size_bytes=11))

    monkeypatch.setattr(pulls, "pass_on", respond)
    monkeypatch.setattr(records, "_REPORT_TIMEOUT_S", 0)
    leader.agents["DeleteImage"] = delete = Mock(return_value=pb.DeleteImageResponse())
    context = Mock(write=AsyncMock(), time_remaining=lambda: None, invocation_metadata=tuple)
    request = pb.PullImageRequest(image="python:3", node="n1")
    handler = pulls.PullHandler(leader.api, leader.quota, leader.copies)
    with pytest.raises(PrismError) as caught:
        await handler.serve(request, leader.machine, "p.1", context)
    assert delete.call_args_list == []
    assert isinstance(caught.value, WrongAnswerError)


async def test_the_list_has_the_pulled_images_of_later_pages_of_a_node(leader: Leader) -> None:
    def list_images(_node: str, request: pb.ListImagesRequest) -> pb.ListImagesResponse:
        number = int(request.page_token or 0)
        image = pb.Image(digest=f"sha256:{number}", references=[f"example.org/app:{number}"])
        # A hostile node never sends a last page.
        return pb.ListImagesResponse(images=[image], next_page_token=str(number + 1))

    leader.agents["ListImages"] = list_images
    servicer = ImageServicer(leader.api, leader.quota, leader.copies)
    listed = await servicer.ListImages(pb.ListImagesRequest(), CALL)
    assert len(listed.images) == 5


async def test_the_fallback_for_a_failed_registry_follows_a_tag_that_was_moved_back(
    leader: Leader,
) -> None:
    good = pb.FindImageResponse(config=b"good", content_digest="good", is_complete=True)
    bad = pb.FindImageResponse(config=b"bad", content_digest="bad", is_complete=True)
    images = {digest_of(each): each for each in (good, bad)}
    leader.agents["FindImage"] = lambda _address, request: images[request.digest]
    machine = leader.machine
    first = machine.find_node("n1")
    second = machine.find_node("n2")
    first_pulls = leader.copies.first_pulls
    for digest in images:
        with pytest.raises(NotFoundError):
            await first_pulls.find(machine, first, "app:1", digest)
    await first_pulls.find(machine, second, "app:1", digest_of(good))
    found = await first_pulls.find_latest(machine, second, "app:1")
    assert [image.config for image, _ in found] == [b"good"]


async def test_a_pull_does_not_wait_for_a_lost_node_that_had_the_image(leader: Leader) -> None:
    leader.agents["FindImage"] = find_image = Mock(return_value=IMAGE)
    machine = leader.machine
    first_pulls = leader.copies.first_pulls
    first_pulls.note(machine.find_node("n1"), "app:1", DIGEST)
    leader.run(c.SuspectNode("n1", "i1", 0), c.LoseNode("n1", "i1", 0))
    with pytest.raises(NotFoundError):
        await first_pulls.find(machine, machine.find_node("n2"), "app:1", DIGEST)
    find_image.assert_not_called()


async def test_a_node_cannot_give_an_image_an_impossible_size_with_many_layers(
    leader: Leader,
) -> None:
    huge = pb.FindImageResponse(config=IMAGE.config, layer_sizes=[2**55] * 255)
    leader.agents["FindImage"] = lambda address, _request: huge if address == "n1" else IMAGE
    found = await find_by_digest(leader.api, "a.1", DIGEST, leader.machine.nodes())
    assert [node.id for _, node in found] == ["n2"]


def test_a_version_of_a_recording_without_replicas_is_lost_although_its_maker_lives(
    leader: Leader,
) -> None:
    first = leader.save(version_name("x", 1), "n1", kind=Kind.RECORDING)
    second = leader.save(
        version_name("x", 2), kind=Kind.RECORDING, node_id="n2", replaces=(first.reference,)
    )
    assert usable_heads(leader.machine, [first, second]) == [second]
    leader.hold("n2", second.reference)
    leader.run(register("n2"))  # with an empty inventory
    assert usable_heads(leader.machine, [first, second]) == [first]
