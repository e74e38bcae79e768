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
from prism.project.v1 import project_pb2, project_pb2_grpc
from prism.sandbox.v1 import sandbox_pb2

from prism_common.rpc.status import from_rpc_error
from prism_control.api.access import rules
from prism_daemon import tokens
from prism_daemon.caller import Role
from tests.integration.control.tokens import (
    LIST_SANDBOXES,
    TIMEOUT_S,
    access,
    bearer,
    call,
    create,
    failure,
    methods,
    socket_channel,
)
from tests.integration.harness import Cluster, ControlNode, cluster, wait_for


@pytest.fixture(scope="module")
def open_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlNode]:
    """A control node without tokens."""
    with cluster(tmp_path_factory.mktemp("open"), 1) as made:
        yield made.nodes[0]


@pytest.fixture(scope="module")
def operator(open_node: ControlNode) -> str:
    """The first token; from now on the node is closed."""
    assert failure(open_node) == ""
    with pytest.raises(grpc.RpcError) as caught:
        create(open_node, "first", Role.ADMIN)
    assert "must have the role operator" in from_rpc_error(caught.value).message
    return create(open_node, "first", Role.OPERATOR)


@pytest.fixture
def node(open_node: ControlNode, operator: str) -> ControlNode:
    return open_node


def test_every_method_has_a_rule_and_needs_a_token(node: ControlNode) -> None:
    found = list(methods(node.channel))
    assert {method.path for method in found} <= rules.ROLES.keys() | rules.AGENTS | rules.PUBLIC
    assert rules.ROLES.keys() <= {method.path for method in found}
    for method in found:
        error = call(node.channel, method)
        if method.path in rules.ROLES:
            assert error is not None, method
            assert error.reason == "UNAUTHENTICATED", method
            assert "prismctl login" in error.message
            assert "prismctl token create" in error.message


def test_a_role_allows_exactly_the_methods_of_the_table(node: ControlNode, operator: str) -> None:
    for role in (Role.VIEWER, Role.USER, Role.ADMIN):
        secret = create(node, f"only-{role.name.lower()}", role, operator)
        for method in methods(node.channel):
            needed = rules.ROLES.get(method.path)
            if needed is not None and needed > role:
                error = call(node.channel, method, bearer(secret))
                assert error is not None, method
                assert error.reason == "PERMISSION_DENIED", method
                assert f"needs the role {needed.name.lower()}" in error.message
        assert failure(node, secret) == ""


def test_invalid_tokens_are_refused(node: ControlNode, operator: str) -> None:
    last = "0" if operator[-1] != "0" else "1"
    for wrong in (
        operator[:-1] + last,
        tokens.create_token(),
        "x",
        operator.swapcase(),
        "x" * 5000,
    ):
        assert failure(node, wrong) == "UNAUTHENTICATED"
    for metadata in ((("authorization", operator),), (("authorization", "Basic " + operator),)):
        error = call(node.channel, LIST_SANDBOXES, metadata)
        assert error is not None
        assert operator not in str(error.status)
    secret = create(node, "short", Role.USER, operator, ttl_s=1)
    wait_for("the token expires", lambda: failure(node, secret) == "UNAUTHENTICATED")


def test_token_is_valid_for_its_project_only(node: ControlNode, operator: str) -> None:
    projects = project_pb2_grpc.ProjectServiceStub(node.channel)
    for name in ("web", "other"):
        request = project_pb2.CreateProjectRequest(name=name)
        projects.CreateProject(request, timeout=TIMEOUT_S, metadata=bearer(operator))
    admin = create(node, "web-admin", Role.ADMIN, operator, project="web")
    assert failure(node, admin, "web") == ""
    assert failure(node, admin, "other") == "PERMISSION_DENIED"
    assert failure(node, operator, "other") == ""
    me = access(node).GetCaller(pb.GetCallerRequest(), timeout=TIMEOUT_S, metadata=bearer(admin))
    assert (me.name, me.role, me.project) == ("web-admin", pb.ROLE_ADMIN, "web")
    everybody = create(node, "default-user", Role.USER, operator, project="default")
    assert access(node).GetCaller(pb.GetCallerRequest(), metadata=bearer(everybody)).project == ""
    # An admin manages the tokens of its own project, but not those of others, nor operators.
    create(node, "web-user", Role.USER, admin)
    listed = access(node).ListTokens(
        pb.ListTokensRequest(), timeout=TIMEOUT_S, metadata=bearer(admin)
    )
    assert [token.name for token in listed.tokens] == ["web-admin", "web-user"]
    assert listed.tokens[0].HasField("last_use_time")
    for role, project in ((Role.OPERATOR, ""), (Role.USER, "other")):
        with pytest.raises(grpc.RpcError) as caught:
            create(node, "more", role, admin, project=project)
        assert from_rpc_error(caught.value).reason == "PERMISSION_DENIED"
    with pytest.raises(grpc.RpcError) as caught:
        access(node).RevokeToken(
            pb.RevokeTokenRequest(token="first"), timeout=TIMEOUT_S, metadata=bearer(admin)
        )
    assert from_rpc_error(caught.value).reason == "NOT_FOUND"


