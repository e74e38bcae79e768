"""What the leader asks of providers."""

import asyncio
from collections.abc import Iterable
from pathlib import Path

import pytest
from msgspec.structs import replace

from prism_common.errors import NotLeaderError
from prism_control.scaling import driver
from prism_control.scaling.driver import NodeGroups
from prism_control.scaling.provider import Existing, Providers
from prism_control.state.commands import Command
from prism_control.state.node_groups import (
    ChangeInstances,
    InstanceChange,
    InstanceState,
    NodeGroupRow,
    PutNodeGroup,
)
from prism_control.state.results import Result
from tests.unit.control.state.builders import Driver, register

GROUP = NodeGroupRow("cpu", "test", 5, nodes_min=1)
NAME, OTHER = "cpu-0000000a", "cpu-0000000b"


class FakeProviders(Providers):
    """A provider whose machines a test chooses."""

    def __init__(self, *names: str) -> None:
        super().__init__(Path("/nonexistent"))
        self.names = frozenset(names)
        self.lists = 0
        self.list_s = 0.0
        self.stopped: list[str] = []

    async def existing(self, group: NodeGroupRow) -> Existing:
        self.lists += 1
        await asyncio.sleep(self.list_s)
        return Existing(self.names, frozenset(), frozenset(), "")

    async def stop(self, group: NodeGroupRow, names: Iterable[str]) -> None:
        self.stopped += names


class Leadership:
    """A leader with its state."""

    def __init__(self, providers: Providers) -> None:
        self.state = Driver()
        self.leads = True
        self.groups = NodeGroups(
            lambda: self.state.machine, tuple, self.submit, lambda: self.state.now_ms, providers
        )
        self.state.run(
            PutNodeGroup(GROUP, is_new=True),
            ChangeInstances((InstanceChange(NAME, "cpu", InstanceState.WANTED),)),
        )

    async def submit(self, command: Command, size: int) -> Result:
        if not self.leads:
            raise NotLeaderError("this member is not the leader any more")
        return self.state.run(command)[0]


async def test_a_replaced_leader_does_not_stop_the_machines_of_the_new_one() -> None:
    providers = FakeProviders(NAME, OTHER)
    leader = Leadership(providers)
    leader.leads = False
    with pytest.raises(NotLeaderError):
        await leader.groups._reconcile(GROUP)
    assert providers.stopped == []
    leader.leads = True
    await leader.groups._reconcile(GROUP)
    assert providers.stopped == [OTHER]


async def test_a_new_leader_does_not_ask_all_the_time_for_machines_that_run(
    monkeypatch: pytest.MonkeyPatch, slack: int
) -> None:
    monkeypatch.setattr(driver, "_PLAN_S", 0.001)
    providers = FakeProviders(NAME)
    leader = Leadership(providers)
    leader.state.run(register(name=NAME))
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.2 * slack):
            await leader.groups._keep("cpu")
    assert providers.lists == 1


async def test_many_groups_do_not_keep_a_control_node_busy_with_their_providers(
    monkeypatch: pytest.MonkeyPatch, slack: int
) -> None:
    monkeypatch.setattr(driver, "_PLAN_S", 0.001)
    monkeypatch.setattr(driver, "_LIST_S", 0.001)
    providers = FakeProviders(NAME)
    providers.list_s = 0.02 * slack
    leader = Leadership(providers)
    leader.state.run(register(name=NAME))
    others = (replace(GROUP, name=f"other{k}") for k in range(49))
    leader.state.run(*(PutNodeGroup(each, is_new=True) for each in others))
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.5 * slack):
            await leader.groups._keep("cpu")
    assert providers.lists == 1
