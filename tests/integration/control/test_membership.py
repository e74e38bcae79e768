"""Form a cluster, and change its members while it serves; backup, restore and recovery."""

import shutil
from pathlib import Path

import pytest
from prism.cluster.v1 import cluster_pb2

from prism_contract.errors import PrismError
from tests.integration.load import Load
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import OWN_TLS, STALE, ControlNode, logs_on_failure
from tests.rigs.programs import checked, prismctl, run_prismd
from tests.rigs.runbooks import Machine
from tests.rigs.waiting import ExpiredWaitError, wait_for


def voters(node: ControlNode) -> set[str]:
    """Return the names of the voters, as a node reports them."""
    return {
        peer.name
        for peer in node.cluster().control_nodes
        if peer.role != cluster_pb2.CONTROL_NODE_ROLE_LEARNER
    }


def remove(node: ControlNode, name: str) -> None:
    """Remove a member, as soon as there is a leader and the previous change is finished."""

    def is_removed() -> bool:
        reason = node.reason("DeleteControlNode", control_node=name)
        # An attempt whose answer was lost may have removed it.
        return reason in ("", "NOT_FOUND")

    wait_for(f"{name} is removed", is_removed)
    wait_for(f"{name} is gone", lambda: name not in voters(node))


def test_node_killed_while_the_cluster_forms_rejoins_it(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3, start=False) as made:
        first, second, third = made.nodes
        first.start().wait_readyz(503, "no cluster yet: found 1 of 3 members")
        assert first.stop() == 0
        assert "Traceback" not in first.log
        first.start()
        second.start().wait_readyz(503, "2 of 3")
        second.kill()
        third.start().wait_readyz(503, "2 of 3")
        second.start()
        made.wait_ready()
        assert len({node.cluster().id for node in made.nodes}) == 1


def test_member_of_another_cluster_is_refused(tmp_path: Path) -> None:
    with Cluster(tmp_path / "one", 3) as one, Cluster(tmp_path / "two", 1) as two:
        foreign = two.nodes[0]
        member = one.followers()[0]
        leader = one.leader()
        foreign.stop()
        member.stop()
        # Start a node with the other cluster's data at the address of a member.
        impostor = ControlNode(tmp_path / "impostor", foreign.name)
        impostor.data = foreign.data
        impostor.raft = member.raft
        with logs_on_failure(impostor):
            impostor.start()
            impostor.wait_readyz(200, "leads")
            wait_for(
                "the leader says so",
                lambda: [w for w in leader.cluster().warnings if "is not this member's" in w],
            )
            assert "refuses this member" in leader.log
            sample = f'prism_raft_peer_error{{cause="rejected",peer="{member.name}"}}'
            assert leader.metric(sample) == 1
            leader.create("still-works")
            assert impostor.list_all() == []


def test_member_that_lost_its_disk_is_refused_until_it_was_removed(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3) as made:
        wiped, other = made.followers()
        other.create("kept")
        wiped.kill()
        shutil.rmtree(wiped.data)
        wiped.start().wait_readyz(503, f"remove it first: prismctl control-node rm {wiped.name}")
        assert wiped.cluster().id == ""
        assert wiped.cluster().warnings
        listed = prismctl(f"{wiped.api},{other.api}", "control-node", "ls", "-o", "name")
        assert sorted(listed.stdout.split()) == ["n1", "n2", "n3"]
        wait_for(
            "the leader says that it is away",
            lambda: (
                [p.name for p in made.leader().cluster().control_nodes if not p.reachable]
                == [wiped.name]
            ),
        )
        wiped.kill()
        wiped.flags = (f"--join={other.raft}",)
        refused = run_prismd(*wiped.address_flags, *wiped.flags, status=1)
        assert f"prismctl control-node rm {wiped.name}" in refused.stderr
        remove(other, wiped.name)
        wiped.start().wait_ready()
        wait_for("it votes", lambda: wiped.name in voters(other))
        assert [s.name for s in wiped.list_all()] == ["kept"]


def test_cluster_grows_and_shrinks_while_serving(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3) as made:
        with Load(made) as load:
            for name in ("n4", "n5"):
                load.wait_for_writes()
                node = ControlNode(tmp_path / name, name, [f"--join={made.nodes[0].raft}"])
                made.nodes.append(node)
                node.start().wait_ready()
            wait_for("all vote", lambda: len(voters(made.leader())) == 5)
            leader = made.leader()
            follower, stays, *_ = (node for node in made.nodes if node is not leader)
            remove(stays, leader.name)
            leader.wait_readyz(503, "removed from the cluster")
            assert leader.stop() == 0
            remove(stays, follower.name)
            assert follower.stop() == 0
            load.wait_for_writes()
        assert voters(stays) == {node.name for node in made.running}
        for node in made.running:
            load.check(node)


