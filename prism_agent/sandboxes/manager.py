"""Brings the sandboxes of this node into the state that the leader has assigned.

How a sandbox is started: `Session` receives the assignment and calls `SandboxManager.assign`. The
reconciler returns a `Start` action. `perform` passes it to `StartHandler`, which writes the journal
record, calls `Runtime.start`, and reports the outcome to the reconciler.

The node's API reaches running sandboxes through `access.py`.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Final, assert_never, cast

from prism.agent.v1 import agent_pb2

from prism_agent.data.disks.disk import DISK
from prism_agent.data.disks.disk_copy import disk_data_bytes
from prism_agent.data.images.errors import ImageForgedError
from prism_agent.data.images.source import HostImage, ImageSource
from prism_agent.data.logs.store import LogStore
from prism_agent.data.snapshots.layers import SnapshotLayers
from prism_agent.linux.devices.pool import DevicePool
from prism_agent.metrics import AgentMetrics
from prism_agent.reconciler.actions import (
    Action,
    CancelPull,
    Delete,
    Depart,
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
    Start,
    Stop,
    UpdateRecord,
)
from prism_agent.reconciler.core import Reconciler
from prism_agent.reconciler.model import Phase, Sandbox, WantedSandbox
from prism_agent.runtime.base import Runtime
from prism_agent.sandboxes import usage
from prism_agent.sandboxes.access import SandboxAccess
from prism_agent.sandboxes.adopt import AdoptHandler, note_memory
from prism_agent.sandboxes.departure import DepartureHandler
from prism_agent.sandboxes.disk_guard import DiskGuard
from prism_agent.sandboxes.execs.manager import ExecManager
from prism_agent.sandboxes.failed_reads import FailedReads
from prism_agent.sandboxes.fence import is_isolated
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.sandboxes.history.histories import Histories
from prism_agent.sandboxes.leases import Keeper
from prism_agent.sandboxes.memory_guard import MemoryGuard
from prism_agent.sandboxes.monitor import SandboxMonitor, crash_node, kill_immediately
from prism_agent.sandboxes.mounts import MountedImages
from prism_agent.sandboxes.pause import PauseHandler
from prism_agent.sandboxes.pull import PullHandler
from prism_agent.sandboxes.reporter import Reporter
from prism_agent.sandboxes.reports import ReportQueue
from prism_agent.sandboxes.resize import ResizeHandler
from prism_agent.sandboxes.restore import RestoreHandler
from prism_agent.sandboxes.save import SaveHandler
from prism_agent.sandboxes.start import StartHandler
from prism_agent.sandboxes.start_dependencies import StackLayers, StartDependencies
from prism_agent.sandboxes.state import AgentState
from prism_agent.sandboxes.stop import StopHandler
from prism_agent.sandboxes.stopped_files import StoppedFiles
from prism_agent.secret_store import SecretStore
from prism_agent.storage.journal import Journal
from prism_agent.storage.record import Record
from prism_contract.image_names import split_owner
from prism_contract.limits import MIB

#: Polling interval for the sandboxes whose reads may have failed.
_READS_POLL_INTERVAL_S: Final = 1.0
#: Polling interval for a sandbox that must be stopped as soon as it has started.
_STARTS_POLL_INTERVAL_S: Final = 0.05


class _ClosedError(Exception):
    """Ends the task group of `SandboxManager.run` and cancels its tasks."""


class SandboxManager:
    """Performs the reconciler's actions on the sandboxes of this node.

    Call `adopt` first, then keep `run` running. Call its methods on the event loop, unless their
    docstrings say otherwise.

    Args:
        journal: Stores the sandbox records.
        working: The runtimes that work on this node, by name, best first.
        known: All runtimes, by name: needed to end sandboxes of an earlier agent process.
        reconciler: Decides which actions to perform.
        reports: Queue of reports for the leader.
        metrics: The agent's metrics.
        images: The images of this node. By default it only has `host`, without files.
        secrets: The secrets of the sandboxes.
        devices: The devices that sandboxes can have.
        shared_memory: Returns the memory limit of all sandboxes together, and how much of it they
            need; None: run no memory guard and no disk guard.
        layers: The layers of snapshots; None: no sandbox has layers or a history.
        logs: Stores the steps of histories. Needed with `layers`.
    """

    def __init__(
        self,
        journal: Journal,
        working: Mapping[str, Runtime],
        known: Mapping[str, Runtime],
        reconciler: Reconciler,
        reports: ReportQueue,
        metrics: AgentMetrics,
        images: ImageSource | None = None,
        secrets: SecretStore | None = None,
        devices: DevicePool | None = None,
        shared_memory: Callable[[], tuple[int, int]] | None = None,
        layers: SnapshotLayers | None = None,
        logs: LogStore | None = None,
    ) -> None:
        self.reconciler = reconciler
        self._reports = reports
        #: The session puts the secrets of the sandboxes here.
        self.secrets = secrets or SecretStore()
        self._metrics = metrics
        stack: StackLayers = (lambda _: ()) if layers is None else layers.stack
        images = images or HostImage()
        self.mounted = MountedImages(images)
        self._dependencies = dependencies = StartDependencies(
            working, images, self.secrets, devices or DevicePool(), self.mounted, stack
        )
        self.working_runtimes = working
        self._state = state = AgentState(journal, known, reconciler, self.perform, self._make_execs)
        #: The resource usage of the sandboxes, for billing.
        self.ledger = state.ledger
        self.expiry = state.expiry
        self.histories = Histories(
            state,
            cast("SnapshotLayers", layers),
            cast("LogStore", logs),
            dependencies.images,
            self.secrets,
            stopped := StoppedFiles(state, dependencies),
        )
        self._has_logs = logs is not None
        if self._has_logs:
            state.on_add = self.histories.add
            state.on_forget = self.histories.remove
        self._leases = state.leases
        self._reporter = Reporter(state, reports)
        self.failed_reads = FailedReads(self._reporter.report)
        self.failed_reads.on_failure = self.histories.read_failed
        self._monitor = SandboxMonitor(state, self._leases, self.histories.crashed)
        self._start_handler = StartHandler(
            state, self._monitor, dependencies, self.failed_reads, metrics, self.histories
        )
        self._pull_handler = PullHandler(state, dependencies)
        self._restore_handler = RestoreHandler(state, dependencies.images, self.histories)
        self._save_handler = SaveHandler(state, self._monitor, self.histories)
        self._departure_handler = DepartureHandler(state)
        #: The sandboxes as the node's API uses them.
        self.access = SandboxAccess(
            state, self._reporter, self.histories, self.failed_reads, stopped
        )
        self._resize_handler = ResizeHandler(
            state, self.histories, self.access.replace_start_command
        )
        self._pause_handler = PauseHandler(
            state, self._leases, self.histories, self._resize_handler.continue_update
        )
        self._stop_handler = StopHandler(state, self._pause_handler, self._reporter, self.histories)
        self._guards = (
            (MemoryGuard(state, shared_memory, metrics), DiskGuard(state, metrics))
            if shared_memory
            else ()
        )
        #: Other components set this event when a read of an image has failed.
        self.read_has_failed = asyncio.Event()
        self._closing = asyncio.Event()
        #: Set when the reconciler knows all sandboxes of the journal: a session may begin.
        self.started = asyncio.Event()
        metrics_of = metrics.sandboxes.labels
        for phase in Phase:
            metrics_of(phase.value).set_function(self._counter(phase))

    def _counter(self, phase: Phase) -> Callable[[], float]:
        return lambda: sum(each.phase is phase for each in list(self.reconciler.sandboxes.values()))

    def _make_execs(self, handle: SandboxHandle) -> ExecManager:
        execs = ExecManager(
            self._state.journal.directory(handle.record.sandbox_id),
            handle.spec,
            partial(self._leases.left_s, handle.record),
            self._metrics,
            self.secrets,
            partial(self.failed_reads.since, handle),
        )
        execs.on_place = partial(self.access.count_command, handle)
        execs.link.on_lease = self._leases.share
        execs.since_outage_s = self._state.fence.since_outage_s
        if (history := self.histories.find(handle.record.sandbox_id)) is not None:
            execs.on_begin = history.exec_begins
            execs.on_end = history.exec_ends
            execs.on_drop = history.exec_dropped
            history.adopt(execs.listed(with_helpers=False))
        return execs

    # ── life cycle ──

    async def adopt(self, *, keeps_disks: bool = True) -> None:
        """Take over the sandboxes in the journal, and remove leftovers of unknown ones."""
        await AdoptHandler(self._state, self._dependencies).adopt(keeps_disks=keeps_disks)

    async def run(self) -> None:
        """Perform actions until `close` is called. The sandboxes keep running afterwards."""
        try:
            async with asyncio.TaskGroup() as group:
                self._state.open(group)
                for handle in list(self._state.handles.values()):
                    self._continue_adopted(handle)
                self.started.set()
                group.create_task(usage.keep_ledger(self._state))
                if self._has_logs:
                    group.create_task(self.histories.run())
                for guard in self._guards:
                    group.create_task(guard.run())
                await self._closing.wait()
                # Operations in progress are in the journal; the next process continues them.
                raise _ClosedError
        except* _ClosedError:
            pass
        finally:
            self._state.close()
            usage.save_ledger(self._state)

    def _continue_adopted(self, handle: SandboxHandle) -> None:
        alive = handle.running is not None
        record = handle.record
        sandbox = Sandbox(record.wanted, record.phase, runtime=record.runtime)
        sandbox.update(record)
        self._monitor.watch(handle)
        self.perform(self.reconciler.adopt(sandbox, alive))
        self._resize_handler.continue_update(handle)
        self._state.expiry.update(handle)
        self.failed_reads.update(handle)
        self._reporter.report(sandbox.sandbox_id)

    def close(self) -> None:
        """End `run`. The sandboxes keep running."""
        self._closing.set()

    async def delete_all(self, timeout_s: float) -> bool:
        """Delete all sandboxes; return False if some are left after the timeout."""
        self.histories.is_shutting_down = True
        self.perform(self.reconciler.assign(self.reconciler.term, (), complete=True))
        try:
            async with asyncio.timeout(timeout_s):
                while any(
                    each.phase is not Phase.DELETED for each in self.reconciler.sandboxes.values()
                ):
                    await self._state.fence.changed.wait()
        except TimeoutError:
            return False
        for sandbox_id in list(self.reconciler.sandboxes):
            self._state.forget(sandbox_id)
        return True

    async def end_processes(self) -> None:
        """End the processes of all sandboxes, and keep their files. Call it instead of `run`.

        Raises:
            OSError: Some processes or mounts are left.
        """
        handles = self._state.handles.values()
        ends = (self._stop_handler.end_processes(it) for it in handles if it.running is not None)
        results = await asyncio.gather(*ends, return_exceptions=True)
        usage.save_ledger(self._state)
        for result in results:
            if result is not None:
                raise result

    # ── for the control session ──

    def assign(self, term: int, assignments: Iterable[WantedSandbox], complete: bool) -> None:
        """Apply assignments of the leader.

        Args:
            term: The leader's term.
            assignments: The desired state of some sandboxes.
            complete: These are all assignments of this node: delete every other sandbox.
        """
        self.perform(self.reconciler.assign(term, assignments, complete))

    def acknowledge(self, sequence: int) -> None:
        """Handle the leader's acknowledgement of a batch of reports.

        Deleted sandboxes are forgotten once the leader knows that they are deleted.
        """
        actions: list[Action] = []
        for report in self._reports.acknowledge(sequence):
            if report.state != agent_pb2.OBSERVED_STATE_DELETED:
                continue
            sandbox = self.reconciler.sandboxes.get(report.sandbox_id)
            if sandbox is not None and report.placed_epoch == sandbox.placed_epoch:
                actions += self.reconciler.acknowledged(report.sandbox_id)
        self.perform(actions)

    def lease_expired(self) -> None:
        """Freeze the sandboxes that the leader may start elsewhere, unless they are isolated."""
        isolated = {key: it for key, it in self._state.handles.items() if is_isolated(it)}
        self._leases.suspend(isolated.values())
        self.perform(self.reconciler.lease_expired(isolated))

    def lease_regained(self) -> None:
        """Thaw the sandboxes that this node still owns."""
        if self.reconciler.fenced:
            self._state.fence.regained_s = time.monotonic()
        self._leases.end_suspension()
        self.perform(self.reconciler.lease_regained())

    def use_keeper(self, keeper: Keeper) -> None:
        """Let a keeper extend the leases of the sandboxes too."""
        self._leases.keeper = keeper

    def renew_lease(self, until_s: float) -> None:
        """Extend the node's lease to a monotonic time."""
        self._leases.renew(until_s)

    def restore_lease(self, until_s: float) -> None:
        """Set the lease of an earlier agent process, until a leader renews it."""
        self._leases.restore(until_s)

    def reports(self) -> list[agent_pb2.SandboxReport]:
        """Return a report about each sandbox, for a registration."""
        return [self._reporter.build(each) for each in self.reconciler.sandboxes.values()]

    # ── for the stores of images and snapshots ──

    def layers_in_use(self) -> dict[str, tuple[str, ...]]:
        """Return the `Record.layers` of each sandbox, by its `Record.disk_key`.

        The blobs of mounted snapshots have other keys. Thread-safe.
        """
        handles = list(self._state.handles.values())
        layers = {each.record.disk_key: each.record.layers for each in handles}
        for record in (each.record for each in handles if each.record.mounted):
            for number, (_, blobs) in enumerate(record.mounted):
                layers[f"{record.sandbox_id}/mount-{number}"] = blobs
        return layers

    def layers_below(self, sandbox_id: str) -> tuple[str, ...]:
        """Return the `Record.layers` of a sandbox."""
        handle = self._state.handles.get(sandbox_id)
        return () if handle is None else handle.record.layers

    def images_in_use(self) -> set[str]:
        """Return the digests of the images that sandboxes use, also while they are stopped."""
        records = [handle.record for handle in self._state.handles.values()]
        mounted = (digest for record in records for digest, _ in record.mounted)
        return {*(record.image for record in records), *mounted} - {""}

    async def stop_users_of_forged(self, digest: str) -> None:
        """Kill the programs of all sandboxes whose image has failed its check."""
        state = self._state
        remaining = {
            key: each for key, each in state.handles.items() if digest in each.record.images
        }
        while remaining:
            for key, handle in tuple(remaining.items()):
                sandbox = self.reconciler.sandboxes.get(key)
                if sandbox is not None and sandbox.phase is Phase.STARTING:
                    continue  # it may have mounted the image already
                del remaining[key]
                if state.runs_programs(key):
                    is_root_image = handle.record.image == digest
                    error = ImageForgedError(
                        split_owner(handle.spec.image)[1] if is_root_image else digest
                    )
                    await kill_immediately(handle, error.reason, error.message)
            await asyncio.sleep(_STARTS_POLL_INTERVAL_S if remaining else 0)

    def crash(self, silence_s: float) -> None:
        """Kill all sandboxes without saving, and block the event loop for this time."""
        crash_node(self._state, silence_s)

    def image_uses(self) -> set[tuple[str, str]]:
        """Return the digest and the reference of each image that a sandbox has or mounts."""
        uses = set[tuple[str, str]]()
        for each in self._state.handles.values():
            uses.add((each.record.image, each.spec.image))
            digests = (digest for digest, _ in each.record.mounted)
            uses.update(zip(digests, each.record.wanted.mounted, strict=False))
        return uses

    async def watch_reads(self) -> None:
        """Keep the reports about failed reads of images up to date. Runs until cancelled."""
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_READS_POLL_INTERVAL_S):
                    await self.read_has_failed.wait()
            is_new = self.read_has_failed.is_set()
            self.read_has_failed.clear()
            for handle in self._state.handles.values():
                if is_new or handle.failed_read:
                    self.failed_reads.update(handle)
            # Limit the rate of updates, because a program can cause thousands of failed reads a
            # second.
            await asyncio.sleep(_READS_POLL_INTERVAL_S if is_new else 0)

    def has_processes(self) -> bool:
        """Return whether a sandbox has processes now."""
        return any(handle.running is not None for handle in self._state.handles.values())

    # ── for moves ──

    def add_stopped(self, record: Record, disk: Path) -> Path:
        """Take over a stopped sandbox of another node, and return the new path of its disk.

        Raises:
            OSError: It cannot be stored. Nothing of it is left.
        """
        journal = self._state.journal
        path = journal.directory(record.sandbox_id) / DISK
        try:
            note_memory(record, disk)
            journal.save(record)
            size_bytes = 0
            if disk.exists():
                size_bytes = disk_data_bytes(disk)
                disk.rename(path)
        except OSError:
            journal.remove(record.sandbox_id)
            raise
        handle = self._state.add_handle(record)
        self.ledger.add_stopped(record.sandbox_id, record.wanted.project, size_bytes / MIB)
        handle.execs.is_saved = record.has_memory
        handle.execs.mark_ended()
        self._continue_adopted(handle)
        return path

    def sync_journal(self) -> None:
        """Make the records survive a crash of the machine. Blocks: call it in a thread."""
        self._state.journal.sync()

    def give_up(self, sandbox_ids: Iterable[str]) -> None:
        """Delete sandboxes that `add_stopped` has added, because their move was cancelled."""
        self.perform(self.reconciler.give_up(sandbox_ids))

    # ── actions ──

    def perform(self, actions: Iterable[Action]) -> None:
        """Begin each action. Its handler later tells the reconciler the outcome."""
        for action in actions:
            # The most frequent actions come first.
            match action:
                case Report():
                    self._update(action.sandbox_id)
                    self._reporter.report(action.sandbox_id)
                case Start():
                    self._start_handler.start(action.sandbox_id)
                case PullImage():
                    self._pull_handler.pull(action.sandbox_id)
                case CancelPull():
                    self._pull_handler.cancel(action.sandbox_id)
                case Stop() | Delete():
                    self._restore_handler.cancel(action.sandbox_id)
                    self._stop_handler.stop(action)
                case PrepareRestore():
                    self._restore_handler.prepare(action)
                case Discard():
                    self._restore_handler.discard(action.sandbox_id)
                case Forget():
                    self._state.forget(action.sandbox_id)
                case Depart():
                    self._departure_handler.depart(action.sandbox_id)
                case Pause():
                    self._pause_handler.pause(action.sandbox_id)
                case Resume():
                    self._pause_handler.resume(action.sandbox_id)
                case Save():
                    self._save_handler.save(action)
                case ShortenGrace():
                    self._stop_handler.shorten_grace(action)
                case UpdateRecord():
                    self._update(action.sandbox_id)
                case Resize():
                    self._resize_handler.resize(action.sandbox_id)
                case _:
                    assert_never(action)
        self._state.fence.changed.notify()

    def _update(self, sandbox_id: str) -> None:
        """Update the journal record and the deadline of a sandbox."""
        handle = self._state.update_record(sandbox_id)
        if handle is not None:
            self._state.expiry.update(handle)
