"""Pauses sandboxes at their timeout, for clients that continue them later.

The cluster itself can only delete a sandbox when its TTL ends. So such a sandbox gets a longer TTL,
and its timeout is stored in a label. Each gateway watches these labels, and the first gateway that
sees the timeout pauses the sandbox. While no gateway runs, sandboxes run longer.
"""

import asyncio
import logging
import math
import time
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.connection import Connection
from prism_client.aio.models import to_datetime
from prism_client.aio.options import new_request_id, to_duration
from prism_client.aio.regions import RegionWatch, set_region
from prism_client.aio.sandbox import AsyncSandbox
from prism_client.aio.watching import list_and_watch
from prism_client.errors import ClientError
from prism_contract.errors import (
    InvalidArgumentError,
    NotServedError,
    PrismError,
    QuotaExceededError,
)
from prism_contract.limits import TTL_S_MAX
from prism_contract.names import NO_WAKE
from prism_gateway.cluster import Cluster, get_sandbox, public_id
from prism_gateway.e2b.fields import get_number
from prism_gateway.e2b.records import (
    PAUSED_AT_TIMEOUT,
    RETENTION_DEFAULT_S,
    end_label,
    read_record,
    retention_label,
)

logger = logging.getLogger(__name__)

#: The timeout of a sandbox if the request has no `timeout`.
TIMEOUT_DEFAULT_S: Final = 300
#: The shortest time that a caller may ask to keep a paused sandbox, as in E2B.
_RETENTION_MIN_S: Final = 3600
#: The longest time for which Prism keeps a paused sandbox.
_RETENTION_MAX_S: Final = 365 * 24 * 3600
#: Tolerance for clock skew: the TTL is extended only if it is too short by more than this.
_CLOCK_SKEW_TOLERANCE: Final = timedelta(minutes=5)
#: Maximum number of concurrent pauses.
_PAUSES_MAX: Final = 50
#: Time until the next attempt if the cluster does not answer, or a sandbox cannot be paused.
_RETRY_S: Final = 5.0
#: The shortest TTL that the API accepts. It is used for an end time in the past.
_TTL_MIN_S: Final = 0.001
#: The cluster has refused a pause, or its node has failed. After other errors, it may still happen.
_FAILED_PAUSE_REASONS: Final = frozenset(
    {NotServedError.reason, QuotaExceededError.reason, ClientError.reason}
)


def get_retention(fields: Mapping[str, Any]) -> int:
    """Return for how many seconds a request wants a paused sandbox to be kept.

    Raises:
        InvalidArgumentError: Prism cannot keep it so long.
    """
    name = "pausedRetentionSeconds"
    if name in fields and fields[name] is None:
        raise InvalidArgumentError(
            f"{name}: a paused sandbox cannot be kept for ever; use up to {_RETENTION_MAX_S} "
            "seconds, or make a snapshot",
            field=name,
        )
    return get_number(fields, name, _RETENTION_MIN_S, _RETENTION_MAX_S) or RETENTION_DEFAULT_S


def _retention_of(sandbox: pb.Sandbox) -> timedelta:
    return timedelta(seconds=min(read_record(sandbox.spec.labels).retention_s, _RETENTION_MAX_S))


async def set_retention(connection: Connection, sandbox: pb.Sandbox, retention_s: int) -> None:
    """Change for how long a sandbox is kept while it is paused, also if it is paused now."""
    label = retention_label(retention_s)
    pause_time = to_datetime(sandbox.expire_time) - _retention_of(sandbox)
    start = max(to_datetime(sandbox.create_time), to_datetime(sandbox.ready_time))
    # If another API has paused the sandbox, its expiry time is still the end of its timeout.
    is_retained = sandbox.HasField("expire_time") and pause_time > start - _CLOCK_SKEW_TOLERANCE
    if sandbox.state == pb.SANDBOX_STATE_READY or not is_retained:
        await AsyncSandbox(connection, sandbox).update(labels=label)
        return
    await _set_expiration(connection, sandbox, pause_time + timedelta(seconds=retention_s), label)


