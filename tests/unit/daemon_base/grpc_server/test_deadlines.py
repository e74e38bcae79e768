"""One timer for the deadlines of many calls."""

import asyncio

import pytest
import uvloop

from prism_daemon_base.grpc_server.deadlines import Deadlines


def test_uvloop_ends_several_calls_that_are_late_from_the_beginning() -> None:
    async def end_all() -> list[str]:
        deadlines = Deadlines()
        ended = list[str]()
        done = asyncio.Event()
        now_s = asyncio.get_running_loop().time()
        deadlines.add(now_s, lambda: ended.append("first"))
        deadlines.add(now_s - 1, lambda: ended.append("second"))
        deadlines.add(now_s + 600, lambda: ended.append("much later"))
        deadlines.remove(deadlines.add(now_s, lambda: ended.append("removed")))
        deadlines.add(now_s + 0.03, done.set)
        async with asyncio.timeout(20):
            await done.wait()
        deadlines.close()
        return ended

    assert uvloop.run(end_all()) == ["first", "second"]


async def test_work_is_late_at_its_deadline_but_not_if_others_cancel_it() -> None:
    deadlines = Deadlines()
    now_s = asyncio.get_running_loop().time()
    with pytest.raises(TimeoutError):
        await deadlines.run(now_s + 0.01, asyncio.Event().wait())
    async with asyncio.TaskGroup() as tasks:
        task = tasks.create_task(deadlines.run(now_s + 600, asyncio.Event().wait()))
        await asyncio.sleep(0)
        task.cancel()
    assert task.cancelled()
    deadlines.close()


async def test_late_work_that_raises_its_own_error_leaves_the_task_uncancelled() -> None:
    async def work() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            raise OSError("the cleanup has failed")

    deadlines = Deadlines()
    with pytest.raises(OSError, match="cleanup"):
        await deadlines.run(0, work())
    task = asyncio.current_task()
    assert task is not None
    assert not task.cancelling()
