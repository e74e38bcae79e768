"""Calls wait for a place fairly and for a limited time, and no place is ever lost."""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from prism_agent.guest.ports.open_limits import CONNECTIONS, FILE_CALLS, OpenLimit
from prism_agent.sandboxes import places
from prism_agent.sandboxes.access import SandboxAccess
from prism_agent.sandboxes.call_scope import CallKind, CallScope
from prism_agent.sandboxes.connections import Connections
from prism_agent.sandboxes.departure import _is_busy
from prism_agent.sandboxes.execs.activity import Activity
from prism_contract import direct
from prism_contract.errors import (
    PrismError,
    QueueFullError,
    SandboxGoneError,
    TooManyCallsError,
    WrongStateError,
)
from prism_contract.limits import MIB
from prism_daemon_base import caller


class Node:
    """Has 2 places for a sandbox, 3 for a project, and 4 in all. "red/a" is in the project red."""

    def __init__(self) -> None:
        self.kind = CallKind(OpenLimit("calls", 2, 4), is_use=True)
        self.handles: dict[str, Mock] = {}
        self.calls: list[asyncio.Task[CallScope]] = []
        #: The sandboxes of the calls that were admitted, in order.
        self.admitted: list[str] = []

    def handle(self, name: str) -> Mock:
        if name not in self.handles:
            self.handles[name] = handle = Mock(connections=Connections(), error=None)
            handle.execs = Mock(activity=Activity(), owed_results=(), last_running=list)
            handle.record.sandbox_id = name
            handle.record.wanted.project = name.rpartition("/")[0]
        return self.handles[name]

    def hold(self, *names: str) -> list[CallScope]:
        return [self.kind.admit_now(self.handle(it)) for it in names]

    async def call(
        self, name: str, timeout_s: float | None = None, request_bytes: int = 0
    ) -> asyncio.Task[CallScope]:
        """Begin a call, and return when it waits or has a place."""

        def find() -> Any:
            if (error := self.handle(name).error) is not None:
                raise error
            return self.handle(name)

        async def admit() -> CallScope:
            context = Mock(time_remaining=lambda: timeout_s, request_bytes=request_bytes)
            scope = await self.kind.admit(find, context)
            self.admitted.append(name)
            return scope

        self.calls.append(asyncio.get_running_loop().create_task(admit()))
        await asyncio.sleep(0)
        return self.calls[-1]

    async def pass_on(self, scope: CallScope, times: int) -> CallScope:
        """End a call, and then each call that gets its place. Return the last one."""
        for _ in range(times):
            waiting = [it for it in self.calls if not it.done()]
            end(scope)
            (done,), _ = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            scope = done.result()
        return scope


def end(scope: CallScope) -> None:
    with scope:
        pass


@pytest.fixture
async def node() -> AsyncIterator[Node]:
    yield (node := Node())
    for each in node.calls:
        each.cancel()
    await asyncio.gather(*node.calls, return_exceptions=True)


async def test_a_call_with_a_free_place_overtakes_those_of_a_full_sandbox(node: Node) -> None:
    node.hold("a", "a")
    assert not (await node.call("a")).done()
    assert (await node.call("b")).done()


async def test_the_calls_of_a_sandbox_get_their_places_in_order(node: Node) -> None:
    scope, _ = node.hold("a", "a")
    for call in [await node.call("a") for _ in range(5)]:
        scope = await node.pass_on(scope, 1)
        assert call.result() is scope


async def test_projects_take_turns_and_so_do_their_sandboxes(node: Node) -> None:
    scope, *_ = node.hold("w", "x", "y", "z")
    for name in ["red/a"] * 3 + ["red/b"] * 3 + ["blue/c"] * 2:
        await node.call(name)
    await node.pass_on(scope, 6)
    assert node.admitted == ["red/a", "blue/c", "red/b", "blue/c", "red/a", "red/b"]


@pytest.mark.parametrize(("rich", "poor"), [("red/a", "blue/b"), ("red/a", "red/b")])
async def test_long_calls_do_not_collect_the_places_of_short_ones(
    node: Node, rich: str, poor: str
) -> None:
    scope, *_ = node.hold(poor, rich, "y", "z")
    for name in (rich, poor, poor, poor):
        await node.call(name)
    await node.pass_on(scope, 4)
    assert node.admitted == [poor, poor, poor, rich]


async def test_a_full_project_does_not_hold_up_another(node: Node) -> None:
    scope, *_ = node.hold("x", "red/a", "red/a", "red/b")
    await node.call("red/c")
    await node.call("blue/d")
    await node.pass_on(scope, 1)
    assert node.admitted == ["blue/d"]


@pytest.mark.parametrize("timeout_s", [0.01, None])
async def test_a_call_behind_endless_streams_fails(
    node: Node, monkeypatch: pytest.MonkeyPatch, timeout_s: float | None
) -> None:
    monkeypatch.setattr(places, "_STALLED_S", 0.01 if timeout_s is None else 3600)
    node.hold("a", "a")
    with pytest.raises(QueueFullError, match=r"calls are open in this sandbox.*has not begun"):
        await (await node.call("a", timeout_s))


