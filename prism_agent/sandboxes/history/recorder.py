"""Records the steps of one sandbox.

A step gets its number when it ends. A background task then reads the files and stores the step.
Only the answers of a restorable sandbox wait for that, in `wait_for_copies`.

Invariant: if calls do not overlap, a step has exactly the files at the end of its call, or it is a
gap. So all code that lets files change must first call `wait_for_files`, or else `give_up_files`.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final, Protocol, TypeVar

from prism.history.v1 import history_pb2 as pb
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.images.source import ImageSource
from prism_agent.data.logs import segment
from prism_agent.data.logs.calls import stream_of_calls
from prism_agent.data.logs.log import LogWriter
from prism_agent.data.logs.store import LogStore
from prism_agent.data.logs.tracker import Changes
from prism_agent.data.snapshots.layers import SnapshotLayers
from prism_agent.data.snapshots.snapshot import SnapshotQuotaError, SourceDisk
from prism_agent.gate.model import key_of
from prism_agent.reconciler.model import Phase, Stream
from prism_agent.sandboxes.execs.exec import Exec, truncate_argv
from prism_agent.sandboxes.execs.start_command import MAIN_ID, main_argv
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.sandboxes.history.activity import RunningCalls
from prism_agent.sandboxes.history.appender import CUT, PendingStep, StepAppender, step_of_exec
from prism_agent.sandboxes.history.disk import RecordedDisk
from prism_agent.sandboxes.history.head import (
    FileCall,
    Head,
    Start,
    has_unstored_steps,
    read_file_calls,
    read_head,
    record_file_calls,
    record_unstored_steps,
    write_head,
)
from prism_agent.sandboxes.history.programs import Agents, find_memory_files, find_programs
from prism_agent.sandboxes.history.texts import Programs, text_threads
from prism_agent.sandboxes.history.tracking import Tracking
from prism_agent.sandboxes.state import AgentState
from prism_agent.sandboxes.stopped_files import StoppedFiles
from prism_agent.secret_store import SecretStore
from prism_agent.storage.journal import boot_id
from prism_contract.causes import CUT_OFF
from prism_contract.errors import (
    NotFoundError,
    OutcomeUnknownError,
    PrismError,
    SandboxGoneError,
    SandboxRestoredError,
    WrongStateError,
)
from prism_contract.image_names import SNAPSHOT, is_step_of, without_owner
from prism_contract.keep_alive import only_keeps_alive
from prism_contract.limits import SKIPPED_STEPS, UNCOPIED_STEPS_MAX
from prism_contract.threads import join
from prism_daemon_base.notifier import Notifier
from prism_daemon_base.programs import MORE

logger = logging.getLogger(__name__)
_Result = TypeVar("_Result")

#: How long a drain or a preemption waits until the last step has its replica.
_LEAVE_WAIT_S: Final = 5.0
#: How much of a command names it in an error, which has room for a few commands.
_NAME_LENGTH: Final = 100
#: The gap of a step that an earlier agent process has numbered, but not stored.
_RESTARTED: Final = "prism-agent has restarted, and the files may have changed since this step"


class RecorderHost(Protocol):
    """The services of the node that a recorder needs. `Histories` implements this."""

    state: AgentState
    layers: SnapshotLayers
    logs: LogStore
    images: ImageSource
    secrets: SecretStore
    stopped: StoppedFiles
    #: The remaining quota for new files in bytes, by project. Other projects have no limit.
    quota_left: dict[str, int]
    #: Whether the agent deletes all sandboxes, because it stops.
    is_shutting_down: bool
    #: For metrics: all steps, those without files, and the time that calls have waited for files.
    steps: int
    gaps: int
    files_wait_s: float

    def wake(self, recorder: "Recorder") -> None:
        """Start a task that runs `Recorder.work`."""


class StepListener(Protocol):
    """Follows the steps of a restorable sandbox. `Gate` implements this."""

    def step_added(self, number: int, key: int) -> None:
        """A step has got its number. `key` is that of the call that ends with it, or 0."""

    def turn_added(self, number: int) -> None:
        """That step is a turn."""

    async def before_append(self) -> None:
        """The steps so far are about to be appended. An OSError turns them into gaps."""

    def steps_stored(self, number: int) -> None:
        """The log has the steps up to this one."""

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

    def __init__(self, node: RecorderHost, handle: SandboxHandle) -> None:
        self._node = node
        self.handle = handle
        self._directory = node.state.journal.directory(handle.record.sandbox_id)
        #: None until the sandbox starts on this node.
        self._head = read_head(self._directory)
        #: Why the last step has no files to restore, or was not stored. None if all is well.
        self.gap: str | None = None
        #: With a gap: the monotonic time of the first step without files.
        self.gap_since_s = time.monotonic()
        self.tracker: Tracking | None = None
        #: None until the first call of `open_log`.
        self.log: LogWriter | None = None
        self.next_number = max(handle.record.wanted.next_step, handle.record.next_step)
        self._project = handle.record.wanted.project
        self._appender = StepAppender(handle.record.sandbox_id, handle.spec, self._project)
        recovery = handle.record.wanted.recovery
        #: None unless the sandbox is restorable.
        self.listener: StepListener | None = None
        #: As in prism.sandbox.v1.ExecStarted.
        self.run = 1 + (recovery.count if recovery else 0)
        self._appender.run = self.run if self.is_restorable else 0
        #: In a restorable sandbox: the monotonic time of the last turn or command with a result.
        self._programs_ran_s = 0.0
        #: Whether the last start has resumed saved programs.
        self._is_resumed = False
        #: Whether the last step is an end.
        self.has_ended = True
        if handle.record.boot_id:
            self._continue_stream()
        #: The number of the last step that was processed.
        self._processed_number = self.next_number - 1
        #: Wakes the tasks that wait for that number to change.
        self._progress = Notifier()
        #: The last step that answers wait for.
        self._required_number = self.next_number - 1
        #: The last step that has its second copy.
        self._copied_number = -1
        self._disk = RecordedDisk(handle, node.state, node.layers, node.images, node.stopped)
        self._running = RunningCalls()
        self._agents = Agents()
        #: The keys of the running file calls that can be cut off half way.
        self._changing: set[int] = set()
        #: Steps whose files are not read yet.
        self._unread: list[PendingStep] = []
        #: The last value of `record_unstored_steps`.
        self._has_unstored = self._head is not None and has_unstored_steps(self._directory)
        #: Set while there is no work.
        self.is_idle = asyncio.Event()
        self.is_idle.set()

    def _continue_stream(self) -> None:
        """Find the steps that an earlier agent process has stored."""
        try:
            log = self.open_log()
        except (OSError, PrismError) as error:
            self.gap = f"its log cannot be read: {error}"
            return
        stream = self.stream.id
        # A stream can have millions of steps, so only a few of them are decoded.
        if last := log.last_entry(stream):
            self.next_number = last.number + 1
            self.has_ended = bool(last.flags & segment.END)
            self.gap = CUT if last.flags & segment.IS_CUT else None
            if last.flags & segment.HAS_FILES:
                self._appender.files_number = last.number
            else:
                self.gap = "its files were not recorded"
                flags = log.column(stream, segment.ENTRY_FLAGS)
                if (position := bytes(it & segment.HAS_FILES > 0 for it in flags).rfind(1)) >= 0:
                    self._appender.files_number = log.entry_at(stream, position).number
        has_ended = last is not None and self.has_ended
        is_rebooted = self.handle.record.boot_id != boot_id()
        # Callers may know the numbers of steps that the reboot has lost. A recovery tells them.
        if is_rebooted and not (has_ended or self.is_restorable):
            self.next_number += SKIPPED_STEPS

    def open_log(self) -> LogWriter:
        """Return the log of the sandbox. Raises an OSError or a PrismError."""
        self.log = self.log or self._node.logs.attach(self.stream.log)
        return self.log

    def close(self) -> None:
        """Release the log, because the sandbox is gone."""
        if self.log is not None:
            self._node.logs.detach(self.log)

    @property
    def stream(self) -> Stream:
        """Where the steps go. A stopped sandbox that has moved here learns that a little later."""
        sandbox = self._node.state.reconciler.sandboxes.get(self.handle.record.sandbox_id)
        is_same = sandbox is not None and sandbox.placed_epoch == self.handle.record.placed_epoch
        return (sandbox if sandbox and is_same else self.handle.record).wanted.stream or Stream()

    @property
    def last_stored(self) -> int:
        """The number of the last step that is in a log, unless there is a `gap`."""
        return max(0, self._processed_number)

    @property
    def last_copied_change(self) -> int:
        """The number of the last step with changes that has its second copy; 0 if unknown."""
        return max(0, min(self._appender.changed_number, self._copied_number))

    def may_lack_data(self, step: int) -> bool:
        """Return whether the files of a step may need data that all replicas have lost."""
        return self.log is not None and self.log.may_lack_data(self.stream.id, step)

    @property
    def problem(self) -> str | None:
        """Why steps are missing from the log; None if none are."""
        return self.gap if self._appender.unstored else None

    @property
    def is_restorable(self) -> bool:
        """Whether the sandbox would be restored from its history if this node were lost."""
        return self.handle.spec.on_node_loss == sandbox_pb2.ON_NODE_LOSS_RESTORE

    @property
    def is_abandoned(self) -> bool:
        """Whether the sandbox goes on elsewhere, without the files of a cut-off command."""
        if not self.is_restorable:
            return False
        sandbox = self._node.state.reconciler.sandboxes.get(self.handle.record.sandbox_id)
        reason = (sandbox or self.handle.record).reason
        if self.handle.end_reason is not None and self.handle.end_reason[0] in CUT_OFF:
            return True
        is_unassigned = reason == "NOT_ASSIGNED" and not self._node.is_shutting_down
        return reason in CUT_OFF or is_unassigned or bool(sandbox and sandbox.successor)

    @property
    def is_leaving(self) -> bool:
        """Whether the cluster stops the sandbox, so that its running calls must stay open."""
        return self.stream.is_leaving or self._node.is_shutting_down

    # ── before a call ──

    async def name_call(self, argv: list[str]) -> str:
        """Return a command as a short line without secrets."""
        await self._learn_secrets()
        return await self._appender.redactor.name(truncate_argv(argv, _NAME_LENGTH))

    def has_unread_files(self) -> bool:
        """Return whether a step needs the files as they are now."""
        self.handle.load_execs()
        return any(each.layers is None for each in self._unread)

    async def wait_for_files(self) -> None:
        """Wait until the files of the steps so far are read, however long that takes."""
        if self.has_unread_files():
            began_s = time.monotonic()
            try:
                await self.wait_until_stored()
            finally:
                self._node.files_wait_s += time.monotonic() - began_s

    def give_up_files(self, why: str) -> None:
        """Turn the unread steps into gaps. The caller must end a read that is in progress."""
        for each in self._unread:
            if each.layers is None:
                each.gap = each.gap or why

    async def wait_until_stored(self) -> None:
        """Wait until the steps that have ended before this call are stored, or have failed."""
        self.handle.load_execs()
        number = self.next_number - 1
        while self._processed_number < number and not self.is_idle.is_set():
            await self._progress.wait()

    async def wait_for_end(self) -> None:
        """If the sandbox is being deleted, wait until its history has an end."""
        sandbox = self._node.state.reconciler.sandboxes.get(self.handle.record.sandbox_id)
        while sandbox and sandbox.phase is Phase.DELETING:
            if self.has_ended or self.is_abandoned:
                return
            await self._progress.wait()

    # ── before an answer ──

    def require_copy(self, number: int) -> None:
        """Let `wait_for_copies` wait for a step, even if that step has changed nothing."""
        self._required_number = max(self._required_number, number)

    async def wait_for_copies(self) -> None:
        """Wait until a recovery would find the state after the steps so far (docs/adr/0200).

        There is no time limit. The caller must check the node's lease afterwards. For a gap, the
        wait ends when a recovery would find that gap.

        Raises:
            WrongStateError: The log has refused a step, so a recovery would not notice its loss.
        """
        if not self.is_restorable:
            return
        await self.wait_until_stored()
        if self._appender.unstored or (self.gap and self.log is None):
            name = self.handle.record.wanted.name
            text = f"the last step of sandbox {name} would be lost with its node: {self.gap}"
            raise WrongStateError(text, reason="NOT_REPLICATED")
        if self.last_stored - self._required_number > UNCOPIED_STEPS_MAX:
            self.require_copy(self.last_stored)
        await self._wait_for_copy_of(min(self._required_number, self.last_stored))

    async def _wait_for_copy_of(self, number: int) -> None:
        if number > self._copied_number and self.log is not None:
            await self.wait_for_entry(self.stream.id, number)
            self._copied_number = max(self._copied_number, number)

    async def wait_for_entry(self, stream: str, number: int) -> None:
        """Call `LogStore.wait_for_copies` for an entry of any stream in this sandbox's log."""
        epoch = self.stream.log_epoch
        await self._node.logs.wait_for_copies(self.open_log(), stream, number, epoch)

    async def wait_for_checkpoint(self, number: int) -> None:
        """Wait until an entry in the stream of the gate's checkpoints has its second copy."""
        await self.wait_for_entry(stream_of_calls(self.stream.id), number)

    async def save_changes(self, *, may_fail: bool = False) -> None:
        """Add a step if the files may have changed since the last one.

        Args:
            may_fail: Whether to raise like `RecordedDisk.check_readable`, instead of adding a gap.
        """
        await self.wait_until_stored()
        if await self._disk.is_unchanged(self.tracker):
            return
        if may_fail:
            await self._disk.check_readable()
        if not self.has_ended:
            step = _new_step(pb.STEP_KIND_SAVE)
            step.end_time.CopyFrom(step.start_time)
            step.message = "saved what running programs or helper commands have changed"
            step.overlaps = self._running.split()
            self._add(step)

    def add_notice(self, loss: str, command: str = "") -> None:
        """Record that a caller is told of a loss, which may have interrupted a command."""
        if not self.has_ended:
            step = _new_step(pb.STEP_KIND_NOTICE)
            step.end_time.CopyFrom(step.start_time)
            step.reason = SandboxRestoredError.reason
            step.message = loss
            step.argv.extend([command] if command else [])
            self.require_copy(self._add(step))

    # ── steps ──

    def exec_begins(self, exec_: Exec) -> None:
        """Note the start of an exec."""
        if self.handle.spec.secrets:
            self._appender.redactor.learn(self._node.secrets.readable_values(self.handle.spec))
        if self.handle.spec.model:
            self._agents.add(exec_)
        if not (exec_.record.helper or _is_in_background(exec_)):
            self._begin(exec_)

    def exec_ends(self, exec_: Exec) -> None:
        """Record a finished or lost exec as a step, and store the step number in the exec."""
        self._agents.remove(exec_)
        if self.is_restorable and self.is_leaving and exec_ in self.handle.execs.last_running():
            exec_.record.interrupted = True  # also if it has handled SIGTERM
        if _is_in_background(exec_) and (exec_.record.interrupted or exec_.lost):
            if not self.is_leaving:
                self.drop_call(key_of(exec_.record.exec_id))
            return
        if not exec_.record.helper and not exec_.record.step:
            exec_.record.step = self._add(self._describe(exec_), exec_)
            if not exec_.record.step:
                # With a result, its client could not tell that the recovery undoes the exec.
                exec_.record.interrupted = True

    def exec_dropped(self, exec_: Exec) -> None:
        """Forget an exec that has never run."""
        self._agents.remove(exec_)
        self._running.end(exec_, pb.Step())
        if self.listener is not None:
            self.listener.launch_failed(key_of(exec_.record.exec_id))

    def adopt(self, execs: Sequence[Exec]) -> None:
        """Record the steps that an earlier agent process has numbered, but not stored.

        The disk can have the files of only the last one, so the others become gaps.
        """
        if (head := self._head) is None or self.is_abandoned:
            return
        own = [each for each in execs if each.record.start_time_s >= head.began_s]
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
        for number in sorted(it for it in numbers if it >= self.next_number):
            self.give_up_files(_RESTARTED)
            self.next_number = number
            if start and number == start.number:
                step = _new_step(pb.STEP_KIND_START)
                step.start_time.FromNanoseconds(int(start.time_s * 1e9))
                step.end_time.CopyFrom(step.start_time)
                step.message = "started, and then prism-agent has restarted"
                if start.is_origin:
                    self._appender.origins.add(number)
                is_same_disk = start.layers == self.handle.record.layers
                self._add(step, layers=start.layers if is_same_disk else None)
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
        if self._has_unstored:
            self.give_up_files(_RESTARTED)

    def _adopt_file_call(self, call: FileCall) -> None:
        step = _new_step(pb.STEP_KIND_FILE_CALL)
        step.reason = OutcomeUnknownError.reason
        step.message = "prism-agent has restarted before the call was recorded"
        step.end_time.CopyFrom(step.start_time)
        self._add_file_call(step, call.key, call.response)

    def _stored_calls(self) -> set[int]:
        """Return the keys of the calls that have a step. Reads only the index of the log."""
        stored = self.log.column(self.stream.id, segment.ENTRY_CALL) if self.log else ()
        return {*stored, *(it.call for it in self._unread)}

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
        if self.has_ended or self.is_abandoned or self.handle.running is None:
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
        await self.wait_until_stored()
        return step

    def started(self, *, has_new_disk: bool, is_resumed: bool = False) -> None:
        """Record the start of the sandbox as a step, before any command runs.

        Args:
            has_new_disk: Whether this is the first start on its disk.
            is_resumed: Whether it is a saved machine, whose programs go on.
        """
        self._is_resumed = is_resumed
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
            self._appender.origins.add(self.next_number)
        self._head.start = Start(
            self.next_number, time.time(), layers, is_origin, record.restored_epoch
        )
        write_head(self._directory, self._head)
        if self.stream.quota_bytes:
            self._node.quota_left.setdefault(record.wanted.project, self.stream.quota_bytes)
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
        if not self.has_ended:
            step = _new_step(pb.STEP_KIND_END)
            step.message = message
            step.end_time.CopyFrom(step.start_time)
            self._add(step)
        await self.is_idle.wait()
        if self.stream.is_leaving:
            with contextlib.suppress(TimeoutError, WrongStateError):
                async with asyncio.timeout(_LEAVE_WAIT_S):
                    await self._wait_for_copy_of(self.last_stored)

    def _begin(self, key: object) -> None:
        self._mark_unread_as_overlapping()
        self._running.begin(key)

    def _mark_unread_as_overlapping(self) -> None:
        for each in self._unread:
            each.step.overlaps |= each.layers is None

    def _add(
        self,
        step: pb.Step,
        exec_: Exec | None = None,
        layers: tuple[str, ...] | None = None,
        key: int = 0,
    ) -> int:
        if step.kind != pb.STEP_KIND_START and self.is_abandoned:
            return 0
        self.has_ended = step.kind == pb.STEP_KIND_END
        step.number = self.next_number
        self.next_number += 1
        self._unread.append(PendingStep(step, self.handle.record.disk_key, exec_, layers))
        if self._head and (start := self._head.start) and step.number >= start.number:
            self._unread[-1].restored_epoch = start.restored_epoch
        if exec_ is not None and self.is_restorable and exec_.record.exec_id != MAIN_ID:
            is_cut_off = self.is_leaving and (exec_.record.interrupted or exec_.lost)
            if not is_cut_off:
                key = key_of(exec_.record.exec_id)
                self._programs_ran_s = time.monotonic()
        if step.kind == pb.STEP_KIND_TURN and self.is_restorable:
            self._programs_ran_s = time.monotonic()
        self._unread[-1].call = key
        if self.listener is not None:
            self.listener.step_added(step.number, key)
            if step.kind == pb.STEP_KIND_TURN:
                self.listener.turn_added(step.number)
        if self.is_idle.is_set():
            self.is_idle.clear()
            self._node.wake(self)
        return step.number

    def _add_file_call(self, step: pb.Step, key: int, response: bytes | None) -> None:
        if self._add(step, key=key) and key:
            self._unread[-1].response = response

    def _record_file_calls(self) -> None:
        steps = (it for it in self._unread if it.step.kind == pb.STEP_KIND_FILE_CALL)
        # The number of a step that the log has refused must not be used again.
        calls = [FileCall(it.number) for it in self._appender.unstored[-1:]]
        calls += (FileCall(it.step.number, it.call, it.response) for it in steps)
        calls += (FileCall(key=it) for it in self._changing)
        record_file_calls(self._directory, calls)

    def drop_call(self, key: int) -> None:
        """Report a call that has no step. If the sandbox has left, the next node must know it."""
        if self.listener is not None and not self.is_abandoned:
            self.listener.call_dropped(key)

    # ── the background task ──

    async def work(self) -> None:
        """Store all steps that have ended. A failure here never affects the sandbox."""
        try:
            while self._unread:
                had_files = not self.gap
                if had_files:
                    self.gap_since_s = time.monotonic()
                ended = await self._store()
                if had_files and self.gap and self.is_restorable and not self.is_abandoned:
                    extra = {"sandbox": self.handle.record.sandbox_id, "why": self.gap}
                    logger.warning("a step of a restorable sandbox has no files", extra=extra)
                del self._unread[: len(ended)]
                self._node.steps += len(ended)
                self._node.gaps += len(ended) if self.gap else 0
                self._record_unstored()
                self._processed_number = ended[-1].step.number
                if self.listener is not None and not (self._appender.unstored or self.is_abandoned):
                    self.listener.steps_stored(self._processed_number)
                self._progress.notify()
        except Exception:  # the history must never end the agent
            logger.exception(
                "cannot record steps", extra={"sandbox": self.handle.record.sandbox_id}
            )
            self.gap = "internal error; see the log of prism-agent"
            with contextlib.suppress(Exception):  # the texts of a step may have caused the error
                self._appender.keep(self._unread, self.gap, with_texts=not self.handle.spec.secrets)
            self._unread = []
            self._record_unstored()
            self.tracker = None
        finally:
            self.is_idle.set()
            self._progress.notify()

    def _record_unstored(self) -> None:
        if self._has_unstored != bool(self._appender.unstored):
            self._has_unstored = not self._has_unstored
            record_unstored_steps(self._directory, exist=self._has_unstored)

    async def _learn_secrets(self) -> None:
        spec = self.handle.spec
        if spec.secrets:
            with contextlib.suppress(PrismError):
                await self._node.secrets.wait(spec)
            redactor = self._appender.redactor
            # No secrets for hosts: workers would get them, and cut texts would confirm guesses.
            redactor.learn(values := self._node.secrets.readable_values(spec))
            redactor.is_complete = len(values) >= sum(not use.hosts for use in spec.secrets)

    async def _store(self) -> list[PendingStep]:
        """Append the next steps that share their files, and return them."""
        node = self._node
        appender = self._appender
        await self._learn_secrets()
        # A recovery reports these lists, so a step that ends from now on needs newer ones.
        listed = self._unread[:] if self.is_restorable or self.handle.spec.model else self._unread
        await self._find_programs()
        for each in self._unread:
            if each.exec_ is not None and self.handle.record.phase is Phase.READY:
                await self.handle.execs.save_session_status(each.exec_)
        ended = self._unread[:1]
        log = None
        try:
            log = self.open_log()
            if last := log.last_entry(self.stream.id):
                # If the log needed a repair after a restart, `adopt` has repeated stored steps.
                appender.unstored = [it for it in appender.unstored if it.number > last.number]
                self.next_number = max(self.next_number, last.number + 1)
                if ended[0].step.number <= last.number:
                    return ended
            if self.listener is not None:
                await self.listener.before_append()
            self._check_quota(1)
            # They also share a failure. Otherwise a broken machine would boot for each of them.
            ended = _steps_sharing_files(listed)
            async with self._disk.hold(ended[0]) as source:
                ended = _steps_sharing_files(listed)
                self.gap = await self._store_with_files(log, ended, source)
        except SandboxGoneError:  # a stop interrupted the read; retry after the processes end
            return await self._store()
        except (PrismError, OSError) as error:
            if not self.is_abandoned and await self._disk.load_after(error):
                return await self._store()
            self.gap = _describe_gap(error)
            if self.is_abandoned:
                # These calls get no answer, and run again. A gap in the log would be a loss.
                self.tracker = None
                return self._unread[:]
            if log is None:
                await self._run_to_end(partial(appender.keep, ended, self.gap))
                return ended
            append = partial(
                appender.append,
                log,
                self.stream.id,
                ended,
                Changes(),
                self.gap,
                is_over_quota=isinstance(error, SnapshotQuotaError),
            )
            self.gap = await self._run_to_end(append)
        if appender.unstored:  # the next changes would build on a step that the log lacks
            self.tracker = None
        self.require_copy(appender.changed_number)
        if self.is_restorable and self._required_number >= ended[0].step.number:
            node.logs.commit_now(log)
        else:
            node.logs.commit_soon(log)
        return ended

    async def _run_to_end(self, work: Callable[[], _Result]) -> _Result:
        """Finish even if cancelled: if its jobs were stopped, a step would lose its texts."""
        running = text_threads.run(self._project, work)
        return await join(asyncio.create_task(running))  # noqa: TID251 - always awaited

    async def _find_programs(self) -> None:
        appender = self._appender
        if appender.has_start_command and (argv := self._start_command()):
            appender.has_start_command = not only_keeps_alive(argv)
        if self._unread[-1].step.kind == pb.STEP_KIND_START:
            # A resumed machine cannot list its programs yet, so a recovery must assume some.
            appender.programs = Programs(orphans=[[MORE]] if self._is_resumed else ())
            appender.memory_files = []
            return
        ended_s = self._programs_ran_s
        runtimes = self._node.state.runtimes
        has_turn = any(it.step.kind == pb.STEP_KIND_TURN for it in self._unread)
        appender.programs = await find_programs(self.handle, self._agents if has_turn else None)
        appender.memory_files = await find_memory_files(self.handle, runtimes, ended_s)

    def _start_command(self) -> list[str]:
        """Return the start command, also after the sandbox has ended; empty if it is unknown."""
        if (running := self.handle.running) is not None:
            return main_argv(self.handle.spec, running.config)
        main = self.handle.execs.find(MAIN_ID)
        return [] if main is None else main.record.argv

    async def _store_with_files(
        self, log: LogWriter, ended: list[PendingStep], source: SourceDisk
    ) -> str | None:
        node = self._node
        project = self.handle.record.wanted.project
        stream = self.stream.id
        log.begin_step(stream)
        if self.may_lack_data(ended[0].step.number):
            self.tracker = None
        tracker = self.tracker = self.tracker or Tracking(node.layers, log, stream, project)
        below = self._disk.below(source, self.stream)
        is_new = ended[0].layers is not None
        spec = self.handle.spec

        # One function does both, because handing work to a thread costs as much as a small step.
        def store() -> str | None:
            changes, paths = tracker.read(source, below, spec, self._check_quota, is_new=is_new)
            return self._appender.append(log, stream, ended, changes, paths=paths)

        gap = await node.layers.run_save(project, store, source)
        if project in node.quota_left:
            node.quota_left[project] -= ended[0].step.added_bytes
        return gap

    def _check_quota(self, size_bytes: int) -> None:
        room_bytes = self._node.quota_left.get(self.handle.record.wanted.project, size_bytes)
        if size_bytes > room_bytes and not self.stream.is_leaving:
            raise SnapshotQuotaError("the quota of the project for snapshots is full")


def _steps_sharing_files(steps: list[PendingStep]) -> list[PendingStep]:
    """Return the first step, and the next ones that share the files that are read now."""
    first = steps[0]
    others = (
        number
        for number, each in enumerate(steps)
        if (each.disk_key, each.gap) != (first.disk_key, first.gap) or each.layers is not None
    )
    return steps[: max(1, next(others, len(steps)))]


def _describe_gap(error: PrismError | OSError) -> str:
    if isinstance(error, PrismError):
        return error.message
    return f"its files cannot be saved: {error.strerror or error}"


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
