"""Decides which actions bring this node's sandboxes to the state that the leader wants.

Pure code: assignments and outcomes go in, actions come out. `prism_agent.sandboxes` performs the
actions and calls back with their outcomes. At most one action is in progress for each sandbox, so
the handlers need no locks between them. All calls are idempotent by sandbox ID and epoch.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from prism_agent.reconciler.actions import (
    Action,
    CancelPull,
    Delete,
    Discard,
    Forget,
    Pause,
    PrepareRestore,
    PullImage,
    Report,
    Resize,
    Resume,
    Save,
    ShortenGrace,
    UpdateRecord,
)
from prism_agent.reconciler.model import (
    IDLE_TIMEOUT,
    LEASE_EXPIRED,
    LIMITS_NOT_HELD,
    PULLING_IMAGE,
    UP,
    Desired,
    Phase,
    Sandbox,
    WantedSandbox,
)
from prism_agent.reconciler.transitions import Transitions

#: Desired states without processes.
_NOT_RUNNING: Final = frozenset({Desired.STOPPED, Desired.SAVED})


@dataclass(slots=True)
class Reconciler(Transitions):
    """The sandboxes of one node, and the decisions about them.

    Args:
        starts_max: Maximum number of starts in progress. More would only make each of them slower.
        term: Highest leader term that this node has seen.
    """

    term: int = 0

    # ── sandboxes from the journal ──

    def adopt(self, sandbox: Sandbox, alive: bool) -> list[Action]:
        """Take over a sandbox from the journal, and continue the action that was in progress.

        Args:
            sandbox: The sandbox as the journal holds it.
            alive: Its processes still run.
        """
        self.sandboxes[sandbox.sandbox_id] = sandbox
        actions = self._continue(sandbox, alive)
        if sandbox.phase in UP and sandbox.reason == LIMITS_NOT_HELD:
            actions.append(Resize(sandbox.sandbox_id))
        return actions

    def _continue(self, sandbox: Sandbox, alive: bool) -> list[Action]:
        match sandbox.phase:
            case Phase.DELETING:
                return [Delete(sandbox.sandbox_id, sandbox.wanted.grace_s)]
            case Phase.STOPPING:
                return [self._stop(sandbox)]
            case Phase.RESTORING:
                return [Discard(sandbox.sandbox_id)]
            case Phase.QUEUED | Phase.PULLING | Phase.STARTING:
                return self._enqueue(sandbox)
            case _ if sandbox.phase in UP and not alive:
                return self._fail(
                    sandbox, "PROCESS_LOST", "its processes ended while prism-agent was down"
                )
            case Phase.PAUSING:
                return [Pause(sandbox.sandbox_id)]
            case Phase.RESUMING if self.is_fenced(sandbox.wanted):
                return [self._pause(sandbox, by_node=sandbox.is_frozen)]
            case Phase.RESUMING:
                return [Resume(sandbox.sandbox_id)]
            case Phase.SAVING:
                return [Save(sandbox.sandbox_id)]
            case _:
                return []

    # ── assignments from the leader ──

    def accepts_term(self, term: int) -> bool:
        """Record a leader's term. Return False if a higher term was seen before."""
        if term < self.term:
            return False
        self.term = term
        return True

    def assign(
        self, term: int, assignments: Iterable[WantedSandbox], complete: bool
    ) -> list[Action]:
        """Apply assignments of the leader of a term; ignore them if that term is over.

        Args:
            term: The leader's term.
            assignments: The desired state of some sandboxes.
            complete: These are all assignments of this node: delete every other sandbox.
        """
        if not self.accepts_term(term):
            return []
        actions: list[Action] = []
        assigned: set[str] = set()
        for assignment in assignments:
            assigned.add(assignment.sandbox_id)
            actions += self._assign(assignment)
        if complete:
            for sandbox_id in sorted(self.sandboxes.keys() - assigned):
                actions += self._remove_unknown(self.sandboxes[sandbox_id])
        return actions

    def give_up(self, sandbox_ids: Iterable[str]) -> list[Action]:
        """Delete the stopped sandboxes of a move to this node that was cancelled."""
        known = (self.sandboxes[each] for each in sandbox_ids if each in self.sandboxes)
        return [action for sandbox in known for action in self._remove_unknown(sandbox)]

    def _remove_unknown(self, sandbox: Sandbox) -> list[Action]:
        """Delete a sandbox that the leader does not assign to this node."""
        if sandbox.phase is Phase.DELETED:
            return [Report(sandbox.sandbox_id)]
        sandbox.successor = None
        sandbox.reason = "NOT_ASSIGNED"
        sandbox.message = "the control plane has not assigned it to this node"
        return self._delete(sandbox, grace_s=0.0)

    def _assign(self, new: WantedSandbox) -> list[Action]:
        sandbox = self.sandboxes.get(new.sandbox_id)
        if sandbox is None:
            return self._add(new)
        if new.placed_epoch < sandbox.placed_epoch:
            return []
        if new.placed_epoch > sandbox.placed_epoch:
            return self._supersede(sandbox, new)
        if sandbox.phase is Phase.DELETED:
            return [Report(new.sandbox_id)]
        if sandbox.phase is Phase.DELETING:
            if new.desired is Desired.DELETED:
                return [ShortenGrace(new.sandbox_id, new.grace_s)]
            return []
        return self._converge(sandbox, new)

    def _add(self, new: WantedSandbox) -> list[Action]:
        """Apply the first assignment of a sandbox that has nothing on this node."""
        if new.desired is Desired.RUNNING:
            sandbox = self.sandboxes[new.sandbox_id] = Sandbox(new, Phase.QUEUED)
            return self._enqueue(sandbox)
        phase = Phase.DELETED if new.desired is Desired.DELETED else Phase.FAILED
        sandbox = self.sandboxes[new.sandbox_id] = Sandbox(new, phase, new.epoch)
        if phase is Phase.FAILED:
            sandbox.reason = "FILES_LOST"
            sandbox.message = "its files are not on this node"
        return [Report(new.sandbox_id)]

    def _supersede(self, sandbox: Sandbox, new: WantedSandbox) -> list[Action]:
        """Delete a sandbox, then begin its next placement without any files."""
        if sandbox.phase is Phase.DELETED:
            del self.sandboxes[new.sandbox_id]
            return self._add(new)
        sandbox.successor = new
        return self._delete(sandbox, grace_s=0.0)

    def _converge(self, sandbox: Sandbox, new: WantedSandbox) -> list[Action]:
        """Replace the assignment of a sandbox, and act on the differences."""
        old = sandbox.wanted
        if old.desired is Desired.DELETED and new.desired is not Desired.DELETED:
            # A delete, for example after an expired TTL, cannot be undone.
            return []
        if not new.spec:
            new = new.with_spec_of(old)
        if new.epoch == sandbox.restored_epoch:
            new = new.restored()  # the leader has not got the report yet
        sandbox.wanted = new
        is_resumed = new.resume_count != old.resume_count or new.epoch > old.epoch
        if is_resumed or new.desired is not Desired.RUNNING:
            sandbox.is_paused_as_idle = False
        actions: list[Action] = []
        has_new_pins = new.pin != old.pin or new.mounted != old.mounted
        if new.expire_time_s != old.expire_time_s or has_new_pins:
            actions.append(UpdateRecord(sandbox.sandbox_id))
        if new.spec != old.spec:
            actions.append(self._resize(sandbox))
        if new.desired is Desired.DELETED:
            if sandbox.reason == IDLE_TIMEOUT:  # it explains the stop, and not the delete
                sandbox.reason = sandbox.message = ""
            return self._delete(sandbox)
        if new.desired in _NOT_RUNNING:
            return actions + self._converge_stopped(sandbox)
        if new.epoch < old.epoch:
            # A delayed copy of an older assignment.
            sandbox.wanted = old
            return actions
        if has_new_pins and sandbox.phase is Phase.PULLING:
            actions += CancelPull(sandbox.sandbox_id), PullImage(sandbox.sandbox_id)
        if new.desired is Desired.PAUSED:
            return actions + self._converge_paused(sandbox)
        if sandbox.phase is Phase.READY and old.desired in (Desired.PAUSED, Desired.SAVED):
            # The leader may believe that the sandbox is paused: the pause failed or was short.
            if sandbox.reason != LIMITS_NOT_HELD:
                sandbox.reason = sandbox.message = ""
            actions.append(Report(sandbox.sandbox_id))
        return actions + self._converge_running(sandbox)

    def _resize(self, sandbox: Sandbox) -> Action:
        sandbox.resize_due = sandbox.phase is Phase.STARTING
        if sandbox.phase in UP and not sandbox.reason:
            # The journal stores this reason before the limits are set. If this agent process ends
            # too early, the next one sets them.
            sandbox.reason = LIMITS_NOT_HELD
            sandbox.message = "its limits are being changed"
        return Resize(sandbox.sandbox_id)

    def _converge_paused(self, sandbox: Sandbox) -> list[Action]:
        if sandbox.wanted.epoch > sandbox.epoch:
            # The agent has missed a stop and a start, which it must do before the pause.
            return self._converge_running(sandbox)
        match sandbox.phase:
            case Phase.READY:
                return [self._pause(sandbox)]
            case Phase.PAUSED:
                sandbox.is_paused_by_node = False
                if sandbox.reason in ("RESUME_FAILED", "PAUSE_FAILED"):
                    # The leader knows of the failure, and wants the sandbox paused again.
                    sandbox.reason = sandbox.message = ""
                return [Report(sandbox.sandbox_id)]
            case _:
                return []

    def _converge_stopped(self, sandbox: Sandbox) -> list[Action]:
        # If the stop overtakes a start, that start counts as done: the leader ignores reports
        # with an older epoch.
        sandbox.epoch = max(sandbox.epoch, sandbox.wanted.epoch)
        match sandbox.phase:
            case Phase.READY | Phase.PAUSED:
                return [self._end(sandbox)]
            case Phase.QUEUED:
                self._dequeue(sandbox.sandbox_id)
                sandbox.phase = Phase.STOPPED
                return [self._report_stopped(sandbox)]
            case Phase.PULLING:
                sandbox.phase = Phase.STOPPED
                sandbox.reason = sandbox.message = ""
                return [CancelPull(sandbox.sandbox_id), self._report_stopped(sandbox)]
            case Phase.STOPPING:
                return [ShortenGrace(sandbox.sandbox_id, sandbox.wanted.grace_s)]
            case Phase.STOPPED | Phase.FAILED:
                # An earlier report may have had an older epoch.
                return [self._report_stopped(sandbox)]
            case _:
                return []

    def _converge_running(self, sandbox: Sandbox) -> list[Action]:
        if (restore := sandbox.wanted.restore) is not None:
            # Until the leader knows the outcome, the sandbox neither starts nor resumes.
            epoch = sandbox.wanted.epoch
            if not sandbox.awaits_restore or sandbox.preparing_epoch == epoch:
                return []
            sandbox.preparing_epoch = epoch
            sandbox.restore_failure = ""
            return [PrepareRestore(sandbox.sandbox_id, epoch, restore)]
        if sandbox.wanted.epoch <= sandbox.epoch:
            paused = sandbox.phase is Phase.PAUSED and sandbox.wanted.desired is Desired.RUNNING
            if sandbox.is_paused_as_idle:
                return []
            return [self._resume(sandbox)] if paused and not self.is_fenced(sandbox.wanted) else []
        match sandbox.phase:
            case Phase.READY | Phase.PAUSED:
                # A higher epoch means that the agent has missed a stop: stop first.
                return [self._stop(sandbox)]
            case Phase.STOPPED | Phase.FAILED:
                return self._enqueue(sandbox)
            case _:
                return []

    def _start_again_if_missed(self, sandbox: Sandbox) -> list[Action]:
        """Act on a newer start that was assigned during the action that has just ended."""
        wanted = sandbox.wanted
        must_run = wanted.desired in (Desired.RUNNING, Desired.PAUSED)
        if must_run and wanted.restore is None and wanted.epoch > sandbox.epoch:
            return self._converge_running(sandbox)
        return []

    # ── outcomes of actions, and events on the node ──

    def started(self, sandbox_id: str, runtime: str, memory_format: str = "") -> list[Action]:
        """Handle a successful `Start`: the sandbox accepts execs."""
        sandbox = self.sandboxes[sandbox_id]
        self._end_start(sandbox_id)
        sandbox.phase = Phase.READY
        sandbox.runtime = runtime
        sandbox.memory_format = memory_format
        sandbox.has_memory = False
        sandbox.is_paused_as_idle = False
        actions = self._start_next()
        if sandbox.must_be_deleted:
            return actions + self._delete(sandbox)
        if sandbox.wanted.desired in _NOT_RUNNING:
            return [*actions, self._end(sandbox)]
        sandbox.reason = sandbox.message = ""
        actions.append(Report(sandbox_id))
        if sandbox.resize_due:
            sandbox.resize_due = False
            actions.append(Resize(sandbox_id))
        if sandbox.wanted.desired is Desired.PAUSED:
            actions.append(self._pause(sandbox))
        return actions + self._freeze_if_fenced(sandbox) + self._start_again_if_missed(sandbox)

    def start_failed(
        self, sandbox_id: str, reason: str, message: str, *, has_memory: bool = False
    ) -> list[Action]:
        """Handle a failed `Start`, after all processes of the sandbox were killed.

        A sandbox that was started before stays STOPPED. Its owner can start it again, for example
        when the node's disk has space, and then still has all files.
        """
        sandbox = self.sandboxes[sandbox_id]
        self._end_start(sandbox_id)
        actions = self._fail(sandbox, reason, message)
        if not sandbox.is_first_start:
            sandbox.phase = Phase.STOPPED
            sandbox.has_memory = has_memory
        if sandbox.must_be_deleted:
            actions = self._delete(sandbox)
        elif sandbox.has_memory:
            actions = [self._report_stopped(sandbox)]
        return self._start_next() + actions + self._start_again_if_missed(sandbox)

    def start_is_slow(self, sandbox_id: str) -> list[Action]:
        """Handle a `Start` that may take minutes. It no longer counts for `starts_max`."""
        self._starting.discard(sandbox_id)
        self._slow_starts.add(sandbox_id)
        return self._start_next()

    def image_missing(self, sandbox_id: str) -> list[Action]:
        """Handle a `Start` that must wait until the node has the image.

        The sandbox no longer counts for `starts_max`, because a pull can take minutes.
        """
        sandbox = self.sandboxes[sandbox_id]
        self._end_start(sandbox_id)
        sandbox.phase = Phase.PULLING
        actions = self._start_next()
        if sandbox.must_be_deleted:
            return actions + self._delete(sandbox)
        if sandbox.wanted.desired in _NOT_RUNNING:
            sandbox.phase = Phase.FAILED if sandbox.reason else Phase.STOPPED
            return [*actions, self._report_stopped(sandbox)]
        sandbox.reason = PULLING_IMAGE
        sandbox.message = ""
        return [*actions, Report(sandbox_id), PullImage(sandbox_id)]

    def pull_progressed(self, sandbox_id: str, message: str) -> list[Action]:
        """Handle the progress of a `PullImage`."""
        sandbox = self.sandboxes.get(sandbox_id)
        if sandbox is None or sandbox.phase is not Phase.PULLING or sandbox.message == message:
            return []
        sandbox.message = message
        return [Report(sandbox_id)]

    def pulled(self, sandbox_id: str) -> list[Action]:
        """Handle a successful `PullImage`: the sandbox can start."""
        sandbox = self.sandboxes.get(sandbox_id)
        if sandbox is None or sandbox.phase is not Phase.PULLING:
            return []
        return self._enqueue(sandbox)

    def pull_failed(self, sandbox_id: str, reason: str, message: str) -> list[Action]:
        """Handle a failed `PullImage`."""
        sandbox = self.sandboxes.get(sandbox_id)
        if sandbox is None or sandbox.phase is not Phase.PULLING:
            return []
        actions = self._fail(sandbox, reason, message)
        if not sandbox.is_first_start:
            # It keeps its files, and its owner can start or restore it again.
            sandbox.phase = Phase.STOPPED
            actions = [self._report_stopped(sandbox)]
        return actions + self._start_again_if_missed(sandbox)

    def restore_prepared(self, sandbox_id: str, epoch: int, failure: str | None) -> list[Action]:
        """Apply or reject a restore after its `PrepareRestore`. `failure` is None on success.

        Call this while no other action is in progress. In both cases its epoch counts as done.
        """
        sandbox = self.sandboxes.get(sandbox_id)
        if sandbox is None or not sandbox.awaits_restore:
            return []
        if epoch != sandbox.wanted.epoch:
            return []
        if sandbox.phase not in (Phase.READY, Phase.PAUSED, Phase.STOPPED):
            failure = failure or f"it is {sandbox.phase.value}"
        sandbox.epoch = epoch
        sandbox.restore_failure = failure or ""
        if failure is not None:
            return [Report(sandbox_id)]
        sandbox.wanted = sandbox.wanted.restored()
        sandbox.restored_epoch = epoch
        sandbox.phase = Phase.RESTORING
        sandbox.has_memory = False
        sandbox.reason = sandbox.message = ""
        return [Discard(sandbox_id)]

    def discarded(self, sandbox_id: str) -> list[Action]:
        """Handle the end of a `Discard`: the sandbox has neither processes nor files."""
        sandbox = self.sandboxes[sandbox_id]
        sandbox.phase = Phase.FAILED if sandbox.reason else Phase.STOPPED
        if sandbox.must_be_deleted:
            return self._delete(sandbox)
        if sandbox.wanted.desired in _NOT_RUNNING:
            return [Report(sandbox_id)]
        return self._enqueue(sandbox)

    def paused(self, sandbox_id: str) -> list[Action]:
        """Handle a successful `Pause`."""
        return self._finish_pause(sandbox_id, Phase.PAUSING, Phase.PAUSED, "", "")

    def pause_failed(self, sandbox_id: str, message: str) -> list[Action]:
        """Handle a failed `Pause`. It is repeated when the leader sends the assignment again."""
        return self._finish_pause(sandbox_id, Phase.PAUSING, Phase.READY, "PAUSE_FAILED", message)

    def resumed(self, sandbox_id: str) -> list[Action]:
        """Handle a successful `Resume`: the sandbox accepts execs."""
        return self._finish_pause(sandbox_id, Phase.RESUMING, Phase.READY, "", "")

    def resume_failed(self, sandbox_id: str, message: str) -> list[Action]:
        """Handle a failed `Resume`: the processes are still frozen."""
        return self._finish_pause(
            sandbox_id, Phase.RESUMING, Phase.PAUSED, "RESUME_FAILED", message
        )

    def saved(self, sandbox_id: str) -> list[Action]:
        """Handle a successful `Save`: no process of the sandbox runs."""
        sandbox = self.sandboxes[sandbox_id]
        sandbox.phase = Phase.STOPPED
        sandbox.has_memory = True
        if sandbox.must_be_deleted:
            return self._delete(sandbox)
        if sandbox.wanted.desired is Desired.STOPPED:
            return [self._report_stopped(sandbox)]
        sandbox.reason = sandbox.message = ""
        return [Report(sandbox_id), *self._converge_running(sandbox)]

    def save_failed(self, sandbox_id: str, message: str, *, is_paused: bool) -> list[Action]:
        """Handle a failed `Save`: the sandbox is as before, and the leader decides what follows."""
        after = Phase.PAUSED if is_paused else Phase.READY
        return self._finish_pause(sandbox_id, Phase.SAVING, after, "PAUSE_FAILED", message)

    def _finish_pause(
        self, sandbox_id: str, before: Phase, after: Phase, reason: str, message: str
    ) -> list[Action]:
        """Change the phase after a `Pause` or `Resume`, then act on newer assignments."""
        sandbox = self.sandboxes.get(sandbox_id)
        if sandbox is None or sandbox.phase is not before:
            return []
        sandbox.phase = after
        sandbox.is_paused_as_idle &= after is Phase.PAUSED
        if sandbox.must_be_deleted:
            return self._delete(sandbox)
        if reason and before is Phase.PAUSING and self.is_fenced(sandbox.wanted):
            sandbox.reason = LEASE_EXPIRED
            sandbox.message = f"its node had no lease, and could not freeze it: {message}"
            return [self._stop(sandbox, grace_s=0.0)]
        wanted = sandbox.wanted.desired
        if reason or wanted is Desired.PAUSED:
            sandbox.is_paused_by_node = False
        if wanted is Desired.STOPPED or (wanted is Desired.SAVED and before is not Phase.SAVING):
            return [self._end(sandbox)]
        if reason or sandbox.reason != LIMITS_NOT_HELD:
            sandbox.reason = reason
            sandbox.message = message
        actions: list[Action] = [Report(sandbox_id), *self._freeze_if_fenced(sandbox)]
        if reason:
            return actions
        if sandbox.wanted.desired is Desired.PAUSED and after is Phase.READY:
            return actions + self._converge_paused(sandbox)
        return actions + self._converge_running(sandbox)

    def resized(self, sandbox_id: str, failure: str | None) -> list[Action]:
        """Handle the outcome of a `Resize`; `failure` says why a limit is not set, or is None."""
        sandbox = self.sandboxes.get(sandbox_id)
        if sandbox is None or sandbox.phase not in UP:
            return []
        reason, message = ("", "") if failure is None else (LIMITS_NOT_HELD, failure)
        if sandbox.reason not in ("", LIMITS_NOT_HELD) or (sandbox.reason, sandbox.message) == (
            reason,
            message,
        ):
            return []
        sandbox.reason = reason
        sandbox.message = message
        return [Report(sandbox_id)]

    def stopped(self, sandbox_id: str) -> list[Action]:
        """Handle the end of a `Stop`: no process of the sandbox runs."""
        sandbox = self.sandboxes[sandbox_id]
        if sandbox.phase is not Phase.STOPPING:
            return []
        sandbox.phase = Phase.FAILED if sandbox.stop_is_failure else Phase.STOPPED
        sandbox.has_memory = False
        if sandbox.must_be_deleted:
            return self._delete(sandbox)
        actions: list[Action] = [Report(sandbox_id)]
        if sandbox.wanted.desired in (Desired.RUNNING, Desired.PAUSED):
            actions += self._converge_running(sandbox)
        return actions

    def deleted(self, sandbox_id: str) -> list[Action]:
        """Handle the end of a `Delete`: nothing of the sandbox is left."""
        sandbox = self.sandboxes[sandbox_id]
        sandbox.phase = Phase.DELETED
        if sandbox.successor is not None:
            del self.sandboxes[sandbox_id]
            return self._add(sandbox.successor)
        return [Report(sandbox_id)]

    def died(self, sandbox_id: str, reason: str, message: str) -> list[Action]:
        """Handle the unexpected end of a sandbox's supervisor. Its owner can start it again.

        Args:
            sandbox_id: The sandbox.
            reason: Stable code for the cause.
            message: Human-readable explanation.
        """
        sandbox = self.sandboxes.get(sandbox_id)
        if sandbox is None or sandbox.phase not in UP:
            return []
        if sandbox.must_be_deleted:
            # The delete has waited for a pause, resume or save, which now has no outcome.
            sandbox.phase = Phase.STOPPED
            return self._delete(sandbox)
        actions = self._fail(sandbox, reason, message)
        sandbox.phase = Phase.STOPPED
        return actions + self._start_again_if_missed(sandbox)

    def expired(self, sandbox_id: str, reason: str, message: str) -> list[Action]:
        """Delete a sandbox whose TTL or idle timeout has passed, without waiting for the leader."""
        sandbox = self.sandboxes.get(sandbox_id)
        if sandbox is None or sandbox.phase in (Phase.DELETING, Phase.DELETED):
            return []
        sandbox.reason = reason
        sandbox.message = message
        return self._delete(sandbox)

    def idled(self, sandbox_id: str, message: str, *, pauses: bool = False) -> list[Action]:
        """Stop or pause a sandbox whose idle timeout has passed, without waiting for the leader."""
        sandbox = self.sandboxes.get(sandbox_id)
        if sandbox is None or sandbox.phase is not Phase.READY:
            return []
        if sandbox.wanted.desired is not Desired.RUNNING or sandbox.awaits_restore:
            return []  # the leader has other plans for it
        if pauses:
            sandbox.is_paused_as_idle = True
            return [self._pause(sandbox)]
        sandbox.reason = IDLE_TIMEOUT
        sandbox.message = message
        return [self._stop(sandbox)]

    def acknowledged(self, sandbox_id: str) -> list[Action]:
        """Forget a deleted sandbox after the leader has committed the latest report about it."""
        sandbox = self.sandboxes.get(sandbox_id)
        if sandbox is None or sandbox.phase is not Phase.DELETED:
            return []
        del self.sandboxes[sandbox_id]
        return [Forget(sandbox_id)]

    def departs(self, sandbox_id: str, *, is_cut_off: bool) -> list[Action]:
        """Handle the end of a `Depart`, for a sandbox that `can_depart`."""
        sandbox = self.sandboxes[sandbox_id]
        if is_cut_off:
            sandbox.reason = "NODE_DRAINED"
            sandbox.message = "it had to leave its node before its calls had ended"
        return [self._stop(sandbox)]

    def lease_expired(self, isolated: Iterable[str] = ()) -> list[Action]:
        """Freeze the sandboxes that the leader may start on another node, and hold their starts.

        Args:
            isolated: The IDs of READY sandboxes that nobody outside can observe. They run on.
        """
        self.fenced = True
        self.unfrozen.update(isolated)
        actions: list[Action] = []
        for sandbox_id, sandbox in sorted(self.sandboxes.items()):
            actions += self._freeze_if_fenced(sandbox)
            if sandbox.wanted.reschedules and sandbox.phase is Phase.STOPPING:
                actions.append(ShortenGrace(sandbox_id, 0.0))
        return actions

    def lease_regained(self) -> list[Action]:
        """Thaw and start what is left after the complete assignments of the current session."""
        self.fenced = False
        for sandbox_id in sorted(self._awaiting_lease):
            self._queue.append(sandbox_id, self.sandboxes[sandbox_id].wanted.project)
        self._awaiting_lease.clear()
        actions = self._start_next()
        for _, sandbox in sorted(self.sandboxes.items()):
            is_paused = sandbox.wanted.reschedules and sandbox.phase is Phase.PAUSED
            has_run_on = sandbox.sandbox_id in self.unfrozen and sandbox.phase is Phase.READY
            if is_paused or has_run_on:
                actions += self._converge(sandbox, sandbox.wanted)
        self.unfrozen.clear()
        return actions

    def _freeze_if_fenced(self, sandbox: Sandbox) -> list[Action]:
        if self._must_freeze(sandbox):
            return [self._pause(sandbox, by_node=True)]
        return []
