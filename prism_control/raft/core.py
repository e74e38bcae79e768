"""The Raft state machine of one member: messages and ticks in, `Ready` out.

`Core` is pure and deterministic. It has no clock and does no I/O, and its only randomness is the
source passed to it, so the simulator can replay any run from a seed. Time is measured in ticks.

The driver is the only caller. It repeats these steps:

1. Pass in everything that has arrived: `step`, `propose`, `read_index`, `tick`, `report_...`.
2. Call `ready = core.take_ready()`. None means that there is nothing to do.
3. Send `ready.messages_now`. Then write `hard_state`, `snapshot` and `entries` in *one* atomic,
   synchronous transaction; skip it unless `needs_persist`. If the write fails, the member must
   stop. Do not call the core during the write; queue what arrives.
4. Call `core.persisted(ready)`, even if there was nothing to write.
5. Send `ready.messages_after_persist`.
6. Load `ready.snapshot` into the state machine and apply `ready.committed` in order. Then call
   `core.applied(index)` with the index of the last entry, or of the snapshot.
7. Serve each read in `ready.reads` once its index is applied. Fail or retry the reads in
   `ready.reads_dropped`. Report `ready.transfer` to the caller that requested the transfer.

Ticks: deliver at most one tick per iteration to a follower, and to any member after a pause of the
process, even if more ticks were missed. Otherwise the member could start an election although
messages from the leader are waiting in its queue. A leader whose own iteration was slow must get
all missed ticks; otherwise it would remain leader for too long after it was cut off from the
others. Any message may be lost, repeated, reordered or delayed.

Snapshots: the driver writes the state machine at an applied index, together with
`core.snapshot_meta(index)`. When the snapshot is durable, the driver calls
`core.snapshot_saved(meta)` and `core.compact(index)`, where it keeps some older entries for slow
followers, and deletes the same entries from disk. A `SnapshotRequest` among the messages is handled
by the snapshot transport, which must then call `core.report_snapshot`.

Membership: `propose_configuration` starts a change on the leader, and the core completes it. The
leader promotes learners that have caught up. `core.configuration` is the configuration in force;
the driver must connect to new members as soon as it changes. A new member starts with an empty disk
and without a configuration, and waits for messages from the leader. `transfer` hands leadership to
another member. `raft.membership.recovery` is for the permanent loss of a majority.

If a method raises `InvariantError` or `CorruptEntryError`, the member must stop.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from prism_control.raft.errors import (
    InvariantError,
    NotLeaderError,
    ProposalDroppedError,
    TransferInProgressError,
)
from prism_control.raft.leader import LeaderState
from prism_control.raft.types import (
    AppendReply,
    AppendRequest,
    Entry,
    EntryKind,
    HardState,
    Heartbeat,
    HeartbeatReply,
    ReadIndexReply,
    ReadIndexRequest,
    Ready,
    Role,
    SnapshotMeta,
    SnapshotRequest,
    SoftState,
    TimeoutNow,
    TransferResult,
    VoteReply,
    VoteRequest,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from prism_control.raft.config import CoreConfig, RandomSource
    from prism_control.raft.types import MemberId, Message


class Core(LeaderState):
    """The Raft state machine of one member.

    The driver passes in messages, ticks and proposals, and carries out the `Ready` objects that
    `take_ready` returns. The module docstring describes the exact order.
    """

    def __init__(
        self,
        config: CoreConfig,
        random: RandomSource,
        hard_state: HardState,
        snapshot: SnapshotMeta,
        entries: Sequence[Entry],
    ) -> None:
        """Create the core from the state on disk; see `MemberState` for the arguments."""
        super().__init__(config, random, hard_state, snapshot, entries)
        self._handlers: dict[type, Callable[..., None]] = {
            VoteRequest: self._handle_vote_request,
            VoteReply: self._handle_vote_reply,
            AppendRequest: self._handle_append_request,
            AppendReply: self._handle_append_reply,
            Heartbeat: self._handle_heartbeat,
            HeartbeatReply: self._handle_heartbeat_reply,
            SnapshotRequest: self._handle_snapshot_request,
            ReadIndexRequest: self._handle_read_index_request,
            ReadIndexReply: self._handle_read_index_reply,
            TimeoutNow: self._handle_timeout_now,
        }
        self._transfer_result: TransferResult | None = None
        others = {*self.configuration.ids()} - {config.id, *self.configuration.learners}
        if not others and self.configuration.is_voter(config.id):
            # This is the only voter: no other member can lead, so the election can start
            # immediately.
            self._campaign(Role.PRE_CANDIDATE)

    # ------------------------------------------------------------------ input from the driver

    def tick(self) -> None:
        """Advance the time by one tick."""
        self._election.elapsed += 1
        if self._transfer is not None:
            self._end_transfer(self._transfer.tick())
        if self.replication is not None:
            self._tick_leader(self.replication)
            return
        self._outbox.drop_reads(self._forwarded_reads.tick())
        if self._election.is_timed_out and self._may_campaign:
            self._campaign(Role.PRE_CANDIDATE)

    def step(self, message: Message) -> None:
        """Process a message from another member.

        Raises:
            InvariantError: The message contradicts a guarantee of Raft.
            CorruptEntryError: A CONFIGURATION entry does not contain a valid configuration.
        """
        if message.receiver != self.config.id:
            return
        if message.term < self.term:
            self._reply_to_old_term(message)
            return
        if message.term > self.term and not self._adopt_term(message):
            return
        self._handlers[type(message)](message)
        if self._transfer is not None:
            self._end_transfer(self._transfer.leader_known(self.leader, self.term))

    def _end_transfer(self, result: TransferResult | None) -> None:
        if result is not None:
            self._transfer_result = result
            self._transfer = None

    def propose(self, datas: Sequence[bytes]) -> range:
        """Append commands to the leader's log.

        Returns:
            The indexes of the commands. A command is committed if `Ready.committed` contains an
            entry with its index and the *current* `term`. If that entry has another term, the
            command is lost.

        Raises:
            NotLeaderError: This member is not the leader.
            ProposalDroppedError: Too many bytes are uncommitted.
            TransferInProgressError: This leader is transferring its leadership.
        """
        replication = self.replication
        if replication is None:
            raise NotLeaderError(self.leader)
        if self._transfer is not None:
            raise TransferInProgressError(
                f"leadership is being transferred to member {self._transfer.to:016x}"
            )
        size_bytes = sum(map(len, datas))
        waiting_bytes = replication.uncommitted_bytes
        if waiting_bytes and waiting_bytes + size_bytes > self._limits.uncommitted_bytes_max:
            raise ProposalDroppedError(f"{waiting_bytes} bytes are waiting to be committed")
        return self._append(replication, EntryKind.NORMAL, datas)

    def read_index(self, context: int) -> None:
        """Request an index at which the state machine may serve a read (thesis 6.4).

        The answer arrives in `Ready.reads` or `Ready.reads_dropped`. There is no answer if this
        member is cut off permanently, so the caller needs its own deadline.

        Args:
            context: Identifies the read, or a batch of reads that have all arrived. It must be
                unique in the cluster, also across restarts, because an answer may arrive very late.
        """
        if self.replication is not None:
            self._add_read(self.replication, self.config.id, context)
        elif self.leader and len(self._forwarded_reads) < self._limits.reads_waiting_max:
            self._forwarded_reads.add(context)
            self._outbox.send_now(ReadIndexRequest(self.config.id, self.leader, self.term, context))
        else:
            self._outbox.drop_reads([context])

    def report_unreachable(self, member: MemberId) -> None:
        """Report that messages to `member` were lost. This is a hint and may be wrong."""
        if self.replication is not None:
            self.replication.report_unreachable(member)

    def report_disconnected(self, member: MemberId) -> None:
        """Report that a connection to `member` has closed, as happens when its process ends.

        This is a hint and may be wrong. If `member` is the leader, a follower asks for pre-votes
        at once or soon instead of after a full election timeout, and it no longer refuses votes to
        protect the leader (docs/adr/0015). Members that still hear from the leader ignore the
        pre-vote, so a broken connection alone does not depose a leader.
        """
        if self.role is Role.FOLLOWER and member == self.leader and self._may_campaign:
            others = [id_ for id_ in self.configuration.ids() if id_ != member]
            voters = [id_ for id_ in others if self.configuration.is_voter(id_)]
            self._election.shorten_timeout(sum(id_ < self.config.id for id_ in voters))
            # Another member may have noticed the crash earlier.
            request, self._ignored_request = self._ignored_request, None
            if request is not None and request.term > self.term:
                self._handle_vote_request(request)
            if self._election.is_timed_out and self.role is Role.FOLLOWER:
                self._campaign(Role.PRE_CANDIDATE)

    def report_snapshot(self, member: MemberId, ok: bool) -> None:
        """Report whether the snapshot of a `SnapshotRequest` was sent; call it for each request."""
        if self.replication is not None:
            self.replication.report_snapshot(member, ok)

    # ------------------------------------------------------------------ output to the driver

    def take_ready(self) -> Ready | None:
        """Return the next work for the driver, or None if there is nothing to do.

        Call `persisted` with the result before the next call.

        Raises:
            InvariantError: `persisted` was not called for the previous result.
        """
        if self._unpersisted_ready is not None:
            raise InvariantError("the last Ready was not persisted yet")
        if self.replication is not None:
            self._send_as_leader(self.replication)
        soft_state = self._changed_soft_state()
        hard_state = self._changed_hard_state()
        entries = self.log.slice(self.log.persisted + 1, self.log.last_index)
        if not (
            soft_state
            or hard_state
            or entries
            or self._outbox
            or self._received_snapshot
            or self._transfer_result
            or self._applying < self.commit
        ):
            return None
        saved = self._saved_hard_state
        term_is_durable = saved.term == self.term and saved.vote == self.vote
        messages_now, messages_after_persist = self._outbox.take_messages(term_is_durable)
        committed, _ = self.log.bounded_slice(
            self._applying + 1, self.commit, self._limits.committed_bytes_max
        )
        self._applying += len(committed)
        reads, reads_dropped = self._outbox.take_reads()
        self._unpersisted_ready = Ready(
            soft_state=soft_state,
            messages_now=messages_now,
            hard_state=hard_state,
            snapshot=self._received_snapshot,
            entries=entries,
            messages_after_persist=messages_after_persist,
            committed=committed,
            reads=reads,
            reads_dropped=reads_dropped,
            transfer=self._transfer_result,
        )
        self._transfer_result = None
        self._received_snapshot = None
        return self._unpersisted_ready

    def persisted(self, ready: Ready) -> None:
        """Record that everything in `ready` is durable.

        Raises:
            InvariantError: `ready` is not the last result of `take_ready`.
        """
        if ready is not self._unpersisted_ready:
            raise InvariantError("persisted() was called with something other than the last Ready")
        self._unpersisted_ready = None
        if ready.hard_state is not None:
            self._saved_hard_state = ready.hard_state
        if ready.entries:
            self.log.persisted_to(ready.entries[-1].index)
            if self.replication is not None:
                self.replication.persisted(self.log.persisted)
                self._commit_by_quorum(self.replication)

    def applied(self, index: int) -> None:
        """Record that the state machine has applied the entries up to `index`.

        Raises:
            InvariantError: `index` is lower than before, or higher than the last entry in a
                `Ready`.
        """
        if not self._applied <= index <= self._applying:
            raise InvariantError(
                f"applied cannot go from {self._applied} to {index}; "
                f"the last Ready ended at {self._applying}"
            )
        self._applied = index

    # ------------------------------------------------------------------ snapshots and compaction

    def snapshot_meta(self, index: int) -> SnapshotMeta:
        """Return the metadata to store with a snapshot of the state machine at `index` (§7).

        Raises:
            InvariantError: `index` is not applied yet, or is already compacted.
        """
        term = self.log.term_at(index)
        if term is None or not self.snapshot.index <= index <= self._applied:
            raise InvariantError(
                f"no snapshot at {index}: the last is at {self.snapshot.index}, "
                f"applied is {self._applied}"
            )
        return SnapshotMeta(index, term, self._configurations.at(index))

    def snapshot_saved(self, meta: SnapshotMeta) -> None:
        """Record that a snapshot is durable. A snapshot older than the latest one is ignored."""
        if meta.index > self.snapshot.index:
            self.snapshot = meta
            self._configurations.compact(meta.index)

    def compact(self, index: int) -> None:
        """Remove the entries up to `index` from memory.

        Keep the entries that slow followers still need; otherwise they need a snapshot.

        Raises:
            InvariantError: An entry is not applied, or not covered by the latest snapshot.
        """
        if index > min(self.snapshot.index, self._applied):
            raise InvariantError(
                f"cannot compact to {index}: the snapshot is at {self.snapshot.index}"
            )
        self.log.compact(index)

    # ------------------------------------------------------------------ status

    @property
    def applied_index(self) -> int:
        """Index of the last entry that the state machine has applied."""
        return self._applied

    # ------------------------------------------------------------------ contents of the next Ready

    def _changed_soft_state(self) -> SoftState | None:
        shown = self._reported_soft_state
        if shown.role is self.role and shown.leader == self.leader and shown.term == self.term:
            return None
        self._reported_soft_state = SoftState(self.role, self.leader, self.term)
        return self._reported_soft_state

    def _changed_hard_state(self) -> HardState | None:
        """Return the hard state if it must be written; a new commit index alone need not be."""
        saved = self._saved_hard_state
        if saved.term == self.term and saved.vote == self.vote:
            has_other_changes = (
                self.log.persisted < self.log.last_index or self._received_snapshot is not None
            )
            if saved.commit == self.commit or not has_other_changes:
                return None
        return HardState(self.term, self.vote, self.commit)
