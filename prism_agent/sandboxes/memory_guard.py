"""Keeps memory free on the node, so that the kernel never has to kill programs for lack of it."""

import asyncio
import logging
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final

import psutil

from prism_agent.linux import project_processes, zram
from prism_agent.linux.project_processes import ProjectProcess
from prism_agent.metrics import AgentMetrics
from prism_agent.runtime.guest import Footprint
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.sandboxes.idle_memory import IdleMemory
from prism_agent.sandboxes.memory_pressure import (
    NODE_MEMORY_PRESSURE,
    PROCESS_GUARANTEED_BYTES,
    MemoryUser,
    SharedMemory,
    choose_victim,
    guaranteed_bytes,
)
from prism_agent.sandboxes.monitor import kill_immediately
from prism_agent.sandboxes.state import AgentState
from prism_contract.limits import MIB
from prism_contract.threads import run_in_thread

logger = logging.getLogger(__name__)

#: How long programs have waited for memory. The file is missing in kernels without PSI.
_PRESSURE: Final = Path("/proc/pressure/memory")
#: The share of time in which programs wait for memory is measured over at least this period.
_STALL_PERIOD_S: Final = 1.0


class MemoryGuard:
    """Stops sandboxes, proxies and workers, one at a time, while the node is short of memory.

    Args:
        state: The sandboxes on this node.
        shared_memory: Returns the memory limit of all sandboxes together (0: none), and how much of
            it they need.
        metrics: The agent's metrics.
    """

    def __init__(
        self, state: AgentState, shared_memory: Callable[[], tuple[int, int]], metrics: AgentMetrics
    ) -> None:
        self._state = state
        self._metrics = metrics
        self._shared_memory = shared_memory
        self._stall = _StallMeter()
        self._idle = IdleMemory(state, self._measure)

    async def run(self) -> None:
        """Watch the memory until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._idle.run())
            await self._stop_when_short()

    async def _stop_when_short(self) -> None:
        while True:
            memory = self._measure()
            if memory.is_short:
                await self._stop_one()
                # Measure again: one victim may have been enough, or others may have taken the freed
                # memory.
                self._stall = _StallMeter()
                memory = self._measure()
            await asyncio.sleep(memory.check_after_s)

    def _measure(self) -> SharedMemory:
        return self._measure_both()[0]

    def _measure_both(self) -> tuple[SharedMemory, bool]:
        """Return the memory of the sandboxes, and whether the whole machine is short of memory."""
        machine = psutil.virtual_memory()
        limit, needed = self._shared_memory()
        total = min(limit or machine.total, machine.total)
        free = total - needed - zram.memory_bytes()
        memory = SharedMemory(total, min(free, machine.available), self._stall.share())
        return memory, replace(memory, free_bytes=machine.available).is_short

    async def _stop_one(self) -> None:
        users = await run_in_thread(self._users, self._state.footprints())
        processes = await run_in_thread(_measure_processes)
        # Those measurements take time, so the shortage may be over by now.
        memory, is_machine_short = self._measure_both()
        if not memory.is_short:
            return
        # Killing proxies and workers does not help if only the common limit of the sandboxes is
        # reached.
        if not is_machine_short:
            processes = {}
        victim = choose_victim([*users, *processes], memory.total_bytes - memory.free_bytes)
        if victim is not None and victim in processes:
            logger.warning(
                "killing a %s, because the node is short of memory",
                processes[victim].name,
                extra={"project": victim.project, "memory_mib": victim.used_bytes // MIB},
            )
            await run_in_thread(processes[victim].kill)
            return
        handle = None if victim is None else self._state.handles.get(victim.key)
        if victim is None or handle is None or not self._state.runs_programs(victim.key):
            return
        if handle.end_reason is not None:  # it is being killed, and keeps that reason
            await kill_immediately(handle, *handle.end_reason)
            return
        message = (
            f"its node ran out of memory, and it used {victim.used_bytes // MIB} MiB, "
            f"{victim.excess_bytes // MIB} MiB above its guarantee"
        )
        logger.warning(
            "stopping a sandbox, because the node is short of memory",
            extra={"sandbox": victim.key, "memory_mib": victim.used_bytes // MIB},
        )
        self._metrics.memory_pressure_stops.inc()
        await kill_immediately(handle, NODE_MEMORY_PRESSURE, message)

    def _users(self, guests: list[tuple[SandboxHandle, Footprint]]) -> list[MemoryUser]:
        """Measure sandboxes. Blocking."""
        return [
            MemoryUser(
                handle.record.sandbox_id,
                handle.spec.priority,
                footprint.needed_memory_bytes(),
                guaranteed_bytes(handle.spec),
                self._state.project_of(handle.record.sandbox_id),
            )
            for handle, footprint in guests
        ]


def _measure_processes() -> dict[MemoryUser, ProjectProcess]:
    """Measure the proxies and workers. Blocking."""
    return {
        MemoryUser(
            str(key), None, each.memory_bytes(), PROCESS_GUARANTEED_BYTES, each.project
        ): each
        for key, each in enumerate(project_processes.running())
    }


class _StallMeter:
    """Measures the fraction of time in which all running programs are stalled on memory."""

    def __init__(self) -> None:
        self._share = 0.0
        self._begin_s = time.monotonic()
        self._stalled_s = _stalled_s()

    def share(self) -> float:
        """Return the stalled fraction of the last second, or 0 during the first second."""
        now_s = time.monotonic()
        elapsed_s = now_s - self._begin_s
        if elapsed_s >= _STALL_PERIOD_S:
            stalled_s = _stalled_s()
            self._share = (stalled_s - self._stalled_s) / elapsed_s
            self._begin_s = now_s
            self._stalled_s = stalled_s
        return self._share


def _stalled_s() -> float:
    """Return for how long all running programs of the machine have waited for memory."""
    try:
        full = _PRESSURE.read_text(encoding="ascii").splitlines()[1]
        return int(full.rpartition("total=")[2]) / 1e6
    except (OSError, IndexError, ValueError):
        return 0.0