def test_single_node_with_a_new_address_can_be_joined(tmp_path: Path) -> None:
    """A node may be bootstrapped on loopback, or from a backup, and get its real address later."""
    with Cluster(tmp_path) as made:
        assert made.control.stop() == 0
        moved = ControlNode(made.control.directory, "n1")
        joined = ControlNode(tmp_path / "second", "second", [f"--join={moved.raft}"])
        made.nodes += [moved, joined]
        moved.start().wait_ready()
        joined.start().wait_ready()
        wait_for("both vote", lambda: voters(moved) == voters(joined) == {"n1", "second"})
        remove(moved, "second")
        # Nobody tells the removed member, but it finds out.
        joined.wait_readyz(503, "this control node is being removed|was removed")
        assert "n1 leads" in moved.wait_ready()


def test_runbooks_replace_a_dead_control_node_and_remove_one(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3, OWN_TLS) as made:
        made.nodes[0].call("CreateSandbox", name="kept")
        lost = made.followers()[0]
        lost.kill()
        made.nodes.remove(lost)
        others = made.nodes.copy()
        fresh = ControlNode(tmp_path / "fresh", "node4")
        made.nodes.append(fresh)
        names = {
            "node2": lost.name,
            "node1:4200": others[0].raft,
            "node3:4200": others[1].raft,
            "prism_…": others[0].call("CreateJoinToken", for_control_nodes=True).secret,
        }
        machine = Machine(fresh, names, PRISM_API=others[0].api)
        machine.follow("Replace a dead machine")
        assert "node4" in machine.follow("Add a control node")
        wait_for("it votes", lambda: voters(others[0]) == {"node4", *(n.name for n in others)})
        assert [s.name for s in fresh.call("ListSandboxes").sandboxes] == ["kept"]
        machine.follow("Remove a control node")
        wait_for("it is gone", lambda: voters(others[0]) == {node.name for node in others})
        assert not fresh.data.exists()
        assert [s.name for s in others[0].call("ListSandboxes").sandboxes] == ["kept"]
        lost.close()


def test_backup_is_restored_as_a_new_cluster(tmp_path: Path) -> None:
    fresh = ControlNode(tmp_path / "fresh", "fresh")
    flags = [
        f"--name={fresh.name}",
        f"--data-dir={fresh.data}",
        f"--raft={fresh.raft}",
        f"--api={fresh.api}",
    ]
    with Cluster(tmp_path, 1) as made:
        node = made.nodes[0]
        made_ids = {node.create().id for _ in range(20)}
        names = {"--name=node1": " ".join(flags)}
        machine = Machine(fresh, names, PRISM_API=node.api)
        machine.follow("Backup")
        backup = fresh.directory / "prism.backup"
        old = node.cluster().id
    # It may have been started by mistake before.
    unconfigured = run_prismd(*flags, "--metrics=127.0.0.1:0", status=1)
    assert "--bootstrap" in unconfigured.stderr
    with logs_on_failure(fresh):
        assert "20 sandboxes" in machine.follow("Restore a backup")
        assert {s.id for s in fresh.list_all()} == made_ids
        assert fresh.cluster().id != old
    again = run_prismd("restore", f"--from={backup}", *flags, status=1)
    assert "belongs to a cluster" in again.stderr
    torn = tmp_path / "torn"
    torn.write_bytes(backup.read_bytes()[:-5])
    elsewhere = f"--data-dir={tmp_path / 'x'}"
    refused = run_prismd("restore", f"--from={torn}", *flags[:1], elsewhere, status=1)
    assert "Traceback" not in refused.stderr


def test_recover_makes_a_surviving_member_the_whole_cluster(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3) as made:
        for number in range(5):
            made.nodes[0].create(f"s{number}")
        survivor = made.nodes[0]
        # The last write needs only two of three nodes, and the survivor may be the third.
        wait_for("all on the survivor", lambda: len(survivor.list_all(STALE)) == 5)
        for node in made.nodes:
            node.kill()
        asked = run_prismd("recover", "--name=n1", f"--data-dir={survivor.data}", status=1)
        assert "--yes" in asked.stderr
        other = run_prismd("recover", "--name=n2", f"--data-dir={survivor.data}", "--yes", status=1)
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


@pytest.mark.usefixtures("slack")
def test_prismctl_changes_members_and_invalid_changes_are_refused(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1) as made:
        (node,) = made.nodes
        with pytest.raises(PrismError, match="remove the last voter"):
            node.call("DeleteControlNode", control_node="n1")
        with pytest.raises(PrismError, match="prismd --join"):
            node.call("AddControlNode", raft_address="127.0.0.1:1")
        assert node.reason("TransferLeadership", control_node="nobody") == "NOT_FOUND"
        # Nothing listens at its --join address. It learns of the cluster when it is added.
        second = ControlNode(tmp_path / "n2", "n2", ["--join=127.0.0.1:1"])
        made.nodes.append(second)
        second.start().wait_readyz(503, "")
        assert prismctl(node.api, "-o", "name", "control-node", "add", second.raft).stdout == "n2\n"
        wait_for("it votes", lambda: "n2" in voters(node))
        second.wait_ready()  # a transfer fails while it is behind
        done = prismctl(second.api, "control-node", "transfer-leader", "n2", status=None)
        if "did not become the leader" in done.stderr:  # Raft gives it one election timeout
            raise ExpiredWaitError(done.stderr)
        assert checked(done).stdout == "n2\n"
        assert made.leader() is second
        assert prismctl(second.api, "control-node", "rm", "n1").stdout == "n1\n"
