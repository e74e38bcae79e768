"""Replication of the leader's log to the followers (§5.3, figure 2).

A new leader creates a new `Replication`, so no state of an earlier term remains.

Replication is "thrifty" (Moraru et al., EPaxos, SOSP 2013, §6): new entries go first to the
followers that made the last commit. This is safe, because Raft does not prescribe when a leader
sends its entries. The other followers, and their stale reads, are up to a heartbeat behind.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from prism_control.raft.errors import InvariantError
from prism_control.raft.membership import quorum
from prism_control.raft.progress import Progress, ProgressState
from prism_control.raft.reads import LeaderReads
from prism_control.raft.types import AppendRequest, Heartbeat, SnapshotRequest

if TYPE_CHECKING:
    from collections.abc import Container

    from prism_control.raft.config import Limits
    from prism_control.raft.log import Log
    from prism_control.raft.outbox import Outbox
    from prism_control.raft.types import (
        AppendReply,
        Configuration,
        Entry,
        HeartbeatReply,
        MemberId,
        SnapshotMeta,
    )


class Replication:
    """Sends each follower the entries that it lacks, and computes what a quorum has stored."""

    def __init__(
        self,
        id: MemberId,
        term: int,
        configuration: Configuration,
        log: Log,
        outbox: Outbox,
        limits: Limits,
    ) -> None:
        self._id = id
        self._term = term
        self._configuration = configuration
        self._log = log
        self._outbox = outbox
        self._limits = limits
        self._heartbeat_elapsed = 0
        #: All members of the configuration, and always the leader, even after its removal (§6). The
        #: leader's `match` is the last index on its own disk.
        self.progress: dict[MemberId, Progress] = {
            member: Progress(log.last_index + 1) for member in sorted({*configuration.ids(), id})
        }
        self.progress[id].accepted(log.persisted)
        #: Reads that wait until a quorum confirms the leadership.
        self.reads = LeaderReads()
        #: Total size of the data in uncommitted entries.
        self.uncommitted_bytes = 0
        #: Whether the next `send_all` sends missing entries and the commit index to every follower.
        self.replicates_to_all = False
        #: The followers whose copies completed the last commit: as many as a commit needs besides
        #: the leader. New entries are sent to them immediately and to the others a little later.
        #: If empty, new entries are sent to all followers immediately.
        self._quorum_followers: tuple[MemberId, ...] = ()

    def configure(self, configuration: Configuration) -> None:
        """Switch to `configuration`, which the leader has just appended (§6)."""
        self._configuration = configuration
        self._quorum_followers = ()
        # `next_index` is the configuration entry itself, so a new member receives it immediately
        # and not only with the next entry.
        known = self.progress
        next_index = self._log.last_index
        self.progress = {
            member: known.get(member) or Progress(next_index)
            for member in sorted({*configuration.ids(), self._id})
        }

    def most_advanced_voter(self) -> MemberId:
        """Return the voter with the longest log, other than this leader."""
        others = [member for member in self._configuration.voters if member != self._id]
        return max(others, key=lambda member: self.progress[member].match)

    def persisted(self, index: int) -> None:
        """Record that the leader's own log is durable up to `index` (thesis 10.2.1)."""
        self.progress[self._id].accepted(index)

    def quorum_index(self) -> int:
        """Return the greatest index that a quorum has on disk."""
        progress = self.progress
        return quorum.reached_index(self._configuration, lambda member: progress[member].match)

    def quorum_read_round(self) -> int:
        """Return the latest read round that a quorum, including the leader, has confirmed."""
        progress = self.progress
        progress[self._id].read_round = self.reads.number
        return quorum.reached_index(self._configuration, lambda member: progress[member].read_round)

    def take_quorum_active(self) -> bool:
        """Return whether a quorum has responded since the last call (check-quorum, thesis 6.2).

        It also resets the choice of the followers that get new entries first, because other
        followers may be faster now.
        """
        self._quorum_followers = ()
        active = {
            member: progress.recent_active or member == self._id
            for member, progress in self.progress.items()
        }
        for progress in self.progress.values():
            progress.recent_active = False
        return quorum.vote_result(self._configuration, active) is quorum.VoteResult.WON

    def tick(self, heartbeat_ticks: int, commit: int) -> None:
        """Advance the time by one tick, and send heartbeats if they are due."""
        for progress in self.progress.values():
            progress.ticks_since_contact += 1
            progress.ticks_since_progress += 1
        self._heartbeat_elapsed += 1
        if self._heartbeat_elapsed < heartbeat_ticks:
            return
        self._heartbeat_elapsed = 0
        for member, progress in self.progress.items():
            if member != self._id:
                progress.retry_due = True
                self._send_heartbeat(member, progress, commit)
        self.replicates_to_all = True

    def start_read_round(self, commit: int) -> None:
        """If reads are waiting, send heartbeats to all members to confirm the leadership."""
        if self.reads.start_round(commit):
            for member, progress in self.progress.items():
                if member != self._id:
                    self._send_heartbeat(member, progress, commit)

    def send_all(self, commit: int, snapshot: SnapshotMeta) -> None:
        """Send entries and commit indexes to the followers, as far as their windows allow."""
        at_once = self._immediate_receivers()
        for member, progress in self.progress.items():
            if member != self._id:
                if member in at_once or progress.state is not ProgressState.REPLICATE:
                    progress.send_up_to = self._log.last_index
                if self.replicates_to_all:
                    progress.announce_up_to = commit
                self._send_entries(member, progress, commit, snapshot)
                has_unsent_commit = min(progress.match, commit) > progress.commit_sent
                if has_unsent_commit and progress.commit_sent < progress.announce_up_to:
                    self._send_heartbeat(member, progress, commit)
        self.replicates_to_all = False

    def _immediate_receivers(self) -> Container[MemberId]:
        """Return the members that get new entries now: a quorum if it is healthy, else all."""
        quorum_followers = self._quorum_followers
        if self.replicates_to_all or not quorum_followers:
            return self.progress
        is_healthy = all(
            self.progress[m].state is ProgressState.REPLICATE for m in quorum_followers
        )
        return quorum_followers if is_healthy else self.progress

    def committed(self, index: int) -> None:
        """Record a commit, and choose the followers that get the next entries first."""
        if self._quorum_followers and all(
            self.progress[m].match >= index for m in self._quorum_followers
        ):
            return
        voters = self._configuration.voters
        if self._configuration.is_joint or self._id not in voters:
            self._quorum_followers = ()
            return
        others = [member for member in voters if member != self._id]
        others.sort(key=lambda member: self.progress[member].match, reverse=True)
        self._quorum_followers = tuple(others[: len(voters) // 2])

    def append_replied(self, reply: AppendReply) -> bool:
        """Process a follower's reply; return whether its `match` has increased.

        Raises:
            InvariantError: The follower acknowledges entries that the leader does not have.
        """
        progress = self.progress.get(reply.sender)
        if progress is None:
            return False
        progress.record_contact()
        if reply.rejected:
            if not progress.is_stale_rejection(reply.index):
                agreed = self._log.last_index_of_term(reply.hint_index, reply.hint_term)
                progress.become_probe(min(agreed + 1, reply.index))
            return False
        if reply.index > self._log.last_index:
            raise InvariantError(
                f"member {reply.sender} acknowledges entry {reply.index}, but the log ends at "
                f"{self._log.last_index}"
            )
        if not progress.accepted(reply.index):
            return False
        # The follower has the snapshot, or no longer needs it. The transport's report may arrive
        # later.
        has_snapshot = reply.index >= min(progress.pending_snapshot, self._log.base_index)
        if progress.state is ProgressState.PROBE or (
            progress.state is ProgressState.SNAPSHOT and has_snapshot
        ):
            progress.become_replicate()
        return True

    def heartbeat_replied(self, reply: HeartbeatReply) -> None:
        """Process a heartbeat reply: the follower is alive and confirms a read round."""
        progress = self.progress.get(reply.sender)
        if progress is None:
            return
        progress.record_contact()
        if progress.match == self._log.last_index:
            progress.ticks_since_progress = 0
        progress.read_round = max(progress.read_round, reply.read_context)
        progress.command_version = reply.command_version
        if progress.take_retry() and progress.match < progress.next - 1:
            # If earlier messages were lost, the follower rejects this one.
            previous_term = self._log.term_at(progress.next - 1)
            if previous_term is None:
                progress.become_probe(progress.match + 1)
            else:
                self._send_append(reply.sender, progress, previous_term, (), 0)

    def report_unreachable(self, member: MemberId) -> None:
        """Return to probing, because the transport has lost messages to `member`."""
        progress = self.progress.get(member)
        if progress is not None and progress.state is ProgressState.REPLICATE:
            progress.become_probe(progress.match + 1)

    def report_snapshot(self, member: MemberId, ok: bool) -> None:
        """Return to probing after a snapshot. Sending continues after the next heartbeat reply."""
        progress = self.progress.get(member)
        if progress is not None and progress.state is ProgressState.SNAPSHOT:
            progress.become_probe(progress.pending_snapshot + 1 if ok else progress.match + 1)
            progress.probe_sent = True

    def _send_entries(
        self, member: MemberId, progress: Progress, commit: int, snapshot: SnapshotMeta
    ) -> None:
        log = self._log
        limits = self._limits
        while progress.next <= progress.send_up_to and progress.may_send(
            limits.inflight_messages_max, limits.inflight_bytes_max
        ):
            previous_term = log.term_at(progress.next - 1)
            if previous_term is None:
                self._send_snapshot(member, progress, snapshot)
                return
            entries, size_bytes = log.bounded_slice(
                progress.next, progress.send_up_to, limits.append_bytes_max
            )
            self._send_append(member, progress, previous_term, entries, commit)
            progress.sent(entries[-1].index, size_bytes)

    def _send_append(
        self,
        member: MemberId,
        progress: Progress,
        previous_term: int,
        entries: tuple[Entry, ...],
        commit: int,
    ) -> None:
        previous_index = progress.next - 1
        self._outbox.send_now(
            AppendRequest(
                sender=self._id,
                receiver=member,
                term=self._term,
                previous_index=previous_index,
                previous_term=previous_term,
                entries=entries,
                commit=commit,
            )
        )
        sent_commit = min(commit, previous_index + len(entries))
        progress.commit_sent = max(progress.commit_sent, sent_commit)

    def _send_heartbeat(self, member: MemberId, progress: Progress, commit: int) -> None:
        # Above its `match`, a follower may have different entries that are not committed.
        sent_commit = min(progress.match, commit)
        progress.commit_sent = max(progress.commit_sent, sent_commit)
        self._outbox.send_now(
            Heartbeat(self._id, member, self._term, sent_commit, self.reads.number)
        )

    def _send_snapshot(self, member: MemberId, progress: Progress, meta: SnapshotMeta) -> None:
        # A snapshot to a member that does not respond would only occupy the transport.
        if progress.recent_active:
            progress.become_snapshot(meta.index)
            self._outbox.send_now(SnapshotRequest(self._id, member, self._term, meta))
