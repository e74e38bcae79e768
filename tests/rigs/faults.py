"""The one list of faults. Nemesis, chaos, soak and the tests of lost nodes choose from it.

A fault of control nodes needs a cluster with `hosts`, and `heal` ends it. It can show whether it
had an effect. A fault without effect fails a run, because it tests nothing.

A fault of a node for sandboxes is a context manager. If its block fails, the fault may stay.
"""

from __future__ import annotations

import asyncio
import random
import signal
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Final, TypeAlias

import psutil
from prism.node.v1 import node_pb2

from prism_agent.guest.supervisor.processes import find_supervisors
from prism_client.aio.connection import Connection
from tests.rigs.agent.process import AgentProcess
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import ControlNode
from tests.rigs.hosts import START_TIMEOUT_S

# ── control nodes ──


@dataclass(frozen=True, slots=True)
class ActiveFault:
    """A fault that has begun.

    Attributes:
        description: What was done to which node.
        had_effect: Returns whether the fault had an effect. Called before the fault ends.
        duration_min_s: How long the fault must last to have an effect, in seconds.
    """

    description: str
    had_effect: Callable[[], bool]
    duration_min_s: float = 0.0


Fault: TypeAlias = Callable[[Cluster, random.Random], ActiveFault]


#: Longer than any election timeout.
_HANG_S: Final = 3.0


def _leader(cluster: Cluster) -> ControlNode | None:
    return next((node for node in cluster.nodes if node.is_ready_leader), None)


def _choose_leader(cluster: Cluster, rng: random.Random) -> ControlNode:
    return _leader(cluster) or rng.choice(cluster.nodes)


def _choose_follower(cluster: Cluster, rng: random.Random) -> ControlNode:
    return rng.choice([node for node in cluster.nodes if not node.is_ready_leader])


def _addresses(nodes: Iterable[ControlNode]) -> list[str]:
    return [node.host.address for node in nodes]


def _dropped_packets(nodes: Sequence[ControlNode]) -> bool:
    return any(node.host.dropped_packets for node in nodes)


def _reports_full_disk(nodes: Sequence[ControlNode]) -> bool:
    return any("disk is full" in node.readyz()[1] for node in nodes)


def _slow_disk(victim: ControlNode, delay_s: float, role: str) -> ActiveFault:
    before = victim.host.injector.delayed_syncs
    victim.host.injector.slow_disk(delay_s)
    return ActiveFault(
        f"each sync of {victim.name}, {role}, takes {delay_s:g} s longer",
        lambda: victim.host.injector.delayed_syncs > before,
    )


def heal(cluster: Cluster) -> None:
    """End all faults of the control nodes, and start those that were killed. Do not wait."""
    for node in cluster.nodes:
        node.host.heal()
        revive(node)


def revive(*victims: ControlNode) -> None:
    """Let frozen control nodes go on, and start those that do not run. Do not wait."""
    for victim in victims:
        if victim.is_running:
            victim.signal(signal.SIGCONT)
        else:
            victim.kill()
            victim.start()


def kill(*victims: ControlNode, role: str = "") -> ActiveFault:
    """Kill control nodes with SIGKILL."""
    for victim in victims:
        victim.kill()
    names = ", ".join(victim.name for victim in victims)
    return ActiveFault(
        f"kill -9 of {names}, {role}", lambda: not any(it.is_running for it in victims)
    )


def kill_leader(cluster: Cluster, rng: random.Random) -> ActiveFault:
    """Kill the leader."""
    return kill(_choose_leader(cluster, rng), role="the leader")


def kill_follower(cluster: Cluster, rng: random.Random) -> ActiveFault:
    """Kill a control node that does not lead."""
    return kill(_choose_follower(cluster, rng), role="a follower")


def kill_random(cluster: Cluster, rng: random.Random) -> ActiveFault:
    """Kill a random control node."""
    return kill(rng.choice(cluster.nodes), role="a random node")


def kill_all(cluster: Cluster, rng: random.Random) -> ActiveFault:
    """Kill all control nodes."""
    return kill(*cluster.nodes, role="all nodes")


def kill_workers(cluster: Cluster, rng: random.Random) -> ActiveFault:
    """Kill the API workers of all control nodes, which replace them by themselves."""
    cluster.wait_ready()
    lost = "prism_api_workers_lost_total"
    before = {node: node.metric(lost) for node in cluster.running}
    for node in before:
        for worker in node.workers():
            worker.kill()
    return ActiveFault(
        "kill -9 of all workers", lambda: all(it.metric(lost) > before[it] for it in before)
    )


def restart(victim: ControlNode) -> None:
    """End a control node with SIGTERM, and start it again. Do not wait until it is ready."""
    status = victim.stop(START_TIMEOUT_S)
    assert status == 0, f"{victim.name} has ended with the status {status}"
    victim.start()


def pause(victim: ControlNode, role: str = "") -> ActiveFault:
    """Freeze a control node with SIGSTOP. Its kernel keeps its connections open."""
    victim.signal(signal.SIGSTOP)
    return ActiveFault(f"SIGSTOP of {victim.name}, {role}", lambda: victim.is_frozen)


