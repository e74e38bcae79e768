"""Nodes form a cluster over real ports and disks. `tests/sim` covers all message orders."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import grpc.aio
import pytest
from prism.raft.v1 import raft_pb2, raft_pb2_grpc

from prism_control.node.formation import ClusterFormation
from prism_control.raft.membership.configuration import bootstrap
from prism_control.raft.types import Configuration, Member
from prism_control.storage.log import LogStore
from prism_control.storage.records import Identity
from prism_control.transport import wire
from prism_control.transport.service import RaftServicer
from tests.rigs.ports import free_port
from tests.rigs.waiting import until


class Node:
    """A node that expects a cluster of three."""

    def __init__(self, number: int, path: Path, join: list[str]) -> None:
        self.store = LogStore(path / f"n{number}", lambda seconds: None)
        self.store.set_identity(Identity(number, f"n{number}"))
        self.member = Member(number, f"n{number}", f"127.0.0.1:{free_port()}", "127.0.0.1:1")
        self._join = join
        join.append(self.member.raft_address)
        self.restart()
        self.server = grpc.aio.server()
        servicer = RaftServicer(
            lambda request: self.formation.handle_discover(request),
            lambda request: self.formation.handle_form(request),
        )
        raft_pb2_grpc.add_RaftServiceServicer_to_server(servicer, self.server)
        self.server.add_insecure_port(self.member.raft_address)

    def restart(self, expected: int = 3) -> None:
        """Forget all that is not on the disk."""
        self.formation = ClusterFormation(self.member, expected, self._join, self.store)

    def refusal(self, cluster_id: str, *members: Member) -> str:
        """Get a proposal of the first member, and return why it is refused; empty if it is not."""
        encoded = wire.encode_configuration(configuration(*members))
        request = raft_pb2.FormRequest(
            cluster_id=cluster_id, configuration=encoded, proposer=members[0].id
        )
        return self.formation.handle_form(request).reason


def configuration(*members: Member) -> Configuration:
    return Configuration(voters=tuple(each.id for each in members), members=members)


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[list[Node]]:
    join: list[str] = []
    made = [Node(number, tmp_path, join) for number in (1, 2, 3)]
    for node in made:
        await node.server.start()
    yield made
    for node in made:
        await node.server.stop(0)
        node.store.close()


def assert_one_cluster(nodes: list[Node], cluster_id: str) -> None:
    for node in nodes:
        assert node.store.identity.cluster_id == cluster_id
        assert node.store.load().entries == nodes[0].store.load().entries


async def test_an_accepted_proposal_survives_a_restart_and_is_continued(nodes: list[Node]) -> None:
    first, *others = (node.member for node in nodes)
    for node in nodes[:2]:
        assert not node.refusal("cl-1", first, *others)
        node.restart()
    assert "n1" in nodes[1].refusal("cl-2", replace(first, id=0), *others)
    await asyncio.gather(*(node.formation.form_cluster() for node in nodes))
    assert_one_cluster(nodes, "cl-1")
    assert "already" in nodes[1].refusal("cl-3", first, *others)


async def test_late_member_starts_with_the_configuration_it_accepted(nodes: list[Node]) -> None:
    """The others may have added a fourth member by then, but their first entry is the old one."""
    members = [node.member for node in nodes]
    assert not nodes[2].refusal("cl-1", *members)
    grown = configuration(*members, Member(4, "n4", "127.0.0.1:1", ""))
    for node in nodes[:2]:
        node.store.bootstrap("cl-1", *bootstrap(configuration(*members)))
        node.formation.cluster_started("cl-1", lambda: grown)
    await nodes[2].formation.form_cluster()
    assert_one_cluster(nodes, "cl-1")


async def test_a_node_says_why_it_waits(nodes: list[Node]) -> None:
    nodes[1].restart(expected=5)
    async with asyncio.TaskGroup() as group:
        forming = group.create_task(nodes[0].formation.form_cluster())
        await until(lambda: "it is 3 here, but not on n2" in nodes[0].formation.waiting_for)
        forming.cancel()


async def test_a_node_with_a_new_disk_proposes_nothing_while_its_peers_load_their_state(
    nodes: list[Node],
) -> None:
    """After a proposal, it could never join the cluster of its peers."""
    old = configuration(replace(nodes[0].member, id=9), nodes[1].member, nodes[2].member)
    for node in nodes[1:]:
        node.store.bootstrap("cl-1", *bootstrap(old))
        node.restart()
    async with asyncio.TaskGroup() as group:
        forming = group.create_task(nodes[0].formation.form_cluster())
        await until(lambda: bool(nodes[0].formation.waiting_for))
        forming.cancel()
    assert nodes[0].store.formation is None
