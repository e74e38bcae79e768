"""The agent's handle of one sandbox: its journal record, processes and connections."""

import asyncio
import contextlib
import functools
import threading
from array import array
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.runtime.guest import Footprint
from prism_agent.sandboxes.connections import Connections
from prism_agent.sandboxes.execs.context import RunningSandbox
from prism_agent.sandboxes.execs.manager import ExecManager
from prism_agent.storage.record import Record
from prism_contract.errors import PrismError
from prism_daemon_base.programs import MORE


@functools.lru_cache(maxsize=64)
def parse_spec(data: bytes) -> sandbox_pb2.SandboxSpec:
    """Return the spec that a record holds. Equal specs share one message: do not change it."""
    return sandbox_pb2.SandboxSpec.FromString(data)


@dataclass(slots=True)
class GracePeriod:
    """The time in which the programs of a sandbox can shut down gracefully."""

    length_s: float
    #: Loop time at which the remaining processes are killed.
    kill_at_s: float
    #: False while the stop waits for the files of a step. That time does not count.
    has_begun: bool = True
    #: Set when `length_s` or `kill_at_s` changes.
    shortened: asyncio.Event = field(default_factory=asyncio.Event)


@dataclass(slots=True)
class ReadyWait:
    """The wait for the readiness check after one start."""

    #: Whether all files are those of an image, so that no model can have broken the server.
    has_only_image: bool = False
    #: Held by the call that runs the check.
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    #: The used part of the timeout, and how much of that the sandbox has waited for a CPU.
    spent_s: float = 0.0
    cpu_wait_s: float = 0.0
    was_runnable: bool = False
    failure: PrismError | None = None
    #: The command that has ended the wait.
    request_id: str = ""


class DiskLock(asyncio.Lock):
    """Gives exclusive access to a sandbox's disk.

    It is held to start a guest on the disk or clean up after one, to copy the disk, and to read it
    while the sandbox is stopped. A copy can freeze the disk. Programs that write to it can then
    neither be paused nor end, and the supervisor may not answer. So a pause holds this lock too.
    """

    #: Setting this event ends the copy in progress. None if there is no copy.
    _stop_copy: threading.Event | None = None

    @property
    def is_copied(self) -> bool:
        """Whether a copy is in progress."""
        return self._stop_copy is not None

    @contextlib.contextmanager
    def copying(self) -> Iterator[threading.Event]:
        """Register a copy by the lock's holder.

        The copy must stop when the yielded event is set.
        """
        self._stop_copy = threading.Event()
        try:
            yield self._stop_copy
        finally:
            self._stop_copy = None

    def interrupt_copy(self) -> None:
        """End the copy that is in progress, if any."""
        if self._stop_copy is not None:
            self._stop_copy.set()


@dataclass(slots=True)
class SandboxHandle:
    """The agent's runtime state of one sandbox, in addition to the reconciler's `Sandbox`."""

    record: Record
    spec: sandbox_pb2.SandboxSpec
    #: Creates `execs` on first use: a sandbox without a supervisor never needs it.
    make_execs: Callable[["SandboxHandle"], ExecManager]
    #: `execs`, if it was created.
    execs_or_none: ExecManager | None = None
    running: RunningSandbox | None = None
    #: Whether the sandbox has processes. They are killed after `running` is cleared.
    has_processes: bool = False
    #: False if this agent has started its programs, and has never paused them.
    may_be_frozen: bool = True
    #: Whether the limits or the network rules of `spec` may not be in force yet.
    is_resizing: bool = False
    #: Whether a pull has made its disk from a snapshot, and no start has used that disk yet.
    has_unused_disk: bool = False
    #: The journal must be synced up to this position before the sandbox is reported as READY.
    start_position: int = 0
    #: The epoch whose stop has stored all files in the history; None if this agent knows of none.
    stored_epoch: int | None = None
    #: Waits until the processes of the sandbox end.
    monitor_task: asyncio.Task[None] | None = None
    #: Why the agent is killing all processes, as a reason code and a message. Otherwise None.
    end_reason: tuple[str, str] | None = None
    #: The message for the leader about failed reads of the image; empty if none has failed.
    failed_read: str | None = None
    #: The grace period of the stop in progress; None if there is none.
    grace: GracePeriod | None = None
    ready_wait: ReadyWait | None = None
    #: The commands of the processes that ended execs have left, as they were last listed.
    orphans: tuple[list[str], ...] = ([MORE],)
    #: The monotonic time when that list was begun.
    orphans_listed_s: float = 0.0
    #: The new files in /dev and the kinds of System V IPC that the same list has named.
    memory_objects: tuple[str, ...] = ()
    #: In a restorable sandbox: some paths in /dev/shm, as they were last listed.
    memory_files: tuple[str, ...] = (MORE,)
    #: The monotonic time when that list was begun.
    memory_files_listed_s: float = 0.0
    #: Code that needs both this lock and `guest_lock` must take this lock first.
    disk: DiskLock = field(default_factory=DiskLock)
    #: Held while the guest is frozen, thawed or resized, and while its end is handled.
    guest_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    connections: Connections = field(default_factory=Connections)
    #: The usage in the last hour. Each sample has four numbers: `time.time()`, CPU time in seconds,
    #: memory in bytes and disk space in bytes. An array needs a tenth of the memory of a list.
    usage_history: "array[float]" = field(default_factory=lambda: array("d"))

    @property
    def execs(self) -> ExecManager:
        """The execs of the sandbox."""
        return self.load_execs()

    def load_execs(self) -> ExecManager:
        """Return the execs. The first call adopts those of an earlier agent process."""
        if self.execs_or_none is None:
            self.execs_or_none = self.make_execs(self)
        return self.execs_or_none

    @property
    def footprint(self) -> Footprint | None:
        """Measures the sandbox's use of the node; None if it does not run, or is not measured."""
        return None if self.running is None else self.running.guest.footprint

    def update_spec(self) -> None:
        """Take the spec from the record, and pass it on to the execs."""
        self.spec = parse_spec(self.record.wanted.spec)
        if self.execs_or_none is not None:
            self.execs_or_none.spec = self.spec

    def lose_execs(self) -> None:
        """Mark the execs as ended, after the processes of the sandbox have ended."""
        if self.execs_or_none is not None:
            self.execs_or_none.mark_ended()

    def detach(self) -> None:
        """Close the connection to the supervisor. The sandbox keeps running."""
        if self.execs_or_none is not None:
            self.execs_or_none.detach()

    @property
    def wants_memory(self) -> bool:
        """Whether it continues the programs in its snapshot, which may be its own saved ones."""
        return self.record.wanted.resumes or not self.spec.without_memory

    def stop_monitoring(self) -> None:
        """Cancel the task that waits for the end of the sandbox."""
        if self.monitor_task is not None:
            self.monitor_task.cancel()
            self.monitor_task = None
