"""The state machine of the gate: events in, decisions out (docs/adr/0251).

Invariant: when data leaves the node, `checkpoint` has each other call that runs. So a recovery that
finds no exposed call and no volatile state knows that the saved files are all that anybody saw.

The caller of this module must keep two rules:
    1. Before a step is appended to the log, the log has the latest checkpoint.
    2. Before data leaves the node, or a logged call starts, that checkpoint and the steps so far
       have their second copy. This is the output commit.

The ledger has no named states. It is *in doubt* while `in_doubt` has a stream whose second run has
not caught up with its first, and *unreported* while it has a `Loss` that no call has been told of.
A further recovery keeps both. Any other call exposes a running call, also if it changes no file:
calls see each other through memory, sockets and errors too.
"""

from collections.abc import Sequence
from functools import reduce
from operator import or_
from typing import Final

from msgspec.structs import replace

from prism_agent.gate.model import (
    CALLS_KEPT_MAX,
    Attempt,
    Call,
    Checkpoint,
    Exposure,
    Finished,
    Loss,
    Refusal,
    Replay,
    Report,
    Role,
    without_late_texts,
)

#: The first run and two repeats. The command itself may be what ends its nodes.
RUNS_MAX: Final = 3
#: A retry may have begun this much earlier than it seems: it was in transit, and clocks differ.
AGE_MARGIN_MS: Final = 2000
#: The ranges of skipped step numbers that are kept. A caller that has made no call during more
#: recoveries than this is not told if a replica has lost its steps.
_SKIPS_MAX: Final = 16


def recover(
    last: Checkpoint,
    finished: Sequence[Finished],
    loss: Loss,
    skipped: tuple[int, int] | None,
    turn: int = 0,
) -> Checkpoint:
    """Return the checkpoint with which a sandbox begins on its next node.

    Args:
        last: The last checkpoint that a replica has.
        finished: All known calls whose steps have the recovered files, the oldest first.
        loss: What these files lack, and the volatile state that the last step has recorded.
        skipped: The numbers of the steps that may have followed the last one.
        turn: The number of the turn whose files are the recovered ones; 0 if there is none.
    """
    keys = {it.key for it in finished}
    calls = {it.key: it for it in (*last.in_doubt, *last.running) if it.key not in keys}
    exposed = [_at_turn(it, turn) for it in calls.values() if it.exposure is not Exposure.NONE]
    # Such a call has a step from its second run, which nobody has compared with the first.
    exposed += (
        replace(it, exposure=Exposure.OVERTAKEN)
        for it in last.in_doubt
        if it.key in keys and it.exposure
    )
    loss = last.unreported | loss
    if loss or any(it.exposure is not Exposure.CALLER for it in exposed):
        loss = Loss(calls=(*exposed,)) | loss
        calls = {}
    return Checkpoint(
        in_doubt=without_late_texts([*calls.values()]),
        unreported=loss,
        reports=last.reports,
        finished=(*finished[-CALLS_KEPT_MAX:],),
        evicted_ms=max([last.evicted_ms, *(it.time_ms for it in finished[:-CALLS_KEPT_MAX])]),
        skipped=(*last.skipped, *filter(None, [skipped]))[-_SKIPS_MAX:],
    )


def _at_turn(call: Call, turn: int) -> Call:
    """Return a lost call, with the exposure TURN if its agent could go on from this turn."""
    if call.exposure is Exposure.OVERLAP and 0 < call.first_turn <= turn:
        return replace(call, exposure=Exposure.TURN)
    return call


