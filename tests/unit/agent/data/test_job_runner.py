"""Where a call runs, who pays for it, and what happens when its worker fails."""

import asyncio
import contextlib
import os
import signal
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from unittest.mock import Mock, patch

import pytest

from prism_agent.data.images.worker.process import FairWorkerPool
from prism_agent.data.workers import allowance, jobs, monitor, shares
from prism_agent.data.workers.allowance import check_allowance, pin_to_process
from prism_agent.data.workers.grants import Progress
from prism_agent.data.workers.jobs import (
    Grant,
    block_request,
    job,
)
from prism_agent.data.workers.runner import JobRunner, WorkerLostError
from prism_agent.linux import project_processes
from prism_agent.linux.node_size import CORES
from prism_contract.limits import GIB, MIB
from tests import needs
from tests.rigs.waiting import wait_for

LARGE = 2 * MIB
pytestmark = pytest.mark.usefixtures("no_workers")


@job()
def process_for(size_bytes: int) -> int:
    check_allowance(size_bytes)
    return os.getpid()


@job()
def report_from_worker(progress: Progress) -> int:
    check_allowance(LARGE)
    progress.report(0)
    return os.getpid()


@job()
def spin() -> None:
    while True:
        check_allowance()


@job()
def allocate() -> None:
    check_allowance(LARGE)
    bytes(8 * GIB)


@job()
def stay_and_grow() -> int:
    pin_to_process(0)
    return process_for(LARGE)


class Lock(Grant):
    def __init__(self) -> None:
        self.lock = threading.Lock()

    @block_request
    @contextlib.contextmanager
    def held(self) -> Iterator[None]:
        with self.lock:
            yield


@job()
def die_in(lock: Lock) -> None:
    check_allowance(LARGE)
    with lock.held():
        os.kill(os.getpid(), signal.SIGKILL)


@job()
def count(runner: JobRunner) -> tuple[int, int]:
    check_allowance(LARGE)
    runner.state = (runner.state or 0) + 1
    return runner.state, len(jobs.kept_runners)


@job()
def parts() -> Iterator[bytes]:
    yield from (bytes([number]) * MIB for number in range(256))


def test_large_work_runs_in_a_worker_that_its_project_pays_for() -> None:
    assert (
        JobRunner("red").call(process_for, 1000)
        == JobRunner("red").call(stay_and_grow)
        == os.getpid()
    )
    red, again, blue = (JobRunner(it).call(process_for, LARGE) for it in ("red", "red.17", "blue"))
    assert os.getpid() != red == again != blue
    paying = sorted(it.project for it in project_processes.running() if it.memory_bytes())
    assert paying == ["blue", "red"]


@needs.Need("two cores", lambda: CORES >= 2, "use a larger machine", is_optional=True)
def test_calls_at_the_same_time_use_several_cores_and_do_not_wait_for_each_other() -> None:
    barrier = threading.Barrier(20, timeout=60)

    @Progress
    def meet(_: int) -> None:
        barrier.wait()

    with ThreadPoolExecutor(20) as threads:
        used = {*threads.map(lambda _: JobRunner("red").call(report_from_worker, meet), range(20))}
    assert 2 <= len(used) <= CORES


