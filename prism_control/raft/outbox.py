"""Messages and read results that wait for the next `Ready`."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from prism_control.raft.types import Message, ReadState


class Outbox:
    """Collects messages and read results until the next `Ready`, in the order of their creation."""

    def __init__(self) -> None:
        #: Only messages of a leader, which promise nothing that must first be on its own disk.
        self._now: list[Message] = []
        #: Messages that may be sent only when the log and hard state of the same `Ready` are
        #: durable.
        self._after_persist: list[Message] = []
        self._reads: list[ReadState] = []
        self._reads_dropped: list[int] = []

    def __bool__(self) -> bool:
        return bool(self._now or self._after_persist or self._reads or self._reads_dropped)

    def send_now(self, message: Message) -> None:
        """Queue a message that need not wait for the disk (thesis 10.2.1)."""
        self._now.append(message)

    def send_after_persist(self, message: Message) -> None:
        """Queue a message that must wait until everything before it is durable (§5.1, figure 2)."""
        self._after_persist.append(message)

    def read(self, state: ReadState) -> None:
        """Queue a read that may be served."""
        self._reads.append(state)

    def drop_reads(self, contexts: list[int]) -> None:
        """Queue the contexts of reads that will not be answered."""
        self._reads_dropped.extend(contexts)

    def discard_messages(self) -> None:
        """Drop all queued messages, because the term has increased since they were created.

        An acknowledgement of the old term might be sent after the new leader has truncated the log.
        It would confirm entries that no longer exist, and the old leader could commit them. Raft
        tolerates the loss of any message, so all of them are dropped.
        """
        self._now.clear()
        self._after_persist.clear()

    def take_messages(
        self, term_is_durable: bool
    ) -> tuple[tuple[Message, ...], tuple[Message, ...]]:
        """Return the messages to send now, and those to send after the write.

        If the current term is not yet on disk, all messages wait for the write. Otherwise this
        member could crash, campaign in the same term again, and lead it twice.
        """
        now = tuple(self._now)
        after = tuple(self._after_persist)
        self.discard_messages()
        return (now, after) if term_is_durable else ((), now + after)

    def take_reads(self) -> tuple[tuple[ReadState, ...], tuple[int, ...]]:
        """Return the reads that may be served, and the contexts of the dropped reads."""
        reads = tuple(self._reads)
        dropped = tuple(self._reads_dropped)
        self._reads.clear()
        self._reads_dropped.clear()
        return reads, dropped
