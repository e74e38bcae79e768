"""The invariants that every simulated run checks at each step.

They are those of figure 3 of the Raft paper, and further guarantees of Prism. The checker sees the
disks, messages and cores of all members at once. It indexes what it has seen by index and term, so
each step costs little.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence

from prism_control.raft.core import Core
from prism_control.raft.entry_codec import decode_configuration
from prism_control.raft.types import (
    AppendReply,
    AppendRequest,
    Configuration,
    Entry,
    EntryKind,
    Message,
    Role,
    SnapshotMeta,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from tests.sim.raft.disk import Disk
from tests.sim.raft.state_machine import State


class ViolationError(Exception):
    """An invariant was violated."""


def has_quorum(configuration: Configuration, members: set[int]) -> bool:
    # This deliberately does not use prism_control.raft.membership.quorum, which is under test.
    """Return whether `members` contain a majority of each set of voters."""
    for voters in (configuration.voters, configuration.voters_outgoing):
        if voters and 2 * len(members.intersection(voters)) <= len(voters):
            return False
    return True


class Invariants:
    """Checks the members, messages and disks of one cluster.

    Args:
        disks: The disk of each member. Members that are added later appear here too.
        new_state: Returns an empty state machine.
    """

    def __init__(self, disks: Mapping[int, Disk], new_state: Callable[[], State]) -> None:
        #: Grows with new members. The disk of a member that has lost it stays unchanged here,
        #: because that member never votes again.
        self._disks = disks
        self._new_state = new_state
        #: The configuration by which the last entry was committed, and the last committed one.
        self._commit_configuration = self._configuration = Configuration()
        self._leader_of_term: dict[int, int] = {}
        self._vote_of: dict[tuple[int, int], int] = {}
        #: Maps (index, term) to (previous term, kind, data). Checking each entry with its previous
        #: term proves Log Matching by induction.
        self._entry_at: dict[tuple[int, int], tuple[int, EntryKind, bytes]] = {}
        #: Committed entries by index, without gaps from 1.
        self.committed: list[Entry] = []
        #: The term in which each of them was committed.
        self._committed_in: list[int] = []
        #: The last commit index seen on each running member.
        self._commit_seen: dict[int, int] = {}
        #: Digest of the state at each applied index.
        self._digest_at: dict[int, str] = {}
        self._acknowledged_max = 0
        self.acknowledged: dict[int, bytes] = {}
        self.elections = 0
        self._steps = 0

    # ---------------------------------------------------------------- observations

    def member_started(self, core: Core) -> None:
        """Record a member that has started from its disk."""
        self._commit_seen[core.config.id] = core.snapshot.index
        log = core.log
        self._check_entries(log.base_term, log.slice(log.base_index + 1, log.last_index))

    def core_stepped(self, core: Core, cores: Iterable[Core]) -> None:
        """Check a member whose core has just processed something."""
        if core.role is Role.LEADER:
            self._check_leader(core)
        self._steps += 1
        if self._steps % 16 == 0:
            self._check_in_force(core)
        self._check_commit(core, cores)

    def entries_written(self, core: Core, entries: Sequence[Entry]) -> None:
        """Check entries that have become durable: Log Matching (§5.3).

        Entries that are not durable yet are not checked. A single voter that crashes before its
        first write of a term may lead the same term again with other entries, and no other member
        can notice.
        """
        if entries:
            self._check_entries(core.log.term_at(entries[0].index - 1), entries)

    def message_sent(self, core: Core, message: Message) -> None:
        """Check that a message promises only what is durable on the sender."""
        image = self._disks[message.sender].synced
        free_of_term = (isinstance(message, VoteRequest) and message.pre_vote) or (
            isinstance(message, VoteReply) and message.pre_vote and message.granted
        )
        if not free_of_term and message.term > image.hard_state.term:
            raise ViolationError(f"sent in a term that is not durable: {message}")
        if isinstance(message, VoteRequest) and not message.pre_vote:
            self._check_vote(message.sender, message.term, message.sender)
        elif isinstance(message, VoteReply) and message.granted and not message.pre_vote:
            self._check_vote(message.sender, message.term, message.receiver)
        elif isinstance(message, AppendRequest):
            self._check_entries(message.previous_term, message.entries)
        elif isinstance(message, AppendReply) and not message.rejected:
            held = max(image.last_index, image.snapshot.meta.index)
            if message.index > held or (image.term_at(message.index) or 0) > message.term:
                raise ViolationError(f"acknowledged an entry that is not on disk: {message}")
        elif isinstance(message, TimeoutNow):
            self._check_transfer_target(core, image.last_index, message)

    def _check_transfer_target(self, core: Core, last_index: int, message: TimeoutNow) -> None:
        """Check that leadership goes only to a voter.

        In a transfer, the voter must also have all entries.
        """
        if message.receiver not in core.configuration.voters:
            raise ViolationError(
                f"leadership is transferred to a member that is not a voter: {message}"
            )
        target = self._disks[message.receiver].synced
        if core.role is Role.LEADER and target.last_index < last_index:
            raise ViolationError(
                f"leadership is transferred to a member that lacks entries: {message}"
            )

    def entry_applied(self, member: int, state: State) -> None:
        """Check that all members have the same state at the same index.

        The Raft paper calls this State Machine Safety.
        """
        digest = state.digest()
        if digest and self._digest_at.setdefault(state.index, digest) != digest:
            raise ViolationError(f"member {member} has a different state at {state.index}")
        if state.index > len(self.committed):
            raise ViolationError(f"member {member} applied {state.index}, not committed")

    def snapshot_taken(self, meta: SnapshotMeta) -> None:
        """Check that a snapshot contains the configuration of its own index, not a later one."""
        entries = reversed(self.committed[: meta.index])
        last = next(entry for entry in entries if entry.kind is EntryKind.CONFIGURATION)
        if decode_configuration(last) != meta.configuration:
            raise ViolationError(f"the snapshot at {meta.index} has a wrong configuration")

    def disk_changed(self) -> None:
        """Check that the last committed entry is durable on a quorum."""
        if self.committed:
            self._check_durable(self.committed[-1], self._commit_configuration)

    def write_acknowledged(self, index: int, data: bytes) -> None:
        """Check that an acknowledged write is committed at the index that the client was given."""
        if index > len(self.committed) or self.committed[index - 1].data != data:
            raise ViolationError(f"acknowledged {data!r} at {index}, where it is not committed")
        self.acknowledged[index] = data
        self._acknowledged_max = max(self._acknowledged_max, index)

    def read_requested(self) -> int:
        """Return the index that a read requested now must include."""
        return self._acknowledged_max

    def read_served(self, applied: int, required: int) -> None:
        """Check that a read includes all writes acknowledged before it was requested."""
        if applied < required:
            raise ViolationError(f"read at {applied} misses the write acknowledged at {required}")

    def cluster_recovered(self, states: Mapping[int, State]) -> None:
        """Check that all members have the same state and that no acknowledged write is lost."""
        state = self._new_state()
        for entry in self.committed:
            state, _ = state.apply(entry)
        digest = state.digest(thorough=True)
        for member, found in states.items():
            if found.digest(thorough=True) != digest:
                raise ViolationError(
                    f"member {member} has a different state than the committed log"
                )
        for index, data in self.acknowledged.items():
            if self.committed[index - 1].data != data:
                raise ViolationError(f"the acknowledged write {data!r} is lost")

    # ---------------------------------------------------------------- checks

    def _check_leader(self, core: Core) -> None:
        member = core.config.id
        term = core.term
        known = self._leader_of_term.get(term)
        if known == member:
            return
        if known is not None:
            raise ViolationError(f"Election Safety: {known} and {member} lead in term {term}")
        self._leader_of_term[term] = member
        self.elections += 1
        self._check_vote(member, term, member)
        # Delayed votes can elect a leader of an earlier term late. It cannot commit anything, so it
        # may lack entries committed in later terms.
        first = core.log.base_index
        for entry, in_term in zip(self.committed[first:], self._committed_in[first:], strict=True):
            if in_term < term:
                self._check_complete(core, entry)

    def _check_complete(self, core: Core, entry: Entry) -> None:
        if entry.index > core.log.base_index and core.log.term_at(entry.index) != entry.term:
            raise ViolationError(
                f"Leader Completeness: {core.config.id}, leader of term {core.term}, lacks "
                f"entry {entry.index} of term {entry.term}"
            )

    def _check_vote(self, member: int, term: int, candidate: int) -> None:
        known = self._vote_of.setdefault((member, term), candidate)
        if known != candidate:
            raise ViolationError(
                f"member {member} votes for {known} and {candidate} in term {term}"
            )

    def _check_entries(self, term_before: int | None, entries: Sequence[Entry]) -> None:
        if term_before is None:
            raise ViolationError(f"the entry before {entries[0]} is missing")
        for entry in entries:
            found = (term_before, entry.kind, entry.data)
            if self._entry_at.setdefault((entry.index, entry.term), found) != found:
                raise ViolationError(
                    f"Log Matching: two entries {entry.index} of term {entry.term}"
                )
            term_before = entry.term

    def _check_commit(self, core: Core, cores: Iterable[Core]) -> None:
        member = core.config.id
        commit = core.commit
        seen = self._commit_seen[member]
        if commit < seen:
            raise ViolationError(f"commit of {member} went from {seen} back to {commit}")
        if commit == seen:
            return
        self._commit_seen[member] = commit
        first = max(seen, core.log.base_index) + 1
        for entry in core.log.slice(first, commit):
            self._check_committed(entry, core, cores)
        if commit > len(self.committed):
            raise ViolationError(
                f"member {member} has commit index {commit}, which no leader has committed"
            )

    def _check_committed(self, entry: Entry, by: Core, cores: Iterable[Core]) -> None:
        if entry.index <= len(self.committed):
            known = self.committed[entry.index - 1]
            if known != entry:
                raise ViolationError(f"the committed entry {known} changed to {entry}")
            return
        if entry.index != len(self.committed) + 1:
            raise ViolationError(f"entry {entry.index} committed after {len(self.committed)}")
        self.committed.append(entry)
        self._committed_in.append(by.term)
        # The leader is the first member that knows of a commit, so its configuration decided it.
        self._commit_configuration = by.configuration
        self._check_durable(entry, by.configuration)
        if entry.kind is EntryKind.CONFIGURATION:
            configuration = decode_configuration(entry)
            self._check_change(configuration)
            if configuration.is_joint:
                # A joint configuration applies as soon as it is in the log, so it needs both
                # majorities, whatever was appended later.
                self._check_durable(entry, configuration)
        for core in cores:
            if core.role is Role.LEADER and core.term >= by.term:
                self._check_complete(core, entry)

    def _check_in_force(self, core: Core) -> None:
        """Check that a member uses the latest configuration in its log or snapshot."""
        log = core.log
        entries = reversed(log.slice(log.base_index + 1, log.last_index))
        last = next((e for e in entries if e.kind is EntryKind.CONFIGURATION), None)
        held = core.snapshot.configuration if last is None else decode_configuration(last)
        if last is not None and last.index <= core.snapshot.index:
            held = core.snapshot.configuration
        if core.configuration != held:
            raise ViolationError(f"member {core.config.id} uses {core.configuration}, not {held}")

    def _check_change(self, after: Configuration) -> None:
        """Check that voters change only through a joint configuration (§6)."""
        before = self._configuration
        self._configuration = after
        if before.is_joint:
            legal = not after.is_joint and after.voters == before.voters
        elif after.is_joint:
            legal = set(after.voters_outgoing) == set(before.voters)
        else:
            legal = after.voters == before.voters
        if before.voters and not legal:
            raise ViolationError(f"the configuration {before} changed to {after} directly")

    def _check_durable(self, entry: Entry, configuration: Configuration) -> None:
        holders = {
            member
            for member, disk in self._disks.items()
            if disk.synced.holds(entry.index, entry.term)
        }
        if not has_quorum(configuration, holders):
            raise ViolationError(
                f"committed entry {entry.index} of term {entry.term} is durable on {holders} only"
            )
