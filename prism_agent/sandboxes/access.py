"""Finds the sandbox of a call to the node's API, and checks that its phase allows the call."""

import asyncio
import contextlib
import math
import time
from collections.abc import AsyncIterator, Collection, Iterator
from functools import partial
from pathlib import Path
from typing import Final

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.disks.disk import DISK
from prism_agent.data.snapshots.guest_disk import ChangesRefusedError
from prism_agent.data.snapshots.snapshot import SourceDisk
from prism_agent.guest.files.base import FileAccess, Files
from prism_agent.guest.ports.forward import PortForward, port_closed_error
from prism_agent.guest.ports.open_limits import (
    ACCEPTED,
    COMMANDS,
    CONNECTIONS,
    FEW_CONNECTIONS,
    FILE_CALLS,
    FILE_WATCHES,
    LISTENERS,
    DirectoryCounts,
)
from prism_agent.reconciler.model import UP, Desired, Phase, Sandbox
from prism_agent.sandboxes import usage
from prism_agent.sandboxes.call_scope import CallKind, CallScope, Context
from prism_agent.sandboxes.execs.context import RunningSandbox
from prism_agent.sandboxes.execs.manager import ExecManager
from prism_agent.sandboxes.failed_reads import FailedReads
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.sandboxes.history.histories import Histories
from prism_agent.sandboxes.history.programs import find_programs, has_only_files
from prism_agent.sandboxes.history.texts import Redactor, text_threads
from prism_agent.sandboxes.listener import Listener
from prism_agent.sandboxes.readiness import Readiness
from prism_agent.sandboxes.reporter import Reporter
from prism_agent.sandboxes.state import AgentState
from prism_agent.sandboxes.stopped_files import StoppedFiles
from prism_agent.storage.record import Record
from prism_contract import direct
from prism_contract.causes import ASLEEP, Condition
from prism_contract.errors import (
    DiskFullError,
    NotFoundError,
    NotServedError,
    PrismError,
    QueueFullError,
    SandboxGoneError,
    SandboxSavedError,
    WrongStateError,
)
from prism_contract.image_names import split_owner
from prism_contract.specs import SLEEPS, settings_of
from prism_daemon_base import caller, loop_turns
from prism_daemon_base.capabilities import Capability, explain_unsupported
from prism_daemon_base.limit_use import LimitUse

#: Phases in which a sandbox has a disk that can be copied.
_WITH_DISK: Final = frozenset({Phase.READY, Phase.PAUSED, Phase.STOPPED})
_ENDING: Final = frozenset({Phase.STOPPING, Phase.STOPPED, Phase.FAILED})
#: Phases that a sandbox passes when it wakes.
_WAKING: Final = frozenset({Phase.QUEUED, Phase.PULLING, Phase.STARTING, Phase.RESUMING})
#: Metadata that tells the control node to look up why the sandbox has ended.
_ENDED_METADATA: Final = {"ended": "true"}


