"""Templates of which some images are on nodes that do not answer."""

from typing import Any
from unittest.mock import AsyncMock

import pytest
from prism.image.v1 import image_pb2

from prism_gateway.e2b.templates import catalog
from prism_gateway.e2b.templates.labels import LABEL, Details, write_label
from prism_gateway.responses import RefusedError


async def test_a_lost_build_stops_only_the_removal_of_its_template(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    images = [
        image_pb2.Image(digest=name, references=[f"docker.io/library/{name}"])
        for name in ("app:new", "app:old", "lost:1")
    ]
    config = f'{{"config": {{"Labels": {{"{LABEL}": "{write_label(Details(build="b"))}"}}}}}}'

    async def call(_: object, request: image_pb2.GetImageRequest) -> image_pb2.Image:
        return image_pb2.Image(config_json=config if request.image == "app:new" else "")

    monkeypatch.setattr(catalog, "list_images", AsyncMock(return_value=(images, [])))
    connection: Any = AsyncMock(call=call)
    find = catalog.Catalog().find
    for name in ("", "app"):
        assert [each.name for each in await find(connection, name)] == ["new"]
    with pytest.raises(RefusedError, match="app:old' answers"):
        await find(connection, "app", needs_all=True)
    with pytest.raises(RefusedError, match="lost:1' answers"):
        await find(connection, "lost")
