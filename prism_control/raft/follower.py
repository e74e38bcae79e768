"""Handling of messages from leaders and candidates (§5.2, §5.3, §7)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from prism_control.raft.errors import InvariantError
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

    from prism_control.raft.member import MemberState
    from prism_control.raft.types import Entry, MemberId, Message, SnapshotMeta, TimeoutNow

#: Messages that only the leader of their term sends.
_FROM_LEADER: Final = (AppendRequest, Heartbeat, SnapshotRequest)


# ------------------------------------------------------------------ terms


def adopt_term(state: MemberState, message: Message) -> bool:
    """Handle a term higher than this member's (§5.1); return whether to process the message."""
    if isinstance(message, VoteRequest):
        # A removed or disconnected member must not depose a leader that other members still
        # hear (thesis 4.2.3 and 9.6), unless the leader itself requested the election.
        if state.has_active_leader() and not message.transfer:
            if message.pre_vote:
                state.ignored_request = message
            return False
        if message.pre_vote:
            return True
    elif isinstance(message, VoteReply):
        if message.pre_vote and message.granted:
            return True
        # This refusal belongs to an earlier campaign; a leader was elected since. If the sender
        # is still a member, its replies to the leader carry the higher term as well.
        if state.has_active_leader():
            return False
    elif isinstance(message, AppendReply | HeartbeatReply) and _has_removed(state, message.sender):
        # A removed member is answering an earlier message. It may have campaigned and raised
        # its term; adopting that term would cause an unnecessary election.
        return False
    leader = message.sender if isinstance(message, _FROM_LEADER) else NO_MEMBER
    state.become_follower(message.term, leader)
    return True


def _has_removed(state: MemberState, member: MemberId) -> bool:
    """Whether this member leads and `member` is no longer part of the configuration."""
    return state.role is Role.LEADER and member not in state.configuration.ids()


def reply_to_old_term(state: MemberState, message: Message) -> None:
    """Answer a message of an old term, so that its sender learns the current term (§5.1).

    Without the answer, a member that raised its term in a failed campaign while it was
    disconnected would ignore the leader of the lower term forever, and pre-vote and leader
    lease would keep it from being elected.
    """
    me = state.config.id
    sender = message.sender
    if isinstance(message, VoteRequest):
        reply: Message = VoteReply(me, sender, state.term, message.pre_vote, granted=False)
    elif isinstance(message, _FROM_LEADER):
        reply = HeartbeatReply(me, sender, state.term)
    else:
        return
    state.outbox.send_after_persist(reply)


# ------------------------------------------------------------------ votes


def handle_vote_request(state: MemberState, message: VoteRequest) -> None:
    """Grant or refuse a vote or pre-vote (§5.2, §5.4.1)."""
    if message.pre_vote:
        may_vote = message.term > state.term
    else:
        may_vote = state.vote == message.sender or (
            state.vote == NO_MEMBER and state.leader == NO_MEMBER
        )
    granted = may_vote and state.log.is_up_to_date(message.last_index, message.last_term)
    if granted and message.pre_vote:
        state.election.wait_for_candidate()
    elif granted:
        state.vote = message.sender
        state.election.elapsed = 0
    term = message.term if granted else state.term
    state.outbox.send_after_persist(
        VoteReply(state.config.id, message.sender, term, message.pre_vote, granted)
    )
    if may_vote and not granted and state.election.is_shortened and state.may_campaign:
        # Both members have lost their connection to the leader, but the sender cannot win with
        # its older log. So this member does not wait for its turn.
        state.campaign(Role.PRE_CANDIDATE)


def handle_vote_reply(state: MemberState, message: VoteReply) -> None:
    """Count a vote, if it belongs to the current campaign."""
    if message.pre_vote:
        if state.role is not Role.PRE_CANDIDATE:
            return
        if message.granted and message.term != state.term + 1:
            return
    elif state.role is not Role.CANDIDATE:
        return
    state.count_vote(message.sender, message.granted)


