"""Wakes a paused or stopped sandbox for a request: HTTP, ssh or a forwarded port.

A control node wakes an idle sandbox by itself, except for a caller with a ticket for a port.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.connection import Connection
from prism_client.aio.operations import sandboxes
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.watching import PAUSED, READY, SAVED, get_latest, wait_until
from prism_client.ports import wakes
from prism_contract.backoff import Backoff
from prism_contract.causes import IDLE_TIMEOUT
from prism_contract.errors import PrismError
from prism_contract.names import NO_WAKE
from prism_contract.reasons import has_trait
from prism_contract.specs import SLEEPS

_Opened = TypeVar("_Opened")

#: Time for a sandbox to run again, and for its program to listen after that.
_WAKE_TIMEOUT_S: Final = 30.0
#: The first delay between two attempts to connect to the program.
_PROBE_MIN_S: Final = 0.02
#: The longest such delay. It is short, because a client waits for the connection.
_PROBE_MAX_S: Final = 0.5
_STOPPING: Final = pb.SANDBOX_STATE_STOPPING
_STARTING: Final = (
    pb.SANDBOX_STATE_PENDING,
    pb.SANDBOX_STATE_QUEUED,
    pb.SANDBOX_STATE_SCHEDULED,
    pb.SANDBOX_STATE_STARTING,
)
_ENDED: Final = (
    pb.SANDBOX_STATE_FAILED,
    pb.SANDBOX_STATE_LOST,
    pb.SANDBOX_STATE_DELETING,
    pb.SANDBOX_STATE_DELETED,
)


def is_asleep(sandbox: pb.Sandbox) -> bool:
    """Return whether the `idle_timeout` of a sandbox stops or pauses it, or has done so."""
    if sandbox.state == _STOPPING and sandbox.spec.on_idle not in SLEEPS:
        return False  # it is being deleted
    is_down = sandbox.state in (PAUSED, _STOPPING, pb.SANDBOX_STATE_STOPPED)
    return is_down and sandbox.reason == IDLE_TIMEOUT


def may_wake(sandbox: pb.Sandbox) -> bool:
    """Return whether a request wakes a sandbox: if it is idle or saved, or has wake-on-request."""
    if is_asleep(sandbox) or (sandbox.spec.on_idle in SLEEPS and sandbox.state in _STARTING):
        return True
    labels = sandbox.spec.labels
    is_wanted = wakes(labels) or (sandbox.has_saved_memory and NO_WAKE not in labels.items())
    return is_wanted and sandbox.state not in _ENDED


async def wake(connection: Connection, sandbox: pb.Sandbox) -> bool:
    """Wake a sandbox if `may_wake` allows it. Concurrent calls for one sandbox are safe.

    Args:
        connection: The connection to the cluster, whose permissions apply.
        sandbox: The current record of the sandbox.

    Returns:
        Whether the sandbox is expected to run again. That can take a moment.

    Raises:
        PrismError: The cluster refuses to wake the sandbox.
    """
    if is_asleep(sandbox):
        started = await sandboxes.start(SandboxRef(connection, sandbox.id), only_if_idle=True)
        return started.record.state == READY or may_wake(started.record)
    if may_wake(sandbox) and sandbox.state == _STOPPING and not sandbox.has_saved_memory:
        # The cluster refuses a start until the stop has finished.
        sandbox = await wait_until(
            connection,
            sandbox,
            pb.SANDBOX_STATE_STOPPED,
            is_enough=lambda it: it.state != _STOPPING,
        )
    if not may_wake(sandbox):
        return False
    try:
        if sandbox.state == PAUSED or sandbox.has_saved_memory:
            await sandboxes.resume(SandboxRef(connection, sandbox.id))
        elif sandbox.state == pb.SANDBOX_STATE_STOPPED:
            await sandboxes.start(SandboxRef(connection, sandbox.id))
    except PrismError as error:
        # WRONG_STATE means that another request has already woken the sandbox.
        if error.reason != "WRONG_STATE":
            raise
    return True


async def ensure_running(connection: Connection, sandbox: pb.Sandbox) -> None:
    """Wake a sandbox as `wake` does, and wait until it runs.

    Raises:
        PrismError: The sandbox does not start running again.
    """
    if sandbox.state != READY and await wake(connection, sandbox):
        if has_trait(sandbox.reason, "failed_change") or is_asleep(sandbox):  # it is outdated
            sandbox = await get_latest(connection, sandbox)
        await wait_until(connection, sandbox, READY, (pb.SANDBOX_STATE_STOPPED, SAVED))


async def open_when_ready(connect: Callable[[], Awaitable[_Opened]]) -> _Opened:
    """Connect to a port of a sandbox that has just been woken.

    Raises:
        PrismError: The program does not listen in time.
    """
    deadline_s = asyncio.get_running_loop().time() + _WAKE_TIMEOUT_S
    backoff = Backoff(_PROBE_MIN_S, _PROBE_MAX_S, jitter=0)
    while True:
        delay_s = backoff.next_s()
        try:
            return await connect()
        except PrismError as error:
            is_late = asyncio.get_running_loop().time() + delay_s > deadline_s
            if is_late or error.reason not in ("PORT_CLOSED", "WRONG_STATE"):
                raise
        await asyncio.sleep(delay_s)
