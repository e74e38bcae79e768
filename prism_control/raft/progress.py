"""The leader's view of one follower (`nextIndex` and `matchIndex` of figure 2, and more).

A follower is in one of three states:

- PROBE: the leader does not know up to where the logs match. It sends one message and waits for the
  answer.
- REPLICATE: the leader sends messages without waiting for answers, within a window (pipelining,
  thesis 10.2.1).
- SNAPSHOT: the follower needs compacted entries. It gets only heartbeats until the transport
  reports that the snapshot was sent.
"""

from __future__ import annotations

import enum
from collections import deque
from typing import Final

from prism_control.raft.errors import InvariantError

#: The time since the last message of a member that has sent none. It exceeds every timeout.
NEVER_CONTACTED_TICKS: Final = 1 << 62


class ProgressState(enum.IntEnum):
    """How the leader sends entries to a follower."""

    PROBE = 0
    REPLICATE = 1
    SNAPSHOT = 2


class Progress:
    """Replication state of one member, as seen by the leader. The leader also has its own."""

    def __init__(self, next_index: int) -> None:
        self.state = ProgressState.PROBE
        #: The follower's log is durable and equal to the leader's up to this index; never
        #: decreases.
        self.match = 0
        #: Index of the first entry in the next message; next > match.
        self.next = next_index
        #: Entries up to this index are sent as soon as the window allows; later entries are held
        #: back.
        self.send_up_to = 0
        #: PROBE only: a message was sent. Send no other until it, or a heartbeat, is answered.
        self.probe_sent = False
        #: SNAPSHOT only: index of the snapshot that is being sent, else 0.
        self.pending_snapshot = 0
        #: Whether a message has arrived since the last quorum check (check-quorum, thesis 6.2).
        self.recent_active = False
        #: Ticks since the last message from this member; NEVER_CONTACTED_TICKS if there was none.
        self.ticks_since_contact = NEVER_CONTACTED_TICKS
        #: Ticks since `match` increased, or since the member answered a heartbeat while it had all
        #: entries. Only for operators.
        self.ticks_since_progress = 0
        #: A periodic heartbeat (not one for a read) was sent; its answer allows one retry.
        self.retry_due = False
        #: The highest commit index that was sent to the follower.
        self.commit_sent = 0
        #: The commit index to announce, in a heartbeat if necessary, once the follower has the
        #: entries.
        self.announce_up_to = 0
        #: Latest read round that the follower has confirmed (thesis 6.4).
        self.read_round = 0
        #: Highest command version that the member can apply; 0 means that it has not replied in
        #: this term.
        self.command_version = 0
        #: REPLICATE only: (last index, size in bytes) of each unanswered message, ascending.
        self._inflight: deque[tuple[int, int]] = deque()
        #: Total size of the messages in `_inflight`.
        self.inflight_bytes = 0

    def record_contact(self) -> None:
        """Record that a message from this member has arrived."""
        self.recent_active = True
        self.ticks_since_contact = 0

    def may_send(self, messages_max: int, bytes_max: int) -> bool:
        """Whether another message with entries may be sent now."""
        if self.state is ProgressState.REPLICATE:
            return len(self._inflight) < messages_max and self.inflight_bytes < bytes_max
        return self.state is ProgressState.PROBE and not self.probe_sent

    def sent(self, last_index: int, size_bytes: int) -> None:
        """Record that a message was sent whose last entry is at `last_index`."""
        if self.state is ProgressState.REPLICATE:
            if size_bytes:
                self.next = last_index + 1
                self._inflight.append((last_index, size_bytes))
                self.inflight_bytes += size_bytes
        else:
            self.probe_sent = True

    def accepted(self, index: int) -> bool:
        """Record that the follower's log matches up to `index`.

        Returns:
            Whether `match` has increased. A late or repeated answer does not change it.
        """
        inflight = self._inflight
        while inflight and inflight[0][0] <= index:
            self.inflight_bytes -= inflight.popleft()[1]
        self.next = max(self.next, index + 1)
        if index <= self.match:
            return False
        self.match = index
        self.ticks_since_progress = 0
        self.probe_sent = False
        return True

    def is_stale_rejection(self, previous_index: int) -> bool:
        """Whether a rejection belongs to a message that is no longer relevant."""
        if self.state is ProgressState.REPLICATE:
            return previous_index <= self.match
        return self.state is ProgressState.SNAPSHOT or self.next - 1 != previous_index

    def take_retry(self) -> bool:
        """Return whether the leader should probe for lost messages, and clear the flag.

        Called when the follower answers a heartbeat. It returns True at most once per periodic
        heartbeat, no matter how many additional heartbeats the reads cause.
        """
        due = self.retry_due
        self.retry_due = False
        if due:
            self.probe_sent = False
        return due and self.state is ProgressState.REPLICATE

    def become_probe(self, next_index: int) -> None:
        """Start to search for the last matching entry, beginning before `next_index`."""
        self._leave()
        self.state = ProgressState.PROBE
        self.next = max(next_index, self.match + 1)

    def become_replicate(self) -> None:
        """Start pipelining: the logs match up to `match`."""
        self._leave()
        self.state = ProgressState.REPLICATE
        self.next = self.match + 1

    def become_snapshot(self, index: int) -> None:
        """Stop sending entries until a snapshot up to `index` was sent."""
        self._leave()
        self.state = ProgressState.SNAPSHOT
        self.pending_snapshot = index

    def check(self, last_index: int) -> None:
        """Verify the invariants of the fields.

        Raises:
            InvariantError: An invariant is violated.
        """
        indexes = [index for index, _ in self._inflight]
        is_valid = (
            0 <= self.match < self.next <= last_index + 1
            and indexes == sorted(indexes)
            and self.inflight_bytes == sum(size for _, size in self._inflight)
            and (self.state is ProgressState.REPLICATE or not self._inflight)
            and (self.state is ProgressState.SNAPSHOT) == (self.pending_snapshot > 0)
            and (self.state is ProgressState.PROBE or not self.probe_sent)
        )
        if not is_valid:
            raise InvariantError(f"progress violates an invariant: {self!r}")

    def __repr__(self) -> str:
        return (
            f"Progress({self.state.name}, match={self.match}, next={self.next}, "
            f"inflight={list(self._inflight)}, snapshot={self.pending_snapshot})"
        )

    def _leave(self) -> None:
        self._inflight.clear()
        self.inflight_bytes = 0
        self.probe_sent = False
        self.pending_snapshot = 0