def pause_leader(cluster: Cluster, rng: random.Random) -> ActiveFault:
    """Freeze the leader for longer than an election takes."""
    return pause(_choose_leader(cluster, rng), "the leader")


def switch_off(victim: ControlNode) -> ActiveFault:
    """Let a control node's host fall silent. A killed process would close its connections."""
    victim.host.block_packets_from(["0.0.0.0/0"])
    pause(victim)
    return ActiveFault(f"{victim.name} is switched off", lambda: _dropped_packets([victim]))


def isolate(victim: ControlNode, cluster: Cluster, role: str = "") -> ActiveFault:
    """Block all packets between one node and the others. Clients still reach all nodes."""
    others = [node for node in cluster.nodes if node is not victim]
    victim.host.block_packets_from(_addresses(others))
    for other in others:
        other.host.block_packets_from([victim.host.address])
    return ActiveFault(
        f"{victim.name}, {role}, is isolated", lambda: _dropped_packets(cluster.nodes)
    )


def isolate_leader(cluster: Cluster, rng: random.Random) -> ActiveFault:
    """Isolate the leader."""
    return isolate(_choose_leader(cluster, rng), cluster, "the leader")


def isolate_follower(cluster: Cluster, rng: random.Random) -> ActiveFault:
    """Isolate a control node that does not lead."""
    return isolate(_choose_follower(cluster, rng), cluster, "a follower")


def isolate_all(cluster: Cluster, rng: random.Random) -> ActiveFault:
    """Block all packets between control nodes. Clients still reach all of them."""
    for node in cluster.nodes:
        node.host.block_packets_from(_addresses(it for it in cluster.nodes if it is not node))
    return ActiveFault(
        "no control node reaches another one",
        lambda: all(node.host.dropped_packets for node in cluster.nodes),
    )


def block_packets_to_leader(cluster: Cluster, rng: random.Random) -> ActiveFault:
    """Block packets to the leader. The other nodes still receive its packets."""
    victim = _choose_leader(cluster, rng)
    victim.host.block_packets_from(_addresses(node for node in cluster.nodes if node is not victim))
    return ActiveFault(
        f"{victim.name}, the leader, receives no packets", lambda: _dropped_packets([victim])
    )


def block_packets_from_leader(cluster: Cluster, rng: random.Random) -> ActiveFault:
    """Block packets from the leader. It still receives those of the other nodes."""
    victim = _choose_leader(cluster, rng)
    others = [node for node in cluster.nodes if node is not victim]
    for other in others:
        other.host.block_packets_from([victim.host.address])
    return ActiveFault(
        f"the packets of {victim.name}, the leader, are lost", lambda: _dropped_packets(others)
    )


