"""Chooses the moment at which a restorable sandbox stops, to go on on another node."""

import asyncio
import contextlib
from typing import Final

from prism_agent.guest.ports.open_limits import FILE_CALLS
from prism_agent.reconciler.model import Departure, Phase
from prism_agent.sandboxes.execs.start_command import MAIN_ID
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.sandboxes.state import AgentState

#: The end of a command is noticed at once. File calls and assignments are polled.
_POLL_INTERVAL_S: Final = 0.1


class DepartureHandler:
    """Performs `Depart` actions."""

    def __init__(self, state: AgentState) -> None:
        self._state = state
        #: The ids of the sandboxes for which a task waits.
        self._waiting: set[str] = set()

    def depart(self, sandbox_id: str) -> None:
        """Let the reconciler stop a sandbox as soon as no call runs, or the time is up."""
        if sandbox_id not in self._waiting and (group := self._state.batch.group) is not None:
            self._waiting.add(sandbox_id)
            group.create_task(self._wait(sandbox_id))

    async def _wait(self, sandbox_id: str) -> None:
        state = self._state
        while (sandbox := state.reconciler.sandboxes.get(sandbox_id)) and sandbox.can_depart:
            if state.reconciler.is_fenced(sandbox.wanted):
                break  # the reconciler repeats the action when the node has a lease
            handle = state.handles[sandbox_id]
            is_busy = _is_busy(handle)
            is_late = sandbox.wanted.departure is Departure.NOW
            # The commands of a paused sandbox would never finish.
            if not is_busy or is_late or sandbox.phase is Phase.PAUSED:
                state.perform(state.reconciler.departs(sandbox_id, is_cut_off=is_busy))
                break
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_POLL_INTERVAL_S):
                    await handle.execs.changed.wait()
        self._waiting.remove(sandbox_id)


def _is_busy(handle: SandboxHandle) -> bool:
    """Return whether a call runs that ends by itself, unlike a terminal or a server."""
    running = (each.record for each in handle.execs.last_running())
    connections = handle.connections
    has_file_calls = connections.file_calls or FILE_CALLS in connections.waiting.values()
    return bool(has_file_calls or handle.execs.owed_results) or any(
        not (it.helper or it.detached or it.terminal or it.restarts or it.exec_id == MAIN_ID)
        for it in running
    )
