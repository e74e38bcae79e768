"""The driver loop: the only code that changes this member's Raft core."""

import asyncio
import errno
import logging
import time
from collections.abc import Callable, Sequence
from typing import Final, TypeVar, cast

from prism_contract.errors import (
    NotLeaderError,
    OutcomeUnknownError,
    QueueFullError,
    StoppingError,
)
from prism_control.driver.clock import TickClock
from prism_control.driver.commit_watch import CommitWatch
from prism_control.driver.compaction import Compactor, SnapshotPolicy
from prism_control.driver.interfaces import Batch, Disk, MessageSink, ProposalSource, StateMachine
from prism_control.driver.proposals import PendingProposals
from prism_control.driver.read_barriers import ReadBarriers
from prism_control.metrics import RaftMetrics
from prism_control.raft.core import Core
from prism_control.raft.errors import (
    InvalidRequestError,
    NotReadyError,
    ProposalDroppedError,
    TransferInProgressError,
)
from prism_control.raft.errors import NotLeaderError as RaftNotLeaderError
from prism_control.raft.membership.change import ConfigurationChange
from prism_control.raft.types import (
    NO_MEMBER,
    Configuration,
    Entry,
    EntryKind,
    Member,
    MemberId,
    Message,
    Ready,
    Role,
    SoftState,
)
from prism_control.storage.errors import DiskFullError, StorageError
from prism_control.storage.log import LogStore
from prism_control.storage.snapshots import SnapshotStore
from prism_daemon_base.notifier import Notifier

logger = logging.getLogger(__name__)

T = TypeVar("T")

#: Far more messages than all peers together have in flight. Messages beyond this are dropped, which
#: Raft allows.
_INBOX_LENGTH_MAX: Final = 20_000
#: After applying entries for this long, let the event loop run heartbeats and other calls.
_APPLY_SLICE_S: Final = 0.01
#: The same while they keep the loop busy.
_APPLY_SLICE_MAX_S: Final = 0.2
#: Time between two attempts to write the log while the disk is full.
_DISK_FULL_RETRY_S: Final = 0.5


