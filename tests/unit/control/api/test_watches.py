"""WatchCluster, WatchNodes and WatchSandboxes."""

import asyncio
import itertools
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import pytest
from prism.cluster.v1 import cluster_pb2
from prism.node.v1 import node_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_common.errors import CompactedError, InvalidArgumentError, NoLeaderError
from prism_control.api import cluster, nodes
from prism_control.api.cluster import ClusterServicer
from prism_control.api.nodes import NodeServicer
from prism_control.api.projects.quota import StoredQuota
from prism_control.api.sandboxes import service
from prism_control.api.sandboxes.service import SandboxServicer
from prism_control.batching.rates import WatchRates
from prism_control.state import commands as c
from prism_control.state.model import SandboxState
from prism_daemon.caller import Caller, identity
from prism_daemon.notifier import Notifier
from tests.unit.control.state.builders import Driver, create, register

CALL: Any = SimpleNamespace(time_remaining=lambda: None)


@pytest.fixture(autouse=True)
def fast_watches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster, "_WATCH_PAUSE_S", 0.001)
    monkeypatch.setattr(nodes, "_COMPARE_INTERVAL_S", 0.001)
    monkeypatch.setattr(service, "_USAGE_INTERVAL_S", 0.001)


def _api(driver: Driver, changed: Notifier) -> Any:
    async def read(*_: object) -> Any:
        return driver.machine

    return SimpleNamespace(
        machine=lambda: driver.machine,
        changed=changed,
        read_machine=read,
        read_barrier=read,
        last_seen_ms=lambda _: 0,
    )


async def _next(watch: AsyncIterator[Any]) -> Any:
    return await anext(watch)


async def test_nodes_are_sent_again_when_their_sandboxes_change() -> None:
    driver, changed = Driver(), Notifier()
    driver.create_in_state(SandboxState.READY, "s1")
    watch = NodeServicer(_api(driver, changed), lambda _: None).WatchNodes(
        node_pb2.WatchNodesRequest(), CALL
    )
    assert (await anext(watch)).node.sandboxes == 1
    async with asyncio.TaskGroup() as tasks:
        following = tasks.create_task(_next(watch))
        await asyncio.sleep(0)
        driver.create_in_state(SandboxState.READY, "s2")
        changed.notify()
    node = following.result().node
    assert (node.sandboxes, node.allocated.cpu_millicores) == (2, 1000)


