"""Writes and reads through any node, also while leaders fail."""

import signal
import threading
from collections.abc import Iterator
from typing import Any

import grpc
import pytest
from prism.agent.v1 import agent_pb2, agent_pb2_grpc
from prism.sandbox.v1 import sandbox_pb2

from prism_contract.rpc.status import from_rpc_error
from tests.integration.load import Load
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import STALE, ControlNode, reason_of_stream
from tests.rigs.waiting import WAIT_S, wait_for


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes that tests may stop."""
    with Cluster(tmp_path_factory.mktemp("hurt"), 3) as made:
        yield made


@pytest.fixture
def restored(shared: Cluster) -> Cluster:
    """The shared cluster, with all nodes running again."""
    for node in shared.nodes:
        if node.process is None:
            node.start()
    return shared.wait_ready()


def test_write_through_any_node_is_visible_on_all_nodes_and_happens_once(three: Cluster) -> None:
    for writer in three.nodes:
        name = f"from-{writer.name}"
        created = writer.create(name, request_id=name)
        for node in three.nodes:
            assert node.call("GetSandbox", sandbox=name).id == created.id
            assert node.create(name, request_id=name).id == created.id
            assert node.reason("CreateSandbox", name="x", request_id=name) == "REQUEST_ID_REUSED"
            assert node.reason("CreateSandbox", name=name) == "ALREADY_EXISTS"


def test_batch_is_created_once_listed_in_pages_and_deleted_without_nodes(three: Cluster) -> None:
    label = {"pages": "yes"}
    requests = [{"request_id": f"page-{i}", "spec": {"labels": label}} for i in range(5)]
    created = None
    for node in three.nodes:
        results = node.call("BatchCreateSandboxes", requests=requests).results
        created = created or [each.sandbox.id for each in results]
        listed = []
        token = ""
        while token or not listed:
            page = node.call("ListSandboxes", page_size=2, label_selector=label, page_token=token)
            listed += [row.id for row in page.sandboxes]
            token = page.next_page_token
        assert listed == created == [each.sandbox.id for each in results]
    deletes = [{"sandbox": each, "wait": True} for each in created]
    deleted = node.call("BatchDeleteSandboxes", requests=deletes).results
    assert {each.sandbox.state for each in deleted} == {sandbox_pb2.SANDBOX_STATE_DELETED}


def test_killed_leader_loses_no_write_and_duplicates_none(restored: Cluster) -> None:
    leader = restored.leader()
    first = leader.create("twice", "twice")
    with Load(restored) as load:
        load.wait_for_writes()
        leader.kill()
        again = restored.leader().create("twice", "twice")
        assert again.id == first.id
        assert again.create_time == first.create_time
        load.wait_for_writes()
        leader.start().wait_ready()
    assert load.codes <= {grpc.StatusCode.UNAVAILABLE}
    # All nodes die at once: after a restart everything is still there.
    for node in restored.nodes:
        node.kill()
    for node in restored.start().nodes:
        load.check(node)


def test_without_a_majority_writes_fail_and_stale_reads_work(restored: Cluster) -> None:
    survivor = restored.followers()[0]
    before = survivor.create("before")
    survivor.call("GetSandbox", sandbox="before")  # now it has applied the write
    for node in restored.nodes:
        if node is not survivor:
            node.kill()
    text = survivor.wait_readyz(503, r"2 of 3 voters unreachable since \d{4}-\d\d-\d\d .*, \d+ s ")
    assert "first check the network" in text
    assert survivor.call("GetSandbox", sandbox="before", consistency=STALE).id == before.id
    assert [w for w in survivor.cluster().warnings if "2 of 3 voters" in w]
    read = survivor.sandboxes.GetSandbox.future(sandbox_pb2.GetSandboxRequest(sandbox="before"))
    write = survivor.sandboxes.CreateSandbox.future(sandbox_pb2.CreateSandboxRequest(name="later"))
    for call in (read, write):
        error = from_rpc_error(call.exception(WAIT_S))
        assert error.status_code == grpc.StatusCode.UNAVAILABLE
        assert error.reason == "NO_LEADER"
        assert error.retry_after_s
    for node in restored.nodes:
        if node is not survivor:
            node.start()
    restored.wait_ready()
    survivor.create("later")


def test_hanging_leader_is_replaced(restored: Cluster) -> None:
    """A stopped process keeps its connections open but answers nothing."""
    leader = restored.leader()
    follower = restored.followers()[0]
    follower.create("before-it-hangs")
    leader.signal(signal.SIGSTOP)
    try:
        created = follower.create("meanwhile")
    finally:
        leader.signal(signal.SIGCONT)
    leader.wait_ready()
    assert [row.id for row in leader.list_all() if row.name == "meanwhile"] == [created.id]
    assert "Traceback" not in leader.log


def test_agent_sessions_end_when_leadership_ends_and_reopen_at_the_next_leader(
    restored: Cluster,
) -> None:
    leader = restored.leader()
    session, first_term = wait_for("the leader accepts sessions", lambda: _opened(leader))
    leader.signal(signal.SIGTERM)
    assert reason_of_stream(session) in ("NOT_LEADER", "UNAVAILABLE", "STOPPING")
    assert leader.wait(30) == 0
    assert "Traceback" not in leader.log

    following = restored.leader()
    again, term = wait_for("the next leader accepts sessions", lambda: _opened(following))
    assert term > first_term
    # A session that breaks off is not an error of the leader.
    again.cancel()
    wait_for("the leader notices the end of the session", lambda: "has ended" in following.log)
    assert "Traceback" not in following.log


def _opened(node: ControlNode) -> tuple[Any, int] | None:
    """Open a session; return it and the leader's term, or None if the node does not lead yet."""
    register = agent_pb2.Register(
        node_id=f"nd-{1:020}", name="worker", incarnation="i1", address="127.0.0.1:1"
    )
    ended = threading.Event()

    def requests() -> Iterator[agent_pb2.SessionRequest]:
        yield agent_pb2.SessionRequest(register=register)
        ended.wait(WAIT_S)

    session = agent_pb2_grpc.AgentGatewayStub(node.channel).Session(requests())
    session.add_callback(ended.set)
    try:
        return session, next(session).welcome.term
    except grpc.RpcError:
        return None
