"""Writes and reads through any node, also while leaders fail."""

import signal
import threading
import time
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from prism.agent.v1 import agent_pb2, agent_pb2_grpc
from prism.sandbox.v1 import sandbox_pb2

from tests.integration.harness import (
    STALE,
    WAIT_S,
    Cluster,
    ControlNode,
    cluster,
    reason_of,
    wait_for,
)


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes that tests may stop."""
    with cluster(tmp_path_factory.mktemp("hurt"), 3) as made:
        yield made


@pytest.fixture
def restored(shared: Cluster) -> Cluster:
    """The shared cluster, with all nodes running again."""
    for node in shared.nodes:
        if node.process is None:
            node.start()
    return shared.wait_ready()


def test_write_through_any_node_is_visible_on_all_nodes_at_once(three: Cluster) -> None:
    for writer in three.nodes:
        created = writer.create(f"from-{writer.name}")
        for reader in three.nodes:
            got = reader.sandboxes.GetSandbox(
                sandbox_pb2.GetSandboxRequest(sandbox=created.name), timeout=5
            )
            assert got.id == created.id


def test_request_id_is_idempotent_across_nodes(three: Cluster) -> None:
    request_id = str(uuid.uuid4())
    answers = [node.create("once", request_id) for node in three.nodes]
    assert len({answer.id for answer in answers}) == 1
    with pytest.raises(grpc.RpcError) as caught:
        three.nodes[1].create("other-content", request_id)
    assert caught.value.code() == grpc.StatusCode.INVALID_ARGUMENT
    assert reason_of(caught.value)[0] == "REQUEST_ID_REUSED"


def test_name_in_use_is_refused_by_every_node(three: Cluster) -> None:
    three.nodes[0].create("taken")
    for node in three.nodes:
        with pytest.raises(grpc.RpcError) as caught:
            node.create("taken")
        assert caught.value.code() == grpc.StatusCode.ALREADY_EXISTS
        assert reason_of(caught.value)[0] == "ALREADY_EXISTS"


def test_request_id_is_idempotent_across_a_change_of_leader(
    restored: Cluster,
) -> None:
    request_id = str(uuid.uuid4())
    leader = restored.leader()
    first = leader.create("twice", request_id)
    leader.kill()
    again = restored.running[0].create("twice", request_id)
    assert again.id == first.id
    assert again.create_time == first.create_time


class _Writer(threading.Thread):
    """Creates sandboxes through one node, and repeats requests while the node is unavailable."""

    def __init__(self, node: ControlNode) -> None:
        super().__init__()
        self.node = node
        self.acknowledged: dict[str, str] = {}
        self.stop = threading.Event()
        self.failures: list[str] = []

    def run(self) -> None:
        number = 0
        while not self.stop.is_set():
            number += 1
            name, request_id = f"{self.node.name}-{number}", str(uuid.uuid4())
            while not self.stop.is_set():
                try:
                    created = self.node.create(name, request_id)
                except grpc.RpcError as error:
                    if error.code() != grpc.StatusCode.UNAVAILABLE:
                        self.failures.append(f"{error.code()}: {error.details()}")
                        return
                    self.stop.wait(0.02)
                    continue
                self.acknowledged[name] = created.id
                break


def test_killed_leader_loses_no_write_and_duplicates_none(tmp_path: Path) -> None:
    with cluster(tmp_path, 3) as made:
        leader = made.leader()
        followers = made.followers()
        writers = [_Writer(node) for node in followers for _ in range(1)]
        for writer in writers:
            writer.start()
        try:
            _wait_for_writes(writers, 30)
            leader.kill()
            made.leader()
            _wait_for_writes(writers, 30)
            leader.start().wait_ready()
            _wait_for_writes(writers, 10)
        finally:
            for writer in writers:
                writer.stop.set()
            for writer in writers:
                writer.join()
        for writer in writers:
            assert not writer.failures
        _check_nothing_lost(made, writers)

        # All nodes die at once: after a restart everything is still there.
        for node in made.nodes:
            node.kill()
        made.start()
        _check_nothing_lost(made, writers)


def _wait_for_writes(writers: list[_Writer], count: int) -> None:
    wanted = {writer: len(writer.acknowledged) + count for writer in writers}
    ends = time.monotonic() + 60
    while any(len(w.acknowledged) < n and not w.failures for w, n in wanted.items()):
        assert time.monotonic() < ends, [len(w.acknowledged) for w in writers]
        time.sleep(0.01)


def _check_nothing_lost(made: Cluster, writers: list[_Writer]) -> None:
    for node in made.nodes:
        rows = node.list_all()
        by_name = {row.name: row.id for row in rows}
        assert len(by_name) == len(rows)
        for writer in writers:
            for name, sandbox_id in writer.acknowledged.items():
                assert by_name[name] == sandbox_id
        # Each writer may have one more, whose answer it did not wait for.
        assert len(rows) <= sum(len(w.acknowledged) + 1 for w in writers)


def test_without_a_majority_writes_fail_and_stale_reads_work(
    tmp_path: Path,
) -> None:
    with cluster(tmp_path, 3) as made:
        made.leader().create("before")
        survivor = made.followers()[0]
        assert [row.name for row in survivor.list_all()] == ["before"]
        for node in made.nodes:
            if node is not survivor:
                node.kill()
        text = survivor.wait_readyz(
            503, r"2 of 3 voters unreachable since \d{4}-\d\d-\d\d .*, \d+ s "
        )
        assert "start these members again" in text
        assert [row.name for row in survivor.list_all(STALE)] == ["before"]
        assert [w for w in survivor.cluster().warnings if "2 of 3 voters" in w]
        read = survivor.sandboxes.GetSandbox.future(
            sandbox_pb2.GetSandboxRequest(sandbox="before"), timeout=30
        )
        with pytest.raises(grpc.RpcError) as caught:
            survivor.create("refused", timeout_s=30)
        for failed in (caught.value, read.exception()):
            assert isinstance(failed, grpc.RpcError)
            assert failed.code() == grpc.StatusCode.UNAVAILABLE
            reason, retry_after_s = reason_of(failed)
            assert reason == "NO_LEADER"
            assert retry_after_s

        for node in made.nodes:
            if node is not survivor:
                node.start()
        made.wait_ready()
        survivor.create("refused")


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
    wait_for("the old leader follows", lambda: not leader.leads)
    leader.wait_ready()
    assert [row.id for row in leader.list_all() if row.name == "meanwhile"] == [created.id]
    assert "Traceback" not in leader.log


def test_agent_sessions_end_when_leadership_ends_and_reopen_at_the_next_leader(
    restored: Cluster,
) -> None:
    leader = restored.leader()
    with pytest.raises(grpc.RpcError) as caught:
        list(_session(restored.followers()[0]))
    assert reason_of(caught.value)[0] == "NOT_LEADER"
    session = _session(leader)
    welcome = next(session).welcome
    leader.signal(signal.SIGTERM)
    with pytest.raises(grpc.RpcError) as caught:
        list(session)
    assert reason_of(caught.value)[0] in ("NOT_LEADER", "UNAVAILABLE", "STOPPING")
    assert leader.wait(30) == 0
    assert "Traceback" not in leader.log

    following = restored.leader()
    _again, term = wait_for("the next leader accepts sessions", lambda: _opened(following))
    assert term > welcome.term
    # A session that breaks off is not an error of the leader.
    following._close_channel()
    wait_for("the leader notices the end of the session", lambda: "has ended" in following.log)
    assert "Traceback" not in following.log


def _opened(node: ControlNode) -> tuple[Any, int] | None:
    """Open a session; return it and the leader's term, or None if the node does not lead yet."""
    session = _session(node)
    try:
        return session, next(session).welcome.term
    except grpc.RpcError:
        return None


