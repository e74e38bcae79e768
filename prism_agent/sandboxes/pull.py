"""Fetches the images of sandboxes that wait for them, and reports the progress."""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, TypeVar

from prism_agent.data.content.progress import PullProgress
from prism_agent.data.disks.disk import DISK
from prism_agent.data.disks.snapshot_disk import (
    FilesExceedDiskError,
    check_files_fit,
    copy_for_sandbox,
)
from prism_agent.data.images.image import Image
from prism_agent.data.object_store.bucket import ObjectStoreError
from prism_agent.errors import StartError
from prism_agent.sandboxes.start_dependencies import StartDependencies
from prism_agent.sandboxes.state import AgentState
from prism_contract.causes import DATA_UNAVAILABLE
from prism_contract.errors import PrismError, StepPendingError
from prism_contract.image_names import SNAPSHOT, without_owner
from prism_contract.names import HOST_IMAGE
from prism_contract.reasons import REPEAT
from prism_daemon_base import tracing
from prism_daemon_base.objects import known_as

logger = logging.getLogger(__name__)
_Result = TypeVar("_Result")

#: Time between two reports about a pull. Each is an entry in the log of the control plane.
_REPORT_INTERVAL_S: Final = 2.0
#: Pause before the next attempt. A sandbox that cannot get its step is placed again for that.
_RETRY_S: Final = 2.0
#: How long other sandboxes wait for a leader or a replica. An election or a restart takes less.
_OUTAGE_S: Final = 60.0
#: Outages of registries and regions can last much longer, so the caller hears of them at once.
_OUTSIDE: Final = ("REGISTRY_UNREACHABLE", "REGISTRY_BUSY", "REGION_UNREACHABLE")


def _is_outage(error: PrismError) -> bool:
    return error.retry == REPEAT and error.reason not in _OUTSIDE


async def despite_outages(
    pull: Callable[[], Awaitable[_Result]], on_outage: Callable[[PrismError], None] = lambda _: None
) -> _Result:
    """Repeat a pull for a minute while no leader or no replica answers. Raises its last error."""
    clock = asyncio.get_running_loop().time
    end_s = math.inf
    while True:
        try:
            return await pull()
        except PrismError as error:
            if error.reason == StepPendingError.reason:
                end_s = math.inf  # an earlier outage is over
            else:
                end_s = min(end_s, clock() + _OUTAGE_S)
            if not _is_outage(error) or clock() >= end_s:
                raise
            on_outage(error)
        await asyncio.sleep(_RETRY_S)


