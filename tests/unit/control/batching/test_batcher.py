"""Batcher: when requests share a log entry, in which order they leave, and which are refused."""

import asyncio
import random
import statistics
from itertools import pairwise

import pytest
from msgspec.structs import replace

from prism_contract.errors import (
    DiskFullError,
    InvalidArgumentError,
    QueueFullError,
)
from prism_control.batching.request_queue import BatchingSettings
from prism_control.state import commands
from prism_control.state.commands import (
    DeleteSandbox,
)
from prism_control.state.model import ObservedState
from prism_control.state.projects import NO_QUOTA, CreateProject
from prism_control.state.regions import PutRegions
from prism_control.state.results import NodeOk, Ok
from tests.rigs.state_builders import register, report
from tests.unit.control.batching.harness import Bench, Clock, as_client, create, names, settle

OTHER_PROJECT = CreateProject("r1", "other", NO_QUOTA, 1)


async def test_batching_starts_under_load_and_ends_after_it(clock: Clock) -> None:
    bench = Bench(BatchingSettings(threshold=50, interval_ms=250))
    assert bench.batcher.queues()["create"] == (0, 12_000, False)
    tasks = [bench.submit(create(f"s{n}")) for n in range(100)]
    await settle()
    assert bench.batcher.queues()["create"] == (100, 12_000, True)
    clock.now += 0.02
    batches = bench.batcher.take()
    assert [len(batch) for batch in names(batches)] == [100]
    bench.commit(batches)
    await asyncio.gather(*tasks)
    assert bench.batcher.queues()["create"][2] is True
    clock.now += 0.3
    assert bench.batcher.queues()["create"][2] is False
    bench.submit(create("later"))
    await settle()
    assert names(bench.batcher.take()) == [["later"]]
    bench.batcher.close()


async def test_batch_is_limited_in_items_and_bytes(clock: Clock) -> None:
    bench = Bench(BatchingSettings())
    for number in range(2500):
        bench.submit(create(f"s{number}"))
    await settle()
    first = bench.batcher.take()
    assert [len(batch) for batch in names(first)] == [1000, 1000]
    assert bench.batcher.take() == []  # until some of them have a result
    wakes = bench.wakes
    clock.now += 0.05
    bench.commit(first)
    assert bench.wakes > wakes
    last = bench.batcher.take()
    assert [len(batch) for batch in names(last)] == [500]
    bench.commit(last)
    for number in range(30):
        bench.submit(create(f"t{number}"), 100_000)
    await settle()
    clock.now += 0.04
    sizes = [len(batch) for batch in names(bench.batcher.take())]
    assert sum(sizes) == 30
    assert max(sizes) <= 11
    bench.batcher.close()


async def test_full_disk_refuses_users_but_not_nodes(clock: Clock) -> None:
    bench = Bench(BatchingSettings())
    bench.room = False
    recorded = commands.Once("/ key", b"", PutRegions(()))
    for command in (register(), commands.ReportSandboxes("n1", "i1", ()), recorded):
        task = bench.submit(command)
        await settle()
        bench.commit(bench.batcher.take())
        await task
    with pytest.raises(DiskFullError) as caught:
        await bench.batcher.submit_all([(register(), 1), (create("a"), 1)])
    assert caught.value.retry_after_s


async def test_a_recorded_request_waits_in_the_queue_of_its_project(clock: Clock) -> None:
    bench = Bench(BatchingSettings(threshold=0))
    for number, project in enumerate(["busy"] * 500 + ["quiet"]):
        command = commands.RemoveRegistryLogin("example.com", project)
        bench.submit(commands.Once(f"/{project} {number}", b"", command))
    await settle()
    taken = [item for batch in bench.batcher.take() for item in batch.proposal.items]
    assert taken.index(commands.Once("/quiet 500", b"", command)) < 250
    bench.batcher.close()


async def test_command_that_cannot_be_encoded_fails_alone(clock: Clock) -> None:
    bench = Bench(BatchingSettings(threshold=0))
    wrong = commands.ReportSandboxes("n1", "i1", (report(ObservedState.READY, epoch=2**64),))
    tasks = [bench.submit(each) for each in (register(), wrong, register("n2"))]
    await settle()
    bench.commit(bench.batcher.take())
    first, refused, last = await asyncio.gather(*tasks, return_exceptions=True)
    assert isinstance(refused, InvalidArgumentError)
    assert isinstance(first, NodeOk)
    assert isinstance(last, NodeOk)


