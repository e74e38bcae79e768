"""Add, remove and replace members while the cluster serves; backup, restore and recovery."""

import subprocess
from pathlib import Path

import grpc
import pytest
from prism.cluster.v1 import cluster_pb2, cluster_pb2_grpc

from tests.integration.harness import (
    STALE,
    WAIT_S,
    Cluster,
    ControlNode,
    cluster,
    logs_on_failure,
    reason_of,
    run_prismctl,
    run_prismd,
    wait_for,
)
from tests.integration.load import Load
from tests.runbooks import Machine


def service(node: ControlNode) -> cluster_pb2_grpc.ClusterServiceStub:
    return cluster_pb2_grpc.ClusterServiceStub(node.channel)


def voters(node: ControlNode) -> set[str]:
    """Return the names of the voters, as a node reports them."""
    return {
        peer.name for peer in node.cluster().peers if peer.role != cluster_pb2.PEER_ROLE_LEARNER
    }


def join(made: Cluster, directory: Path, name: str) -> ControlNode:
    """Start a node that joins the cluster; return it when it is a voter."""
    node = ControlNode(directory / name, name, [f"--join={made.nodes[0].raft}"])
    made.nodes.append(node)
    node.start().wait_ready()
    leader = made.leader()
    wait_for(f"{name} votes", lambda: name in voters(leader))
    return node


def remove(node: ControlNode, name: str) -> None:
    service(node).RemovePeer(cluster_pb2.RemovePeerRequest(peer=name), timeout=WAIT_S)


def leave(made: Cluster, node: ControlNode) -> None:
    """Remove a node through another one, and stop it."""
    stays = next(n for n in made.running if n is not node)
    made.nodes.remove(node)
    remove(stays, node.name)
    assert node.stop() == 0


def test_cluster_grows_to_seven_and_shrinks_to_three_while_serving(tmp_path: Path) -> None:
    left: list[ControlNode] = []
    with cluster(tmp_path, 3) as made, Load(made, clients=2, pause_s=0.01) as load:
        made.nodes[0].create("before")
        for name in ("n4", "n5", "n6", "n7"):
            node = join(made, tmp_path, name)
            node.create(f"by-{name}")
            assert {s.name for s in node.list_all()} >= {"before", f"by-{name}"}
        assert voters(made.leader()) == {f"n{number}" for number in range(1, 8)}
        # Remove the leader and a follower, twice.
        for _ in range(2):
            left += [made.leader(), made.followers()[0]]
            leader = left[-2]
            stays = next(n for n in made.running if n is not leader)
            made.nodes.remove(leader)
            remove(stays, leader.name)
            leader.wait_readyz(503, "removed from the cluster")
            assert leader.stop() == 0
            leave(made, left[-1])
        assert voters(made.leader()) == {node.name for node in made.nodes}
        assert len(made.nodes) == 3
        load.stop()
        made.nodes[0].create("after")
        for node in made.nodes:
            assert load.lost_and_duplicated(node) == (0, 0)
            assert {"before", "by-n7", "after"} <= {s.name for s in node.list_all()}
        assert len(load.acknowledged) > 50
        for node in left:
            node.close()


def test_single_node_with_a_new_address_can_be_joined(tmp_path: Path) -> None:
    """A node may be bootstrapped on loopback, or from a backup, and get its real address later."""
    first = ControlNode(tmp_path / "solo", "solo", ["--bootstrap"]).start()
    first.wait_ready()
    assert first.stop() == 0
    moved = ControlNode(tmp_path / "solo", "solo").start()
    joined = ControlNode(tmp_path / "second", "second", [f"--join={moved.raft}"])
    try:
        moved.wait_ready()
        joined.start().wait_ready()
        wait_for("both vote", lambda: voters(moved) == voters(joined) == {"solo", "second"})

        def removed() -> bool:
            try:
                remove(moved, "second")
            except grpc.RpcError as error:
                if reason_of(error)[0] != "NOT_READY":  # the previous change is not finished
                    raise
                return False
            return True

        wait_for("it may be removed", removed)
        # Nobody tells the removed member, but it finds out.
        joined.wait_readyz(503, "this member is being removed|was removed")
        assert "solo leads" in moved.wait_ready()
    finally:
        joined.close()
        moved.close()


