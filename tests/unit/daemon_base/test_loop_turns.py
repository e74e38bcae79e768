"""Tenants take turns on an event loop. The tests advance the clock that measures their steps."""

import asyncio
import contextlib
import itertools
from collections.abc import Coroutine
from typing import Any
from unittest.mock import patch

import pytest

from prism_daemon_base import loop_turns
from prism_daemon_base.grpc_server.large_messages import LargeMessages


class Work(list[int]):
    """The steps that have run. Each takes 4 ms."""

    def now_s(self) -> float:
        return 0.004 * len(self)

    async def step(self, number: int) -> None:
        await loop_turns.checkpoint()
        self.append(number)

    async def most_in_an_iteration(self, until: asyncio.Future[Any]) -> int:
        counts = [0]
        while not until.done():
            await asyncio.sleep(0)
            counts.append(len(self))
        return max(after - before for before, after in itertools.pairwise(counts))


@pytest.fixture
def work(monkeypatch: pytest.MonkeyPatch) -> Work:
    work = Work()
    monkeypatch.setattr(loop_turns, "perf_counter", work.now_s)
    monkeypatch.setattr(f"{loop_turns.__name__}._step.last_payer", None)
    monkeypatch.setattr(f"{loop_turns.__name__}._step.competition_end_s", 0.0)
    return work


def start(payer: str, call: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
    async def charged() -> Any:
        loop_turns.charge_to(payer)
        return await call

    async def serve() -> Any:
        return await loop_turns.metered(charged())

    return asyncio.get_running_loop().create_task(serve())


async def test_many_calls_of_a_tenant_delay_neither_the_loop_nor_a_neighbour(work: Work) -> None:
    calls = [start("a", work.step(number)) for number in range(300)]
    ended = asyncio.gather(*calls, start("b", work.step(-1)))
    assert await work.most_in_an_iteration(ended) <= 6
    assert work.index(-1) <= 6
    work.remove(-1)
    assert work == list(range(300))


async def test_a_long_list_is_computed_in_turns(work: Work) -> None:
    call = start("a", loop_turns.collect(map(work.append, range(100))))
    assert await work.most_in_an_iteration(call) <= 6
    assert len(call.result()) == 100


async def test_work_that_waits_for_its_turn_ends_with_its_call(work: Work) -> None:
    calls = [start("a", work.step(number)) for number in range(300)]
    for _ in range(3):
        await asyncio.sleep(0)
    for call in calls[:-1]:
        call.cancel()
    await asyncio.wait(calls)
    assert len(work) < 20
    assert work[-1] == 299


async def test_a_metered_call_can_handle_errors_and_timeouts() -> None:
    async def call() -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0):
                await asyncio.Event().wait()
        await asyncio.to_thread(int, "x")

    with pytest.raises(ValueError, match="invalid literal"):
        await start("a", call())


async def test_the_large_message_of_an_agent_does_not_wait_for_those_of_tenants() -> None:
    messages = LargeMessages()
    calls = [start("a", messages.decode(lambda: sum(range(2_000_000)))) for _ in range(20)]
    await asyncio.sleep(0)
    assert await messages.decode(lambda: sum(it.done() for it in calls)) < 20
    for call in calls:
        call.cancel()
    await asyncio.wait(calls)


async def test_a_long_call_does_not_starve_the_other_calls_of_its_tenant(work: Work) -> None:
    long_call = start("a", loop_turns.collect(map(work.append, range(100))))
    await asyncio.gather(long_call, start("a", work.step(-1)))
    assert work.index(-1) <= 12


async def test_calls_whose_futures_fail_take_turns_too(work: Work) -> None:
    answer: asyncio.Future[None] = asyncio.Future()

    async def call(number: int) -> None:
        with pytest.raises(ConnectionError):
            await answer
        work.append(number)

    ended = asyncio.gather(*(start("a", call(number)) for number in range(100)))
    await asyncio.sleep(0)
    answer.set_exception(ConnectionError())
    assert await work.most_in_an_iteration(ended) <= 6


async def test_few_calls_are_woken_in_vain(work: Work) -> None:
    loop = asyncio.get_running_loop()
    with patch.object(loop, "create_future", wraps=loop.create_future) as waits:
        await asyncio.gather(*(start("a", work.step(number)) for number in range(300)))
    assert 200 < waits.call_count < 1200


@pytest.mark.parametrize("other", ["a", "b"])
async def test_a_pause_follows_a_long_turn_only_if_tenants_compete(work: Work, other: str) -> None:
    async def call() -> None:
        work.extend(range(10))
        await work.step(0)

    loop = asyncio.get_running_loop()
    await start(other, work.step(0))
    with patch.object(loop, "call_later", wraps=loop.call_later) as pauses:
        await start("a", call())
    assert pauses.called == (other != "a")
