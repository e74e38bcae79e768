"""Each route of a gateway accepts only the HTTP methods that are listed for it."""

import re
from collections import defaultdict
from http import HTTPMethod
from typing import Any
from unittest.mock import Mock

from prism_gateway.e2b.api.service import SandboxApi
from prism_gateway.e2b.schema import MESSAGES
from prism_gateway.rest.routes import read_routes
from tests.rigs.gateway import GatewayClient

_METHODS = {*map(str, HTTPMethod), "PROPFIND"} - {"CONNECT"}
_PAGES = ("/", "/assets/icon.svg", "/healthz", "/readyz", "/metrics", "/openapi.json")
_OF_GATEWAY = {
    **{path: {"GET", "HEAD"} for path in _PAGES},
    "/session/login": {"GET"},
    "/session/callback": {"GET"},
    "/session": {"GET", "POST", "DELETE"},
    "/mcp": {"POST"},
    "/run_code": {"POST"},
    "/run_code/url": {"POST"},
    "/files?path=kept&signature=x": {"GET", "POST"},
}
_OF_SANDBOX = {
    "/files?path=kept": {"GET", "POST"},
    **{path: {"GET", "HEAD"} for path in ("/health", "/metrics", "/envs")},
    **{path: {"POST"} for path in MESSAGES},
}


def _of_apis() -> dict[str, set[str]]:
    allowed = defaultdict[str, set[str]](set)
    for each in read_routes():
        allowed[re.sub("{.*?}", "x", each.template)].add(each.http_method)
    routes: list[Any] = SandboxApi(Mock(), Mock(), Mock()).router().routes
    for path in (re.sub("{.*?}", "x", it.path) for it in routes):
        allowed[f"/e2b{path}"].update(*(it.methods for it in routes if it.path_regex.match(path)))
    return allowed


def test_each_route_refuses_all_other_methods(gateway: GatewayClient) -> None:
    sandbox = gateway.create()
    sandbox.run("echo data > kept")
    accepted = [
        (method, path)
        for routes, headers in ((_OF_SANDBOX, sandbox.headers()), (_OF_GATEWAY | _of_apis(), {}))
        for path, allowed in routes.items()
        for method in _METHODS - allowed
        if gateway.request(method, path, None, headers).status != 405
    ]
    assert sandbox.run("cat kept") == (0, "data\n")
    assert not accepted
