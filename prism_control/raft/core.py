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

from prism_control.raft import follower, leader
from prism_control.raft.errors import (
    InvariantError,
    NotLeaderError,
    ProposalDroppedError,
    TransferInProgressError,
)
from prism_control.raft.member import MemberState
from prism_control.raft.types import (
    NO_MEMBER,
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
    from prism_control.raft.log import Log
    from prism_control.raft.membership.change import ConfigurationChange
    from prism_control.raft.replication import Replication
    from prism_control.raft.types import Configuration, MemberId, Message


class Core:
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
        self._state = state = MemberState(config, random, hard_state, snapshot, entries)
        #: The handler of each type of message.
        self._handlers: dict[type, Callable[..., None]] = {
            VoteRequest: follower.handle_vote_request,
            VoteReply: follower.handle_vote_reply,
            AppendRequest: follower.handle_append_request,
            AppendReply: leader.handle_append_reply,
            Heartbeat: follower.handle_heartbeat,
            HeartbeatReply: leader.handle_heartbeat_reply,
            SnapshotRequest: follower.handle_snapshot_request,
            ReadIndexRequest: leader.handle_read_index_request,
            ReadIndexReply: follower.handle_read_index_reply,
            TimeoutNow: follower.handle_timeout_now,
        }
        #: The soft state in the last Ready.
        self._reported_soft_state = SoftState(Role.FOLLOWER, NO_MEMBER, state.term)
        #: The last result of `take_ready`, until `persisted` is called.
        self._unpersisted_ready: Ready | None = None
        #: The result of a transfer, for the next Ready.
        self._transfer_result: TransferResult | None = None
        others = {*state.configuration.ids()} - {config.id, *state.configuration.learners}
        if not others and state.configuration.is_voter(config.id):
            # This is the only voter: no other member can lead, so the election can start
            # immediately.
            state.campaign(Role.PRE_CANDIDATE)

    # ------------------------------------------------------------------ input from the driver

    def tick(self) -> None:
        """Advance the time by one tick."""
        state = self._state
        state.election.elapsed += 1
        if state.transfer is not None:
            self._end_transfer(state.transfer.tick())
        if state.replication is not None:
            leader.tick(state, state.replication)
            return
        state.outbox.drop_reads(state.forwarded_reads.tick())
        if state.election.is_timed_out and state.may_campaign:
            state.campaign(Role.PRE_CANDIDATE)

    def step(self, message: Message) -> None:
        """Process a message from another member.

        Raises:
            InvariantError: The message contradicts a guarantee of Raft.
            CorruptEntryError: A CONFIGURATION entry does not contain a valid configuration.
        """
        state = self._state
        if message.receiver != state.config.id:
            return
        if message.term < state.term:
            follower.reply_to_old_term(state, message)
            return
        if message.term > state.term and not follower.adopt_term(state, message):
            return
        self._handlers[type(message)](state, message)
        if state.transfer is not None:
            self._end_transfer(state.transfer.leader_known(state.leader, state.term))

    def _end_transfer(self, result: TransferResult | None) -> None:
        if result is not None:
            self._transfer_result = result
            self._state.transfer = None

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
        state = self._state
        replication = state.replication
        if replication is None:
            raise NotLeaderError(state.leader)
        if state.transfer is not None:
            raise TransferInProgressError(
                f"leadership is being transferred to member {state.transfer.to:016x}"
            )
        size_bytes = sum(map(len, datas))
        waiting_bytes = replication.uncommitted_bytes
        if waiting_bytes and waiting_bytes + size_bytes > state.limits.uncommitted_bytes_max:
            raise ProposalDroppedError(f"{waiting_bytes} bytes are waiting to be committed")
        return leader.append(state, replication, EntryKind.NORMAL, datas)

    def propose_configuration(self, change: ConfigurationChange) -> int:
        """Start a change of the configuration (§6, thesis 4.3).

        Returns:
            The index of the first entry of the change. The change is decided when `Ready.committed`
            contains an entry with this index and the *current* `term`: this leader or a later one
            completes it. If that entry has another term, the change is lost.
            `is_configuration_final` becomes True when the change is complete.

        Raises:
            NotLeaderError: This member is not the leader.
            InvalidRequestError: The change is not valid for the current configuration.
            NotReadyError: The change is not possible now; retry later. Nothing was proposed.
        """
        return leader.propose_configuration(self._state, change)

    def transfer(self, to: MemberId) -> None:
        """Start to transfer the leadership to another member (thesis 3.10).

        Until the transfer ends, proposals are refused so that the other member can catch up. The
        result arrives as `Ready.transfer` within an election timeout.

        Raises:
            NotLeaderError: This member is not the leader.
            InvalidRequestError: `to` is already the leader, or is not a voter.
            NotReadyError: Another transfer or a configuration change is in progress, or `to` does
                not respond or is too far behind.
        """
        leader.start_transfer(self._state, to)

    def replicate_to_all(self) -> None:
        """Send missing entries and the commit index to all followers, with the next Ready.

        This also happens at each heartbeat. In between, new entries go only to as many followers as
        a commit needs, so that the work of the other followers does not delay the commit.
        """
        if self._state.replication is not None:
            self._state.replication.replicates_to_all = True

    def read_index(self, context: int) -> None:
        """Request an index at which the state machine may serve a read (thesis 6.4).

        The answer arrives in `Ready.reads` or `Ready.reads_dropped`. There is no answer if this
        member is cut off permanently, so the caller needs its own deadline.

        Args:
            context: Identifies the read, or a batch of reads that have all arrived. It must be
                unique in the cluster, also across restarts, because an answer may arrive very late.
        """
        state = self._state
        if state.replication is not None:
            leader.add_read(state, state.replication, state.config.id, context)
        elif state.leader and len(state.forwarded_reads) < state.limits.reads_waiting_max:
            state.forwarded_reads.add(context)
            state.outbox.send_now(
                ReadIndexRequest(state.config.id, state.leader, state.term, context)
            )
        else:
            state.outbox.drop_reads([context])

    def report_unreachable(self, member: MemberId) -> None:
        """Report that messages to `member` were lost. This is a hint and may be wrong."""
        if self._state.replication is not None:
            self._state.replication.report_unreachable(member)

    def report_disconnected(self, member: MemberId) -> None:
        """Report that a connection to `member` has closed, as happens when its process ends.

        This is a hint and may be wrong. If `member` is the leader, a follower asks for pre-votes
        at once or soon instead of after a full election timeout, and it no longer refuses votes to
        protect the leader. Members that still hear from the leader ignore the
        pre-vote, so a broken connection alone does not depose a leader.
        """
        state = self._state
        if state.role is Role.FOLLOWER and member == state.leader and state.may_campaign:
            others = [id_ for id_ in state.configuration.ids() if id_ != member]
            voters = [id_ for id_ in others if state.configuration.is_voter(id_)]
            state.election.shorten_timeout(sum(id_ < state.config.id for id_ in voters))
            # Another member may have noticed the crash earlier.
            request = state.ignored_request
            state.ignored_request = None
            if request is not None and request.term > state.term:
                follower.handle_vote_request(state, request)
            if state.election.is_timed_out and state.role is Role.FOLLOWER:
                state.campaign(Role.PRE_CANDIDATE)

    def report_snapshot(self, member: MemberId, ok: bool) -> None:
        """Report whether the snapshot of a `SnapshotRequest` was sent; call it for each request."""
        if self._state.replication is not None:
            self._state.replication.report_snapshot(member, ok)

    # ------------------------------------------------------------------ output to the driver

    def take_ready(self) -> Ready | None:
        """Return the next work for the driver, or None if there is nothing to do.

        Call `persisted` with the result before the next call.

        Raises:
            InvariantError: `persisted` was not called for the previous result.
        """
        state = self._state
        if self._unpersisted_ready is not None:
            raise InvariantError("the last Ready was not persisted yet")
        if state.replication is not None:
            leader.send(state, state.replication)
        soft_state = self._changed_soft_state()
        hard_state = self._changed_hard_state()
        entries = state.log.slice(state.log.persisted + 1, state.log.last_index)
        if not (
            soft_state
            or hard_state
            or entries
            or state.outbox
            or state.received_snapshot
            or self._transfer_result
            or state.applying < state.commit
        ):
            return None
        saved = state.saved_hard_state
        term_is_durable = saved.term == state.term and saved.vote == state.vote
        messages_now, messages_after_persist = state.outbox.take_messages(term_is_durable)
        committed, _ = state.log.bounded_slice(
            state.applying + 1, state.commit, state.limits.committed_bytes_max
        )
        state.applying += len(committed)
        reads, reads_dropped = state.outbox.take_reads()
        self._unpersisted_ready = Ready(
            soft_state=soft_state,
            messages_now=messages_now,
            hard_state=hard_state,
            snapshot=state.received_snapshot,
            entries=entries,
            messages_after_persist=messages_after_persist,
            committed=committed,
            reads=reads,
            reads_dropped=reads_dropped,
            transfer=self._transfer_result,
        )
        self._transfer_result = None
        state.received_snapshot = None
        return self._unpersisted_ready

    def persisted(self, ready: Ready) -> None:
        """Record that everything in `ready` is durable.

        Raises:
            InvariantError: `ready` is not the last result of `take_ready`.
        """
        state = self._state
        if ready is not self._unpersisted_ready:
            raise InvariantError("persisted() was called with something other than the last Ready")
        self._unpersisted_ready = None
        if ready.hard_state is not None:
            state.saved_hard_state = ready.hard_state
        if ready.entries:
            state.log.persisted_to(ready.entries[-1].index)
            if state.replication is not None:
                state.replication.persisted(state.log.persisted)
                leader.commit_by_quorum(state, state.replication)

    def applied(self, index: int) -> None:
        """Record that the state machine has applied the entries up to `index`.

        Raises:
            InvariantError: `index` is lower than before, or higher than the last entry in a
                `Ready`.
        """
        state = self._state
        if not state.applied <= index <= state.applying:
            raise InvariantError(
                f"applied cannot go from {state.applied} to {index}; "
                f"the last Ready ended at {state.applying}"
            )
        state.applied = index

    # ------------------------------------------------------------------ snapshots and compaction

    def snapshot_meta(self, index: int) -> SnapshotMeta:
        """Return the metadata to store with a snapshot of the state machine at `index` (§7).

        Raises:
            InvariantError: `index` is not applied yet, or is already compacted.
        """
        state = self._state
        term = state.log.term_at(index)
        if term is None or not state.snapshot.index <= index <= state.applied:
            raise InvariantError(
                f"no snapshot at {index}: the last is at {state.snapshot.index}, "
                f"applied is {state.applied}"
            )
        return SnapshotMeta(index, term, state.configurations.at(index))

    def snapshot_saved(self, meta: SnapshotMeta) -> None:
        """Record that a snapshot is durable. A snapshot older than the latest one is ignored."""
        state = self._state
        if meta.index > state.snapshot.index:
            state.snapshot = meta
            state.configurations.compact(meta.index)

    def compact(self, index: int) -> None:
        """Remove the entries up to `index` from memory.

        Keep the entries that slow followers still need; otherwise they need a snapshot.

        Raises:
            InvariantError: An entry is not applied, or not covered by the latest snapshot.
        """
        state = self._state
        if index > min(state.snapshot.index, state.applied):
            raise InvariantError(
                f"cannot compact to {index}: the snapshot is at {state.snapshot.index}"
            )
        state.log.compact(index)

    # ------------------------------------------------------------------ status

    @property
    def config(self) -> CoreConfig:
        """Identity and limits of this member."""
        return self._state.config

    @property
    def term(self) -> int:
        """The current term."""
        return self._state.term

    @property
    def role(self) -> Role:
        """The role in `term`."""
        return self._state.role

    @property
    def leader(self) -> MemberId:
        """The leader of `term`, if known."""
        return self._state.leader

    @property
    def commit(self) -> int:
        """Index of the last entry that is known to be committed."""
        return self._state.commit

    @property
    def log(self) -> Log:
        """The entries after the last compaction."""
        return self._state.log

    @property
    def snapshot(self) -> SnapshotMeta:
        """The latest snapshot on disk."""
        return self._state.snapshot

    @property
    def replication(self) -> Replication | None:
        """The progress of the followers; None if this member is not the leader."""
        return self._state.replication

    @property
    def configuration(self) -> Configuration:
        """The configuration in force: the last one in the log, committed or not (§6)."""
        return self._state.configuration

    @property
    def is_configuration_final(self) -> bool:
        """Whether the configuration in force is committed and not a joint configuration."""
        return self._state.is_configuration_final

    @property
    def applied_index(self) -> int:
        """Index of the last entry that the state machine has applied."""
        return self._state.applied

    def caught_up_learners(self) -> tuple[MemberId, ...]:
        """Return the learners that can be promoted now. Empty if this member is not the leader."""
        return leader.caught_up_learners(self._state)

    def check(self) -> None:
        """Raise InvariantError if the state contradicts itself. Tests call it after each step."""
        self._state.check()

    # ------------------------------------------------------------------ contents of the next Ready

    def _changed_soft_state(self) -> SoftState | None:
        state = self._state
        shown = self._reported_soft_state
        if shown.role is state.role and shown.leader == state.leader and shown.term == state.term:
            return None
        self._reported_soft_state = SoftState(state.role, state.leader, state.term)
        return self._reported_soft_state

    def _changed_hard_state(self) -> HardState | None:
        """Return the hard state if it must be written; a new commit index alone need not be."""
        state = self._state
        saved = state.saved_hard_state
        if saved.term == state.term and saved.vote == state.vote:
            has_other_changes = (
                state.log.persisted < state.log.last_index or state.received_snapshot is not None
            )
            if saved.commit == state.commit or not has_other_changes:
                return None
        return HardState(state.term, state.vote, state.commit)
