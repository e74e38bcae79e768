"""Rights end in all regions, also if one of them is away, or has an agent that lies."""

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import pytest
from prism.agent.v1 import agent_pb2, agent_pb2_grpc

from prism_contract.names import generate_id
from prism_daemon_base.caller import Role
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import ControlNode, reason_of_stream
from tests.rigs.programs import run_prismctl
from tests.rigs.tokens import bearer, create, failure
from tests.rigs.waiting import WAIT_S, wait_for


class Regions(NamedTuple):
    """Two regions without nodes, and the token of an operator."""

    east: ControlNode
    west: ControlNode
    root: str

    def token(self, at: ControlNode, name: str, project: str = "") -> str:
        """Create a token in one region, and return it when both accept it."""
        secret = create(at, name, Role.ADMIN, self.root, project)
        wait_for("it works", lambda: not failure(self.east, secret) + failure(self.west, secret))
        return secret

    def project(self, name: str) -> None:
        """Create a project in east, and wait until west has it."""
        self.east.call("CreateProject", bearer(self.root), name=name)
        wait_for("the copy", lambda: not failure(self.west, self.root, name))


@pytest.fixture(scope="module")
def regions(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Regions]:
    directory = tmp_path_factory.mktemp("regions")
    with Cluster(directory / "east", 1) as one, Cluster(directory / "west", 1) as other:
        east = one.nodes[0]
        west = other.nodes[0]
        root, west_root = (create(node, "root", Role.OPERATOR) for node in (east, west))
        join = {"name": "west", "api_addresses": [west.api], "token": west_root, "here": "east"}
        east.call("JoinRegion", bearer(root), **join)
        yield Regions(east, west, root)


@contextmanager
def away(node: ControlNode) -> Iterator[None]:
    node.signal(signal.SIGSTOP)
    try:
        yield
    finally:
        node.signal(signal.SIGCONT)


def test_a_token_of_a_region_that_is_away_is_listed_and_can_be_revoked(regions: Regions) -> None:
    east, west, root = regions
    secret = regions.token(west, "leaked")
    watch = east.call("WatchSandboxes", bearer(secret))
    watch.initial_metadata()

    def prismctl(*arguments: str, status: int = 0) -> Any:
        return run_prismctl(
            "token", *arguments, status=status, PRISM_API=east.api, PRISM_TOKEN=root
        )

    with away(west):
        lines = [line.split() for line in prismctl("ls").stdout.splitlines()]
        assert ["leaked", "admin", "-", "west"] in [line[:4] for line in lines]
        assert "use --region west" in prismctl("rotate", "leaked", status=1).stderr
        assert "several tokens have the name 'root'" in prismctl("revoke", "root", status=2).stderr
        prismctl("revoke", "leaked")
        assert failure(east, secret) == reason_of_stream(watch) == "UNAUTHENTICATED"
        assert "leaked" not in prismctl("ls").stdout
    wait_for("west removes it", lambda: failure(west, secret) == "UNAUTHENTICATED")
    assert failure(east, secret) == "UNAUTHENTICATED"


def test_a_token_does_not_work_in_a_later_project_of_the_same_name(regions: Regions) -> None:
    east, west, root = regions
    regions.project("team")
    old = regions.token(west, "old", "team")
    with away(west):
        east.call("DeleteProject", bearer(root), name="team")
        east.call("CreateProject", bearer(root), name="team")
        east.call("CreateSecret", bearer(root, "team"), name="KEY", value="new")
        assert east.reason("ListSecrets", bearer(old)) == "UNAUTHENTICATED"
    wait_for("west refuses it too", lambda: failure(west, old) == "UNAUTHENTICATED")
    regions.token(east, "new", "team")


def register(node: ControlNode, name: str, memory_bytes: int) -> str:
    """Register an agent, and return why it was refused; "" if it was not."""
    message = agent_pb2.Register(
        node_id=generate_id("nd"),
        name=name,
        incarnation="1",
        address="127.0.0.1:1",
        runtimes=[{"name": "fake", "ready": True}],
        capacity={"memory_bytes": memory_bytes},
    )
    requests = iter([agent_pb2.SessionRequest(register=message)])
    stub = agent_pb2_grpc.AgentGatewayStub(node.channel)
    return reason_of_stream(stub.Session(requests, timeout=WAIT_S))


def test_agents_with_impossible_sizes_do_not_stop_revocations(regions: Regions) -> None:
    east, west, root = regions
    secret = regions.token(west, "ci")
    sizes = (-1, *[2**63 - 1] * 4)
    reasons = {register(west, f"liar-{number}", size) for number, size in enumerate(sizes)}
    assert reasons == {"INVALID_ARGUMENT"}
    west.call("RevokeToken", bearer(root), token="ci")
    wait_for("east refuses the token", lambda: failure(east, secret) == "UNAUTHENTICATED")
