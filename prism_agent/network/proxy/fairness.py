"""Fair scheduling: divides the proxy's CPU time among sandboxes, not among connections.

The event loop runs each busy connection once in each iteration. A sandbox with a hundred
connections would get a hundred times the CPU time of a sandbox with one. So the connections of a
sandbox share a limited number of steps in each iteration.
"""

import asyncio
import contextlib
from contextvars import ContextVar
from typing import Final

#: Steps of one sandbox in one iteration of the event loop. With fewer, the loop's own overhead
#: would dominate.
_STEPS_MAX: Final = 8

_turns: Final = ContextVar[asyncio.Semaphore | None]("turns", default=None)


def share_turns() -> None:
    """Make the current task and all tasks that it starts share one budget of steps."""
    _turns.set(asyncio.Semaphore(_STEPS_MAX))


async def wait_for_turn() -> None:
    """Yield to other connections. Call this before each step that a sandbox can repeat freely."""
    async with _turns.get() or contextlib.nullcontext():
        await asyncio.sleep(0)
