"""The threads of a project compute one at a time, and end with their callers."""

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from prism_agent import limits, turns
from prism_agent.linux.node_size import pool_size
from prism_agent.turns import ProjectWork, run_for
from prism_formats.checkpoints import StoppedError, checkpoint
from tests.rigs.waiting import WAIT_S, until


def compute() -> None:
    """Use more CPU time than a small call, and reach a checkpoint."""
    end_s = time.thread_time() + 0.003
    while time.thread_time() < end_s:
        pass
    checkpoint()


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a blocked thread keep its turn, so that it can stand for a busy thread."""
    monkeypatch.setattr(turns, "_BLOCKED_CPU_S", 0)


@pytest.fixture
def is_held() -> Iterator[Callable[[], bool]]:
    """Block a thread that has the turn of the project `a`."""
    has_turn = threading.Event()
    may_end = threading.Event()

    def hold() -> None:
        compute()
        has_turn.set()
        may_end.wait(WAIT_S)

    with ThreadPoolExecutor(1) as thread:
        holding = thread.submit(ProjectWork("a").run, hold)
        assert has_turn.wait(WAIT_S)
        yield holding.running
        may_end.set()


@pytest.mark.usefixtures("patient")
def test_one_thread_of_a_project_computes_at_a_time() -> None:
    alone = threading.Lock()

    def step() -> None:
        compute()
        for _ in range(3):
            assert alone.acquire(blocking=False)
            time.sleep(0.006)  # input: a piece of work that is longer than a turn
            alone.release()
            checkpoint()

    with ThreadPoolExecutor(6) as threads:
        list(threads.map(lambda _: ProjectWork("a").run(step), range(6)))


@pytest.mark.usefixtures("patient")
def test_small_calls_and_other_projects_do_not_wait(
    is_held: Callable[[], bool], monkeypatch: pytest.MonkeyPatch
) -> None:
    ProjectWork("b").run(compute)
    monkeypatch.setattr(turns, "_FREE_CPU_S", 10)  # a garbage collection can take a second
    ProjectWork("a").run(compute)
    assert is_held()


def test_a_thread_that_wakes_up_late_still_gets_its_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("_FREE_CPU_S", "_TURN_S", "_WATCH_S"):
        monkeypatch.setattr(turns, name, 1e-5)

    def step() -> None:
        for _ in range(10):
            checkpoint()
            time.sleep(0)

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(lambda _: ProjectWork("a").run(step), range(4)))


def test_a_blocked_thread_loses_its_turn(is_held: Callable[[], bool]) -> None:
    ProjectWork("a").run(compute)
    assert is_held()


@pytest.mark.usefixtures("patient")
def test_work_that_waits_for_a_turn_can_be_stopped(is_held: Callable[[], bool]) -> None:
    work = ProjectWork("a")
    threading.Timer(0.03, work.stop).start()
    with pytest.raises(StoppedError):
        work.run(compute)
    assert is_held()


async def test_a_project_leaves_threads_of_the_pool_to_others() -> None:
    size = pool_size(limits.THREADS_MAX)
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(size))
    running = set[int]()

    def endless(number: int) -> None:
        running.add(number)
        try:
            while True:
                time.sleep(0.001)
                checkpoint()
        finally:
            running.remove(number)

    async with asyncio.TaskGroup() as group, asyncio.timeout(WAIT_S):
        calls = [group.create_task(run_for("a", partial(endless, it))) for it in range(size)]
        await until(lambda: len(running) >= size // 4)
        assert await run_for("b", lambda: len(running)) == size // 4
        for call in calls:
            call.cancel()
    assert not running