def test_lost_member_is_replaced_under_the_same_name(tmp_path: Path) -> None:
    with cluster(tmp_path, 3) as made:
        made.nodes[0].create("kept")
        lost = made.followers()[0]
        lost.kill()
        made.nodes.remove(lost)
        again = ControlNode(tmp_path / "again", lost.name, [f"--join={made.nodes[0].raft}"])
        with logs_on_failure(again):
            refused = run_prismd(*again.address_flags, *again.flags)
            assert refused.returncode == 1
            assert f"prismctl peer rm {lost.name}" in refused.stderr
            remove(made.leader(), lost.name)
            again.start().wait_ready()
            wait_for("it votes", lambda: lost.name in voters(made.leader()))
            assert [s.name for s in again.list_all()] == ["kept"]
        lost.close()


def test_runbooks_replace_a_dead_control_node_and_remove_one(tmp_path: Path) -> None:
    with cluster(tmp_path, 3) as made:
        made.nodes[0].create("kept")
        lost = made.followers()[0]
        lost.kill()
        made.nodes.remove(lost)
        others, fresh = made.nodes.copy(), ControlNode(tmp_path / "fresh", "node4")
        made.nodes.append(fresh)
        names = {
            "node2": lost.name,
            "node1:4200": others[0].raft,
            "node3:4200": others[1].raft,
            "0.0.0.0:4200": fresh.raft,
            "0.0.0.0:8008": fresh.api,
            "ADVERTISE=node4": "ADVERTISE=127.0.0.1",
        }
        machine = Machine(fresh, names, PRISM_API=others[0].api)
        machine.follow("Replace a dead machine")
        assert "node4" in machine.follow("Add a control node")
        wait_for("it votes", lambda: voters(others[0]) == {"node4", *(n.name for n in others)})
        assert [s.name for s in fresh.list_all()] == ["kept"]
        machine.follow("Remove a control node")
        assert voters(others[0]) == {node.name for node in others}
        assert not fresh.data.exists()
        assert [s.name for s in others[0].list_all()] == ["kept"]
        lost.close()


def test_leadership_is_handed_over_within_an_election_timeout(tmp_path: Path) -> None:
    with cluster(tmp_path, 3) as made:
        follower = made.followers()[0]
        answer = service(follower).TransferLeadership(
            cluster_pb2.TransferLeadershipRequest(peer=follower.name), timeout=WAIT_S
        )
        assert answer.leader_id == follower.cluster().member_id
        assert made.leader() is follower
        follower.create("under-the-new-leader")
        with pytest.raises(grpc.RpcError) as refused:
            service(follower).TransferLeadership(
                cluster_pb2.TransferLeadershipRequest(peer="nobody"), timeout=WAIT_S
            )
        assert refused.value.code() is grpc.StatusCode.NOT_FOUND


def test_invalid_membership_changes_are_refused_with_a_reason(tmp_path: Path) -> None:
    with cluster(tmp_path, 1) as made:
        node = made.nodes[0]
        with pytest.raises(grpc.RpcError) as refused:
            remove(node, node.name)
        assert refused.value.code() is grpc.StatusCode.INVALID_ARGUMENT
        assert "remove the last voter" in refused.value.details()
        with pytest.raises(grpc.RpcError) as refused:
            service(node).AddPeer(
                cluster_pb2.AddPeerRequest(raft_address="127.0.0.1:1"), timeout=WAIT_S
            )
        assert refused.value.code() is grpc.StatusCode.FAILED_PRECONDITION
        assert "prismd --join" in refused.value.details()
        assert reason_of(refused.value)[0] == "WRONG_STATE"