class Ledger:
    """The calls and the losses of one restorable sandbox, on its present node.

    Args:
        start: The result of `recover`, or the last checkpoint of an earlier agent process.
        epoch: The number of recoveries so far.
        last_step: The number of the last step.
    """

    def __init__(self, start: Checkpoint, epoch: int, last_step: int) -> None:
        self.epoch = epoch
        #: Rises with each change of the `checkpoint`.
        self.version = 0
        #: The calls on this node that run, or whose step is not yet in the log. By their keys.
        self.calls = {it.key: it for it in start.running}
        #: A streamed call stays here until its second run has caught up.
        self.in_doubt = {it.key: it for it in start.in_doubt}
        #: The oldest first.
        self.finished = {it.key: it for it in start.finished}
        self._unreported = start.unreported
        #: The last report, and all earlier ones merged.
        self._reports = start.reports
        self._has_connections = start.has_connections
        self._evicted_ms = start.evicted_ms
        self._skipped = start.skipped
        self._last_step = last_step

    def checkpoint(self) -> Checkpoint:
        """Return what the next node must know."""
        return Checkpoint(
            running=tuple(it for it in self.calls.values() if it.is_logged),
            in_doubt=(*self.in_doubt.values(),),
            unreported=self._unreported,
            reports=self._reports,
            has_connections=self._has_connections,
            evicted_ms=self._evicted_ms,
            skipped=self._skipped,
        )

    @property
    def running(self) -> list[int]:
        """The keys of the calls that have not ended."""
        return [it for it in self.calls if it not in self.finished]

    # ── who is told ──

    def admit(self, attempt: Attempt, now_ms: int) -> Replay | Refusal | None:
        """Decide about a call that does not run on this node. None means that it may run."""
        if (finished := self.finished.get(attempt.key)) is not None:
            return Replay(finished.step)
        if attempt.role is Role.PROBE:
            return None
        if self._is_missing(attempt.durable_step) and not self._missed(attempt).has_gap:
            self._lose(Loss(has_gap=True))
        if any(it.key != attempt.key for it in self._streams_in_doubt()):
            self._lose(Loss())  # this call could notice that they do not run
        loss = self._missed(attempt)
        is_new = bool(self._unreported) and attempt.role is Role.CALLER
        if is_new:
            is_newcomer = attempt.epoch is not None and attempt.epoch >= self.epoch
            self._add_report(Report(self._unreported, self.epoch, now_ms, is_newcomer))
        is_forgotten = attempt.key != 0 and attempt.key not in self.in_doubt
        may_have_run = is_forgotten and _began_before(attempt, self._evicted_ms)
        return Refusal(loss, is_new, may_have_run) if loss or may_have_run else None

    def observe(self, attempt: Attempt) -> Loss:
        """Return the lost commands that a call would miss. That does not count as a report.

        Args:
            attempt: Has the key of the command that the call asks about, or 0 for all commands.
        """
        if attempt.role is Role.PROBE:
            return Loss()
        loss = self._missed(attempt._replace(key=0)) | Loss(calls=(*self._streams_in_doubt(),))
        absent = (it for it in loss.calls if not self._has_run_here(it.key))
        calls = tuple(it for it in absent if attempt.key in (0, it.key))
        return replace(loss, calls=calls) if calls else Loss()

    def is_lost(self, key: int) -> bool:
        """Return whether a call was running on an earlier node, as far as the ledger knows."""
        losses = self._unreported, *(it.loss for it in self._reports)
        return key in self.in_doubt or any(it.has_call(key) for it in losses)

    def _missed(self, attempt: Attempt) -> Loss:
        """Return the losses that the caller did not know of when its call began."""
        reports = (it.loss for it in self._reports if _has_missed(attempt, it))
        return reduce(or_, reports, self._unreported)

    def _is_missing(self, step: int) -> bool:
        is_skipped = any(first <= step < end for first, end in self._skipped)
        return self.epoch > 0 and step > 0 and (is_skipped or step > self._last_step)

    def _has_run_here(self, key: int) -> bool:
        return key in self.calls or key in self.finished

    def _streams_in_doubt(self) -> list[Call]:
        return [it for it in self.in_doubt.values() if it.exposure is Exposure.CALLER]

    def _lose(self, loss: Loss) -> None:
        """Stop hiding the last recovery."""
        streams = (
            replace(it, exposure=Exposure.OVERTAKEN) if self._has_run_here(it.key) else it
            for it in self._streams_in_doubt()
        )
        self._unreported |= Loss(calls=(*streams,)) | loss
        self.in_doubt = {}
        self.version += 1

    def _add_report(self, report: Report) -> None:
        if len(self._reports) > 1:
            merged = reduce(or_, (it.loss for it in reversed(self._reports)))
            self._reports = (replace(self._reports[-1], loss=merged),)
        self._reports = (*self._reports, report)
        self._unreported = Loss()
        self.version += 1

    # ── the calls on this node ──

    def begin(self, key: int, text: str, exposure: Exposure, *, is_retry: bool) -> bool:
        """Add a call that was admitted. Return whether it needs an output commit before it runs."""
        runs = 2 if is_retry and self.epoch else 1  # a first run leaves no trace
        if (earlier := self.in_doubt.get(key)) is not None:
            runs = earlier.runs + 1
            exposure = max(exposure, earlier.exposure)
            if earlier.exposure is Exposure.NONE:
                del self.in_doubt[key]
        if runs >= RUNS_MAX:
            exposure = Exposure.RUNS
        call = self.calls[key] = Call(key, text, exposure, runs)
        self.version += 1 if call.is_logged else 0
        return call.is_logged

    def expose(self, key: int, exposure: Exposure) -> None:
        """Record that somebody may depend on a call that runs, or that is in doubt."""
        if key in self.finished:
            return
        if (call := self.calls.get(key)) is not None:
            # Each exposure above an overlap tells the caller more, so the first of them stays.
            if call.exposure <= Exposure.OVERLAP and call.exposure < exposure:
                self.calls[key] = replace(call, exposure=exposure)
                self.version += 1
        elif (call := self.in_doubt.pop(key, None)) is not None:
            self._lose(Loss(calls=(replace(call, exposure=exposure),)))

    def output(self, key: int = 0, exposure: Exposure = Exposure.OVERLAP) -> None:
        """Record that data is about to leave. It exposes all running calls but that of `key`."""
        for other in self.running:
            if other != key:
                self.expose(other, exposure)

    def turn_begins(self, number: int) -> None:
        """Record that the model is about to get a request, after the step with this number."""
        self.output()
        running = [self.calls[it] for it in self.running]
        for call in running:
            # With several calls, the node cannot tell which one has sent the request.
            first_turn = (call.first_turn or number) if len(running) == 1 else 0
            if first_turn != call.first_turn:
                self.calls[call.key] = replace(call, first_turn=first_turn)
                self.version += 1

    def caught_up(self, key: int) -> None:
        """Record that a second run has begun with all that its caller had seen."""
        if self.in_doubt.pop(key, None) is not None:
            self.version += 1

    def diverged(self, key: int) -> bool:
        """Record that a second run has other output. Return whether that is a new loss."""
        if (call := self.in_doubt.pop(key, None)) is not None:
            self._lose(Loss(calls=(replace(call, exposure=Exposure.DIVERGED),)))
        return call is not None

    def drop(self, key: int) -> None:
        """Forget a call that has ended without a step."""
        if key in self.running and self.calls.pop(key).is_logged:
            self.version += 1

    def connected(self) -> None:
        """Record that a client is about to connect to a port. Its bytes pass no gate."""
        self.output()
        if not self._has_connections:
            self._has_connections = True
            self.version += 1

    def started(self) -> None:
        """Record that the sandbox has new processes."""
        if self._has_connections:
            self._has_connections = False
            self.version += 1

    def forget_recovery(self) -> None:
        """Forget the losses of a recovery that an earlier node has dealt with."""
        self.in_doubt = {}
        self._unreported = Loss()
        self.version += 1

    # ── steps ──

    def step_added(self, number: int, key: int, now_ms: int, *, is_earlier: bool = False) -> bool:
        """Record a new step.

        Args:
            number: The number of the step.
            key: The key of the call that ends with it, or 0.
            now_ms: The wall clock time.
            is_earlier: Its files are from before all running calls, so it exposes none of them.

        Returns:
            Whether the next output commit needs this step, even if it has no changes.
        """
        self._last_step = number
        if not is_earlier:
            self.output(key)
        if any(first <= number < end for first, end in self._skipped):
            self._skipped = tuple((first, min(end, number)) for first, end in self._skipped)
            self.version += 1
        if key:
            self.finish(Finished(key, number, now_ms))
        # Calls can talk to each other, so one that has not run alone must not run again alone.
        return key in self.calls and (self.calls[key].is_logged or bool(self.running))

    def finish(self, call: Finished) -> None:
        """Record that a call has a step."""
        self.finished[call.key] = call
        if len(self.finished) > CALLS_KEPT_MAX:
            evicted = self.finished.pop(next(iter(self.finished)))
            self.calls.pop(evicted.key, None)
            self._evicted_ms = max(self._evicted_ms, evicted.time_ms)

    def steps_stored(self, number: int) -> None:
        """Record that the log has the steps up to this one. Its index now has their keys."""
        for key in [*self.calls]:
            if key in self.finished and self.finished[key].step <= number:
                del self.calls[key]


def _has_missed(attempt: Attempt, report: Report) -> bool:
    """Return whether a call is from before a loss. This is the one rule for who is told."""
    if attempt.epoch is not None and attempt.epoch < report.epoch:
        return True
    if report.loss.has_call(attempt.key):
        return True
    # The substitute for an epoch: a client knows what was reported before its call began.
    needs_substitute = attempt.epoch is None or report.is_to_newcomer
    return needs_substitute and _began_before(attempt, report.time_ms)


def _began_before(attempt: Attempt, time_ms: int) -> bool:
    return attempt.began_ms is not None and attempt.began_ms - AGE_MARGIN_MS <= time_ms
