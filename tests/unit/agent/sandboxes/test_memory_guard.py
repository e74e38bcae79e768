"""The guard stops a sandbox only for a shortage of memory that still exists."""

import asyncio
from unittest.mock import Mock

import psutil
import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.linux import zram
from prism_agent.sandboxes.memory_guard import MemoryGuard
from prism_contract.limits import MIB
from tests.rigs.waiting import until


@pytest.mark.parametrize("is_freed", [False, True])
@pytest.mark.usefixtures("no_workers")
async def test_sandbox_stays_if_memory_becomes_free_while_the_sandboxes_are_measured(
    monkeypatch: pytest.MonkeyPatch, is_freed: bool
) -> None:
    available_bytes = 0
    reads_afterwards = 0

    def needed_memory_bytes() -> int:
        nonlocal available_bytes
        available_bytes = 200 * MIB if is_freed else 0
        return 150 * MIB

    def virtual_memory() -> Mock:
        nonlocal reads_afterwards
        if available_bytes:
            reads_afterwards += 1
        return Mock(total=400 * MIB, available=available_bytes)

    monkeypatch.setattr(psutil, "virtual_memory", virtual_memory)
    monkeypatch.setattr(zram, "memory_bytes", lambda: 0)
    monkeypatch.setattr("prism_agent.sandboxes.idle_memory.IdleMemory.run", asyncio.Event().wait)
    footprint = Mock(needed_memory_bytes=needed_memory_bytes)
    handle = Mock(footprint=footprint, record=Mock(sandbox_id="a"), end_reason=None)
    handle.spec = sandbox_pb2.SandboxSpec()
    state = Mock(footprints=lambda: [(handle, footprint)], handles={"a": handle})
    async with asyncio.TaskGroup() as tasks:
        guarding = tasks.create_task(MemoryGuard(state, lambda: (0, 0), Mock()).run())
        await until(lambda: footprint.kill.called or reads_afterwards > 3)
        guarding.cancel()
    assert footprint.kill.called != is_freed


@pytest.mark.usefixtures("no_workers")
async def test_a_sandbox_that_is_being_killed_keeps_its_reason_and_is_not_counted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(psutil, "virtual_memory", lambda: Mock(total=400 * MIB, available=0))
    monkeypatch.setattr(zram, "memory_bytes", lambda: 0)
    footprint = Mock(needed_memory_bytes=lambda: 300 * MIB)
    handle = Mock(footprint=footprint, record=Mock(sandbox_id="a"), end_reason=("OUT_OF_DISK", ""))
    handle.spec = sandbox_pb2.SandboxSpec()
    state = Mock(footprints=lambda: [(handle, footprint)], handles={"a": handle})
    metrics = Mock()
    async with asyncio.TaskGroup() as tasks:
        guarding = tasks.create_task(MemoryGuard(state, lambda: (0, 0), metrics).run())
        await until(lambda: footprint.kill.called)
        guarding.cancel()
    assert handle.end_reason == ("OUT_OF_DISK", "")
    metrics.memory_pressure_stops.inc.assert_not_called()
