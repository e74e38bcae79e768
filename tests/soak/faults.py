"""The faults of a round. Its lanes run at the same time, and each has one fault after the other.

So at most two nodes, one control node and the object store fail together, and a round destroys one
disk. docs/failure-contract.md promises that no answered step is lost then. In a full run, an
outage of the quorum follows the lanes.
"""

import asyncio
import random
import shutil
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from typing import Final, NamedTuple

from prism.cluster.v1 import join_pb2
from prism.node.v1 import node_pb2

from prism_client import NotFoundError, PrismError
from tests.nemesis.hosts import START_TIMEOUT_S
from tests.nemesis.network import run
from tests.soak.alerts import Alerts
from tests.soak.cluster import SoakCluster
from tests.soak.journal import Journal

#: The slowest alert needs a leader and a working node, which other faults can delay.
_ALERT_S: Final = 120
#: A brief fault can end before or after the lease of a node.
_BRIEF_S: Final = 25
#: An outage of the quorum lasts at least this long: twice the lease of a node.
_OUTAGE_S: Final = 30
#: The alerts that a fault must fire if it lasts, each with the address that it must name, or "".
Expected = dict[str, str]
Fault = Callable[[SoakCluster, int], AbstractAsyncContextManager[Expected]]


@asynccontextmanager
async def node_killed(cluster: SoakCluster, index: int) -> AsyncIterator[Expected]:
    """All processes end, and the machine is silent. It returns with its disk."""
    node = cluster.nodes[index]
    node.connect(False)
    await node.kill()
    yield {"PrismNodeLost": "", "PrismDaemonDown": node.address}
    node.connect(True)
    await node.start()
    await cluster.wait_ready(node)


@asynccontextmanager
async def node_replaced(cluster: SoakCluster, index: int) -> AsyncIterator[Expected]:
    node = cluster.nodes[index]
    node.connect(False)
    await node.destroy()
    yield {"PrismNodeLost": "", "PrismDaemonDown": node.address}
    request = node_pb2.DeleteNodeRequest(node=node.name, force=True)
    with suppress(NotFoundError):  # a retry, after the leader has died
        await cluster.call(lambda it: it.nodes.DeleteNode, request)
    node.connect(True)
    await cluster.install(node)


@asynccontextmanager
async def node_frozen(cluster: SoakCluster, index: int) -> AsyncIterator[Expected]:
    node = cluster.nodes[index]
    node.signal_all(signal.SIGSTOP)
    yield {"PrismNodeLost": "", "PrismDaemonDown": node.address}
    node.signal_all(signal.SIGCONT)
    await cluster.wait_ready(node)


@asynccontextmanager
async def node_drained(cluster: SoakCluster, index: int) -> AsyncIterator[Expected]:
    name = cluster.nodes[index].name
    await cluster.call(lambda it: it.nodes.DrainNode, node_pb2.DrainNodeRequest(node=name))
    yield {}
    await cluster.call(lambda it: it.nodes.UncordonNode, node_pb2.UncordonNodeRequest(node=name))


@asynccontextmanager
async def disk_almost_full(cluster: SoakCluster, index: int) -> AsyncIterator[Expected]:
    node = cluster.nodes[index]
    ballast = node.disk / "ballast"
    size = shutil.disk_usage(node.disk).free * 9 // 10
    await asyncio.to_thread(run, "fallocate", f"--length={size}", str(ballast))
    yield {"PrismDiskAlmostFull": node.address}
    await asyncio.to_thread(ballast.unlink)


@asynccontextmanager
async def agent_killed(cluster: SoakCluster, index: int) -> AsyncIterator[Expected]:
    """The sandboxes go on."""
    node = cluster.nodes[index]
    await node.stop(signal.SIGKILL)
    yield {}
    await node.start()
    await cluster.wait_ready(node)


@asynccontextmanager
async def agent_restarted(cluster: SoakCluster, index: int) -> AsyncIterator[Expected]:
    node = cluster.nodes[index]
    status = await node.stop(signal.SIGTERM)
    assert status == 0, f"{node.name} has ended with the status {status}"
    await node.start()
    await cluster.wait_ready(node)
    yield {}


@asynccontextmanager
async def leader_killed(cluster: SoakCluster, index: int) -> AsyncIterator[Expected]:
    host = cluster.hosts.all[index]
    await cluster.make_leader(host)
    await asyncio.sleep(3)  # so that it dies in the middle of its duties
    host.kill()
    yield {"PrismQuorumAtRisk": "", "PrismDaemonDown": host.address}
    host.start(cluster.hosts.all)
    await cluster.make_leader(cluster.hosts.all[0])


@asynccontextmanager
async def leader_frozen(cluster: SoakCluster, index: int) -> AsyncIterator[Expected]:
    host = cluster.hosts.all[index]
    await cluster.make_leader(host)
    host.signal(signal.SIGSTOP)
    yield {"PrismQuorumAtRisk": "", "PrismDaemonDown": host.address}
    host.signal(signal.SIGCONT)
    await cluster.make_leader(cluster.hosts.all[0])


@asynccontextmanager
async def quorum_lost(cluster: SoakCluster, index: int) -> AsyncIterator[Expected]:
    """Two control nodes and one node die together, and the leases of the other nodes expire."""
    hosts = cluster.hosts.all
    async with node_killed(cluster, index):
        for host in hosts[1:]:
            host.kill()
        cluster.outages_s.append(await _try_to_write(cluster))
        yield {"PrismNoLeader": ""}
        for host in hosts[1:]:
            host.start(hosts)
        await cluster.make_leader(hosts[0])


