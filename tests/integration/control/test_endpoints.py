"""Status, health, metrics, pages and watches of a running cluster."""

import shutil
from pathlib import Path
from typing import Any

from grpc_health.v1 import health_pb2, health_pb2_grpc
from prism.sandbox.v1 import sandbox_pb2

from tests.rigs.cluster import Cluster
from tests.rigs.control_node import ControlNode
from tests.rigs.programs import run_program
from tests.rigs.waiting import WAIT_S, wait_for


def test_all_members_report_one_healthy_cluster(three: Cluster) -> None:
    def is_healthy(node: ControlNode) -> bool:
        found = node.cluster()
        # Followers do not talk to each other, and must not seem silent for that.
        heard = {peer.id for peer in found.control_nodes if peer.HasField("last_contact_time")}
        others = {peer.id for peer in found.control_nodes} - {found.control_node_id}
        expected = others if found.leader_id == found.control_node_id else {found.leader_id}
        return heard == expected and all(peer.reachable for peer in found.control_nodes)

    wait_for("all members are healthy", lambda: all(map(is_healthy, three.nodes)))
    assert len({node.cluster().id for node in three.nodes}) == 1
    for node in three.nodes:
        assert [peer.name for peer in node.cluster().control_nodes] == ["n1", "n2", "n3"]
        stub: Any = health_pb2_grpc.HealthStub(node.channel)
        for name in ("", "prism.sandbox.v1.SandboxService", "prism.agent.v1.AgentGateway"):
            request = health_pb2.HealthCheckRequest(service=name)
            serving = health_pb2.HealthCheckResponse(status="SERVING")
            wait_for(name, lambda: stub.Check(request, timeout=WAIT_S) == serving)  # noqa: B023
        assert node.get("/healthz") == (200, "ok\n")
        assert node.get("/nothing")[0] == 404
        status, text = node.get("/metrics")
        assert status == 200
        if promtool := shutil.which("promtool"):
            checked = run_program(promtool, "check", "metrics", text=text)
            assert checked.stdout + checked.stderr == ""


def test_watch_from_a_list_reports_each_change_once_and_in_few_responses(three: Cluster) -> None:
    node = three.followers()[0]
    node.create("first")  # else the list of an empty cluster has revision 0, which means the latest
    revision = node.call("ListSandboxes").revision
    results = node.call("BatchCreateSandboxes", requests=[{}] * 200).results
    watch = node.call("WatchSandboxes", revision=revision)
    assert next(watch).revision == revision
    seen: list[sandbox_pb2.Sandbox] = []
    for _ in range(10):
        response = next(watch)
        seen += response.sandboxes
        assert response.revision >= seen[-1].revision > revision
        if {each.sandbox.id for each in results} <= {sandbox.id for sandbox in seen}:
            break
    else:
        raise AssertionError("too many responses")
    revisions = [sandbox.revision for sandbox in seen]
    assert revisions == sorted(set(revisions))
    three.leader().call("DeleteSandbox", sandbox="first")
    deleted = ("first", sandbox_pb2.SANDBOX_STATE_DELETED)
    assert deleted in ((row.name, row.state) for each in watch for row in each.sandboxes)
    watch.cancel()


def test_restarted_node_has_its_state_but_not_the_compacted_changes(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, "--snapshot-entries=20", "--batching-enabled=false") as one:
        (node,) = one.nodes
        env = {f"KEY{i}": "x" * 1000 for i in range(60)}
        created = [node.create(env=env).id for _ in range(90)]
        before = node.cluster()
        wait_for("a snapshot", lambda: node.metric("prism_raft_snapshot_bytes") > 0)
        assert node.stop() == 0
        node.start().wait_ready()
        assert node.cluster().id == before.id
        assert node.cluster().control_node_id == before.control_node_id
        # So large sandboxes do not fit into one message.
        assert 1 < len(node.call("ListSandboxes", page_size=1000).sandboxes) < 90
        assert [row.id for row in node.list_all()] == created
        assert node.reason("WatchSandboxes", revision=1) == "COMPACTED"