async def test_registration_of_a_node_does_not_overtake_its_earlier_loss(
    clock: Clock,
) -> None:
    bench = Bench(BatchingSettings(threshold=0))
    bench.commit(bench.batcher.take())
    lost = [bench.submit(commands.LoseNode(f"n{number}", "i1", 0)) for number in range(3)]
    with as_client("half open"):
        late = bench.submit(commands.ReportSandboxes("n2", "i1", ()))
    await settle()
    with as_client("agent"):
        back = bench.submit(register("n2"))
    await settle()
    batches = bench.batcher.take()
    items = [item for batch in batches for item in commands.decode(batch.data).items]
    of_n2 = [type(item) for item in items if getattr(item, "node_id", "") == "n2"]
    assert of_n2 == [commands.LoseNode, commands.ReportSandboxes, commands.RegisterNode]
    bench.commit(batches)
    await asyncio.gather(back, late, *lost)


async def test_time_of_entries_never_goes_back(clock: Clock) -> None:
    bench = Bench(BatchingSettings(enabled=False))
    times = []
    for step in (1.0, -5.0, 0.5, 10.0):
        clock.now += step
        task = bench.submit(create(f"s{clock.now}"))
        await settle()
        batches = bench.batcher.take()
        times += [commands.decode(batch.data).at_ms for batch in batches]
        bench.commit(batches)
        await task
    assert all(earlier <= later for earlier, later in pairwise(times))


async def test_batch_leaves_at_once_when_a_third_of_the_requests_wait(clock: Clock) -> None:
    """Clients that wait for their results send nothing, so there is no use in waiting for them."""
    bench = Bench(BatchingSettings(threshold=0))
    first = [bench.submit(create(f"s{n}")) for n in range(100)]
    await settle()
    bench.commit(bench.batcher.take())
    await asyncio.gather(*first)
    few = [bench.submit(create(f"t{n}")) for n in range(25)]
    await settle()
    assert bench.batcher.take() == []
    most = [bench.submit(create(f"u{n}")) for n in range(20)]
    await settle()
    batches = bench.batcher.take()
    assert [len(batch) for batch in names(batches)] == [45]
    bench.commit(batches)
    await asyncio.gather(*few, *most)


@pytest.mark.parametrize(("iteration_s", "least", "most"), [(0.002, 100, 150), (0.015, 50, 90)])
async def test_burst_that_is_admitted_a_few_at_a_time_shares_entries_but_does_not_wait_for_long(
    clock: Clock, iteration_s: float, least: int, most: int
) -> None:
    bench = Bench(BatchingSettings())
    sizes = list[int]()

    async def call(number: int) -> None:
        await bench.admission.admit_creates(1, "", "")
        await bench.batcher.submit(create(f"s{number}"))

    calls = asyncio.gather(*map(call, range(2000)))
    while not calls.done():
        await asyncio.sleep(0)
        clock.now += iteration_s
        batches = bench.batcher.take()
        sizes += map(len, names(batches))
        bench.commit(batches)
    assert least <= statistics.median(sizes) <= max(sizes) <= most


@pytest.mark.parametrize(
    "request_",
    [replace(create("other"), project=OTHER_PROJECT.name), commands.PauseSandbox("", b"", "old")],
    ids=["create", "pause"],
)
async def test_report_for_another_user_does_not_wait_for_a_burst(
    clock: Clock, request_: commands.Command
) -> None:
    bench = Bench(BatchingSettings(threshold=0))
    waiting = asyncio.gather(*(bench.admission.admit_creates(1, "", "") for _ in range(2000)))
    report = commands.ReportSandboxes("nd-1", "1", ())
    for group in ([create(f"s{n}") for n in range(200)], [request_], [report]):
        call = bench.submit_all(*group)
        await settle()
        clock.now += 0.011
        assert bench.admission.has_waiting_creates()
        bench.commit(batches := bench.batcher.take())
        assert batches, group[0]
        await call
    await waiting