def test_backup_is_restored_as_a_new_cluster(tmp_path: Path) -> None:
    fresh = ControlNode(tmp_path / "fresh", "fresh")
    flags = [f"--name={fresh.name}", f"--data-dir={fresh.data}", f"--raft={fresh.raft}",
             f"--api={fresh.api}"]  # fmt: skip
    with cluster(tmp_path, 1) as made:
        node = made.nodes[0]
        made_ids = {node.create().id for _ in range(20)}
        names = {"--name=node1": " ".join(flags)}
        machine = Machine(fresh, names, PRISM_API=node.api)
        machine.follow("Backup")
        backup = fresh.directory / "prism.backup"
        old = node.cluster().id
    # It may have been started by mistake before.
    unconfigured = run_prismd(*flags, "--metrics=127.0.0.1:0")
    assert unconfigured.returncode == 1
    assert "--bootstrap" in unconfigured.stderr
    with logs_on_failure(fresh):
        assert "20 sandboxes" in machine.follow("Restore a backup")
        assert {s.id for s in fresh.list_all()} == made_ids
        assert fresh.cluster().id != old
    again = run_prismd("restore", f"--from={backup}", *flags)
    assert again.returncode == 1
    assert "belongs to a cluster" in again.stderr
    torn = tmp_path / "torn"
    torn.write_bytes(backup.read_bytes()[:-5])
    refused = run_prismd("restore", f"--from={torn}", *flags[:1], f"--data-dir={tmp_path / 'x'}")
    assert refused.returncode == 1
    assert "Traceback" not in refused.stderr


def test_recover_makes_a_surviving_member_the_whole_cluster(tmp_path: Path) -> None:
    with cluster(tmp_path, 3) as made:
        for number in range(5):
            made.nodes[0].create(f"s{number}")
        survivor = made.nodes[0]
        # The last write needs only two of three nodes, and the survivor may be the third.
        wait_for("all on the survivor", lambda: len(survivor.list_all(STALE)) == 5)
        for node in made.nodes:
            node.kill()
        asked = run_prismd("recover", "--member=n1", f"--data-dir={survivor.data}")
        assert asked.returncode == 1
        assert "--yes" in asked.stderr
        other = run_prismd("recover", "--member=n2", f"--data-dir={survivor.data}", "--yes")
        assert other.returncode == 1
        assert "'n1'" in other.stderr
        Machine(survivor, {"node1": "n1"}).follow("Recover from a lost majority")
        assert {s.name for s in survivor.list_all()} == {f"s{n}" for n in range(5)}
        survivor.create("alone")
        # The other two form a separate cluster when they return, and cannot change this one.
        back = made.nodes[1:]
        for node in back:
            node.start()
        wait_for("they elect one of them", lambda: any(node.leads for node in back))
        wait_for(
            "they learn that the cluster has given them up",
            lambda: any("given up" in text for node in back for text in node.cluster().warnings),
        )
        for _ in range(3):
            survivor.create()
        assert survivor.leads
        assert "alone" in {s.name for s in survivor.list_all()}


def test_prismctl_shows_and_changes_members(tmp_path: Path) -> None:
    def ctl(node: ControlNode, *arguments: str) -> subprocess.CompletedProcess[str]:
        return run_prismctl(f"--api={node.api}", *arguments)

    with cluster(tmp_path, 1) as made:
        node = made.nodes[0]
        # Nothing listens at its --join address. It learns of the cluster when it is added.
        second = ControlNode(tmp_path / "n2", "n2", ["--join=127.0.0.1:1"])
        made.nodes.append(second)
        second.start().wait_readyz(503, "")
        added = ctl(node, "-o", "name", "peer", "add", second.raft)
        assert (added.returncode, added.stdout.strip()) == (0, "n2"), added.stderr
        wait_for("it votes", lambda: "n2" in voters(node))
        moved = ctl(node, "peer", "transfer-leader", "n2")
        assert (moved.returncode, moved.stdout.strip()) == (0, "n2"), moved.stderr
        kept = tmp_path / "kept"
        assert ctl(second, "backup", str(kept)).returncode == 0
        assert kept.stat().st_size > 0
        removed = ctl(second, "peer", "rm", "n1")
        assert (removed.returncode, removed.stdout.strip()) == (0, "n1"), removed.stderr