def test_projects_use_the_same_names_for_their_tokens(node: ControlNode, operator: str) -> None:
    projects = project_pb2_grpc.ProjectServiceStub(node.channel)
    secrets = {}
    for project in ("east", "west"):
        request = project_pb2.CreateProjectRequest(name=project)
        projects.CreateProject(request, timeout=TIMEOUT_S, metadata=bearer(operator))
        admin = create(node, "boss", Role.ADMIN, operator, project=project)
        secrets[project] = create(node, "ci", Role.USER, admin)
        with pytest.raises(grpc.RpcError) as caught:
            create(node, "ci", Role.USER, admin)
        assert from_rpc_error(caught.value).reason == "ALREADY_EXISTS"
    # An operator has to say which one is meant.
    revoke = pb.RevokeTokenRequest(token="ci")
    with pytest.raises(grpc.RpcError) as caught:
        access(node).RevokeToken(revoke, timeout=TIMEOUT_S, metadata=bearer(operator))
    assert "several projects have a token 'ci'" in from_rpc_error(caught.value).message
    access(node).RevokeToken(revoke, timeout=TIMEOUT_S, metadata=bearer(operator, "east"))
    assert [failure(node, secret) for secret in secrets.values()] == ["UNAUTHENTICATED", ""]


def test_rotated_token_has_a_new_secret(node: ControlNode, operator: str) -> None:
    old = create(node, "turns", Role.USER, operator)
    request = pb.RotateTokenRequest(token="turns")
    new = access(node).RotateToken(request, timeout=TIMEOUT_S, metadata=bearer(operator)).secret
    assert (failure(node, old), failure(node, new)) == ("UNAUTHENTICATED", "")


def test_watch_ends_when_its_token_is_revoked(node: ControlNode, operator: str) -> None:
    secret = create(node, "watcher", Role.VIEWER, operator)
    watch = node.sandboxes.WatchSandboxes(
        sandbox_pb2.WatchSandboxesRequest(), timeout=TIMEOUT_S, metadata=bearer(secret)
    )
    watch.initial_metadata()
    request = pb.RevokeTokenRequest(token="watcher")
    access(node).RevokeToken(request, timeout=TIMEOUT_S, metadata=bearer(operator))
    with pytest.raises(grpc.RpcError) as caught:
        for _ in watch:
            pass
    assert from_rpc_error(caught.value).reason == "UNAUTHENTICATED"
    assert caught.value.code() is grpc.StatusCode.UNAUTHENTICATED


def test_create_that_waits_for_quota_ends_with_its_token(node: ControlNode, operator: str) -> None:
    projects = project_pb2_grpc.ProjectServiceStub(node.channel)
    limited = project_pb2.CreateProjectRequest(name="limited")
    limited.quota.sandboxes = 1
    projects.CreateProject(limited, timeout=TIMEOUT_S, metadata=bearer(operator))
    secret = create(node, "eager", Role.USER, operator, project="limited")
    request = sandbox_pb2.CreateSandboxRequest(wait_for_quota=True)
    first = node.sandboxes.CreateSandbox(request, timeout=TIMEOUT_S, metadata=bearer(secret))
    waiting = node.sandboxes.CreateSandbox.future(request, timeout=30, metadata=bearer(secret))
    revoke = pb.RevokeTokenRequest(token="eager")
    access(node).RevokeToken(revoke, timeout=TIMEOUT_S, metadata=bearer(operator))
    with pytest.raises(grpc.RpcError) as caught:
        waiting.result()
    assert from_rpc_error(caught.value).reason == "UNAUTHENTICATED"
    node.sandboxes.DeleteSandbox(
        sandbox_pb2.DeleteSandboxRequest(sandbox=first.id),
        timeout=TIMEOUT_S,
        metadata=bearer(operator, "limited"),
    )


def test_socket_in_the_data_directory_needs_no_token(node: ControlNode) -> None:
    assert stat.S_IMODE((node.data / "api.sock").stat().st_mode) == 0o600
    with socket_channel(node) as channel:
        stub = access_pb2_grpc.AccessServiceStub(channel)
        me = stub.GetCaller(pb.GetCallerRequest(), timeout=TIMEOUT_S)
        assert me.role == pb.ROLE_OPERATOR


def test_secrets_are_neither_logged_nor_stored(node: ControlNode, operator: str) -> None:
    assert operator not in node.log
    for path in node.data.rglob("*"):
        if path.is_file():
            assert operator.encode() not in path.read_bytes(), path


def test_restarted_node_refuses_calls_without_a_token_from_the_start(
    tmp_path: Path, slack: int
) -> None:
    with cluster(tmp_path, 3) as three:
        _check_revocation(three, slack)


def _check_revocation(three: Cluster, slack: int) -> None:
    first = three.nodes[0]
    operator = create(first, "first", Role.OPERATOR)
    user = create(first, "user", Role.USER, operator)
    for node in three.nodes:
        wait_for(f"{node.name} knows the token", lambda node=node: failure(node, user) == "")
    lonely = next(node for node in three.nodes if not node.leads)
    others = [node for node in three.nodes if node is not lonely]
    # A call through the socket of a follower is forwarded to the leader.
    with socket_channel(lonely) as channel:
        stub = access_pb2_grpc.AccessServiceStub(channel)
        stub.CreateToken(
            pb.CreateTokenRequest(name="by-socket", role=pb.ROLE_USER), timeout=TIMEOUT_S
        )
    request = pb.RevokeTokenRequest(token="user")
    access(others[0]).RevokeToken(request, timeout=TIMEOUT_S, metadata=bearer(operator))
    revoked_s = time.monotonic()
    for node in three.nodes:
        wait_for(f"{node.name} refuses it", lambda node=node: failure(node, user) != "")
    assert time.monotonic() - revoked_s < slack
    # Without contact to the others, a node can no longer check a token, also after a restart.
    for node in others:
        node.kill()
    wait_for("it notices", lambda: failure(lonely, operator) == "NO_LEADER")
    lonely.kill()
    lonely.start()
    wait_for("it listens", lambda: (lonely.data / "api.sock").exists() and lonely.get("/readyz")[0])
    for secret in ("", user, operator):
        assert failure(lonely, secret) in ("NO_LEADER", "UNAUTHENTICATED")
    for node in others:
        node.start()
    assert failure(three.wait_ready().nodes[0], operator) == ""
