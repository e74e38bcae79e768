"""A queue of sandbox reports for the leader."""

import asyncio
import contextlib
import math
from typing import Final

from prism.agent.v1 import agent_pb2

from prism_agent import limits
from prism_contract.limits import BATCH_REPORTS_MAX, REPORT_BATCHES_IN_FLIGHT_MAX
from prism_daemon_base.fairness import QuietOwners

#: States that usually end within a fraction of a second, with the delays of their reports.
_TRANSIENT: Final = {
    agent_pb2.OBSERVED_STATE_STARTING: limits.REPORT_STARTING_S,
    agent_pb2.OBSERVED_STATE_STOPPING: limits.REPORT_STOPPING_S,
}
#: States after which no client waits to use the sandbox.
_ENDED: Final = frozenset({agent_pb2.OBSERVED_STATE_STOPPED, agent_pb2.OBSERVED_STATE_DELETED})
#: Sequence number of a report that was not sent yet.
_UNSENT: Final = 0
#: A burst is in progress if the mean time between two urgent reports is below this value. A client
#: that creates and deletes sandboxes sequentially is slower: about 50 a second.
_BURST_INTERVAL_S: Final = 0.016
#: A longer interval between two urgent reports counts as this long in the mean.
_INTERVAL_MAX_S: Final = 0.1
#: Weight of the newest interval in the moving mean.
_INTERVAL_WEIGHT: Final = 0.05


