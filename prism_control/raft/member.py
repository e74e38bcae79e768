"""The state of one member, and its transitions of role and term (§5.1, §5.2, figures 2 and 4).

The functions of `follower` and `leader` change a `MemberState` when a message arrives. `core.Core`
owns the state, calls them, and is the interface for the driver.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from prism_control.raft.election import Election
from prism_control.raft.errors import InvariantError
from prism_control.raft.leadership_transfer import Transfer
from prism_control.raft.log import Log
from prism_control.raft.membership.configuration import ConfigurationHistory
from prism_control.raft.membership.quorum import VoteResult
from prism_control.raft.outbox import Outbox
from prism_control.raft.reads import ForwardedReads
from prism_control.raft.replication import Replication
from prism_control.raft.types import NO_MEMBER, Entry, EntryKind, Role, VoteRequest

if TYPE_CHECKING:
    from collections.abc import Sequence

    from prism_control.raft.config import CoreConfig, RandomSource
    from prism_control.raft.types import Configuration, HardState, MemberId, SnapshotMeta


class MemberState:
    """The fields of one member, and the transitions of its role and term."""

    def __init__(
        self,
        config: CoreConfig,
        random: RandomSource,
        hard_state: HardState,
        snapshot: SnapshotMeta,
        entries: Sequence[Entry],
    ) -> None:
        """Create a member from the state on disk. The state machine must be at `snapshot`.

        Args:
            config: Identity and limits.
            random: Source of the random election timeouts.
            hard_state: The hard state as last written.
            snapshot: The latest snapshot, or `SnapshotMeta()`.
            entries: All entries on disk, ascending. They may start before the end of the snapshot;
                entries that the snapshot makes unnecessary are ignored.

        Raises:
            InvariantError: The arguments contradict each other.
            CorruptEntryError: A CONFIGURATION entry does not contain a valid configuration.
        """
        self.config = config
        self.limits = config.limits

        # Durable: on disk, or part of the next Ready.
        #: Never decreases.
        self.term = hard_state.term
        #: The member voted for in `term`. It is set at most once per term.
        self.vote = hard_state.vote
        #: The latest snapshot on disk; snapshot.index >= log.base_index.
        self.snapshot = snapshot
        #: The entries after the last compaction.
        self.log = _restore_log(snapshot, entries)

        # Volatile.
        #: Never decreases; applied <= applying <= commit <= log.last_index.
        self.commit = max(hard_state.commit, snapshot.index)
        #: Index of the last entry that was returned in `Ready.committed`.
        self.applying = snapshot.index
        #: Index of the last entry that the driver has reported as applied.
        self.applied = snapshot.index
        self.role = Role.FOLLOWER
        #: The leader of `term`, if known; equal to this member if and only if `role` is LEADER.
        self.leader: MemberId = NO_MEMBER
        self.election = Election(random, config.election_ticks)
        #: Not None if and only if `role` is LEADER. Each term has a new instance.
        self.replication: Replication | None = None
        #: The last pre-vote request since the last heartbeat, if it was ignored because this member
        #: heard the leader. If the connection to the leader ends, it is answered. An answer that
        #: comes too late is harmless.
        self.ignored_request: VoteRequest | None = None
        #: Reads sent to `leader`; empty if the leader is unknown or is this member.
        self.forwarded_reads = ForwardedReads(config.election_ticks)
        #: Metadata of a received snapshot for the next Ready.
        self.received_snapshot: SnapshotMeta | None = None
        self.outbox = Outbox()
        #: A transfer that this member has started. While it leads, nothing is appended during a
        #: transfer.
        self.transfer: Transfer | None = None

        # Derived from the fields above.
        #: The configurations in the log. The last one is in force, committed or not.
        self.configurations = ConfigurationHistory(snapshot)
        self.configurations.append(self.log.slice(snapshot.index + 1, self.log.last_index))
        #: The hard state in the last persisted Ready.
        self.saved_hard_state = hard_state
        self.check()

    @property
    def configuration(self) -> Configuration:
        """The configuration in force: the last one in the log, committed or not (§6)."""
        return self.configurations.current

    @property
    def is_configuration_final(self) -> bool:
        """Whether the configuration in force is committed and not a joint configuration."""
        is_committed = self.configurations.current_index <= self.commit
        return is_committed and not self.configuration.is_joint

    # ------------------------------------------------------------------ invariants

    def check(self) -> None:
        """Verify the invariants of all fields. Tests call it after each step.

        Raises:
            InvariantError: An invariant is violated.
        """
        log = self.log
        leads = self.role is Role.LEADER
        broken = [
            name
            for name, holds in (
                ("applied <= applying", self.applied <= self.applying),
                ("applying <= commit", self.applying <= self.commit),
                ("commit <= last", self.commit <= log.last_index),
                ("base <= snapshot", log.base_index <= self.snapshot.index),
                ("snapshot <= commit", self.snapshot.index <= self.commit),
                ("base <= persisted <= last", log.base_index <= log.persisted <= log.last_index),
                ("last term <= term", log.last_term <= self.term),
                ("saved term <= term", self.saved_hard_state.term <= self.term),
                ("leads iff leader is itself", leads == (self.leader == self.config.id)),
                ("leads iff replicates", leads == (self.replication is not None)),
                ("candidate has its vote", self._may_have_role()),
                (
                    "forwards only to a leader",
                    self.leader != NO_MEMBER or not self.forwarded_reads,
                ),
            )
            if not holds
        ]
        if broken:
            raise InvariantError(f"member {self.config.id}: {', '.join(broken)}")
        if self.replication is not None:
            for progress in self.replication.progress.values():
                progress.check(log.last_index)
            waiting = sum(len(entry.data) for entry in log.slice(self.commit + 1, log.last_index))
            if waiting != self.replication.uncommitted_bytes:
                raise InvariantError(
                    f"{waiting} bytes are uncommitted, not {self.replication.uncommitted_bytes}"
                )

    def _may_have_role(self) -> bool:
        return self.role not in (Role.CANDIDATE, Role.LEADER) or self.vote == self.config.id

    # ------------------------------------------------------------------ roles and terms

    def has_active_leader(self) -> bool:
        """Return whether this member knows a leader, and has no reason to think that it is gone."""
        election = self.election
        return self.leader != NO_MEMBER and not (
            election.is_past_min_timeout or election.is_shortened
        )

    def _raise_term(self, term: int) -> None:
        self.term = term
        self.vote = NO_MEMBER
        self.outbox.discard_messages()

    def become_follower(self, term: int, leader: MemberId) -> None:
        """Follow `leader` in `term`; with NO_MEMBER, wait for a leader."""
        if term > self.term:
            self._raise_term(term)
        self._drop_waiting_reads()
        self.replication = None
        self.role = Role.FOLLOWER
        self.leader = leader
        self.election.reset()

    def _drop_waiting_reads(self) -> None:
        self.outbox.drop_reads(self.forwarded_reads.drop())
        if self.replication is not None:
            self.outbox.drop_reads(self.replication.reads.contexts_of(self.config.id))

    def accept_leader(self, leader: MemberId) -> None:
        """Record a message from the leader of the current term."""
        if self.role is Role.LEADER or self.leader not in (NO_MEMBER, leader):
            raise InvariantError(
                f"members {self.leader} and {leader} both lead in term {self.term}"
            )
        if self.leader == leader:
            self.election.record_contact()
        else:
            self.become_follower(self.term, leader)

    # ------------------------------------------------------------------ elections

    @property
    def may_campaign(self) -> bool:
        """Whether an election may need this member.

        True if this member is a voter in the configuration in force, or in one that may still be
        the last committed one. Example: the voters are 1 and 2, and 1 has appended its own removal.
        Then 2 must not vote against the longer log of 1, but cannot win without the vote of 1. So 1
        must campaign, or the cluster has no leader (thesis 4.2.2).
        """
        me = self.config.id
        return any(c.is_voter(me) for c in self.configurations.since(self.commit))

    def campaign(self, role: Role, transfer: bool = False) -> None:
        """Ask for votes (§5.2) or, as a pre-candidate, for pre-votes (thesis 9.6)."""
        self._drop_waiting_reads()
        self.election.reset()
        self.leader = NO_MEMBER
        self.role = role
        pre_vote = role is Role.PRE_CANDIDATE
        if not pre_vote:
            self._raise_term(self.term + 1)
            self.vote = self.config.id
        self.count_vote(self.config.id, granted=True)
        if self.role is not role:
            return
        term = self.term + 1 if pre_vote else self.term
        last_index = self.log.last_index
        last_term = self.log.last_term
        for member in self.configuration.ids():
            if member != self.config.id and self.configuration.is_voter(member):
                self.outbox.send_after_persist(
                    VoteRequest(
                        sender=self.config.id,
                        receiver=member,
                        term=term,
                        pre_vote=pre_vote,
                        last_index=last_index,
                        last_term=last_term,
                        transfer=transfer,
                    )
                )

    def count_vote(self, member: MemberId, granted: bool) -> None:
        """Record a vote, and take the next role if the campaign is decided."""
        result = self.election.record_vote(member, granted, self.configuration)
        if result is VoteResult.LOST:
            self.become_follower(self.term, NO_MEMBER)
        elif result is VoteResult.WON and self.role is Role.PRE_CANDIDATE:
            self.campaign(Role.CANDIDATE)
        elif result is VoteResult.WON:
            self._become_leader()

    def _become_leader(self) -> None:
        self.role = Role.LEADER
        self.leader = self.config.id
        self.election.reset()
        self.replication = Replication(
            self.config.id, self.term, self.configuration, self.log, self.outbox, self.limits
        )
        self.replication.uncommitted_bytes = sum(
            len(entry.data) for entry in self.log.slice(self.commit + 1, self.log.last_index)
        )
        # An entry of its own term allows the leader to commit earlier entries (§5.4.2) and to serve
        # reads (§8).
        self.log.append([Entry(self.log.last_index + 1, self.term, EntryKind.NOOP, b"")])

    # ------------------------------------------------------------------ the commit index

    def commit_to(self, index: int) -> None:
        """Raise the commit index; a lower `index` changes nothing."""
        if index <= self.commit:
            return
        if index > self.log.last_index:
            raise InvariantError(
                f"entry {index} is committed, but the log ends at {self.log.last_index}: "
                "this member's disk has lost entries that it had acknowledged"
            )
        if self.replication is not None:
            self.replication.uncommitted_bytes -= sum(
                len(entry.data) for entry in self.log.slice(self.commit + 1, index)
            )
        self.commit = index


def _restore_log(snapshot: SnapshotMeta, entries: Sequence[Entry]) -> Log:
    """Return the log for a snapshot and the entries on disk."""
    if not entries or entries[-1].index < snapshot.index or entries[0].index > snapshot.index:
        following = [entry for entry in entries if entry.index > snapshot.index]
        return Log(snapshot.index, snapshot.term, following)
    # The entries start before the end of the snapshot. The first one becomes the base of the log.
    log = Log(entries[0].index, entries[0].term, entries[1:])
    if log.term_at(snapshot.index) != snapshot.term:
        raise InvariantError(
            f"entry {snapshot.index} in the log differs from the one in the snapshot"
        )
    return log
