"""Callers of the batcher that are cancelled, send a request again, or submit a group."""

import asyncio

import pytest

from prism_contract.errors import (
    OutcomeUnknownError,
    QueueFullError,
    StoppingError,
)
from prism_control.batching.request_queue import BatchingSettings
from prism_control.state.commands import CreateSandbox, DeleteSandbox
from prism_control.state.results import Ok, Refused
from tests.unit.control.batching.harness import Bench, Clock, create, names, settle, spec


async def test_create_of_a_cancelled_caller_is_not_proposed(clock: Clock) -> None:
    bench = Bench(BatchingSettings())
    tasks = [bench.submit(create(f"s{n}")) for n in range(3)]
    group = bench.submit_all(create("a"), create("b"))
    await settle()
    tasks[1].cancel()
    group.cancel()
    await settle()
    clock.now += 0.02
    batches = bench.batcher.take()
    assert names(batches) == [["s0", "s2"]]
    tasks[0].cancel()  # too late, but it does not affect the others
    await settle()
    bench.commit(batches)
    assert isinstance(await tasks[2], Ok)


async def test_every_waiting_caller_gets_an_error_when_the_member_stops(clock: Clock) -> None:
    bench = Bench(BatchingSettings())
    single = bench.submit(create("a"))
    group = bench.submit_all(DeleteSandbox("", b"", "x"))
    await settle()
    bench.batcher.close()
    assert [type(result) for result in await group] == [StoppingError]
    for refused in (single, bench.submit(create("late"))):
        with pytest.raises(StoppingError):
            await refused


async def test_repeated_group_is_proposed_once(clock: Clock) -> None:
    bench = Bench(BatchingSettings(threshold=0, create_queue_size=2))
    group = [create("a", "r1"), create("b", "r2")]
    first, again = (bench.submit_all(*group, *group[:extra]) for extra in (0, 1))
    await settle()
    assert bench.batcher.queues()["create"][0] == 2
    first.cancel()
    await settle()
    clock.now += 0.02
    batches = bench.batcher.take()
    assert names(batches) == [["a", "b"]]
    bench.commit(batches)
    answers = await again
    assert [answer.sandbox.name for answer in answers if isinstance(answer, Ok)] == ["a", "b", "a"]


async def test_used_request_id_with_other_contents_is_refused_by_the_state_machine(
    clock: Clock,
) -> None:
    bench = Bench(BatchingSettings(threshold=0))
    tasks = [
        bench.submit(CreateSandbox("r1", digest, f"sb-{name}", name, spec()))
        for digest, name in ((b"f", "a"), (b"g", "b"))
    ]
    await settle()
    clock.now += 0.02
    bench.commit(bench.batcher.take())
    first, second = await asyncio.gather(*tasks)
    assert isinstance(first, Ok)
    assert isinstance(second, Refused)


async def test_group_gets_one_result_per_request(clock: Clock) -> None:
    bench = Bench(BatchingSettings(threshold=0, create_queue_size=2))
    group = bench.submit_all(create("a"), create("a"), create("b"))
    await settle()
    clock.now += 0.02
    bench.commit(bench.batcher.take())
    first, second, third = await group
    assert isinstance(first, Ok)
    assert isinstance(second, Refused)
    assert isinstance(third, QueueFullError)
    lost = bench.submit_all(create("c"), create("d"))
    await settle()
    clock.now += 0.02
    for batch in bench.batcher.take():
        batch.fail(OutcomeUnknownError("leadership was lost"))
    assert [type(answer) for answer in await lost] == [OutcomeUnknownError] * 2
    assert await bench.batcher.submit_all([]) == []
