"""Pauses sandboxes at their timeout, for clients that continue them later.

The cluster itself can only delete a sandbox when its TTL ends. So the timeout of such a sandbox is
stored in a label. Each gateway watches these labels, and the first gateway that sees the timeout
pauses the sandbox. While no gateway runs, sandboxes run longer.

A paused sandbox has a TTL only if its client has chosen a retention period.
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
from prism_client.aio.operations import files, sandboxes, waking
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.operations.regions import RegionWatch, set_region
from prism_client.aio.recoveries import send_known_recoveries
from prism_client.aio.watching import condition_of, is_moving, list_and_watch
from prism_client.arguments import to_duration
from prism_contract.causes import ALL_RECOVERIES
from prism_contract.errors import (
    PrismError,
)
from prism_contract.limits import TTL_S_MAX
from prism_contract.names import NO_WAKE
from prism_contract.reasons import REPEAT, has_trait
from prism_gateway.cluster import Cluster, for_client, get_sandbox, public_id
from prism_gateway.e2b.fields import get_number
from prism_gateway.e2b.records import (
    PAUSED_AT_TIMEOUT,
    Record,
    awaits_timeout_label,
    end_label,
    read_record,
    retention_label,
)

logger = logging.getLogger(__name__)

#: The timeout of a sandbox if the request has no `timeout`.
TIMEOUT_DEFAULT_S: Final = 300
#: The shortest time that a caller may ask to keep a paused sandbox, as in E2B.
_RETENTION_MIN_S: Final = 3600
#: The longest retention period that a caller may choose. With a timeout, it must fit into a TTL.
_RETENTION_MAX_S: Final = 365 * 24 * 3600
#: Release 0.1.0 has given this retention period to paused sandboxes, without a label.
_UNLABELLED_RETENTION: Final = timedelta(days=30)
#: The states that E2B calls "paused".
PAUSED_STATES: Final = (pb.SANDBOX_STATE_PAUSED, pb.SANDBOX_STATE_SAVED, pb.SANDBOX_STATE_STOPPED)
#: The states of a sandbox that has not ended, or may not have; see `has_ended`.
EXISTING_STATES: Final = (
    *PAUSED_STATES,
    pb.SANDBOX_STATE_READY,
    pb.SANDBOX_STATE_STOPPING,
    pb.SANDBOX_STATE_PENDING,
    pb.SANDBOX_STATE_QUEUED,
    pb.SANDBOX_STATE_SCHEDULED,
    pb.SANDBOX_STATE_STARTING,
    pb.SANDBOX_STATE_LOST,
)
#: Tolerance for clock skew: the TTL is extended only if it is too short by more than this.
_CLOCK_SKEW_TOLERANCE: Final = timedelta(minutes=5)
#: Maximum number of concurrent pauses.
_PAUSES_MAX: Final = 50
#: Time until the next attempt if the cluster does not answer, or a sandbox cannot be paused.
_RETRY_S: Final = 5.0
#: The shortest TTL that the API accepts. It is used for an end time in the past.
_TTL_MIN_S: Final = 0.001


def is_pausing(sandbox: pb.Sandbox) -> bool:
    """Return whether a sandbox is being stopped or saved, and will not start again by itself."""
    return sandbox.state == pb.SANDBOX_STATE_STOPPING and condition_of(sandbox).retry != REPEAT


def is_paused(sandbox: pb.Sandbox) -> bool:
    """Return whether E2B's clients see a sandbox as "paused". All others are "running"."""
    if sandbox.stays_paused:
        return True
    if sandbox.state == pb.SANDBOX_STATE_LOST:
        # Its earlier state is unknown. Clients expect a pause at any time if a timeout causes it.
        record = read_record(sandbox.spec.labels)
        return record.awaits_timeout or bool(record.pause_s)
    if is_moving(sandbox):
        # A paused sandbox is paused again on its new node.
        return read_record(sandbox.spec.labels).awaits_timeout
    return sandbox.state in PAUSED_STATES or is_pausing(sandbox)


def is_asleep(sandbox: pb.Sandbox) -> bool:
    """Return whether a sandbox was stopped or paused as idle, and no client has paused it since."""
    return waking.is_asleep(sandbox) and not read_record(sandbox.spec.labels).awaits_timeout


