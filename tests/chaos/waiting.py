"""Waits for conditions of a real cluster."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Final

#: Limit for a condition that is no promise but the beginning of a scenario, on a busy machine.
PREPARE_S: Final = 30.0


async def wait_until(
    what: str,
    ready: Callable[[], Awaitable[bool]],
    timeout_s: float = PREPARE_S,
    pause_s: float = 0.02,
) -> float:
    """Wait for a condition, and return how long that took in seconds.

    Raises:
        AssertionError: The condition did not become true in time.
    """
    begin = time.monotonic()
    while not await ready():
        if time.monotonic() - begin > timeout_s:
            raise AssertionError(f"not within {timeout_s:g} s: {what}")
        await asyncio.sleep(pause_s)
    return time.monotonic() - begin
