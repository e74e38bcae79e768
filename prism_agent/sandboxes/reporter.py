"""Reports the state of sandboxes to the leader, and to clients that wait on this node."""

from collections.abc import Callable
from typing import Final

from prism.agent.v1 import agent_pb2

from prism_agent import limits
from prism_agent.reconciler.model import IDLE_TIMEOUT, UP, Phase, Sandbox
from prism_agent.sandboxes.reports import ReportQueue
from prism_agent.sandboxes.state import AgentState
from prism_contract.causes import DATA_UNAVAILABLE
from prism_daemon_base.notifier import KeyedNotifier

_OBSERVED_STATES: Final = {
    Phase.QUEUED: agent_pb2.OBSERVED_STATE_STARTING,
    Phase.PULLING: agent_pb2.OBSERVED_STATE_STARTING,
    Phase.STARTING: agent_pb2.OBSERVED_STATE_STARTING,
    Phase.RESTORING: agent_pb2.OBSERVED_STATE_STARTING,
    Phase.READY: agent_pb2.OBSERVED_STATE_READY,
    # While it is being paused or resumed, a sandbox is reported in its previous state: the new one
    # holds only when the kernel has frozen or thawed all its processes.
    Phase.PAUSING: agent_pb2.OBSERVED_STATE_READY,
    Phase.PAUSED: agent_pb2.OBSERVED_STATE_PAUSED,
    Phase.RESUMING: agent_pb2.OBSERVED_STATE_PAUSED,
    # The leader has requested the save, and needs only its outcome.
    Phase.SAVING: agent_pb2.OBSERVED_STATE_READY,
    Phase.STOPPING: agent_pb2.OBSERVED_STATE_STOPPING,
    Phase.STOPPED: agent_pb2.OBSERVED_STATE_STOPPED,
    Phase.FAILED: agent_pb2.OBSERVED_STATE_FAILED,
    # The protocol has no state for this phase.
    Phase.DELETING: agent_pb2.OBSERVED_STATE_STOPPING,
    Phase.DELETED: agent_pb2.OBSERVED_STATE_DELETED,
}


def build_report(sandbox: Sandbox, phase: Phase | None = None) -> agent_pb2.SandboxReport:
    """Return a report about a sandbox for the leader.

    Args:
        sandbox: The sandbox as the reconciler holds it.
        phase: The phase to report; None means the sandbox's own.
    """
    # Setting fields is faster than passing them to the constructor.
    report = agent_pb2.SandboxReport()
    wanted = sandbox.wanted
    report.sandbox_id = wanted.sandbox_id
    report.placed_epoch = wanted.placed_epoch
    report.state = _OBSERVED_STATES[phase or sandbox.phase]
    if sandbox.is_frozen and report.state == agent_pb2.OBSERVED_STATE_PAUSED:
        report.state = agent_pb2.OBSERVED_STATE_READY
    report.runtime = sandbox.runtime
    report.epoch = max(0, sandbox.epoch)
    if sandbox.memory_format:
        report.memory_format = sandbox.memory_format
    if sandbox.has_memory and report.state == agent_pb2.OBSERVED_STATE_STOPPED:
        report.state = agent_pb2.OBSERVED_STATE_SAVED
    if sandbox.restored_epoch:
        report.restored_epoch = sandbox.restored_epoch
    if wanted.restore is not None:
        report.restore_failure = sandbox.restore_failure
    if sandbox.reason:
        report.reason = sandbox.reason
        report.message = sandbox.message
    elif sandbox.is_paused_as_idle and sandbox.phase is Phase.PAUSED:
        report.reason = IDLE_TIMEOUT
        report.message = "it was not used for its idle timeout"
    return report


class Reporter:
    """Reports each state of a sandbox only after it is written to the journal.

    Args:
        state: The sandboxes on this node.
        reports: Queue of reports for the leader.
    """

    def __init__(self, state: AgentState, reports: ReportQueue) -> None:
        self._state = state
        self._reports = reports
        #: Notified with a sandbox ID when there is a new report about that sandbox.
        self._changes = KeyedNotifier()

    def report(self, sandbox_id: str) -> None:
        """Report the state of a sandbox after the current journal batch."""
        self._state.batch.call_after_write(sandbox_id, self._queue)

    def is_up(self, sandbox_id: str) -> bool:
        """Return whether a sandbox is running or paused, and may be reported as such."""
        sandbox = self._state.reconciler.sandboxes.get(sandbox_id)
        return sandbox is not None and sandbox.phase in UP and self._can_report_phase(sandbox)

    async def wait_until(self, sandbox_id: str, condition: Callable[[], bool]) -> None:
        """Wait until a condition holds. It is checked after each report about a sandbox."""
        while not condition():
            await self._changes.wait(sandbox_id)

    def build(self, sandbox: Sandbox) -> agent_pb2.SandboxReport:
        """Return the report about a sandbox that the leader may get now."""
        handle = self._state.handles.get(sandbox.sandbox_id)
        phase = sandbox.phase if self._can_report_phase(sandbox) else Phase.STARTING
        report = build_report(sandbox, phase)
        if handle and handle.record.image.startswith("sha256:") and phase is not Phase.RESTORING:
            report.image_digest = handle.record.image
        if handle and handle.failed_read and phase is Phase.READY and not report.reason:
            report.reason = DATA_UNAVAILABLE
            report.message = handle.failed_read
        if handle and handle.execs_or_none and phase in (Phase.PAUSED, Phase.STOPPED):
            report.last_activity_time.FromNanoseconds(handle.execs.activity.last_time_ns())
        return report

    def _can_report_phase(self, sandbox: Sandbox) -> bool:
        """Return whether the leader may learn the sandbox's phase now.

        A running sandbox is reported only after its record is synced to disk, so that the record
        survives a crash of the machine.
        """
        if sandbox.phase not in UP:
            return True
        handle = self._state.handles.get(sandbox.sandbox_id)
        return handle is None or self._state.journal.synced >= handle.start_position

    def _queue(self, sandbox_id: str) -> None:
        sandbox = self._state.reconciler.sandboxes.get(sandbox_id)
        if sandbox is None:
            return
        if self._can_report_phase(sandbox):
            # Clients that wait on this node for the sandbox are served before the leader.
            has_waiters = self._changes.notify(sandbox_id)
            delay_s = limits.REPORT_IN_USE_DELAY_S if has_waiters else 0.0
            self._reports.put(self.build(sandbox), delay_s, sandbox.wanted.project)
        else:
            self._state.batch.call_after_sync(sandbox_id, self._queue)