async def test_watches_of_nodes_count_for_the_limit_of_their_project(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    spent: list[tuple[str | None, int]] = []

    async def spend(_: object, project: str | None, messages: int) -> None:
        if messages:
            spent.append((project, messages))
        await asyncio.sleep(0)

    monkeypatch.setattr(WatchRates, "spend", spend)
    reset = identity.set(Caller(project="evals"))
    driver, changed = Driver(), Notifier()
    driver.run(register("n1"), register("n2"))
    watch = NodeServicer(_api(driver, changed), lambda _: None).WatchNodes(
        node_pb2.WatchNodesRequest(), CALL
    )
    for _ in range(2):
        await anext(watch)
    for count in (1, 2):
        async with asyncio.TaskGroup() as tasks:
            following = tasks.create_task(_next(watch))
            await asyncio.sleep(0)
            driver.run(c.CordonNode("n1", count == 1))
            changed.notify()
        assert following.result().node.name == "name-n1"
    identity.reset(reset)
    assert spent == [("evals", 2), ("evals", 1)]


async def test_watch_of_a_sandbox_sends_its_usage(monkeypatch: pytest.MonkeyPatch) -> None:
    driver = Driver()
    sandbox = driver.create_in_state(SandboxState.READY, "s1")
    api = _api(driver, Notifier())
    servicer = SandboxServicer(api, StoredQuota(api))

    async def measure(_: object, **__: object) -> list[sandbox_pb2.SandboxUsage]:
        return [sandbox_pb2.SandboxUsage(memory_bytes=7)]

    monkeypatch.setattr(servicer, "_usages", measure)
    request = sandbox_pb2.WatchSandboxesRequest(sandbox="s1", with_usage=True)
    watch: Any = servicer.WatchSandboxes(request, CALL)
    assert not (await anext(watch)).sandboxes
    for _ in range(2):
        response = await anext(watch)
        (found,) = response.sandboxes
        assert (found.id, found.usage.memory_bytes) == (sandbox.id, 7)
        assert response.revision == driver.machine.revision
    request = sandbox_pb2.WatchSandboxesRequest(with_usage=True)
    with pytest.raises(InvalidArgumentError, match="with_usage: only possible for one sandbox"):
        await anext(servicer.WatchSandboxes(request, CALL))


async def test_change_during_a_progress_response_is_sent_at_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(service, "_PROGRESS_INTERVAL_S", 0.01)
    driver, changed = Driver(), Notifier()
    api = _api(driver, changed)
    servicer = SandboxServicer(api, StoredQuota(api))
    with pytest.raises(CompactedError, match="revision 7 does not exist yet, the latest is 0"):
        await anext(servicer.WatchSandboxes(sandbox_pb2.WatchSandboxesRequest(revision=7), CALL))
    watch = servicer.WatchSandboxes(sandbox_pb2.WatchSandboxesRequest(), CALL)
    for _ in range(2):  # the first response, and one without a change
        assert (await anext(watch)).revision == 0
    monkeypatch.setattr(service, "_PROGRESS_INTERVAL_S", 3600.0)
    driver.run(create("s1"))
    changed.notify()
    async with asyncio.timeout(30):
        assert b"s1" in await anext(watch)


async def test_cluster_is_sent_when_it_has_changed() -> None:
    times = itertools.count(1)
    seen_often = asyncio.Event()
    status = cluster_pb2.Cluster(
        member_id="1", leader_id="2", peers=[cluster_pb2.Peer(id="1"), cluster_pb2.Peer(id="2")]
    )
    has_leader = True

    def view() -> cluster_pb2.Cluster:
        copy = cluster_pb2.Cluster()
        copy.CopyFrom(status)
        for peer in copy.peers:
            peer.last_contact_time.seconds = next(times)
        if copy.peers[1].last_contact_time.seconds > 10:
            seen_often.set()
        return copy

    async def forward(*_: object) -> cluster_pb2.ListPeersResponse:
        if not has_leader:
            raise NoLeaderError("there is no leader")
        peers = [cluster_pb2.Peer(id="1", match_index=8), cluster_pb2.Peer(id="2", match_index=9)]
        return cluster_pb2.ListPeersResponse(peers=peers)

    servicer = ClusterServicer(
        SimpleNamespace(cluster=view, forwarder=SimpleNamespace(call=forward))  # type: ignore[arg-type]
    )
    watch = servicer.WatchCluster(cluster_pb2.WatchClusterRequest(), CALL)
    assert [peer.match_index for peer in (await anext(watch)).peers] == [8, 9]
    async with asyncio.TaskGroup() as tasks:
        following = tasks.create_task(_next(watch))
        await seen_often.wait()
        assert not following.done()  # only times have changed
        status.revision = 5
        has_leader = False
    assert following.result().revision == 5


async def test_leader_is_asked_once_for_all_watches_of_the_cluster(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(cluster, "_WATCH_PAUSE_S", 3600)
    questions = 0

    async def forward(*_: object) -> cluster_pb2.ListPeersResponse:
        nonlocal questions
        questions += 1
        await asyncio.sleep(0.001)
        return cluster_pb2.ListPeersResponse(peers=[cluster_pb2.Peer(id="1", match_index=8)])

    status = cluster_pb2.Cluster(member_id="1", leader_id="2", peers=[cluster_pb2.Peer(id="1")])
    servicer = ClusterServicer(
        SimpleNamespace(cluster=lambda: status, forwarder=SimpleNamespace(call=forward))  # type: ignore[arg-type]
    )
    watches = [servicer.WatchCluster(cluster_pb2.WatchClusterRequest(), CALL) for _ in range(20)]
    found = await asyncio.gather(*map(_next, watches))
    assert [each.peers[0].match_index for each in found] == [8] * 20
    assert questions == 1
