"""Plans rounds with the faults of `tests.rigs.faults`, and names the alerts that each must fire.

The lanes of a round run at the same time, and each has one fault after the other.
So at most two nodes, one control node and the object store fail together, and a round destroys one
disk. docs/failure-contract.md promises that no answered step is lost then. In a full run, an
outage of the quorum follows the lanes.
"""

import asyncio
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from typing import Final, NamedTuple

from prism.cluster.v1 import join_pb2
from prism.node.v1 import node_pb2

from prism_client import NotFoundError, PrismError
from tests.rigs import faults
from tests.rigs.hosts import START_TIMEOUT_S
from tests.rigs.waiting import wait_for
from tests.soak.alerts import Alerts
from tests.soak.journal import Journal
from tests.soak.testbed import Testbed

#: The slowest alert needs a leader and a working node, which other faults can delay.
_ALERT_S: Final = 120
#: A brief fault can end before or after the lease of a node.
_BRIEF_S: Final = 25
#: An outage of the quorum lasts at least this long: twice the lease of a node.
_OUTAGE_S: Final = 30
#: The alerts that a fault must fire if it lasts, each with the address that it must name, or "".
Expected = dict[str, str]
Fault = Callable[[Testbed, int], AbstractAsyncContextManager[Expected]]


@asynccontextmanager
async def node_killed(testbed: Testbed, index: int) -> AsyncIterator[Expected]:
    agent = testbed.agents[index]
    async with faults.node_killed(agent):
        yield {"PrismNodeLost": "", "PrismDaemonDown": agent.host.address}
    await testbed.wait_ready(agent)


@asynccontextmanager
async def node_replaced(testbed: Testbed, index: int) -> AsyncIterator[Expected]:
    old = testbed.agents[index]
    old.host.connect(False)
    await testbed.destroy(old)
    yield {"PrismNodeLost": "", "PrismDaemonDown": old.host.address}
    request = node_pb2.DeleteNodeRequest(node=old.name, force=True)
    with suppress(NotFoundError):  # a retry, after the leader has died
        await testbed.call(lambda it: it.nodes.DeleteNode, request)
    old.host.connect(True)
    testbed.agents[index] = await testbed.install(index, old.host)
    await testbed.wait_ready(testbed.agents[index])


@asynccontextmanager
async def node_frozen(testbed: Testbed, index: int) -> AsyncIterator[Expected]:
    agent = testbed.agents[index]
    async with faults.node_frozen(agent):
        yield {"PrismNodeLost": "", "PrismDaemonDown": agent.host.address}
    await testbed.wait_ready(agent)


@asynccontextmanager
async def node_drained(testbed: Testbed, index: int) -> AsyncIterator[Expected]:
    agent = testbed.agents[index]
    await faults.drain_node(agent, testbed.connection)
    yield {}
    request = node_pb2.UncordonNodeRequest(node=agent.name)
    await testbed.call(lambda it: it.nodes.UncordonNode, request)


@asynccontextmanager
async def disk_almost_full(testbed: Testbed, index: int) -> AsyncIterator[Expected]:
    agent = testbed.agents[index]
    async with faults.disk_almost_full(agent):
        yield {"PrismDiskAlmostFull": agent.host.address}


@asynccontextmanager
async def agent_killed(testbed: Testbed, index: int) -> AsyncIterator[Expected]:
    agent = testbed.agents[index]
    async with faults.agent_killed(agent):
        yield {}
    await testbed.wait_ready(agent)


@asynccontextmanager
async def agent_restarted(testbed: Testbed, index: int) -> AsyncIterator[Expected]:
    await faults.restart_agent(testbed.agents[index])
    await testbed.wait_ready(testbed.agents[index])
    yield {}


@asynccontextmanager
async def leader_killed(testbed: Testbed, index: int) -> AsyncIterator[Expected]:
    node = testbed.cluster.nodes[index]
    await testbed.make_leader(node)
    await asyncio.sleep(3)  # so that it dies in the middle of its duties
    faults.kill(node)
    yield {"PrismQuorumAtRisk": "", "PrismDaemonDown": node.host.address}
    faults.revive(node)
    await testbed.make_leader(testbed.cluster.nodes[0])


@asynccontextmanager
async def leader_frozen(testbed: Testbed, index: int) -> AsyncIterator[Expected]:
    node = testbed.cluster.nodes[index]
    await testbed.make_leader(node)
    faults.pause(node)
    yield {"PrismQuorumAtRisk": "", "PrismDaemonDown": node.host.address}
    faults.revive(node)
    await testbed.make_leader(testbed.cluster.nodes[0])


@asynccontextmanager
async def quorum_lost(testbed: Testbed, index: int) -> AsyncIterator[Expected]:
    """Two control nodes and one node die together, and the leases of the other nodes expire."""
    first, *others = testbed.cluster.nodes
    async with node_killed(testbed, index):
        faults.kill(*others)
        testbed.outages_s.append(await _try_to_write(testbed))
        yield {"PrismNoLeader": ""}
        faults.revive(*others)
        await testbed.make_leader(first)


async def _try_to_write(testbed: Testbed) -> float:
    """Check that no write is accepted during the outage, and return for how long."""
    begin_s = time.monotonic()
    request = join_pb2.CreateJoinTokenRequest()
    while time.monotonic() < begin_s + _OUTAGE_S:
        with suppress(PrismError):
            await testbed.connection.call(lambda it: it.joining.CreateJoinToken, request, 5)
            raise AssertionError("a write was accepted without a quorum")
        await asyncio.sleep(1)
    return time.monotonic() - begin_s


@asynccontextmanager
async def prismd_restarted(testbed: Testbed, index: int) -> AsyncIterator[Expected]:
    await asyncio.to_thread(faults.restart, testbed.cluster.nodes[index])
    await asyncio.to_thread(testbed.cluster.wait_healthy, START_TIMEOUT_S)
    yield {}


@asynccontextmanager
async def workers_killed(testbed: Testbed, _: int) -> AsyncIterator[Expected]:
    active = await asyncio.to_thread(faults.kill_workers, testbed.cluster, random.Random(0))
    await asyncio.to_thread(wait_for, "the loss of the workers", active.had_effect)
    await asyncio.to_thread(testbed.cluster.wait_ready)
    yield {}


@asynccontextmanager
async def store_away(testbed: Testbed, _: int) -> AsyncIterator[Expected]:
    assert testbed.store
    testbed.store.fault = "away"
    yield {"PrismObjectStoreLacksSteps": ""}
    testbed.store.fault = ""


@asynccontextmanager
async def store_slow(testbed: Testbed, _: int) -> AsyncIterator[Expected]:
    assert testbed.store
    testbed.store.fault = "slow"
    yield {"PrismReplicationSlow": ""}
    testbed.store.fault = ""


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
    control.append(lasting(workers_killed, 0))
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
    testbed: Testbed,
    alerts: Alerts,
    journal: Journal,
    before_interruption: Callable[[], Awaitable[None]] | None = None,
) -> None:
    for turn in lane:
        await asyncio.sleep(turn.pause_s)
        if before_interruption and turn.fault in _INTERRUPTING:
            await before_interruption()
        # The fault could restart a daemon that has crashed since the last sample.
        assert not (crashed := testbed.crashed()), f"{crashed} have crashed"
        name = turn.fault.__name__.replace("_", " ")
        with journal.span(name, f"({turn.machine})"):
            async with turn.fault(testbed, turn.machine) as expected:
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
