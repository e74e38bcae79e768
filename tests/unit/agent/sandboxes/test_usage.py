"""Counting what sandboxes use, for bills and graphs."""

import asyncio
import os
from pathlib import Path
from unittest.mock import Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.reconciler.model import Desired, Phase, WantedSandbox
from prism_agent.runtime.guest import Usage
from prism_agent.sandboxes import usage
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.storage import usage_ledger
from prism_agent.storage.record import Record
from prism_contract.limits import MIB
from tests.unit.agent.sandboxes.node import SANDBOX, Node


async def test_last_hour_of_usage_is_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usage, "_COUNT_INTERVAL_S", 0.0)
    monkeypatch.setattr(usage, "_SAVE_INTERVAL_S", 0.0)
    monkeypatch.setattr(usage, "_HISTORY_SAMPLES_MAX", 3)
    seconds = iter(range(1, 1000))
    is_full = asyncio.Event()

    def read() -> Usage:
        if (now := next(seconds)) == 6:
            is_full.set()
        return Usage(cpu_ns=now * 10**9, memory_bytes=now << 20, processes=1, oom_kills=0)

    record = Mock(sandbox_id="s1")
    handle = SandboxHandle(
        record, sandbox_pb2.SandboxSpec(), Mock(), running=Mock(guest=Mock(usage=read))
    )
    state = Mock(handles={"s1": handle}, ledger=Mock(has_changes=False))
    async with asyncio.TaskGroup() as tasks:
        keeping = tasks.create_task(usage.keep_ledger(state))
        await is_full.wait()
        keeping.cancel()
    (measured,) = usage.measure(state, ["s1"], with_history=True)
    times = [each.cpu_time.seconds for each in measured.history]
    assert len(times) == 3
    assert times == sorted(times)
    assert [each.memory_bytes >> 20 for each in measured.history] == times
    assert not usage.measure(state, ["s1"])[0].history


async def test_the_disk_of_a_stopped_sandbox_is_billed_on_the_node_to_which_it_moves(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = Mock(clock_gettime=Mock(return_value=100.0))
    monkeypatch.setattr(usage_ledger, "time", clock)
    (disk := tmp_path / "received").write_bytes(os.urandom(MIB))
    os.truncate(disk, 64 * MIB)
    wanted = WantedSandbox(SANDBOX, 1, Desired.STOPPED, project="red")
    async with Node(tmp_path).running() as node:
        node.sandboxes.add_stopped(Record(wanted, Phase.STOPPED, 1, runtime="fake"), disk)
        clock.clock_gettime.return_value = 110.0
        node.sandboxes.ledger.count(SANDBOX, "red", None)
        totals = node.sandboxes.ledger.projects["red"]
    assert totals == usage_ledger.UsageTotals(disk_mib_s=totals.disk_mib_s)
    assert 10 <= totals.disk_mib_s < 20
