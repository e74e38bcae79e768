import asyncio

import pytest

from prism_daemon_base.notifier import KeyedNotifier, Notifier
from tests.unit.memory import items_in


async def test_crowd_is_woken_in_turns() -> None:
    notifier = Notifier()
    woken = 0

    async def wait() -> None:
        nonlocal woken
        await notifier.wait_batched()
        woken += 1

    async with asyncio.TaskGroup() as tasks:
        for _ in range(250):
            tasks.create_task(wait())
        cancelled = tasks.create_task(notifier.wait_batched())
        other = tasks.create_task(notifier.wait())
        await asyncio.sleep(0)
        notifier.notify()
        cancelled.cancel()
        notifier.notify()
        await other
        await asyncio.sleep(0)
        assert 0 < woken <= 100
    assert woken == 250


async def test_cancelled_waiters_leave_nothing() -> None:
    plain = Notifier()
    keyed = KeyedNotifier()
    for wait in (plain.wait(), plain.wait_batched(), keyed.wait("a")):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await wait
    assert items_in(plain) == items_in(keyed) == 0


async def test_a_wait_with_an_end_tells_whether_its_key_was_notified() -> None:
    keyed = KeyedNotifier()
    now_s = asyncio.get_running_loop().time()
    async with asyncio.TaskGroup() as tasks:
        patient = tasks.create_task(keyed.wait("a", now_s + 3600))
        assert not await keyed.wait("a", now_s)
        assert not patient.done()
        keyed.notify("a")
        assert await patient
    assert items_in(keyed) == 0
