"""Finding the RPC of a path."""

import pytest

from prism_gateway.responses import RefusedError
from prism_gateway.rest.routes import Router


@pytest.mark.parametrize(
    ("method", "path", "rpc", "variables"),
    [
        ("GET", "/v1/sandboxes/a%2Fb%3Astop", "GetSandbox", {"sandbox": b"a/b:stop"}),
        ("GET", "/v1/images/ghcr.io/team/app:v1", "GetImage", {"image": b"ghcr.io/team/app:v1"}),
        ("GET", "/v1/images:export", "ExportImage", {}),
        ("DELETE", "/v1/registries/localhost:5000", "Logout", {"registry": b"localhost:5000"}),
        ("", "/v1/sandboxes/web/logs", "StreamLogs", {"sandbox": b"web"}),
    ],
)
def test_path_leads_to_its_call(
    method: str, path: str, rpc: str, variables: dict[str, bytes]
) -> None:
    route, values = Router().find(method, path)
    assert route.rpc.name == rpc
    assert values == variables


@pytest.mark.parametrize(
    ("method", "path", "status"),
    [
        ("GET", "/v1/sandboxes/a/b", 404),
        ("GET", "/v1/sandboxes/web:stop", 405),
        ("GET", "/v1/sandboxes/web/ports/80:forward", 400),
        ("", "/v1/sandboxes/web/files", 400),
    ],
)
def test_other_paths_are_refused(method: str, path: str, status: int) -> None:
    with pytest.raises(RefusedError) as caught:
        Router().find(method, path)
    assert caught.value.status == status