async def pause(connection: Connection, sandbox: pb.Sandbox, *, keeps_memory: bool) -> None:
    """Pause a sandbox. It is deleted when its retention period has passed."""
    handle = AsyncSandbox(connection, sandbox)
    end = datetime.now(UTC) + _retention_of(sandbox)
    # Extend the TTL before the pause, because it may be about to end. If the sandbox pauses at its
    # timeout, set the TTL after the pause instead: its TTL is long enough, and `Pauser` would undo
    # an earlier change.
    record = read_record(sandbox.spec.labels)
    pauses_at_timeout = bool(record.pause_s)
    if not pauses_at_timeout:
        await _set_expiration(connection, sandbox, end)
    to_disk = keeps_memory and sandbox.can_save_memory
    if to_disk and not record.wakes:
        # As in E2B, only `connect` may resume the sandbox.
        await handle.update(labels=dict([NO_WAKE]))
    try:
        # Without its memory, a paused sandbox is a stopped one: only its files remain.
        await (handle.pause(to_disk=to_disk) if keeps_memory else handle.stop())
    except PrismError as error:
        has_failed = error.reason in _FAILED_PAUSE_REASONS
        if has_failed and not pauses_at_timeout and (old_end := timeout_end_of(sandbox)):
            # If the sandbox keeps running, it must still end at its timeout.
            with suppress(PrismError):
                if (await get_sandbox(connection, sandbox.id)).state == pb.SANDBOX_STATE_READY:
                    await _set_expiration(connection, sandbox, old_end)
        raise
    if pauses_at_timeout:
        # The next run gets a new timeout, not the remainder of the one that a client has set.
        labels = end_label(0) if record.end_s > time.time() else None
        await _set_expiration(connection, sandbox, end, labels)


def timeout_end_of(sandbox: pb.Sandbox) -> datetime | None:
    """Return when the timeout of a sandbox ends; None if it has none."""
    record = read_record(sandbox.spec.labels)
    if not record.pause_s:
        return to_datetime(sandbox.expire_time) if sandbox.HasField("expire_time") else None
    end = datetime.fromtimestamp(record.end_s, UTC)
    ready = to_datetime(sandbox.ready_time)
    return end if end > ready else ready + timedelta(seconds=record.pause_s)


async def set_timeout_deadline(connection: Connection, sandbox: pb.Sandbox, end: datetime) -> None:
    """Change when the timeout of a sandbox ends."""
    if not read_record(sandbox.spec.labels).pause_s:
        await _set_expiration(connection, sandbox, end)
        return
    await _set_expiration(
        connection, sandbox, end + _retention_of(sandbox), end_label(end.timestamp())
    )


async def _set_expiration(
    connection: Connection, sandbox: pb.Sandbox, end: datetime, labels: dict[str, str] | None = None
) -> None:
    """Set the expiry time and the labels. The expiry also applies to a paused sandbox."""
    ttl = to_duration(min(max((end - datetime.now(UTC)).total_seconds(), _TTL_MIN_S), TTL_S_MAX))
    request = pb.UpdateSandboxRequest(
        sandbox=sandbox.id, request_id=new_request_id(), ttl=ttl, labels=labels
    )
    await connection.call(lambda stubs: stubs.sandboxes.UpdateSandbox, request)


def _pause_time_of(sandbox: pb.Sandbox) -> datetime | None:
    """Return when to pause a sandbox; None if it does not run, or its timeout deletes it."""
    is_running = sandbox.state == pb.SANDBOX_STATE_READY
    return (
        timeout_end_of(sandbox) if is_running and read_record(sandbox.spec.labels).pause_s else None
    )


