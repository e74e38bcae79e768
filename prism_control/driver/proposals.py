"""Entries that this leader has proposed and that are not applied yet."""

import time
from dataclasses import dataclass

from prism_contract.errors import OutcomeUnknownError
from prism_control.driver.interfaces import Batch
from prism_control.metrics import RaftMetrics
from prism_control.raft.types import Entry
from prism_control.state.commands import Proposal


@dataclass(slots=True)
class _Pending:
    term: int
    batch: Batch
    proposed_s: float


class PendingProposals:
    """Maps log indexes to the batches proposed there. Empty unless this member is the leader.

    Args:
        metrics: Counts proposals by result.
    """

    def __init__(self, metrics: RaftMetrics) -> None:
        self._metrics = metrics
        self._by_index: dict[int, _Pending] = {}

    def __len__(self) -> int:
        """Return the number of pending entries."""
        return len(self._by_index)

    def add(self, index: int, term: int, batch: Batch) -> None:
        """Record that `batch` was proposed as the entry at `index` in `term`."""
        self._by_index[index] = _Pending(term, batch, time.perf_counter())

    def decoded(self, entry: Entry) -> Proposal | None:
        """Return the decoded commands of an entry, or None if this member did not propose it.

        The index alone does not identify an entry: another leader may have written its own entry
        there. So the data must be the same object.
        """
        pending = self._by_index.get(entry.index)
        if pending is None or pending.batch.data is not entry.data:
            return None
        return pending.batch.proposal

    def complete(self, entry: Entry, result: object) -> None:
        """Return the result of an applied entry to its callers, if it was proposed here."""
        pending = self._by_index.pop(entry.index, None)
        if pending is None:
            return
        if pending.term != entry.term:
            self._metrics.proposals.labels("lost").inc()
            pending.batch.fail(_leadership_lost())
            return
        self._metrics.proposals.labels("committed").inc()
        self._metrics.commit_seconds.observe(time.perf_counter() - pending.proposed_s)
        pending.batch.resolve(result)

    def lose_leadership(self) -> None:
        """Fail all pending proposals: the next leader decides whether they are committed."""
        self.fail_all(_leadership_lost())

    def fail_all(self, error: Exception) -> None:
        """Fail all pending proposals with `error`. They may still be committed."""
        by_index = self._by_index
        self._by_index = {}
        for pending in by_index.values():
            self._metrics.proposals.labels("unknown").inc()
            pending.batch.fail(error)


def _leadership_lost() -> OutcomeUnknownError:
    return OutcomeUnknownError(
        "this control node lost leadership before the write was committed", retry_after_s=0.5
    )
