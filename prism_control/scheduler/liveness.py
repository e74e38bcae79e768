"""Detection of lost nodes from their heartbeats.

In this module, a heartbeat is a request of RenewLease. The messages of a session do not count.

The caller passes two clocks, both in milliseconds. All decisions use the monotonic clock. The wall
clock is used only for `last_seen_ms`, so a step of the wall clock does not make a node LOST.

A node is declared LOST only after its agent's lease has expired, because a rescheduled sandbox must
not run twice. The agent counts the lease from when it *sent* the heartbeat, and the leader from
when it received it, which is later. A margin covers clocks that run at different speeds and the
time that the agent needs to stop its sandboxes. The lease that counts is the one that was sent to
the node and is stored in its row, not the one that this leader would send now.

A node's silence is not counted while the node waits for the leader: while the leader is stalled,
and while the leader has not yet answered the node's registration.

While an agent is stalled, its lease keeper holds the lease. That postpones only the
loss: the node is SUSPECT, because it cannot start sandboxes.

From the moment that the leader proposes a loss, it answers no renewal of that node. Only a new
registration, which follows the loss in the log, makes the node valid again. A registration never
shortens the lease of a node that is not lost, because its welcome may not arrive.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final, TypeAlias

from prism_control.state.commands import LoseNode, ReviveNode, SuspectNode
from prism_control.state.events import Event, NodeChanged, NodeRemoved, SandboxChanged
from prism_control.state.nodes import NodeRow, NodeState

LivenessCommand: TypeAlias = SuspectNode | LoseNode | ReviveNode

#: A proposal may be lost, for example because a queue was full. It is repeated after this time.
_RETRY_MS: Final = 2000
#: Maximum commands in one tick, so that a proposal stays small even if a network switch disconnects
#: hundreds of nodes.
_COMMANDS_MAX: Final = 256


@dataclass(frozen=True, slots=True)
class LivenessConfig:
    """Heartbeat intervals, leases and timeouts.

    Attributes:
        heartbeat_ms_min: Heartbeat interval with up to 100 agents.
        heartbeat_ms_max: Heartbeat interval with 1,000 agents or more.
        agents_per_s: Heartbeats that the leader wants to receive per second at most. It determines
            the interval between the two limits.
        suspect_heartbeats: Number of missed heartbeats after which a node is SUSPECT.
        lease_heartbeats: Duration of a lease, in heartbeat intervals.
        lease_ms_min: Minimum duration of a lease, so that an election and a reconnect fit into it.
        margin_ms: Time between the end of the lease and LOST, in addition to a tenth of the lease.
        stall_ms: If two ticks are further apart than this, the leader itself was stalled, and the
            time does not count as silence of the nodes.
        hold_ms_max: The silence of an agent after which its keeper gets no further lease. It is
            long enough for a supervisor to notice the stall, and to restart the agent.
    """

    heartbeat_ms_min: int = 1000
    heartbeat_ms_max: int = 10_000
    agents_per_s: int = 100
    suspect_heartbeats: int = 3
    lease_heartbeats: int = 6
    lease_ms_min: int = 15_000
    margin_ms: int = 2000
    stall_ms: int = 1500
    hold_ms_max: int = 120_000

    def heartbeat_ms(self, agents: int) -> int:
        """Return the heartbeat interval for this number of agents."""
        wanted = agents * 1000 // self.agents_per_s
        return min(max(wanted, self.heartbeat_ms_min), self.heartbeat_ms_max)

    def lease_ms(self, heartbeat_ms: int) -> int:
        """Return the lease duration for a heartbeat interval."""
        return max(self.lease_heartbeats * heartbeat_ms, self.lease_ms_min)

    def loss_ms(self, lease_ms: int) -> int:
        """Return the silence after which a node with this lease is LOST."""
        return lease_ms + lease_ms // 10 + self.margin_ms


class _WatchedNode:
    """A node that is not LOST."""

    def __init__(self, row: NodeRow, silent_since_ms: int, last_heartbeat_ms: int | None) -> None:
        self.row = row
        #: Monotonic time from which silence is counted: the last heartbeat or the start of this
        #: leader, plus the time in which the node waited for the leader.
        self.silent_since_ms = silent_since_ms
        #: Monotonic time of the last heartbeat that this leader received; None means no heartbeat
        #: yet.
        self.last_heartbeat_ms = last_heartbeat_ms
        #: How long after `silent_since_ms` the keeper has last got a lease; 0 if it has not.
        self.held_ms = 0
        #: No command is proposed again before this time.
        self.retry_ms = 0
        #: Whether the loss of this node is proposed. Until the proposal is decided, the lease must
        #: not be renewed, because the sandboxes may be started on another node.
        self.loss_proposed = False

    def record_heartbeat(self, now_ms: int) -> None:
        self.last_heartbeat_ms = now_ms
        self.silent_since_ms = max(self.silent_since_ms, now_ms)
        self.held_ms = 0


class Liveness:
    """The leader's view of which nodes are alive. Each new leader creates a new one.

    Args:
        nodes: All node rows at the applied index at which this member became leader.
        now_ms: Monotonic time. It counts as the last heartbeat of every node, so that no node is
            lost before this leader has waited for a whole lease.
        config: Heartbeat intervals and timeouts; None means the defaults.
    """

    def __init__(
        self, nodes: Iterable[NodeRow], now_ms: int, config: LivenessConfig | None = None
    ) -> None:
        self.config = config or LivenessConfig()
        self._tick_ms = now_ms
        self._watched: dict[str, _WatchedNode] = {}
        #: Node id → number of its registrations that have started and not ended.
        self._registering: Counter[str] = Counter()
        for row in nodes:
            if row.state is not NodeState.LOST:
                self._watched[row.id] = _WatchedNode(row, now_ms, None)

    def intervals(self, node_id: str) -> tuple[int, int]:
        """Return (heartbeat_ms, lease_ms) for a node that registers now.

        The lease of a node that is not LOST never becomes shorter, even if the cluster has shrunk.
        The welcome may not reach the agent, which then still relies on its earlier lease.
        """
        heartbeat_ms = self.config.heartbeat_ms(len(self._watched) + 1)
        watched = self._watched.get(node_id)
        earlier_ms = 0 if watched is None else watched.row.lease_ms
        return heartbeat_ms, max(self.config.lease_ms(heartbeat_ms), earlier_ms)

    def is_registered(self, node_id: str, incarnation: str) -> bool:
        """Return False if the node is unknown, LOST or has another incarnation."""
        watched = self._watched.get(node_id)
        if watched is None:
            return False
        return watched.row.incarnation == incarnation and not watched.loss_proposed

    def record_heartbeat(self, node_id: str, incarnation: str, now_ms: int) -> bool:
        """Record a heartbeat. Return False if the node is unknown, LOST or has another incarnation.

        The caller must then close the agent's session.
        """
        if not self.is_registered(node_id, incarnation):
            return False
        self._watched[node_id].record_heartbeat(now_ms)
        return True

    def hold(self, node_id: str, incarnation: str, now_ms: int) -> int | None:
        """Give the keeper of a node a lease. Return its milliseconds, or None to refuse it."""
        if not self.is_registered(node_id, incarnation):
            return None
        watched = self._watched[node_id]
        if now_ms - watched.silent_since_ms > self.config.hold_ms_max:
            return None
        watched.held_ms = now_ms - watched.silent_since_ms
        return watched.row.lease_ms

    def registration_started(self, node_id: str) -> None:
        """Record that a registration has arrived. Until it ends, the node keeps its state.

        After a change of leader, a registration may wait for longer than a lease. If the node's
        loss were proposed meanwhile, the agent would get a lease on a LOST node.
        """
        self._registering[node_id] += 1

    def registration_ended(self, node_id: str) -> None:
        """Record that a registration is over, committed or not."""
        self._registering[node_id] -= 1
        if not self._registering[node_id]:
            del self._registering[node_id]

    def registration_committed(self, node_id: str, now_ms: int) -> None:
        """Record that a registration is committed; it overrides a loss proposed earlier."""
        watched = self._watched.get(node_id)
        if watched is not None:
            watched.loss_proposed = False
            watched.record_heartbeat(now_ms)

    def silence_ms(self, node_id: str, now_ms: int) -> int | None:
        """Return the time since the last heartbeat; None if this leader has received none."""
        watched = self._watched.get(node_id)
        if watched is None or watched.last_heartbeat_ms is None:
            return None
        return max(0, now_ms - watched.last_heartbeat_ms)

    def observe(self, events: Sequence[Event], now_ms: int) -> None:
        """Process committed changes of nodes. A registration counts as a heartbeat."""
        for event in events:
            if isinstance(event, SandboxChanged):
                # Skip the most frequent event early.
                continue
            if isinstance(event, NodeRemoved):
                self._watched.pop(event.row.id, None)
            elif isinstance(event, NodeChanged):
                self._node_changed(event.row, now_ms)

    def tick(self, now_ms: int, wall_ms: int) -> list[LivenessCommand]:
        """Return the commands to propose immediately. Call this method several times per second."""
        gap_ms = now_ms - self._tick_ms
        self._tick_ms = now_ms
        waiting = self._watched if gap_ms > self.config.stall_ms else self._registering
        for node_id in waiting:
            if (watched := self._watched.get(node_id)) is not None:
                watched.silent_since_ms = min(now_ms, watched.silent_since_ms + gap_ms)
        commands: list[LivenessCommand] = []
        for watched in self._watched.values():
            if len(commands) == _COMMANDS_MAX:
                break
            kind = self._next_command(watched, now_ms)
            if kind is not None and watched.retry_ms <= now_ms:
                watched.retry_ms = now_ms + _RETRY_MS
                watched.loss_proposed = kind is LoseNode
                seen_ms = _last_seen_ms(watched, now_ms, wall_ms)
                commands.append(kind(watched.row.id, watched.row.incarnation, seen_ms))
        return commands

    def _node_changed(self, row: NodeRow, now_ms: int) -> None:
        watched = self._watched.get(row.id)
        if row.state is NodeState.LOST:
            self._watched.pop(row.id, None)
        elif watched is None or watched.row.incarnation != row.incarnation:
            self._watched[row.id] = _WatchedNode(row, now_ms, now_ms)
        else:
            watched.row = row
            watched.retry_ms = 0

    def _next_command(self, watched: _WatchedNode, now_ms: int) -> type[LivenessCommand] | None:
        row = watched.row
        silence_ms = now_ms - watched.silent_since_ms
        if row.id in self._registering:
            return None
        suspect_ms = self.config.suspect_heartbeats * row.heartbeat_ms
        if silence_ms >= self.config.loss_ms(row.lease_ms) + watched.held_ms:
            return LoseNode
        if row.state is NodeState.READY:
            return SuspectNode if silence_ms >= suspect_ms else None
        has_recent_heartbeat = (
            watched.last_heartbeat_ms is not None
            and now_ms - watched.last_heartbeat_ms < suspect_ms
        )
        return ReviveNode if has_recent_heartbeat else None


def _last_seen_ms(watched: _WatchedNode, now_ms: int, wall_ms: int) -> int:
    """Return the wall time of the last heartbeat, as far as this leader knows it.

    If this leader has received none from a READY node, the node was alive when the previous leader
    ended.
    """
    if watched.last_heartbeat_ms is not None:
        return wall_ms - (now_ms - watched.last_heartbeat_ms)
    if watched.row.state is NodeState.SUSPECT:
        return watched.row.last_seen_ms
    return wall_ms - (now_ms - watched.silent_since_ms)
