"""Saves the programs of sandboxes with their disks, and ends them."""

import asyncio
import contextlib
import errno
import time
from collections.abc import Iterator
from functools import partial
from typing import Final

from prism_agent.data.disks.disk_copy import run_copy
from prism_agent.reconciler.actions import Save
from prism_agent.reconciler.model import Phase
from prism_agent.sandboxes import usage
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.sandboxes.history.histories import Histories
from prism_agent.sandboxes.monitor import SandboxMonitor, kill
from prism_agent.sandboxes.state import AgentState
from prism_contract.limits import MIB

#: The timeout of a save: this time, plus a second for each `_BYTES_PER_S` of memory of all
#: sandboxes that are saved at the same time. Other sandboxes may be waiting for the capacity.
SAVE_S: Final = 30.0
#: The rate of saving memory that this timeout assumes.
_BYTES_PER_S: Final = 64 * MIB


class SaveHandler:
    """Performs `Save` actions."""

    def __init__(self, state: AgentState, monitor: SandboxMonitor, histories: Histories) -> None:
        self._histories = histories
        self._state = state
        self._monitor = monitor
        #: For each save in progress: the memory of the sandbox, and the timeout.
        self._memory_bytes: dict[str, int] = {}
        self._timeouts_s: dict[str, float] = {}
        #: The timers of the saves that wait for their locks.
        self._lock_timers: dict[str, asyncio.Timeout] = {}

    def save(self, action: Save) -> None:
        """Write the journal record of a sandbox, then save the sandbox."""
        handle = self._state.update_record(action.sandbox_id)
        if handle is not None:
            self._state.batch.run_after_write(self._save(handle, action.is_paused))

    async def _save(self, handle: SandboxHandle, is_paused: bool) -> None:
        state = self._state
        sandbox_id = handle.record.sandbox_id
        await self._histories.wait_for_files(sandbox_id)  # a saved machine cannot answer
        began_s = time.monotonic()
        failure = None
        async with contextlib.AsyncExitStack() as stack:
            stack.enter_context(self._track_save(sandbox_id, handle.spec.limits.memory_bytes))
            try:
                await self._lock(handle, stack)
                sandbox = state.reconciler.sandboxes.get(sandbox_id)
                if sandbox is None or sandbox.phase is not Phase.SAVING:
                    return  # it has ended during the wait
                await self._write(handle, began_s)
            except OSError as error:  # also the base of TimeoutError
                limit_s = self._timeouts_s[sandbox_id]
                failure = error.strerror or str(error) or f"it took more than {limit_s:.0f} s"
            else:
                await self._clean_up(handle)
        if failure is None:
            state.perform(state.reconciler.saved(sandbox_id))
        else:
            text = f"its programs could not be saved: {failure}"
            state.perform(state.reconciler.save_failed(sandbox_id, text, is_paused=is_paused))

    async def _lock(self, handle: SandboxHandle, stack: contextlib.AsyncExitStack) -> None:
        """Take the locks of a sandbox within the timeout of its save."""
        sandbox_id = handle.record.sandbox_id
        async with asyncio.timeout(self._timeouts_s[sandbox_id]) as timer:
            self._lock_timers[sandbox_id] = timer
            try:
                await stack.enter_async_context(handle.disk)
                await stack.enter_async_context(handle.guest_lock)
            finally:
                del self._lock_timers[sandbox_id]

    @contextlib.contextmanager
    def _track_save(self, sandbox_id: str, memory_bytes: int) -> Iterator[None]:
        """Set the timeout of a save, and extend the timeouts of the other saves in progress.

        All saves share the node's disk, and a drain starts many saves at once.
        """
        more_s = memory_bytes / _BYTES_PER_S
        for other in self._timeouts_s:
            self._timeouts_s[other] += more_s
        for timer in self._lock_timers.values():
            if not timer.expired() and (end_s := timer.when()) is not None:
                timer.reschedule(end_s + more_s)
        self._memory_bytes[sandbox_id] = memory_bytes
        self._timeouts_s[sandbox_id] = SAVE_S + sum(self._memory_bytes.values()) / _BYTES_PER_S
        try:
            yield
        finally:
            del self._memory_bytes[sandbox_id], self._timeouts_s[sandbox_id]

    async def _write(self, handle: SandboxHandle, began_s: float) -> None:
        """Save and end the guest. After an OSError, the guest continues unchanged."""
        memory = None if handle.running is None else handle.running.guest.memory
        if memory is None or memory.obstacle:
            obstacle = "its runtime cannot do that" if memory is None else memory.obstacle
            raise OSError(errno.ENOTSUP, obstacle)
        monitor_task = handle.monitor_task
        handle.stop_monitoring()
        if monitor_task is not None:
            await asyncio.wait({monitor_task})
        try:
            with handle.disk.copying() as stop:

                def check() -> None:
                    limit_s = self._timeouts_s[handle.record.sandbox_id]
                    if stop.is_set() or time.monotonic() > began_s + limit_s:
                        raise TimeoutError

                await run_copy(partial(memory.save_and_end, check), stop, waits_for_guest=True)
        except OSError:
            self._monitor.watch(handle)
            raise

    async def _clean_up(self, handle: SandboxHandle) -> None:
        if handle.execs_or_none is not None:
            handle.execs.mark_saved()
        if handle.running is not None:
            handle.running.guest.close()
        handle.running = handle.end_reason = None
        await handle.connections.close()
        usage.count_end(self._state, handle)
        await kill(self._state.runtimes[handle.record.runtime], handle)
        await handle.execs.move_output_to_disk()
