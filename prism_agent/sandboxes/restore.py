"""Replaces the files of a sandbox with the files of a snapshot.

`prepare` fetches the snapshot without changing the sandbox, so a failure loses nothing. `discard`
then removes the sandbox's programs and its disk. An ordinary start does the rest.

The synced journal record with the phase RESTORING is the decision. A stop before it cancels the
restore, and a restarted agent that finds it goes on.
"""

import asyncio
import contextlib
import logging
import os
import threading
from functools import partial
from pathlib import Path
from typing import Final

from prism_agent import limits
from prism_agent.data.disks.block_map import map_of
from prism_agent.data.disks.disk import DISK
from prism_agent.data.disks.disk_copy import remove_disk
from prism_agent.data.disks.saved_machine import machine_of, pages_of, ticket_of
from prism_agent.data.disks.snapshot_disk import check_disk_limit, check_files_fit
from prism_agent.data.images.image import Image
from prism_agent.data.images.source import ImageSource
from prism_agent.errors import StartError
from prism_agent.reconciler.actions import PrepareRestore
from prism_agent.reconciler.model import BUSY
from prism_agent.runtime.base import Runtime
from prism_agent.sandboxes import usage
from prism_agent.sandboxes.handle import SandboxHandle, parse_spec
from prism_agent.sandboxes.history.histories import Histories
from prism_agent.sandboxes.monitor import kill
from prism_agent.sandboxes.pull import despite_outages
from prism_agent.sandboxes.state import AgentState, log_warning
from prism_agent.storage.record import Record
from prism_contract.backoff import Backoff
from prism_contract.errors import PrismError
from prism_contract.threads import run_in_thread
from prism_daemon_base import tracing
from prism_daemon_base.capabilities import Capability
from prism_daemon_base.objects import known_as

logger = logging.getLogger(__name__)

#: Polling interval for a sandbox whose pause or resume must end before its restore.
_POLL_INTERVAL_S: Final = 0.02
#: The old disk is kept open for this time, because freeing its blocks would delay the start.
_FREE_AFTER_S: Final = 1.0
_STOP_REASON: Final = "it was restored from a snapshot"


