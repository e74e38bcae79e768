"""Credentials for private registries: from a client, through the cluster, to its agents."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from prism.cluster.v1 import cluster_pb2, cluster_pb2_grpc
from prism.image.v1 import image_pb2 as pb
from prism.image.v1 import image_pb2_grpc
from prism.node.v1 import node_pb2
from prism.project.v1 import project_pb2, project_pb2_grpc

from prism_daemon.caller import Role
from tests import forks
from tests.image_builder import busybox_image
from tests.integration.control.tokens import bearer, create
from tests.integration.harness import (
    WAIT_S,
    Cluster,
    ControlNode,
    cluster,
    environment,
    reason_of,
    wait_for,
)
from tests.registry import PASSWORD, USER, Registry, run_registry, write_settings

AGENT = "from prism_agent.main import main; main()"


@pytest.fixture
def registry(tmp_path: Path) -> Iterator[Registry]:
    (tmp_path / "registry").mkdir()
    with run_registry(tmp_path / "registry", needs_login=True) as running:
        write_settings(tmp_path / "registries.toml", running.address)
        yield running


@pytest.fixture
def two(tmp_path: Path) -> Iterator[Cluster]:
    with cluster(tmp_path / "control", 2) as made:
        yield made


@pytest.fixture
def agents(tmp_path: Path) -> Iterator[list[forks.Process]]:
    started: list[forks.Process] = []
    yield started
    for process in started:
        process.terminate()  # SIGKILL would leave the agent's cgroup behind
    for process in started:
        process.wait(WAIT_S)


def start_agent(directory: Path, name: str, made: Cluster) -> forks.Process:
    flags = [f"--name={name}", f"--data-dir={directory / name}", "--runtime=fake"]
    flags.append(f"--registries={directory / 'registries.toml'}")
    addresses = ["--listen=127.0.0.1:0", "--metrics=127.0.0.1:0"]
    control = "--control=" + ",".join(node.api for node in made.nodes)
    with (directory / f"{name}.log").open("ab") as log:
        arguments = ["-c", AGENT, *flags, *addresses, control]
        process = forks.start("prism-agent", arguments, environment(), log, cwd=directory)
    nodes = made.nodes[0].nodes
    request = node_pb2.GetNodeRequest(node=name)

    def has_joined() -> bool:
        try:
            return nodes.GetNode(request, timeout=WAIT_S).state == node_pb2.NODE_STATE_READY
        except grpc.RpcError:
            return False

    wait_for(f"the agent {name}", has_joined)
    return process


def pull(node: ControlNode, image: str, agent: str, metadata: Any = ()) -> str:
    """Pull an image on an agent, and return the reason if that fails."""
    request = pb.PullImageRequest(image=image, node=agent)
    stub = image_pb2_grpc.ImageServiceStub(node.channel)
    try:
        for _ in stub.PullImage(request, timeout=WAIT_S, metadata=metadata):
            pass
    except grpc.RpcError as error:
        return reason_of(error)[0]
    return ""


def test_both_users_pull_with_the_credentials_of_the_cluster(
    tmp_path: Path, two: Cluster, registry: Registry, agents: list[forks.Process]
) -> None:
    image = registry.push(busybox_image(tmp_path / "layout"), "private:1")
    other = registry.push(busybox_image(tmp_path / "other", command=["x"]), "other:1")
    (follower,) = two.followers()
    registries = image_pb2_grpc.RegistryServiceStub(follower.channel)
    agents.append(start_agent(tmp_path, "early", two))
    assert pull(follower, image, "early") == "IMAGE_DENIED"

    login = pb.LoginRequest(registry=registry.address, username=USER, password=PASSWORD)
    stored = registries.Login(login, timeout=WAIT_S)
    assert (stored.registry, stored.username) == (registry.address, USER)
    wait_for("the credentials", lambda: pull(follower, image, "early") == "")
    agents.append(start_agent(tmp_path, "late", two))
    assert pull(follower, image, "late") == ""

    backup = cluster_pb2_grpc.ClusterServiceStub(follower.channel).Backup(
        cluster_pb2.BackupRequest(), timeout=WAIT_S
    )
    data = b"".join(part.data for part in backup)
    assert PASSWORD.encode() not in data.replace(b"secrets", b""), "the table of secrets has a name"

    logout = pb.LogoutRequest(registry=registry.address)
    registries.Logout(logout, timeout=WAIT_S)
    assert not registries.ListLogins(pb.ListLoginsRequest(), timeout=WAIT_S).logins
    with pytest.raises(grpc.RpcError) as caught:
        registries.Logout(logout, timeout=WAIT_S)
    assert reason_of(caught.value)[0] == "NOT_FOUND"
    wait_for("the logout", lambda: pull(follower, other, "late") == "IMAGE_DENIED")


def test_a_project_pulls_and_pushes_with_its_own_login(
    tmp_path: Path, registry: Registry, agents: list[forks.Process]
) -> None:
    image = registry.push(busybox_image(tmp_path / "layout"), "private:1")
    login = pb.LoginRequest(registry=registry.address, username=USER, password=PASSWORD)
    with cluster(tmp_path / "control", 1) as made:
        (node,) = made.nodes
        agents.append(start_agent(tmp_path, "worker", made))
        images = image_pb2_grpc.ImageServiceStub(node.channel)
        registries = image_pb2_grpc.RegistryServiceStub(node.channel)

        def outcome(call: Any, request: Any, metadata: Any) -> str:
            try:
                call(request, timeout=WAIT_S, metadata=metadata)
            except grpc.RpcError as error:
                return reason_of(error)[0]
            return ""

        def push(tag: str, metadata: Any) -> str:
            target = f"{registry.address}/private:{tag}"
            request = pb.PushImageRequest(image=image, target=target)
            return outcome(images.PushImage, request, metadata)

        secret = create(node, "operator", Role.OPERATOR)
        operator = bearer(secret)
        projects = project_pb2_grpc.ProjectServiceStub(node.channel)
        admins = {}
        for name in ("red", "blue", ""):
            if name:
                new = project_pb2.CreateProjectRequest(name=name)
                projects.CreateProject(new, timeout=WAIT_S, metadata=operator)
            admins[name] = bearer(create(node, f"admin{name}", Role.ADMIN, secret, name))
        red, blue = admins["red"], admins["blue"]

        assert outcome(registries.Login, login, red) == ""
        wait_for("the login of red", lambda: pull(node, image, "worker", red) == "")
        assert pull(node, image, "worker", blue) == "IMAGE_DENIED"
        assert push("red", red) == ""
        listed = registries.ListLogins(pb.ListLoginsRequest(), timeout=WAIT_S, metadata=blue)
        assert not listed.logins

        # The login of the cluster lets all projects pull, but only operators push.
        assert outcome(registries.Login, login, admins[""]) == "PERMISSION_DENIED"
        assert outcome(registries.Login, login, operator) == ""
        wait_for("the login of the cluster", lambda: pull(node, image, "worker", blue) == "")
        assert push("red", blue) == "IMAGE_DENIED"
        assert push("operator", (*operator, ("prism-project", "blue"))) == ""
        assert outcome(registries.Logout, pb.LogoutRequest(registry=login.registry), blue) == (
            "NOT_FOUND"
        )
        listed = registries.ListLogins(pb.ListLoginsRequest(), timeout=WAIT_S, metadata=red)
        assert [each.project for each in listed.logins] == ["red", ""]
