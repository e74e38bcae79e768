"""Waits for conditions that send no notification."""

import asyncio
import inspect
import subprocess
import time
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

import grpc

from prism_contract.errors import PrismError

#: The default timeout, long enough for two elections on a busy machine.
WAIT_S: Final = 60.0
#: Limit for a condition that is no promise but the beginning of a scenario, on a busy machine.
PREPARE_S: Final = 30.0
#: A look is often a call to a daemon. So the pause between two looks doubles, up to this time.
_PAUSE_MAX_S: Final = 0.05
_FIRST_PAUSE_S: Final = 0.002
_TIME_IS_UP: Final = {"DEADLINE_EXCEEDED", "START_TIMEOUT", "WAIT_TIMEOUT", "STALLED"}
T = TypeVar("T")


class ExpiredWaitError(AssertionError):
    """A condition has not become true in time."""


def is_expired_wait(error: BaseException) -> bool:
    """Return whether an error says only that something has taken too long."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_expired_wait, error.exceptions))
    context = error.__context__
    if isinstance(context, AssertionError) and not is_expired_wait(context):
        return False  # the cleanup after a wrong result was slow
    if isinstance(error, PrismError):
        return error.reason in _TIME_IS_UP
    if isinstance(error, grpc.RpcError):
        return error.code() is grpc.StatusCode.DEADLINE_EXCEEDED
    return isinstance(error, TimeoutError | subprocess.TimeoutExpired | ExpiredWaitError)


def wait_for(what: str, look: Callable[[], T | None], timeout_s: float = WAIT_S) -> T:
    """Call `look` until it returns a true value, and return that.

    Raises:
        ExpiredWaitError: The timeout has passed; the message contains `what`.
    """
    ends_s = time.monotonic() + timeout_s
    pause_s = _FIRST_PAUSE_S
    while not (found := look()):
        if time.monotonic() > ends_s:
            raise ExpiredWaitError(f"not within {timeout_s:g} s: {what}")
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, _PAUSE_MAX_S)
    return found


async def until(look: Callable[[], Awaitable[T | None] | T | None], timeout_s: float = WAIT_S) -> T:
    """Like `wait_for`, but let the event loop run. `look` may be asynchronous.

    Raises:
        TimeoutError: The timeout has passed.
    """
    pause_s = _FIRST_PAUSE_S
    async with asyncio.timeout(timeout_s):
        while True:
            found = look()
            if inspect.isawaitable(found):
                found = await found
            if found:
                return found
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, _PAUSE_MAX_S)


async def until_result(get: Callable[[], Awaitable[T]], check: Callable[[T], object]) -> None:
    """Call a function until its result passes a check."""

    async def passes() -> object:
        return check(await get())

    await until(passes)


async def time_until(
    what: str,
    ready: Callable[[], Awaitable[bool]],
    timeout_s: float = PREPARE_S,
    pause_s: float = 0.02,
) -> float:
    """Wait for a condition, and return how long that took in seconds.

    Raises:
        ExpiredWaitError: The timeout has passed; the message contains `what`.
    """
    begin_s = time.monotonic()
    while not await ready():
        if time.monotonic() - begin_s > timeout_s:
            raise ExpiredWaitError(f"not within {timeout_s:g} s: {what}")
        await asyncio.sleep(pause_s)
    return time.monotonic() - begin_s