class Driver:
    """Runs one Raft member: connects its core to the disk, the peers and the state machine.

    The loop in `run` takes the work that the core returns as a `Ready`: it writes the log, sends
    messages and applies committed entries. All methods must be called on the event loop.

    Args:
        core: The pure Raft core. Only the driver may change it.
        store: The log on disk.
        snapshots: The snapshot files.
        machine: The state machine that committed entries are applied to.
        source: The queue of proposals.
        metrics: Raft metrics.
        policy: When to take snapshots.
        disk: Runs the writes to `store`; the driver closes it when `run` ends.
    """

    def __init__(
        self,
        core: Core,
        store: LogStore,
        snapshots: SnapshotStore,
        machine: StateMachine,
        source: ProposalSource,
        metrics: RaftMetrics,
        policy: SnapshotPolicy | None = None,
        disk: Disk | None = None,
    ) -> None:
        self._core = core
        self._store = store
        self._machine = machine
        self._source = source
        self._metrics = metrics
        self._disk = disk or Disk()
        self._wake = asyncio.Event()
        self._clock = TickClock(self._wake)
        self._inbox: list[Message] = []
        self._unreachable: set[MemberId] = set()
        self._disconnected: set[MemberId] = set()
        self._snapshot_reports: list[tuple[MemberId, bool]] = []
        self._proposals = PendingProposals(metrics)
        self._reads = ReadBarriers()
        self._compactor = Compactor(
            core=core,
            store=store,
            snapshots=snapshots,
            machine=machine,
            disk=self._disk,
            wake=self.wake,
            policy=policy or SnapshotPolicy(),
        )
        #: Functions to call with the core in the next loop iteration, and their results.
        self._core_calls: list[tuple[Callable[[Core], object], asyncio.Future[object]]] = []
        self._transfers: list[asyncio.Future[bool]] = []
        self._has_stopped = False
        self._published_configuration = (core.configuration, core.is_configuration_final)
        #: Called with each configuration that comes into force.
        self.on_configuration: Callable[[Configuration], None] = lambda _: None
        #: Called in the disk's thread before each write of the log, to store what entries depend
        #: on. It may raise an OSError.
        self.before_write: Callable[[], None] = lambda: None
        self._soft_state = SoftState(Role.FOLLOWER, NO_MEMBER, core.term)
        #: While this member is the leader: index of the first entry of its term. Otherwise 0.
        self._own_term_index = 0
        #: True while a write waits for free space on the disk.
        self.disk_full = False
        #: True while the loop is stuck for so long that the others may have elected a new leader.
        self.stalled = False
        #: Notified when role, leader, term, `is_ready_leader` or the configuration change.
        self.changed = Notifier()
        self.leader_changes = 0
        #: Monotonic time of the last leader change; None if there was none.
        self.leader_change_s: float | None = None
        self._commits = CommitWatch(core, self.wake)

    # ── Status ───────────────────────────────────────────────────────────────────────────────

    @property
    def core(self) -> Core:
        """The Raft core, for reading only."""
        return self._core

    @property
    def configuration(self) -> Configuration:
        """The current configuration."""
        return self._core.configuration

    @property
    def soft_state(self) -> SoftState:
        """Role, leader and term."""
        return self._soft_state

    @property
    def leader(self) -> Member | None:
        """The leader, if one is known."""
        leader_id = self._soft_state.leader
        members = self._core.configuration.members
        return next((m for m in members if m.id == leader_id), None)

    @property
    def snapshot_bytes(self) -> int:
        """Size of the last snapshot that this member wrote."""
        return self._compactor.snapshot_bytes

    @property
    def is_ready_leader(self) -> bool:
        """Whether this member is the leader and has applied all entries of earlier leaders."""
        return 0 < self._own_term_index <= self._core.applied_index and not self.stalled

    # ── Input ────────────────────────────────────────────────────────────────────────────────

    def wake(self) -> None:
        """Start a loop iteration soon, for example because there are new proposals."""
        self._wake.set()

    def announce_commits(self) -> None:
        """Send the commit index to all followers soon. Does nothing on a follower."""
        self._commits.announce()

    def receive(self, messages: Sequence[Message]) -> None:
        """Queue messages from a peer for the next loop iteration."""
        free = _INBOX_LENGTH_MAX - len(self._inbox)
        self._inbox.extend(messages[:free])
        self._wake.set()

    def report_unreachable(self, member: MemberId) -> None:
        """Report that messages to `member` were lost."""
        self._unreachable.add(member)

    def report_disconnected(self, member: MemberId) -> None:
        """Report that an established connection to `member` has ended."""
        self._disconnected.add(member)
        self._wake.set()

    def report_snapshot(self, member: MemberId, ok: bool) -> None:
        """Report whether a snapshot that the core requested was sent."""
        self._snapshot_reports.append((member, ok))
        self._wake.set()

    async def read_barrier(self) -> None:
        """Wait until all writes acknowledged before this call are in the state machine.

        One round of heartbeats confirms all waiting reads (thesis §6.4). Use a timeout: without a
        quorum this never returns.

        Raises:
            StoppingError: The member is stopping.
        """
        read = self._reads.add()
        self._wake.set()
        await read

    async def call_core(self, function: Callable[[Core], T]) -> T:
        """Call `function(core)` in the next loop iteration, when the core may be changed.

        Raises:
            StoppingError: The member is stopping; `function` was not called.
            Exception: Whatever `function` raises.
        """
        if self._has_stopped:
            raise StoppingError("this control node is stopping", retry_after_s=0.5)
        future: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        self._core_calls.append((function, future))
        self._wake.set()
        return cast("T", await future)

    async def change_members(self, change: ConfigurationChange) -> None:
        """Change the configuration; return once the new one is committed and no longer joint.

        If this member loses leadership after the joint configuration is committed, the call returns
        earlier, and the next leader completes the change.

        Raises:
            NotLeaderError, InvalidRequestError, NotReadyError, StoppingError: Nothing was proposed.
            OutcomeUnknownError: This member lost leadership or stopped during the change.
        """
        index, term = await self.call_core(
            lambda core: (core.propose_configuration(change), core.term)
        )
        while not (self._core.commit >= index and self._core.is_configuration_final):
            if self._core.term != term or self._core.replication is None:
                # A leader that removes itself steps down once the change is committed.
                if self._core.commit >= index:
                    break
                raise OutcomeUnknownError(
                    "leadership was lost before the change of control nodes was complete"
                )
            if self._has_stopped:
                raise OutcomeUnknownError("this control node is stopping; the outcome is unknown")
            await self.changed.wait()
        if self._core.log.term_at(index) not in (term, None):
            # Another leader has replaced the entry at this index.
            raise OutcomeUnknownError(
                "leadership was lost, and the new leader discarded this change of control nodes"
            )

    async def transfer_leadership(self, to: MemberId) -> bool:
        """Transfer leadership to the member `to`; return whether it is the leader now.

        Raises:
            NotLeaderError, InvalidRequestError, NotReadyError: The transfer was not started.
        """
        transfer: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

        def begin(core: Core) -> None:
            # The core may have ended a transfer whose result is not delivered yet. That result must
            # not answer this call.
            if self._transfers and core.replication is not None:
                raise NotReadyError("another leadership transfer is in progress")
            core.transfer(to)
            self._transfers.append(transfer)

        await self.call_core(begin)
        return await transfer

    # ── The loop ─────────────────────────────────────────────────────────────────────────────

    async def run(self, transport: MessageSink) -> None:
        """Run the driver loop until cancelled.

        Raises:
            StorageError, InvariantError, CorruptEntryError: The member must stop.
        """
        self._clock.start()
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._notice_stalls())
                while True:
                    self._tick(has_slept=await self._clock.sleep())
                    self._process_input()
                    while (ready := self._core.take_ready()) is not None:
                        await self._process_ready(ready, transport)
                        await self._compactor.run(tasks)
                        # Under constant load the outer loop does not run, so tick here too.
                        self._tick(has_slept=False)
                        self._process_input()
                    # A finished snapshot must be handled even when the core returns no Ready.
                    await self._compactor.run(tasks)
        finally:
            self._has_stopped = True
            self.changed.notify()
            self._reads.close()
            self._fail_core_calls()
            self._proposals.fail_all(
                OutcomeUnknownError("this control node is stopping; the outcome is unknown")
            )
            self._disk.close()
            self._commits.close()

    def _tick(self, *, has_slept: bool) -> None:
        """Deliver the due ticks to the core.

        A leader gets all ticks that it missed during a long loop iteration. With one tick for each
        iteration, a leader with a slow disk would not notice for a long time that it is cut off
        from its followers, and would keep its agents.

        A follower gets only one tick, because more could start an election. A leader that woke
        late from its sleep also gets one tick: the process was suspended, and the followers'
        replies may still be unread.
        """
        due = self._clock.take_due_ticks()
        if not due:
            return
        # Handle messages that arrived while the process was suspended before delivering the ticks.
        self._step_inbox()
        # `election_ticks` + 1 ticks are enough: the leader has stepped down by then, or
        # is the only voter.
        for _ in range(0 if has_slept else min(due - 1, self._core.config.election_ticks + 1)):
            if self._core.replication is None:
                break
            self._core.tick()
        self._core.tick()
        if self.stalled:
            logger.info("Raft makes progress again")
            self.stalled = False
            self.changed.notify()

    async def _notice_stalls(self) -> None:
        """Stop serving as the leader while a loop iteration hangs, usually because the disk hangs.

        The core cannot notice this, because it gets no ticks meanwhile. If this member continued
        answering its agents, they would not look for the leader that the others have elected.
        """
        while True:
            late_s = await self._clock.wait_for_stall()
            is_alone = len(self._core.configuration.voters) < 2
            if is_alone or self.stalled:
                continue
            logger.error(
                "Raft has made no progress for %.1f s: the disk is full or does not respond, or a "
                "large snapshot is being loaded",
                late_s,
            )
            self.stalled = True
            self._proposals.fail_all(
                OutcomeUnknownError(
                    "the leader's disk does not respond; the write may still be committed",
                    retry_after_s=1.0,
                )
            )
            self.changed.notify()

    # ── Input to the core ────────────────────────────────────────────────────────────────────

    def _process_input(self) -> None:
        """Pass everything that has arrived to the core."""
        # Cleared first: whatever arrives later starts another iteration.
        self._wake.clear()
        self._step_inbox()
        if self._unreachable or self._disconnected or self._snapshot_reports:
            self._forward_reports()
        if self._core_calls:
            self._run_core_calls()
        self._reads.request_index(self._core)
        if not self._source.has_pending:
            return
        if self._core.replication is not None:
            self._propose(self._source.take())
        else:
            self._source.fail_all(
                NotLeaderError(
                    "this control node is not the leader; nothing was proposed", retry_after_s=0.1
                )
            )

    def _step_inbox(self) -> None:
        inbox = self._inbox
        self._inbox = []
        for message in inbox:
            self._core.step(message)

    def _forward_reports(self) -> None:
        unreachable = self._unreachable
        self._unreachable = set()
        for member in sorted(unreachable):
            self._core.report_unreachable(member)
        disconnected = self._disconnected
        self._disconnected = set()
        for member in sorted(disconnected):
            self._core.report_disconnected(member)
        reports = self._snapshot_reports
        self._snapshot_reports = []
        for member, ok in reports:
            self._core.report_snapshot(member, ok)

    def _fail_core_calls(self) -> None:
        waiting = [future for _, future in self._core_calls] + list(self._transfers)
        self._core_calls = []
        self._transfers = []
        for future in waiting:
            if not future.done():
                future.set_exception(
                    StoppingError("this control node is stopping", retry_after_s=0.5)
                )

    def _run_core_calls(self) -> None:
        calls = self._core_calls
        self._core_calls = []
        for function, future in calls:
            if future.done():
                continue
            try:
                future.set_result(function(self._core))
            except (RaftNotLeaderError, InvalidRequestError, NotReadyError) as error:
                future.set_exception(error)

    def _propose(self, batches: Sequence[Batch]) -> None:
        for batch in batches:
            try:
                index = self._core.propose([batch.data]).start
            except TransferInProgressError as error:
                batch.fail(NotLeaderError(f"{error}; nothing was proposed", retry_after_s=0.1))
            except ProposalDroppedError as error:
                self._metrics.proposals.labels("dropped").inc()
                batch.fail(QueueFullError(f"{error}; nothing was proposed", retry_after_s=0.5))
            else:
                self._proposals.add(index, self._core.term, batch)
        self._commits.start()

    # ── Output of the core ───────────────────────────────────────────────────────────────────

    async def _process_ready(self, ready: Ready, transport: MessageSink) -> None:
        """Do the work that the core asks for, in the order that Raft needs."""
        if ready.soft_state is not None:
            self._update_soft_state(ready.soft_state)
        transport.send(ready.messages_now)
        if ready.needs_persist:
            await self._persist(ready)
        self._core.persisted(ready)
        transport.send(ready.messages_after_persist)
        if ready.snapshot is not None:
            await self._compactor.install(ready.snapshot)
        if ready.committed:
            await self._apply(ready.committed)
        self._reads.release(ready, self._core.applied_index)
        if ready.transfer is not None:
            transfers = self._transfers
            self._transfers = []
            for transfer in transfers:
                if not transfer.done():
                    transfer.set_result(ready.transfer.succeeded)
        self._publish_configuration()

    def _write(self, ready: Ready) -> None:
        try:
            self.before_write()
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise DiskFullError from None
            raise StorageError(f"cannot write to --data-dir: {error}") from None
        self._store.persist(ready.hard_state, ready.snapshot, ready.entries)

    async def _persist(self, ready: Ready) -> None:
        while True:
            try:
                await self._disk.run(self._write, ready)
            except DiskFullError as error:
                # While this loop waits, it acknowledges nothing and sends no heartbeats. So if this
                # member is the leader, the followers elect another one.
                if not self.disk_full:
                    logger.error("%s: writes wait until there is free space", error)
                    self._proposals.fail_all(
                        OutcomeUnknownError(
                            "the leader's disk is full; the write may still be committed",
                            retry_after_s=5.0,
                        )
                    )
                self.disk_full = True
                await asyncio.sleep(_DISK_FULL_RETRY_S)
            else:
                if self.disk_full:
                    logger.info("the disk has free space again")
                self.disk_full = False
                return

    async def _apply(self, committed: Sequence[Entry]) -> None:
        slice_end = time.perf_counter() + _APPLY_SLICE_S
        has_callers = bool(self._proposals)
        for entry in committed:
            result: object = None
            if entry.kind is EntryKind.NORMAL:
                result = self._machine.apply(
                    entry.index, entry.data, self._proposals.decoded(entry)
                )
                self._compactor.count_applied(len(entry.data))
            is_leader = self._core.replication is not None
            if is_leader and not self._own_term_index and entry.term == self._core.term:
                self._own_term_index = entry.index
            self._proposals.complete(entry, result)
            if (paused_s := time.perf_counter()) > slice_end:
                await asyncio.sleep(0)
                # Take as long as the calls took, or a busy member would fall ever further behind.
                now_s = time.perf_counter()
                slice_end = now_s + min(max(now_s - paused_s, _APPLY_SLICE_S), _APPLY_SLICE_MAX_S)
        led = self.is_ready_leader
        self._core.applied(committed[-1].index)
        if self.is_ready_leader != led:
            self.changed.notify()
        if has_callers and not self._source.has_pending:
            # Answer the callers before doing anything else. But if more requests wait, they come
            # first: the disk and the followers then work on them while the callers are answered.
            await asyncio.sleep(0)

    def _update_soft_state(self, state: SoftState) -> None:
        before = self._soft_state
        self._soft_state = state
        if state.leader != before.leader and state.leader != NO_MEMBER:
            self.leader_changes += 1
            self.leader_change_s = time.monotonic()
            leader = self.leader
            name = leader.name if leader else f"{state.leader:016x}"
            logger.info("term %d: %s is the leader", state.term, name)
        elif state.leader == NO_MEMBER and before.leader != NO_MEMBER:
            logger.warning("term %d: no leader is known", state.term)
        if before.role is Role.LEADER and (
            state.role is not Role.LEADER or state.term != before.term
        ):
            self._own_term_index = 0
            self._proposals.lose_leadership()
        self.changed.notify()

    def _publish_configuration(self) -> None:
        """Notify the listeners of each new configuration entry, and of its commit."""
        configuration, was_final = self._published_configuration
        is_final = self._core.is_configuration_final
        # Not `!=`: a caller also waits for an entry whose configuration equals the one before.
        is_new = self._core.configuration is not configuration
        self._published_configuration = (self._core.configuration, is_final)
        if is_new:
            self.on_configuration(self._core.configuration)
        if is_new or is_final != was_final:
            self.changed.notify()
