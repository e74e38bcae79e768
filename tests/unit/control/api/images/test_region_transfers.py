"""RegionTransferService: which images another region may read."""

from types import SimpleNamespace
from typing import Any, cast

import pytest
from prism.image.v1 import image_pb2 as pb
from prism.snapshot.v1 import snapshot_pb2

from prism_common.errors import NotFoundError
from prism_control.api.images.search import digest_of
from prism_control.api.regions import transfers
from prism_control.api.snapshots import search
from prism_control.state.machine import Machine


async def test_a_digest_only_opens_images_of_the_project(monkeypatch: pytest.MonkeyPatch) -> None:
    """Digests are no secrets. A node has the image, but no reference of this project names it."""
    image = pb.FindImageResponse(config=b"{}")

    async def admit(_context: object) -> tuple[Machine, str]:
        return Machine(), "west"

    async def find_images(_api: object, _machine: object, request: pb.FindImageRequest) -> Any:
        return [(image, SimpleNamespace(id="n1"))] if request.digest else []

    async def find_snapshot(_api: object, _machine: object, name: str, _timeout_s: float) -> Any:
        return snapshot_pb2.Snapshot(image_digest=digest_of(image) if name == "its" else ""), None

    servicer = transfers.RegionTransferServicer(cast("Any", None))
    monkeypatch.setattr(servicer, "_admit", admit)
    monkeypatch.setattr(transfers, "find_images", find_images)
    monkeypatch.setattr(search, "find_snapshot", find_snapshot)

    async def find(snapshot: str) -> pb.FindImageResponse:
        request = pb.FindImageRequest(image="app:1", digest=digest_of(image), snapshot=snapshot)
        return await servicer.FindImage(request, cast("Any", None))

    for snapshot in ("", "another"):
        with pytest.raises(NotFoundError):
            await find(snapshot)
    assert await find("its") == image
