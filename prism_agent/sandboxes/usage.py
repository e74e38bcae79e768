"""Measures the resource usage of sandboxes: now for the API, and over time for billing.

A command has no usage without cgroups, or if the agent restarted or the sandbox's memory was saved
while it ran. The written bytes are the growth of the sandbox's disk, so they lack overwritten data
and volumes, and are 0 without root. The other figures begin at 0 in a fork and after a move. The
memory of a virtual machine includes its caches, and its kernel counts the OOM kills, so its root
can forge that number.
"""

import asyncio
import logging
import time
from collections.abc import Iterable, Iterator
from typing import Final

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.runtime.guest import Usage
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.sandboxes.state import AgentState
from prism_agent.storage.usage_ledger import Reading
from prism_contract.limits import MIB
from prism_contract.threads import run_in_thread
from prism_formats.checkpoints import checkpoint

logger = logging.getLogger(__name__)

#: How often the memory and disk usage of running sandboxes are sampled. CPU time is a counter, so
#: it is exact at any interval.
_COUNT_INTERVAL_S: Final = 30.0
#: The number of samples that are kept for each sandbox. They cover one hour.
_HISTORY_SAMPLES_MAX: Final = 120
#: The numbers of one sample in the flat history: time, CPU time, memory and disk space.
_SAMPLE_LENGTH: Final = 4
#: How often the ledger is written, if it has changed. If the agent is killed, the usage of
#: sandboxes that ended within this time is lost.
_SAVE_INTERVAL_S: Final = 1.0


def measure(
    state: AgentState, sandbox_ids: Iterable[str], *, with_history: bool = False
) -> list[sandbox_pb2.SandboxUsage]:
    """Return the usage of these sandboxes.

    Sandboxes without a guest are left out. Blocks: it reads about twelve small files
    for each sandbox.
    """
    usages = []
    for sandbox_id in sandbox_ids:
        checkpoint()
        handle = state.handles.get(sandbox_id)
        if handle is not None and (running := handle.running) is not None:
            measured = _to_proto(sandbox_id, running.guest.usage(), handle.spec.limits)
            if with_history:
                measured.history.extend(_samples(handle))
            usages.append(measured)
    return usages


def _samples(handle: SandboxHandle) -> Iterator[sandbox_pb2.UsageSample]:
    numbers = handle.usage_history.tolist()
    for begin in range(0, len(numbers), _SAMPLE_LENGTH):
        time_s, cpu_s, memory_bytes, disk_bytes = numbers[begin : begin + _SAMPLE_LENGTH]
        sample = sandbox_pb2.UsageSample(memory_bytes=int(memory_bytes), disk_bytes=int(disk_bytes))
        sample.time.FromNanoseconds(int(time_s * 1e9))
        sample.cpu_time.FromNanoseconds(int(cpu_s * 1e9))
        yield sample


def _add_sample(handle: SandboxHandle, reading: Reading) -> None:
    """Add the current usage of a sandbox to its usage history."""
    history = handle.usage_history
    sample = (time.time(), reading.cpu_s, reading.memory_mib * MIB, (reading.disk_mib or 0) * MIB)
    history.extend(sample)
    del history[: -_HISTORY_SAMPLES_MAX * _SAMPLE_LENGTH]


def _to_proto(
    sandbox_id: str, usage: Usage, limits: sandbox_pb2.Limits
) -> sandbox_pb2.SandboxUsage:
    measured = sandbox_pb2.SandboxUsage(sandbox_id=sandbox_id, limits=limits)
    if usage.is_counted:
        if usage.cpu_ns is not None:
            measured.cpu_time.FromNanoseconds(usage.cpu_ns)
        measured.memory_bytes = usage.memory_bytes
        measured.peak_memory_bytes = usage.peak_memory_bytes
        measured.processes = usage.processes
        measured.oom_kills = usage.oom_kills
        if usage.memory_limit_bytes:
            measured.limits.memory_bytes = usage.memory_limit_bytes
    if usage.open_files_max:
        wanted = limits.open_files_max or usage.open_files_max
        measured.limits.open_files_max = min(wanted, usage.open_files_max)
    measured.measure_time.FromNanoseconds(time.time_ns())
    if usage.disk_bytes is not None:
        measured.disk_bytes = usage.disk_bytes
    return measured


# ── for billing ──


def count_start(state: AgentState, handle: SandboxHandle) -> None:
    """Count the start of a sandbox."""
    state.ledger.start(handle.record.sandbox_id, state.project_of(handle.record.sandbox_id))


def count_now(state: AgentState, handle: SandboxHandle) -> Reading | None:
    """Record the current usage of a sandbox, and return it; None if the sandbox does not run."""
    sandbox_id = handle.record.sandbox_id
    running = handle.running
    reading = None if running is None else _reading(running.guest.usage(), handle.spec.limits)
    state.ledger.count(sandbox_id, state.project_of(sandbox_id), reading)
    return reading


def count_end(state: AgentState, handle: SandboxHandle) -> None:
    """Record the final usage of a sandbox. Call this before its runtime kills it."""
    sandbox_id = handle.record.sandbox_id
    if state.ledger.runs(sandbox_id):
        used = state.runtimes[handle.record.runtime].final_usage(handle.record)
        state.ledger.count(
            sandbox_id, state.project_of(sandbox_id), _reading(used, handle.spec.limits)
        )
        state.ledger.stop(sandbox_id)


async def keep_ledger(state: AgentState) -> None:
    """Record the usage of all sandboxes periodically, until cancelled."""
    next_count_s = time.monotonic() + _COUNT_INTERVAL_S
    while True:
        await asyncio.sleep(_SAVE_INTERVAL_S)
        if time.monotonic() >= next_count_s:
            await _count_all(state)
            next_count_s = time.monotonic() + _COUNT_INTERVAL_S
        if state.ledger.has_changes:
            # Use a thread, because writes of sandboxes can keep the disk busy for seconds.
            await run_in_thread(save_ledger, state)


def save_ledger(state: AgentState) -> None:
    """Write the ledger. If that fails, the next call tries again. Blocking."""
    try:
        state.ledger.save()
    except OSError as error:
        logger.warning("cannot write the usage ledger", extra={"error": str(error)})


async def _count_all(state: AgentState) -> None:
    state.ledger.forget_all_but(set(state.handles))
    for handle in list(state.handles.values()):
        # Reading the files of one sandbox takes about 0.2 ms. Other work runs in between.
        await asyncio.sleep(0)
        is_current = state.handles.get(handle.record.sandbox_id) is handle
        if is_current and (reading := count_now(state, handle)) is not None:
            _add_sample(handle, reading)


def _reading(usage: Usage, limits: sandbox_pb2.Limits) -> Reading:
    disk_bytes = usage.disk_bytes if usage.stored_bytes is None else usage.stored_bytes
    return Reading(
        cpu_s=(usage.cpu_ns or 0) / 1e9,
        memory_mib=usage.memory_bytes / MIB,
        disk_mib=None if disk_bytes is None else disk_bytes / MIB,
        cpu_cores=limits.cpu_millicores / 1000,
        memory_limit_mib=limits.memory_bytes / MIB,
    )