async def test_a_call_without_a_deadline_waits_while_its_queue_moves(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = asyncio.get_running_loop()
    clock = Mock(now_s=loop.time())
    monkeypatch.setattr(loop, "time", lambda: clock.now_s)
    scope, _ = node.hold("a", "a")
    for _ in range(4):
        await node.call("a")
    for _ in range(4):
        clock.now_s += 50
        scope = await node.pass_on(scope, 1)


async def test_the_queue_has_a_limit_of_memory(node: Node) -> None:
    node.hold("a", "a", "b", "b")
    first = await node.call("a", request_bytes=100 * MIB)
    with pytest.raises(TooManyCallsError, match="wait in this sandbox"):
        await (await node.call("a", request_bytes=100 * MIB))
    assert not (await node.call("b", request_bytes=100 * MIB)).done()
    first.cancel()
    await asyncio.wait([first])
    assert not (await node.call("a", request_bytes=100 * MIB)).done()


@pytest.mark.parametrize("limit", [FILE_CALLS, CONNECTIONS])
async def test_a_waiting_call_is_use_but_only_a_file_call_delays_a_move(
    node: Node, limit: OpenLimit
) -> None:
    node.kind = CallKind(limit, is_use=True)
    node.hold(*map(str, range(limit.node_max)))
    call = await node.call("a")
    assert node.handle("a").execs.activity.in_call
    assert _is_busy(node.handle("a")) == (limit is FILE_CALLS)
    await node.handle("a").connections.close("it was restored")
    with pytest.raises(SandboxGoneError, match="it was restored"):
        await call
    assert not node.handle("a").execs.activity.in_call
    assert not _is_busy(node.handle("a"))


@pytest.mark.parametrize("reason", ["WRONG_STATE", direct.USE_CONTROL_PLANE])
async def test_a_call_fails_if_its_sandbox_was_paused_during_the_wait(
    node: Node, monkeypatch: pytest.MonkeyPatch, reason: str
) -> None:
    monkeypatch.setattr(caller, "is_direct", lambda: reason == direct.USE_CONTROL_PLANE)
    scope, *_ = node.hold("w", "x", "y", "z")
    call = await node.call("a")
    other = await node.call("b")
    node.handle("a").error = WrongStateError("it is paused")
    end(scope)
    with pytest.raises(PrismError) as raised:
        await call
    assert raised.value.reason == reason
    await other


async def test_a_file_call_keeps_its_place_until_it_ends(node: Node) -> None:
    members = set[Any]()
    opened = Mock(at_end=contextlib.ExitStack())
    with node.hold("a")[0] as scope:
        scope.hand_over(opened, members)
    assert node.kind.places.used.total == len(members) == 1
    opened.at_end.close()
    assert node.kind.places.used.total == len(members) == 0


async def test_the_end_of_a_sandbox_frees_the_place_of_a_client_that_does_not_read(
    node: Node,
) -> None:
    connections = node.handle("a").connections
    forward = Mock(at_end=contextlib.ExitStack())
    node.hold("a")[0].hand_over(forward, connections.forwards)
    await connections.close()
    assert node.kind.places.used.total == 0
    forward.at_end.close()
    assert node.kind.places.used.total == 0


async def test_the_removal_of_a_sandbox_frees_the_place_of_its_listener(node: Node) -> None:
    access = SandboxAccess(MagicMock(fence=AsyncMock()), Mock(), AsyncMock(), Mock(), Mock())
    vars(access).update(_find=lambda *_: node.handle("a"), _listeners=node.kind)
    async with access.listen("a", 80) as listener:
        assert node.kind.places.used.total == 1
        listener.close()
        assert node.kind.places.used.total == 0
    assert node.kind.places.used.total == 0


@pytest.mark.parametrize("seed", range(20))
async def test_no_order_of_events_loses_a_place(node: Node, seed: int) -> None:
    draw = random.Random(seed)
    names = ["a", "b", "red/c", "red/d", "blue/e"]

    def end_some(count: int) -> None:
        for call in [it for it in node.calls if it.done()][:count]:
            node.calls.remove(call)
            if not call.cancelled() and call.exception() is None:
                end(call.result())

    for _ in range(300):
        event = draw.choice(["call", "call", "call", "end", "end", "cancel", "close"])
        if event == "call":
            await node.call(draw.choice(names))
        elif event == "end":
            end_some(draw.randint(1, 2))
        elif event == "close":
            await node.handle(draw.choice(names)).connections.close()
        elif node.calls:
            draw.choice(node.calls).cancel()
        assert node.kind.places.used.total <= 4
    while node.calls:
        await asyncio.wait(node.calls, return_when=asyncio.FIRST_COMPLETED)
        end_some(1)
    assert not node.kind.places.used.sandboxes
    assert not any(it.execs.activity.in_call for it in node.handles.values())
