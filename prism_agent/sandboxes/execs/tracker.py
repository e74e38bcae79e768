"""Tracks the execs of one sandbox by the reports of its supervisor, until they end."""

import asyncio
import contextlib
import logging
import math
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from signal import SIGKILL
from typing import Final

from prism.sandbox.v1 import sandbox_pb2

from prism_agent import limits
from prism_agent.guest.supervisor import protocol
from prism_agent.guest.supervisor.client import SupervisorClient
from prism_agent.guest.supervisor.output_store import RingStore
from prism_agent.guest.supervisor.protocol import Event, Message, Reason, Request, State
from prism_agent.metrics import AgentMetrics
from prism_agent.runtime.guest import ExecChannel
from prism_agent.sandboxes.execs.activity import Activity
from prism_agent.sandboxes.execs.context import ExecContext, RunningSandbox
from prism_agent.sandboxes.execs.control import ExecControl
from prism_agent.sandboxes.execs.exec import Exec
from prism_agent.sandboxes.execs.launch import LISTER
from prism_agent.sandboxes.execs.meter import Meter
from prism_agent.sandboxes.execs.table import ExecTable
from prism_contract.errors import SandboxGoneError
from prism_contract.specs import SLEEPS
from prism_contract.threads import run_in_thread

logger = logging.getLogger(__name__)

#: An exit code of at least this value means that a signal has ended the exec.
_SIGNAL_EXIT_CODE_MIN: Final = 128


