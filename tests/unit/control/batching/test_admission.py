"""Too many creates or agents at once: who begins when, and who is refused."""

import asyncio
import itertools
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable
from typing import Any

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract.errors import OverloadedError
from prism_control.batching.admission import AdmissionControl
from prism_daemon_base.grpc_server.call_starter import STARTS_PER_TURN
from tests.rigs.leader import CALL, Leader
from tests.unit.control.sessions import Agent, Control, joined, register


async def most_in_an_iteration(progress: Callable[[], int], total: int) -> int:
    """Wait until a number has reached a total; return its largest step in one loop iteration."""
    seen = [progress()]
    while seen[-1] < total:
        await asyncio.sleep(0)
        seen.append(progress())
    return max(later - earlier for earlier, later in itertools.pairwise(seen))


def start(calls: Iterable[Coroutine[Any, Any, object]]) -> list[asyncio.Task[object]]:
    return [asyncio.get_running_loop().create_task(each) for each in calls]


class Clock:
    """Lets time pass for the event loop at once."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        loop = asyncio.get_running_loop()
        self.now_s = 1000.0  # with the real time, sums would be rounded differently in each run
        monkeypatch.setattr(loop, "time", lambda: self.now_s)


@pytest.mark.parametrize("items", [0, 10], ids=["single", "batches"])
async def test_few_creates_begin_at_a_time_and_deletes_pass_them(items: int) -> None:
    leader = Leader()
    proposed: list[str] = []

    async def hang(first: Any, *_: object) -> None:
        proposed.append(type(first[0][0] if items else first).__name__)
        await asyncio.Event().wait()

    leader.submit_all.side_effect = leader.api.submit.side_effect = hang  # type: ignore[attr-defined]
    service = leader.sandboxes
    one = pb.CreateSandboxRequest
    calls = start(
        service.BatchCreateSandboxes(pb.BatchCreateSandboxesRequest(requests=[one()] * items), CALL)
        if items
        else service.CreateSandbox(one(), CALL)
        for _ in range(200)
    )
    for _ in range(10):
        await asyncio.sleep(0)
    ahead = len(proposed)
    assert 50 <= ahead <= 100
    delete = pb.DeleteSandboxRequest(sandbox="old")
    calls += start(
        [
            service.BatchDeleteSandboxes(pb.BatchDeleteSandboxesRequest(requests=[delete]), CALL)
            if items
            else service.DeleteSandbox(delete, CALL)
        ]
    )
    assert await most_in_an_iteration(proposed.__len__, len(calls)) <= 11
    assert proposed.index("DeleteSandbox") <= ahead + 30
    for call in calls:
        call.cancel()
    await asyncio.wait(calls)


async def test_many_small_batches_of_deletes_begin_together_but_few_large_ones() -> None:
    for items, most in ((10, 50), (1000, 2)):
        leader = Leader()
        delete = pb.DeleteSandboxRequest(sandbox="old")
        leader.submit_all.side_effect = lambda group: [OverloadedError("no")] * len(group)
        calls = start(
            leader.sandboxes.BatchDeleteSandboxes(
                pb.BatchDeleteSandboxesRequest(requests=[delete] * items), CALL
            )
            for _ in range(50 if items == 10 else 6)
        )
        submitted = leader.submit_all.call_args_list
        assert await most_in_an_iteration(submitted.__len__, len(calls)) == most
        await asyncio.gather(*calls)


async def test_agents_register_few_at_a_time_and_get_their_lists_last(control: Control) -> None:
    first = await joined(control)
    await first.get("assignments")
    agents = []
    for number in range(20):
        message = register(0, "i1", *(f"sb-{each}" for each in range(200)))
        message.node_id = f"nd-{number}"
        message.name = f"worker-{number}"
        agents.append(Agent(control, message))
    registered = most_in_an_iteration(lambda: len(control.machine.nodes()), 21)
    most, listed = start([registered, agents[0].get("welcome")])
    first.heartbeat(1)
    await first.get("heartbeat_ack")
    assert len(control.machine.nodes()) < 15, "a heartbeat does not wait for them"
    await listed
    await agents[0].get("assignments")
    assert len(control.machine.nodes()) == 21, "leases come before lists"
    assert await most == 1
    for agent in (first, *agents):
        agent.send(None)
        await agent.task


async def test_agents_come_before_creates_and_are_never_refused(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    admission = AdmissionControl()
    clock = Clock(monkeypatch)
    creates = start(admission.admit_creates(1, "", "a") for _ in range(100))
    agents = start([admission.admit_assignments(1000), admission.admit_registration(1000)])
    await asyncio.sleep(0)
    clock.now_s += 3600
    await asyncio.gather(*agents)
    assert sum(each.done() for each in creates) == 10
    await asyncio.gather(*creates, return_exceptions=True)


async def test_a_burst_waits_without_refusals(monkeypatch: pytest.MonkeyPatch) -> None:
    admission = AdmissionControl()
    clock = Clock(monkeypatch)
    for _ in range(2):
        creates = start(admission.admit_creates(1, "", "a") for _ in range(100))
        await asyncio.sleep(0)
        creates.pop().cancel()
        clock.now_s += 4
        await asyncio.gather(*creates)


async def test_an_overload_is_refused_and_the_rest_is_served(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """In each iteration of 0.1 s, one project floods the server, and another makes one create."""
    admission = AdmissionControl()
    clock = Clock(monkeypatch)
    outcomes = Counter[str]()
    waits_s = list[float]()
    retries_s = list[float]()

    start_s = clock.now_s

    async def create(project: str) -> None:
        began_s = clock.now_s
        try:
            await admission.admit_creates(1, project, "client")
            outcomes[project] += 1
        except OverloadedError as error:
            outcomes[f"{project} refused"] += 1
            retries_s.append(clock.now_s + (error.retry_after_s or 0))
        waits_s.append(clock.now_s - began_s)

    async with asyncio.TaskGroup() as tasks:
        for iteration in range(170):
            if iteration == 140:  # the burst is over
                outcomes.clear()
                waits_s.clear()
            for project in ("loud",) * STARTS_PER_TURN + ("quiet",):
                tasks.create_task(create(project))
            await asyncio.sleep(0)
            clock.now_s += 0.1
        assert outcomes["loud"] + outcomes["quiet"] > 30 * 9, "refusals take nobody's turn"
        assert outcomes["loud refused"] > 30 * (STARTS_PER_TURN - 15)
        assert not outcomes["quiet refused"]
        assert max(waits_s) < 1
    assert min(retries_s) > start_s + 5.4
    assert len(set(retries_s)) == len(retries_s), "they come back one after the other"


@pytest.mark.parametrize(("count", "served_min"), [(1, 80), (100, 15)])
async def test_creates_are_served_although_refusals_cannot_keep_up(
    monkeypatch: pytest.MonkeyPatch, count: int, served_min: int
) -> None:
    admission = AdmissionControl()
    clock = Clock(monkeypatch)
    is_refused = Counter[bool]()

    async def create() -> None:
        try:
            await admission.admit_creates(count, "", "client")
            is_refused[False] += 1
        except OverloadedError:
            is_refused[True] += 1

    creates = asyncio.gather(*(create() for _ in range(3000)))
    await asyncio.sleep(0)
    clock.now_s += 10
    for _ in range(10):
        await asyncio.sleep(0)
    in_ten_turns = is_refused.copy()
    await creates
    assert in_ten_turns[False] >= served_min
    assert 1000 <= in_ten_turns[True] <= 1500, "more refusals would make the iterations long"


async def test_a_burst_that_begins_with_deletes_waits_without_refusals(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    admission = AdmissionControl()
    clock = Clock(monkeypatch)
    calls = start(admission.admit_deletes(1000, "", "a") for _ in range(5))
    calls += start(admission.admit_creates(1, "", "a") for _ in range(100))
    await asyncio.sleep(0)
    clock.now_s += 1
    await asyncio.gather(*calls)
