"""Pauses sandboxes by freezing their processes, and resumes them."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable

from prism_agent.reconciler.model import Phase
from prism_agent.sandboxes.execs.context import RunningSandbox
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.sandboxes.history.histories import Histories
from prism_agent.sandboxes.history.programs import update_losses
from prism_agent.sandboxes.leases import Leases
from prism_agent.sandboxes.state import AgentState
from prism_contract.errors import SandboxGoneError
from prism_daemon_base.capabilities import Capability


class PauseHandler:
    """Performs `Pause` and `Resume` actions. It calls `on_ready` when a sandbox runs again."""

    def __init__(
        self,
        state: AgentState,
        leases: Leases,
        histories: Histories,
        on_ready: Callable[[SandboxHandle], None],
    ) -> None:
        self._on_ready = on_ready
        self._histories = histories
        self._state = state
        self._leases = leases

    def pause(self, sandbox_id: str) -> None:
        """Write the journal record of a sandbox, then freeze the sandbox."""
        handle = self._state.update_record(sandbox_id)
        if handle is not None:
            self._state.batch.run_after_write(self._pause(handle))

    def resume(self, sandbox_id: str) -> None:
        """Write the journal record of a sandbox, then thaw the sandbox."""
        paused_s = _paused_s(self._state.handles.get(sandbox_id))  # before the record changes
        handle = self._state.update_record(sandbox_id)
        if handle is not None:
            self._state.batch.run_after_write(self._resume(handle, paused_s))

    async def _pause(self, handle: SandboxHandle) -> None:
        state = self._state
        record = handle.record
        # Without a lease there is no time to wait. But the end of a copy would thaw a machine.
        is_urgent = state.reconciler.is_fenced(record.wanted)
        needs_disk = Capability.OWN_KERNEL in state.runtimes[record.runtime].capabilities
        if not is_urgent:
            needs_disk = True
            await update_losses(handle, state.runtimes)  # for snapshots during the pause
            await self._histories.wait_for_files(record.sandbox_id)  # a paused machine is silent
        async with handle.disk if needs_disk else contextlib.nullcontext(), handle.guest_lock:
            if not self._has_phase(handle, Phase.PAUSING) or handle.running is None:
                return
            handle.may_be_frozen = True
            failure = await _error_of(handle.running.guest.freeze())
            if failure is not None:
                await self._connect(handle)
                state.perform(state.reconciler.pause_failed(record.sandbox_id, failure))
                self._on_ready(handle)
            else:
                # The supervisor reads this message when it is thawed. It removes the lease: a
                # frozen sandbox runs nothing, however long it is paused.
                handle.execs.link.set_lease(0)
                if record.is_paused_by_node:
                    handle.execs.mark_frozen()
                state.perform(state.reconciler.paused(record.sandbox_id))

    async def _resume(self, handle: SandboxHandle, paused_s: float) -> None:
        state = self._state
        record = handle.record
        async with handle.guest_lock:
            if not self._has_phase(handle, Phase.RESUMING) or handle.running is None:
                return
            guest = handle.running.guest
            async with self._connecting(handle):
                # Send the lease before the thaw. Otherwise the sandbox would run without a lease if
                # this process were killed in between.
                self._leases.extend(handle)
                handle.execs.link.add_pause(paused_s)
                failure = await _error_of(guest.thaw())
                if failure is not None:
                    state.perform(state.reconciler.resume_failed(record.sandbox_id, failure))
                    return
                await self._connect(handle)
            await handle.connections.listen_again()
            state.perform(state.reconciler.resumed(record.sandbox_id))
            self._on_ready(handle)

    def _has_phase(self, handle: SandboxHandle, phase: Phase) -> bool:
        """Return whether the sandbox is still in a phase: it may have ended during a wait."""
        sandbox = self._state.reconciler.sandboxes.get(handle.record.sandbox_id)
        return sandbox is not None and sandbox.phase is phase

    @contextlib.asynccontextmanager
    async def _connecting(self, handle: SandboxHandle) -> AsyncIterator[None]:
        """Let the block send requests to a frozen supervisor, which reads them at its thaw."""
        if handle.execs.link.can_send:
            yield
            return
        opened = asyncio.Event()
        task = asyncio.get_running_loop().create_task(self._connect(handle, opened.set))
        task.add_done_callback(lambda _: opened.set())
        try:
            await opened.wait()
            yield
        finally:
            task.cancel()
            await asyncio.wait((task,))

    async def _connect(
        self, handle: SandboxHandle, on_open: Callable[[], None] = lambda: None
    ) -> None:
        """Connect to the supervisor of a sandbox that was frozen when the agent adopted it."""
        if handle.running is not None and not handle.execs.link.connected:
            # If this fails, `SandboxMonitor` tries again or detects that the sandbox has ended.
            with contextlib.suppress(OSError, SandboxGoneError):
                await handle.execs.connect(handle.running, time.time(), on_open)

    async def thaw(self, handle: SandboxHandle, running: RunningSandbox) -> None:
        """Thaw a sandbox that is being stopped, so that its processes can handle SIGTERM.

        Errors are ignored: the processes are killed after the grace period.
        """
        self._leases.extend(handle)
        with contextlib.suppress(OSError, SandboxGoneError):
            if handle.may_be_frozen:
                await running.guest.thaw()
            if not handle.execs.link.connected:
                await handle.execs.connect(running, time.time())


def _paused_s(handle: SandboxHandle | None) -> float:
    """Return how long a sandbox has been paused; 0 if it is not."""
    if handle is None or handle.record.phase is not Phase.PAUSED:
        return 0.0
    return max(0.0, time.time() - handle.record.phase_time_s)


async def _error_of(operation: Awaitable[None]) -> str | None:
    """Await an operation; return the text of its OSError, or None."""
    try:
        await operation
    except OSError as error:
        return error.strerror or str(error)
    return None
