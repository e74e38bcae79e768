"""Writes all journal records that change in one iteration of the event loop together.

After that write, the operations that depend on it begin, and the leader gets its reports. So an
operation is always in the journal before the agent performs or reports it.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine

from prism_agent import limits
from prism_agent.storage.journal import Journal
from prism_agent.storage.record import Record
from prism_contract.threads import run_in_thread

logger = logging.getLogger(__name__)


class JournalBatch:
    """The journal changes of one event loop iteration, and the work that waits for them."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        #: The task group of `SandboxManager.run`, or None while that method does not run.
        self.group: asyncio.TaskGroup | None = None
        #: The scheduled call of `_flush`, or None if nothing has changed since the last flush.
        self._scheduled_flush: asyncio.Handle | None = None
        self._operations: list[Coroutine[None, None, None]] = []
        #: The callbacks to call after the write and after the sync, by sandbox ID and in order.
        self._after_write: dict[str, Callable[[str], None]] = {}
        self._after_sync: dict[str, Callable[[str], None]] = {}
        self._syncing = False

    def open(self, group: asyncio.TaskGroup) -> None:
        """Begin to run operations, as tasks of `group`."""
        self.group = group

    def close(self) -> None:
        """Write the batch, and drop all operations that have not begun."""
        self.group = None
        if self._scheduled_flush is not None:
            self._scheduled_flush.cancel()
            self._scheduled_flush = None
        self._write()
        for operation in self._operations:
            operation.close()
        self._operations.clear()

    def put(self, record: Record) -> None:
        """Add a record to the batch."""
        self._journal.put(record)
        self._schedule_flush()

    def forget(self, sandbox_id: str) -> None:
        """Remove the directory of a sandbox now, and its record with the batch. Raises OSError."""
        self._journal.forget(sandbox_id)
        self._schedule_flush()

    def run_after_write(self, operation: Coroutine[None, None, None]) -> None:
        """Run a coroutine after the batch is written.

        It also runs if the write fails: it must check `Journal.failure`.
        """
        if self.group is None:
            # The process is stopping. The next one continues from the journal.
            operation.close()
            return
        self._operations.append(operation)
        self._schedule_flush()

    def call_after_write(self, sandbox_id: str, call: Callable[[str], None]) -> None:
        """Call `call` with the ID after the write, instead of any earlier callback for this ID."""
        self._after_write[sandbox_id] = call
        self._schedule_flush()

    def call_after_sync(self, sandbox_id: str, call: Callable[[str], None]) -> None:
        """Call a function with the ID when everything written so far is durable."""
        self._after_sync[sandbox_id] = call
        self._start_sync()

    def _schedule_flush(self) -> None:
        if self._scheduled_flush is None and self.group is not None:
            self._scheduled_flush = asyncio.get_running_loop().call_soon(self._flush, self.group)

    def _flush(self, group: asyncio.TaskGroup) -> None:
        """Write the batch, then start the operations and callbacks that wait for the write."""
        self._scheduled_flush = None
        self._write()
        operations = self._operations
        self._operations = []
        for operation in operations:
            try:
                group.create_task(operation)
            except RuntimeError:  # the group is ending; the next process continues from the journal
                operation.close()
        calls = self._after_write
        self._after_write = {}
        for sandbox_id, call in calls.items():
            call(sandbox_id)

    def _write(self) -> None:
        try:
            self._journal.flush()
        except OSError as error:
            # A full disk must not end the agent. Sandboxes that are starting check for this error
            # and fail. Running sandboxes keep an older record until the next successful write.
            logger.warning("cannot write the journal", extra={"error": str(error)})
        if self._journal.needs_sync:
            self._start_sync()

    def _start_sync(self) -> None:
        if not self._syncing and self.group is not None:
            sync = self._sync()
            try:
                self.group.create_task(sync)
            except RuntimeError:  # the group is ending
                sync.close()
            else:
                self._syncing = True

    async def _sync(self) -> None:
        """Sync the journal until no callback waits. Waiting callbacks share one fsync."""
        try:
            while self._after_sync or self._journal.needs_sync:
                calls = self._after_sync
                self._after_sync = {}
                try:
                    await run_in_thread(self._journal.sync)
                except (OSError, RuntimeError) as error:
                    # RuntimeError: the system cannot start another thread.
                    self._after_sync = {**calls, **self._after_sync}
                    logger.warning("cannot sync the journal", extra={"error": str(error)})
                    await asyncio.sleep(limits.SYNC_RETRY_S)
                    continue
                for sandbox_id, call in calls.items():
                    call(sandbox_id)
        finally:
            self._syncing = False
