"""What a request for a new sandbox asks of the cluster."""

from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract.errors import InvalidArgumentError, PrismError
from prism_gateway.e2b.api import creation
from prism_gateway.e2b.settings import Settings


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


async def create(fields: dict[str, Any]) -> None:
    settings = Settings(Mock(), Mock(), "host", "localhost", has_internet=True)
    await creation.create(lambda _: Mock(), fields, settings, {})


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
