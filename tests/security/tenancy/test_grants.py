"""Attacks on the direct path: by another project or a viewer, with a ticket, after a revocation."""

from __future__ import annotations

from typing import Any

import pytest
from google.rpc import status_pb2
from prism.direct.v1 import direct_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_control.api.access.rules import ROLES
from prism_daemon_base.caller import Role
from tests.rigs.tokens import bearer, create
from tests.rigs.waiting import wait_for
from tests.security.tenancy import teams
from tests.security.tenancy.answers import Attempt, check, report
from tests.security.tenancy.arena import Arena
from tests.security.tenancy.grants import (
    DIRECT,
    REFUSALS,
    metadata_of,
    opens_node,
    opens_port,
    pass_first_call,
)
from tests.security.tenancy.rpcs import attack, send
from tests.security.tenancy.teams import MISSING, PORT, Team

pytestmark = pytest.mark.asyncio(loop_scope="module")


def _attack_node(
    arena: Arena, who: str, metadata: Any, own: str = MISSING.sandbox[1], **options: Any
) -> list[Attempt]:
    with teams.channel(arena.agent.address, arena.guest, "agent") as channel:
        pass_first_call(arena, channel)
        return attack(f"node ({who})", channel, metadata, arena.names, own, **options)


def _member(arena: Arena, name: str, role: Role = Role.USER, ttl_s: int = 0) -> Team:
    return Team(arena.node, create(arena.node, name, role, arena.operator.secret, "blue", ttl_s))


def _visitor(host: Team, sandbox: str, ttl_s: int = 3600) -> Team:
    made = host.call("CreatePortTicket", sandbox=sandbox, port=PORT, ttl={"seconds": ttl_s})
    return Team(host.node, made.ticket)


async def test_other_project_does_not_exist_for_a_grant(arena: Arena) -> None:
    red = arena.add_red("red-grant", Role.ADMIN)
    grant = Team(arena.node, red.secret).call("CreateGrant", sandbox=red.sandbox)
    of_blue = arena.blue.call("CreateGrant", sandbox=arena.names.sandbox[1])
    assert grant.node_id == of_blue.node_id
    assert grant.epoch == of_blue.epoch
    before = teams.inventory(arena.blue, arena.names)
    # A control node that forwards a call names the client like this.
    forged = ("prism-project", "blue"), ("prism-caller", "blue-ci"), ("prism-origin", "x")
    metadata = *metadata_of(grant), *forged
    found = _attack_node(arena, "grant", metadata, red.sandbox, service="DirectService")
    check(found, arena.names)
    assert {each.call.rpartition("/")[2] for each in found} == set(DIRECT)
    assert any(each.known.kind == "OK" and red.sandbox in each.about for each in found)

    found = _attack_node(arena, "grant", metadata, requests_max=1)
    report(others := [each for each in found if "DirectService" not in each.call])
    assert {each.known.kind for each in others} == {"PERMISSION_DENIED"}
    assert teams.inventory(arena.blue, arena.names) == before


async def test_a_grant_allows_no_call_that_needs_more_than_a_user() -> None:
    roles = {role for path, role in ROLES.items() if path.rpartition("/")[2] in DIRECT}
    assert max(roles) is Role.USER


async def test_a_grant_serves_only_the_epoch_that_a_call_names(arena: Arena) -> None:
    request = pb.StatFileRequest(sandbox=arena.names.sandbox[1], path="/")
    grant = arena.blue.call("CreateGrant", sandbox=request.sandbox)
    with teams.channel(grant.address, arena.guest, "agent") as channel:
        assert send(channel, DIRECT["StatFile"], request, metadata_of(grant)).kind == "OK"
        grant.epoch += 1
        answer = send(channel, DIRECT["StatFile"], request, metadata_of(grant))
    assert "USE_CONTROL_PLANE" in answer.text