@pytest.mark.parametrize(("work", "text"), [(spin, "CPU time"), (allocate, "memory")])
def test_a_call_that_reaches_a_limit_says_so_and_the_next_one_works(
    work: Callable[[], None], text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(allowance, "WORKER_CPU_S", 0.1)
    with pytest.raises(OSError, match=f"too much {text}"):
        (runner := JobRunner("red")).call(work)
    assert runner.call(process_for, 0) != os.getpid()


def test_the_agent_releases_what_a_dead_worker_has_held() -> None:
    grant = Lock()
    with pytest.raises(WorkerLostError):
        JobRunner("red").call(die_in, grant)
    assert not grant.lock.locked()


def test_a_worker_keeps_the_state_of_a_runner_until_the_runner_is_dropped() -> None:
    first = JobRunner("red")
    second = JobRunner("red")
    assert [it.call(count, it) for it in (first, first, second)] == [(1, 1), (2, 1), (1, 2)]
    del first
    wait_for("it is forgotten", lambda: second.call(count, second)[1] == 1)


def test_a_stream_that_moves_to_a_worker_repeats_no_part_and_can_be_closed() -> None:
    with contextlib.closing((runner := JobRunner("red")).stream(parts)) as stream:
        assert [next(stream)[0] for _ in range(9)] == [*range(9)]
    worker = runner.worker
    assert runner.call(process_for, 0) != os.getpid()
    assert runner.worker is worker


async def test_a_project_with_many_long_calls_leaves_turns_to_others() -> None:
    pool = FairWorkerPool(8, 1)
    end = threading.Event()
    running = list[str]()
    async with asyncio.TaskGroup() as tasks:
        for project in sorted("abcde" * 9):
            tasks.create_task(pool.run(project, end.wait, 60))
        other = tasks.create_task(pool.run("other", running.append, "other"))
        await asyncio.wait({other}, timeout=30)
        has_run = bool(running)
        end.set()
    assert has_run


def test_many_runners_spread_over_the_cores_even_if_they_come_one_by_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("prism_agent.data.workers.runner.CORES", 3)
    runners = [JobRunner("red") for _ in range(120)]
    assert [*Counter(it.call(process_for, LARGE) for it in runners).values()] == [40, 40, 40]


@job()
def wait_beside_a_loop() -> float:
    """Return how much CPU time a loop typically uses until a thread goes on after a system call."""
    check_allowance(LARGE)
    waits_s = list[float]()
    rounds = 0

    def make_calls() -> None:
        while len(waits_s) < 100:
            began_s = time.process_time()
            rounds_before = rounds
            while rounds == rounds_before:
                time.sleep(0.0001)
            waits_s.append(time.process_time() - began_s)

    (thread := threading.Thread(target=make_calls)).start()
    while thread.is_alive():
        rounds += 1
    return sorted(waits_s)[25]


def test_a_small_job_gets_the_interpreter_of_a_busy_worker_quickly() -> None:
    assert JobRunner("red").call(wait_beside_a_loop) < 0.0015


@job()
def spin_in_worker(progress: Progress, checks: bool) -> None:
    check_allowance(LARGE)
    progress.report(0)
    end_s = time.monotonic() + 60
    while time.monotonic() < end_s:
        if checks:
            check_allowance()
    progress.report(1)


@pytest.mark.parametrize("checks", [True, False], ids=["asked", "killed"])
async def test_a_job_in_a_worker_ends_with_its_call(
    checks: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(monitor, "CANCEL_TIMEOUT_S", 600 if checks else 0)
    runner = JobRunner("red")
    reports = list[int]()
    work = partial(runner.call, spin_in_worker, Progress(reports.append), checks)
    async with asyncio.TaskGroup() as tasks:
        call = tasks.create_task(FairWorkerPool(2).run("red", work))
        await asyncio.to_thread(wait_for, "the job runs", lambda: reports)
        call.cancel()
    assert reports == [0]
    assert runner.worker is not None
    assert runner.worker.is_usable() == checks


def test_a_project_has_only_a_few_small_jobs_in_the_agent() -> None:
    own = shares.AgentShares(1)
    medium = partial(process_for, MIB // 2)
    assert own.run("red", lambda: own.run("blue", medium))
    with pytest.raises(allowance.NeedsWorkerError):
        own.run("red", lambda: own.run("red", medium))
    assert own.run("red", lambda: own.run("red", os.getpid)), "a tiny job stays"
    assert own.run("red", medium)


def test_a_project_that_has_used_its_share_keeps_only_tiny_jobs_in_the_agent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(shares, "BURST_CPU_S", 0.05)
    monkeypatch.setattr(shares, "time", clock := Mock(thread_time=time.thread_time))
    clock.monotonic.return_value = 0
    own = shares.AgentShares(8)
    medium = partial(process_for, MIB // 2)
    with pytest.raises(allowance.NeedsWorkerError):
        own.run("red", spin)
    with pytest.raises(allowance.NeedsWorkerError):
        own.run("red", medium)
    assert own.run("red", partial(process_for, 1000))
    assert own.run("blue", medium)
    clock.monotonic.return_value = 60
    assert own.run("red", medium)


def test_a_worker_without_a_thread_to_watch_it_leaves_no_descriptor() -> None:
    JobRunner("blue").call(process_for, LARGE)  # starts the parent
    before = os.listdir("/proc/self/fd")
    with (
        patch.object(threading.Thread, "start", side_effect=RuntimeError),
        pytest.raises(OSError, match="cannot start a worker"),
    ):
        JobRunner("red").call(process_for, LARGE)
    assert {*os.listdir("/proc/self/fd")} <= {*before}
