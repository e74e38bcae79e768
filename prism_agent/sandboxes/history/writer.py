"""Stores the steps of one sandbox in its log, and lets callers wait for that.

A step gets its number when it ends. A background task then reads the files and stores the step.
Only the answers of a restorable sandbox wait for that, in `wait_for_copies`.

Invariant: if calls do not overlap, a step has exactly the files at the end of its call, or it is a
gap. So all code that lets files change must first call `wait_for_files`, or else `give_up_files`.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable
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
from prism_agent.reconciler.model import Phase, Stream
from prism_agent.sandboxes.execs.exec import truncate_argv
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.sandboxes.history.appender import CUT, PendingStep, StepAppender
from prism_agent.sandboxes.history.disk import RecordedDisk
from prism_agent.sandboxes.history.head import has_unstored_steps, record_unstored_steps
from prism_agent.sandboxes.history.programs import LossLister
from prism_agent.sandboxes.history.texts import text_threads
from prism_agent.sandboxes.history.tracking import Tracking
from prism_agent.sandboxes.state import AgentState
from prism_agent.sandboxes.stopped_files import StoppedFiles
from prism_agent.secret_store import SecretStore
from prism_agent.storage.journal import boot_id
from prism_contract.errors import PrismError, SandboxGoneError, WrongStateError
from prism_contract.limits import SKIPPED_STEPS, UNCOPIED_STEPS_MAX
from prism_contract.reasons import has_trait
from prism_contract.threads import join
from prism_daemon_base.capabilities import Capability
from prism_daemon_base.notifier import Notifier

logger = logging.getLogger(__name__)
_Result = TypeVar("_Result")

#: How long a drain or a preemption waits until the last step has its replica.
_LEAVE_WAIT_S: Final = 5.0
#: Polling interval for a step that waits for the node's lease.
_LEASE_POLL_S: Final = 0.05
#: How much of a command names it in an error, which has room for a few commands.
#: Harbor's scripts name their agent only after 160 characters.
_NAME_LENGTH: Final = 200


class WriterHost(Protocol):
    """The services of the node that a writer needs. `Histories` implements this."""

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

    def wake(self, writer: "StepWriter") -> None:
        """Start a task that runs `StepWriter.work`."""


class StepListener(Protocol):
    """Follows the steps of a restorable sandbox. `OutputGate` implements this."""

    def step_added(self, number: int, key: int, *, is_earlier: bool) -> None:
        """A step has got its number. The arguments are those of `Ledger.step_added`."""

    def turn_added(self, number: int) -> None:
        """That step is a turn."""

    async def before_append(self) -> None:
        """The steps so far are about to be appended. An OSError turns them into gaps."""

    def steps_stored(self, number: int) -> None:
        """The log has the steps up to this one."""


class StepWriter:
    """The queue of the steps of one sandbox. All methods run on the event loop.

    Args:
        node: The services of the node.
        handle: The sandbox.
        has_head: Whether the sandbox has started on this node since its boot.
    """

    def __init__(self, node: WriterHost, handle: SandboxHandle, *, has_head: bool) -> None:
        self._node = node
        self.handle = handle
        self._directory = node.state.journal.directory(handle.record.sandbox_id)
        #: Why the last step has no files to restore, or was not stored. None if all is well.
        self.gap: str | None = None
        #: With a gap: the monotonic time of the first step without files.
        self.gap_since_s = time.monotonic()
        self.tracker: Tracking | None = None
        #: None until the first call of `open_log`.
        self.log: LogWriter | None = None
        self.next_number = max(handle.record.wanted.next_step, handle.record.next_step)
        self._project = handle.record.wanted.project
        self.appender = StepAppender(handle.record.sandbox_id, handle.spec, self._project)
        # Until a read tells, a sandbox may have containers if its runtime allows them.
        runtime = node.state.runtimes.get(handle.record.runtime or handle.spec.runtime)
        self.appender.has_containers = (
            runtime is not None and Capability.PRIVILEGED in runtime.capabilities
        )
        recovery = handle.record.wanted.recovery
        #: None unless the sandbox is restorable.
        self.listener: StepListener | None = None
        #: As in prism.sandbox.v1.ExecStarted.
        self.run = 1 + (recovery.count if recovery else 0)
        self.appender.run = self.run if self.is_restorable else 0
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
        self.losses = LossLister(handle, node.state)
        #: Steps whose files are not read yet.
        self.unread: list[PendingStep] = []
        #: The last value of `record_unstored_steps`.
        self.has_unstored = has_head and has_unstored_steps(self._directory)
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
                self.appender.files_number = last.number
            else:
                self.gap = "its files were not recorded"
                flags = log.column(stream, segment.ENTRY_FLAGS)
                if (position := bytes(it & segment.HAS_FILES > 0 for it in flags).rfind(1)) >= 0:
                    self.appender.files_number = log.entry_at(stream, position).number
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
        return max(0, min(self.appender.changed_number, self._copied_number))

    def may_lack_data(self, step: int) -> bool:
        """Return whether the files of a step may need data that all replicas have lost."""
        return self.log is not None and self.log.may_lack_data(self.stream.id, step)

    @property
    def problem(self) -> str | None:
        """Why steps are missing from the log; None if none are."""
        return self.gap if self.appender.unstored else None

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
        if self.handle.end_reason is not None and has_trait(self.handle.end_reason[0], "cut_off"):
            return True
        is_unassigned = reason == "NOT_ASSIGNED" and not self._node.is_shutting_down
        return has_trait(reason, "cut_off") or is_unassigned or bool(sandbox and sandbox.successor)

    @property
    def is_leaving(self) -> bool:
        """Whether the cluster stops the sandbox, so that its running calls must stay open."""
        return self.stream.is_leaving or self._node.is_shutting_down

    # ── new steps ──

    def add(self, pending: PendingStep, *, is_earlier: bool = False) -> int:
        """Give a step the next number, queue it, and tell the listener. Return the number."""
        step = pending.step
        self.has_ended = step.kind == pb.STEP_KIND_END
        step.number = self.next_number
        self.next_number += 1
        self.unread.append(pending)
        is_turn = step.kind == pb.STEP_KIND_TURN
        if self.is_restorable and (is_turn or (pending.exec_ is not None and pending.call)):
            self.losses.changed_s = time.monotonic()
        if self.listener is not None:
            self.listener.step_added(step.number, pending.call, is_earlier=is_earlier)
            if is_turn:
                self.listener.turn_added(step.number)
        if self.is_idle.is_set():
            self.is_idle.clear()
            self._node.wake(self)
        return step.number

    async def may_have_changes(self, *, may_fail: bool) -> bool:
        """Return whether the files may have changed since the last step.

        Args:
            may_fail: Whether to raise like `RecordedDisk.check_readable`.
        """
        await self.wait_until_stored()
        if await self._disk.is_unchanged(self.tracker):
            return False
        if may_fail:
            await self._disk.check_readable()
        return True

    # ── before a call ──

    async def name_call(self, argv: list[str]) -> str:
        """Return a command as a short line without secrets."""
        await self._learn_secrets()
        return await self.appender.redactor.name(truncate_argv(argv, _NAME_LENGTH))

    def has_unread_files(self) -> bool:
        """Return whether a step needs the files as they are now."""
        self.handle.load_execs()
        return any(each.layers is None for each in self.unread)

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
        for each in self.unread:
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
        if self.appender.unstored or (self.gap and self.log is None):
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

    async def flush(self) -> None:
        """Wait until all steps are stored. If the sandbox leaves, wait briefly for their copy."""
        await self.is_idle.wait()
        if self.stream.is_leaving:
            with contextlib.suppress(TimeoutError, WrongStateError):
                async with asyncio.timeout(_LEAVE_WAIT_S):
                    await self._wait_for_copy_of(self.last_stored)

    # ── the background task ──

    async def work(self) -> None:
        """Store all steps that have ended. A failure here never affects the sandbox."""
        try:
            while self.unread:
                had_files = not self.gap
                if had_files:
                    self.gap_since_s = time.monotonic()
                ended = await self._store()
                if had_files and self.gap and self.is_restorable and not self.is_abandoned:
                    extra = {"sandbox": self.handle.record.sandbox_id, "why": self.gap}
                    logger.warning("a step of a restorable sandbox has no files", extra=extra)
                del self.unread[: len(ended)]
                self._node.steps += len(ended)
                self._node.gaps += len(ended) if self.gap else 0
                self._record_unstored()
                self._processed_number = ended[-1].step.number
                if self.listener is not None and not (self.appender.unstored or self.is_abandoned):
                    self.listener.steps_stored(self._processed_number)
                self._progress.notify()
        except Exception:  # the history must never end the agent
            logger.exception(
                "cannot record steps", extra={"sandbox": self.handle.record.sandbox_id}
            )
            self.gap = "internal error; see the log of prism-agent"
            with contextlib.suppress(Exception):  # the texts of a step may have caused the error
                self.appender.keep(self.unread, self.gap, with_texts=not self.handle.spec.secrets)
            self.unread = []
            self._record_unstored()
            self.tracker = None
        finally:
            self.is_idle.set()
            self._progress.notify()

    def _record_unstored(self) -> None:
        if self.has_unstored != bool(self.appender.unstored):
            self.has_unstored = not self.has_unstored
            record_unstored_steps(self._directory, exist=self.has_unstored)

    async def _learn_secrets(self) -> None:
        spec = self.handle.spec
        if spec.secrets:
            with contextlib.suppress(PrismError):
                await self._node.secrets.wait(spec)
            redactor = self.appender.redactor
            # No secrets for hosts: workers would get them, and cut texts would confirm guesses.
            redactor.learn(values := self._node.secrets.readable_values(spec))
            redactor.is_complete = len(values) >= sum(not use.hosts for use in spec.secrets)

    async def _store(self) -> list[PendingStep]:
        """Append the next steps that share their files, and return them."""
        node = self._node
        appender = self.appender
        await self._learn_secrets()
        # A recovery reports these lists, so a step that ends from now on needs newer ones.
        listed = self.unread[:] if self.is_restorable or self.handle.spec.model else self.unread
        await self.losses.update(appender, self.unread)
        for each in self.unread:
            if each.exec_ is not None and self.handle.record.phase is Phase.READY:
                await self.handle.execs.save_session_status(each.exec_)
        ended = self.unread[:1]
        log = None
        began_s = time.monotonic()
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
            if not (self.is_abandoned or ended[0].gap) and await self._outlast_outage(began_s):
                return await self._store()
            self.gap = _describe_gap(error)
            if self.is_abandoned:
                # These calls get no answer, and run again. A gap in the log would be a loss.
                self.tracker = None
                return self.unread[:]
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

    async def _outlast_outage(self, began_s: float) -> bool:
        """After a failed read, wait for the node's lease. Return whether to read again.

        Without its lease, a node cannot know whether a recovery will find the gap in the log.
        """
        fence = self._node.state.fence
        if not (self.is_restorable and fence.had_outage(self.handle, began_s)):
            return False
        while not self.is_abandoned and fence.had_outage(self.handle, time.monotonic()):  # noqa: ASYNC110
            await asyncio.sleep(_LEASE_POLL_S)
        return not self.is_abandoned

    async def _run_to_end(self, work: Callable[[], _Result]) -> _Result:
        """Finish even if cancelled: if its jobs were stopped, a step would lose its texts."""
        running = text_threads.run(self._project, work)
        return await join(asyncio.create_task(running))  # noqa: TID251 - always awaited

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
            return self.appender.append(log, stream, ended, changes, paths=paths)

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
