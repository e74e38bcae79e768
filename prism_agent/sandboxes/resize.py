"""Changes the limits, network rules, start command and idle timeout of existing sandboxes."""

import asyncio
import errno
from collections.abc import Awaitable, Callable
from typing import Final

from prism_agent.reconciler.model import UP, Phase
from prism_agent.sandboxes import start_command
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.sandboxes.history.histories import Histories
from prism_agent.sandboxes.state import AgentState, log_warning
from prism_contract.errors import PrismError

#: Time between two attempts. A memory limit below the current usage may succeed later.
_RETRY_S: Final = 5.0


class ResizeHandler:
    """Performs `Resize` actions. `replace_main` is `SandboxAccess.replace_start_command`."""

    def __init__(
        self,
        state: AgentState,
        histories: Histories,
        replace_main: Callable[[str], Awaitable[None]],
    ) -> None:
        self._replace_main = replace_main
        self._state = state
        self._histories = histories

    def resize(self, sandbox_id: str) -> None:
        """Write the new spec of a sandbox to the journal, then apply it."""
        state = self._state
        if (handle := state.update_record(sandbox_id)) is None:
            return
        old = handle.spec
        handle.update_spec()
        handle.is_resizing = True
        if handle.running is not None and handle.running.guest.execs is not None:
            if start_command.of(old) != start_command.of(handle.spec):
                start_command.mark_changed(handle)
                state.batch.put(handle.record)
            if old.idle_timeout != handle.spec.idle_timeout:
                handle.execs.activity.touch()  # otherwise a new timeout could be over at once
        if old.idle_timeout != handle.spec.idle_timeout:
            state.expiry.update(handle)
        state.batch.run_after_write(self._resize(handle, handle.record.wanted.spec))

    def continue_update(self, handle: SandboxHandle) -> None:
        """Replace a start command that a pause or the end of the agent has left in place."""
        record = handle.record
        if record.must_replace_main and not handle.is_resizing:  # otherwise `_resize` does it
            self._state.batch.run_after_write(self._start_new_command(handle, record.wanted.spec))

    async def _start_new_command(self, handle: SandboxHandle, spec: bytes) -> None:
        """Replace the start command of a READY sandbox. For any other, see `continue_update`."""
        record = handle.record
        while record.must_replace_main and self._is_wanted(handle, spec):
            if self._state.reconciler.sandboxes[record.sandbox_id].phase is not Phase.READY:
                return
            try:
                await self._replace_main(record.sandbox_id)
            except (PrismError, OSError) as error:
                log_warning("cannot replace the start command of a sandbox yet", record, error)
                await asyncio.sleep(_RETRY_S)

    async def _resize(self, handle: SandboxHandle, spec: bytes) -> None:
        """Set the limits of `spec`, and retry after an error.

        Give up if the runtime cannot change limits, if newer limits have arrived, or if the sandbox
        has ended.
        """
        state = self._state
        record = handle.record
        await state.fence.keep_isolated(record.sandbox_id)  # the spec can give it a network
        while self._is_wanted(handle, spec):
            try:
                await self._histories.before_opening(record.sandbox_id)
                break
            except (PrismError, OSError):  # the log takes no records now
                await asyncio.sleep(_RETRY_S)
        while True:
            async with handle.guest_lock:
                if not self._is_wanted(handle, spec):
                    # Either a newer resize follows, or the next start uses the spec.
                    handle.is_resizing &= record.wanted.spec != spec
                    return
                failure = None
                retry = False
                try:
                    await state.runtimes[record.runtime].resize(record, handle.spec)
                except OSError as error:
                    failure = error.strerror or str(error)
                    retry = error.errno != errno.EOPNOTSUPP
                    log_warning("cannot set the limits of a sandbox yet", record, error)
                if not retry and record.wanted.spec == spec:
                    handle.is_resizing = False
                state.perform(state.reconciler.resized(record.sandbox_id, failure))
            # After the limits and rules, which the new command may need.
            await self._start_new_command(handle, spec)
            if not retry:
                return
            await asyncio.sleep(_RETRY_S)

    def _is_wanted(self, handle: SandboxHandle, spec: bytes) -> bool:
        sandbox = self._state.reconciler.sandboxes.get(handle.record.sandbox_id)
        return (
            sandbox is not None
            and sandbox.phase in UP
            and sandbox.wanted.spec == spec
            and self._state.handles.get(handle.record.sandbox_id) is handle
        )