class PullHandler:
    """Performs `PullImage` and `CancelPull` actions."""

    def __init__(self, state: AgentState, dependencies: StartDependencies) -> None:
        self._state = state
        self._images = dependencies.images
        self._mounted = dependencies.mounted
        #: Pulls in progress by sandbox ID. Sandboxes with the same image share the transfer.
        self._tasks: dict[str, asyncio.Task[None]] = {}

    def pull(self, sandbox_id: str) -> None:
        """Begin to fetch the image of a sandbox."""
        if self._state.batch.group is not None:
            handle = self._state.handles[sandbox_id]
            image = handle.spec.image
            pin = handle.record.wanted.pin
            task = self._state.batch.group.create_task(self._pull(sandbox_id, image, pin))
            self._tasks[sandbox_id] = task

    def cancel(self, sandbox_id: str) -> None:
        """Stop waiting for an image. The pull ends if no other sandbox waits for it."""
        task = self._tasks.pop(sandbox_id, None)
        if task is not None:
            task.cancel()

    async def _pull(self, sandbox_id: str, image: str, pin: str) -> None:
        state = self._state
        latest = _describe(PullProgress(0, 0))

        def record(progress: PullProgress) -> None:
            nonlocal latest
            latest = _describe(progress)

        def on_outage(error: PrismError) -> None:
            nonlocal latest
            if is_recovering and pin:
                raise error
            latest = f"{error.message}; trying again"

        async def report() -> None:
            while True:
                await asyncio.sleep(_REPORT_INTERVAL_S)
                state.perform(state.reconciler.pull_progressed(sandbox_id, latest))

        reason = None
        message = ""
        fills_disk = False
        is_away = False
        handle = state.handles[sandbox_id]
        is_recovering = handle.record.wanted.is_recovering
        async with asyncio.TaskGroup() as tasks:
            reporter = tasks.create_task(report())
            try:
                if not self._waits_only_for_mounts(sandbox_id):
                    with tracing.sandbox_span("pull image", sandbox_id), known_as(image):
                        pull = partial(self._images.pull, pin or image, record)
                        pulled = await despite_outages(pull, on_outage)
                        if pulled.make_guest_disk and await state.is_machine(handle):
                            pulled = pulled.for_machine()
                            fills_disk = True
                            await self._images.complete(pulled, record)
                    if handle.wants_memory:
                        pulled = pulled.with_memory()
                    if pulled.make_disk:
                        await self._copy_disk(sandbox_id, pulled)
                mounts = partial(self._mounted.pull, state.handles[sandbox_id], record)
                await despite_outages(mounts, on_outage)
            except PrismError as error:
                reason = error.reason
                message = error.message
                is_away = _is_outage(error) or reason == ObjectStoreError.reason
            except StartError as error:
                reason = error.reason
                message = str(error)
            except OSError as error:
                reason = "IMAGE_FAILED"
                message = f"image {without_owner(image)}: the node cannot store it: {error}"
            finally:
                reporter.cancel()
        # A machine needs all files on its disk, so no other node could do better.
        is_final = fills_disk and reason == FilesExceedDiskError.reason
        # A branch has no pin until the leader has read its step, so it can recover without one.
        tries_again = (is_recovering and pin) or (is_away and handle.record.wanted.reschedules)
        if reason and not is_final and tries_again:
            reason = DATA_UNAVAILABLE
            state.perform(state.reconciler.pull_progressed(sandbox_id, f"{message}; trying again"))
            await asyncio.sleep(_RETRY_S)
        self._tasks.pop(sandbox_id, None)
        if reason:
            logger.warning("pull failed", extra={"sandbox": sandbox_id, "error": message})
            state.perform(state.reconciler.pull_failed(sandbox_id, reason, message))
        else:
            state.perform(state.reconciler.pulled(sandbox_id))

    def _waits_only_for_mounts(self, sandbox_id: str) -> bool:
        """Return whether only mounts are missing.

        The sandbox's own image must then not be pulled again, because its name may now refer to
        another image.
        """
        handle = self._state.handles[sandbox_id]
        image = handle.spec.image
        disk = self._state.journal.directory(sandbox_id) / DISK
        if not handle.record.wanted.mounted or (image.startswith(SNAPSHOT) and not disk.exists()):
            return False
        return bool(handle.record.image) or image in ("", HOST_IMAGE)

    async def _copy_disk(self, sandbox_id: str, source: Image) -> None:
        """Give a sandbox a copy of the disk of a snapshot, unless it has one."""
        disk = self._state.journal.directory(sandbox_id) / DISK
        handle = self._state.handles[sandbox_id]
        async with handle.disk:
            with handle.disk.copying():  # a delete waits until the copy has ended
                if not disk.exists():
                    if not handle.record.wanted.is_recovering:
                        check_files_fit(source, handle.spec)
                    await copy_for_sandbox(source, disk, handle.spec, lambda: None)
                    handle.has_unused_disk = True


def _describe(progress: PullProgress) -> str:
    """Return the progress for clients, such as `120 of 310 MB`."""
    done, total = (round(size / 1e6) for size in progress)
    if progress.done_bytes == progress.total_bytes > 0:
        return f"unpacking {total} MB"
    return f"{done} of {total} MB" if progress.total_bytes else f"{done} MB"