async def test_another_project_gets_no_grant_and_no_cause(arena: Arena) -> None:
    red = arena.add_red("red-causes", Role.USER)
    with teams.channel(arena.node.api, arena.guest, "control") as channel:
        metadata = bearer(red.secret)
        found = attack("API", channel, metadata, arena.names, red.sandbox, service="GrantService")
    check(found, arena.names)
    for each in found:
        is_for_operators = each.call.endswith("CreateNodeGrant")
        assert each.known.kind == ("PERMISSION_DENIED" if is_for_operators else "NOT_FOUND")
    assert arena.node.reason("CreateGrant", metadata, sandbox=arena.names.sandbox[1]) == "NOT_FOUND"
    many_details = b"\x1a\x00" * 5000
    long_text = status_pb2.Status(message="x" * 500_000)
    for status in (b"\xff", many_details, long_text.SerializeToString()):
        reason = arena.node.reason("FindCause", metadata, sandbox=red.sandbox, status=status)
        assert reason == "INVALID_ARGUMENT"


async def test_a_viewer_gets_no_grant(arena: Arena) -> None:
    viewer = _member(arena, "viewer", Role.VIEWER)
    sandbox = arena.names.sandbox[1]
    for port in (0, PORT):
        assert viewer.call("CreateGrant", sandbox=sandbox, port=port) == direct_pb2.Grant()
    assert arena.node.reason("FindCause", bearer(viewer.secret), sandbox=sandbox) in REFUSALS


async def test_the_grant_of_a_ticket_opens_only_its_port(arena: Arena) -> None:
    name, sandbox = arena.names.sandbox
    visitor = _visitor(arena.blue, sandbox)
    ticket = bearer(visitor.secret)
    for other, port in ((sandbox, 0), (sandbox, 22), (name, PORT), (MISSING.sandbox[1], PORT)):
        assert arena.node.reason("CreateGrant", ticket, sandbox=other, port=port) in REFUSALS
    assert arena.node.reason("FindCause", ticket, sandbox=sandbox) in REFUSALS
    grant = visitor.call("CreateGrant", sandbox=sandbox, port=PORT)
    assert opens_port(arena, grant.address, grant.secret)
    assert not opens_node(arena, grant.secret)
    report(found := _attack_node(arena, "ticket", metadata_of(grant), requests_max=1))
    assert {each.known.kind for each in found} <= REFUSALS
    for secret in (b"", arena.blue.call("CreateGrant", sandbox=sandbox).secret):
        assert not opens_port(arena, grant.address, secret)


async def test_the_grant_of_a_ticket_expires_with_it(arena: Arena, slack: int) -> None:
    sandbox = arena.names.sandbox[1]
    long, short = (
        _visitor(arena.blue, sandbox, ttl_s).call("CreateGrant", sandbox=sandbox, port=PORT)
        for ttl_s in (3600, 3 * slack)
    )

    def opened() -> list[bool]:
        return [opens_port(arena, each.address, each.secret) for each in (short, long)]

    assert opened() == [True, True]
    wait_for("the end of the ticket", lambda: opened() == [False, True])


@pytest.mark.parametrize("end", ["RevokeToken", "RotateToken", "expiry"])
async def test_all_grants_of_a_token_end_with_it(arena: Arena, end: str, slack: int) -> None:
    name = f"{end.lower()}-{slack}"
    sandbox = arena.names.sandbox[1]
    member = _member(arena, name, ttl_s=3 * slack if end == "expiry" else 0)
    grant = member.call("CreateGrant", sandbox=sandbox)
    port = _visitor(member, sandbox).call("CreateGrant", sandbox=sandbox, port=PORT)

    def opened() -> set[bool]:
        return {opens_node(arena, grant.secret), opens_port(arena, port.address, port.secret)}

    assert opened() == {True}
    if end != "expiry":
        arena.operator.call(end, token=member.call("GetCaller").token_id)
    wait_for("the end of the grants", lambda: opened() == {False})
    report(found := _attack_node(arena, "old grant", metadata_of(grant), requests_max=1))
    assert {each.known.kind for each in found} <= REFUSALS
