"""Records the steps of one sandbox.

A step gets its number when it ends, and the client's response waits for nothing else. A background
task then reads the files and stores the step. The next command waits until the files are read.
"""

import asyncio
import contextlib
import copy
import logging
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

from prism.history.v1 import history_pb2 as pb
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.disks.disk import DISK
from prism_agent.data.images.source import ImageSource
from prism_agent.data.snapshots.layers import SnapshotLayers
from prism_agent.data.snapshots.packs import Files, PackedStep, Packer
from prism_agent.data.snapshots.snapshot import SnapshotQuotaError, SourceDisk
from prism_agent.reconciler.model import UP
from prism_agent.sandboxes.execs.exec import Exec
from prism_agent.sandboxes.execs.start_command import MAIN_ID
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.sandboxes.history import texts
from prism_agent.sandboxes.history.activity import RunningCalls
from prism_agent.sandboxes.history.head import (
    Head,
    last_file_call,
    read_head,
    record_file_call,
    write_head,
)
from prism_agent.sandboxes.state import AgentState
from prism_agent.secret_store import SecretStore
from prism_contract.causes import restored
from prism_contract.errors import NotFoundError, PrismError, SandboxGoneError, WrongStateError
from prism_contract.image_names import SNAPSHOT, split_owner, step_name, without_owner
from prism_daemon_base import caller
from prism_daemon_base.cancellation import join_thread
from prism_daemon_base.notifier import Notifier

logger = logging.getLogger(__name__)

#: The longest time that a command waits for the files of the previous step to be read. After this
#: time, the two steps overlap.
_FILES_WAIT_S: Final = 10.0
#: At most this many steps wait in memory while the node's disk is full. The oldest are dropped.
_UNSTORED_STEPS_MAX: Final = 1000
#: Polling interval for a sandbox whose processes are ending.
_POLL_INTERVAL_S: Final = 0.01
_QUOTA_IS_FULL: Final = "the quota of the project for snapshots is full"


class RecorderHost(Protocol):
    """The services of the node that a recorder needs. `Histories` implements this."""

    state: AgentState
    layers: SnapshotLayers
    images: ImageSource
    secrets: SecretStore
    #: The remaining quota for new files in bytes, by project. Other projects have no limit.
    quota_left: dict[str, int]

    def wake(self, recorder: "Recorder") -> None:
        """Start a task that runs `Recorder.work`."""

    def mark_unsaved(self, recorder: "Recorder") -> None:
        """Schedule a commit of a recorder's new steps to the catalogue."""


@dataclass(slots=True)
class _PendingStep:
    """A step that is not stored yet.

    Attributes:
        disk_key: The `Record.disk_key` of the disk with the step's files.
        layers: The step's files as layers, if they are known without reading the disk.
    """

    step: pb.Step
    disk_key: str
    exec_: Exec | None = None
    layers: tuple[str, ...] | None = None


