"""Compresses the memory of sandboxes that wait, for example for the answer of a model.

Their processes continue. The kernel decompresses each page that they use again, in microseconds.

A pause would stop servers and timers, and save no memory. With cgroup v2, memory and swap space
have separate limits, so a program that fills its memory again after a compression can hold twice
its limit. Both parts count when the node looks for sandboxes to stop.
"""

import asyncio
import time
from collections.abc import Callable
from typing import Final

from prism_agent.linux import zram
from prism_agent.runtime.guest import Footprint
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.sandboxes.memory_pressure import IdleSandboxes, SharedMemory
from prism_agent.sandboxes.state import AgentState, log_warning
from prism_contract.limits import MIB
from prism_contract.threads import run_in_thread

#: A sandbox that does nothing for this long is idle. Most answers of models take longer.
_OBSERVE_S: Final = 2.0
#: Compressing less than this is not worth the effort.
_SIZE_MIN_BYTES: Final = 8 * MIB


class IdleMemory:
    """Compresses the memory of idle sandboxes while the node has little free memory.

    Args:
        state: The sandboxes on this node.
        measure: Returns the memory that all sandboxes share.
    """

    def __init__(self, state: AgentState, measure: Callable[[], SharedMemory]) -> None:
        self._state = state
        self._measure = measure
        self._idle = IdleSandboxes()

    async def run(self) -> None:
        """Compress memory when it is needed, until cancelled."""
        while True:
            await asyncio.sleep(_OBSERVE_S)
            if not zram.free_bytes():
                continue
            cpu_times = await run_in_thread(self._cpu_times, self._state.footprints())
            observed_s = time.monotonic()
            self._idle.observe(observed_s, cpu_times)
            # Stop when the observation is stale. This also limits the CPU time for compression.
            while self._measure().is_scarce and time.monotonic() < observed_s + _OBSERVE_S:
                handle = self._state.handles.get(self._idle.pop() or "")
                if handle is None:
                    break
                await run_in_thread(self._compress, handle)

    def _cpu_times(self, guests: list[tuple[SandboxHandle, Footprint]]) -> dict[str, int]:
        """Return the CPU time that sandboxes have used, if the kernel counts it. Blocking."""
        cpu_times = {}
        for handle, footprint in guests:
            used = footprint.cpu_ns()
            if used is not None:
                cpu_times[handle.record.sandbox_id] = used
        return cpu_times

    def _compress(self, handle: SandboxHandle) -> None:
        """Compress the memory of a sandbox, unless that frees little. Blocking."""
        footprint = handle.footprint
        if footprint and _SIZE_MIN_BYTES <= footprint.memory_bytes() <= zram.free_bytes():
            try:
                footprint.swap_out()
            except OSError as error:
                log_warning("cannot compress the memory of a sandbox", handle.record, error)
