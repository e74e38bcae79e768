"""All sandboxes of this node, as the control session and the node's API use them.

How a sandbox is started: `Session` receives the assignment and calls `SandboxManager.assign`. The
reconciler returns a `Start` action. `perform` passes it to `StartHandler`, which writes the journal
record, calls `Runtime.start`, and reports the outcome to the reconciler.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Final, assert_never, cast

from prism.agent.v1 import agent_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.disks.disk import DISK
from prism_agent.data.images.errors import ImageForgedError
from prism_agent.data.images.source import HostImage, ImageSource
from prism_agent.data.snapshots.layers import SnapshotLayers
from prism_agent.data.snapshots.snapshot import SourceDisk
from prism_agent.guest.files.base import FileAccess, Files
from prism_agent.guest.ports.forward import PortForward
from prism_agent.guest.ports.open_limits import (
    CONNECTIONS,
    FILE_CALLS,
    FILE_WATCHES,
    OpenCount,
    OpenLimit,
    check_room,
)
from prism_agent.linux.devices.pool import DevicePool
from prism_agent.metrics import AgentMetrics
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
    Start,
    Stop,
    Update,
)
from prism_agent.reconciler.core import Reconciler
from prism_agent.reconciler.model import UP, Phase, Sandbox, WantedSandbox
from prism_agent.runtime.base import Runtime
from prism_agent.sandboxes import usage
from prism_agent.sandboxes.adopt import AdoptHandler, note_memory
from prism_agent.sandboxes.connections import track
from prism_agent.sandboxes.disk_guard import DiskGuard
from prism_agent.sandboxes.execs.context import RunningSandbox
from prism_agent.sandboxes.execs.manager import ExecManager
from prism_agent.sandboxes.failed_reads import FailedReads
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.sandboxes.history.histories import Histories
from prism_agent.sandboxes.leases import Leases
from prism_agent.sandboxes.memory_guard import MemoryGuard
from prism_agent.sandboxes.monitor import SandboxMonitor, kill_immediately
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
from prism_contract.errors import (
    DiskFullError,
    NotFoundError,
    NotServedError,
    SandboxGoneError,
    SandboxSavedError,
    WrongStateError,
)
from prism_contract.image_names import split_owner
from prism_daemon_base.capabilities import Capability, explain_unsupported

#: Phases in which a sandbox has a disk that can be copied.
_WITH_DISK: Final = frozenset({Phase.READY, Phase.PAUSED, Phase.STOPPED})
_ENDING: Final = frozenset({Phase.STOPPING, Phase.STOPPED, Phase.FAILED})
#: Metadata that tells the control node to look up why the sandbox has ended.
_ENDED_METADATA: Final = {"ended": "true"}

#: Polling interval for the sandboxes whose reads may have failed.
_READS_POLL_INTERVAL_S = 1.0
#: Polling interval for a sandbox that must be stopped as soon as it has started.
_STARTS_POLL_INTERVAL_S: Final = 0.05


class _ClosedError(Exception):
    """Ends the task group of `SandboxManager.run` and cancels its tasks."""


class SandboxManager:
    """Performs the reconciler's actions and gives access to the sandboxes of this node.

    Call `adopt` first, then keep `run` running. All methods except `measure` must be called on the
    event loop.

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
        self._state = state = AgentState(journal, known, reconciler, self.perform, self._make_execs)
        #: The resource usage of the sandboxes, for billing.
        self.ledger = state.ledger
        self.expiry = state.expiry
        self.histories = Histories(
            state, cast("SnapshotLayers", layers), dependencies.images, self.secrets
        )
        if layers is not None:
            state.on_add, state.on_forget = self.histories.add, self.histories.remove
        self._leases = Leases(state.handles)
        self._reporter = Reporter(state, reports)
        self.failed_reads = FailedReads(self._reporter.report)
        self._monitor = SandboxMonitor(state)
        self._start_handler = StartHandler(
            state, self._monitor, dependencies, self.failed_reads, metrics, self.histories
        )
        self._pull_handler = PullHandler(state, dependencies)
        self._restore_handler = RestoreHandler(state, dependencies.images, self.histories)
        self._pause_handler = PauseHandler(state, self._leases)
        self._save_handler = SaveHandler(state, self._monitor)
        self._resize_handler = ResizeHandler(state)
        self._stopped = StoppedFiles(state, dependencies)
        self._stop_handler = StopHandler(state, self._pause_handler, self._reporter, self.histories)
        self._guards = (
            (MemoryGuard(state, shared_memory, metrics), DiskGuard(state, metrics))
            if shared_memory
            else ()
        )
        #: Other components set this event when a read of an image has failed.
        self.read_has_failed = asyncio.Event()
        self._closing = asyncio.Event()
        #: Set after every batch of actions.
        self._changed = asyncio.Event()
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
        if (history := self.histories.find(handle.record.sandbox_id)) is not None:
            execs.on_begin, execs.on_end = history.exec_begins, history.exec_ends
            execs.on_drop = history.exec_dropped
            history.adopt(execs.listed(with_helpers=False))
        return execs

    # ── life cycle ──

    async def adopt(self) -> None:
        """Take over the sandboxes in the journal, and remove leftovers of unknown ones."""
        await AdoptHandler(self._state, self._dependencies).adopt()

    async def run(self) -> None:
        """Perform actions until `close` is called. The sandboxes keep running afterwards."""
        try:
            async with asyncio.TaskGroup() as group:
                self._state.open(group)
                for handle in list(self._state.handles.values()):
                    self._continue_adopted(handle)
                self.started.set()
                group.create_task(usage.keep_ledger(self._state))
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
        alive, record = handle.running is not None, handle.record
        sandbox = Sandbox(record.wanted, record.phase, runtime=record.runtime)
        sandbox.update(record)
        self._monitor.watch(handle)
        self.perform(self.reconciler.adopt(sandbox, alive))
        self._state.expiry.update(handle)
        self.failed_reads.update(handle)
        self._reporter.report(sandbox.sandbox_id)

    def close(self) -> None:
        """End `run`. The sandboxes keep running."""
        self._closing.set()

    async def delete_all(self, timeout_s: float) -> bool:
        """Delete all sandboxes; return False if some are left after the timeout."""
        self.histories.give_up()
        self.perform(self.reconciler.assign(self.reconciler.term, (), complete=True))
        try:
            async with asyncio.timeout(timeout_s):
                while any(
                    each.phase is not Phase.DELETED for each in self.reconciler.sandboxes.values()
                ):
                    self._changed.clear()
                    await self._changed.wait()
        except TimeoutError:
            return False
        for sandbox_id in list(self.reconciler.sandboxes):
            self._state.forget(sandbox_id)
        return True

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
            if sandbox is not None and report.generation == sandbox.generation:
                actions += self.reconciler.acknowledged(report.sandbox_id)
        self.perform(actions)

    def lease_expired(self) -> None:
        """Stop the sandboxes that the leader may have started on another node (fencing)."""
        self.perform(self.reconciler.lease_expired())

    def renew_lease(self, until_s: float) -> None:
        """Extend the node's lease to a monotonic time."""
        self._leases.renew(until_s)

    def restore_lease(self, until_s: float) -> None:
        """Set the lease of an earlier agent process, until a leader renews it."""
        self._leases.restore(until_s)

    def reports(self) -> list[agent_pb2.SandboxReport]:
        """Return a report about each sandbox, for a registration."""
        return [self._reporter.build(each) for each in self.reconciler.sandboxes.values()]

    # ── for the node's API ──

    def execs(self, sandbox_id: str, running: bool = True) -> ExecManager:
        """Return the execs of a sandbox.

        Args:
            sandbox_id: The sandbox.
            running: Whether the sandbox must be able to run something now.

        Raises:
            NotFoundError: The sandbox is not on this node.
            WrongStateError: The sandbox is not READY, or its runtime runs nothing.
        """
        if running:
            self._refuse_saved(sandbox_id)
        return self._find(sandbox_id, frozenset({Phase.READY}) if running else None).execs

    async def ready(self, sandbox_id: str) -> None:
        """Wait until a sandbox is running, also if it is not assigned to this node yet.

        The assignment may still be on its way, on another connection. A caller that learns that it
        will never arrive cancels this call.
        """
        await self._reporter.wait_until_up(sandbox_id)

    @contextlib.asynccontextmanager
    async def open_files(
        self, sandbox_id: str, user: str = "", *, accepts_stopped: bool = False
    ) -> AsyncIterator[Files]:
        """Run a new file call on a sandbox.

        Args:
            sandbox_id: Id of the sandbox.
            user: The user whose permissions apply, in the format of `find_user`. Empty means root.
            accepts_stopped: Whether the sandbox may be stopped. The call must only read.

        Raises:
            NotFoundError: The sandbox is not on this node.
            WrongStateError: The sandbox is not running.
            NotServedError: The agent has no permission to open the sandbox's root directory.
            SandboxGoneError: The sandbox has ended.
            QueueFullError: Too many file calls are in progress.
        """
        phases = UP | {Phase.STOPPED} if accepts_stopped else UP
        handle = self._find_for_files(sandbox_id, phases)
        if (history := self.histories.find(sandbox_id)) is not None:
            history.raise_if_recovered()
        self._check_room(
            FILE_CALLS,
            sandbox_id,
            lambda each: max(
                len(each.connections.file_calls), self._stopped.calls(each.record.sandbox_id)
            ),
        )
        calls, in_use = handle.connections.file_calls, handle.execs.activity.in_use()
        if self.reconciler.sandboxes[sandbox_id].phase is not Phase.STOPPED:
            call = track(_open_files(handle.running, user), calls, in_use)
            try:
                with self.failed_reads.explaining(handle):
                    yield call
            except DiskFullError:
                # Wait for the end, so that the space of the unfinished file is freed.
                await call.end()
                raise
            finally:
                call.end()
            return
        async with self._stopped.open(handle) as (running, release):
            self._find(sandbox_id, phases)  # it may have changed during the wait
            call = track(_open_files(running, user), calls, in_use)
            call.at_end.callback(lambda: call.end().add_done_callback(lambda _: release()))
            try:
                with self.failed_reads.explaining(handle):
                    yield call
            finally:
                # Wait for the end, because the call has open files on the disk.
                await call.end()

    @contextlib.asynccontextmanager
    async def open_file_watch(self, sandbox_id: str) -> AsyncIterator[Files]:
        """Run a new file call that waits for changes. It does not count as use of the sandbox.

        Raises the same errors as `open_files`.
        """
        handle = self._find_for_files(sandbox_id, UP)
        self._check_room(FILE_WATCHES, sandbox_id, lambda each: len(each.connections.file_watches))
        watches = handle.connections.file_watches
        call = track(_open_files(handle.running), watches, contextlib.nullcontext())
        try:
            yield call
        finally:
            call.end()

    def _find_for_files(self, sandbox_id: str, phases: frozenset[Phase]) -> SandboxHandle:
        self._refuse_saved(sandbox_id)
        handle = self._find(sandbox_id, phases)
        if self.reconciler.sandboxes[sandbox_id].phase in (Phase.PAUSING, Phase.PAUSED):
            self.require(sandbox_id, Capability.PAUSED_FILES)
        return handle

    def _refuse_saved(self, sandbox_id: str) -> None:
        """Raise SandboxSavedError if the sandbox is saved. The client's retry wakes it."""
        sandbox = self.reconciler.sandboxes.get(sandbox_id)
        if sandbox is not None and (sandbox.has_memory or sandbox.phase is Phase.SAVING):
            raise SandboxSavedError(f"sandbox {sandbox_id} was saved a moment ago")

    def _check_room(
        self, share: OpenLimit, sandbox_id: str, count: Callable[[SandboxHandle], int]
    ) -> None:
        """Raise QueueFullError if a sandbox may not open another file call, watch or connection."""
        handles, sandboxes = self._state.handles, self.reconciler.sandboxes
        uses = (
            OpenCount(each, sandboxes[each].wanted.project, count(handles[each]))
            for each in handles.keys() & sandboxes.keys()
        )
        check_room(share, sandbox_id, sandboxes[sandbox_id].wanted.project, uses)

    def open_forward(self, sandbox_id: str) -> PortForward:
        """Return a new forward to a port of a sandbox. The caller must connect and close it.

        Raises:
            NotFoundError: The sandbox is not on this node.
            WrongStateError: The sandbox is not READY.
            NotServedError: The agent has no permission to enter the sandbox's network.
            SandboxGoneError: The sandbox has ended.
            QueueFullError: Too many connections are open.
        """
        self._refuse_saved(sandbox_id)
        handle = self._find(sandbox_id, frozenset({Phase.READY}))
        self._check_room(CONNECTIONS, sandbox_id, lambda each: len(each.connections.forwards))
        forward = _require_running(handle.running).guest.connect(handle.execs.link)
        return track(forward, handle.connections.forwards, handle.execs.activity.in_use())

    @contextlib.asynccontextmanager
    async def hold_disk(
        self,
        sandbox_id: str,
        *,
        for_files: bool = False,
    ) -> AsyncIterator[tuple[Record, SourceDisk]]:
        """Lock a sandbox's disk, and yield its record and disk. It cannot start or pause meanwhile.

        If the agent does not run as root, a directory takes the place of the disk.

        Args:
            sandbox_id: The sandbox.
            for_files: Whether the caller reads the disk's files. If only the sandbox's own kernel
                may mount the disk, a stopped sandbox is started for that.

        Raises:
            NotFoundError: The sandbox is not on this node.
            WrongStateError: It is neither READY nor PAUSED nor STOPPED.
            NotServedError: It has no disk of its own.
            SandboxRestoredError: This is the first call since the sandbox was restored to a step.
        """
        handle = self._find(sandbox_id, _WITH_DISK)
        if (history := self.histories.find(sandbox_id)) is not None:
            history.raise_if_recovered()
        async with handle.disk:
            handle = self._find(sandbox_id, _WITH_DISK)  # it may have changed during the wait
            path = self._state.journal.directory(sandbox_id) / DISK
            if not path.exists():
                raise NotServedError("a copy of the disk of a sandbox without one")
            running, is_guest_disk = handle.running, await self._mark_disk(handle)
            async with contextlib.AsyncExitStack() as stack:
                stop = stack.enter_context(handle.disk.copying())
                if for_files and is_guest_disk and running is None:
                    running = await stack.enter_async_context(self._stopped.started(handle))
                elif for_files and is_guest_disk:
                    self._find_for_files(sandbox_id, _WITH_DISK)
                guest = None if running is None else running.guest
                record = handle.record
                yield (
                    record,
                    SourceDisk(path, guest, stop, is_guest_disk, record.layers, record.disk_key),
                )

    async def _mark_disk(self, handle: SandboxHandle) -> bool:
        """Return whether a disk belongs to a guest kernel.

        If it does, mark the disk, so that its copies carry the mark too.
        """
        runtime = self._state.runtimes.get(handle.record.runtime)
        try:
            return runtime is not None and await runtime.mark_disk(handle.record)
        except OSError as error:
            raise WrongStateError(f"the sandbox's disk cannot be copied: {error}") from None

    def require(self, sandbox_id: str, capability: Capability) -> None:
        """Raise WrongStateError if the runtime of a sandbox lacks a capability."""
        runtime = self._state.runtimes.get(self._find(sandbox_id, None).record.runtime)
        if runtime is not None and capability not in runtime.capabilities:
            note = runtime.notes.get(capability, "")
            raise WrongStateError(explain_unsupported(runtime.name, capability, note))

    def _find(self, sandbox_id: str, phases: frozenset[Phase] | None) -> SandboxHandle:
        """Return the handle of a sandbox in one of the phases; None: in any phase but DELETED."""
        sandbox = self.reconciler.sandboxes.get(sandbox_id)
        handle = self._state.handles.get(sandbox_id)
        if sandbox is None or sandbox.phase is Phase.DELETED:
            text = f"sandbox {sandbox_id} is not on this node"
            raise NotFoundError(text, field="sandbox", metadata=_ENDED_METADATA)
        if phases is not None and sandbox.phase is Phase.DELETING:
            raise SandboxGoneError(f"sandbox {sandbox_id} was deleted")
        if handle is None or (phases is not None and sandbox.phase not in phases):
            raise WrongStateError(
                f"sandbox {sandbox_id} is {sandbox.phase.value}, not ready"
                + (f": {sandbox.message}" if sandbox.message else ""),
                metadata=_ENDED_METADATA if sandbox.phase in _ENDING else None,
            )
        runtime = self._state.runtimes.get(sandbox.runtime)
        if runtime is not None and Capability.PROGRAMS not in runtime.capabilities:
            raise WrongStateError(
                f"sandbox {sandbox_id} has the runtime {runtime.name}, which runs nothing",
                reason="RUNTIME_FAKE",
            )
        return handle

    def measure(
        self, sandbox_ids: Collection[str], *, with_history: bool = False
    ) -> list[sandbox_pb2.SandboxUsage]:
        """Return the usage of these sandboxes, or of all if the collection is empty.

        Blocks: call it in a thread. Sandboxes that have no processes are left out.
        """
        up = filter(self._reporter.is_up, list(sandbox_ids or self._state.handles))
        return usage.measure(self._state, up, with_history=with_history)

    async def find_ports(self, sandbox_id: str) -> list[int]:
        """Return the ports on which programs of a sandbox listen; empty if it does not run."""
        handle = self._state.handles.get(sandbox_id)
        return [] if handle is None else await handle.execs.link.find_ports()

    def network_in_force(self, sandbox_id: str) -> sandbox_pb2.Network | None:
        """Return the network of a running sandbox; None while it may be changing."""
        handle = self._state.handles.get(sandbox_id)
        return None if handle is None or handle.is_resizing else handle.spec.network

    def layers_in_use(self) -> dict[str, tuple[str, ...]]:
        """Return the `Record.layers` of each sandbox, by its `Record.disk_key`.

        The blobs of histories and of mounted snapshots have other keys. Thread-safe.
        """
        handles = list(self._state.handles.values())
        layers = {each.record.disk_key: each.record.layers for each in handles}
        for record in (each.record for each in handles if each.record.mounted):
            for number, (_, blobs) in enumerate(record.mounted):
                layers[f"{record.sandbox_id}/mount-{number}"] = blobs
        return layers | self.histories.blobs_in_use()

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

    def layers_of(self, owner: str) -> list[str]:
        """Return the layers below the disks of the sandboxes that use an owner's snapshots."""
        return [
            blob_id
            for handle in self._state.handles.values()
            if split_owner(handle.spec.image)[0] == owner
            for blob_id in handle.record.layers
        ]

    def has_processes(self) -> bool:
        """Return whether a sandbox has processes now."""
        return any(handle.running is not None for handle in self._state.handles.values())

    def live(self) -> list[tuple[Sandbox, sandbox_pb2.SandboxSpec]]:
        """Return the sandboxes that hold resources of this node, with their specs."""
        return [
            (sandbox, self._state.handles[sandbox_id].spec)
            for sandbox_id, sandbox in self.reconciler.sandboxes.items()
            if sandbox_id in self._state.handles
            and sandbox.phase not in (Phase.DELETED, Phase.FAILED, Phase.QUEUED)
        ]

    # ── for moves ──

    @contextlib.asynccontextmanager
    async def hold_stopped(self, sandbox_id: str) -> AsyncIterator[tuple[Record, Path]]:
        """Yield the record and the disk of a stopped sandbox, and keep the disk unmounted.

        The disk is missing if the sandbox has never run.

        Raises:
            PrismError: The sandbox is not on this node, or not stopped.
        """
        stopped = frozenset({Phase.STOPPED})
        async with self._find(sandbox_id, stopped).disk:
            handle = self._find(sandbox_id, stopped)  # it may have changed during the wait
            await self._mark_disk(handle)
            yield handle.record, self._state.journal.directory(sandbox_id) / DISK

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
            if disk.exists():
                disk.rename(path)
        except OSError:
            journal.remove(record.sandbox_id)
            raise
        handle = self._state.add_handle(record)
        handle.execs.mark_ended()
        handle.execs.is_saved = record.has_memory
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
                case Pause():
                    self._pause_handler.pause(action.sandbox_id)
                case Resume():
                    self._pause_handler.resume(action.sandbox_id)
                case Save():
                    self._save_handler.save(action)
                case ShortenGrace():
                    self._stop_handler.shorten_grace(action)
                case Update():
                    self._update(action.sandbox_id)
                case Resize():
                    self._resize_handler.resize(action.sandbox_id)
                case _:
                    assert_never(action)
        self._changed.set()

    def _update(self, sandbox_id: str) -> None:
        """Update the journal record and the deadline of a sandbox."""
        handle = self._state.update_record(sandbox_id)
        if handle is not None:
            self._state.expiry.update(handle)


def _require_running(running: RunningSandbox | None) -> RunningSandbox:
    if running is None:
        raise SandboxGoneError("the sandbox ended")
    return running


def _open_files(running: RunningSandbox | None, user: str = "") -> Files:
    running = _require_running(running)
    access = FileAccess(user, running.working_directory, user or running.config.user)
    return running.guest.open_files(access)
