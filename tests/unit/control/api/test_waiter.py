"""SandboxWaiter: callers learn in time whether a sandbox becomes READY, or why not."""

import asyncio
from types import SimpleNamespace
from typing import cast

import pytest

from prism_common.errors import (
    DeadlineError,
    NodeUnreachableError,
    PrismError,
    SandboxGoneError,
    WrongStateError,
)
from prism_control.api.context import ApiContext
from prism_control.api.waiter import SandboxWaiter
from prism_control.state import commands
from prism_control.state.model import (
    NO_NODE_CAN_RUN,
    ObservedState,
    OnNodeLoss,
    PlacementRefusal,
)
from prism_daemon.notifier import KeyedNotifier
from tests.unit.control.sessions import NODE_ID, Control, node_of, register, report_ready
from tests.unit.control.state.builders import create


class _Watched:
    """A sandbox on a node, and a SandboxWaiter for it."""

    def __init__(self, control: Control) -> None:
        self._control = control
        self._changed = KeyedNotifier()
        # SandboxWaiter uses only these attributes.
        context = SimpleNamespace(machine=lambda: control.machine, sandbox_changed=self._changed)
        self.waiter = SandboxWaiter(cast("ApiContext", context))
        control.run(node_of(register()))
        control.run(create("sb-1", on_node_loss=OnNodeLoss.RESCHEDULE))
        control.run(commands.AssignSandboxes((commands.Placement("sb-1", 1, NODE_ID),)))

    def run(self, command: commands.Command, sandbox_id: str = "sb-1") -> None:
        self._control.run(command)
        self._changed.notify(sandbox_id)

    async def start_failure(self, command: commands.Command, left_s: float = 60.0) -> PrismError:
        """Return the result of `wait_start_failure` while a command is applied."""
        row = self._control.machine.sandbox("sb-1")
        assert row is not None
        deadline_s = asyncio.get_running_loop().time() + left_s
        async with asyncio.TaskGroup() as tasks:
            failure = tasks.create_task(self.waiter.wait_start_failure(row, deadline_s))
            await asyncio.sleep(0)
            self.run(command)
        return failure.result()


@pytest.fixture
async def watched(control: Control) -> _Watched:
    return _Watched(control)


async def test_failed_start_returns_the_reason(watched: _Watched) -> None:
    seen = commands.Report(
        "sb-1", 1, ObservedState.FAILED, reason="START_FAILED", message="the disk is full"
    )
    error = await watched.start_failure(
        commands.ReportSandboxes(NODE_ID, register().incarnation, (seen,))
    )
    assert isinstance(error, WrongStateError)
    assert "is FAILED: the disk is full" in error.message


async def test_sandbox_that_is_deleted_before_it_starts_is_gone(watched: _Watched) -> None:
    """As it is for a command that begins before the sandbox is deleted, or afterwards."""
    error = await watched.start_failure(commands.DeleteSandbox("", b"", "sb-1"))
    assert isinstance(error, SandboxGoneError)
    assert "was deleted" in error.message
    with pytest.raises(SandboxGoneError):
        await watched.waiter.wait_ready("sb-1", asyncio.get_running_loop().time() + 30)


async def test_sandbox_placed_on_another_node_can_be_retried(watched: _Watched) -> None:
    error = await watched.start_failure(commands.LoseNode(NODE_ID, register().incarnation, 5_000))
    assert isinstance(error, NodeUnreachableError)
    assert error.retry_after_s


async def test_running_sandbox_has_no_start_failure_until_the_deadline(watched: _Watched) -> None:
    assert isinstance(await watched.start_failure(report_ready("sb-1"), 0.2), DeadlineError)


async def test_wait_continues_while_a_drained_sandbox_moves(watched: _Watched) -> None:
    """The sandbox is STOPPING on the drained node, and READY on the next node soon."""
    deadline_s = asyncio.get_running_loop().time() + 30
    ready = asyncio.get_running_loop().create_task(watched.waiter.wait_ready("sb-1", deadline_s))
    watched.run(commands.DrainNode(NODE_ID, 60_000))
    watched.run(commands.MoveSandboxes(NODE_ID, ("sb-1",)))
    await asyncio.sleep(0)
    ended = commands.Report("sb-1", 1, ObservedState.STOPPED)
    watched.run(commands.ReportSandboxes(NODE_ID, register().incarnation, (ended,)))
    await asyncio.sleep(0)
    watched.run(commands.CordonNode(NODE_ID, False))
    watched.run(commands.AssignSandboxes((commands.Placement("sb-1", 2, NODE_ID),)))
    seen = commands.Report("sb-1", 2, ObservedState.READY)
    watched.run(commands.ReportSandboxes(NODE_ID, register().incarnation, (seen,)))
    assert (await ready).generation == 2


async def test_wait_ends_if_no_node_can_run_the_sandbox_or_continues_until_one_joins(
    watched: _Watched,
) -> None:
    watched.run(create("sb-2"))
    refusal = PlacementRefusal(NODE_ID, "agent-1", "has no runtime gvisor")
    why = commands.Explanation(("sb-2",), f"{NO_NODE_CAN_RUN}: 1 checked", (refusal,))
    watched.run(commands.AssignSandboxes(explanations=(why,)), "sb-2")
    deadline_s = asyncio.get_running_loop().time() + 30
    with pytest.raises(WrongStateError, match="agent-1: has no runtime gvisor"):
        await watched.waiter.wait_ready("sb-2", deadline_s)
    async with asyncio.TaskGroup() as tasks:
        ready = tasks.create_task(
            watched.waiter.wait_ready("sb-2", deadline_s, waits_for_node=True)
        )
        await asyncio.sleep(0)
        watched.run(commands.AssignSandboxes((commands.Placement("sb-2", 1, NODE_ID),)), "sb-2")
        watched.run(report_ready("sb-2"), "sb-2")
    assert ready.result().id == "sb-2"