def get_retention(fields: Mapping[str, Any]) -> int:
    """Return for how many seconds a request wants a paused sandbox to be kept; 0 means for ever.

    Raises:
        InvalidArgumentError: The time is out of range.
    """
    return get_number(fields, "pausedRetentionSeconds", _RETENTION_MIN_S, _RETENTION_MAX_S) or 0


def first_ttl_s(record: Record, timeout_s: int) -> int | None:
    """Return the TTL of a new sandbox; None if it stays until it is killed."""
    if not record.pause_s:
        return timeout_s
    return min(timeout_s + record.retention_s, TTL_S_MAX) if record.retention_s else None


def _retention_of(sandbox: pb.Sandbox) -> timedelta:
    return timedelta(seconds=min(read_record(sandbox.spec.labels).retention_s, _RETENTION_MAX_S))


def _deletion_time(sandbox: pb.Sandbox, pause_time: datetime) -> datetime | None:
    """Return when to delete a sandbox that is paused at a given time; None means never."""
    retention = _retention_of(sandbox)
    return pause_time + retention if retention else None


async def set_retention(connection: Connection, sandbox: pb.Sandbox, retention_s: int) -> None:
    """Change for how long a sandbox is kept while it is paused, also if it is paused now.

    0 keeps it for ever. If a paused sandbox had no retention period, the new one begins now.
    """
    label = retention_label(retention_s)
    is_retained = sandbox.state in PAUSED_STATES or sandbox.stays_paused
    pause_time = datetime.now(UTC)
    if retention_s and sandbox.HasField("expire_time"):
        old_retention = _retention_of(sandbox) or _UNLABELLED_RETENTION
        pause_time = min(to_datetime(sandbox.expire_time) - old_retention, pause_time)
        start = max(to_datetime(sandbox.create_time), to_datetime(sandbox.ready_time))
        # If another API has paused the sandbox, its expiry time is still the end of its timeout.
        is_down = sandbox.state != pb.SANDBOX_STATE_READY or sandbox.stays_paused
        is_retained = is_down and pause_time > start - _CLOCK_SKEW_TOLERANCE
    if not is_retained:
        changes = pb.UpdateSandboxRequest(labels=label)
        await sandboxes.update(for_client(connection, sandbox), changes)
        return
    end = pause_time + timedelta(seconds=retention_s) if retention_s else None
    await _set_expiration(connection, sandbox, end, label)


async def retain(connection: Connection, sandbox: pb.Sandbox) -> None:
    """Replace the timeout of a sandbox that is paused now by its retention period, if any."""
    record = read_record(sandbox.spec.labels)
    labels = None
    if record.is_e2b and not record.pause_s:
        labels = awaits_timeout_label(True)
    elif record.end_s > time.time():
        # The next run gets a new timeout, not the remainder of the one that a client has set.
        labels = end_label(0)
    await _set_expiration(connection, sandbox, _deletion_time(sandbox, datetime.now(UTC)), labels)


async def pause(connection: Connection, sandbox: pb.Sandbox, *, keeps_memory: bool) -> None:
    """Pause a sandbox. It stays until it is killed, or until its retention period has passed."""
    reference = for_client(connection, sandbox)
    # Change the TTL before the pause, because it may be about to end. If the sandbox pauses at its
    # timeout, its TTL is long enough, and `Pauser` would undo an earlier change.
    record = read_record(sandbox.spec.labels)
    pauses_at_timeout = bool(record.pause_s)
    if not pauses_at_timeout:
        await retain(connection, sandbox)
    to_disk = keeps_memory and sandbox.can_save_memory
    if to_disk and not record.wakes:
        # As in E2B, only `connect` may resume the sandbox.
        await sandboxes.update(reference, pb.UpdateSandboxRequest(labels=dict([NO_WAKE])))
    is_requested = False
    try:
        if keeps_memory:
            await _protect_files(connection, sandbox)
        is_requested = True
        if keeps_memory:
            to_disk = await _pause_with_memory(reference, to_disk=to_disk)
        else:
            # Without its memory, a paused sandbox is a stopped one: only its files remain.
            await (await sandboxes.stop(reference)).wait()
    except PrismError as error:
        has_failed = not is_requested or has_trait(error.reason, "no_pause")
        if has_failed and not pauses_at_timeout:
            # If the sandbox keeps running, it must still end at its timeout.
            with suppress(PrismError):
                if (await get_sandbox(connection, sandbox.id)).state == pb.SANDBOX_STATE_READY:
                    label = awaits_timeout_label(record.awaits_timeout)
                    await _set_expiration(connection, sandbox, timeout_end_of(sandbox), label)
        raise
    # This also undoes a timeout that another client has set during the pause.
    await retain(connection, sandbox)
    if keeps_memory and not to_disk:
        try:
            # Programs may have changed files until they were frozen.
            await _protect_files(connection, sandbox)
        except PrismError as error:
            # Only its own kernel can read the disk of a paused virtual machine.
            if error.reason != "WRONG_STATE":
                raise