class Recorder:
    """The history of one sandbox on this node. All methods run on the event loop."""

    def __init__(self, node: RecorderHost, handle: SandboxHandle) -> None:
        self._node, self.handle = node, handle
        self._directory = node.state.journal.directory(handle.record.sandbox_id)
        #: The summary of the stored steps; None means that no step has begun.
        self.head = read_head(self._directory)
        #: A version number, which rises with each change that the catalogue should get.
        self.serial = int(self.head is not None and bool(self.head.packs))
        #: The last `serial` that the catalogue has accepted or refused.
        self.saved_serial = 0
        #: Why the catalogue has refused that version. Empty if it has accepted the version.
        self.refusal = ""
        #: The last `serial` that was offered to the catalogue.
        self.offered_serial = 0
        #: Why the last step has no files to restore, or was not stored. Empty if all is well.
        self.gap = ""
        self._next_number = 0 if self.head is None else self.head.last_step + 1
        #: The number of the last step that was processed, and a notifier for its changes.
        self._processed_number, self._progress = self._next_number - 1, Notifier()
        self._packer: Packer | None = None
        self._running = RunningCalls()
        self._redactor = texts.Redactor()
        #: Steps whose files are not read yet, and steps that could not be stored.
        self._unread: list[_PendingStep] = []
        self._unstored: list[pb.Step] = []
        #: `_is_read` is set while no command has to wait, and `is_idle` while there is no work.
        self._is_read, self.is_idle = asyncio.Event(), asyncio.Event()
        self._is_read.set()
        self.is_idle.set()
        #: The request that got the SandboxRestoredError. A retry of it gets the same error.
        self._notified_request = ""

    @property
    def blobs(self) -> tuple[str, ...]:
        """The ids of the blobs that this history pins. Thread-safe."""
        return () if (head := self.head) is None else head.blobs

    @property
    def problem(self) -> str:
        """Why steps are missing from the catalogue after `Histories.flush`; empty if none are."""
        return self.refusal or (self.gap if self._unstored else "")

    @property
    def restores_on_node_loss(self) -> bool:
        """Whether the sandbox would be restored from its history if this node were lost."""
        return self.handle.spec.on_node_loss == sandbox_pb2.ON_NODE_LOSS_RESTORE

    # ── before a call ──

    def raise_if_recovered(self, request_id: str = "") -> None:
        """Raise a SandboxRestoredError if the current call must learn of a recovery.

        These are the first call after the recovery, and each call that knows of fewer recoveries
        than the sandbox has had (docs/adr/0200).

        Args:
            request_id: A retry of the first call with the same id gets the same error.
        """
        head, wanted = self.head, self.handle.record.wanted
        if (recovery := wanted.recovery) is None:
            return
        is_repeated = request_id and request_id == self._notified_request
        is_behind = int(caller.known_recoveries() or recovery.count) < recovery.count
        if head is not None and head.must_tell:
            head.must_tell, self._notified_request = False, request_id
            # If the background task is active, `work` writes the head.
            if self.is_idle.is_set():
                # If the write fails, the next agent process raises the error again.
                with contextlib.suppress(OSError):
                    write_head(self._directory, head)
        elif not (is_repeated or is_behind):
            return
        raise restored(
            wanted.sandbox_id, wanted.name, recovery.step, recovery.cause, recovery.message,
            recovery.count, recovery.earlier_steps,
        )  # fmt: skip

    async def wait_for_files(self) -> None:
        """Wait until the files of the steps so far are read."""
        if not self._is_read.is_set():
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_FILES_WAIT_S):
                    await self._is_read.wait()

    async def wait_until_stored(self) -> None:
        """Wait until the steps so far are stored, or have failed. Later ones do not count."""
        number = self._next_number - 1
        while self._processed_number < number and not self.is_idle.is_set():
            await self._progress.wait()

    # ── steps ──

    def exec_begins(self, exec_: Exec) -> None:
        """Note the start of an exec."""
        self._redactor.learn(self._node.secrets.values(self.handle.spec))
        if not (exec_.record.helper or _is_in_background(exec_)):
            self._begin(exec_)

    def exec_ends(self, exec_: Exec) -> None:
        """Record a finished or lost exec as a step, and store the step number in the exec."""
        if _is_in_background(exec_) and (exec_.record.interrupted or exec_.lost):
            return
        if not exec_.record.helper and not exec_.record.step:
            exec_.record.step = self._add(self._describe(exec_), exec_)

    def exec_dropped(self, exec_: Exec) -> None:
        """Forget an exec that has never run."""
        self._running.end(exec_, pb.Step())

    def adopt(self, execs: Sequence[Exec]) -> None:
        """Record the steps that an earlier agent process has numbered, but not stored."""
        if (head := self.head) is None:
            return
        if self._next_number == head.first_step:
            step = _new_step(pb.STEP_KIND_START)
            step.start_time.FromNanoseconds(int(head.began_s * 1e9))
            step.end_time.CopyFrom(step.start_time)
            step.message = "started, and then prism-agent has restarted"
            self._add(step)
        execs_of_part = (each for each in execs if each.record.start_time_s >= head.began_s)
        for exec_ in sorted(execs_of_part, key=lambda each: each.record.step):
            if exec_.record.step >= max(1, self._next_number):
                exec_.refresh()
                self._mark_unread_as_overlapping()
                self._next_number = exec_.record.step
                self._add(self._describe(exec_), exec_)
        # Record an unstored file call. Otherwise `sync` would succeed, although no step has the
        # files that the call wrote.
        if (number := last_file_call(self._directory)) >= self._next_number:
            self._mark_unread_as_overlapping()
            step, self._next_number = _new_step(pb.STEP_KIND_FILE_CALL), number
            step.message = "prism-agent has restarted before the call was recorded"
            step.end_time.CopyFrom(step.start_time)
            self._add(step)

    def _describe(self, exec_: Exec) -> pb.Step:
        info = exec_.info()
        step = pb.Step(
            kind=pb.STEP_KIND_COMMAND, argv=info.argv, start_time=info.start_time,
            exec_id=info.exec_id, output_bytes=info.sequence,
        )  # fmt: skip
        if info.HasField("exit"):
            step.exit.CopyFrom(info.exit)
            step.exit.step = 0
            step.end_time.CopyFrom(info.end_time)
        else:
            step.message = "the sandbox ended during the command"
        self._running.end(exec_, step)
        # Earlier steps can contain the changes of a detached exec.
        step.overlaps |= exec_.record.detached
        return step

    @contextlib.contextmanager
    def file_call(self, *argv: str) -> Iterator[None]:
        """Record the file call in the block as a step."""
        step, key = _new_step(pb.STEP_KIND_FILE_CALL), object()
        step.argv.extend(argv)
        self._begin(key)
        is_step = True
        try:
            yield
        except NotFoundError:
            # Nothing was written. The SDK creates the directory and repeats the call.
            is_step = False
            raise
        except BaseException as error:
            step.message = error.message if isinstance(error, PrismError) else "it was cancelled"
            raise
        finally:
            self._running.end(key, step)
            if is_step:
                record_file_call(self._directory, self._add(step))

    def started(self, *, has_new_disk: bool) -> None:
        """Record the start of the sandbox as a step, before any command runs."""
        # This loads the execs, so that `adopt` records earlier steps first.
        self.handle.execs.listed(with_helpers=False)
        record, step = self.handle.record, _new_step(pb.STEP_KIND_START)
        image, recovery = without_owner(self.handle.spec.image), record.wanted.recovery
        if recovery is not None and record.start_count == 1:
            self._begin_part().must_tell = True
            step.message = f"went back to step {recovery.step}, because {recovery.message}"
        elif has_new_disk:
            kind = "snapshot" if image.startswith(SNAPSHOT) else "image"
            step.message = f"started from the {kind} {image.removeprefix(SNAPSHOT)}"
        else:
            step.message = "started again"
        step.end_time.CopyFrom(step.start_time)
        if not (head := self._begin_part()).packs and self.is_idle.is_set():
            # Storing the step can be slow. Write the head now, so that a restarted agent finds the
            # new part and `must_tell`.
            with contextlib.suppress(OSError):
                write_head(self._directory, head)
        self._add(
            step, layers=record.layers if has_new_disk and not record.began_with_disk else None
        )

    async def ended(self, message: str, *, is_deleted: bool) -> None:
        """Store the last step of a sandbox that has no processes any more."""
        if self.head is None:  # it has never run here
            return
        if not (self.head.has_ended and self.is_idle.is_set()):
            step = _new_step(pb.STEP_KIND_END)
            step.message = message
            step.end_time.CopyFrom(step.start_time)
            self._add(step)
        await self.is_idle.wait()
        if is_deleted:
            self._begin_part().is_deleted = True
            self._record_change()

    def end_part(self) -> None:
        """Let the next step begin a new part. The catalogue must have all steps so far."""
        self.head = self._packer = None
        self._unstored = []
        with contextlib.suppress(OSError):  # the next step replaces the file
            write_head(self._directory, None)

    def _begin(self, key: object) -> None:
        self._mark_unread_as_overlapping()
        self._running.begin(key)

    def _mark_unread_as_overlapping(self) -> None:
        for each in self._unread:
            each.step.overlaps |= each.layers is None

    def _begin_part(self) -> Head:
        if self.head is None:
            self._next_number = first = max(self._next_number, self.handle.record.wanted.next_step)
            self.head = Head(first_step=first, last_step=first - 1, began_s=time.time())
            record_file_call(self._directory, 0)
        return self.head

    def _add(
        self, step: pb.Step, exec_: Exec | None = None, layers: tuple[str, ...] | None = None
    ) -> int:
        self._begin_part()
        step.number, self._next_number = self._next_number, self._next_number + 1
        self._unread.append(_PendingStep(step, self.handle.record.disk_key, exec_, layers))
        if layers is None:
            self._is_read.clear()
        if self.is_idle.is_set():
            self.is_idle.clear()
            self._node.wake(self)
        return step.number

    def _record_change(self) -> None:
        self.serial += 1
        self._node.mark_unsaved(self)

    # ── the background task ──

    async def work(self) -> None:
        """Store all steps that have ended. A failure here never affects the sandbox."""
        try:
            while self._unread:
                with self._node.layers.holding() as hold:
                    ended, files = await self._read(hold)
                    await self._store(ended, files, hold)
                self._processed_number = ended[-1].step.number
                self._progress.notify()
        except Exception:  # the history must never end the agent
            logger.exception(
                "cannot record steps", extra={"sandbox": self.handle.record.sandbox_id}
            )
            self._unread, self.gap = [], "internal error; see the log of prism-agent"
        finally:
            self._is_read.set()
            self.is_idle.set()
            self._progress.notify()

    async def _read(self, hold: Callable[[str], None]) -> tuple[list[_PendingStep], Files | None]:
        """Dequeue the next steps that share the same files, and return the steps and the files."""
        layers, project = self._node.layers, self.handle.record.wanted.project
        first, count, files, gap, added_bytes = self._unread[0], 1, None, "", 0
        try:
            if not (self._node.quota_left.get(project, 1) > 0 or self.restores_on_node_loss):
                count = len(self._unread)
                raise SnapshotQuotaError(_QUOTA_IS_FULL)
            if first.layers is not None:
                for blob_id in first.layers:
                    hold(blob_id)
                await layers.complete(first.layers, project)
                saved = await layers.run(layers.describe, first.layers)
            else:
                async with self._disk(first.disk_key) as source:
                    count = self._count_steps_sharing_files(first)
                    saved = await layers.save(source, project, hold, self._check_quota)
            files = Files(saved.layers, saved.needs_disk, saved.hole_bytes)
            added_bytes = saved.added_bytes
            if first.layers is None and (head := self.head) and head.files != head.packed:
                # The last files were read, but not counted against the quota. So this step counts
                # them too.
                counted_blobs = (*self.handle.record.layers, *head.packed.blobs)
                await layers.run(layers.new_bytes, counted_blobs, counted := set[str]())
                added_bytes = await layers.run(layers.new_bytes, files.blobs, counted)
        except SandboxGoneError:  # a stop interrupted the read; retry after the processes end
            return await self._read(hold)
        except PrismError as error:
            gap = error.message
        except OSError as error:
            gap = f"its files cannot be saved: {error.strerror or error}"
        dequeued, self._unread = self._unread[:count], self._unread[count:]
        if all(each.layers is not None for each in self._unread):
            self._is_read.set()
        dequeued[0].step.added_bytes, self.gap = added_bytes, gap
        if files is not None and project in self._node.quota_left:
            room_bytes = self._node.quota_left[project]
            gap = _QUOTA_IS_FULL if not room_bytes or added_bytes > room_bytes else ""
            self._node.quota_left[project] -= 0 if gap else added_bytes
        for each in dequeued:
            each.step.gap = gap
        return dequeued, files

    def _count_steps_sharing_files(self, first: _PendingStep) -> int:
        """Return how many of the next steps share the files that are read now."""
        others = (
            number
            for number, each in enumerate(self._unread)
            if each.disk_key != first.disk_key or each.layers is not None
        )
        return next(others, len(self._unread))

    def _check_quota(self, size_bytes: int) -> None:
        # For a sandbox that is restored after the loss of its node, these files count against its
        # disk quota instead.
        room_bytes = self._node.quota_left.get(self.handle.record.wanted.project, size_bytes)
        if size_bytes > room_bytes and not self.restores_on_node_loss:
            raise SnapshotQuotaError(_QUOTA_IS_FULL)

    @contextlib.asynccontextmanager
    async def _disk(self, key: str) -> AsyncIterator[SourceDisk]:
        """Hold the disk at a time when the sandbox runs, or has no processes.

        Raises:
            PrismError: The sandbox has another disk by now, or it cannot be read.
        """
        state, handle, record = self._node.state, self.handle, self.handle.record
        while True:
            await self._node.layers.complete(record.layers, record.wanted.project)
            async with handle.disk:
                path, sandbox = (
                    self._directory / DISK,
                    state.reconciler.sandboxes[record.sandbox_id],
                )
                if record.disk_key != key or not path.exists():
                    raise WrongStateError("the sandbox has lost these files before they were read")
                running = handle.running
                if sandbox.phase in UP if running is not None else not handle.has_processes:
                    runtime = state.runtimes.get(record.runtime)
                    if runtime is not None and await runtime.check_and_mark_guest_disk(record):
                        raise WrongStateError("the files of a virtual machine are not recorded")
                    with handle.disk.copying() as stop:
                        guest = None if running is None else running.guest
                        yield SourceDisk(path, guest, stop, False, record.layers, key)
                    return
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def _store(
        self, ended: list[_PendingStep], files: Files | None, hold: Callable[[str], None]
    ) -> None:
        """Put steps into a pack, and replace the head."""
        node, spec, record = self._node, self.handle.spec, self.handle.record
        with contextlib.suppress(PrismError):
            await node.secrets.wait(spec)
        self._redactor.learn(values := node.secrets.values(spec))
        # A restarted agent that lacks the value of a secret cannot redact it, so it stores no
        # texts.
        cannot_redact = len(values) < sum(not use.hosts for use in spec.secrets)
        image = None
        with contextlib.suppress(PrismError):
            image = node.images.load(record.image, split_owner(spec.image)[0])
        image_and_mount_paths = (
            [*image.directories] if image else [],
            [it.path for it in spec.mounts if not it.file],
        )
        head = copy.copy(self._begin_part())
        steps = [*self._unstored, *(each.step for each in ended)][-_UNSTORED_STEPS_MAX:]

        def store() -> None:
            packed = [PackedStep(it.number, it.SerializeToString(), None) for it in self._unstored]
            for each in ended:
                step, step_files = each.step, None if each.step.gap else files
                if each.exec_ is not None and not cannot_redact:
                    step.output = texts.last_output(each.exec_, self._redactor)
                if step_files is not None:
                    self._set_snapshot_fields(step, head, step_files, image_and_mount_paths)
                if cannot_redact:
                    del step.argv[:], step.changed_paths[:]
                self._redactor.step(step)
                if step.gap == _QUOTA_IS_FULL:
                    texts.shorten(step)
                packed.append(PackedStep(step.number, step.SerializeToString(), step_files))
            self._packer = self._packer or Packer(node.layers.chunks, head.packs)
            self._packer.add(packed[-_UNSTORED_STEPS_MAX:], hold)
            head.packs = self._packer.packs
            head.count(steps)
            if files is not None:
                head.files, head.files_step = files, steps[-1].number
            write_head(self._directory, head)

        try:
            await join_thread(asyncio.get_running_loop().run_in_executor(None, store))
        except OSError as error:
            self.gap = f"it could not be stored: {error.strerror or error}"
            for step in steps:
                step.gap = step.gap or self.gap
                step.snapshot = step.previous_snapshot = ""
                self._redactor.step(step)
                texts.shorten(step)
            self._unstored, self._packer = steps, None
            return
        was_notified = head.must_tell and not self._begin_part().must_tell
        head.must_tell = self._begin_part().must_tell
        self.head, self._unstored = head, []
        if was_notified:
            with contextlib.suppress(OSError):
                write_head(self._directory, head)
        self._record_change()

    def _set_snapshot_fields(
        self,
        step: pb.Step,
        head: Head,
        files: Files,
        directories_and_mounts: tuple[list[str], list[str]],
    ) -> None:
        """Set the snapshot names and the changed paths of a step that has files. Blocking."""
        record = self.handle.record
        step.snapshot = step_name(record.sandbox_id, step.number)
        if head.packed_step >= 0:
            step.previous_snapshot = step_name(record.sandbox_id, head.packed_step)
            changed = self._node.layers.changed_paths(
                record.disk_key, head.packed.blobs, files.blobs
            )
            paths = sorted(texts.shown_paths(changed, *directories_and_mounts))
            step.changed_paths[:], step.changed_count = paths[: texts.PATHS_MAX], len(paths)
        head.packed, head.packed_step = files, step.number


def _is_in_background(exec_: Exec) -> bool:
    """Return whether an exec runs in the background, like a compose service.

    Such an exec does not mark other steps as overlapping. If it ends with the sandbox, it is not
    recorded as a step: otherwise each such history would end with a failed command.
    """
    return exec_.record.detached or exec_.record.exec_id == MAIN_ID


def _new_step(kind: pb.StepKind.ValueType) -> pb.Step:
    step = pb.Step(kind=kind)
    step.start_time.FromNanoseconds(time.time_ns())
    return step