def _expires_too_early(sandbox: pb.Sandbox, end: datetime) -> bool:
    """Return whether a sandbox that is paused at `end` would be deleted too early.

    After an automatic resume, the TTL is only the remainder of the retention period.
    """
    wanted = min(
        end + _retention_of(sandbox), datetime.now(UTC) + timedelta(seconds=_RETENTION_MAX_S)
    )
    has_end = sandbox.HasField("expire_time")
    return has_end and to_datetime(sandbox.expire_time) < wanted - _CLOCK_SKEW_TOLERANCE


class Pauser:
    """Pauses sandboxes at their timeout.

    Args:
        cluster: Access to the cluster, with the permissions of an operator.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        #: The running sandboxes by id, with the time at which to act, in seconds since 1970.
        self._running: dict[str, tuple[float, pb.Sandbox]] = {}
        self._changed = asyncio.Event()
        self._slots = asyncio.Semaphore(_PAUSES_MAX)

    async def run(self) -> None:
        """Pause sandboxes until the task is cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._watch())
            while True:
                now_s = time.time()
                for sandbox_id, (end_s, sandbox) in list(self._running.items()):
                    if end_s <= now_s:
                        del self._running[sandbox_id]
                        tasks.create_task(self._pause_or_extend(sandbox))
                next_s = min((end_s for end_s, _ in self._running.values()), default=math.inf)
                self._changed.clear()
                with suppress(TimeoutError):
                    async with asyncio.timeout(min(next_s - now_s, 3600.0)):
                        await self._changed.wait()

    async def _watch(self) -> None:
        request = pb.ListSandboxesRequest(label_selector=PAUSED_AT_TIMEOUT, all_projects=True)
        while True:
            try:
                # Watch all regions, because some may have no gateway of their own.
                async for region, found in RegionWatch(
                    self._cluster.own,
                    lambda regional, timeout_s: list_and_watch(regional, request, timeout_s),
                ):
                    if not isinstance(found, pb.Sandbox):
                        self._forget(region.name)
                    sandboxes = [found] if isinstance(found, pb.Sandbox) else found or []
                    set_region(sandboxes, region)
                    for sandbox in sandboxes:
                        self._schedule(sandbox)
            except PrismError:
                pass
            except Exception:
                # An error here must not stop the gateway, which has other work.
                logger.exception("cannot find out when to pause sandboxes")
            await asyncio.sleep(_RETRY_S)

    def _forget(self, region: str) -> None:
        for sandbox_id, (_, sandbox) in list(self._running.items()):
            if sandbox.region == region:
                del self._running[sandbox_id]

    def _schedule(self, sandbox: pb.Sandbox) -> None:
        """Record when to pause a sandbox, or when to postpone its deletion."""
        self._running.pop(sandbox.id, None)
        if end := _pause_time_of(sandbox):
            time_s = 0.0 if _expires_too_early(sandbox, end) else end.timestamp()
            self._running[sandbox.id] = time_s, sandbox
        self._changed.set()

    async def _pause_or_extend(self, sandbox: pb.Sandbox) -> None:
        connection, _ = self._cluster.find(public_id(sandbox))
        try:
            async with self._slots:
                # A client may have changed the timeout during the wait for a slot.
                current = await get_sandbox(connection, sandbox.id)
                if not (end := _pause_time_of(current)):
                    return
                if end > datetime.now(UTC):
                    # The watch reports this change, so the sandbox is scheduled again.
                    deletion = end + _retention_of(current)
                    await _set_expiration(connection, current, deletion)
                else:
                    keeps_memory = read_record(current.spec.labels).keeps_memory
                    await pause(connection, current, keeps_memory=keeps_memory)
        except PrismError as error:
            # Another gateway has paused the sandbox, or it was deleted.
            if error.reason in ("WRONG_STATE", "NOT_FOUND"):
                return
            logger.warning("cannot pause sandbox %s at its timeout: %s", sandbox.id, error.message)
            self._running.setdefault(sandbox.id, (time.time() + _RETRY_S, sandbox))
            self._changed.set()