class RestoreHandler:
    """Performs `PrepareRestore` and `Discard` actions."""

    def __init__(self, state: AgentState, images: ImageSource, histories: Histories) -> None:
        self._histories = histories
        self._state = state
        self._images = images
        #: Preparations in progress, by sandbox ID.
        self._tasks: dict[str, asyncio.Task[None]] = {}

    # ── before the decision ──

    def prepare(self, action: PrepareRestore) -> None:
        """Start fetching the snapshot for a restore."""
        self.cancel(action.sandbox_id)
        if (group := self._state.batch.group) is not None:
            self._tasks[action.sandbox_id] = group.create_task(self._prepare(action))

    def cancel(self, sandbox_id: str) -> None:
        """Cancel the fetch of a sandbox's snapshot, if one is in progress."""
        if (task := self._tasks.pop(sandbox_id, None)) is not None:
            task.cancel()

    async def _prepare(self, action: PrepareRestore) -> None:
        state = self._state
        sandbox_id = action.sandbox_id
        pin = action.restore.pin
        failure = None
        try:
            spec = parse_spec(action.restore.spec)
            with tracing.sandbox_span("get snapshot", sandbox_id), known_as(spec.image):
                pull = partial(self._images.pull, pin, lambda _: None)
                found = self._images.find(pin)
                image: Image = await despite_outages(pull) if found is None else found
                history = self._histories.find(sandbox_id)
                if history is not None and not image.is_machine:
                    # Otherwise the sandbox would depend on the node that has the snapshot.
                    blobs = tuple(it.blob for it in reversed(image.saved))
                    await self._histories.layers.load_unless_in_log(
                        blobs, history.writer.stream.log, state.project_of(sandbox_id)
                    )
            check_disk_limit(image, spec)
            check_files_fit(image, spec)
            await self._check(sandbox_id, image)
        except (PrismError, StartError, OSError) as error:
            failure = str(error) or type(error).__name__
            logger.warning("restore failed", extra={"sandbox": sandbox_id, "error": failure})
        await self._histories.wait_for_files(sandbox_id)
        sandboxes = state.reconciler.sandboxes
        while sandbox_id in sandboxes and sandboxes[sandbox_id].phase in BUSY:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_INTERVAL_S)
        del self._tasks[sandbox_id]
        state.perform(state.reconciler.restore_prepared(sandbox_id, action.epoch, failure))

    async def _check(self, sandbox_id: str, image: Image) -> None:
        """Raise a StartError or an OSError if a sandbox could not start from a snapshot."""
        state = self._state
        handle = state.handles.get(sandbox_id)
        runtime = None if handle is None else state.runtimes.get(handle.record.runtime)
        if handle is None or runtime is None:
            raise StartError("it has never run on its node: start it first")
        state.journal.write(handle.record)  # fails if the node's disk is full
        has_files = image.saved or image.make_disk
        if not has_files or Capability.PROGRAMS not in runtime.capabilities:
            return
        # Taking the lock also waits for a snapshot that is in progress.
        async with handle.disk:
            is_machine = await runtime.check_and_mark_guest_disk(handle.record)
        if image.is_machine and not is_machine:
            raise StartError(
                "the snapshot is of a virtual machine, and the sandbox has the runtime "
                f"{runtime.name}: create a new sandbox from the snapshot"
            )
        if is_machine and image.make_guest_disk:  # its start needs all data
            await self._images.complete(image, lambda _: None)

    # ── after the decision ──

    def discard(self, sandbox_id: str) -> None:
        """Write the journal record of a sandbox, then remove its programs and its files."""
        handle = self._state.update_record(sandbox_id)
        if handle is not None:
            handle.update_spec()
            handle.is_resizing = False  # the next start sets the limits
            handle.disk.interrupt_copy()  # the processes cannot end while they wait for their disk
            self._state.batch.run_after_write(self._discard(handle))

    async def _discard(self, handle: SandboxHandle) -> None:
        """Remove the old disk, and retry until it is gone. A restarted agent repeats this."""
        state = self._state
        record = handle.record
        runtime = state.runtimes.get(record.runtime)
        with tracing.sandbox_span("discard files", record.sandbox_id):
            await self._disconnect(handle)
            backoff = Backoff(limits.DELETE_RETRY_S, limits.DELETE_RETRY_MAX_S)
            while True:
                try:
                    # After a crash of the machine, no older record may expect the old disk.
                    state.journal.write(record)
                    await run_in_thread(state.journal.sync)
                    async with handle.disk, handle.guest_lock:
                        if runtime is not None:
                            await self._kill(handle, runtime)
                        await self._remove_disk(record)
                    break
                except OSError as error:
                    log_warning("cannot discard the files of a sandbox yet", record, error)
                    await asyncio.sleep(backoff.next_s())
        handle.execs.is_saved = False
        if (history := self._histories.find(record.sandbox_id)) is not None:
            await history.writer.is_idle.wait()
        _forget_files(record)
        state.perform(state.reconciler.discarded(record.sandbox_id))

    async def _disconnect(self, handle: SandboxHandle) -> None:
        """End the file calls, forwards and execs of a sandbox."""
        monitor_task = handle.monitor_task
        handle.stop_monitoring()
        if monitor_task is not None:
            await asyncio.wait({monitor_task})  # it uses the guest
        if handle.running is not None:
            async with handle.disk:  # a copy uses the guest too
                handle.execs.begin_stop(_STOP_REASON)
                handle.lose_execs()
                handle.running.guest.close()
                handle.running = handle.end_reason = None
        await handle.connections.close(_STOP_REASON)

    async def _kill(self, handle: SandboxHandle, runtime: Runtime) -> None:
        usage.count_end(self._state, handle)
        await runtime.discard(handle.record)
        await kill(runtime, handle)

    async def _remove_disk(self, record: Record) -> None:
        with contextlib.ExitStack() as stack:
            disk = self._state.journal.directory(record.sandbox_id) / DISK
            if disk.is_file():
                stack.callback(close_later, os.open(disk, os.O_RDONLY | os.O_CLOEXEC))
            await run_in_thread(_remove_durably, disk)


def close_later(descriptor: int) -> None:
    """Close the descriptor of a removed disk after a delay, in a thread that does not delay exit.

    This uses no timer of the event loop, which could fire after the loop's executor has shut down.
    """
    timer = threading.Timer(_FREE_AFTER_S, os.close, (descriptor,))
    timer.daemon = True
    timer.start()


def _forget_files(record: Record) -> None:
    """Clear the record's fields about the old files, so that the next start uses the pin."""
    record.image = ""
    record.layers = ()
    record.resuming_epoch = 0


def _remove_durably(disk: Path) -> None:
    """Remove a disk durably, so that it does not reappear after a crash of the machine."""
    with contextlib.suppress(FileNotFoundError):  # a sandbox that has never run has no directory
        for path in (ticket_of(disk), machine_of(disk), pages_of(disk)):
            path.unlink(missing_ok=True)
        remove_disk(disk)
        map_of(disk).unlink(missing_ok=True)
        directory = os.open(disk.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)
