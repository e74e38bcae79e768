"""Calls wait for a recovery, also if it meets a second fault."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_contract.errors import NodeUnreachableError, PrismError
from prism_control.api.sandboxes import restores
from prism_control.calls.waiter import SandboxWaiter
from prism_control.state import commands
from prism_control.state.histories import ResumeHistory
from prism_control.state.model import DesiredState, ObservedState
from tests.rigs.leader import CALL, Leader
from tests.rigs.state_builders import register, reports
from tests.unit.control.state.histories import start


@pytest.mark.parametrize(
    ("call", "reason", "is_retried"),
    [
        ("raise_if_recovered", "DEADLINE_EXCEEDED", True),
        ("raise_if_recovered", "SANDBOX_RESTORED", False),
        ("save_step", "HISTORY_UNREACHABLE", True),
        ("save_step", "OBJECT_STORE_FAILED", True),
        ("save_step", "STEP_HAS_GAP", False),
    ],
)
async def test_the_client_retries_while_a_node_or_the_store_is_away(
    monkeypatch: pytest.MonkeyPatch, call: str, reason: str, is_retried: bool
) -> None:
    (leader := Leader()).run(register("n1"))
    start(leader, "sb-1")
    monkeypatch.setattr(restores, "raise_if_recovered", AsyncMock())
    monkeypatch.setattr(restores, call, AsyncMock(side_effect=PrismError("why", reason=reason)))
    request = sandbox_pb2.RestoreSandboxRequest(sandbox="sb-1", snapshot="a")
    with pytest.raises(PrismError, match="why") as raised:
        await restores.restore(leader.api, Mock(), request, Mock(time_remaining=lambda: 0.5))
    assert isinstance(raised.value, NodeUnreachableError) == is_retried


async def test_a_restore_is_repeated_if_a_drain_begins_during_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    (leader := Leader()).run(register("n1"))
    start(leader, "sb-1")
    drain = commands.DrainNode("n1"), commands.MoveSandboxes("n1", ("sb-1",))
    monkeypatch.setattr(restores, "save_step", AsyncMock(side_effect=lambda *_: leader.run(*drain)))
    monkeypatch.setattr(restores, "_find_snapshot", lambda *_: "pin")
    monkeypatch.setattr(
        SandboxWaiter, "wait_arrived", AsyncMock(return_value=leader.sandbox("sb-1"))
    )
    checks = AsyncMock(side_effect=[None, LookupError("the second attempt")])
    monkeypatch.setattr(restores, "raise_if_recovered", checks)
    request = sandbox_pb2.RestoreSandboxRequest(sandbox="sb-1", snapshot="a", request_id="same")
    with pytest.raises(LookupError, match="the second attempt"):
        await restores.restore(leader.api, Mock(), request, CALL)


@pytest.mark.parametrize("done", range(3))
@pytest.mark.parametrize(
    ("method", "desired"),
    [("StopSandbox", DesiredState.STOPPED), ("PauseSandbox", DesiredState.PAUSED)],
)
async def test_a_stop_and_a_pause_wait_at_each_point_of_a_recovery(
    method: str, desired: DesiredState, done: int
) -> None:
    (leader := Leader()).run(register("n1"), register("n2"))
    start(leader, "sb-1")
    recovery = (
        commands.AssignSandboxes((commands.Placement("sb-1", 2, "n2"),)),
        ResumeHistory("sb-1", 2, (), -1, ""),
        reports(commands.Report("sb-1", 2, ObservedState.READY, epoch=2), node_id="n2"),
    )
    leader.run(commands.LoseNode("n1", "i1", 0), *recovery[:done])
    request = getattr(sandbox_pb2, f"{method}Request")(sandbox="sb-1")
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(getattr(leader.sandboxes, method)(request, CALL))
        for command in recovery[done:]:
            await asyncio.sleep(0)
            leader.run(command)
    assert leader.sandbox("sb-1").desired is desired
