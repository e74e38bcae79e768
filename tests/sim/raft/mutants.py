"""Known bugs of Raft implementations, as patches to the core. The simulator must find them all.

One bug cannot be found here: a leader that counts its own entry before it has written it. The
simulated driver never touches the core during a write. A unit test covers this bug.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from prism_control.raft import follower, leader
from prism_control.raft.core import Core
from prism_control.raft.leadership_transfer import Transfer
from prism_control.raft.log import Log
from prism_control.raft.member import MemberState
from prism_control.raft.membership import change as confchange
from prism_control.raft.membership import quorum
from prism_control.raft.membership.configuration import ConfigurationHistory
from prism_control.raft.outbox import Outbox
from prism_control.raft.progress import Progress
from prism_control.raft.replication import Replication
from prism_control.raft.types import (
    NO_MEMBER,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    Heartbeat,
    HeartbeatReply,
    Ready,
    Role,
    SnapshotMeta,
    VoteReply,
    VoteRequest,
)
from prism_control.state.requests import RequestTable
from tests.sim.mutant import Mutant, collect
from tests.sim.raft.disk import Disk, Image, Snapshot, Transaction
from tests.sim.raft.faults import Faults
from tests.sim.raft.node import Node
from tests.sim.raft.options import Options

RAFT_MUTANTS: list[Mutant] = []
known_bug = collect(RAFT_MUTANTS)

_MANY_READS = replace(
    Options.diverging_logs(3, "isolate_leader", "short_terms"), clients=5, pause_us=5_000
)


@known_bug("acknowledge before persist", 5, Outbox, "take_messages")
def _acknowledge_before_persist(original: Any, self: Outbox, term_is_durable: bool) -> Any:
    now, after = original(self, term_is_durable)
    return now + after, ()


@known_bug(
    "count earlier terms", 300, leader, "commit_by_quorum", Options.diverging_logs(3, "short_terms")
)
def _count_earlier_terms(original: Any, state: MemberState, replication: Replication) -> None:
    state.commit_to(replication.quorum_index())


@known_bug("entries go to a quorum only", 5, Replication, "_immediate_receivers")
def _others_are_forgotten(original: Any, self: Replication) -> Any:
    others = [member for member in self.progress if member != self._id]
    return others[: len(self.progress) // 2]


@known_bug("commit without quorum", 5, Replication, "quorum_index")
def _commit_without_quorum(original: Any, self: Replication) -> int:
    return self.progress[self._id].match


@known_bug(
    "vote not persisted",
    20,
    Core,
    "_changed_hard_state",
    Options.diverging_logs(5, "crash_after_writes", "short_terms"),
)
def _vote_not_persisted(original: Any, self: Core) -> HardState | None:
    state = original(self)
    return state and HardState(state.term, NO_MEMBER, state.commit)


@known_bug("refusal counts as vote", 20, MemberState, "count_vote")
def _refusal_counts_as_vote(original: Any, self: MemberState, member: int, granted: bool) -> None:
    original(self, member, True)


@known_bug("pre-vote counts as vote", 50, follower, "handle_vote_reply")
def _pre_vote_counts_as_vote(original: Any, state: MemberState, message: VoteReply) -> None:
    if message.granted and message.pre_vote:
        state.count_vote(message.sender, True)
    else:
        original(state, message)


@known_bug("old append truncates", 20, Log, "first_conflict")
def _always_truncate(original: Any, self: Log, entries: Any) -> Any:
    return 0


@known_bug("truncate committed entries", 20, follower, "_append_received")
def _truncate_committed(original: Any, state: MemberState, entries: Any) -> None:
    if entries[0].index <= state.log.last_index:
        # Does not check whether the removed entries are committed.
        state.log.truncate(max(state.log.base_index + 1, entries[0].index - 2))
        entries = entries[:0]
    state.log.append(entries)
    state.commit = min(state.commit, state.log.last_index)


@known_bug("vote twice in a term", 50, follower, "handle_vote_request")
def _vote_twice(original: Any, state: MemberState, message: VoteRequest) -> None:
    if not message.pre_vote and state.role is Role.FOLLOWER:
        state.vote = NO_MEMBER
    original(state, message)


@known_bug("vote for an old log", 50, Log, "is_up_to_date")
def _vote_for_an_old_log(original: Any, self: Log, last_index: Any, last_term: Any) -> Any:
    return True


@known_bug(
    "keep messages of an old term",
    200,
    MemberState,
    "_raise_term",
    Options.diverging_logs(5, "short_terms"),
)
def _keep_messages_of_an_old_term(original: Any, self: MemberState, term: int) -> None:
    self.term = term
    self.vote = NO_MEMBER


@known_bug("send in a term not durable", 20, Outbox, "take_messages")
def _send_in_a_term_not_durable(original: Any, self: Outbox, term_is_durable: Any) -> Any:
    return original(self, True)


@known_bug("late answer confirms newer reads", 200, Replication, "heartbeat_replied", _MANY_READS)
def _late_answer_confirms_newer_reads(
    original: Any, self: Replication, reply: HeartbeatReply
) -> None:
    original(self, HeartbeatReply(reply.sender, reply.receiver, reply.term, self.reads.number))


@known_bug("read without confirmation", 100, Replication, "quorum_read_round", _MANY_READS)
def _read_without_confirmation(original: Any, self: Replication) -> Any:
    return self.reads.number


@known_bug("read before a commit in its own term", 200, leader, "send", _MANY_READS)
def _read_before_commit_in_own_term(
    original: Any, state: MemberState, replication: Replication
) -> None:
    replication.start_read_round(state.commit)
    leader._release_reads(state, replication)
    original(state, replication)


@known_bug("heartbeat commits past match", 50, Replication, "_send_heartbeat")
def _heartbeat_commits_past_match(
    original: Any, self: Replication, member: int, progress: Progress, commit: int
) -> None:
    commit = min(commit, progress.next - 1)
    progress.commit_sent = max(progress.commit_sent, commit)
    self._outbox.send_now(Heartbeat(self._id, member, self._term, commit, self.reads.number))


@known_bug("append without consistency check", 50, follower, "handle_append_request")
def _append_without_consistency_check(original: Any, state: MemberState, message: Any) -> None:
    term = state.log.term_at(message.previous_index)
    if term is not None and message.previous_index >= state.commit:
        object.__setattr__(message, "previous_term", term)
    original(state, message)


@known_bug("commit past the new entries", 200, follower, "handle_append_request")
def _commit_past_the_new_entries(original: Any, state: MemberState, message: Any) -> None:
    original(state, message)
    if message.previous_index >= state.log.base_index:
        state.commit_to(min(message.commit, state.log.last_index))


@known_bug(
    "learners count",
    200,
    Replication,
    "quorum_index",
    replace(Options.membership_changes(2, "partition", "slow_disk"), promotes_learners=False),
)
def _learners_count(original: Any, self: Replication) -> int:
    progress = self.progress
    voters = self._configuration.ids()
    return quorum.majority_index(voters, lambda member: progress[member].match)


@known_bug("only the incoming majority counts", 200, Replication, "quorum_index")
def _only_the_incoming_majority_counts(original: Any, self: Replication) -> int:
    progress = self.progress
    voters = self._configuration.voters
    return quorum.majority_index(voters, lambda member: progress[member].match)


@known_bug(
    "transfer to anybody",
    100,
    leader,
    "start_transfer",
    replace(Options.membership_changes(3), transfers=0.6, promotes_learners=False),
)
def _transfer_to_anybody(original: Any, state: MemberState, to: int) -> None:
    if state.replication is not None and to != state.config.id and state.transfer is None:
        state.transfer = Transfer(to, state.term, state.config.election_ticks)


@known_bug(
    "transfer before the other has caught up",
    100,
    Transfer,
    "take_timeout_now",
    replace(Options.membership_changes(3, "slow_disk"), transfers=0.6, pause_us=3_000),
)
def _transfer_before_caught_up(
    original: Any, self: Transfer, replication: Replication, last_index: int
) -> bool:
    sent = self._was_sent
    self._was_sent = True
    return not sent


@known_bug(
    "removed leader counts itself",
    200,
    Replication,
    "quorum_index",
    Options.membership_changes(3, "slow_disk", "partition"),
)
def _removed_leader_counts_itself(original: Any, self: Replication) -> int:
    progress = self.progress
    voters = {*self._configuration.voters, self._id}
    index = quorum.majority_index(sorted(voters), lambda member: progress[member].match)
    return index if not self._configuration.is_joint else original(self)


@known_bug("stale membership after a snapshot", 50, follower, "_install_snapshot")
def _stale_membership_after_a_snapshot(
    original: Any, state: MemberState, meta: SnapshotMeta
) -> None:
    before = state.configuration
    original(state, meta)
    state.configurations = ConfigurationHistory(replace(meta, configuration=before))


@known_bug(
    "membership is not rolled back",
    200,
    ConfigurationHistory,
    "truncate",
    Options.membership_changes(5, "isolate_leader"),
)
def _membership_not_rolled_back(original: Any, self: ConfigurationHistory, index: Any) -> None:
    pass


@known_bug(
    "snapshot with a later membership",
    200,
    Core,
    "snapshot_meta",
    replace(Options.membership_changes(3, "slow_disk"), snapshot_entries=5),
)
def _snapshot_with_a_later_membership(original: Any, self: Core, index: Any) -> Any:
    return replace(original(self, index), configuration=self.configuration)


@known_bug("change without a joint configuration", 20, leader, "_append_configuration")
def _change_without_joint(
    original: Any, state: MemberState, replication: Replication, configuration: Configuration
) -> int:
    index: int = original(state, replication, replace(configuration, voters_outgoing=()))
    return index


@known_bug(
    "joint configuration left before it is committed",
    100,
    leader,
    "_leave_joint_configuration",
    Options.membership_changes(3, "partition", "slow_disk"),
)
def _leave_joint_before_it_is_committed(
    original: Any, state: MemberState, replication: Replication
) -> None:
    if state.configuration.is_joint:
        leader._append_configuration(state, replication, confchange.leave(state.configuration))


@known_bug("joint configuration is never left", 50, leader, "_leave_joint_configuration")
def _joint_is_never_left(original: Any, state: MemberState, replication: Any) -> None:
    pass


@known_bug(
    "removed member never campaigns",
    400,
    MemberState,
    "may_campaign",
    replace(Options.membership_changes(2, "crash_after_writes"), promotes_learners=False),
)
def _removed_member_never_campaigns(original: Any, self: MemberState) -> Any:
    return self.configuration.is_voter(self.config.id)


@known_bug("removed leader stays", 50, leader, "_step_down", Options.membership_changes(3))
def _removed_leader_stays(original: Any, state: MemberState, replication: Any) -> None:
    pass


@known_bug(
    "pre-vote of a removed member raises the term",
    50,
    follower,
    "adopt_term",
    Options.membership_changes(3),
)
def _pre_vote_raises_the_term(original: Any, state: MemberState, message: Any) -> bool:
    if isinstance(message, VoteRequest):
        state.become_follower(message.term, NO_MEMBER)
        return True
    adopted: bool = original(state, message)
    return adopted


@known_bug(
    "snapshot moves backwards",
    300,
    Core,
    "snapshot_saved",
    replace(Options.membership_changes(3, "isolate_leader", "slow_disk"), snapshot_entries=5),
)
def _snapshot_moves_backwards(original: Any, self: Core, meta: SnapshotMeta) -> None:
    self._state.snapshot = meta


@known_bug(
    "go on after a failed write",
    50,
    Node,
    "write_failed",
    Options.diverging_logs(3, "fail_disk", "crash"),
)
def _go_on_after_a_failed_write(
    original: Any, self: Node, core: Core, ready: Ready, transaction: Transaction
) -> None:
    self.disk._written.remove(transaction)
    self._persisted(core, ready, transaction)


@known_bug("entries not verified", 100, Disk, "read_entries", Options.diverging_logs(5, "flip_bit"))
def _entries_not_verified(original: Any, self: Disk) -> list[Entry]:
    image = self.synced
    return [
        Entry(index, term, EntryKind.CONFIGURATION if kind == 2 else EntryKind(kind & 1), data)
        for index, (term, kind, data) in enumerate(
            ((t, e[1], e[24:]) for t, e in zip(image.terms, image.encoded, strict=True)),
            image.first_index,
        )
    ]


@known_bug(
    "wiped member keeps its id", 50, Faults, "wipe", Options.diverging_logs(3, "wipe", "crash")
)
def _wiped_member_keeps_its_id(original: Any, self: Faults, node: Node) -> None:
    if node.core is not None and self._cluster.can_lose(node):
        node.crash()
        empty = Snapshot(SnapshotMeta(), self._cluster._new_state().freeze())
        node.disk.synced = Image(HardState(), empty, first_index=1)
        node.start()


@known_bug(
    "request ids forgotten",
    20,
    RequestTable,
    "add",
    replace(Options.diverging_logs(3, "crash"), with_prism=True),
)
def _request_ids_forgotten(original: Any, self: RequestTable, row: Any) -> None:
    pass