def handle_timeout_now(state: MemberState, message: TimeoutNow) -> None:
    """Start an election at once, because the leader hands over (thesis 3.10)."""
    if message.sender == state.leader and state.may_campaign:
        state.campaign(Role.CANDIDATE, transfer=True)


# ------------------------------------------------------------------ following


def handle_append_request(state: MemberState, message: AppendRequest) -> None:
    """Append the leader's entries, if they follow the log (§5.3)."""
    state.accept_leader(message.sender)
    log = state.log
    previous_index = message.previous_index
    entries = message.entries
    if previous_index < state.commit:
        # Committed entries are equal on all members, and may already be compacted here.
        entries = entries[state.commit - previous_index :]
        previous_index = state.commit
    elif log.term_at(previous_index) != message.previous_term:
        _reject_append(state, message)
        return
    known = log.first_conflict(entries)
    if known < len(entries):
        _append_received(state, entries[known:])
    last_new = previous_index + len(entries)
    state.commit_to(min(message.commit, last_new))
    state.outbox.send_after_persist(
        AppendReply(state.config.id, message.sender, state.term, rejected=False, index=last_new)
    )


def _append_received(state: MemberState, entries: Sequence[Entry]) -> None:
    """Append entries from the leader, after truncating the log at the first conflict (§5.3)."""
    first = entries[0].index
    if first <= state.commit:
        raise InvariantError(f"entry {first} is committed, but the leader sent a different one")
    if first <= state.log.last_index:
        state.log.truncate(first)
        state.configurations.truncate(first)
    state.log.append(entries)
    state.configurations.append(entries)


def _reject_append(state: MemberState, message: AppendRequest) -> None:
    """Reject entries that do not follow the log; include a hint where it may match (§5.3)."""
    hint_index = state.log.last_index_of_term(message.previous_index, message.previous_term)
    hint_index = max(hint_index, state.commit)
    hint_term = state.log.term_at(hint_index)
    if hint_term is None:
        raise InvariantError(f"the term of entry {hint_index} is unknown")
    state.outbox.send_after_persist(
        AppendReply(
            state.config.id,
            message.sender,
            state.term,
            rejected=True,
            index=message.previous_index,
            hint_index=hint_index,
            hint_term=hint_term,
        )
    )


def handle_heartbeat(state: MemberState, message: Heartbeat) -> None:
    """Take the commit index of the leader, and answer."""
    state.accept_leader(message.sender)
    state.ignored_request = None
    state.commit_to(message.commit)
    state.outbox.send_after_persist(
        HeartbeatReply(
            state.config.id,
            message.sender,
            state.term,
            message.read_context,
            state.config.command_version,
        )
    )


def handle_snapshot_request(state: MemberState, message: SnapshotRequest) -> None:
    """Install a snapshot, unless the log has its entries already (§7)."""
    state.accept_leader(message.sender)
    meta = message.meta
    if meta.index > state.commit:
        if state.log.term_at(meta.index) == meta.term:
            state.commit_to(meta.index)
        else:
            _install_snapshot(state, meta)
    state.outbox.send_after_persist(
        AppendReply(state.config.id, message.sender, state.term, rejected=False, index=state.commit)
    )


def _install_snapshot(state: MemberState, meta: SnapshotMeta) -> None:
    """Replace the log and the state machine by a snapshot (§7)."""
    state.log.reset(meta.index, meta.term)
    state.configurations = ConfigurationHistory(meta)
    state.snapshot = meta
    state.received_snapshot = meta
    state.commit = meta.index
    state.applying = meta.index


def handle_read_index_reply(state: MemberState, message: ReadIndexReply) -> None:
    """Release a read that the leader has confirmed."""
    if state.forwarded_reads.complete(message.context):
        state.outbox.read(ReadState(message.context, message.index))
