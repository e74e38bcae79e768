"""Repeats a readiness check that hangs."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeVar

Problem = TypeVar("Problem")

#: A check may hang if it takes this long, or half of its timeout.
_HANG_S: Final = 5.0
#: The pause after a repetition that has failed.
_PAUSE_S: Final = 0.25


async def check_hedged(
    check: Callable[[], Coroutine[Any, Any, Problem | None]], timeout_s: float
) -> Problem | None:
    """Return the problem that a check has found; None if it, or a repetition, has passed.

    The first check keeps running during the repetitions, because it may only be slow.

    Raises:
        TimeoutError: The first check has not ended, and no other one has passed.
    """

    async def repeat() -> Problem | None:
        limit_s = min(_HANG_S, timeout_s / 2)
        await asyncio.sleep(limit_s)
        while True:
            began_s = time.monotonic()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(limit_s):
                    if await check() is None:
                        return None
            limit_s = max(limit_s, 2 * (time.monotonic() - began_s))
            await asyncio.sleep(_PAUSE_S)

    tasks = [asyncio.get_running_loop().create_task(it) for it in (repeat(), check())]
    try:
        async with asyncio.timeout(timeout_s):
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return next(it for it in tasks if it.done()).result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
