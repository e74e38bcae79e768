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
from prism_control.raft.follower import FollowerState
from prism_control.raft.membership import change as confchange
from prism_control.raft.membership import quorum
from prism_control.raft.membership.change import ConfigurationChange
from prism_control.raft.transfer import Transfer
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

    from prism_control.raft.replication import Replication
    from prism_control.raft.types import (
        AppendReply,
        Configuration,
        HeartbeatReply,
        MemberId,
        ReadIndexRequest,
    )


class LeaderState(FollowerState):
    """Replicates and commits entries, confirms reads, and changes configuration and leader."""

    # ------------------------------------------------------------------ leading

    def _tick_leader(self, replication: Replication) -> None:
        if self._election.is_past_min_timeout:
            self._election.elapsed = 0
            if not replication.take_quorum_active():
                self._become_follower(self.term, NO_MEMBER)
                return
        replication.tick(self.config.heartbeat_ticks, self.commit)
        if self.config.promotes_learners:
            self._promote_learners(replication)

    def _handle_append_reply(self, message: AppendReply) -> None:
        replication = self.replication
        if replication is not None and replication.append_replied(message):
            self._commit_by_quorum(replication)

    def _handle_heartbeat_reply(self, message: HeartbeatReply) -> None:
        if self.replication is not None:
            self.replication.heartbeat_replied(message)

    def _commit_by_quorum(self, replication: Replication) -> None:
        """Commit the entries that a quorum has on disk, if they are of the current term (§5.4.2).

        An entry of an earlier term is not committed by counting its copies, because a later leader
        may still replace it (figure 8). It is committed together with an entry of the current term.
        """
        index = replication.quorum_index()
        if index > self.commit and self.log.term_at(index) == self.term:
            self._commit_to(index)
            replication.committed(index)

    def _send_as_leader(self, replication: Replication) -> None:
        if self._has_committed_in_own_term:
            # Before that, the leader may not know yet which entries of earlier terms are committed.
            replication.start_read_round(self.commit)
            self._release_reads(replication)
            self._leave_joint_configuration(replication)
        if self._is_removed or self._transfer is not None:
            # This leader will step down soon, so the others need all its entries immediately.
            replication.replicates_to_all = True
        replication.send_all(self.commit, self.snapshot)
        if self._transfer is not None and self._transfer.take_due(replication, self.log.last_index):
            self._outbox.send_now(TimeoutNow(self.config.id, self._transfer.to, self.term))
        if self._is_removed:
            self._step_down(replication)

    def replicate_to_all(self) -> None:
        """Send missing entries and the commit index to all followers, with the next Ready.

        This also happens at each heartbeat. In between, new entries go only to as many followers as
        a commit needs, so that the work of the other followers does not delay the commit.
        """
        if self.replication is not None:
            self.replication.replicates_to_all = True

    @property
    def _has_committed_in_own_term(self) -> bool:
        return self.log.term_at(self.commit) == self.term

    def _append(self, replication: Replication, kind: EntryKind, datas: Sequence[bytes]) -> range:
        """Append entries in the leader's term; return their indexes."""
        first, term = self.log.last_index + 1, self.term
        entries = [Entry(index, term, kind, data) for index, data in enumerate(datas, first)]
        self.log.append(entries)
        replication.uncommitted_bytes += sum(map(len, datas))
        return range(first, first + len(datas))

    # ------------------------------------------------------------------ the configuration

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
        replication = self.replication
        if replication is None:
            raise NotLeaderError(self.leader)
        if self._transfer is not None:
            raise NotReadyError("a leadership transfer is in progress")
        # This is the published fix for a bug in single-server changes by two successive leaders. It
        # also guarantees that this leader knows whether a change of an earlier term was committed.
        if not self._has_committed_in_own_term:
            raise NotReadyError("the new leader has not committed an entry of its term yet")
        if not self.is_configuration_final:
            raise NotReadyError("another membership change is in progress")
        configuration = confchange.begin(self.configuration, change)
        for member in change.promote:
            if not self._is_caught_up(replication, member):
                raise NotReadyError(f"learner {member:016x} has not caught up with the log yet")
        if not self._is_quorum_alive(replication, configuration):
            raise NotReadyError(
                "a majority of the voters in the new configuration does not respond"
            )
        return self._append_configuration(replication, configuration)

    @property
    def is_configuration_final(self) -> bool:
        """Whether the configuration in force is committed and not a joint configuration."""
        is_committed = self._configurations.current_index <= self.commit
        return is_committed and not self.configuration.is_joint

    def caught_up_learners(self) -> tuple[MemberId, ...]:
        """Return the learners that can be promoted now. Empty if this member is not the leader."""
        replication = self.replication
        if replication is None:
            return ()
        learners = self.configuration.learners
        return tuple(member for member in learners if self._is_caught_up(replication, member))

    def _is_caught_up(self, replication: Replication, member: MemberId) -> bool:
        progress = replication.progress[member]
        lag_entries = self.log.last_index - progress.match
        return (
            progress.ticks_since_contact <= self.config.election_ticks
            and progress.match > 0
            and lag_entries <= self._limits.promotion_lag_entries_max
        )

    def _is_quorum_alive(self, replication: Replication, configuration: Configuration) -> bool:
        """Whether enough members respond to commit a change to `configuration` (thesis 4.2.2)."""
        known = replication.progress
        alive = {
            member: member == self.config.id
            or (member in known and known[member].ticks_since_contact <= self.config.election_ticks)
            for member in configuration.ids()
        }
        return quorum.vote_result(configuration, alive) is quorum.VoteResult.WON

    def _append_configuration(self, replication: Replication, configuration: Configuration) -> int:
        """Append a configuration, which is in force immediately; return its index."""
        data = entry_codec.encode_configuration(configuration)
        index = self._append(replication, EntryKind.CONFIGURATION, [data]).start
        self._configurations.append(self.log.slice(index, index))
        replication.configure(configuration)
        return index

    def _promote_learners(self, replication: Replication) -> None:
        """Promote the learners that have caught up, unless a change or transfer is in progress."""
        learners = self.caught_up_learners()
        if not learners or self._transfer is not None:
            return
        if not (self._has_committed_in_own_term and self.is_configuration_final):
            return
        change = ConfigurationChange(promote=learners)
        configuration = confchange.begin(self.configuration, change)
        if self._is_quorum_alive(replication, configuration):
            self._append_configuration(replication, configuration)

    def _leave_joint_configuration(self, replication: Replication) -> None:
        """Leave a joint configuration once it is committed (§6); any leader must do this."""
        is_committed = self._configurations.current_index <= self.commit
        if self.configuration.is_joint and is_committed and self._transfer is None:
            self._append_configuration(replication, confchange.leave(self.configuration))

    @property
    def _is_removed(self) -> bool:
        """Whether a committed configuration no longer contains this leader (§6, thesis 4.2.2)."""
        is_committed = self._configurations.current_index <= self.commit
        return is_committed and not self.configuration.is_voter(self.config.id)

    def _step_down(self, replication: Replication) -> None:
        """Step down after the removal, and let the most up-to-date voter start an election now."""
        successor = replication.most_advanced_voter()
        self._outbox.send_now(TimeoutNow(self.config.id, successor, self.term))
        self._become_follower(self.term, NO_MEMBER)

    # ------------------------------------------------------------------ transfer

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
        replication = self.replication
        if replication is None:
            raise NotLeaderError(self.leader)
        if to == self.config.id:
            raise InvalidRequestError("this member is already the leader")
        if to not in self.configuration.voters:
            raise InvalidRequestError(f"member {to:016x} is not a voter")
        if self._transfer is not None:
            raise NotReadyError("another leadership transfer is in progress")
        if not self.is_configuration_final:
            raise NotReadyError("a membership change is in progress")
        if not self._is_caught_up(replication, to):
            raise NotReadyError(f"member {to:016x} does not respond, or its log is too far behind")
        self._transfer = Transfer(to, self.term, self.config.election_ticks)

    # ------------------------------------------------------------------ reads

    def _add_read(self, replication: Replication, requester: MemberId, context: int) -> None:
        if replication.reads.length < self._limits.reads_waiting_max:
            replication.reads.add(requester, context)
            if requester != self.config.id:
                # The follower can serve the read only when it has the committed entries.
                replication.replicates_to_all = True
        elif requester == self.config.id:
            self._outbox.drop_reads([context])

    def _release_reads(self, replication: Replication) -> None:
        if not replication.reads.length:
            return
        for read, index in replication.reads.confirm(replication.quorum_read_round()):
            if read.requester == self.config.id:
                self._outbox.read(ReadState(read.context, index))
            else:
                self._outbox.send_now(
                    ReadIndexReply(self.config.id, read.requester, self.term, read.context, index)
                )

    def _handle_read_index_request(self, message: ReadIndexRequest) -> None:
        if self.replication is not None:
            self._add_read(self.replication, message.sender, message.context)
