"""WatchCluster, WatchNodes and WatchSandboxes."""

import asyncio
from typing import Any
from unittest.mock import AsyncMock, Mock

import grpc.aio
import pytest
from msgspec.structs import replace
from prism.cluster.v1 import cluster_pb2
from prism.node.v1 import node_pb2, node_pb2_grpc
from prism.region.v1 import region_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract.errors import (
    CompactedError,
    NoLeaderError,
    NotLeaderError,
    PrismError,
    TooManyCallsError,
    WrongStateError,
)
from prism_contract.rpc.status import RemoteError, to_status
from prism_control.api.cluster import ClusterServicer
from prism_control.api.nodes import NodeServicer
from prism_control.batching.rates import WatchRates
from prism_control.state.commands import CordonNode
from prism_control.state.machine import Machine
from prism_control.state.model import ObservedState, SandboxState
from prism_control.state.specs import NO_RESOURCES
from prism_daemon_base.caller import Caller, identity
from tests.rigs.leader import CALL, Leader
from tests.rigs.state_builders import register


async def test_nodes_are_sent_again_when_their_sandboxes_change() -> None:
    leader = Leader()
    leader.create_in_state(SandboxState.READY, "s1")
    watch = NodeServicer(leader.api, Mock()).WatchNodes(node_pb2.WatchNodesRequest(), CALL)
    assert (await anext(watch)).node.sandboxes == 1
    leader.create_in_state(SandboxState.READY, "s2")
    assert (await anext(watch)).node.sandboxes == 2


async def test_watch_of_a_sandbox_sends_its_usage_and_each_change_at_once() -> None:
    leader = Leader()
    leader.create_in_state(SandboxState.READY)
    usages = pb.MeasureSandboxesResponse(usages=[{"memory_bytes": 7}])
    leader.agents["MeasureSandboxes"] = lambda *_: usages
    with pytest.raises(CompactedError, match="revision 99 does not exist yet"):
        await anext(leader.sandboxes.WatchSandboxes(pb.WatchSandboxesRequest(revision=99), CALL))
    request = pb.WatchSandboxesRequest(sandbox="s1", with_usage=True)
    watch: Any = leader.sandboxes.WatchSandboxes(request, CALL)
    assert not (await anext(watch)).sandboxes
    assert (await anext(watch)).sandboxes[0].usage.memory_bytes == 7
    leader.report(ObservedState.STOPPED)  # while the watch sends, and thus does not wait
    (changed,) = pb.WatchSandboxesResponse.FromString(await anext(watch)).sandboxes
    assert changed.state == pb.SANDBOX_STATE_STOPPED


@pytest.mark.parametrize("with_unmatched", [False, True])
async def test_the_removal_of_a_watched_label_is_sent_only_on_request(with_unmatched: bool) -> None:
    leader = Leader()
    leader.create_in_state(SandboxState.READY)
    request = pb.WatchSandboxesRequest(label_selector={"app": "a"}, with_unmatched=with_unmatched)
    watch: Any = leader.sandboxes.WatchSandboxes(request, CALL)
    await anext(watch)
    for value in "abca":
        update = pb.UpdateSandboxRequest(sandbox="s1", labels={"app": value})
        await leader.sandboxes.UpdateSandbox(update, CALL)
    sent = pb.WatchSandboxesResponse.FromString(await anext(watch)).sandboxes
    assert "".join(it.spec.labels["app"] for it in sent) == ("aba" if with_unmatched else "aa")