async def _pause_with_memory(reference: SandboxRef, *, to_disk: bool) -> bool:
    """Pause a sandbox, and return whether it is saved. One that cannot be saved is frozen."""
    try:
        await (await sandboxes.pause(reference, to_disk=to_disk)).wait()
    except PrismError as error:
        if not to_disk or (await sandboxes.get(reference)).reason != "PAUSE_FAILED":
            raise
        logger.info("sandbox %s stays in memory: %s", reference.id, error.message)
        return await _pause_with_memory(reference, to_disk=False)
    return to_disk


async def _protect_files(connection: Connection, sandbox: pb.Sandbox) -> None:
    """Let the files of a restorable sandbox outlive its node. A stop does that by itself."""
    if sandbox.spec.on_node_loss == pb.ON_NODE_LOSS_RESTORE:
        # The report of an earlier recovery stays for the next command.
        with send_known_recoveries(ALL_RECOVERIES):
            await files.protect(for_client(connection, sandbox))


def timeout_end_of(sandbox: pb.Sandbox) -> datetime | None:
    """Return when the timeout of a sandbox ends; None if it has none."""
    record = read_record(sandbox.spec.labels)
    if not record.pause_s:
        return to_datetime(sandbox.expire_time) if sandbox.HasField("expire_time") else None
    end = datetime.fromtimestamp(record.end_s, UTC)
    ready = to_datetime(sandbox.ready_time)
    return end if end > ready else ready + timedelta(seconds=record.pause_s)


async def set_timeout_deadline(
    connection: Connection, sandbox: pb.Sandbox, end: datetime
) -> pb.Sandbox:
    """Change when the timeout of a sandbox ends. Return the sandbox at the time of the change."""
    if read_record(sandbox.spec.labels).pause_s:
        deletion = _deletion_time(sandbox, end)
        return await _set_expiration(connection, sandbox, deletion, end_label(end.timestamp()))
    changed = await _set_expiration(connection, sandbox, end, awaits_timeout_label(False))
    if is_paused(changed) and not is_asleep(changed):
        # Another client has paused it meanwhile, and the timeout would delete it.
        await retain(connection, changed)
    return changed


async def _set_expiration(
    connection: Connection,
    sandbox: pb.Sandbox,
    end: datetime | None,
    labels: dict[str, str] | None = None,
) -> pb.Sandbox:
    """Set the labels and the expiry time, and return the sandbox. An `end` of None means never."""

    async def update(ttl_s: float | None) -> pb.Sandbox:
        changes = pb.UpdateSandboxRequest(ttl=to_duration(ttl_s), labels=labels)
        return await sandboxes.update(for_client(connection, sandbox), changes)

    if end is not None:
        left_s = (end - datetime.now(UTC)).total_seconds()
        return await update(min(max(left_s, _TTL_MIN_S), TTL_S_MAX))
    try:
        return await update(0)
    except PrismError as error:
        # Release 0.1.0 refuses the field, and later ones wait for the end of the upgrade.
        if error.field != "ttl" and error.reason != "WRONG_STATE":
            raise
    # Control nodes cannot remove a TTL before all are upgraded. A refused pause would let the
    # timeout delete the sandbox, so it gets the longest TTL. Clients see it as `expiresAt`.
    if not sandbox.HasField("expire_time"):
        return await update(None)
    changed = await update(TTL_S_MAX)
    logger.warning("sandbox %s expires in a year: finish the upgrade of control nodes", sandbox.id)
    return changed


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
    latest = datetime.now(UTC) + timedelta(seconds=_RETENTION_MAX_S)
    wanted = min(_deletion_time(sandbox, end) or latest, latest)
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
                    listed = [found] if isinstance(found, pb.Sandbox) else found or []
                    set_region(listed, region)
                    for sandbox in listed:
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
                    await _set_expiration(connection, current, _deletion_time(current, end))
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
