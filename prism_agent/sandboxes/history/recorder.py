"""Turns the events of one sandbox into steps: its starts, commands, file calls, marks and end.

`writer.py` stores the steps.
"""

import contextlib
import time
from collections.abc import Iterator, Sequence
from typing import Final, Protocol

from prism.history.v1 import history_pb2 as pb

from prism_agent.data.logs import segment
from prism_agent.gate.model import key_of
from prism_agent.sandboxes.execs.exec import Exec
from prism_agent.sandboxes.execs.start_command import MAIN_ID
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.sandboxes.history.activity import RunningCalls
from prism_agent.sandboxes.history.appender import PendingStep, step_of_exec
from prism_agent.sandboxes.history.head import (
    FileCall,
    Head,
    Start,
    read_file_calls,
    read_head,
    record_file_calls,
    write_head,
)
from prism_agent.sandboxes.history.writer import StepWriter, WriterHost
from prism_contract.errors import (
    NotFoundError,
    OutcomeUnknownError,
    PrismError,
    SandboxGoneError,
    SandboxRestoredError,
)
from prism_contract.image_names import SNAPSHOT, is_step_of, without_owner

#: The gap of a step that an earlier agent process has numbered, but not stored.
_RESTARTED: Final = "prism-agent has restarted, and the files may have changed since this step"


class CallListener(Protocol):
    """Follows the calls and starts of a restorable sandbox. `OutputGate` implements this."""

    def call_dropped(self, key: int) -> None:
        """A call has ended without a step."""

    def launch_failed(self, key: int) -> None:
        """The supervisor has not started a command."""

    def started(self, *, is_moved: bool) -> None:
        """The sandbox has started. `is_moved`: first on this node, but without a recovery."""

    def adopted(self, execs: Sequence[Exec]) -> None:
        """These are the execs of an earlier agent process, or of a resumed machine."""


