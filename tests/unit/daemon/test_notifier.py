import asyncio

from prism_daemon.notifier import Notifier


async def test_crowd_is_woken_in_turns() -> None:
    notifier = Notifier()
    woken = 0

    async def wait() -> None:
        nonlocal woken
        await notifier.wait_in_crowd()
        woken += 1

    async with asyncio.TaskGroup() as tasks:
        for _ in range(250):
            tasks.create_task(wait())
        cancelled = tasks.create_task(notifier.wait_in_crowd())
        other = tasks.create_task(notifier.wait())
        await asyncio.sleep(0)
        notifier.notify()
        cancelled.cancel()
        notifier.notify()
        await other
        await asyncio.sleep(0)
        assert 0 < woken <= 100
    assert woken == 250