async def test_a_watch_sends_a_change_that_happens_while_it_waits_for_its_rate(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    leader = Leader()
    leader.create_in_state(SandboxState.READY)
    changes = [ObservedState.STOPPED]

    async def spend(_rates: WatchRates, _project: str | None, _messages: int) -> None:
        if changes:
            leader.report(changes.pop())

    monkeypatch.setattr(WatchRates, "spend", spend)
    watch: Any = leader.sandboxes.WatchSandboxes(pb.WatchSandboxesRequest(), CALL)
    await anext(watch)
    async with asyncio.timeout(5):
        (changed,) = pb.WatchSandboxesResponse.FromString(await anext(watch)).sandboxes
    assert changed.state == pb.SANDBOX_STATE_STOPPED


async def test_cluster_is_sent_when_it_has_changed_and_all_watches_share_one_question() -> None:
    def status(revision: int, seconds: int) -> cluster_pb2.Cluster:
        peers = [{"id": "2", "last_contact_time": {"seconds": seconds}}]
        return cluster_pb2.Cluster(
            control_node_id="1", leader_id="2", revision=revision, control_nodes=peers
        )

    answer = cluster_pb2.Cluster(control_nodes=[{"id": "2", "match_index": 9}])
    view = Mock(cluster=Mock(side_effect=[status(1, 1), status(1, 2), status(5, 3)]))
    view.is_region.return_value = False
    view.machine.return_value = Machine()
    view.forwarder.call = AsyncMock(side_effect=[answer, answer, NoLeaderError("there is none")])
    servicer = ClusterServicer(view)
    watches = [servicer.WatchCluster(cluster_pb2.WatchClusterRequest(), CALL) for _ in range(3)]
    found = await asyncio.gather(*map(anext, watches))
    assert [each.control_nodes[0].match_index for each in found] == [9] * 3
    last = await anext(watches[0])
    assert last.revision == 5
    assert last.findings[0].text[:7] == "unknown"


@pytest.mark.parametrize(
    "error",
    [
        TooManyCallsError("too many"),
        RemoteError(to_status(TooManyCallsError("the leader gets too many"))),
        NotLeaderError("the call claims to be forwarded"),
    ],
)
async def test_a_project_with_too_many_calls_does_not_hide_the_leader_from_other_watches(
    error: PrismError,
) -> None:
    view = Mock(cluster=lambda: cluster_pb2.Cluster(leader_id="2"), machine=Machine, is_region=bool)
    answer = cluster_pb2.Cluster(findings=[{"text": "true"}])
    view.forwarder.call = AsyncMock(side_effect=[error, answer])
    servicer = ClusterServicer(view)
    request = cluster_pb2.WatchClusterRequest()
    with pytest.raises(type(error)):
        await anext(servicer.WatchCluster(request, CALL))
    assert (await anext(servicer.WatchCluster(request, CALL))).findings == answer.findings


async def test_a_project_with_too_many_calls_does_not_hide_a_region_from_other_watches() -> None:
    view = Mock(cluster=lambda: cluster_pb2.Cluster(leader_id="2"), machine=Machine)
    view.forwarder.call = AsyncMock(return_value=cluster_pb2.Cluster())
    answer = region_pb2.ListRegionsResponse(regions=[{"name": "west", "problem": "silent"}])
    view.list_regions = AsyncMock(side_effect=[TooManyCallsError("too many"), answer])
    servicer = ClusterServicer(view)
    request = cluster_pb2.WatchClusterRequest()
    with pytest.raises(TooManyCallsError):
        await anext(servicer.WatchCluster(request, CALL))
    assert "west" in (await anext(servicer.WatchCluster(request, CALL))).warnings[0]


async def test_watches_of_nodes_count_for_the_rate_of_their_project(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def spend(_rates: WatchRates, project: str | None, messages: int) -> None:
        if messages:
            raise TimeoutError(f"{project} waits after {messages}")

    monkeypatch.setattr(WatchRates, "spend", spend)
    identity.set(Caller(project="evals"))
    leader = Leader()
    leader.run(register("n1"), register("n2"))
    watch = NodeServicer(leader.api, Mock()).WatchNodes(node_pb2.WatchNodesRequest(), CALL)
    with pytest.raises(TimeoutError, match="evals waits after 2"):
        async with asyncio.timeout(20):
            _ = [each async for each in watch]


async def test_a_node_is_sent_again_when_its_sandboxes_return_to_the_earlier_amount(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("prism_control.api.nodes._COMPARE_INTERVAL_S", 0)
    leader = Leader()
    leader.run(register("n1"))
    watch = NodeServicer(leader.api, Mock()).WatchNodes(node_pb2.WatchNodesRequest(), CALL)
    node = (await anext(watch)).node
    leader.run(CordonNode(node.id, cordoned=True))
    with monkeypatch.context() as patch:
        patch.setattr(Machine, "allocated", lambda *_: replace(NO_RESOURCES, slots=1))
        assert (await anext(watch)).node.sandboxes == 1
    async with asyncio.timeout(5):
        assert (await anext(watch)).node.sandboxes == 0


async def test_the_refusal_of_a_second_crash_does_not_invite_a_retry(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    leader = Leader()
    leader.run(register("n1"))
    error = grpc.aio.AioRpcError(grpc.StatusCode.FAILED_PRECONDITION, Mock(), Mock())
    stub = Mock(CrashNode=AsyncMock(side_effect=error))
    refusal = RemoteError(to_status(WrongStateError("the node has just crashed")))
    monkeypatch.setattr(node_pb2_grpc, "NodeServiceStub", lambda _: stub)
    monkeypatch.setattr("prism_control.api.nodes.from_peer_error", lambda *_: refusal)
    request = node_pb2.CrashNodeRequest(node=leader.machine.nodes()[0].name)
    with pytest.raises(PrismError, match="just crashed") as raised:
        await NodeServicer(leader.api, Mock()).CrashNode(request, CALL)
    assert raised.value.reason == WrongStateError.reason
