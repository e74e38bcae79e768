"""Starts a sandbox again that has stopped because it was idle."""

from collections.abc import Awaitable, Callable
from typing import TypeVar

from prism_client.aio.operations.lifecycle import find_sandbox, is_stopped_as_idle, start_again
from prism_client.aio.sandbox import AsyncSandbox
from prism_contract.errors import PrismError

_Result = TypeVar("_Result")


def is_idle_stop(error: PrismError) -> bool:
    """Return whether a call has failed because the `idle_timeout` has stopped its sandbox."""
    return error.cause == "IDLE_TIMEOUT" and error.metadata.get("state") in ("STOPPING", "STOPPED")


async def start_if_idle(sandbox: AsyncSandbox) -> None:
    """Start a sandbox if its `idle_timeout` has stopped it."""
    connection, record = await find_sandbox(sandbox._connection, sandbox.id)
    if is_stopped_as_idle(record):
        await start_again(connection, record)


async def call_awake(sandbox: AsyncSandbox, call: Callable[[], Awaitable[_Result]]) -> _Result:
    """Make a call. If the sandbox has stopped because it was idle, start it, and call again.

    A running command keeps its sandbox busy, so the first call has had no effect.
    """
    try:
        return await call()
    except PrismError as error:
        if not is_idle_stop(error):
            raise
    await start_if_idle(sandbox)
    return await call()
