"""The duties of a leader, with a log that commits at once."""

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from prometheus_client import CollectorRegistry

from prism_control.encoding.secret_cipher import SecretCipher
from prism_control.metrics import LeaderMetrics
from prism_control.node import leader
from prism_control.scaling.provider import Providers
from prism_control.state import commands as c
from prism_control.state.model import ObservedState, SandboxState
from prism_control.state.results import Result
from prism_control.state.specs import ResourceAmounts
from prism_daemon_base.notifier import Notifier
from tests.rigs.state_builders import Driver, create, register
from tests.rigs.waiting import until


async def test_the_leader_survives_a_preemption_that_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    state = Driver()
    registry = CollectorRegistry()
    refused = []
    state.run(register(capacity=ResourceAmounts(500, 10**12, 10**12, 100)))
    state.create_in_state(SandboxState.READY)
    state.run(create("winner", priority=1))

    async def submit(command: c.Command, _size: int) -> Result:
        if refused or not isinstance(command, c.AssignSandboxes):
            await asyncio.Future()
        _, result = state.run(c.DeleteSandbox("", b"", "winner"), command)
        refused.extend(result.refused)
        return result

    monkeypatch.setattr(leader, "common_version", lambda _: 0)
    batcher = Mock(submit=submit, submit_all=AsyncMock(side_effect=lambda items: items))
    batcher.clock.now_ms.return_value = 0
    duties = leader.LeaderDuties(
        cluster_id="cl",
        me=Mock(api_address="127.0.0.1:1"),
        driver=Mock(changed=Notifier(), configuration=Mock(members=()), leader=None),
        replica=Mock(machine=state.machine, changed=Notifier()),
        batcher=batcher,
        dispatcher=Mock(),
        metrics=LeaderMetrics(registry),
        has_free_space=lambda: True,
        cipher=SecretCipher(),
        providers=Providers(tmp_path),
        peers=Mock(),
    )
    async with asyncio.TaskGroup() as tasks:
        leading = tasks.create_task(duties.run())
        await until(lambda: bool(refused))
        leading.cancel()
    assert refused == ["winner"]


def test_a_resume_does_not_count_as_the_start_of_a_new_sandbox() -> None:
    state = Driver()
    registry = CollectorRegistry()
    duties = Mock(_metrics=LeaderMetrics(registry))
    state.create_in_state(SandboxState.READY)
    leader.LeaderDuties._record_starts(duties, state.events)  # noqa: SLF001
    state.run(c.PauseSandbox("", b"", "s1"))
    state.report(ObservedState.PAUSED)
    state.run(c.ResumeSandbox("", b"", "s1"), after_ms=3_600_000)
    state.report(ObservedState.READY)
    leader.LeaderDuties._record_starts(duties, state.events)  # noqa: SLF001
    assert registry.get_sample_value("prism_sandbox_ready_seconds_count") == 1
