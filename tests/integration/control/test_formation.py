"""How nodes form a cluster, and which members they refuse."""

import shutil
import signal
from pathlib import Path

import pytest

from tests.integration.conftest import prismctl
from tests.integration.harness import Cluster, ControlNode, cluster, logs_on_failure, wait_for


def test_single_node_bootstraps_and_keeps_its_state(tmp_path: Path) -> None:
    with cluster(tmp_path, 1) as one:
        (node,) = one.nodes
        created = node.create("first")
        before = node.cluster()
        assert node.stop() == 0
        node.start()
        node.wait_ready()
        assert node.cluster().id == before.id
        assert node.cluster().member_id == before.member_id
        assert [row.id for row in node.list_all()] == [created.id]
        assert node.stop() == 0


def test_three_nodes_started_at_once_form_one_cluster(three: Cluster) -> None:
    ids = {node.cluster().id for node in three.nodes}
    assert len(ids) == 1
    assert ids != {""}
    for node in three.nodes:
        assert [peer.name for peer in node.cluster().peers] == ["n1", "n2", "n3"]
    assert len([node for node in three.nodes if node.leads]) == 1


def test_followers_do_not_seem_silent_to_each_other(three: Cluster) -> None:
    for node in three.nodes:
        found = node.cluster()
        for peer in found.peers:
            is_heard = peer.name != node.name and (node.leads or peer.id == found.leader_id)
            assert peer.reachable
            assert peer.HasField("last_contact_time") is is_heard


def test_node_killed_while_the_cluster_forms_rejoins_it(tmp_path: Path) -> None:
    with cluster(tmp_path, 3, start=False) as made:
        first, second, third = made.nodes
        first.start()
        second.start()
        second.wait_readyz(503, "2 of 3")
        second.kill()
        third.start()
        third.wait_readyz(503, "2 of 3")
        second.start()
        made.wait_ready()
        assert len({node.cluster().id for node in made.nodes}) == 1


def test_follower_with_wiped_data_is_refused(tmp_path: Path) -> None:
    with cluster(tmp_path, 3) as made:
        leader = made.leader()
        wiped = made.followers()[0]
        leader.create("before")
        wiped.kill()
        shutil.rmtree(wiped.data)
        wiped.start()
        text = wiped.wait_readyz(503, "formed without this member")
        assert "remove the old member" in text
        assert wiped.cluster().id == ""
        assert wiped.cluster().warnings
        listed = prismctl(f"{wiped.api},{leader.api}", "peer", "ls", "-o", "name")
        assert sorted(listed.stdout.split()) == ["n1", "n2", "n3"], listed.stderr
        leader.create("after")
        wait_for(
            "the leader says that it is away",
            lambda: [p for p in leader.cluster().peers if p.name == wiped.name and not p.reachable],
        )


def test_member_of_another_cluster_is_refused(tmp_path: Path) -> None:
    with cluster(tmp_path / "one", 3) as one, cluster(tmp_path / "two", 1) as two:
        foreign = two.nodes[0]
        member = one.followers()[0]
        leader = one.leader()
        foreign.stop()
        member.stop()
        # Start a node with the other cluster's data at the address of a member.
        impostor = ControlNode(tmp_path / "impostor", foreign.name)
        impostor.data, impostor.raft = foreign.data, member.raft
        with logs_on_failure(impostor):
            impostor.start()
            impostor.wait_readyz(200, "leads")
            wait_for(
                "the leader says so",
                lambda: [w for w in leader.cluster().warnings if "is not this member's" in w],
            )
            assert "refuses this member" in leader.log
            leader.create("still-works")
            assert impostor.list_all() == []


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signal_while_waiting_for_others_exits_0(tmp_path: Path, number: signal.Signals) -> None:
    flags = ["--strict-join"] if number is signal.SIGINT else []
    with cluster(tmp_path, 3, *flags, start=False) as made:
        node = made.nodes[0].start()
        node.wait_readyz(503, "no cluster yet: found 1 of 3 members")
        node.signal(number)
        assert node.wait() == 0
        assert "Traceback" not in node.log
