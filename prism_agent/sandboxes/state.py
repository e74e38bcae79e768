"""The state that the start, stop, pause and resize handlers share: the sandboxes on this node.

Each handler gets its other dependencies as arguments from `SandboxManager`.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Mapping

from prism.sandbox.v1.sandbox_pb2 import ON_IDLE_PAUSE

from prism_agent.guest.ports.forward import idle_connection_error
from prism_agent.reconciler.actions import Action
from prism_agent.reconciler.core import Reconciler
from prism_agent.reconciler.model import IDLE_TIMEOUT, UP, Phase
from prism_agent.runtime.base import Runtime
from prism_agent.runtime.guest import Footprint
from prism_agent.sandboxes.batch import JournalBatch
from prism_agent.sandboxes.execs.manager import ExecManager
from prism_agent.sandboxes.expiry import ExpiryTimer
from prism_agent.sandboxes.fence import Fence
from prism_agent.sandboxes.handle import SandboxHandle, parse_spec
from prism_agent.sandboxes.leases import Leases
from prism_agent.storage.journal import Journal, boot_id
from prism_agent.storage.record import Record
from prism_agent.storage.usage_ledger import FILE as LEDGER
from prism_agent.storage.usage_ledger import UsageLedger
from prism_contract.specs import SLEEPS

logger = logging.getLogger(__name__)


def log_warning(message: str, record: Record, error: Exception) -> None:
    """Log an error after which the agent retries, or continues without the failed step."""
    logger.warning(message, extra={"sandbox": record.sandbox_id, "error": str(error)})


class AgentState:
    """The sandboxes on this node: the reconciler, their handles, and their journal records.

    Args:
        journal: Stores the sandbox records.
        runtimes: All runtimes, by name: needed to end sandboxes of an earlier agent process.
        reconciler: Decides which actions to perform.
        perform: Starts the actions that the reconciler returns.
        make_execs: Returns the execs of a new handle.
    """

    def __init__(
        self,
        journal: Journal,
        runtimes: Mapping[str, Runtime],
        reconciler: Reconciler,
        perform: Callable[[Iterable[Action]], None],
        make_execs: Callable[[SandboxHandle], ExecManager],
    ) -> None:
        self.journal = journal
        self.batch = JournalBatch(journal)
        self.runtimes = runtimes
        self.reconciler = reconciler
        self.perform = perform
        self.handles: dict[str, SandboxHandle] = {}
        self.leases = Leases(self.handles)
        self.fence = Fence(reconciler, self.leases)
        self.expiry = ExpiryTimer(self.handles, self._expire, self.leases.since_stall_s)
        #: The resource usage of each project's sandboxes, for billing.
        self.ledger = UsageLedger(journal.path.with_name(LEDGER), boot_id())
        self._make_execs = make_execs
        #: Called with each new handle, and with the ID of a sandbox whose handle is removed.
        self.on_add: Callable[[SandboxHandle], None] = lambda _: None
        self.on_forget: Callable[[str], None] = lambda _: None

    def open(self, group: asyncio.TaskGroup) -> None:
        """Begin to run operations, as tasks of `group`."""
        self.batch.open(group)
        self.expiry.open()

    def close(self) -> None:
        """Write the current journal batch, and drop all operations that have not begun.

        Sandboxes keep running. The next agent process continues from the journal.
        """
        self.expiry.close()
        self.batch.close()
        for handle in self.handles.values():
            handle.stop_monitoring()
            handle.detach()
            if handle.running is not None:
                handle.running.guest.close()

    def add_handle(self, record: Record) -> SandboxHandle:
        """Create the handle of a sandbox and add it to `handles`."""
        handle = SandboxHandle(record, parse_spec(record.wanted.spec), self._make_execs)
        self.handles[record.sandbox_id] = handle
        self.on_add(handle)
        return handle

    async def is_machine(self, handle: SandboxHandle) -> bool:
        """Return whether only a sandbox's own kernel may mount its disk. Raises an OSError."""
        runtime = self.runtimes.get(handle.record.runtime)
        return runtime is not None and await runtime.check_and_mark_guest_disk(handle.record)

    def project_of(self, sandbox_id: str) -> str:
        """Return the project of a sandbox; empty means the default project."""
        sandbox = self.reconciler.sandboxes.get(sandbox_id)
        return "" if sandbox is None else sandbox.wanted.project

    def footprints(self) -> list[tuple[SandboxHandle, Footprint]]:
        """Return the sandboxes for which `runs_programs` holds, and whose footprint is known."""
        return [
            (handle, footprint)
            for sandbox_id, handle in self.handles.items()
            if (footprint := handle.footprint) is not None and self.runs_programs(sandbox_id)
        ]

    def runs_programs(self, sandbox_id: str) -> bool:
        """Return whether a sandbox is up, or in the grace period of a stop, which can be long."""
        sandbox = self.reconciler.sandboxes.get(sandbox_id)
        handle = self.handles.get(sandbox_id)
        if sandbox is None or handle is None or handle.running is None:
            return False
        return sandbox.phase in UP or sandbox.phase in (Phase.STOPPING, Phase.DELETING)

    def _expire(self, sandbox_id: str, reason: str, message: str) -> None:
        handle = self.handles[sandbox_id]
        if reason != IDLE_TIMEOUT or handle.spec.on_idle not in SLEEPS:
            self.perform(self.reconciler.expired(sandbox_id, reason, message))
            return
        pauses = handle.spec.on_idle == ON_IDLE_PAUSE
        if actions := self.reconciler.idled(sandbox_id, message, pauses=pauses):
            # Only a new connection wakes the sandbox. Data on an old one would get no answer.
            handle.execs.activity.forget_connections()
            for forward in list(handle.connections.forwards):
                forward.fail(idle_connection_error())
            self.perform(actions)

    def forget(self, sandbox_id: str) -> None:
        """Remove the handle, directory and journal record of a deleted sandbox, if any."""
        handle = self.handles.pop(sandbox_id, None)
        if handle is None:
            return
        self.expiry.remove(sandbox_id)
        self.on_forget(sandbox_id)
        for listener in list(handle.connections.listeners.values()):
            listener.close()
        try:
            self.batch.forget(sandbox_id)
        except OSError as error:
            # The disk fails. Keep the record, so that the next agent process tries again. The
            # runtime has already cleared its own state, which another sandbox may get now.
            self.batch.put(handle.record)
            log_warning("cannot remove a sandbox's directory", handle.record, error)

    async def record_failure(self, handle: SandboxHandle, reason: str, message: str) -> None:
        """Write to the journal that a sandbox has failed, then move its output to the disk.

        No process of the sandbox may be running.
        """
        record = handle.record
        record.phase = Phase.FAILED
        record.phase_time_s = time.time()
        record.reason = reason
        record.message = message
        try:
            self.journal.write(record)
        except OSError as error:
            log_warning(
                "cannot record a sandbox's failure; its output stays in memory", record, error
            )
            return
        await handle.execs.move_output_to_disk()

    def update_record(self, sandbox_id: str) -> SandboxHandle | None:
        """Copy the reconciler's view of a sandbox into its record, and queue the record.

        Returns:
            The handle, which is created if needed. None: the sandbox is unknown, or it is queued or
            deleted and has no record.
        """
        sandbox = self.reconciler.sandboxes.get(sandbox_id)
        handle = self.handles.get(sandbox_id)
        if sandbox is None:
            return None
        if handle is not None and handle.record.placed_epoch != sandbox.placed_epoch:
            # The handle belongs to a deleted placement that the leader has not acknowledged yet.
            # The new placement must not inherit anything from it, such as its execs.
            self.forget(sandbox_id)
            handle = None
        is_new = handle is None
        if handle is None:
            if sandbox.phase in (Phase.QUEUED, Phase.DELETED):
                return None
            moved_s = time.time() if sandbox.wanted.is_recovering else 0.0
            handle = self.add_handle(Record(sandbox.wanted, sandbox.phase, moved_s=moved_s))
        record = handle.record
        old_phase = record.phase
        if record.update(sandbox) or is_new:
            if is_new or record.phase is not old_phase:
                record.phase_time_s = time.time()
                if record.phase is Phase.READY and handle.execs_or_none is not None:
                    # A slow start, a pause or a failed pause does not use up the idle timeout.
                    handle.execs_or_none.activity.touch()
            self.batch.put(record)
        return handle