class Recorder:
    """The history of one sandbox on this node. All methods run on the event loop."""

    def __init__(self, node: WriterHost, handle: SandboxHandle) -> None:
        self._node = node
        self.handle = handle
        self._directory = node.state.journal.directory(handle.record.sandbox_id)
        #: None until the sandbox starts on this node.
        self._head = read_head(self._directory)
        self.writer = StepWriter(node, handle, has_head=self._head is not None)
        #: None unless the sandbox is restorable.
        self.listener: CallListener | None = None
        self._running = RunningCalls()
        #: The keys of the running file calls that can be cut off half way.
        self._changing: set[int] = set()

    async def save_changes(self, *, may_fail: bool = False) -> None:
        """Add a step if the files may have changed since the last one.

        Args:
            may_fail: Whether to raise like `RecordedDisk.check_readable`, instead of adding a gap.
        """
        if await self.writer.may_have_changes(may_fail=may_fail) and not self.writer.has_ended:
            step = _new_step(pb.STEP_KIND_SAVE)
            step.end_time.CopyFrom(step.start_time)
            step.message = "saved what running programs or helper commands have changed"
            step.overlaps = self._running.split()
            self._add(step)

    def add_notice(self, loss: str, command: str = "") -> None:
        """Record that a caller is told of a loss, which may have interrupted a command."""
        if not self.writer.has_ended:
            step = _new_step(pb.STEP_KIND_NOTICE)
            step.end_time.CopyFrom(step.start_time)
            step.reason = SandboxRestoredError.reason
            step.message = loss
            step.argv.extend([command] if command else [])
            self.writer.require_copy(self._add(step))

    def exec_begins(self, exec_: Exec) -> None:
        """Note the start of an exec."""
        if self.handle.spec.secrets:
            values = self._node.secrets.readable_values(self.handle.spec)
            self.writer.appender.redactor.learn(values)
        if self.handle.spec.model:
            self.writer.losses.agents.add(exec_)
        if not (exec_.record.helper or _is_in_background(exec_)):
            self._begin(exec_)

    def exec_ends(self, exec_: Exec) -> None:
        """Record a finished or lost exec as a step, and store the step number in the exec."""
        writer = self.writer
        writer.losses.agents.remove(exec_)
        if writer.is_restorable and writer.is_leaving and exec_ in self.handle.execs.last_running():
            exec_.record.interrupted = True  # also if it has handled SIGTERM
        if _is_in_background(exec_) and (exec_.record.interrupted or exec_.lost):
            if not writer.is_leaving:
                self.drop_call(key_of(exec_.record.exec_id))
            return
        if not exec_.record.helper and not exec_.record.step:
            exec_.record.step = self._add(self._describe(exec_), exec_)
            if not exec_.record.step:
                # With a result, its client could not tell that the recovery undoes the exec.
                exec_.record.interrupted = True

    def exec_dropped(self, exec_: Exec) -> None:
        """Forget an exec that has never run."""
        self.writer.losses.agents.remove(exec_)
        self._running.end(exec_, pb.Step())
        if self.listener is not None:
            self.listener.launch_failed(key_of(exec_.record.exec_id))

    def adopt(self, execs: Sequence[Exec]) -> None:
        """Record the steps that an earlier agent process has numbered, but not stored.

        The disk can have the files of only the last one, so the others become gaps.
        """
        if (head := self._head) is None or self.writer.is_abandoned:
            return
        resumed = head.start.resumed_execs if head.start else ()
        own = [
            it
            for it in execs
            if it.record.start_time_s >= head.began_s or it.record.exec_id in resumed
        ]
        if self.listener is not None:
            self.listener.adopted(own)
        by_number = {each.record.step: each for each in own if each.record.step}
        numbers = set(by_number)
        # Without these two, an answer would leave although no step has the present files.
        file_calls = read_file_calls(self._directory)
        ended_calls = {it.number: it for it in file_calls if it.number}
        numbers.update(ended_calls)
        if start := head.start:
            numbers.add(start.number)
        for number in sorted(it for it in numbers if it >= self.writer.next_number):
            self.writer.give_up_files(_RESTARTED)
            self.writer.next_number = number
            if start and number == start.number:
                step = _new_step(pb.STEP_KIND_START)
                step.start_time.FromNanoseconds(int(start.time_s * 1e9))
                step.end_time.CopyFrom(step.start_time)
                step.message = "started, and then prism-agent has restarted"
                if start.is_origin:
                    self.writer.appender.origins.add(number)
                layers = start.layers if start.layers == self.handle.record.layers else None
                self.writer.losses.is_resumed = start.is_resumed
                is_earlier = layers is not None and not start.is_resumed
                self._add(step, layers=layers, is_earlier=is_earlier)
            elif (exec_ := by_number.get(number)) is not None:
                exec_.refresh()
                self._add(self._describe(exec_), exec_)
            else:
                self._adopt_file_call(ended_calls[number])
        for call in file_calls:
            if not call.number and call.key not in self._stored_calls():
                self._mark_unread_as_overlapping()
                self._adopt_file_call(call)
        if file_calls:
            self._record_file_calls()
        if self.writer.has_unstored:
            self.writer.give_up_files(_RESTARTED)

    def _adopt_file_call(self, call: FileCall) -> None:
        step = _new_step(pb.STEP_KIND_FILE_CALL)
        step.reason = OutcomeUnknownError.reason
        step.message = "prism-agent has restarted before the call was recorded"
        step.end_time.CopyFrom(step.start_time)
        self._add_file_call(step, call.key, call.response)

    def _stored_calls(self) -> set[int]:
        """Return the keys of the calls that have a step. Reads only the index of the log."""
        log = self.writer.log
        stored = log.column(self.writer.stream.id, segment.ENTRY_CALL) if log else ()
        return {*stored, *(it.call for it in self.writer.unread)}

    def _describe(self, exec_: Exec) -> pb.Step:
        step = step_of_exec(exec_)
        self._running.end(exec_, step)
        # Earlier steps can contain the changes of a detached exec.
        step.overlaps |= exec_.record.detached
        return step

    @contextlib.contextmanager
    def file_call(
        self, *argv: str, call: int = 0, is_atomic: bool = False
    ) -> Iterator[list[bytes]]:
        """Record the file call in the block as a step.

        If the call has a key, the block adds its encoded response to the list. The step gets the
        key even without a response, so that a retry does not run on the call's own changes. Only
        an atomic call may run again.
        """
        step = _new_step(pb.STEP_KIND_FILE_CALL)
        key = object()
        responses: list[bytes] = []
        step.argv.extend(argv)
        self._begin(key)
        if call and not is_atomic:
            self._changing.add(call)
            self._record_file_calls()
        is_step = True
        try:
            yield responses
        except NotFoundError:
            # Nothing was written. The SDK creates the directory and repeats the call.
            is_step = False
            raise
        except PrismError as error:
            step.reason = error.reason
            step.message = error.message
            raise
        except BaseException:
            step.reason = "CANCELLED"
            step.message = "it was cancelled"
            raise
        finally:
            self._running.end(key, step)
            self._changing.discard(call)
            if responses:
                self._add_file_call(step, call, responses[0])
            elif is_step and not is_atomic:
                self._add_file_call(step, call, None)
            elif is_step:
                self.drop_call(call)
                self._add_file_call(step, 0, None)
            self._record_file_calls()

    async def mark(self, claim: Sequence[str], *, is_turn: bool = False) -> pb.Step:
        """Record a step that a program asks for. Return it when its files are read."""
        self.handle.load_execs()
        if self.writer.has_ended or self.writer.is_abandoned or self.handle.running is None:
            raise SandboxGoneError("the sandbox ended")
        step = _new_step(pb.STEP_KIND_TURN if is_turn else pb.STEP_KIND_MARK)
        step.argv.extend(claim)
        step.resumes = is_turn and any(it.record.resumes for it in self.handle.execs.last_running())
        step.end_time.CopyFrom(step.start_time)
        step.overlaps = self._running.split()
        step.message = (
            "a request to the model" if is_turn else "claimed by a program in the sandbox"
        )
        self._mark_unread_as_overlapping()
        self._add(step)
        await self.writer.wait_until_stored()
        return step

    def started(self, *, has_new_disk: bool, is_resumed: bool = False) -> None:
        """Record the start of the sandbox as a step, before any command runs.

        Args:
            has_new_disk: Whether this is the first start on its disk.
            is_resumed: Whether it is a saved machine, whose programs go on.
        """
        self.writer.losses.is_resumed = is_resumed
        # This loads the execs, so that `adopt` records earlier steps first.
        execs = self.handle.execs.listed(with_helpers=False)
        for each in execs:
            if each.record.interrupted or each.lost:  # the sandbox has stayed on this node
                self.drop_call(key_of(each.record.exec_id))
        record = self.handle.record
        step = _new_step(pb.STEP_KIND_START)
        image = without_owner(self.handle.spec.image)
        recovery = record.wanted.recovery
        is_recovery = recovery is not None and record.is_first_start and not record.wanted.resumes
        resumed = [it for it in execs if is_resumed and not (it.record.settled or it.record.step)]
        if self.listener is not None:
            is_moved = self._head is None and recovery is not None and not is_recovery
            self.listener.started(is_moved=is_moved)
            if is_resumed:
                self.listener.adopted([it for it in execs if not it.record.settled])
        if self._head is None:
            self._head = Head(began_s=time.time())
            record_file_calls(self._directory, [])
        layers = record.layers if has_new_disk and not record.began_with_disk else None
        is_origin = has_new_disk and not is_step_of(image, record.sandbox_id)
        if is_origin:
            self.writer.appender.origins.add(self.writer.next_number)
        self._head.start = Start(
            self.writer.next_number,
            time.time(),
            layers,
            is_origin,
            record.restored_epoch,
            is_resumed,
            tuple(it.record.exec_id for it in resumed),
        )
        write_head(self._directory, self._head)
        if self.writer.stream.quota_bytes:
            self._node.quota_left.setdefault(record.wanted.project, self.writer.stream.quota_bytes)
        if recovery is not None and is_recovery:
            step.reason = SandboxRestoredError.reason
            step.message = f"went on from step {recovery.step}, because {recovery.message}"
        elif has_new_disk:
            kind = "snapshot" if image.startswith(SNAPSHOT) else "image"
            step.message = f"started from the {kind} {image.removeprefix(SNAPSHOT)}"
        else:
            step.message = "started again"
        step.end_time.CopyFrom(step.start_time)
        self._add(step, layers=layers)

    async def ended(self, message: str) -> None:
        """Store the last step of a sandbox that has no processes any more."""
        if not self.writer.has_ended:
            step = _new_step(pb.STEP_KIND_END)
            step.message = message
            step.end_time.CopyFrom(step.start_time)
            self._add(step)
        await self.writer.flush()

    def _begin(self, key: object) -> None:
        self._mark_unread_as_overlapping()
        self._running.begin(key)

    def _mark_unread_as_overlapping(self) -> None:
        for each in self.writer.unread:
            each.step.overlaps |= each.layers is None

    def _add(
        self,
        step: pb.Step,
        exec_: Exec | None = None,
        layers: tuple[str, ...] | None = None,
        key: int = 0,
        *,
        is_earlier: bool = False,
    ) -> int:
        if step.kind != pb.STEP_KIND_START and self.writer.is_abandoned:
            return 0
        pending = PendingStep(step, self.handle.record.disk_key, exec_, layers, call=key)
        if self._head and (start := self._head.start) and self.writer.next_number >= start.number:
            pending.restored_epoch = start.restored_epoch
        if exec_ is not None and self.writer.is_restorable and exec_.record.exec_id != MAIN_ID:
            is_cut_off = self.writer.is_leaving and (exec_.record.interrupted or exec_.lost)
            if not is_cut_off:
                pending.call = key_of(exec_.record.exec_id)
        return self.writer.add(pending, is_earlier=is_earlier)

    def _add_file_call(self, step: pb.Step, key: int, response: bytes | None) -> None:
        if self._add(step, key=key) and key:
            self.writer.unread[-1].response = response

    def _record_file_calls(self) -> None:
        steps = (it for it in self.writer.unread if it.step.kind == pb.STEP_KIND_FILE_CALL)
        # The number of a step that the log has refused must not be used again.
        calls = [FileCall(it.number) for it in self.writer.appender.unstored[-1:]]
        calls += (FileCall(it.step.number, it.call, it.response) for it in steps)
        calls += (FileCall(key=it) for it in self._changing)
        record_file_calls(self._directory, calls)

    def drop_call(self, key: int) -> None:
        """Report a call that has no step. If the sandbox has left, the next node must know it."""
        if self.listener is not None and not self.writer.is_abandoned:
            self.listener.call_dropped(key)


def _is_in_background(exec_: Exec) -> bool:
    """Return whether an exec runs in the background, like a compose service.

    Such an exec does not mark other steps as overlapping. If it ends with the sandbox, it is not
    recorded as a step: otherwise each such history would end with a failed command.
    """
    return exec_.record.detached or exec_.record.restarts or exec_.record.exec_id == MAIN_ID


def _new_step(kind: pb.StepKind.ValueType) -> pb.Step:
    step = pb.Step(kind=kind)
    step.start_time.FromNanoseconds(time.time_ns())
    return step
