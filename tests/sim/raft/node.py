"""A simulated member: a Raft core, and a driver that fulfils the core's contract."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING, NamedTuple

from prism_control.raft.config import CoreConfig
from prism_control.raft.core import Core
from prism_control.raft.errors import CorruptEntryError, NotLeaderError, ProposalDroppedError
from prism_control.raft.types import (
    EntryKind,
    Message,
    ReadState,
    Ready,
    Role,
    SnapshotRequest,
)
from tests.sim.raft.disk import Disk, Snapshot, Transaction
from tests.sim.raft.invariants import ViolationError
from tests.sim.raft.state_machine import State

TICK_US = 10_000
_DISK_FULL_RETRY_US = 20_000
_REPLICATION_DELAY_US = (1_000, 10_000)

if TYPE_CHECKING:
    from tests.sim.raft.cluster import Cluster


class _Proposed(NamedTuple):
    term: int
    data: bytes
    done: Callable[[object], None] | None


class Node:
    """A member's process, which can crash, and its disk, which survives crashes."""

    def __init__(self, cluster: Cluster, config: CoreConfig, disk: Disk, random: Random) -> None:
        self._cluster = cluster
        self._config = config
        self._random = random
        self.disk = disk
        self.disk_latency_us = (100, 3_000)
        self.paused_until_us = 0
        #: Messages sent at or before this time are lost, unless they have already arrived.
        self.drop_sent_until_us = -1
        #: Changes at each start and crash. Events that were scheduled in an earlier epoch are
        #: ignored.
        self.epoch = 0
        self.core: Core | None = None
        self.state: State = disk.synced.snapshot.state.thaw()
        self.tick_us = TICK_US
        self.draw_clock_speed(random)
        self._inbox: deque[Callable[[Core], None]] = deque()
        self._tick_is_queued = False
        self._loop_is_scheduled = False
        self._is_persisting = False
        self._replication_is_scheduled = False
        #: Whether followers get missing entries with heartbeats only; chosen at each start.
        self._replicates_with_heartbeats = False
        self._received: dict[tuple[int, int], Snapshot] = {}
        self._proposed: dict[int, _Proposed] = {}
        self._reads: dict[int, tuple[int, Callable[[], None]]] = {}
        self._reads_ready: list[ReadState] = []
        self._snapshot_index = 0
        self._snapshot_is_saving = False

    @property
    def id(self) -> int:
        return self._config.id

    # ---------------------------------------------------------------- start and stop

    def draw_clock_speed(self, random: Random) -> None:
        """Choose a new speed for the member's clock."""
        spread = self._cluster.options.clock_spread
        self.tick_us = round(TICK_US * random.uniform(1 - spread, 1 + spread))

    def start(self) -> None:
        """Start from the disk. If the disk is lost or damaged, the member stays stopped."""
        image = self.disk.synced
        self.epoch += 1
        random = Random(self._random.getrandbits(64))
        self._replicates_with_heartbeats = self._random.random() < 0.5
        try:
            entries = self.disk.read_entries()
        except CorruptEntryError as error:
            if self.id not in self._cluster.lost:
                raise
            self._cluster.trace("refuse to start", self.id, error)
            return
        self.core = Core(self._config, random, image.hard_state, image.snapshot.meta, entries)
        self.state = image.snapshot.state.thaw()
        self._inbox = deque()
        self._tick_is_queued = self._loop_is_scheduled = self._is_persisting = False
        self._snapshot_is_saving = self._replication_is_scheduled = False
        self._received = {}
        self._proposed = {}
        self._reads = {}
        self._reads_ready = []
        self._snapshot_index = image.snapshot.meta.index
        self.paused_until_us = 0
        self._cluster.invariants.member_started(self.core)
        self._wake()

    def crash(self) -> int:
        """Stop the process, and lose some of the writes that were not synced.

        Return how many transactions survive.
        """
        self.epoch += 1
        self.core = None
        return self.disk.crash(self._random)

    def tick(self) -> None:
        """Queue a tick. Missed ticks are not repeated."""
        if not self._tick_is_queued:
            self._tick_is_queued = True
            self.receive(self._tick)

    def _tick(self, core: Core) -> None:
        self._tick_is_queued = False
        core.tick()

    # ---------------------------------------------------------------- inbox

    def receive(self, action: Callable[[Core], None]) -> None:
        """Queue an action that needs the core."""
        if self.core is not None:
            self._inbox.append(action)
            self._wake()

    def deliver(self, message: Message) -> None:
        """Receive a message from the network."""
        self.receive(lambda core: core.step(message))

    def deliver_snapshot(self, message: SnapshotRequest, snapshot: Snapshot) -> None:
        """Receive a complete snapshot."""
        self._received[(snapshot.meta.index, snapshot.meta.term)] = snapshot
        self.deliver(message)

    def propose(self, datas: list[bytes], done: Callable[[object], None] | None = None) -> None:
        """Propose a client's writes. `done` is called with the answer to each of them."""

        def action(core: Core) -> None:
            try:
                indexes = core.propose(datas)
            except (NotLeaderError, ProposalDroppedError) as error:
                self._cluster.trace("refuse", self.id, type(error).__name__)
                return
            for index, data in zip(indexes, datas, strict=True):
                self._proposed[index] = _Proposed(core.term, data, done)

        self.receive(action)

    def read(self, context: int, served: Callable[[], None] = lambda: None) -> None:
        """Start a client's read. `served` is called when this member's state may be read."""
        if self.core is not None:
            self._reads[context] = (self._cluster.invariants.read_requested(), served)
            self.receive(lambda core: core.read_index(context))

    # ---------------------------------------------------------------- the loop

    def _wake(self) -> None:
        if not self._loop_is_scheduled and not self._is_persisting:
            self._loop_is_scheduled = True
            delay_us = max(
                self._random.randrange(1, 300), self.paused_until_us - self._cluster.now_us
            )
            self._cluster.schedule(delay_us, self._unless_restarted(self._run_loop_once))

    def _unless_restarted(self, action: Callable[[], None]) -> Callable[[], None]:
        epoch = self.epoch

        def run_unless_restarted() -> None:
            if self.epoch == epoch:
                action()

        return run_unless_restarted

    def _run_loop_once(self) -> None:
        core = self.core
        if core is None:
            raise ViolationError(f"node {self.id} runs without a core")
        self._loop_is_scheduled = False
        if self.paused_until_us > self._cluster.now_us:
            self._wake()
            return
        while self._inbox:
            action = self._inbox.popleft()
            action(core)
            # Most ticks change nothing. The others cause a Ready, after which the core is checked.
            if action != self._tick:
                self._cluster.core_stepped(self)
        self._perform(core)

    def _perform(self, core: Core) -> None:
        ready = core.take_ready()
        if ready is None:
            return
        if ready.soft_state is not None:
            soft = ready.soft_state
            self._cluster.trace("role", self.id, soft.role.name, soft.leader, soft.term)
            if soft.role is Role.LEADER:
                self._cluster.faults.leader_elected(self)
        self._send(core, ready.messages_now)
        if not ready.needs_persist:
            self._persisted(core, ready, None)
            return
        received = None
        if ready.snapshot is not None:
            received = self._received[(ready.snapshot.index, ready.snapshot.term)]
        self._is_persisting = True
        self._persist(core, ready, Transaction(ready.hard_state, received, ready.entries))

    def _persist(self, core: Core, ready: Ready, transaction: Transaction) -> None:
        """Write to the disk. While the disk is full, try again later, as the driver does."""
        cluster = self._cluster
        disk = self.disk
        if disk.full_until_us > cluster.now_us:
            again = self._unless_restarted(lambda: self._persist(core, ready, transaction))
            cluster.schedule(_DISK_FULL_RETRY_US, again)
            return
        disk.write(transaction)
        delay_us = self._random.randrange(*self.disk_latency_us)
        delay_us += max(0, disk.stalled_until_us - cluster.now_us)
        cluster.schedule(
            delay_us, self._unless_restarted(lambda: self._written(core, ready, transaction))
        )

    def _written(self, core: Core, ready: Ready, transaction: Transaction) -> None:
        paused_us = self.paused_until_us - self._cluster.now_us
        if paused_us > 0:
            again = self._unless_restarted(lambda: self._written(core, ready, transaction))
            self._cluster.schedule(paused_us, again)
        elif self.disk.fails_next:
            # The content of the disk is unknown after a failed sync, so the member must stop.
            self.disk.fails_next = False
            self.write_failed(core, ready, transaction)
        else:
            self.disk.sync(transaction)
            self._persisted(core, ready, transaction)
            if all(entry.kind is not EntryKind.NORMAL for entry in ready.entries):
                self._cluster.faults.written(self)

    def write_failed(self, core: Core, ready: Ready, transaction: Transaction) -> None:
        """Crash, and be restarted later."""
        self._cluster.trace("write failed", self.id)
        self._cluster.crash(self, 600_000)

    def _persisted(self, core: Core, ready: Ready, transaction: Transaction | None) -> None:
        if transaction is not None:
            self._is_persisting = False
            self._cluster.invariants.disk_changed()
            self._cluster.invariants.entries_written(core, ready.entries)
            if transaction.received is not None:
                self._install(core, transaction.received)
        core.persisted(ready)
        core.check()
        self._cluster.core_stepped(self)
        self._send(core, ready.messages_after_persist)
        if ready.transfer is not None:
            self._cluster.transferred(self, ready.transfer)
        self._apply(core, ready)
        self._serve_reads(core, ready)
        self._maybe_take_snapshot(core)
        self._wake()

    def _send(self, core: Core, messages: tuple[Message, ...]) -> None:
        for message in messages:
            self._cluster.invariants.message_sent(core, message)
            if isinstance(message, SnapshotRequest):
                self._cluster.send_snapshot(self, message)
            else:
                self._cluster.send(message)

    # ---------------------------------------------------------------- applying and reading

    def _install(self, core: Core, snapshot: Snapshot) -> None:
        self.state = snapshot.state.thaw()
        self._snapshot_index = snapshot.meta.index
        self._cluster.trace("install", self.id, snapshot.meta.index)
        core.applied(snapshot.meta.index)
        self._cluster.invariants.entry_applied(self.id, self.state)

    def _apply(self, core: Core, ready: Ready) -> None:
        for entry in ready.committed:
            self.state, answer = self.state.apply(entry)
            self._cluster.invariants.entry_applied(self.id, self.state)
            proposed = self._proposed.pop(entry.index, None)
            if proposed and proposed.term == entry.term and entry.kind is EntryKind.NORMAL:
                self._cluster.write_acknowledged(entry.index, proposed.data, answer)
                if proposed.done is not None:
                    proposed.done(answer)
        if ready.committed:
            core.applied(self.state.index)
            self._cluster.trace("apply", self.id, self.state.index, self.state.digest())
            self._schedule_replication(core)

    def _schedule_replication(self, core: Core) -> None:
        """Send new entries to all followers after a random delay.

        The real driver may do this at any time.
        """
        if (
            core.replication is None
            or self._replication_is_scheduled
            or self._replicates_with_heartbeats
        ):
            return
        self._replication_is_scheduled = True

        def replicate(core: Core) -> None:
            self._replication_is_scheduled = False
            core.replicate_to_all()

        delay_us = self._random.randrange(*_REPLICATION_DELAY_US)
        self._cluster.schedule(delay_us, self._unless_restarted(lambda: self.receive(replicate)))

    def _serve_reads(self, core: Core, ready: Ready) -> None:
        for context in ready.reads_dropped:
            self._reads.pop(context, None)
        waiting = [*self._reads_ready, *ready.reads]
        self._reads_ready = []
        for read in waiting:
            if read.index > core.applied_index:
                self._reads_ready.append(read)
            elif read.context in self._reads:
                required, served = self._reads.pop(read.context)
                self._cluster.read_served(self, required)
                served()

    # ---------------------------------------------------------------- snapshots

    def newest_snapshot(self) -> Snapshot:
        """Return the snapshot that would be streamed to a follower."""
        return self.disk.synced.snapshot

    def _maybe_take_snapshot(self, core: Core) -> None:
        policy = self._cluster.options
        if self._snapshot_is_saving or (
            self.state.index - self._snapshot_index < policy.snapshot_entries
        ):
            return
        snapshot = Snapshot(core.snapshot_meta(self.state.index), self.state.freeze())
        self._cluster.invariants.snapshot_taken(snapshot.meta)
        transaction = Transaction(taken=snapshot)
        self.disk.write(transaction)
        self._snapshot_is_saving = True
        self._cluster.schedule(
            self._random.randrange(*self.disk_latency_us) * 3,
            self._unless_restarted(lambda: self._snapshot_written(snapshot, transaction)),
        )

    def _snapshot_written(self, snapshot: Snapshot, transaction: Transaction) -> None:
        self._snapshot_is_saving = False
        self._snapshot_index = max(self._snapshot_index, snapshot.meta.index)
        self.disk.sync(transaction)
        compact_index = snapshot.meta.index - self._cluster.options.trailing_entries
        self._cluster.trace("snapshot", self.id, snapshot.meta.index)

        def action(core: Core) -> None:
            core.snapshot_saved(snapshot.meta)
            core.compact(compact_index)
            self.disk.write(Transaction(compact_index=compact_index))

        self.receive(action)
