"""What the leader asks of providers."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from prism_contract.errors import NotLeaderError
from prism_control.scaling import driver
from prism_control.scaling.driver import NodeGroups
from prism_control.scaling.provider import ExistingMachines, ProviderError
from prism_control.state.commands import SuspectNode
from prism_control.state.model import SandboxState
from prism_control.state.node_groups import (
    ChangeInstances,
    InstanceChange,
    InstanceState,
    NodeGroupRow,
    PutNodeGroup,
    RemoveNodeGroup,
)
from prism_control.state.results import RefusalKind
from prism_control.state.saved_copies import DistrustCopies
from tests.rigs.state_builders import Driver, register

GROUP = NodeGroupRow("cpu", "test", 5, nodes_min=1)
NAME = "cpu-0000000a"
OTHER = "cpu-0000000b"


def with_group() -> Driver:
    state = Driver()
    wanted = ChangeInstances((InstanceChange(NAME, "cpu", InstanceState.WANTED),))
    state.run(PutNodeGroup(GROUP, is_new=True), wanted, register(name=NAME))
    return state


async def lead(
    submit: AsyncMock, *existing: str, state: Driver | None = None, ended: tuple[str, ...] = ()
) -> Mock:
    """Make 20 plans for a group whose machine runs, and return the provider."""
    state = state or with_group()
    plans = asyncio.Queue[None]()
    providers = AsyncMock(cost_max=0)
    providers.existing.return_value = ExistingMachines(
        frozenset(existing), frozenset(), frozenset(ended), ""
    )

    def waiting() -> tuple[()]:
        plans.put_nowait(None)
        return ()

    groups = NodeGroups(lambda: state.machine, waiting, submit, lambda: state.now_ms, providers)
    async with asyncio.TaskGroup() as tasks:
        running = tasks.create_task(groups.run())
        for _ in range(20):
            await plans.get()
        running.cancel()
    return providers


@pytest.fixture(autouse=True)
def _no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(driver, "_PLAN_S", 0)


async def test_a_replaced_leader_does_not_stop_the_machines_of_the_new_one() -> None:
    replaced = AsyncMock(side_effect=NotLeaderError("this member is not the leader any more"))
    (await lead(replaced, NAME, OTHER)).stop.assert_not_awaited()
    assert (await lead(AsyncMock(), NAME, OTHER)).stop.await_args.args[1] == {OTHER}


async def test_a_new_leader_does_not_ask_all_the_time_for_machines_that_run() -> None:
    (await lead(AsyncMock(), NAME)).existing.assert_awaited_once()


async def test_machines_that_a_recovery_has_forgotten_stay_until_an_operator_stops_them() -> None:
    state = with_group()
    state.run(DistrustCopies(), PutNodeGroup(GROUP, is_new=False))
    submit = AsyncMock(side_effect=lambda command, _: state.run_one(command))
    for _ in range(2):
        (await lead(submit, NAME, OTHER, state=state)).stop.assert_not_awaited()
    await lead(submit, NAME, state=state)
    assert (await lead(submit, NAME, OTHER, state=state)).stop.await_args.args[1] == {OTHER}


async def test_a_machine_that_has_ended_is_cleaned_up_as_soon_as_its_loss_is_committed() -> None:
    state = with_group()
    state.run(PutNodeGroup(NodeGroupRow("cpu", "test", 5, idle_ms=60_000), is_new=False))
    state.create_in_state(SandboxState.READY)
    state.run(SuspectNode("n1", "i1", 0))
    replaced = AsyncMock(side_effect=NotLeaderError("this member is not the leader any more"))
    (await lead(replaced, state=state, ended=(NAME,))).stop.assert_not_awaited()
    submit = AsyncMock(side_effect=lambda command, _: state.run_one(command))
    providers = await lead(submit, state=state, ended=(NAME,))
    providers.existing.assert_awaited_once()
    assert providers.stop.await_args.args[1] == {NAME}


async def test_a_provider_starts_a_machine_as_soon_as_the_plan_is_committed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    state = Driver()
    started = asyncio.Event()
    state.run(PutNodeGroup(NodeGroupRow("cpu", "test", 5), is_new=True))

    def existing(_: NodeGroupRow) -> ExistingMachines:
        # The next plan is due already. After it, nothing happens by the clock.
        monkeypatch.setattr(driver, "_PLAN_S", 3600)
        state.run(PutNodeGroup(GROUP, is_new=False))
        return ExistingMachines(frozenset(), frozenset(), frozenset(), "")

    providers = AsyncMock(cost_max=0)
    providers.existing.side_effect = existing
    providers.start.side_effect = lambda *_: started.set()
    submit = AsyncMock(side_effect=lambda command, _: state.run_one(command))
    groups = NodeGroups(lambda: state.machine, tuple, submit, lambda: state.now_ms, providers)
    async with asyncio.timeout(30), asyncio.TaskGroup() as tasks:
        running = tasks.create_task(groups.run())
        await started.wait()
        running.cancel()


def test_a_missing_group_is_neither_changed_nor_removed() -> None:
    for command in (PutNodeGroup(GROUP, is_new=False), RemoveNodeGroup(GROUP.name)):
        assert Driver().run_one(command).kind is RefusalKind.NOT_FOUND


async def test_a_group_that_is_removed_and_created_between_two_plans_gets_machines() -> None:
    state = Driver()
    state.run(PutNodeGroup(GROUP, is_new=True))
    commands: list[ChangeInstances] = []

    async def submit(command: ChangeInstances, _: int) -> None:
        commands.append(command)
        if len(commands) > 2:
            state.run(command)
        elif len(commands) == 2:
            state.run(RemoveNodeGroup(GROUP.name))
            for _ in range(10):
                await asyncio.sleep(0)
            state.run(PutNodeGroup(GROUP, is_new=True))

    (await lead(AsyncMock(side_effect=submit), state=state)).start.assert_awaited_once()


async def test_a_start_that_fails_does_not_keep_other_machines_from_stopping() -> None:
    state = Driver()
    wanted = ChangeInstances((InstanceChange(NAME, "cpu", InstanceState.WANTED),))
    state.run(PutNodeGroup(GROUP, is_new=True), wanted)
    providers = AsyncMock(cost_max=0)
    providers.existing.return_value = ExistingMachines(
        frozenset({OTHER}), frozenset(), frozenset(), ""
    )
    providers.start.side_effect = ProviderError("over the quota")
    reported = asyncio.Event()

    async def submit(command: ChangeInstances, _: int) -> None:
        if command.problems == (("cpu", "over the quota"),):
            reported.set()

    groups = NodeGroups(
        lambda: state.machine, tuple, AsyncMock(side_effect=submit), lambda: state.now_ms, providers
    )
    async with asyncio.timeout(30), asyncio.TaskGroup() as tasks:
        running = tasks.create_task(groups.run())
        await reported.wait()
        running.cancel()
    assert providers.stop.await_args.args[1] == {OTHER}


async def test_a_reclaim_is_noticed_while_starts_fail(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(driver, "_BACKOFF_S", 3600)
    monkeypatch.setattr(driver, "_LIST_S_MAX", 0.001)
    state = with_group()
    state.run(ChangeInstances((InstanceChange(OTHER, "cpu", InstanceState.WANTED),)))
    running_machine = ExistingMachines(frozenset({NAME}), frozenset(), frozenset(), "")
    providers = AsyncMock(cost_max=0)
    providers.existing.return_value = running_machine

    def start(*_: object) -> None:
        providers.existing.return_value = running_machine._replace(ending=frozenset({NAME}))
        raise ProviderError("no spot capacity")

    providers.start.side_effect = start
    noticed = asyncio.Event()

    async def submit(command: ChangeInstances, _: int) -> None:
        if any(each.state is InstanceState.ENDING for each in command.changes):
            noticed.set()

    groups = NodeGroups(
        lambda: state.machine, tuple, AsyncMock(side_effect=submit), lambda: state.now_ms, providers
    )
    async with asyncio.timeout(5), asyncio.TaskGroup() as tasks:
        running = tasks.create_task(groups.run())
        await noticed.wait()
        running.cancel()
    providers.start.assert_awaited_once()


async def test_a_group_that_moves_during_a_list_starts_no_machine_at_its_old_location() -> None:
    state = Driver()
    state.run(PutNodeGroup(NodeGroupRow("cpu", "test", 5, options=(("zone", "a"),)), is_new=True))
    moved = NodeGroupRow("cpu", "test", 5, nodes_min=1, options=(("zone", "b"),))
    started = asyncio.Event()

    def existing(_: NodeGroupRow) -> ExistingMachines:
        wanted = ChangeInstances((InstanceChange(NAME, "cpu", InstanceState.WANTED),))
        state.run(PutNodeGroup(moved, is_new=False), wanted)
        return ExistingMachines(frozenset(), frozenset(), frozenset(), "")

    providers = AsyncMock(cost_max=0)
    providers.existing.side_effect = existing
    providers.start.side_effect = lambda *_: started.set()
    submit = AsyncMock(side_effect=lambda command, _: state.run_one(command))
    groups = NodeGroups(lambda: state.machine, tuple, submit, lambda: state.now_ms, providers)
    async with asyncio.timeout(30), asyncio.TaskGroup() as tasks:
        running = tasks.create_task(groups.run())
        await started.wait()
        running.cancel()
    assert providers.start.await_args.args[0].options == moved.options
