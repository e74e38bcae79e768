"""Behaviour of a leader (§5.3, §5.4, §6, §8, thesis 3.10).

Rules for configuration changes: only one change at a time. The leader must first have committed an
entry of its own term. A change of the voters always uses a joint configuration, which the leader
leaves as soon as it is committed. Learners that have caught up become voters automatically. A
leader that is not part of the committed configuration hands over its leadership.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from prism_control.raft import entry_codec
from prism_control.raft.errors import (
    InvalidRequestError,
    NotLeaderError,
    NotReadyError,
)
from prism_control.raft.leadership_transfer import Transfer
from prism_control.raft.membership import change as confchange
from prism_control.raft.membership import quorum
from prism_control.raft.membership.change import ConfigurationChange
from prism_control.raft.types import (
    NO_MEMBER,
    Entry,
    EntryKind,
    ReadIndexReply,
    ReadState,
    TimeoutNow,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from prism_control.raft.member import MemberState
    from prism_control.raft.replication import Replication
    from prism_control.raft.types import (
        AppendReply,
        Configuration,
        HeartbeatReply,
        MemberId,
        ReadIndexRequest,
    )


# ------------------------------------------------------------------ leading


def tick(state: MemberState, replication: Replication) -> None:
    """Step down if no quorum answers; otherwise send heartbeats and promote learners."""
    if state.election.is_past_min_timeout:
        state.election.elapsed = 0
        if not replication.take_quorum_active():
            state.become_follower(state.term, NO_MEMBER)
            return
    replication.tick(state.config.heartbeat_ticks, state.commit)
    if state.config.promotes_learners:
        _promote_learners(state, replication)


def handle_append_reply(state: MemberState, message: AppendReply) -> None:
    """Record the progress of a follower, and commit what a quorum has now."""
    replication = state.replication
    if replication is not None and replication.append_replied(message):
        commit_by_quorum(state, replication)


def handle_heartbeat_reply(state: MemberState, message: HeartbeatReply) -> None:
    """Record that a follower is alive."""
    if state.replication is not None:
        state.replication.heartbeat_replied(message)


def commit_by_quorum(state: MemberState, replication: Replication) -> None:
    """Commit the entries that a quorum has on disk, if they are of the current term (§5.4.2).

    An entry of an earlier term is not committed by counting its copies, because a later leader
    may still replace it (figure 8). It is committed together with an entry of the current term.
    """
    index = replication.quorum_index()
    if index > state.commit and state.log.term_at(index) == state.term:
        state.commit_to(index)
        replication.committed(index)


def send(state: MemberState, replication: Replication) -> None:
    """Put everything that is due into the outbox. Called before each Ready."""
    if _has_committed_in_own_term(state):
        # Before that, the leader may not know yet which entries of earlier terms are committed.
        replication.start_read_round(state.commit)
        _release_reads(state, replication)
        _leave_joint_configuration(state, replication)
    if _is_removed(state) or state.transfer is not None:
        # This leader will step down soon, so the others need all its entries immediately.
        replication.replicates_to_all = True
    replication.send_all(state.commit, state.snapshot)
    if state.transfer is not None and state.transfer.take_timeout_now(
        replication, state.log.last_index
    ):
        state.outbox.send_now(TimeoutNow(state.config.id, state.transfer.to, state.term))
    if _is_removed(state):
        _step_down(state, replication)


def _has_committed_in_own_term(state: MemberState) -> bool:
    return state.log.term_at(state.commit) == state.term


def append(
    state: MemberState, replication: Replication, kind: EntryKind, datas: Sequence[bytes]
) -> range:
    """Append entries in the leader's term; return their indexes."""
    first = state.log.last_index + 1
    term = state.term
    entries = [Entry(index, term, kind, data) for index, data in enumerate(datas, first)]
    state.log.append(entries)
    replication.uncommitted_bytes += sum(map(len, datas))
    return range(first, first + len(datas))


# ------------------------------------------------------------------ the configuration


def propose_configuration(state: MemberState, change: ConfigurationChange) -> int:
    """Append the first entry of a change; see `Core.propose_configuration`."""
    replication = state.replication
    if replication is None:
        raise NotLeaderError(state.leader)
    if state.transfer is not None:
        raise NotReadyError("a leadership transfer is in progress")
    # This is the published fix for a bug in single-server changes by two successive leaders. It
    # also guarantees that this leader knows whether a change of an earlier term was committed.
    if not _has_committed_in_own_term(state):
        raise NotReadyError("the new leader has not committed an entry of its term yet")
    if not state.is_configuration_final:
        raise NotReadyError("another membership change is in progress")
    configuration = confchange.begin(state.configuration, change)
    for member in change.promote:
        if not _is_caught_up(state, replication, member):
            raise NotReadyError(f"learner {member:016x} has not caught up with the log yet")
    if not _is_quorum_alive(state, replication, configuration):
        raise NotReadyError("a majority of the voters in the new configuration does not respond")
    return _append_configuration(state, replication, configuration)


