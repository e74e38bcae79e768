"""Detects when a sandbox ends by itself, and reconnects to supervisors."""

import asyncio
import contextlib
import logging
import signal
import time
from collections.abc import Awaitable, Callable

from prism_agent import limits
from prism_agent.guest.supervisor.client import UnsupportedSupervisorError
from prism_agent.reconciler.model import LEASE_EXPIRED, Phase
from prism_agent.runtime.base import Runtime
from prism_agent.sandboxes import usage
from prism_agent.sandboxes.execs.context import RunningSandbox
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.sandboxes.leases import Leases
from prism_agent.sandboxes.state import AgentState, log_warning
from prism_contract.causes import IMAGE_FORGED
from prism_contract.errors import SandboxGoneError
from prism_contract.threads import run_in_thread
from prism_daemon_base.capabilities import Capability

logger = logging.getLogger(__name__)


class SandboxMonitor:
    """Runs one task for each sandbox that has processes."""

    def __init__(
        self, state: AgentState, leases: Leases, on_crash: Callable[[str], Awaitable[None]]
    ) -> None:
        self._on_crash = on_crash
        self._state = state
        self._leases = leases

    def watch(self, handle: SandboxHandle) -> None:
        """Start to monitor a sandbox, if it has processes."""
        running = handle.running
        group = self._state.batch.group
        if (
            group is not None
            and running is not None
            and self._has_capability(handle, Capability.PROGRAMS)
        ):
            handle.monitor_task = group.create_task(self._watch(handle, running))

    async def _watch(self, handle: SandboxHandle, running: RunningSandbox) -> None:
        record = handle.record
        await self._stay_connected(handle, running)
        end_reason = handle.end_reason
        out_of_memory = end_reason is None and handle.execs.ran_out_of_memory()
        if end_reason is None and self._leases.may_have_ended(record):
            # The supervisor was first, because this agent is stopping or was frozen. The sandbox
            # must recover, and its programs must not get the blame.
            end_reason = (LEASE_EXPIRED, "the lease of its node has expired")
            out_of_memory = False
            handle.end_reason = end_reason
        async with handle.disk, handle.guest_lock:
            await self._on_crash(record.sandbox_id)
            handle.execs.mark_ended(out_of_memory)
            await handle.connections.close()
            usage.count_end(self._state, handle)
            await kill(self._state.runtimes[record.runtime], handle)
            running.guest.close()
            handle.running = handle.end_reason = None
            reason = "SUPERVISOR_DIED"
            message = "the sandbox's first process ended"
            if out_of_memory:
                reason = "OUT_OF_MEMORY"
                message = "the sandbox used up its memory"
            reason, message = end_reason or (reason, message)
            state = self._state
            if reason != IMAGE_FORGED:
                message += "; you can start it again"
            actions = state.reconciler.died(record.sandbox_id, reason, message)
            if actions:  # otherwise a stop is in progress
                await handle.execs.move_output_to_disk()
            handle.monitor_task = None
            state.perform(actions)

    async def _stay_connected(self, handle: SandboxHandle, running: RunningSandbox) -> None:
        """Keep the supervisor connected and able to work; return when the sandbox has ended."""
        async with asyncio.TaskGroup() as group:
            ended = group.create_task(running.guest.wait())
            while not ended.done():
                disconnected = group.create_task(handle.execs.link.disconnected.wait())
                await asyncio.wait({ended, disconnected}, return_when=asyncio.FIRST_COMPLETED)
                disconnected.cancel()
                if not ended.done() and handle.execs.link.connected:
                    await self._check_supervisor(handle, running)
                elif not ended.done():
                    await self._reconnect(handle, running)

    async def _reconnect(self, handle: SandboxHandle, running: RunningSandbox) -> None:
        try:
            await handle.execs.connect(running, None)
        except (OSError, SandboxGoneError) as error:
            # A guest that changes its version later must not get a fault of the cluster for that.
            is_unsupported = isinstance(error, UnsupportedSupervisorError)
            if is_unsupported and not handle.execs.link.has_connected:
                await kill_immediately(handle, "PROCESS_LOST", str(error))
            # Most likely the sandbox is ending. If not, the caller tries again.
            await asyncio.sleep(limits.RECONNECT_S)

    async def _check_supervisor(self, handle: SandboxHandle, running: RunningSandbox) -> None:
        """Kill all programs of a sandbox whose supervisor does not end an overdue exec.

        The programs have used up the memory that the supervisor needs, and only the supervisor
        knows which of them belong to the exec.
        """
        link = handle.execs.link
        link.disconnected.clear()
        # The node cannot see the programs of a sandbox that has its own kernel.
        if self._has_capability(handle, Capability.OWN_KERNEL):
            return
        # The locks prevent a freeze of the sandbox or its disk during the check.
        async with handle.disk, handle.guest_lock:
            if not self._is_ready(handle) or await link.answers():
                return
            logger.warning(
                "killing all programs of a sandbox, because its supervisor does not answer",
                extra={"sandbox": handle.record.sandbox_id},
            )
            try:
                await running.guest.kill_programs()
            except OSError as error:
                log_warning("cannot kill the programs of a sandbox", handle.record, error)

    def _has_capability(self, handle: SandboxHandle, capability: Capability) -> bool:
        return capability in self._state.runtimes[handle.record.runtime].capabilities

    def _is_ready(self, handle: SandboxHandle) -> bool:
        """Return whether a sandbox runs. A frozen supervisor does not answer."""
        sandbox = self._state.reconciler.sandboxes.get(handle.record.sandbox_id)
        return sandbox is not None and sandbox.phase is Phase.READY


