"""A simulated Raft cluster: members, clients and faults, on virtual time.

The seed decides everything: the shape of the cluster, the limits, which kinds of faults occur (so
that each kind also occurs alone), and every delay. Events are ordered by time and then by their
creation, so nothing depends on hashing.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from functools import partial
from random import Random

from prism_control.raft.config import CoreConfig
from prism_control.raft.core import Core
from prism_control.raft.errors import ProposalDroppedError, TransferInProgressError
from prism_control.raft.membership.configuration import ConfigurationHistory, bootstrap
from prism_control.raft.types import (
    Configuration,
    Entry,
    HardState,
    MemberId,
    Message,
    Role,
    SnapshotRequest,
    TimeoutNow,
    TransferResult,
    VoteRequest,
)
from tests.sim.raft.clients import Clients
from tests.sim.raft.disk import Disk
from tests.sim.raft.faults import Faults
from tests.sim.raft.invariants import Invariants, ViolationError, has_quorum
from tests.sim.raft.network import Network, NetworkFaults
from tests.sim.raft.node import TICK_US, Node
from tests.sim.raft.options import Options
from tests.sim.raft.state_machine import Chain, FrozenPrism, State

ELECTION_TICKS = 10
HEARTBEAT_TICKS = 2
HEALED_UNTIL_US = 40_000_000
#: Within this time a healed member has processed everything that has arrived, a disk write
#: included.
_REACTION_US = 10_000


class Cluster:
    """All members of a cluster, its network, its clients and its faults.

    Args:
        seed: Decides everything that happens.
        trace: Called with a line of text for each event.
        options: Options to use instead of those drawn from the seed.
    """

    def __init__(
        self,
        seed: int,
        trace: Callable[[str], None] | None = None,
        options: Options | None = None,
    ) -> None:
        self._random = random = Random(seed)
        self._trace = trace
        self.options = options or Options.draw(Random(f"options {seed}"))
        self.now_us = 0
        self._events: list[tuple[int, int, Callable[[], None]]] = []
        self._events_made = 0
        self.network = Network(Random(random.getrandbits(64)), NetworkFaults())
        self._disks: dict[MemberId, Disk] = {}
        self.nodes: dict[MemberId, Node] = {}
        #: Members whose disk is lost or damaged. They never come back under the same id.
        self.lost: set[MemberId] = set()
        self.invariants = Invariants(self._disks, self._new_state)
        hard_state, entry = bootstrap(self.options.configuration)
        for member in self.options.configuration.ids():
            self._make_node(member, hard_state, (entry,))
        self.faults = Faults(self, seed)
        self.clients = Clients(self, Random(random.getrandbits(64)))
        self.is_healed = False
        #: A sample of all messages, for `replay`.
        self._sent: list[Message] = []
        #: Arrival time of the last message by which a leader makes another member start an
        #: election.
        self._transfers_until_us = 0
        self.reads_served = 0
        self.crashes = 0
        self.transfers_done = 0

    def _new_state(self) -> State:
        return FrozenPrism().thaw() if self.options.with_prism else Chain()

    # ---------------------------------------------------------------- time

    def schedule(self, delay_us: int, action: Callable[[], None]) -> None:
        """Call `action` after `delay_us`."""
        self._events_made += 1
        heapq.heappush(self._events, (self.now_us + delay_us, self._events_made, action))

    def _run_until(self, end_us: int, done: Callable[[], bool] | None = None) -> bool:
        while self._events and self._events[0][0] <= end_us:
            self.now_us, _, action = heapq.heappop(self._events)
            action()
            if done is not None and done():
                return True
        self.now_us = end_us
        return False

    def trace(self, what: str, *details: object) -> None:
        """Write one line to the trace, if there is one."""
        if self._trace is not None:
            self._trace(f"{self.now_us:>9} {what} {' '.join(map(str, details))}")

    # ---------------------------------------------------------------- a run

    def run(self) -> None:
        """Run with faults, heal the cluster, and check that it recovers.

        Raises:
            ViolationError: An invariant was violated.
        """
        self.trace("options", self.options)
        for node in self.nodes.values():
            node.start()
            self._schedule_tick(node, self._random.randrange(TICK_US))
        self.clients.start()
        self.faults.start()
        self._run_until(self.options.faults_until_us)
        self._heal()
        if not self._run_until(HEALED_UNTIL_US, self._has_recovered):
            raise ViolationError(
                "liveness: the healed cluster does not recover: " + self._describe()
            )
        alive = {core.config.id for core in self.cores()}.intersection(
            self._final_configuration().ids()
        )
        self.invariants.cluster_recovered({id_: self.nodes[id_].state for id_ in sorted(alive)})
        self._check_leader_is_stable()
        self.clients.check_histories()
        self.trace("end", len(self.invariants.committed), self.reads_served, self.crashes)

    def _leader(self) -> Core | None:
        leaders = [core for core in self.cores() if core.role is Role.LEADER]
        return leaders[0] if len(leaders) == 1 else None

    def _final_configuration(self) -> Configuration:
        leader = self._leader()
        return leader.configuration if leader else Configuration()

    def _check_leader_is_stable(self) -> None:
        """Check that without faults nobody deposes the leader, above all no removed member."""
        # A delayed transfer legitimately replaces the leader. Its receiver reacts in its next loop
        # iteration, and may then send more such messages.
        while self.now_us < self._transfers_until_us + _REACTION_US:
            self._run_until(self._transfers_until_us + _REACTION_US)
        if not self._run_until(self.now_us + HEALED_UNTIL_US, self._has_recovered):
            raise ViolationError(
                "liveness: the cluster does not recover from a late transfer: " + self._describe()
            )
        leader = self._leader()
        if leader is None or len(self.nodes) == len(leader.configuration.ids()):
            return
        term = leader.term
        self._run_until(self.now_us + 500_000)
        if leader.role is not Role.LEADER or leader.term != term:
            raise ViolationError(
                "liveness: a leader was deposed without a fault: " + self._describe()
            )

    def _schedule_tick(self, node: Node, delay_us: int) -> None:
        def tick() -> None:
            node.tick()
            self.schedule(node.tick_us, tick)

        self.schedule(delay_us, tick)

    def _heal(self) -> None:
        """End all faults. From now on clients only send the operations that show the recovery."""
        self.trace("heal")
        self.is_healed = True
        self.network.heal()
        self.network.faults = NetworkFaults()
        for node in self.nodes.values():
            node.disk_latency_us = (100, 3_000)
            node.paused_until_us = 0
            node.disk.stalled_until_us = node.disk.full_until_us = 0
            node.disk.fails_next = False
            if node.core is None and node.id not in self.lost:
                node.start()
        self._acknowledged_before_heal = len(self.invariants.acknowledged)
        self._reads_before_heal = self.reads_served
        self.schedule(500_000, self._last_operations)

    def _last_operations(self) -> None:
        for node in self.nodes.values():
            node.propose([self.clients.next_write()])
            node.read(self._random.getrandbits(63))
        self.schedule(500_000, self._last_operations)

    def _has_recovered(self) -> bool:
        if (
            len(self.invariants.acknowledged) == self._acknowledged_before_heal
            or self.reads_served == self._reads_before_heal
        ):
            return False  # Checked first: this runs after every event.
        leader = self._leader()
        if leader is None or not leader.is_configuration_final or _is_handing_over(leader):
            return False
        if not leader.configuration.is_voter(leader.config.id):
            return False
        ids = leader.configuration.ids()
        alive = [node for id_, node in self.nodes.items() if id_ in ids and node.core is not None]
        learners = set(leader.configuration.learners) - self.lost
        return (
            not (learners and self.options.promotes_learners)
            and all(node.core and node.core.leader == leader.config.id for node in alive)
            and all(
                node.state.index == len(self.invariants.committed) == leader.log.last_index
                for node in alive
            )
        )

    def _describe(self) -> str:
        return "; ".join(
            f"{core.config.id}: {core.role.name} term={core.term} commit={core.commit} "
            f"last={core.log.last_index} {core.configuration.voters}/"
            f"{core.configuration.voters_outgoing}+{core.configuration.learners}"
            + (f" {core.replication.progress}" if core.replication else "")
            for core in self.cores()
        )

    def cores(self) -> list[Core]:
        """Return the cores of all running members."""
        return [node.core for node in self.nodes.values() if node.core is not None]

    def core_stepped(self, node: Node) -> None:
        """Check the invariants of a member whose core has just processed something."""
        if node.core is not None:
            self.invariants.core_stepped(node.core, self.cores())

    # ---------------------------------------------------------------- network

    def send(self, message: Message) -> None:
        """Send a message over the simulated network."""
        delays_us = self.network.delays_us(message.sender, message.receiver)
        if self._trace is not None:
            self.trace("send", delays_us, message)
        if self._random.random() < 0.02:
            self._sent.append(message)
        sender = self.nodes[message.sender]
        receiver = self.nodes[message.receiver]
        sent_us = self.now_us

        def arrive() -> None:
            if sent_us > sender.drop_sent_until_us:
                receiver.deliver(message)

        for delay_us in delays_us:
            self.schedule(delay_us, arrive)
            if isinstance(message, TimeoutNow) or (
                isinstance(message, VoteRequest) and message.transfer
            ):
                arrival_us = self.now_us + delay_us
                self._transfers_until_us = max(self._transfers_until_us, arrival_us)

    def send_snapshot(self, node: Node, message: SnapshotRequest) -> None:
        """Stream the newest snapshot, which takes a while, and report the result to the sender."""
        snapshot = node.newest_snapshot()
        request = SnapshotRequest(message.sender, message.receiver, message.term, snapshot.meta)
        delays_us = self.network.delays_us(message.sender, message.receiver)
        delays_us = [min(delay_us, 100_000) for delay_us in delays_us]
        receiver = self.nodes[message.receiver]
        self.trace("stream", delays_us, request)
        for delay_us in delays_us:
            self.schedule(delay_us * 5, lambda: receiver.deliver_snapshot(request, snapshot))
        ok = bool(delays_us)
        epoch = node.epoch

        def report() -> None:
            if node.epoch == epoch:
                node.receive(lambda core: core.report_snapshot(message.receiver, ok))

        self.schedule(max(delays_us, default=20_000) * 6, report)

    def replay(self, random: Random) -> None:
        """Deliver an old message again."""
        if self._sent:
            message = random.choice(self._sent)
            self.trace("replay", message)
            self.nodes[message.receiver].deliver(message)

    # ---------------------------------------------------------------- results for clients

    def write_acknowledged(self, index: int, data: bytes, answer: object) -> None:
        """Record that a client's write was acknowledged, and check the answer."""
        self.trace("acknowledge", index, data)
        self.invariants.write_acknowledged(index, data)
        self.clients.check_answer(data, answer)

    def read_served(self, node: Node, required: int) -> None:
        """Record that a client's read was served, and check that it is not stale."""
        self.reads_served += 1
        self.trace("read", node.id, node.state.index, required)
        self.invariants.read_served(node.state.index, required)

    def transferred(self, node: Node, result: TransferResult) -> None:
        """Record the result of a leadership transfer."""
        self.trace("transferred", node.id, result)
        self.transfers_done += result.succeeded

    # ---------------------------------------------------------------- members

    def add_node(self) -> Node:
        """Return a new member with an empty disk and an unused id, outside the configuration."""
        node = self._make_node(max(self.nodes) + 1, HardState(), ())
        node.start()
        self._schedule_tick(node, self._random.randrange(TICK_US))
        return node

    def _make_node(self, id_: MemberId, hard_state: HardState, entries: tuple[Entry, ...]) -> Node:
        options = self.options
        disk = self._disks[id_] = Disk(hard_state, entries, self._new_state().freeze())
        config = CoreConfig(
            id_, ELECTION_TICKS, HEARTBEAT_TICKS, options.limits, options.promotes_learners
        )
        node = self.nodes[id_] = Node(self, config, disk, Random(self._random.getrandbits(64)))
        return node

    def crash(self, node: Node, down_us: int | None) -> None:
        """Stop a member. It starts again after at most `down_us`, or never if that is None."""
        if node.core is None:
            return
        self.crashes += 1
        self.trace("crash", node.id, node.crash())
        self.invariants.disk_changed()
        self._disconnect(node.id)
        if down_us is None:
            return
        epoch = node.epoch

        def restart() -> None:
            if node.epoch == epoch:
                self.trace("restart", node.id)
                node.start()

        self.schedule(self._random.randrange(down_us), restart)

    def _disconnect(self, crashed: MemberId) -> None:
        """Report closed connections to some of the other members after a crash."""
        for other in self.nodes.values():
            if other.id != crashed and self._random.random() < 0.7:
                notice = partial(other.receive, partial(_report_disconnected, crashed))
                self.schedule(self._random.randrange(100, 5_000), notice)

    def can_lose(self, node: Node) -> bool:
        """Return whether the cluster keeps working without `node` for good.

        This holds if every configuration that may come into force keeps a majority.
        """
        cores = self.cores()
        leaders = [core for core in cores if core.role is Role.LEADER]
        if node.id in self.lost or not leaders:
            return False
        ids = max(leaders, key=lambda core: core.term).configuration.ids()
        lost = self.lost | {node.id}
        if any(self.nodes[id_].core is None and id_ not in lost for id_ in ids):
            return False
        return all(
            has_quorum(configuration, set(configuration.ids()) - lost)
            # Also count all learners as voters, because they may be promoted.
            and 2 * len(lost.intersection(configuration.ids())) < len(configuration.ids())
            # Also cover the case that only the lost learners are promoted.
            and 2 * len(lost.intersection(configuration.ids()))
            < len({*configuration.voters, *lost.intersection(configuration.learners)})
            for core in cores
            if core.config.id in ids
            for configuration in _possible_configurations(core)
        )


def _is_handing_over(leader: Core) -> bool:
    """Whether a leader transfers its leadership. An empty proposal changes nothing."""
    try:
        leader.propose([])
    except ProposalDroppedError as error:
        return isinstance(error, TransferInProgressError)
    return False


def _possible_configurations(core: Core) -> list[Configuration]:
    """Return the last committed configuration of a member, and all later ones."""
    history = ConfigurationHistory(core.snapshot)
    history.append(core.log.slice(core.snapshot.index + 1, core.log.last_index))
    return history.since(core.commit)


def _report_disconnected(member: MemberId, core: Core) -> None:
    core.report_disconnected(member)