class SandboxAccess:
    """Gives the node's API the execs, files, ports, disks and usage of the sandboxes.

    All methods except `measure` must be called on the event loop.

    Args:
        state: The sandboxes on this node.
        reporter: Knows which sandboxes are running.
        histories: The histories of the sandboxes.
        failed_reads: Explains I/O errors that missing data of an image has caused.
        stopped: Opens the files of stopped sandboxes.
    """

    def __init__(
        self,
        state: AgentState,
        reporter: Reporter,
        histories: Histories,
        failed_reads: FailedReads,
        stopped: StoppedFiles,
    ) -> None:
        self.reconciler = state.reconciler
        self.histories = histories
        self.watched = DirectoryCounts()
        self._state = state
        self.is_up = reporter.is_up
        self.wait_until = reporter.wait_until
        self._failed_reads = failed_reads
        self._stopped = stopped
        self._readiness = Readiness(state, failed_reads, self.execs, self._new_forward)
        self._commands = CallKind(COMMANDS, is_use=False)
        self._file_calls = CallKind(FILE_CALLS, is_use=True)
        self._file_watches = CallKind(FILE_WATCHES, is_use=False)
        self._forwards = CallKind(CONNECTIONS, is_use=False)  # see `_connect` and `accept`
        self._listeners = CallKind(LISTENERS, is_use=False)

    # ── execs, files and ports ──

    def execs(self, sandbox_id: str, running: bool = True) -> ExecManager:
        """Return the execs of a sandbox.

        Args:
            sandbox_id: The sandbox.
            running: Whether the sandbox must be able to run something now.

        Raises:
            NotFoundError: The sandbox is not on this node.
            WrongStateError: The sandbox is not READY, or its runtime runs nothing.
        """
        return (self._find_ready(sandbox_id) if running else self._find(sandbox_id, None)).execs

    async def admit_command(
        self, start: sandbox_pb2.ExecStart, context: Context
    ) -> contextlib.AbstractContextManager[object]:
        """Wait until a sandbox has room for a command, at most for the command's timeout.

        The caller has the place during a `with` block, and starts the command there. Then the exec
        keeps the place while it runs. A repeat of a request that has run needs no place.

        Raises:
            PrismError: As `execs` and `CallKind.admit`.
        """
        handle = self._find_ready(start.sandbox)
        execs = handle.execs
        if execs.has_request(start):
            return contextlib.nullcontext()
        try:
            if (scope := self._commands.admit_if_free(handle)) is None:
                find = partial(self._find_ready, start.sandbox)
                wait_max_s = start.timeout.ToNanoseconds() / 1e9 or math.inf
                scope = await self._commands.admit(find, context, wait_max_s)
        except QueueFullError:
            if execs.has_request(start):  # an earlier copy has got a place during the wait
                return contextlib.nullcontext()
            raise
        except SandboxGoneError:
            self._refuse_saved(start.sandbox)
            raise
        try:
            scope.enter_context(scope.handle.execs.starting(start))
        except BaseException:
            scope.close()
            raise
        return scope

    def count_command(self, handle: SandboxHandle, has_place: bool) -> None:
        """Take or free the place of a running exec."""
        places = self._commands.places
        change = places.occupy if has_place else places.release
        change(handle.record.wanted.project, handle.record.sandbox_id)

    def keep_awake(
        self, sandbox_id: str, *, running: bool = True
    ) -> contextlib.AbstractContextManager[None]:
        """Return a block during which the idle timeout neither stops nor pauses a sandbox.

        Args:
            sandbox_id: The sandbox.
            running: Whether the call needs the sandbox to run. Otherwise it may be stopped.

        Raises:
            PrismError: That has just happened. The control plane wakes it, and repeats the call.
        """
        sandbox = self.reconciler.sandboxes.get(sandbox_id)
        handle = self._state.handles.get(sandbox_id)
        if sandbox is None or handle is None or handle.spec.on_idle not in SLEEPS:
            return contextlib.nullcontext()
        if sandbox.is_asleep and (running or sandbox.phase in UP):
            raise _asleep_error(sandbox_id)
        return handle.execs.activity.in_use()

    def last_activity_ns(self, sandbox_id: str) -> int:
        """Return the wall clock time at which a sandbox was last used; 0 if it is not here."""
        if (handle := self._state.handles.get(sandbox_id)) is None:
            return 0
        return time.time_ns() if handle.execs.busy else handle.execs.activity.last_time_ns()

    def moved_s(self, sandbox_id: str) -> float:
        """Return the `Record.moved_s` of a sandbox. Fails like `execs`."""
        return self._find(sandbox_id, None).record.moved_s

    async def ready(self, sandbox_id: str) -> None:
        """Wait until a sandbox is running, also if it is not assigned to this node yet.

        The assignment may still be on its way, on another connection. A caller that learns that it
        will never arrive cancels this call.
        """
        await self.wait_until(sandbox_id, lambda: self.is_up(sandbox_id))

    async def wait_for_server(self, sandbox_id: str, request_id: str | None = None) -> None:
        """Call `Readiness.wait`. The start command and the check that it runs can change files."""
        if (handle := self._state.handles.get(sandbox_id)) and handle.record.awaits_ready:
            await self.histories.wait_for_files(sandbox_id)
        await self._readiness.wait(sandbox_id, request_id)

    async def replace_start_command(self, sandbox_id: str) -> None:
        """Call `Readiness.replace`. The start commands can change files."""
        await self.histories.wait_for_files(sandbox_id)
        await self._readiness.replace(sandbox_id)

    @contextlib.asynccontextmanager
    async def open_files(
        self, sandbox_id: str, context: Context, user: str = "", *, accepts_stopped: bool = False
    ) -> AsyncIterator[Files]:
        """Run a new file call on a sandbox.

        Args:
            sandbox_id: Id of the sandbox.
            context: The client's call, which waits for a place.
            user: The user whose permissions apply, in the format of `find_user`. Empty means root.
            accepts_stopped: Whether the sandbox may be stopped. The call must only read.

        Raises:
            NotFoundError: The sandbox is not on this node.
            WrongStateError: The sandbox is not running.
            NotServedError: The agent has no permission to open the sandbox's root directory.
            SandboxGoneError: The sandbox has ended.
            PrismError: As `CallKind.admit`.
        """
        phases = UP | {Phase.STOPPED} if accepts_stopped else UP
        find = partial(self._find_for_files, sandbox_id, phases)
        with await self._file_calls.admit(find, context) as scope:
            handle = scope.handle
            if handle.ready_wait is not None:
                handle.ready_wait.has_only_image = False
            calls = handle.connections.file_calls
            if self.reconciler.sandboxes[sandbox_id].phase is not Phase.STOPPED:
                call = scope.hand_over(_open_files(handle.running, user), calls)
                try:
                    with self._failed_reads.explaining(handle):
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
                call = scope.hand_over(_open_files(running, user), calls)
                call.at_end.callback(lambda: call.end().add_done_callback(lambda _: release()))
                try:
                    with self._failed_reads.explaining(handle):
                        yield call
                finally:
                    # Wait for the end, because the call has open files on the disk.
                    await call.end()

    @contextlib.asynccontextmanager
    async def open_file_watch(self, sandbox_id: str) -> AsyncIterator[Files]:
        """Run a new file call that waits for changes. It does not count as use of the sandbox.

        Raises the same errors as `open_files`, but does not wait for a place.
        """
        with self._file_watches.admit_now(handle := self._find_for_files(sandbox_id, UP)) as scope:
            call = scope.hand_over(_open_files(handle.running), handle.connections.file_watches)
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
        """Raise SandboxSavedError if the sandbox is saved or idle. A retry wakes it."""
        sandbox = self.reconciler.sandboxes.get(sandbox_id)
        # Once the leader knows of a stop, its owner may have confirmed it. Then files can be read.
        if sandbox is not None and sandbox.is_asleep and sandbox.wanted.desired is Desired.RUNNING:
            raise _asleep_error(sandbox_id)
        if sandbox is not None and (sandbox.has_memory or sandbox.phase is Phase.SAVING):
            raise SandboxSavedError(f"sandbox {sandbox_id} was saved a moment ago")

    def limit_uses(self) -> Iterator[LimitUse]:
        """Yield how near the node or a project is to the limit of each kind of call."""
        yield self._file_calls.places.used.limit_use("file_calls")
        yield self._file_watches.places.used.limit_use("file_watches")
        yield self._forwards.places.used.limit_use("port_connections")
        yield self._listeners.places.used.limit_use("reverse_forwards")
        yield self.watched.limit_use("watched_directories")

    async def open_forward(
        self, sandbox_id: str, port: int, context: Context | None = None
    ) -> PortForward:
        """Return a new forward to a port of a sandbox. The caller must connect and close it.

        Only a call with a `context` waits for a place.

        Raises:
            NotFoundError: The sandbox is not on this node.
            WrongStateError: The sandbox is not READY.
            NotServedError: The agent has no permission to enter the sandbox's network.
            SandboxGoneError: The sandbox has ended.
            PrismError: As `CallKind.admit`.
        """
        await self.wait_for_server(sandbox_id)
        if (gate := self.histories.gate(sandbox_id)) is not None:
            self.execs(sandbox_id)  # fails unless the sandbox runs, and adopts its commands
            await gate.before_connecting()

        def find() -> SandboxHandle:
            if port in self._find(sandbox_id, None).connections.listeners:
                raise port_closed_error(port)  # a public port must not lead to a client's machine
            return self._find_ready(sandbox_id)

        return _connect(await self._forwards.admit(find, context))

    def _new_forward(self, sandbox_id: str) -> PortForward:
        return _connect(self._forwards.admit_now(self._find_ready(sandbox_id)))

    def _find_ready(self, sandbox_id: str) -> SandboxHandle:
        self._refuse_saved(sandbox_id)
        return self._find(sandbox_id, frozenset({Phase.READY}))

    @contextlib.asynccontextmanager
    async def listen(self, sandbox_id: str, port: int) -> AsyncIterator[Listener]:
        """Listen on a port of a sandbox: at once if it runs, and otherwise as soon as it does."""
        await self._state.fence.keep_isolated(sandbox_id)
        handle = self._find(sandbox_id, None)
        with (
            self._listeners.admit_now(handle) as scope,
            contextlib.closing(Listener(handle, port)) as listener,
        ):
            listener.at_end.push(scope)  # the client may never read that its sandbox is gone
            await self.histories.before_opening(sandbox_id)
            self._find(sandbox_id, None)  # it may have been deleted during the wait
            if self.reconciler.sandboxes[sandbox_id].phase in (Phase.READY, Phase.STARTING):
                await listener.open()
            yield listener

    async def accept(self, listener: Listener) -> PortForward:
        """Return the next connection of a listener, as soon as the limits allow another one."""
        handle = listener.handle
        forward = await listener.accept()
        sandbox_id = handle.record.sandbox_id
        forwards = handle.connections.forwards
        try:
            while self._find(sandbox_id, None) is handle:
                limit = CONNECTIONS if len(forwards) < FEW_CONNECTIONS else ACCEPTED
                project = handle.record.wanted.project
                if not self._forwards.places.used.find_shortage(project, sandbox_id, limit=limit):
                    scope = self._forwards.admit_now(handle)
                    scope.enter_context(handle.execs.activity.in_use())
                    return scope.hand_over(forward, forwards)
                await asyncio.sleep(limit.retry_after_s)
            raise SandboxGoneError("the sandbox ended")
        finally:
            if forward not in forwards:
                forward.close()

    # ── disks ──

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
            SandboxRestoredError: The caller must learn what a recovery has lost.
        """
        handle = self._find(sandbox_id, _WITH_DISK)
        async with self.histories.reading(sandbox_id, is_copy=not for_files), handle.disk:
            handle = self._find(sandbox_id, _WITH_DISK)  # it may have changed during the wait
            path = self._state.journal.directory(sandbox_id) / DISK
            if not path.exists():
                raise NotServedError("a copy of the disk of a sandbox without one")
            running = handle.running
            is_guest_disk = await self._mark_disk(handle)
            async with contextlib.AsyncExitStack() as stack:
                stop = stack.enter_context(handle.disk.copying())
                if self.reconciler.sandboxes[sandbox_id].phase is Phase.READY:
                    stack.enter_context(self.keep_awake(sandbox_id))  # a stop would end the copy
                if for_files and is_guest_disk and running is None:
                    running = await stack.enter_async_context(self._stopped.started(handle))
                elif for_files and is_guest_disk:
                    self._find_for_files(sandbox_id, _WITH_DISK)
                guest = None if running is None else running.guest
                record = handle.record
                owner = split_owner(handle.spec.image)[0]
                # The disk of a machine has all its changes. Its layer is a blob of blocks.
                layers = () if for_files and is_guest_disk else record.layers
                key = record.disk_key
                image = self.histories.images.load(record.image, owner) if layers else None
                source = SourceDisk(
                    path=path,
                    guest=guest,
                    stop=stop,
                    is_of_guest=is_guest_disk,
                    layers=layers,
                    key=key,
                    image=image,
                )
                try:
                    yield record, source
                except ChangesRefusedError as error:
                    if handle.end_reason is not None:  # the node has killed the machine
                        name = record.wanted.name or sandbox_id
                        Condition(name, "STOPPED", handle.end_reason[0]).explain(error)
                    raise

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

    async def _mark_disk(self, handle: SandboxHandle) -> bool:
        """Return whether a disk belongs to a guest kernel.

        If it does, mark the disk, so that its copies carry the mark too.
        """
        try:
            return await self._state.is_machine(handle)
        except OSError as error:
            raise WrongStateError(f"the sandbox's disk cannot be copied: {error}") from None

    # ── lookups ──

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
        # From here on the project pays for the call, also if a control node has forwarded it.
        loop_turns.charge_to(sandbox.wanted.project)
        if phases is not None and sandbox.phase is Phase.DELETING:
            raise SandboxGoneError(f"sandbox {sandbox_id} was deleted")
        runs_on = sandbox.phase is Phase.READY and self.reconciler.is_fenced(sandbox.wanted)
        if phases is not None and (sandbox.is_frozen or runs_on):
            raise SandboxSavedError(f"sandbox {sandbox_id} waits until its node has a lease")
        if handle is not None and phases is not None and sandbox.phase not in phases:
            is_waking = sandbox.phase in _WAKING and handle.spec.on_idle in SLEEPS
            if is_waking or sandbox.is_asleep:
                raise _asleep_error(sandbox_id)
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
        up = filter(self.is_up, list(sandbox_ids or self._state.handles))
        return usage.measure(self._state, up, with_history=with_history)

    async def find_ports(self, sandbox_id: str) -> list[int]:
        """Return the ports on which programs of a sandbox listen; empty if it does not run."""
        handle = self._state.handles.get(sandbox_id)
        return [] if handle is None else await handle.execs.link.find_ports()

    async def needs_memory(self, sandbox_id: str) -> bool:
        """Return False if a snapshot of only the files of a sandbox loses nothing.

        Such a snapshot is quicker, and starts in any runtime and with any mounts. A virtual machine
        always needs its memory, because a boot is slow.
        """
        handle = self._find(sandbox_id, _WITH_DISK)
        if handle.running is None or handle.running.guest.memory is None:
            return True
        is_machine = await self._mark_disk(handle)
        return is_machine or not await has_only_files(handle, self._state.runtimes)

    async def find_programs(self, sandbox_id: str) -> list[str]:
        """Return the programs for a snapshot of a sandbox."""
        handle = self._find(sandbox_id, _WITH_DISK)
        has_programs = handle.running is not None or handle.record.has_memory
        if not has_programs or not (programs := await find_programs(handle)).commands:
            return []
        project = handle.record.wanted.project
        redactor = Redactor(project, is_complete=not handle.spec.secrets)
        return [*await text_threads.run(project, redactor.programs, programs)]

    def network_in_force(self, sandbox_id: str) -> sandbox_pb2.Network | None:
        """Return the network of a running sandbox; None while it may be changing."""
        handle = self._state.handles.get(sandbox_id)
        return None if handle is None or handle.is_resizing else handle.spec.network

    def settings_in_force(self, sandbox_id: str) -> sandbox_pb2.SandboxSpec | None:
        """Return the `SandboxUsage.settings` of a sandbox; None while they may be changing."""
        handle = self._state.handles.get(sandbox_id)
        if handle is None or handle.is_resizing:
            return None
        is_replacing = handle.record.must_replace_main and handle.record.phase is Phase.READY
        return None if is_replacing else settings_of(handle.spec)

    def layers_with_owners(self) -> list[tuple[str, tuple[str, ...]]]:
        """Return the owner and the layers of each sandbox that has started from a snapshot."""
        return [
            (split_owner(handle.spec.image)[0], handle.record.layers)
            for handle in self._state.handles.values()
            if handle.record.layers
        ]

    def live(self) -> list[tuple[Sandbox, sandbox_pb2.SandboxSpec]]:
        """Return the sandboxes that hold resources of this node, with their specs."""
        return [
            (sandbox, self._state.handles[sandbox_id].spec)
            for sandbox_id, sandbox in self.reconciler.sandboxes.items()
            if sandbox_id in self._state.handles
            and sandbox.phase not in (Phase.DELETED, Phase.FAILED, Phase.QUEUED)
        ]


def _asleep_error(sandbox_id: str) -> PrismError:
    if caller.is_direct():
        return direct.refusal()
    text = f"sandbox {sandbox_id} was idle, and does not run yet: repeat the call"
    return SandboxSavedError(text, metadata={ASLEEP: "true"})


def _require_running(running: RunningSandbox | None) -> RunningSandbox:
    if running is None:
        raise SandboxGoneError("the sandbox ended")
    return running


def _connect(scope: CallScope) -> PortForward:
    with scope:
        handle = scope.handle
        forward = _require_running(handle.running).guest.connect(handle.execs.link)
        forward.on_data = scope.enter_context(handle.execs.activity.connected())
        return scope.hand_over(forward, handle.connections.forwards)


def _open_files(running: RunningSandbox | None, user: str = "") -> Files:
    running = _require_running(running)
    access = FileAccess(user, running.working_directory, user or running.config.user)
    return running.guest.open_files(access)