class ReportQueue:
    """Holds the latest report about each sandbox until the leader acknowledges it.

    A newer report replaces an older one about the same sandbox, so the number of sandboxes limits
    the size of the queue.

    A message costs much more than a report in it, so reports are batched:

    - An urgent report, such as READY, is sent at once if no other urgent report was sent shortly
      before, or if only other projects had some. Otherwise it waits a moment, and longer during a
      burst.
    - A report that a sandbox has ended waits longer, because it can often be sent with another one.
    - A report of a transient state waits to see whether the sandbox stays in that state, even if
      other reports are sent meanwhile.

    If the leader has not acknowledged `REPORT_BATCHES_IN_FLIGHT_MAX` batches, further reports wait
    here. In the stream they would block the heartbeats behind them.

    Invariant: a report is in `_pending`, in one batch of `_sent`, or was acknowledged.
    """

    def __init__(self) -> None:
        self._pending: dict[str, agent_pb2.SandboxReport] = {}
        #: Batches without an acknowledgement, by sequence number.
        self._sent: dict[int, dict[str, agent_pb2.SandboxReport]] = {}
        #: Loop time at which a pending report of a transient state is due, by sandbox ID.
        self._transient_due_s: dict[str, float] = {}
        #: Invariant: maps each sandbox to the batch that holds its latest report.
        self._latest: dict[str, int] = {}
        self._changed = asyncio.Event()
        self._sequence = 0
        #: Loop time at which the next batch is due.
        self._due_s = math.inf
        #: Loop times of the last batch, and of the last batch with an urgent report.
        self._last_batch_s = self._last_urgent_batch_s = -math.inf
        #: Loop time at which the last urgent report was added.
        self._last_urgent_put_s = -math.inf
        #: The average time between two urgent reports.
        self._mean_interval_s = _INTERVAL_MAX_S
        self._projects = QuietOwners()

    def put(self, report: agent_pb2.SandboxReport, delay_s: float = 0.0, project: str = "") -> None:
        """Add a report, and replace an unsent one about the same sandbox.

        Args:
            report: The report.
            delay_s: Minimum delay; the report may still go earlier together with another one.
            project: The project of the sandbox.
        """
        sandbox_id = report.sandbox_id
        self._pending[sandbox_id] = report
        self._latest[sandbox_id] = _UNSENT
        now_s = asyncio.get_running_loop().time()
        due_s = max(self._due_time_s(report.state, project, now_s), now_s + delay_s)
        if report.state in _TRANSIENT:
            self._transient_due_s[sandbox_id] = due_s
        else:
            self._transient_due_s.pop(sandbox_id, None)
        if due_s < self._due_s or len(self._pending) == BATCH_REPORTS_MAX:
            self._due_s = min(due_s, self._due_s)
            self._changed.set()

    def _due_time_s(
        self, state: agent_pb2.ObservedState.ValueType, project: str, now_s: float
    ) -> float:
        """Return the loop time at which a new report of a state is due."""
        if state in _TRANSIENT:
            return now_s + _TRANSIENT[state]
        if state in _ENDED:
            return max(now_s, self._last_batch_s + limits.REPORT_LINGER_MAX_S)
        if self._projects.record(project, now_s):
            return now_s
        interval_s = min(now_s - self._last_urgent_put_s, _INTERVAL_MAX_S)
        self._mean_interval_s += _INTERVAL_WEIGHT * (interval_s - self._mean_interval_s)
        self._last_urgent_put_s = now_s
        is_burst = self._mean_interval_s < _BURST_INTERVAL_S
        linger_s = limits.REPORT_LINGER_MAX_S if is_burst else limits.REPORT_LINGER_S
        return max(now_s, self._last_urgent_batch_s + linger_s)

    async def next_batch(self) -> agent_pb2.ReportBatch:
        """Wait until reports are due, and return them as one message of limited size."""
        await self._wait_until_due()
        batch: dict[str, agent_pb2.SandboxReport] = {}
        self._sequence += 1
        for sandbox_id in self._due_reports()[:BATCH_REPORTS_MAX]:
            batch[sandbox_id] = self._pending.pop(sandbox_id)
            self._transient_due_s.pop(sandbox_id, None)
            self._latest[sandbox_id] = self._sequence
        self._sent[self._sequence] = batch
        self._update_times(batch)
        return agent_pb2.ReportBatch(sequence=self._sequence, reports=batch.values())

    def _due_reports(self) -> list[str]:
        """Return the sandboxes to report now, except those that just entered a transient state.

        A report of a transient state costs a write on every control node, even if it is sent with
        other reports.
        """
        now_s = asyncio.get_running_loop().time()
        due = [key for key in self._pending if self._transient_due_s.get(key, now_s) <= now_s]
        # If nothing else is due, the queue is full of transient states: send those.
        return due or list(self._pending)

    def _update_times(self, batch: dict[str, agent_pb2.SandboxReport]) -> None:
        """Record when a batch was sent, and compute when the next one is due."""
        self._last_batch_s = asyncio.get_running_loop().time()
        self._due_s = min(
            (self._transient_due_s.get(key, self._last_batch_s) for key in self._pending),
            default=math.inf,
        )
        if any(
            each.state not in _TRANSIENT and each.state not in _ENDED for each in batch.values()
        ):
            self._last_urgent_batch_s = self._last_batch_s

    @property
    def _can_send(self) -> bool:
        return bool(self._pending) and len(self._sent) < REPORT_BATCHES_IN_FLIGHT_MAX

    async def _wait_until_due(self) -> None:
        while not self._can_send or (
            len(self._pending) < BATCH_REPORTS_MAX
            and self._due_s > asyncio.get_running_loop().time()
        ):
            self._changed.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(self._due_s if self._can_send else None):
                    await self._changed.wait()

    def acknowledge(self, sequence: int) -> list[agent_pb2.SandboxReport]:
        """Remove a batch; return those of its reports that are still the latest of a sandbox."""
        if len(self._sent) == REPORT_BATCHES_IN_FLIGHT_MAX:
            self._changed.set()
        latest: list[agent_pb2.SandboxReport] = []
        for sandbox_id, report in self._sent.pop(sequence, {}).items():
            if self._latest.get(sandbox_id) == sequence:
                del self._latest[sandbox_id]
                latest.append(report)
        return latest

    def resend(self) -> None:
        """Queue all reports without an acknowledgement again, for a new session."""
        unacknowledged: dict[str, agent_pb2.SandboxReport] = {}
        for sequence, batch in self._sent.items():
            unacknowledged.update(
                {k: v for k, v in batch.items() if self._latest.get(k) == sequence}
            )
        self._sent.clear()
        self._sequence = 0
        self._pending = {**unacknowledged, **self._pending}
        self._latest = dict.fromkeys(self._pending, _UNSENT)
        self._transient_due_s.clear()
        if self._pending:
            self._due_s = -math.inf
            self._changed.set()
