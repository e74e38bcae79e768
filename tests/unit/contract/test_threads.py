"""No thread outlives its caller."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

from prism_contract.threads import join, run_in_thread


async def test_a_task_that_is_cancelled_twice_still_waits_for_its_thread() -> None:
    work = asyncio.get_running_loop().create_future()
    task = work.get_loop().create_task(join(work))
    for _ in range(10):
        await asyncio.sleep(0)
        assert task.cancel()
    work.set_result(None)
    await asyncio.wait([task])
    assert task.cancelled()


async def test_a_cancellation_skips_no_queued_function_and_survives_its_error() -> None:
    stop = threading.Event()
    has_run = threading.Event()

    def clean_up() -> None:
        has_run.set()
        raise OSError

    with ThreadPoolExecutor(1) as pool:
        blocker = pool.submit(stop.wait, 60)
        call = run_in_thread(clean_up, pool=pool, stop=stop.set)
        task = asyncio.get_running_loop().create_task(call)
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        assert has_run.is_set()
    assert task.cancelled()
    assert blocker.result()