def _session(node: ControlNode) -> Any:
    hold = threading.Event()

    def requests() -> Iterator[agent_pb2.SessionRequest]:
        yield agent_pb2.SessionRequest(
            register=agent_pb2.Register(
                node_id="nd-00000000000000000001",
                name="worker",
                incarnation="i1",
                address="127.0.0.1:1",
            )
        )
        hold.wait(30)

    call = agent_pb2_grpc.AgentGatewayStub(node.channel).Session(requests())
    call.add_callback(hold.set)
    return call


def test_pages_are_the_same_from_leader_and_follower(three: Cluster) -> None:
    leader, follower = three.leader(), three.followers()[0]
    label = {"pages": uuid.uuid4().hex}
    spec = sandbox_pb2.SandboxSpec(labels=label)
    requests = [sandbox_pb2.CreateSandboxRequest(spec=spec) for _ in range(5)]
    batch = sandbox_pb2.BatchCreateSandboxesRequest(requests=requests)
    created = follower.sandboxes.BatchCreateSandboxes(batch, timeout=WAIT_S).results
    page = sandbox_pb2.ListSandboxesRequest(page_size=2, label_selector=label)
    for member in (leader, follower):
        listed: list[str] = []
        page.page_token = ""
        while True:
            answer = member.sandboxes.ListSandboxes(page, timeout=WAIT_S)
            listed += [row.id for row in answer.sandboxes]
            page.page_token = answer.next_page_token
            if not page.page_token:
                break
        assert listed == [each.sandbox.id for each in created]


def test_sandboxes_that_were_never_placed_are_deleted_in_a_batch(three: Cluster) -> None:
    follower = three.followers()[0]
    requests = [sandbox_pb2.CreateSandboxRequest() for _ in range(5)]
    batch = sandbox_pb2.BatchCreateSandboxesRequest(requests=requests)
    created = follower.sandboxes.BatchCreateSandboxes(batch, timeout=WAIT_S).results
    assert {each.sandbox.state for each in created} == {sandbox_pb2.SANDBOX_STATE_PENDING}

    deletes = sandbox_pb2.BatchDeleteSandboxesRequest(
        requests=[
            sandbox_pb2.DeleteSandboxRequest(sandbox=each.sandbox.id, wait=True) for each in created
        ]
    )
    deleted = follower.sandboxes.BatchDeleteSandboxes(deletes, timeout=WAIT_S).results
    assert {each.sandbox.state for each in deleted} == {sandbox_pb2.SANDBOX_STATE_DELETED}