def caught_up_learners(state: MemberState) -> tuple[MemberId, ...]:
    """Return the learners that can be promoted now. Empty if this member is not the leader."""
    replication = state.replication
    if replication is None:
        return ()
    learners = state.configuration.learners
    return tuple(member for member in learners if _is_caught_up(state, replication, member))


def _is_caught_up(state: MemberState, replication: Replication, member: MemberId) -> bool:
    progress = replication.progress[member]
    lag_entries = state.log.last_index - progress.match
    return (
        progress.ticks_since_contact <= state.config.election_ticks
        and progress.match > 0
        and lag_entries <= state.limits.promotion_lag_entries_max
    )


def _is_quorum_alive(
    state: MemberState, replication: Replication, configuration: Configuration
) -> bool:
    """Whether enough members respond to commit a change to `configuration` (thesis 4.2.2)."""
    known = replication.progress
    alive = {
        member: member == state.config.id
        or (member in known and known[member].ticks_since_contact <= state.config.election_ticks)
        for member in configuration.ids()
    }
    return quorum.vote_result(configuration, alive) is quorum.VoteResult.WON


def _append_configuration(
    state: MemberState, replication: Replication, configuration: Configuration
) -> int:
    """Append a configuration, which is in force immediately; return its index."""
    data = entry_codec.encode_configuration(configuration)
    index = append(state, replication, EntryKind.CONFIGURATION, [data]).start
    state.configurations.append(state.log.slice(index, index))
    replication.configure(configuration)
    return index


def _promote_learners(state: MemberState, replication: Replication) -> None:
    """Promote the learners that have caught up, unless a change or transfer is in progress."""
    learners = caught_up_learners(state)
    if not learners or state.transfer is not None:
        return
    if not (_has_committed_in_own_term(state) and state.is_configuration_final):
        return
    change = ConfigurationChange(promote=learners)
    configuration = confchange.begin(state.configuration, change)
    if _is_quorum_alive(state, replication, configuration):
        _append_configuration(state, replication, configuration)


def _leave_joint_configuration(state: MemberState, replication: Replication) -> None:
    """Leave a joint configuration once it is committed (§6); any leader must do this."""
    is_committed = state.configurations.current_index <= state.commit
    if state.configuration.is_joint and is_committed and state.transfer is None:
        _append_configuration(state, replication, confchange.leave(state.configuration))


def _is_removed(state: MemberState) -> bool:
    """Whether a committed configuration no longer contains this leader (§6, thesis 4.2.2)."""
    is_committed = state.configurations.current_index <= state.commit
    return is_committed and not state.configuration.is_voter(state.config.id)


def _step_down(state: MemberState, replication: Replication) -> None:
    """Step down after the removal, and let the most up-to-date voter start an election now."""
    successor = replication.most_advanced_voter()
    state.outbox.send_now(TimeoutNow(state.config.id, successor, state.term))
    state.become_follower(state.term, NO_MEMBER)


# ------------------------------------------------------------------ transfer


def start_transfer(state: MemberState, to: MemberId) -> None:
    """Start a transfer of the leadership; see `Core.transfer`."""
    replication = state.replication
    if replication is None:
        raise NotLeaderError(state.leader)
    if to == state.config.id:
        raise InvalidRequestError("this member is already the leader")
    if to not in state.configuration.voters:
        raise InvalidRequestError(f"member {to:016x} is not a voter")
    if state.transfer is not None:
        raise NotReadyError("another leadership transfer is in progress")
    if not state.is_configuration_final:
        raise NotReadyError("a membership change is in progress")
    if not _is_caught_up(state, replication, to):
        raise NotReadyError(f"member {to:016x} does not respond, or its log is too far behind")
    state.transfer = Transfer(to, state.term, state.config.election_ticks)


# ------------------------------------------------------------------ reads


def add_read(
    state: MemberState, replication: Replication, requester: MemberId, context: int
) -> None:
    """Let a read wait until a quorum confirms this leader (§8)."""
    if replication.reads.length < state.limits.reads_waiting_max:
        replication.reads.add(requester, context)
        if requester != state.config.id:
            # The follower can serve the read only when it has the committed entries.
            replication.replicates_to_all = True
    elif requester == state.config.id:
        state.outbox.drop_reads([context])


def _release_reads(state: MemberState, replication: Replication) -> None:
    if not replication.reads.length:
        return
    for read, index in replication.reads.confirm(replication.quorum_read_round()):
        if read.requester == state.config.id:
            state.outbox.read(ReadState(read.context, index))
        else:
            state.outbox.send_now(
                ReadIndexReply(state.config.id, read.requester, state.term, read.context, index)
            )


def handle_read_index_request(state: MemberState, message: ReadIndexRequest) -> None:
    """Accept a read that a follower has forwarded."""
    if state.replication is not None:
        add_read(state, state.replication, message.sender, message.context)