class ExecTracker(ExecControl):
    """Tracks execs, also those of an earlier agent process. Base class of `ExecManager`.

    Args:
        directory: The sandbox's directory on the host. Files of execs are below it.
        spec: The sandbox's spec. Each exec gets its environment variables.
        lease_left_s: Returns the seconds until the sandbox's lease ends; None means that it has no
            lease.
        metrics: The agent's metrics.
        failed_read: Returns why a read of the image has failed after the given wall clock time, or
            None if no read has failed.
        disconnect_grace_s: See `ExecControl`.
    """

    def __init__(
        self,
        directory: Path,
        spec: sandbox_pb2.SandboxSpec,
        lease_left_s: Callable[[], float | None],
        metrics: AgentMetrics,
        failed_read: Callable[[float], str | None],
        disconnect_grace_s: float,
    ) -> None:
        super().__init__(disconnect_grace_s)
        self.directory = directory / "execs"
        self.spec = spec
        #: The sandbox's processes and files; None before the first connection.
        self._running: RunningSandbox | None = None
        self._failed_read = failed_read
        self._metrics = metrics
        self._lease_left_s = lease_left_s
        #: Held while connecting. A second connection would make the supervisor drop the first.
        self._connecting = asyncio.Lock()
        #: The last client since the start of the sandbox, also if its connection is broken.
        self._last_client: SupervisorClient | None = None
        self._ring_store = RingStore(self.directory)
        self._table = ExecTable(self._ring_store)
        #: Numbers of the execs that the supervisor has reported while connecting. At most
        #: EXECS_MAX, the size of the supervisor's table.
        self._reported: set[int] = set()
        #: All processes of the sandbox have ended.
        self.ended = False
        self.ended_out_of_memory = False
        #: The processes have ended because they were saved, and will be resumed.
        self.is_saved = False
        #: The reason of the current or last stop. Empty if the sandbox has ended without one.
        self.stop_reason = ""
        #: The wall clock time at which the current stop began.
        self._stop_s = math.inf
        #: The cluster has caused the current stop.
        self._is_evicted = False
        #: The execs that were running when the sandbox began to end; None while it runs.
        self._ended_execs: list[Exec] | None = None
        #: Whether ended execs may have left processes.
        self.has_orphans = False
        #: The monotonic time when a command last ended by itself, and may have left processes.
        self.orphaned_s = -math.inf
        #: The values that requests have given to environment variables, which orphans may have as
        #: arguments. None if some are unknown.
        self.variables: set[str] | None = set()
        self._created_s = time.time()
        self.activity = Activity()
        #: In a restorable sandbox: the calls that still have to deliver the result of a command.
        self.owed_results: set[object] = set()
        self._meter = Meter()
        self._oom_kills_seen = 0
        #: The context of the execs that name no user, if it cannot change while the sandbox runs.
        self._default_context: ExecContext | None = None
        #: Whether the sandbox runs on while its node has no lease.
        self._is_without_clients = False
        #: Called when an exec begins, and when it has ended or is lost, before its record is saved.
        self.on_begin: Callable[[Exec], None] = lambda _: None
        self.on_end: Callable[[Exec], None] = lambda _: None
        #: Called instead of `on_end` if the exec has never run.
        self.on_drop: Callable[[Exec], None] = lambda _: None
        #: Called with True when an exec takes a place for a command, and with False to free it.
        self.on_place: Callable[[bool], None] = lambda _: None
        #: The execs that have a place: all running ones whose request is not in `_starting`.
        self._placed: set[Exec] = set()
        #: The number of calls that have a place to start a command, by request id.
        self._starting = Counter[str]()

    # ── connecting, and the end of the sandbox ──

    async def connect(
        self,
        running: RunningSandbox,
        since_s: float | None,
        on_open: Callable[[], None] = lambda: None,
    ) -> None:
        """Connect to the sandbox's supervisor, and adopt the execs that it reports.

        Args:
            running: The running sandbox.
            since_s: Wall clock time of the last use, for the idle timeout. None for a reconnect,
                which does not count as use, because a compromised guest kernel can break the
                connection at any time.
            on_open: Called when `link` can send on a new connection, before the supervisor answers.

        Raises:
            SandboxGoneError: The supervisor does not answer.
            OSError: This agent lacks descriptors, memory or disk space.
        """
        if since_s is not None:
            self.activity.reset(since_s)
            self._last_client = None
        self._running = running
        self._default_context = None
        self._meter.footprint = running.guest.footprint
        self._cpu.footprint = running.guest.cpu_footprint
        channel = running.guest.execs
        if channel is None:
            return
        async with self._connecting:
            if self.link.client is not None:
                return
            try:
                await self._connect(channel, on_open)
            except BaseException:
                # The task that monitors the sandbox tries again, or finds out that it has ended.
                self.link.close()
                self.link.disconnected.set()
                raise

    def reload(self) -> None:
        """Reload all execs from their files, after a saved sandbox was resumed."""
        self.detach()
        earlier = self._table
        self._table = ExecTable(self._ring_store)
        self._table.removals = earlier.removals
        self.stop_reason = ""

    async def _connect(self, channel: ExecChannel, on_open: Callable[[], None]) -> None:
        self.directory.mkdir(mode=0o700, exist_ok=True)
        self._ring_store.detect_location()
        self._reported.clear()
        client = SupervisorClient(self._on_event, self._on_lost)
        if self._last_client is not None:
            client.follow(self._last_client)
        self._last_client = client
        self.link.begin_connect(client)
        await self._wait_for_reports(client, channel.socket, on_open)
        # This does not await, so no exec is started before the existing ones are adopted.
        self._complete_connect(client, channel)

    async def _wait_for_reports(
        self, client: SupervisorClient, control_socket: Path, on_open: Callable[[], None]
    ) -> None:
        """Connect, and wait until the supervisor has reported all its execs."""

        def opened() -> None:
            self._send_lease()
            on_open()

        hello = await client.connect(control_socket, opened)
        try:
            async with asyncio.timeout(limits.SUPERVISOR_TIMEOUT_S):
                while client.connected and len(self._reported) < hello.b:
                    await self.changed.wait()
        except TimeoutError:
            raise SandboxGoneError("the sandbox's supervisor does not report its execs") from None
        if not client.connected:
            raise SandboxGoneError("the sandbox ended")

    def _send_lease(self) -> None:
        """Send the lease without waiting for HELLO, so that a silent guest cannot evade it."""
        left_s = self._lease_left_s()
        if left_s is not None:
            self.link.set_lease(left_s)

    def _complete_connect(self, client: SupervisorClient, channel: ExecChannel) -> None:
        """Send the limits to the supervisor, and adopt the existing execs."""
        channel.on_connected(self._ring_store.directory)
        self._channel = channel
        self._oom_kills_seen = self._oom_kills()
        self.link.complete_connect(client)
        self.ended = self.is_saved = False
        self._stop_s = math.inf
        self._ended_execs = None
        self.has_orphans = bool(self._table.all())
        bounds = self.spec.limits
        client.send(
            Message(Request.LIMITS, 0, bounds.open_files_max, bounds.output_bytes_per_second)
        )
        for exec_ in self._table.all():
            self._adopt_exec(exec_)
            self._update_place(exec_)
            exec_.notify()
            if exec_.record.has_variables and exec_.record.start_time_s < self._created_s:
                self.variables = None
        self.notify()

    def _adopt_exec(self, exec_: Exec) -> None:
        """Determine whether an exec still runs, has ended, was lost, or was never started."""
        is_new = exec_.header is None
        header = exec_.refresh()
        if header is not None and header.state >= State.EXITED:
            if is_new and self._is_use(exec_):
                self.activity.record_use(header.exit_s)
            self.settle(exec_)
            # If the supervisor still reports it, background processes have its pipes open, or the
            # FORGET request was not handled yet.
            exec_.removed_by_supervisor |= exec_.record.number not in self._reported
            if exec_.may_wait_for_clients:
                self._restore_window(exec_)
        elif exec_.record.number in self._reported:
            self._restore_window(exec_)
            self._send_size(exec_)
            self._cpu.watch(exec_)
            if is_new:
                self._overdue.expect_time_limit(exec_)
        elif header is None and exec_.record.settled:
            # It ran, and its output was deleted since. It must not run again.
            exec_.lost = True
        elif header is None or header.state is State.NEW:
            # The supervisor serves one connection at a time. So an exec that it does not report now
            # was never started, and cannot start later. The request may run again; `start` does
            # that if a client still waits for it.
            self._drop(exec_)
            exec_.not_received = True
        else:
            exec_.lost = True
            self._meter.forget(exec_)
            self._cpu.forget(exec_)

    def _on_lost(self) -> None:
        self.link.mark_disconnected()
        self.notify()

    def _drop(self, exec_: Exec) -> None:
        """Forget an exec that never ran."""
        self._table.drop(exec_)
        self._update_place(exec_)
        self._overdue.forget(exec_)
        self._meter.forget(exec_)
        self._cpu.forget(exec_)
        self.on_drop(exec_)

    def _update_place(self, exec_: Exec) -> None:
        """Take or free the place of an exec, after it has begun, ended or left the table."""
        runs = exec_.running and self._table.find_number(exec_.record.number) is exec_
        if not runs or exec_.record.request_id in self._starting:
            self._free_place(exec_)
        elif exec_ not in self._placed:
            self._placed.add(exec_)
            self.on_place(True)

    def _free_place(self, exec_: Exec) -> None:
        if exec_ in self._placed:
            self._placed.remove(exec_)
            self.on_place(False)

    def detach(self) -> None:
        """Close the connection to the supervisor. The sandbox and its execs continue."""
        self._disconnect()
        for exec_ in self._table.running():
            self._meter.forget(exec_)

    def _disconnect(self) -> None:
        self.link.close()
        self._overdue.clear()
        self._table.save()
        for exec_ in self._table.all():
            exec_.input.close()
            self._cancel_timers(exec_)
            self._cpu.forget(exec_)
            self._free_place(exec_)

    def begin_stop(self, reason: str, *, is_evicted: bool = False) -> None:
        """Record that the sandbox is being stopped, and that this ends its execs.

        Args:
            reason: An explanation for users; empty means that the stop was requested.
            is_evicted: A drain or a preemption has caused the stop.
        """
        self._is_evicted = is_evicted
        self.stop_reason = reason or "it was stopped or deleted"
        self._ended_execs = self.last_running()
        self._stop_s = time.time()

    def mark_ended(self, out_of_memory: bool = False) -> None:
        """Record that all processes of the sandbox have ended.

        Execs whose exit status is not in their ring are lost.

        Args:
            out_of_memory: They ended because the sandbox had used up its memory.
        """
        if self._ended_execs is None:
            self.stop_reason = ""  # it belongs to an earlier stop
        self._ended_execs = self.last_running()
        self.ended = True
        self.ended_out_of_memory = out_of_memory
        self._disconnect()
        for exec_ in self._table.all():
            exec_.session = None  # the next start can have other files
            if not exec_.running:
                if exec_.header is not None and exec_.header.state >= State.EXITED:
                    self.settle(exec_)  # `Exec.info` can see the end before it is reported
                # Readers must not wait for the rest of its output. After a resume, they would not
                # get it either, because `reload` replaces this object.
                exec_.removed_by_supervisor = True
                exec_.notify()
                continue
            header = exec_.refresh()
            if header is not None and header.state >= State.EXITED:
                self.settle(exec_)
                exec_.removed_by_supervisor = True
            else:
                exec_.lost = True
                self._meter.forget(exec_)
                if not self.is_saved:
                    self._metrics.execs_with_result("lost").inc()
                    self.on_end(exec_)
                if exec_.record.step:
                    self._table.save(exec_)
            exec_.notify()
        self.notify()

    def mark_saved(self) -> None:
        """Record that all processes are saved. Their clients attach again after the resume."""
        self.is_saved = True
        self.mark_ended()

    async def move_output_to_disk(self) -> None:
        """Move the output of a failed sandbox from memory to the disk.

        The control plane assumes that a failed sandbox uses no memory. All its processes must have
        ended.
        """
        self._ring_store.detect_location()
        if not self._ring_store.in_memory:
            return
        try:
            await run_in_thread(self._ring_store.move_output_to_disk)
        except OSError as error:
            logger.warning(
                "cannot free the memory of a failed sandbox",
                extra={"path": str(self.directory), "error": str(error)},
            )
        for exec_ in self._table.all():
            exec_.ring_path = self._ring_store.ring(exec_.record.number)

    # ── while the node has no lease ──

    def mark_frozen(self) -> None:
        """Record that the node has frozen the running execs, so a failure is not their fault."""
        self._mark_held_up(self._table.running())

    @contextlib.contextmanager
    def without_clients(self) -> Iterator[None]:
        """Let the execs run on in a block in which no client can reach them.

        The sandbox is not idle meanwhile. An exec that may have waited for its client counts as
        frozen.
        """
        self._is_without_clients = True
        try:
            with self.activity.in_use():
                yield
        finally:
            self._is_without_clients = False
            self._mark_held_up([it for it in self._table.running() if it.needs_client()])

    def _mark_held_up(self, execs: Iterable[Exec]) -> None:
        for exec_ in list(execs):
            if not (exec_.record.settled or exec_.record.held_up):
                exec_.record.held_up = True
                self._table.save(exec_)

    # ── use ──

    @property
    def busy(self) -> bool:
        """Whether an exec uses the sandbox, a client follows one, or a call is in progress."""
        activity = self.activity
        # A silent connection prevents only a delete. Otherwise its client can connect again.
        sleeps = self.spec.on_idle in SLEEPS
        if activity.in_call or (activity.owes_answer if sleeps else activity.has_connections):
            return True
        return any(
            (exec_.readers and not exec_.record.exec_id.startswith(LISTER))
            or (exec_.running and self._is_use(exec_))
            for exec_ in self._table.all()
        )

    def _is_use(self, exec_: Exec) -> bool:
        """Return whether an exec counts as use of the sandbox while no client follows it."""
        record = exec_.record
        if record.exec_id.startswith(LISTER):  # programs can cause lists, with marks
            return False
        # A delete would lose the work of any command. A stop or a pause does not wait for servers.
        ends_by_itself = record.kill_on_disconnect or record.timeout_s > 0
        return ends_by_itself or self.spec.on_idle not in SLEEPS

    def idle_s(self) -> float:
        """Return the time since the sandbox was last used; 0 while it is in use."""
        return 0.0 if self.busy else self.activity.idle_s()

    def _oom_kills(self) -> int:
        return 0 if self._running is None else self._running.guest.oom_kills()

    def ran_out_of_memory(self) -> bool:
        """Return whether the kernel killed a process other than an exec for lack of memory."""
        return self._oom_kills() > self._oom_kills_seen

    # ── events ──

    def _on_event(self, message: Message) -> None:
        exec_ = self._table.find_number(message.exec_number)
        if message.kind == Event.ERROR:
            if message.b == Request.EXEC and exec_ is not None:
                exec_.start_errno = message.a
                # Its caller may be gone. A compromised supervisor must not remove an exec that ran.
                if exec_.header is None or exec_.header.state is State.NEW:
                    self._drop(exec_)
                exec_.notify()
            return
        if self.link.client is None and len(self._reported) < protocol.EXECS_MAX:
            self._reported.add(message.exec_number)
        self.notify()
        state, open_pipes = protocol.decode_update(message.b)
        is_over = state is State.DRAINED and (exec_ is None or not open_pipes)
        if exec_ is not None:
            exec_.refresh()
            if state >= State.EXITED:
                self.settle(exec_)
            exec_.removed_by_supervisor |= is_over
            exec_.notify()
        if is_over and message.kind != Event.REMOVED:
            self.link.send(Message(Request.FORGET, message.exec_number))

    def settle(self, exec_: Exec) -> None:
        """Record the end of an exec. Calls after the first one do nothing.

        The exec ran out of memory if it got a SIGKILL that nobody requested, and the guest counts
        more such kills than at its start.
        """
        header = exec_.header
        record = exec_.record
        if record.settled or header is None:
            return
        record.settled = True
        self.has_orphans = header.has_orphans
        self._overdue.forget(exec_)
        killed = header.signal == SIGKILL or header.exit_code == 128 + SIGKILL
        oom_kills = self._oom_kills()
        record.usage = self._meter.end(exec_, max(0, oom_kills - record.oom_kills))
        cpu_wait_s = self._cpu.end(exec_, header)
        if killed and header.reason is Reason.NONE and not header.killed:
            record.out_of_memory = oom_kills > record.oom_kills
            self._oom_kills_seen = max(self._oom_kills_seen, oom_kills)
        record.data_unavailable = bool(self._failed_read(record.start_time_s))
        record.held_up |= self._is_without_clients and exec_.needs_client()
        # A program that handles the signal of a requested stop and exits normally does not count as
        # interrupted. After an eviction, its status would pass for the result of its work.
        is_cut_off = self._is_evicted or header.exit_code >= _SIGNAL_EXIT_CODE_MIN
        record.interrupted = header.exit_s >= self._stop_s and is_cut_off
        if self._is_use(exec_):
            self.activity.record_use(header.exit_s)
        is_lister = record.exec_id.startswith(LISTER)
        if header.has_orphans and self._ended_execs is None and not is_lister:
            self.orphaned_s = time.monotonic()
        exec_.input.close()
        self._metrics.execs_with_result(exec_.result()).inc()
        if not record.detached:
            # The guest has written the time of the exit, and can lie.
            run_s = max(0, min(time.time(), header.exit_s) - record.start_time_s)
            self._metrics.command_s += run_s
            self._metrics.cpu_wait_s += cpu_wait_s
            self._metrics.cpu_limited_s += run_s if self._cpu.was_at_limit(exec_, run_s) else 0
        self.on_end(exec_)
        self._table.save(exec_)
        self._free_place(exec_)

    # ── looking up ──

    def last_running(self) -> list[Exec]:
        """Return the running execs, or those that the end of the sandbox has interrupted."""
        if self._ended_execs is not None:
            return self._ended_execs
        return [it for it in self._table.running() if not it.record.settled]

    def get(self, exec_id: str) -> Exec:
        """Return the exec with this id.

        Raises:
            NotFoundError: There is no such exec in the sandbox.
        """
        return self._table.get(exec_id)

    def find(self, exec_id: str) -> Exec | None:
        """Return the exec with this id, or None."""
        return self._table.find(exec_id)

    def listed(self, *, with_helpers: bool) -> list[Exec]:
        """Return the execs in the order of their start, with or without helper execs."""
        return [each for each in self._table.all() if with_helpers or not each.record.helper]
