"""Tokens on real control nodes: roles, revocation, and the way back in."""

from __future__ import annotations

import stat
import time
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest
from prism.access.v1 import access_pb2 as pb
from prism.access.v1 import access_pb2_grpc
from prism.sandbox.v1 import sandbox_pb2

from prism_contract.errors import PrismError
from prism_control.api.access import rules
from prism_daemon_base import tokens
from prism_daemon_base.caller import Role
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import ControlNode, reason_of_stream
from tests.rigs.tokens import (
    TIMEOUT_S,
    bearer,
    call,
    create,
    failure,
    methods,
    socket_channel,
)
from tests.rigs.waiting import wait_for


@pytest.fixture(scope="module")
def open_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlNode]:
    """A control node without tokens."""
    with Cluster(tmp_path_factory.mktemp("open"), 1) as made:
        yield made.nodes[0]


@pytest.fixture(scope="module")
def operator(open_node: ControlNode) -> str:
    """The first token; from now on the node is closed."""
    assert failure(open_node) == ""
    with pytest.raises(PrismError, match="must have the role operator"):
        create(open_node, "first", Role.ADMIN)
    return create(open_node, "first", Role.OPERATOR)


@pytest.fixture
def node(open_node: ControlNode, operator: str) -> ControlNode:
    return open_node


def test_every_method_needs_a_token_with_the_role_in_the_table(
    node: ControlNode, operator: str
) -> None:
    found = {method.path: method for method in methods(node.channel)}
    assert found.keys() <= rules.ROLES.keys() | rules.AGENTS | rules.PUBLIC
    roles = (Role.VIEWER, Role.USER, Role.ADMIN)
    secrets = {role: create(node, f"only-{role.name.lower()}", role, operator) for role in roles}
    for path, needed in rules.ROLES.items():
        assert call(node.channel, found[path]).reason == "UNAUTHENTICATED", path
        for role in roles[: needed - 1]:
            error = call(node.channel, found[path], bearer(secrets[role]))
            assert error.reason == "PERMISSION_DENIED", path
            assert f"needs the role {needed.name.lower()}" in error.message
    assert failure(node, secrets[Role.VIEWER]) == ""


def test_invalid_expired_and_rotated_tokens_are_refused(node: ControlNode, operator: str) -> None:
    short = create(node, "short", Role.USER, operator, ttl_s=1)
    old = create(node, "turns", Role.USER, operator)
    assert failure(node, old) == ""
    assert failure(node, node.call("RotateToken", bearer(operator), token="turns").secret) == ""
    misspelled = operator[:-1] + ("0" if operator[-1] != "0" else "1")
    for wrong in (old, misspelled, tokens.create_token(), "x", operator.swapcase(), "x" * 5000):
        assert failure(node, wrong) == "UNAUTHENTICATED"
    for header in (operator, f"Basic {operator}"):
        with pytest.raises(PrismError) as caught:
            node.call("ListSandboxes", (("authorization", header),))
        assert operator not in str(caught.value.status)
    wait_for("the token expires", lambda: failure(node, short) == "UNAUTHENTICATED")


def test_token_is_valid_for_its_project_only(node: ControlNode, operator: str) -> None:
    for name in ("web", "other"):
        node.call("CreateProject", bearer(operator), name=name)
    admin = create(node, "web-admin", Role.ADMIN, operator, project="web")
    assert failure(node, admin, "web") == ""
    assert failure(node, admin, "other") == "PERMISSION_DENIED"
    assert failure(node, operator, "other") == ""
    me = node.call("GetCaller", bearer(admin))
    assert me.name == "web-admin"
    assert me.role == pb.ROLE_ADMIN
    assert me.project == "web"
    everybody = create(node, "default-user", Role.USER, operator, project="default")
    assert node.call("GetCaller", bearer(everybody)).project == ""
    # An admin manages the tokens of its own project, but not those of others, nor operators.
    create(node, "web-user", Role.USER, admin)
    listed = node.call("ListTokens", bearer(admin)).tokens
    assert [token.name for token in listed] == ["web-admin", "web-user"]
    assert listed[0].HasField("last_use_time")
    for more in ({"role": Role.OPERATOR}, {"role": Role.USER, "project": "other"}):
        assert node.reason("CreateToken", bearer(admin), name="more", **more) == "PERMISSION_DENIED"
    assert node.reason("RevokeToken", bearer(admin), token="first") == "NOT_FOUND"