async def kill(runtime: Runtime, handle: SandboxHandle) -> None:
    """Kill all processes of a sandbox; retry until none is left."""
    while True:
        try:
            await runtime.kill(handle.record)
        except OSError as error:
            log_warning("cannot kill a sandbox yet", handle.record, error)
            await asyncio.sleep(limits.DELETE_RETRY_S)
        else:
            handle.has_processes = False
            return


async def kill_immediately(handle: SandboxHandle, reason: str, message: str) -> None:
    """Kill all processes of a sandbox without a grace period, such as under memory pressure.

    `SandboxMonitor` then cleans up, as after any other end. If a stop is in progress, `StopHandler`
    does.
    """
    footprint = handle.footprint
    if footprint is None:
        return
    handle.end_reason = (reason, message)
    handle.execs.begin_stop(message)
    try:
        await run_in_thread(footprint.kill)
    except OSError as error:
        log_warning("cannot stop a sandbox yet", handle.record, error)


def crash_node(state: AgentState, silence_s: float) -> None:
    """Kill all sandboxes, and stand still like a machine that has vanished.

    This blocks the event loop on purpose: no call, heartbeat or step leaves the node meanwhile.
    Afterwards, `SandboxMonitor` cleans up.
    """
    logger.warning("crashing, as an operator has requested", extra={"silence_s": silence_s})
    end_s = time.monotonic() + silence_s
    message = "an operator has crashed its node"
    for sandbox_id, handle in state.handles.items():
        if handle.running is not None and state.runs_programs(sandbox_id):
            handle.end_reason = ("PROCESS_LOST", message)
            handle.execs.begin_stop(message)
            handle.running.guest.abort()
    # Frozen sandboxes and the other processes of a runtime need this slower way.
    for _, footprint in state.footprints():
        if time.monotonic() < end_s:
            with contextlib.suppress(OSError):
                footprint.kill()
    # The usual handler needs the event loop, so a stop of the agent would wait for the whole time.
    handler = signal.signal(signal.SIGTERM, signal.SIG_DFL)
    time.sleep(max(0.0, end_s - time.monotonic()))
    signal.signal(signal.SIGTERM, handler)
    signal.siginterrupt(signal.SIGTERM, False)  # as the event loop has set it
