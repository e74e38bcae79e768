"""QuotaQueue: creates wait for room in their project, in order, and without log entries."""

import asyncio

import pytest
from msgspec.structs import replace

from prism_contract.errors import NotLeaderError, QueueFullError, QuotaExceededError
from prism_control.batching.quota_queue import QuotaQueue
from prism_control.state import commands as c
from prism_control.state.catalogue import Catalogue
from prism_control.state.projects import CreateProject, Quota
from prism_control.state.results import Ok, Refused
from prism_control.state.specs import VolumeMount
from prism_daemon_base.notifier import Notifier
from tests.rigs.state_builders import MIB, Driver, create, spec
from tests.unit.control.batching.harness import settle


class Bench:
    """A queue on a state machine with a project `p`; records what it creates, in order."""

    def __init__(self, quota: Quota) -> None:
        self.driver = Driver()
        self.driver.run(CreateProject("r", "p", quota, 1), CreateProject("o", "other", quota, 1))
        self.changed = Notifier()
        self.leads = True
        self.queue = QuotaQueue(lambda: self.driver.machine, self.changed, lambda: self.leads)
        self.created: list[str] = []

    async def create(self, key: str, timeout_s: float = 60.0, project: str = "p", **limits) -> None:
        async def submit() -> None:
            result = self.driver.run_one(create(key, project=project, **limits))
            if isinstance(result, Refused):
                raise result.error()
            assert isinstance(result, Ok)
            self.created.append(key)

        deadline_s = asyncio.get_running_loop().time() + timeout_s
        await self.queue.run(project, spec(**limits), deadline_s, submit)

    async def delete(self, key: str, project: str = "p") -> None:
        self.driver.run(replace(c.DeleteSandbox("", b"", key), project=project))
        self.changed.notify()
        await settle()


async def test_creates_wait_in_order_and_other_projects_do_not() -> None:
    bench = Bench(Quota(sandboxes=2))
    async with asyncio.TaskGroup() as group:
        for number in range(5):
            group.create_task(bench.create(f"s{number}"))
        await settle()
        assert bench.created == ["s0", "s1"]
        await bench.create("o1", project="other")
        entries = len(bench.driver.log)
        for _ in range(10):
            bench.changed.notify()
            await settle()
        assert len(bench.driver.log) == entries
        await bench.delete("s1")
        await bench.delete("s0")
        assert bench.created == ["s0", "s1", "o1", "s2", "s3"]
        await bench.delete("s2")
    assert bench.created[-1] == "s4"
    assert len(bench.queue) == 0


async def test_small_sandboxes_do_not_overtake_a_large_one_that_waits() -> None:
    bench = Bench(Quota(memory_bytes=1024 * MIB))
    await bench.create("a", memory_bytes=512 * MIB)
    async with asyncio.TaskGroup() as group:
        group.create_task(bench.create("large", memory_bytes=1024 * MIB))
        await settle()
        group.create_task(bench.create("small", memory_bytes=256 * MIB))
        await settle()
        assert bench.created == ["a"]
        await bench.delete("a")
        assert bench.created == ["a", "large"]
        await bench.delete("large")
    assert bench.created == ["a", "large", "small"]


async def test_errors_have_the_numbers_of_the_quota() -> None:
    bench = Bench(Quota(sandboxes=1, memory_bytes=512 * MIB))
    with pytest.raises(QuotaExceededError, match=r"0 MiB of 512 MiB of memory in use"):
        await bench.create("a", memory_bytes=1024 * MIB)  # never fits, so it does not wait
    await bench.create("a")
    with pytest.raises(QuotaExceededError, match="1 of 1 sandboxes in use"):
        await bench.create("b", timeout_s=0.01)
    assert len(bench.queue) == 0


async def test_a_repeated_request_gets_its_sandbox_although_the_quota_is_full() -> None:
    bench = Bench(Quota(sandboxes=1))
    machine = bench.driver.machine
    command = create("a", "r1", project="p")

    async def submit() -> str:
        result = bench.driver.run_one(command)
        assert isinstance(result, Ok)
        return result.sandbox.id

    async def attempt() -> str:
        deadline_s = asyncio.get_running_loop().time() + 60
        return await bench.queue.run(
            "p", command.spec, deadline_s, submit, lambda: machine.is_answered("r1", "p")
        )

    await bench.create("other")
    async with asyncio.TaskGroup() as group:
        attempts = [group.create_task(attempt()) for _ in range(2)]
        await settle()
        await bench.delete("other")  # the first attempt takes the room, and the second its answer
        bench.changed.notify()
    assert [each.result() for each in attempts] == ["a", "a"]
    assert await attempt() == "a"


async def test_a_failed_create_gives_its_room_to_the_next_one_at_once() -> None:
    bench = Bench(Quota(sandboxes=1))
    fails = asyncio.Event()

    async def fail() -> None:
        await fails.wait()
        raise QueueFullError("full")

    async def create_first() -> None:
        deadline_s = asyncio.get_running_loop().time() + 60
        with pytest.raises(QueueFullError):
            await bench.queue.run("p", spec(), deadline_s, fail)

    async with asyncio.TaskGroup() as group:
        group.create_task(create_first())
        await settle()
        group.create_task(bench.create("next"))
        await settle()
        assert bench.created == []
        fails.set()
        await settle()
        assert bench.created == ["next"]


async def test_waiting_creates_are_limited_and_leave_a_member_that_leads_no_more() -> None:
    bench = Bench(Quota(sandboxes=1))
    await bench.create("a")
    waiting = asyncio.gather(*(bench.create(f"s{k}") for k in range(5001)), return_exceptions=True)
    await settle()
    bench.leads = False
    bench.changed.notify()
    assert [type(error) for error in await waiting] == [NotLeaderError] * 5000 + [QueueFullError]
    assert len(bench.queue) == 0


async def test_a_create_is_not_repeated_if_the_cluster_has_no_room_for_its_history(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Catalogue, "has_room", lambda *_: False)
    bench = Bench(Quota(sandboxes=1))
    command = create("a", project="p", history_ms=60_000)
    entries = len(bench.driver.log)

    async def submit() -> None:
        assert len(bench.driver.log) == entries, "it was proposed again"
        raise bench.driver.run_one(command).error()

    deadline_s = asyncio.get_running_loop().time() + 60
    with pytest.raises(QuotaExceededError, match="which a history needs"):
        await bench.queue.run("p", command.spec, deadline_s, submit)
    assert len(bench.queue) == 0


@pytest.mark.parametrize("quota", [Quota(volumes=1), Quota(disk_bytes=150 * MIB)])
async def test_volumes_that_exceed_the_whole_quota_do_not_block_later_creates(quota: Quota) -> None:
    bench = Bench(quota)
    volumes = tuple(VolumeMount(name, f"/{name}", size_bytes=100 * MIB) for name in ("a", "b"))
    creates = asyncio.gather(
        bench.create("large", disk_bytes=MIB, volumes=volumes),
        bench.create("small", disk_bytes=MIB),
    )
    await settle()
    assert bench.created == ["small"]
    with pytest.raises(QuotaExceededError, match="volumes"):
        await creates
