"""Calls that a control node passes on to the agent of a sandbox, also with an old state."""

from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from prism.agent.v1 import agent_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_common.errors import NoLeaderError, PermissionDeniedError, WrongStateError
from prism_control.api.projects.quota import StoredQuota
from prism_control.api.sandboxes import data_path
from prism_control.api.sandboxes.data_path import DataPath
from prism_control.api.sandboxes.service import SandboxServicer
from prism_control.state.model import SandboxState
from prism_daemon import caller
from prism_daemon.notifier import Notifier
from tests.unit.control.state.builders import Driver


@pytest.fixture(autouse=True)
def _echoing_agent(monkeypatch: pytest.MonkeyPatch) -> None:
    async def pass_on(request: pb.SignalExecRequest, _: str) -> AsyncIterator[str]:
        yield request.sandbox

    monkeypatch.setattr(DataPath, "_call", lambda _self, _row, _method, request, _: request)
    monkeypatch.setattr(data_path, "pass_on", pass_on)


def state_with(state: SandboxState, key: str = "s1") -> Any:
    driver = Driver()
    driver.create_in_state(state, key, name="web")
    return driver.machine


async def reach(reference: str, local: Any, latest: Any = None) -> str:
    """Return the id that the agent gets. Without the latest state, there is no leader."""
    read = AsyncMock(return_value=latest, side_effect=None if latest else NoLeaderError("none"))
    path = DataPath(SimpleNamespace(machine=lambda: local, read_machine=read))
    call = SimpleNamespace(time_remaining=lambda: 30.0)
    return await path.SignalExec(pb.SignalExecRequest(sandbox=reference), call)


def test_control_nodes_serve_each_method_for_sandboxes_that_agents_have() -> None:
    methods = agent_pb2.DESCRIPTOR.services_by_name["AgentService"].methods_by_name
    assert not [name for name in methods if name not in vars(DataPath)]


async def test_name_reaches_the_newest_sandbox_and_an_id_needs_no_leader() -> None:
    old = state_with(SandboxState.READY)
    assert await reach("web", old, state_with(SandboxState.READY, "s2")) == "s2"
    assert await reach("s1", old) == "s1"
    with pytest.raises(WrongStateError) as wrong:
        await reach("web", old, state_with(SandboxState.STOPPED))
    assert wrong.value.metadata == {"sandbox": "web", "state": "STOPPED"}


async def test_without_a_leader_the_agent_says_whether_a_sandbox_runs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    starting = state_with(SandboxState.STARTING)
    monkeypatch.setattr(DataPath, "_usages", AsyncMock(side_effect=[["it runs"], []]))
    assert await reach("s1", starting) == "s1"
    for reference in ("s1", "web"):
        with pytest.raises(NoLeaderError):
            await reach(reference, starting)


async def test_ticket_for_a_port_opens_nothing_else() -> None:
    before = caller.identity.set(caller.Caller("web", only_port=("s1", 80)))
    try:
        for sandbox in ("s1", "missing"):  # it does not even tell which sandboxes exist
            with pytest.raises(PermissionDeniedError):
                await reach(sandbox, state_with(SandboxState.READY))
    finally:
        caller.identity.reset(before)


async def test_follower_does_not_judge_a_disk_limit_because_its_name_may_be_outdated() -> None:
    old, forwarder = state_with(SandboxState.READY), AsyncMock()
    api = SimpleNamespace(machine=lambda: old, changed=Notifier(), forwarder=forwarder)
    smaller = pb.UpdateSandboxRequest(sandbox="web", limits={"disk_bytes": 1 << 20})
    await SandboxServicer(api, StoredQuota(api)).UpdateSandbox(smaller, None)
    forwarder.call.assert_awaited_once()
