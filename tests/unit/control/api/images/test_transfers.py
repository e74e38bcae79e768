"""ImageTransferService: which images the agent of a node may read from other nodes."""

from typing import Any, cast

import pytest
from prism.image.v1 import image_pb2 as pb
from prism.snapshot.v1 import snapshot_pb2

from prism_common.errors import NotFoundError, PermissionDeniedError
from prism_control.api.copies.table import CopyTable
from prism_control.api.images import transfers
from prism_control.api.images.search import digest_of
from prism_control.api.images.transfers import ImageTransferServicer
from tests.unit.control.state.builders import Driver, create, register

DIGEST = f"sha256:{'1' * 64}"


@pytest.fixture
def driver(monkeypatch: pytest.MonkeyPatch) -> Driver:
    """A node with sandboxes that are to start: one for each kind of image."""
    driver = Driver()
    driver.run(register())
    for key, image in (
        ("s1", "snapshot://a-lost"),
        ("s2", "snapshot://of-host"),
        ("s3", "snapshot://of-python"),
        ("s4", "node:22"),
    ):
        driver.run(create(key, image=image))
        driver.place(key)

    async def machine(*_: object) -> object:
        return driver.machine

    async def find(_api: object, _machine: object, name: str, _timeout_s: float) -> Any:
        if name == "a-lost":
            raise NotFoundError("it was on a node that is lost")
        digest = DIGEST if name == "of-python" else ""
        return snapshot_pb2.Snapshot(name=name, image_digest=digest)

    monkeypatch.setattr(transfers, "latest_machine", machine)
    monkeypatch.setattr(transfers, "authenticate_node", lambda *_: None)
    monkeypatch.setattr(transfers, "find_in_cluster_or_registry", find)
    return driver


def _servicer() -> ImageTransferServicer:
    nothing = cast("Any", None)
    return ImageTransferServicer(nothing, CopyTable(nothing, nothing, nothing))


async def _check(image: str, digest: str = "") -> None:
    servicer = _servicer()
    request = pb.FindImageRequest(image=image, digest=digest, node_id="n1")
    await servicer._check(request, cast("Any", None))


async def test_a_lost_snapshot_keeps_no_other_sandbox_from_its_image(driver: Driver) -> None:
    await _check("node:22")
    await _check("python:3.12", DIGEST)


async def test_a_needed_name_does_not_open_other_images_by_their_digest(driver: Driver) -> None:
    servicer = _servicer()
    image = pb.FindImageResponse(config=b"{}")
    other = digest_of(image)
    request = pb.FindImageRequest(image="node:22", digest=other, node_id="n1")
    *_, wanted = await servicer._check(request, cast("Any", None))
    # Agents find a digest in this form only if the project has the image.
    assert (wanted.image, wanted.digest) == (other, "")
    servicer._found.add("n1", "node:22", image)
    assert (await servicer._check(request, cast("Any", None)))[-1] is request


async def test_a_snapshot_without_an_image_opens_no_images(driver: Driver) -> None:
    for digest in ("", f"sha256:{'2' * 64}"):
        with pytest.raises(PermissionDeniedError, match="no sandbox of node"):
            await _check("evals.17//secret:1", digest)