async def _try_to_write(cluster: SoakCluster) -> float:
    """Check that no write is accepted during the outage, and return for how long."""
    begin_s = time.monotonic()
    request = join_pb2.CreateJoinTokenRequest()
    while time.monotonic() < begin_s + _OUTAGE_S:
        with suppress(PrismError):
            await cluster.connection.call(lambda it: it.joining.CreateJoinToken, request, 5)
            raise AssertionError("a write was accepted without a quorum")
        await asyncio.sleep(1)
    return time.monotonic() - begin_s


@asynccontextmanager
async def prismd_restarted(cluster: SoakCluster, index: int) -> AsyncIterator[Expected]:
    host = cluster.hosts.all[index]
    status = await asyncio.to_thread(host.stop)
    assert status == 0, f"{host.name} has ended with the status {status}"
    host.start(cluster.hosts.all)
    await asyncio.to_thread(cluster.hosts.wait_healthy, START_TIMEOUT_S)
    yield {}


@asynccontextmanager
async def store_away(cluster: SoakCluster, _: int) -> AsyncIterator[Expected]:
    assert cluster.store
    cluster.store.fault = "away"
    yield {"PrismObjectStoreLacksSteps": ""}
    cluster.store.fault = ""


@asynccontextmanager
async def store_slow(cluster: SoakCluster, _: int) -> AsyncIterator[Expected]:
    assert cluster.store
    cluster.store.fault = "slow"
    yield {"PrismReplicationSlow": ""}
    cluster.store.fault = ""


#: The faults that can make a command run again.
_INTERRUPTING: Final = (
    node_killed,
    node_replaced,
    node_frozen,
    node_drained,
    agent_killed,
    quorum_lost,
)


class Turn(NamedTuple):
    """A fault of a machine after a pause. Without a length, it lasts until its alerts fire."""

    fault: Fault
    machine: int
    pause_s: float
    length_s: float | None


def plan_round(source: random.Random, has_store: bool, is_long: bool) -> list[list[Turn]]:
    """Return lanes with each kind of fault. No fault ends a process of the machines 0."""

    def lasting(fault: Fault, *machines: int) -> Turn:
        return Turn(fault, source.choice(machines), source.uniform(0, 10 if is_long else 2), None)

    def brief(fault: Fault, *machines: int) -> Turn:
        length_s = source.uniform(1, _BRIEF_S if is_long else 8)
        return lasting(fault, *machines)._replace(length_s=length_s)

    first = [lasting(node_killed, 1, 2), lasting(node_replaced, 1, 2)]
    first += lasting(agent_restarted, 1), lasting(agent_restarted, 2)
    second = [lasting(node_frozen, 0, 3), lasting(disk_almost_full, 0, 3)]
    second += brief(node_drained, 0, 3), brief(agent_killed, 3), lasting(agent_restarted, 3)
    control = [lasting(leader_killed, 1, 2), lasting(leader_frozen, 0, 1, 2)]
    control += lasting(prismd_restarted, 1), lasting(prismd_restarted, 2)
    store = [lasting(store_away, 0), lasting(store_slow, 0)]
    if is_long:
        first += (brief(it, 1, 2) for it in (node_killed, node_frozen, node_drained, agent_killed))
        second += brief(node_killed, 3), brief(node_frozen, 0, 3), brief(node_drained, 0, 3)
        control += brief(leader_killed, 1, 2), brief(leader_killed, 1, 2), brief(leader_frozen, 0)
        store += brief(store_away, 0), brief(store_slow, 0)
    lanes = [first, second, control, store] if has_store else [first, second, control]
    return [source.sample(lane, len(lane)) for lane in lanes]


def plan_outage(source: random.Random) -> list[Turn]:
    """Return a lane that must run alone, because other faults and their alerts need a leader."""
    return [Turn(quorum_lost, source.choice((1, 2, 3)), pause_s=0, length_s=None)]


async def run_lane(
    lane: list[Turn],
    cluster: SoakCluster,
    alerts: Alerts,
    journal: Journal,
    before_interruption: Callable[[], Awaitable[None]] | None = None,
) -> None:
    for turn in lane:
        await asyncio.sleep(turn.pause_s)
        if before_interruption and turn.fault in _INTERRUPTING:
            await before_interruption()
        # The fault could restart a daemon that has crashed since the last sample.
        assert not (crashed := cluster.crashed()), f"{crashed} have crashed"
        name = turn.fault.__name__.replace("_", " ")
        with journal.span(name, f"({turn.machine})"):
            async with turn.fault(cluster, turn.machine) as expected:
                if turn.length_s is not None:
                    await asyncio.sleep(turn.length_s)
                elif silent := await _wait_for_alerts(alerts, expected):
                    journal.fail(f"{name}: no {' and no '.join(silent)} within {_ALERT_S} s")


async def _wait_for_alerts(alerts: Alerts, expected: Expected) -> Expected:
    """Return the alerts that do not fire in time."""
    alerts.expected.update(expected)
    if expected:
        await asyncio.sleep(10)  # the alerts of the previous fault end meanwhile
    for _ in range(10, _ALERT_S):
        if not (expected := {it: at for it, at in expected.items() if not alerts.fires(it, at)}):
            break
        await asyncio.sleep(1)
    return expected
