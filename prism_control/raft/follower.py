"""Handling of messages from leaders and candidates (§5.2, §5.3, §7).

`leader.LeaderState` adds the behaviour of a leader, and `core.Core` the interface for the driver.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from prism_control.raft.errors import InvariantError
from prism_control.raft.member import MemberState
from prism_control.raft.membership.configuration import ConfigurationHistory
from prism_control.raft.types import (
    NO_MEMBER,
    AppendReply,
    AppendRequest,
    Heartbeat,
    HeartbeatReply,
    ReadIndexReply,
    ReadState,
    Role,
    SnapshotRequest,
    VoteReply,
    VoteRequest,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from prism_control.raft.types import Entry, MemberId, Message, SnapshotMeta, TimeoutNow

#: Messages that only the leader of their term sends.
_FROM_LEADER = (AppendRequest, Heartbeat, SnapshotRequest)


class FollowerState(MemberState):
    """Answers vote requests, and replicates the leader's log."""

    # ------------------------------------------------------------------ terms

    def _adopt_term(self, message: Message) -> bool:
        """Handle a term higher than this member's (§5.1); return whether to process the message."""
        if isinstance(message, VoteRequest):
            # A removed or disconnected member must not depose a leader that other members still
            # hear (thesis 4.2.3 and 9.6), unless the leader itself requested the election.
            if self._has_active_leader() and not message.transfer:
                if message.pre_vote:
                    self._ignored_request = message
                return False
            if message.pre_vote:
                return True
        elif isinstance(message, VoteReply):
            if message.pre_vote and message.granted:
                return True
            # This refusal belongs to an earlier campaign; a leader was elected since. If the sender
            # is still a member, its replies to the leader carry the higher term as well.
            if self._has_active_leader():
                return False
        elif isinstance(message, AppendReply | HeartbeatReply) and self._has_removed(
            message.sender
        ):
            # A removed member is answering an earlier message. It may have campaigned and raised
            # its term; adopting that term would cause an unnecessary election.
            return False
        leader = message.sender if isinstance(message, _FROM_LEADER) else NO_MEMBER
        self._become_follower(message.term, leader)
        return True

    def _has_removed(self, member: MemberId) -> bool:
        """Whether this member leads and `member` is no longer part of the configuration."""
        return self.role is Role.LEADER and member not in self.configuration.ids()

    def _reply_to_old_term(self, message: Message) -> None:
        """Answer a message of an old term, so that its sender learns the current term (§5.1).

        Without the answer, a member that raised its term in a failed campaign while it was
        disconnected would ignore the leader of the lower term forever, and pre-vote and leader
        lease would keep it from being elected.
        """
        me, sender = self.config.id, message.sender
        if isinstance(message, VoteRequest):
            reply: Message = VoteReply(me, sender, self.term, message.pre_vote, granted=False)
        elif isinstance(message, _FROM_LEADER):
            reply = HeartbeatReply(me, sender, self.term)
        else:
            return
        self._outbox.send_after_persist(reply)

    # ------------------------------------------------------------------ votes

    def _handle_vote_request(self, message: VoteRequest) -> None:
        if message.pre_vote:
            may_vote = message.term > self.term
        else:
            may_vote = self.vote == message.sender or (
                self.vote == NO_MEMBER and self.leader == NO_MEMBER
            )
        granted = may_vote and self.log.is_up_to_date(message.last_index, message.last_term)
        if granted and message.pre_vote:
            self._election.wait_for_candidate()
        elif granted:
            self.vote = message.sender
            self._election.elapsed = 0
        term = message.term if granted else self.term
        self._outbox.send_after_persist(
            VoteReply(self.config.id, message.sender, term, message.pre_vote, granted)
        )
        if may_vote and not granted and self._election.is_shortened and self._may_campaign:
            # Both members have lost their connection to the leader, but the sender cannot win with
            # its older log. So this member does not wait for its turn.
            self._campaign(Role.PRE_CANDIDATE)

    def _handle_vote_reply(self, message: VoteReply) -> None:
        if message.pre_vote:
            if self.role is not Role.PRE_CANDIDATE:
                return
            if message.granted and message.term != self.term + 1:
                return
        elif self.role is not Role.CANDIDATE:
            return
        self._count_vote(message.sender, message.granted)

    def _handle_timeout_now(self, message: TimeoutNow) -> None:
        if message.sender == self.leader and self._may_campaign:
            self._campaign(Role.CANDIDATE, transfer=True)

    # ------------------------------------------------------------------ following

    def _handle_append_request(self, message: AppendRequest) -> None:
        self._accept_leader(message.sender)
        log = self.log
        previous_index, entries = message.previous_index, message.entries
        if previous_index < self.commit:
            # Committed entries are equal on all members, and may already be compacted here.
            entries = entries[self.commit - previous_index :]
            previous_index = self.commit
        elif log.term_at(previous_index) != message.previous_term:
            self._reject_append(message)
            return
        known = log.first_conflict(entries)
        if known < len(entries):
            self._append_received(entries[known:])
        last_new = previous_index + len(entries)
        self._commit_to(min(message.commit, last_new))
        self._outbox.send_after_persist(
            AppendReply(self.config.id, message.sender, self.term, rejected=False, index=last_new)
        )

    def _append_received(self, entries: Sequence[Entry]) -> None:
        """Append entries from the leader, after truncating the log at the first conflict (§5.3)."""
        first = entries[0].index
        if first <= self.commit:
            raise InvariantError(f"entry {first} is committed, but the leader sent a different one")
        if first <= self.log.last_index:
            self.log.truncate(first)
            self._configurations.truncate(first)
        self.log.append(entries)
        self._configurations.append(entries)

    def _reject_append(self, message: AppendRequest) -> None:
        """Reject entries that do not follow the log; include a hint where it may match (§5.3)."""
        hint_index = self.log.last_index_of_term(message.previous_index, message.previous_term)
        hint_index = max(hint_index, self.commit)
        hint_term = self.log.term_at(hint_index)
        if hint_term is None:
            raise InvariantError(f"the term of entry {hint_index} is unknown")
        self._outbox.send_after_persist(
            AppendReply(
                self.config.id,
                message.sender,
                self.term,
                rejected=True,
                index=message.previous_index,
                hint_index=hint_index,
                hint_term=hint_term,
            )
        )

    def _handle_heartbeat(self, message: Heartbeat) -> None:
        self._accept_leader(message.sender)
        self._ignored_request = None
        self._commit_to(message.commit)
        self._outbox.send_after_persist(
            HeartbeatReply(
                self.config.id,
                message.sender,
                self.term,
                message.read_context,
                self.config.command_version,
            )
        )

    def _handle_snapshot_request(self, message: SnapshotRequest) -> None:
        self._accept_leader(message.sender)
        meta = message.meta
        if meta.index > self.commit:
            if self.log.term_at(meta.index) == meta.term:
                self._commit_to(meta.index)
            else:
                self._install_snapshot(meta)
        self._outbox.send_after_persist(
            AppendReply(
                self.config.id, message.sender, self.term, rejected=False, index=self.commit
            )
        )

    def _install_snapshot(self, meta: SnapshotMeta) -> None:
        """Replace the log and the state machine by a snapshot (§7)."""
        self.log.reset(meta.index, meta.term)
        self._configurations = ConfigurationHistory(meta)
        self.snapshot = meta
        self._received_snapshot = meta
        self.commit = meta.index
        self._applying = meta.index

    def _handle_read_index_reply(self, message: ReadIndexReply) -> None:
        if self._forwarded_reads.complete(message.context):
            self._outbox.read(ReadState(message.context, message.index))