async def test_create_of_a_quiet_project_does_not_wait_for_a_full_batch(clock: Clock) -> None:
    bench = Bench(BatchingSettings(threshold=0))
    bench.machine.apply(1, commands.encode(commands.Proposal(0, (OTHER_PROJECT,))))
    first = [bench.submit(create(f"s{n}")) for n in range(200)]
    await settle()
    bench.commit(bench.batcher.take())
    await asyncio.gather(*first)
    few = [bench.submit(create(f"t{n}")) for n in range(20)]
    await settle()
    clock.now += 0.006
    assert bench.batcher.take() == []
    few.append(bench.submit(replace(create("other"), project=OTHER_PROJECT.name)))
    await settle()
    batches = bench.batcher.take()
    assert [len(batch) for batch in names(batches)] == [21]
    bench.commit(batches)
    await asyncio.gather(*few)


async def test_reports_and_deletes_of_50_episodes_a_second_share_commits(clock: Clock) -> None:
    bench = Bench(BatchingSettings())
    source = random.Random(0)
    delete = DeleteSandbox("", b"", "s")
    reports = commands.ReportSandboxes("n1", "i1", ())
    #: The requests, and how many of each arrive in a second.
    load = [([create("s")] * 8, 50 / 8), ([create("s")], 50), ([delete], 100), ([reports], 200)]
    waiting = dict[asyncio.Task[object], int]()
    commits = 0
    in_flight = [bench.batcher.take()] * 3  # a commit takes 3 ms
    for now_ms in range(4000):
        clock.now += 0.001
        waiting |= {bench.submit_all(*it): now_ms for it, n in load if source.random() < n / 1000}
        await settle()
        in_flight.append(bench.batcher.take())
        if in_flight[-1]:
            commits += 1
        bench.commit(in_flight.pop(0))
        waiting = {task: since_ms for task, since_ms in waiting.items() if not task.done()}
        assert now_ms - min(waiting.values(), default=now_ms) < 28
    clock.now += 1
    for batches in (*in_flight, bench.batcher.take()):
        bench.commit(batches)
    await asyncio.gather(*waiting)
    assert commits / 200 < 2.2


async def test_a_client_that_deletes_one_sandbox_after_another_never_waits(clock: Clock) -> None:
    bench = Bench(BatchingSettings())
    for _ in range(100):
        clock.now += 0.004
        deleted = bench.submit(DeleteSandbox("", b"", "s"))
        await settle()
        bench.commit(bench.batcher.take())
        await settle()
        assert deleted.done()


async def test_full_queue_refuses_the_client_with_the_most_waiting_requests(clock: Clock) -> None:
    bench = Bench(BatchingSettings(create_queue_size=4))
    with as_client("many"):
        many = [bench.submit(create(f"m{number}", f"r{number}")) for number in range(5)]
    await settle()
    refused = many[4].exception()  # no other client has requests
    assert isinstance(refused, QueueFullError)
    assert 0.05 <= (refused.retry_after_s or 0) <= 15
    with as_client("one"):
        one = bench.submit(create("single"))
    await settle()
    assert isinstance(many[3].exception(), QueueFullError)
    assert not one.done()
    with as_client("many"):
        again = bench.submit(create("m3", "r3"))  # a refused request id can be used again
    await settle()
    assert isinstance(again.exception(), QueueFullError)
    assert bench.registry.get_sample_value("prism_batcher_rejected_total", {"op": "create"}) == 3
    while batches := bench.batcher.take():
        bench.commit(batches)
        clock.now += 0.05
    assert isinstance(await one, Ok)
    assert all(isinstance(result, Ok) for result in await asyncio.gather(*many[:3]))


async def test_delete_waits_for_creates_of_the_same_client_only(
    clock: Clock,
) -> None:
    bench = Bench(BatchingSettings())
    with as_client("many"):
        tasks = [bench.submit(create(f"m{number}")) for number in range(2500)]
        tasks.append(bench.submit(DeleteSandbox("", b"", "m2499")))
    with as_client("one"):
        tasks.append(bench.submit(DeleteSandbox("", b"", "gone")))
    with as_client("another"):
        tasks.insert(0, bench.submit(create("single")))
    await settle()
    first = bench.batcher.take()
    assert names(first)[-1] == ["gone"]
    assert "single" in names(first)[0], "a client with many requests does not delay another"
    assert bench.batcher.take() == []
    clock.now += 0.05
    bench.commit(first)
    second = bench.batcher.take()
    assert names(second)[-1] == ["m2499"]
    bench.commit(second)
    results = await asyncio.gather(*tasks)
    assert [isinstance(result, Ok) for result in results[-2:]] == [True, False]
