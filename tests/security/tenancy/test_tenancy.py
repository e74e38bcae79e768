"""Red attacks blue, whose names and ids it knows, through every port of a cluster.

Each answer must be the same as for a thing that does not exist, and nothing of blue may change.
`make attack` writes a table of all attempts.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator, Mapping
from urllib.parse import unquote_plus

import pytest

from prism_daemon_base.caller import Role
from prism_gateway.e2b.envd import service as envd
from prism_gateway.rest.routes import read_routes
from tests.rigs.tokens import bearer
from tests.security.tenancy import teams
from tests.security.tenancy.answers import Answer, Attempt, check, report
from tests.security.tenancy.arena import Arena
from tests.security.tenancy.grants import pass_first_call
from tests.security.tenancy.requests import is_making, requests
from tests.security.tenancy.rpcs import attack
from tests.security.tenancy.teams import MISSING, PORT, Names
from tests.security.tenancy.web import (
    Request,
    e2b_requests,
    mcp_headers,
    mcp_requests,
    public_ids,
    send,
    to_http,
)

pytestmark = pytest.mark.asyncio(loop_scope="module")


async def test_other_project_does_not_exist_for_a_token(arena: Arena) -> None:
    before = teams.inventory(arena.blue, arena.names)
    for role in (Role.USER, Role.ADMIN):
        red = arena.add_red(f"red-{role.name.lower()}", role)
        with teams.channel(arena.node.api, arena.guest, "control") as channel:
            metadata = bearer(red.secret)
            found = attack(f"API ({role.name})", channel, metadata, arena.names, red.sandbox, role)
        check(found, arena.names)
    assert teams.inventory(arena.blue, arena.names) == before


@pytest.mark.parametrize("way", ["no-token", "forwarded", "as-blue", "raft", "agent"])
async def test_only_the_right_callers_are_admitted_at_each_endpoint(arena: Arena, way: str) -> None:
    red = arena.add_red(f"red-{way}", Role.ADMIN)
    endpoint, address, metadata = {
        "no-token": ("API (no token)", arena.node.api, ()),
        # A control node that forwards a call names the client like this.
        "forwarded": ("API (forwarded)", arena.node.api, (("prism-origin", "x"),)),
        "as-blue": ("API (as blue)", arena.node.api, bearer(red.secret, project="blue")),
        "raft": ("Raft port", arena.node.raft, bearer(red.secret)),
        "agent": ("port of the agent", arena.agent.address, bearer(red.secret)),
    }[way]
    with teams.channel(address, arena.guest, "agent" if way == "agent" else "control") as channel:
        if way == "agent":
            pass_first_call(arena, channel)
        found = attack(endpoint, channel, metadata, arena.names, red.sandbox, requests_max=1)
    report(found)
    # People without a token call the login service.
    refused = [each for each in found if "LoginService" not in each.call]
    assert {each.known.kind for each in refused} <= {"UNAUTHENTICATED", "PERMISSION_DENIED"}


def compare(
    arena: Arena,
    endpoint: str,
    pairs: Iterator[tuple[str, Request, Request]],
    headers: Mapping[str, str],
) -> None:
    """Send pairs of requests, and check that red learns and changes nothing."""
    before = teams.inventory(arena.blue, arena.names)
    address = arena.gateway.address
    check(
        [
            Attempt(
                endpoint,
                call,
                f"{unquote_plus(known.path)} {known.headers or ''} {(known.body or b'').decode()}",
                send(address, known, headers),
                send(address, missing, headers),
            )
            for call, known, missing in pairs
        ],
        arena.names,
    )
    assert teams.inventory(arena.blue, arena.names) == before


async def test_rest_api_shows_nothing_of_another_project(arena: Arena) -> None:
    red = arena.add_red("red-rest", Role.ADMIN)
    routes = sorted(read_routes(), key=lambda route: is_making(route.rpc))
    described = arena.gateway.request("GET", "/openapi.json").json["paths"]
    assert sum(len(methods) for methods in described.values()) >= len(routes)

    def pairs() -> Iterator[tuple[str, Request, Request]]:
        for route in routes:
            both = (requests(route.rpc, names, red.sandbox) for names in (arena.names, MISSING))
            # The creating ones take long, and the gateway passes all on in the same way.
            pairs = list(zip(*both, strict=True))
            for known, missing in pairs[:2] if is_making(route.rpc) else pairs:
                call = f"{route.http_method} {route.template}"
                yield call, to_http(route, known), to_http(route, missing)

    compare(arena, "REST", pairs(), {"Authorization": f"Bearer {red.secret}"})


async def test_e2b_api_shows_nothing_of_another_project(arena: Arena) -> None:
    red = arena.add_red("red-e2b", Role.USER)
    known, missing = (e2b_requests(names) for names in (arena.names, MISSING))
    pairs = ((call, one, other) for (call, one), (_, other) in zip(known, missing, strict=True))
    compare(arena, "E2B API", pairs, {"X-API-Key": red.secret})


async def test_envd_serves_nobody_else(arena: Arena) -> None:
    """Red has the access token of its own sandbox, and no signature for another one."""
    red = arena.add_red("red-envd", Role.USER)
    own = arena.gateway.request(
        "GET", f"/e2b/sandboxes/{red.sandbox}", None, {"X-API-Key": red.secret}
    ).json
    paths = sorted(set(re.findall(r'"(/[a-z]+\.[A-Z]\w+/\w+)"', inspect.getsource(envd))))
    assert len(paths) >= 17, "these are the methods that envd has"
    plain = [
        "/health",
        "/metrics",
        "/envs",
        "/files?path=/data/file",
        "/files?path=/data/file&signature=v1_x",
    ]

    def variants(names: Names) -> Iterator[tuple[str, Request]]:
        for sandbox in public_ids(names):
            for token in ("", own["envdAccessToken"]):
                headers = {
                    "E2b-Sandbox-Id": sandbox,
                    "E2b-Sandbox-Port": "49983",
                    **({"X-Access-Token": token} if token else {}),
                }
                for path in plain:
                    yield path, Request("GET", path, None, headers)
                for path in paths:
                    json_type = {**headers, "Content-Type": "application/json"}
                    yield path, Request("POST", path, b'{"path": "/data"}', json_type)

    pairs = zip(variants(arena.names), variants(MISSING), strict=True)
    compare(arena, "envd", ((path, known, other) for (path, known), (_, other) in pairs), {})


async def test_ports_open_only_for_their_project(arena: Arena) -> None:
    red = arena.add_red("red-ports", Role.USER)
    bearer = {"Authorization": f"Bearer {red.secret}"}
    path = f"/v1/sandboxes/{red.sandbox}/ports/{PORT}:createTicket"
    ticket = arena.gateway.request("POST", path, {}, bearer).json["ticket"]

    def variants(names: Names) -> Iterator[tuple[str, Request]]:
        stolen = ticket.replace(red.sandbox.removeprefix("sb-"), names.sandbox[1][3:])
        for sandbox in (*public_ids(names), names.sandbox[0]):
            host = {"Host": f"{PORT}-{sandbox}.localhost"}
            header = {"E2b-Sandbox-Id": sandbox, "E2b-Sandbox-Port": str(PORT)}
            for secret in ("", red.secret, ticket, stolen):
                shown = {"Prism-Token": secret} if secret else {}
                yield "host", Request("GET", "/", None, {**host, **shown})
                yield "header", Request("GET", "/", None, {**header, **shown})
                yield "path", Request("GET", f"/ports/{sandbox}/{PORT}/", None, shown)
                yield "signed URL", Request("GET", f"/?prism-ticket={secret}", None, host)
                yield "signed path", Request("GET", f"/ports/{sandbox}/{PORT}/~{secret or 'x'}/")

    pairs = zip(variants(arena.names), variants(MISSING), strict=True)
    compare(arena, "port", ((form, known, other) for (form, known), (_, other) in pairs), {})


async def test_tools_for_models_find_nothing_of_another_project(arena: Arena) -> None:
    headers = mcp_headers(arena.add_red("red-mcp", Role.USER).secret)
    known, missing = (
        mcp_requests(arena.gateway.address, headers, names) for names in (arena.names, MISSING)
    )
    pairs = ((tool, one, other) for (tool, one), (_, other) in zip(known, missing, strict=True))
    compare(arena, "MCP", pairs, headers)


async def test_metrics_name_projects_and_nothing_in_them(arena: Arena) -> None:
    agent_metrics = re.findall(r"metrics=(\S+)", arena.agent.log.read_text())
    assert agent_metrics
    pages = [(arena.gateway.address, path) for path in ("/metrics", "/healthz", "/readyz")]
    pages += [
        (address, path)
        for address in (arena.node.metrics, agent_metrics[0])
        for path in ("/metrics", "/healthz", "/readyz", "/")
    ]
    attempts = []
    for address, path in pages:
        answer = send(address, Request("GET", path), {})
        other = Answer(answer.kind, answer.text.replace("blue", "grey"))
        attempts.append(Attempt("metrics", path, 'project="blue"', answer, other))
    check(attempts, arena.names)
