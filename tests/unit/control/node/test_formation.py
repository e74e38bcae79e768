"""Nodes form a cluster over real ports and disks. `tests/sim` covers all message orders."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import grpc.aio
import pytest
from prism.raft.v1 import raft_pb2, raft_pb2_grpc

from prism_common.errors import StartupError
from prism_control.node import formation as formation_module
from prism_control.node.formation import ClusterFormation
from prism_control.raft.types import Configuration, Member
from prism_control.storage.log import LogStore
from prism_control.storage.records import Identity
from prism_control.transport import wire
from prism_control.transport.service import RaftServicer
from tests.ports import free_port


class Node:
    """One node. `crash` and `listen` restart its process; the data on its disk stays."""

    def __init__(self, number: int, path: Path, expected: int = 3) -> None:
        self.expected = expected
        self.store = LogStore(path / f"n{number}", lambda seconds: None)
        self.store.set_identity(Identity(number, f"n{number}"))
        self.member = Member(
            number, f"n{number}", f"127.0.0.1:{free_port()}", f"127.0.0.1:{number}"
        )
        self.server: grpc.aio.Server | None = None
        self._formation: ClusterFormation | None = None
        self.join: list[str] = []

    async def listen(self) -> None:
        """Start the server, after a restart on the same port."""
        self.server = grpc.aio.server(options=(("grpc.so_reuseport", 0),))
        servicer = RaftServicer(
            lambda request: self.formation.handle_discover(request),
            lambda request: self.formation.handle_form(request),
        )
        raft_pb2_grpc.add_RaftServiceServicer_to_server(servicer, self.server)
        self.server.add_insecure_port(self.member.raft_address)
        self._formation = ClusterFormation(self.member, self.expected, self.join, self.store)
        await self.server.start()

    @property
    def formation(self) -> ClusterFormation:
        assert self._formation is not None
        return self._formation

    async def crash(self) -> None:
        if self.server is not None:
            await self.server.stop(0)
            self.server = None

    def stored(self) -> tuple[str, object]:
        identity = self.store.identity
        assert identity is not None
        return identity.cluster_id, self.store.load().entries


@pytest.fixture
async def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[list[Node]]:
    monkeypatch.setattr(formation_module, "_RETRY_INTERVAL_S", 0.01)
    made = [Node(number, tmp_path) for number in (1, 2, 3)]
    for node in made:
        await node.listen()
    for node in made:
        node.join += [other.member.raft_address for other in made]
    yield made
    for node in made:
        await node.crash()
        node.store.close()


def _assert_one_cluster(nodes: list[Node]) -> None:
    first = nodes[0].stored()
    assert first[0]
    for node in nodes:
        assert node.stored() == first
        assert node.store.formation is None


async def test_accepted_configuration_survives_a_restart(nodes: list[Node]) -> None:
    first, second, third = (node.member for node in nodes)
    wanted = Configuration(voters=(1, 2, 3), members=(first, second, third))
    request = raft_pb2.FormRequest(
        cluster_id="cl-1", configuration=wire.encode_configuration(wanted), proposer=1
    )
    assert nodes[1].formation.handle_form(request).accepted
    await nodes[1].crash()
    await nodes[1].listen()
    answer = nodes[1].formation.handle_discover(raft_pb2.DiscoverRequest())
    assert (answer.accepted_cluster_id, answer.cluster_id) == ("cl-1", "")
    # The same proposer may propose again, because only it knows that it has not started yet.
    request.cluster_id = "cl-2"
    assert nodes[1].formation.handle_form(request).accepted
    zero = replace(first, id=0)
    other = Configuration(voters=(0, 2, 3), members=(zero, second, third))
    request = raft_pb2.FormRequest(
        cluster_id="cl-3", configuration=wire.encode_configuration(other), proposer=0
    )
    refused = nodes[1].formation.handle_form(request)
    assert not refused.accepted
    assert "n1" in refused.reason


async def test_interrupted_proposal_continues_with_the_same_cluster_id(nodes: list[Node]) -> None:
    members = tuple(node.member for node in nodes)
    wanted = Configuration(voters=(1, 2, 3), members=members)
    nodes[0].formation._accept("cl-old", wanted)
    async with asyncio.timeout(60):
        await asyncio.gather(*(node.formation.form_cluster(strict=False) for node in nodes))
    _assert_one_cluster(nodes)
    assert nodes[0].stored()[0] == "cl-old"
    # A member of a cluster refuses to form another one.
    encoded = wire.encode_configuration(wanted)
    request = raft_pb2.FormRequest(cluster_id="cl-9", configuration=encoded, proposer=1)
    assert "already" in nodes[1].formation.handle_form(request).reason


async def test_late_member_starts_with_the_configuration_it_accepted(nodes: list[Node]) -> None:
    """The others may have added a fourth member by then, but their first entry is the old one."""
    members = tuple(node.member for node in nodes)
    wanted = Configuration(voters=(1, 2, 3), members=members)
    for node in nodes:
        node.formation._accept("cl-1", wanted)
    for node in nodes[:2]:
        node.formation._start("cl-1", wanted)
        fourth = Member(4, "n4", "127.0.0.1:1", "")
        grown = Configuration(voters=(1, 2, 3, 4), members=(*members, fourth))
        node.formation.cluster_started("cl-1", lambda grown=grown: grown)  # type: ignore[misc]
    async with asyncio.timeout(60):
        await nodes[2].formation.form_cluster(strict=False)
    _assert_one_cluster(nodes)


async def test_strict_join_fails_with_the_reason_for_waiting(
    nodes: list[Node], monkeypatch: pytest.MonkeyPatch, slack: int
) -> None:
    monkeypatch.setattr(formation_module, "_STRICT_TIMEOUT_S", 0.5 * slack)
    nodes[1].formation._expected = 5
    with pytest.raises(StartupError, match=r"--strict-join: .*it is 3 here, but not on n2"):
        await nodes[0].formation.form_cluster(strict=True)
