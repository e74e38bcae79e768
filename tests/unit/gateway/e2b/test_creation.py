"""What a request for a new sandbox asks of the cluster."""

from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio import watching
from prism_client.aio.operations import lifecycle
from prism_contract.errors import (
    InvalidArgumentError,
    NotFoundError,
    PrismError,
    RequestIdReusedError,
)
from prism_contract.image_names import SNAPSHOT
from prism_gateway.e2b.api import creation
from prism_gateway.e2b.settings import Settings
from prism_gateway.e2b.templates.labels import Details, TemplateImage
from prism_gateway.e2b.templates.programs import TemplateSettings


class AskedError(Exception):
    """Ends the creation when the cluster would get its request."""


@pytest.mark.parametrize(
    ("fields", "allowed"),
    [
        ({}, ["0.0.0.0/0", "*"]),
        ({"allow_internet_access": False}, []),
        ({"network": {"denyOut": ["0.0.0.0/0"], "allowOut": ["example.org"]}}, ["example.org"]),
        ({"network": {"allowOut": ["10.0.0.0/8"]}}, ["10.0.0.0/8", "0.0.0.0/0", "*"]),
    ],
)
async def test_a_sandbox_reaches_only_what_its_client_allows(
    fields: dict[str, Any], allowed: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def start_sandbox(_: object, request: pb.CreateSandboxRequest, **__: bool) -> None:
        raise AskedError(request.spec.network)

    monkeypatch.setattr(creation, "start_sandbox", start_sandbox)
    nothing: Any = None
    settings = Settings(nothing, nothing, "host", "localhost", has_internet=True)
    with pytest.raises(AskedError) as asked:
        await creation.create(lambda _: nothing, fields, settings, {})
    [network] = asked.value.args
    found = [each.cidr for each in network.allow] + [each.name for each in network.allow_dns]
    assert found == allowed


async def create(fields: dict[str, Any]) -> pb.Sandbox:
    settings = Settings(Mock(), Mock(), "host", "localhost", has_internet=True)
    return await creation.create(lambda _: Mock(), fields, settings, {})


@pytest.mark.parametrize(
    "fields",
    [
        {"volumeMounts": [{"name": "a", "path": "/a"}, {"name": "a", "path": "/b"}]},
        {"metadata": {"a": "\ud800"}},
        {"envVars": {"\ud800": "a"}},
        {"templateID": "\ud800"},
        {"network": {"denyOut": False}},
    ],
)
async def test_an_invalid_field_is_refused(
    fields: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(creation, "find_volume", AsyncMock())
    monkeypatch.setattr(creation, "start_sandbox", AsyncMock(side_effect=AskedError))
    with pytest.raises(InvalidArgumentError):
        await create(fields)


async def test_a_failed_cleanup_does_not_hide_the_first_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(creation, "start_sandbox", AsyncMock(return_value=(None, pb.Sandbox())))
    monkeypatch.setattr(creation, "add_user", AsyncMock(side_effect=PrismError("first")))
    monkeypatch.setattr(creation, "delete_sandbox", AsyncMock(side_effect=PrismError("second")))
    with pytest.raises(PrismError, match="first"):
        await create({})


@pytest.fixture
def checkpoint(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Give the template a start command, and a snapshot of the ready program."""
    snapshot = Mock(spec=["name", "memory_format", "redundancy", "spec"])
    snapshot.name = "prepared"
    snapshot.spec = pb.SandboxSpec()
    program = TemplateSettings(TemplateImage(Details(start="serve")))
    monkeypatch.setattr(creation, "find_template_settings", AsyncMock(return_value=program))
    monkeypatch.setattr(creation, "prepared_name", lambda *_: "prepared")
    monkeypatch.setattr(creation, "get_snapshot", AsyncMock(return_value=snapshot))
    monkeypatch.setattr(program, "start", AsyncMock())
    for name in ("add_user", "prepare", "wait_for_start"):
        monkeypatch.setattr(creation, name, AsyncMock())
    return snapshot


async def test_a_repeated_request_gets_its_sandbox_although_the_template_has_a_checkpoint_now(
    checkpoint: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    images: dict[str, str] = {}

    async def start_sandbox(
        _: object, request: pb.CreateSandboxRequest, **__: bool
    ) -> tuple[None, pb.Sandbox]:
        if images.setdefault(request.request_id, request.spec.image) != request.spec.image:
            raise RequestIdReusedError("the request is different")
        return None, pb.Sandbox(id=request.request_id)

    snapshots = AsyncMock(side_effect=[NotFoundError("none yet"), checkpoint])
    monkeypatch.setattr(creation, "get_snapshot", snapshots)
    monkeypatch.setattr(creation, "start_sandbox", start_sandbox)
    settings = Settings(Mock(), Mock(), "host", "localhost", has_internet=True)
    for _ in range(2):
        await creation.create(lambda _: Mock(), {}, settings, {"idempotency-key": "a"})
    assert len(images) == 1


@pytest.mark.parametrize(
    ("state", "reason"),
    [
        (pb.SANDBOX_STATE_FAILED, "START_FAILED"),
        (pb.SANDBOX_STATE_FAILED, "START_TIMEOUT"),
        (pb.SANDBOX_STATE_FAILED, "DATA_UNAVAILABLE"),
        (pb.SANDBOX_STATE_FAILED, "SNAPSHOT_FAILED"),
        (pb.SANDBOX_STATE_FAILED, "SNAPSHOT_UNKNOWN"),
        (pb.SANDBOX_STATE_DELETED, "START_FAILED"),  # as a repeated request finds it
    ],
)
@pytest.mark.usefixtures("checkpoint")
async def test_a_sandbox_starts_from_the_image_if_its_node_cannot_resume_the_checkpoint(
    state: int, reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def accept(_: object, request: pb.CreateSandboxRequest, __: object) -> pb.Sandbox:
        source = "checkpoint" if request.spec.image.startswith(SNAPSHOT) else "image"
        return pb.Sandbox(id=source, state=pb.SANDBOX_STATE_STARTING)

    async def watch(_: object, request: pb.WatchSandboxesRequest, __: object):
        yield pb.Sandbox(id=request.sandbox, state=state, reason=reason)

    delete = AsyncMock()
    monkeypatch.setattr(lifecycle.sandboxes, "create", accept)
    monkeypatch.setattr(lifecycle, "delete_quietly", delete)
    monkeypatch.setattr(watching, "watch", watch)
    sandbox = await create({})
    assert sandbox.id == "image"
    assert [call.args[1] for call in delete.await_args_list] == ["checkpoint"]