def test_names_of_tokens_belong_to_a_project_and_hide_no_id(
    node: ControlNode, operator: str
) -> None:
    secrets = []
    for project in ("east", "west"):
        node.call("CreateProject", bearer(operator), name=project)
        admin = create(node, "boss", Role.ADMIN, operator, project=project)
        secrets.append(create(node, "ci", Role.USER, admin))
        assert node.reason("CreateToken", bearer(admin), name="ci", role=1) == "ALREADY_EXISTS"
    with pytest.raises(PrismError, match="several tokens have the name 'ci'"):
        node.call("RevokeToken", bearer(operator), token="ci")
    node.call("RevokeToken", bearer(operator, "east"), token="ci")
    assert [failure(node, secret) for secret in secrets] == ["UNAUTHENTICATED", ""]
    leaked = node.call("GetCaller", bearer(secrets[1])).token_id
    create(node, leaked, Role.USER, admin)
    node.call("RevokeToken", bearer(operator), token=leaked)
    assert failure(node, secrets[1]) == "UNAUTHENTICATED"


def test_watch_and_waiting_create_end_with_their_token(node: ControlNode, operator: str) -> None:
    node.call("CreateProject", bearer(operator), name="limited", quota={"sandboxes": 1})
    eager = bearer(create(node, "eager", Role.USER, operator, project="limited"))
    node.call("CreateSandbox", eager)
    request = sandbox_pb2.CreateSandboxRequest(wait_for_quota=True)
    waiting = node.sandboxes.CreateSandbox.future(request, timeout=TIMEOUT_S, metadata=eager)
    watch = node.call("WatchSandboxes", eager)
    next(watch)
    node.call("RevokeToken", bearer(operator), token="eager")
    assert reason_of_stream(watch) == "UNAUTHENTICATED"
    assert waiting.code() is grpc.StatusCode.UNAUTHENTICATED


def test_secrets_are_neither_logged_nor_stored(node: ControlNode, operator: str) -> None:
    assert operator not in node.log
    for path in node.data.rglob("*"):
        if path.is_file():
            assert operator.encode() not in path.read_bytes(), path


def test_all_nodes_refuse_a_revoked_token_also_without_a_leader(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3) as three:
        lonely = three.followers()[0]
        others = [node for node in three.nodes if node is not lonely]
        operator = create(lonely, "first", Role.OPERATOR)
        # The socket needs no token, also if the call is forwarded to the leader.
        assert stat.S_IMODE((lonely.data / "api.sock").stat().st_mode) == 0o600
        with socket_channel(lonely) as channel:
            request = pb.CreateTokenRequest(name="user", role=pb.ROLE_USER)
            stub = access_pb2_grpc.AccessServiceStub(channel)
            user = stub.CreateToken(request, timeout=TIMEOUT_S).secret
        assert [failure(node, user) for node in three.nodes] == [""] * 3
        others[0].call("RevokeToken", bearer(operator), token="user")
        promised_s = time.monotonic() + 1

        def is_refused() -> bool:
            is_due = time.monotonic() > promised_s
            reasons = {failure(node, user) for node in three.nodes}
            assert not is_due or "" not in reasons
            return reasons == {"UNAUTHENTICATED"}

        wait_for("all refuse it", is_refused)
        # Without contact to the others, a node can no longer check a token, also after a restart.
        for node in others:
            node.kill()
        wait_for("it notices", lambda: failure(lonely, operator) == "NO_LEADER")
        lonely.kill()
        lonely.start().wait_readyz(503, "voters|leader")
        assert failure(lonely) in ("NO_LEADER", "UNAUTHENTICATED")
        for node in others:
            node.start()
        three.wait_ready()
        assert failure(lonely, operator) == ""
        assert failure(lonely, user) == "UNAUTHENTICATED"
