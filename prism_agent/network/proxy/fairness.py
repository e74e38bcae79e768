"""Divides the time of the proxy among sandboxes, and not among connections.

The event loop lets each busy connection take a step in each round. A sandbox with a hundred of them
would get a hundred times as much as another one. So its connections take turns.
"""

import asyncio
import contextlib
from contextvars import ContextVar
from typing import Final

#: Steps in one round. With fewer, the rounds themselves would take much of the time.
_STEPS_MAX: Final = 8

_turns: Final = ContextVar[asyncio.Semaphore | None]("turns", default=None)


def share_turns() -> None:
    """Let the current task take turns with all tasks that it starts."""
    _turns.set(asyncio.Semaphore(_STEPS_MAX))


async def wait_for_turn() -> None:
    """Let other connections go on. Call it before each step that a sandbox can repeat at will."""
    async with _turns.get() or contextlib.nullcontext():
        await asyncio.sleep(0)
