"""Blue's own viewers see its sandboxes, but not the values of environment variables.

These are often secrets, also for those who may read no files. A viewer tries all that it may call,
and all paths of the gateway.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from prism_control.api.access.rules import ROLES
from prism_daemon_base.caller import Role
from prism_gateway.rest.routes import read_routes
from tests.rigs.tokens import bearer, create, described_methods
from tests.security.tenancy import rpcs, teams
from tests.security.tenancy.answers import Answer
from tests.security.tenancy.arena import Arena
from tests.security.tenancy.requests import requests
from tests.security.tenancy.teams import PASSWORD
from tests.security.tenancy.web import e2b_requests, mcp_headers, mcp_requests, send, to_http

pytestmark = pytest.mark.asyncio(loop_scope="module")

_FOR_VIEWERS = frozenset(path for path, role in ROLES.items() if role is Role.VIEWER)
#: What shows a user the values of variables.
_WITH_VALUES = frozenset(
    {"GetSandbox", "ListSandboxes", "WatchSandboxes", "GetImage", "GetSnapshot"}
)


def _call_api(arena: Arena, secret: str) -> list[tuple[str, str]]:
    """Make all calls for viewers with a token, and return their names and answers."""
    own = arena.names.sandbox[1]
    metadata = bearer(secret)
    with teams.channel(arena.node.api, arena.guest, "control") as channel:
        return _at_once(
            (method.name, partial(rpcs.send, channel, method, request, metadata))
            for method in described_methods(channel)
            if f"/{method.containing_service.full_name}/{method.name}" in _FOR_VIEWERS
            for request in requests(method, arena.names, own)
        )


def _call_rest(arena: Arena, secret: str, paths: frozenset[str]) -> list[tuple[str, str]]:
    """Do the same through the REST API, for the given methods."""
    headers = {"Authorization": f"Bearer {secret}"}
    return _at_once(
        (route.rpc.name, partial(send, arena.gateway.address, to_http(route, request), headers))
        for route in read_routes()
        if f"/{route.rpc.containing_service.full_name}/{route.rpc.name}" in paths
        for request in requests(route.rpc, arena.names, arena.names.sandbox[1])
    )


def _at_once(calls: Iterable[tuple[str, Callable[[], Answer]]]) -> list[tuple[str, str]]:
    """Make calls in threads, because each stream is read for a while."""
    with ThreadPoolExecutor(8) as pool:
        return list(pool.map(lambda call: (call[0], call[1]().text), calls))


async def test_viewers_see_variables_without_their_values(arena: Arena) -> None:
    user, viewer = (
        create(arena.node, f"blue-{role.name.lower()}", role, arena.operator.secret, "blue")
        for role in (Role.USER, Role.VIEWER)
    )
    for call in (_call_api, lambda *who: _call_rest(*who, _FOR_VIEWERS)):
        assert {name for name, text in call(arena, user) if PASSWORD in text} == _WITH_VALUES
        answers = call(arena, viewer)
        assert {name for name, text in answers if PASSWORD in text} == set()
        for variable in ("KEY", "IMAGE_KEY"):
            assert any(variable in text for _, text in answers)


async def test_no_other_api_shows_viewers_the_values(arena: Arena) -> None:
    viewer = create(arena.node, "blue-guest", Role.VIEWER, arena.operator.secret, "blue")
    address = arena.gateway.address
    own_tools = mcp_headers(viewer)
    others = frozenset(ROLES) - _FOR_VIEWERS
    answers = _call_rest(arena, viewer, others)
    answers += [
        (call, send(address, request, {"X-API-Key": viewer}).text)
        for call, request in e2b_requests(arena.names)
    ]
    answers += [
        (tool, send(address, request, own_tools).text)
        for tool, request in mcp_requests(address, own_tools, arena.names)
    ]
    assert {name for name, text in answers if PASSWORD in text} == set()
