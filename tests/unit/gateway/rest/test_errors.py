"""Each error of the gateway says who has caused it."""

import json
from unittest.mock import AsyncMock, MagicMock, Mock

import grpc
import grpc.aio
import pytest

from prism_contract.errors import NoLeaderError, PrismError
from prism_contract.rpc.status import from_rpc_error
from prism_gateway import app
from prism_gateway.e2b.envd.connect import error_code
from prism_gateway.responses import RefusedError
from prism_gateway.rest.errors import describe_error


def of_grpc(code: grpc.StatusCode, message: str) -> PrismError:
    """Return an error of gRPC itself, which has no details."""
    empty = grpc.aio.Metadata()
    return from_rpc_error(grpc.aio.AioRpcError(code, empty, empty, message))


_TOO_LARGE = of_grpc(grpc.StatusCode.RESOURCE_EXHAUSTED, "CLIENT: Sent message larger than max")


@pytest.mark.parametrize(
    ("error", "status", "origin"),
    [
        (of_grpc(grpc.StatusCode.UNAVAILABLE, "failed to connect"), 503, "cluster"),
        (of_grpc(grpc.StatusCode.RESOURCE_EXHAUSTED, "too many calls"), 429, "cluster"),
        (_TOO_LARGE, 400, "caller"),
        (NoLeaderError(""), 503, "cluster"),
        (RefusedError(503, ""), 503, "cluster"),
        (RefusedError(500, ""), 500, "cluster"),
        (RefusedError(501, ""), 501, "caller"),
        (RefusedError(413, ""), 413, "caller"),
    ],
)
def test_each_error_has_an_origin(error: PrismError, status: int, origin: str) -> None:
    found, body = describe_error(error)
    (info,) = body["error"]["details"]
    assert found == status
    assert info["reason"] == body["error"]["reason"]
    assert info["metadata"]["origin"] == origin


async def test_unexpected_exception_has_an_origin(monkeypatch: pytest.MonkeyPatch) -> None:
    rest = Mock(side_effect=KeyError, serves=lambda _: True)
    for slow in ("ConsolePages", "RestApi", "SandboxApi"):
        monkeypatch.setattr(app, slow, lambda *_: rest)
    monkeypatch.setattr(app, "GatewayMetrics", MagicMock)
    gateway = app.GatewayApp(
        Mock(update_policy=AsyncMock()), "localhost", MagicMock(), 1, 2, Mock()
    )
    send = AsyncMock()
    scope = {"type": "http", "method": "GET", "path": "/v1/sandboxes", "headers": []}
    await gateway(scope, AsyncMock(), send)
    rest.assert_called_once()
    error = json.loads(send.call_args.args[0]["body"])["error"]
    assert error["code"] == 500
    assert error["details"][0]["metadata"]["origin"] == "cluster"


@pytest.mark.parametrize("error", [_TOO_LARGE, RefusedError(413, "")])
def test_e2b_reports_no_rate_limit_for_a_large_request(error: PrismError) -> None:
    assert error_code(error) == "invalid_argument"
