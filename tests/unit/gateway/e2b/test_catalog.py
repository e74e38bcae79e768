"""The tags of templates, also if their images are on nodes that do not answer."""

from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from prism.image.v1 import image_pb2

from prism_contract.errors import InvalidArgumentError, PrismError
from prism_gateway.e2b.templates import catalog, records, service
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


async def test_an_empty_tag_is_not_the_default_tag(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "route", lambda *pair: pair)
    monkeypatch.setattr(service, "may_run_programs", AsyncMock())
    monkeypatch.setattr(service, "read_fields", AsyncMock(return_value={"name": "a", "tags": [""]}))
    routes: Any = service.Templates(lambda _: AsyncMock(), Mock(), Mock(), Mock()).routes()
    with pytest.raises(InvalidArgumentError, match="empty"):
        await dict(routes)["DELETE /templates/tags"](Mock())


@pytest.mark.parametrize("prefix", ["", "/e2b"])
async def test_the_url_of_an_upload_has_the_prefix_of_its_request(
    prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "route", lambda *pair: pair)
    monkeypatch.setattr(service, "may_run_programs", AsyncMock())
    monkeypatch.setattr(records, "find_records", AsyncMock(return_value=[Mock()]))
    routes: Any = service.Templates(Mock(), Mock(), Mock(keys=AsyncMock()), Mock()).routes()
    request = Mock(
        path_params={"name": "a", "hash": "ab" * 32},
        headers={"host": "api.example.org"},
        scope={
            "raw_path": f"{prefix}/templates/a/files/".encode(),
            "headers": [(b"x-forwarded-proto", b"https, http")],
        },
    )
    answer = await dict(routes)["GET /templates/{name:path}/files/{hash}"](request)
    assert f"https://api.example.org{prefix}/template-files/".encode() in answer.body


@pytest.mark.parametrize("name", ["library/base", "docker.io/app", "ghcr.io/app", "a:b:c"])
async def test_a_name_that_the_catalog_would_not_find_cannot_be_built(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "route", lambda *pair: pair)
    monkeypatch.setattr(service, "may_run_programs", AsyncMock())
    monkeypatch.setattr(service, "read_fields", AsyncMock(return_value={"name": name}))
    routes: Any = service.Templates(Mock(), Mock(), Mock(), AsyncMock()).routes()
    with pytest.raises(InvalidArgumentError, match="cannot be built"):
        await dict(routes)["POST /v3/templates"](Mock())


@pytest.mark.parametrize("is_built", [False, True])
async def test_deleting_a_template_keeps_a_snapshot_with_a_similar_name(
    is_built: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    tag = Mock()
    tag.name = "default"
    delete_snapshot = AsyncMock()
    monkeypatch.setattr(service, "route", lambda *pair: pair)
    monkeypatch.setattr(service, "has_snapshot", AsyncMock(return_value=True))
    monkeypatch.setattr(service, "delete_snapshot", delete_snapshot)
    monkeypatch.setattr(catalog.Catalog, "find", AsyncMock(return_value=[tag] if is_built else []))
    connection = AsyncMock(timeout_s=30)
    routes: Any = service.Templates(lambda _: connection, Mock(), Mock(), Mock()).routes()
    await dict(routes)["DELETE /templates/{name:path}"](Mock(path_params={"name": "my_app"}))
    assert delete_snapshot.called != is_built


async def test_a_tag_that_no_node_has_removed_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    fields = {"name": "app", "tags": ["old"]}
    monkeypatch.setattr(service, "route", lambda *pair: pair)
    monkeypatch.setattr(service, "may_run_programs", AsyncMock())
    monkeypatch.setattr(service, "read_fields", AsyncMock(return_value=fields))
    kept = image_pb2.NodeFailure(code=14, reason="NODE_UNREACHABLE", message="it is silent")
    answers = [image_pb2.Image(), image_pb2.DeleteImageResponse(failures=[kept])]
    connection = Mock(timeout_s=30, call=AsyncMock(side_effect=answers))
    routes: Any = service.Templates(lambda _: connection, Mock(), Mock(), Mock()).routes()
    with pytest.raises(PrismError, match="it is silent"):
        await dict(routes)["DELETE /templates/tags"](Mock())
