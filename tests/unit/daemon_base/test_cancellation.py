"""Tasks end cleanly when they are cancelled."""

import asyncio

from prism_contract.threads import join


async def test_a_task_that_is_cancelled_twice_still_waits_for_its_thread() -> None:
    work = asyncio.get_running_loop().create_future()
    task = work.get_loop().create_task(join(work))
    for _ in range(10):
        await asyncio.sleep(0)
        assert task.cancel()
    work.set_result(None)
    await asyncio.wait([task])
    assert task.cancelled()