def bridge(cluster: Cluster, rng: random.Random) -> ActiveFault:
    """Partition the nodes into two halves. One node still reaches both."""
    # The leader is not the bridge: followers send each other few packets, so the partition would
    # have no effect.
    leader = _leader(cluster)
    middle = rng.choice([node for node in cluster.nodes if node is not leader])
    rest = [node for node in cluster.nodes if node is not middle]
    rng.shuffle(rest)
    left = rest[: len(rest) // 2]
    right = rest[len(rest) // 2 :]
    for node in left:
        node.host.block_packets_from(_addresses(right))
    for node in right:
        node.host.block_packets_from(_addresses(left))
    return ActiveFault(
        f"{middle.name} connects two halves that cannot reach each other",
        lambda: _dropped_packets([*left, *right]),
    )


def fill_leaders_disk(cluster: Cluster, rng: random.Random) -> ActiveFault:
    """Fill the leader's disk completely, or so far that it accepts no new commands."""
    victim = _choose_leader(cluster, rng)
    left_bytes = rng.choice((0, 8 * 2**20))
    victim.host.fill_disk(left_bytes)
    return ActiveFault(
        f"the disk of {victim.name}, the leader, is full but for {left_bytes} bytes",
        lambda: _reports_full_disk([victim]) or _leader(cluster) not in (None, victim),
    )


def fill_disks(cluster: Cluster, rng: random.Random) -> ActiveFault:
    """Fill the disks of the leader and of at least half of the other nodes.

    A follower may continue for a while, because its database has free pages. A leader without disk
    space refuses commands, or transfers the leadership to a node that has space.
    """
    leader = _choose_leader(cluster, rng)
    others = [node for node in cluster.nodes if node is not leader]
    victims = [leader, *rng.sample(others, rng.choice((len(others) // 2, len(others))))]
    for victim in victims:
        victim.host.fill_disk(0)
    return ActiveFault(
        f"the disks of {', '.join(victim.name for victim in victims)} are full",
        lambda: _reports_full_disk(victims) or _leader(cluster) not in (None, leader),
    )


def slow_leaders_disk(cluster: Cluster, rng: random.Random) -> ActiveFault:
    """Delay each sync of the leader."""
    victim = _choose_leader(cluster, rng)
    return _slow_disk(victim, rng.choice((0.05, 0.3)), "the leader")


def hang_leaders_disk(cluster: Cluster, rng: random.Random) -> ActiveFault:
    """Delay each sync of the leader so long that another node must become the leader."""
    victim = _choose_leader(cluster, rng)
    others = [node for node in cluster.nodes if node is not victim]
    fault = _slow_disk(victim, _HANG_S, "the leader")
    return ActiveFault(
        fault.description,
        lambda: fault.had_effect() and any(node.is_ready_leader for node in others),
        duration_min_s=_HANG_S + 2.0,
    )


def slow_disk(cluster: Cluster, rng: random.Random) -> ActiveFault:
    """Delay each sync of a random node."""
    victim = rng.choice(cluster.nodes)
    delay_s = rng.choice((0.05, 0.3, 1.0))
    return _slow_disk(victim, delay_s, "a random node")


def shift_clocks(cluster: Cluster, rng: random.Random) -> ActiveFault:
    """Shift the wall clocks of some nodes by hours or days, mostly backwards."""
    victims = rng.sample(cluster.nodes, rng.randrange(1, len(cluster.nodes)))
    parts = []
    for victim in victims:
        offset_s = rng.choice((-72, -3, 3)) * 3600
        victim.host.injector.shift_clock(offset_s)
        parts.append(f"{victim.name} by {offset_s // 3600} h")
    before = [victim.host.injector.shifted_reads for victim in victims]
    return ActiveFault(
        f"the clock jumps: {', '.join(parts)}",
        lambda: all(
            v.host.injector.shifted_reads > n for v, n in zip(victims, before, strict=True)
        ),
    )


#: The faults from which the nemesis test chooses.
FAULTS: Final[tuple[Fault, ...]] = (
    kill_leader,
    kill_random,
    kill_all,
    kill_workers,
    pause_leader,
    isolate_leader,
    block_packets_to_leader,
    block_packets_from_leader,
    bridge,
    fill_leaders_disk,
    fill_disks,
    slow_leaders_disk,
    hang_leaders_disk,
    slow_disk,
    shift_clocks,
)


# ── nodes for sandboxes ──


@asynccontextmanager
async def agent_killed(agent: AgentProcess) -> AsyncIterator[None]:
    """Kill only an agent, and start it again after the block. Its sandboxes go on."""
    await agent.kill()
    yield
    await agent.start()


@asynccontextmanager
async def agent_frozen(agent: AgentProcess) -> AsyncIterator[None]:
    """Freeze only an agent for the block."""
    process = psutil.Process(agent.pid)
    process.suspend()
    try:
        yield
    finally:
        process.resume()


async def restart_agent(agent: AgentProcess) -> None:
    """End an agent with SIGTERM, and start it again."""
    status = await agent.end()
    assert status == 0, f"{agent.name} has ended with the status {status}"
    await agent.start()


async def kill_node(agent: AgentProcess) -> None:
    """Kill an agent and its sandboxes. On a host of its own, kill its helpers too."""
    await agent.kill()
    _signal_node(agent, signal.SIGKILL)


async def destroy_node(agent: AgentProcess) -> None:
    """Kill a node that is on a host of its own, and destroy its disk."""
    await kill_node(agent)
    await agent.clear()
    await asyncio.to_thread(agent.host.remove_disk)


@asynccontextmanager
async def node_killed(agent: AgentProcess) -> AsyncIterator[None]:
    """End all processes of a host, which is silent for the block. It returns with its disk."""
    agent.host.connect(False)
    await kill_node(agent)
    yield
    agent.host.connect(True)
    await agent.start()


@asynccontextmanager
async def node_frozen(agent: AgentProcess) -> AsyncIterator[None]:
    """Freeze all processes of a host for the block, also those of its sandboxes."""
    _signal_node(agent, signal.SIGSTOP)
    yield
    _signal_node(agent, signal.SIGCONT)


@asynccontextmanager
async def disk_almost_full(agent: AgentProcess) -> AsyncIterator[None]:
    """Take nine tenths of the free space of a host's disk for the block."""
    await asyncio.to_thread(agent.host.fill_disk, agent.host.free_bytes // 10)
    yield
    await asyncio.to_thread(agent.host.free_disk)


async def drain_node(agent: AgentProcess, connection: Connection) -> None:
    """Begin to drain a node. It gets no sandboxes until it is uncordoned."""
    request = node_pb2.DrainNodeRequest(node=agent.name)
    await connection.call(lambda it: it.nodes.DrainNode, request)


def _signal_node(agent: AgentProcess, number: signal.Signals) -> None:
    daemons = agent.host.processes() if hasattr(agent, "host") else []
    supervisors = (pid for pid, _ in find_supervisors(f"{agent.node_id}/"))
    for pid in (*daemons, *supervisors):
        with suppress(psutil.NoSuchProcess):
            for each in (top := psutil.Process(pid), *top.children(recursive=True)):
                with suppress(psutil.NoSuchProcess):
                    if number == signal.SIGKILL or not _is_gvisor_stub(each):
                        each.send_signal(number)


def _is_gvisor_stub(process: psutil.Process) -> bool:
    """Return whether gVisor's kernel controls a process. It uses SIGSTOP itself for that."""
    return process.name() in ("exe", "gvisor_sentry") and not any(process.cmdline())
