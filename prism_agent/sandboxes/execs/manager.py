"""Starts the execs of one sandbox."""

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from signal import SIGKILL
from typing import Final

from prism.sandbox.v1 import sandbox_pb2

from prism_agent import limits
from prism_agent.data.images.image import ImageConfig
from prism_agent.guest.supervisor.protocol import Message, Request
from prism_agent.metrics import AgentMetrics
from prism_agent.network.proxy.trust import trust_options, trust_variables
from prism_agent.runtime.guest import ROOT
from prism_agent.sandboxes.execs.context import ExecContext, find_context
from prism_agent.sandboxes.execs.exec import Exec, ExecRecord, request_digest, truncate_argv
from prism_agent.sandboxes.execs.launch import LISTER, launch, start_error
from prism_agent.sandboxes.execs.session import in_session, write_status
from prism_agent.sandboxes.execs.start_command import (
    MAIN_ID,
    main_request,
    stop_signal,
    with_image_command,
)
from prism_agent.sandboxes.execs.tracker import ExecTracker
from prism_agent.secret_store import SecretStore
from prism_contract.errors import QueueFullError, SandboxGoneError
from prism_contract.limits import DISCONNECT_GRACE_S
from prism_contract.names import generate_id
from prism_contract.reasons import BY_SANDBOX

_SILENT: Final = "the sandbox's supervisor does not answer"
#: Five periods of the CPU limit.
_THROTTLING_SAMPLE_S: Final = 0.5
#: How long a call waits for a late exec that cannot be withdrawn any more.
_TAKEN_TIMEOUT_S: Final = 60.0
#: The exec of a cancelled call is late after this time. A broken connection also cancels calls, and
#: their withdrawal should not race with a supervisor that is simply starting them.
_CANCEL_GRACE_S: Final = 0.5


class ExecManager(ExecTracker):
    """Starts the execs of one sandbox.

    Each request is run once, even if it is repeated after a restart of the agent. `secrets` has the
    secrets of all sandboxes; see `ExecTracker` for the other arguments.
    """

    def __init__(
        self,
        directory: Path,
        spec: sandbox_pb2.SandboxSpec,
        lease_left_s: Callable[[], float | None],
        metrics: AgentMetrics,
        secrets: SecretStore | None = None,
        failed_read: Callable[[float], str | None] = lambda _: None,
        disconnect_grace_s: float = DISCONNECT_GRACE_S,
    ) -> None:
        super().__init__(directory, spec, lease_left_s, metrics, failed_read, disconnect_grace_s)
        self._secrets = secrets or SecretStore()

    async def start(self, start: sandbox_pb2.ExecStart, exec_id: str = "") -> Exec:
        """Run a command, or return the exec that an earlier copy of the request started.

        After a cancellation, the command is withdrawn unless its start begins at once.

        Args:
            start: The request.
            exec_id: The id of the exec; empty means a new one.

        Raises:
            QueueFullError: The sandbox cannot run another exec now.
            RequestIdReusedError: A different request with the same id started an exec.
            SandboxGoneError: The sandbox has ended, or its supervisor does not answer. The command
                is withdrawn.
        """
        end_s = asyncio.get_running_loop().time() + limits.SUPERVISOR_TIMEOUT_S
        exec_: Exec | None = None
        try:
            while exec_ is None or exec_.not_received:
                context = None if start.user or start.groups else self._default_context
                if context is None or self.link.client is None:
                    async with asyncio.timeout_at(end_s):
                        context = await self._prepare(start)
                exec_ = self._table.find_request(start)
                if exec_ is None and context is not None:
                    exec_ = self._launch(start, exec_id, context)
                if exec_ is not None:
                    await self._wait_for_supervisor(exec_, end_s)
        except (TimeoutError, SandboxGoneError) as error:
            if exec_ is None or not await self._starts_after_all(exec_):
                raise (
                    SandboxGoneError(_SILENT) if isinstance(error, TimeoutError) else error
                ) from None
        except asyncio.CancelledError:
            # Nobody would learn of its start. A repeated request sends the command again.
            if exec_ is not None:
                asyncio.get_running_loop().call_later(_CANCEL_GRACE_S, self._withdraw, exec_)
            raise
        if exec_.start_errno:
            raise start_error(exec_.start_errno, exec_.record)
        return exec_

    async def _starts_after_all(self, exec_: Exec) -> bool:
        """Withdraw a late exec. If the supervisor has just taken it, wait for its start instead."""
        if exec_.not_received or self._channel is None or self._withdraw(exec_):
            return False
        with suppress(TimeoutError):
            end_s = asyncio.get_running_loop().time() + _TAKEN_TIMEOUT_S
            await self._wait_for_start(exec_, end_s)
            return not exec_.not_received
        # For a supervisor that has stalled in the middle of the start.
        self.link.send(Message(Request.SIGNAL, exec_.record.number, SIGKILL))
        return False

    def _withdraw(self, exec_: Exec) -> bool:
        """Drop an exec unless the supervisor has taken it, and return whether it was dropped."""
        number = exec_.record.number
        if exec_.header or exec_.start_errno or exec_.lost or exec_.not_received:
            return False
        if self._channel is None or not self._channel.withdraw(number, exec_.ring_path):
            return False
        self._cancel_timers(exec_)
        self._drop(exec_)
        exec_.not_received = True
        exec_.notify()
        # For the supervisor of an earlier release, which does not notice that.
        self.link.send(Message(Request.SIGNAL, number, SIGKILL))
        return True

    async def _wait_for_supervisor(self, exec_: Exec, end_s: float) -> None:
        """Like `_wait_for_start`, but blame programs that take the supervisor's CPU time."""
        try:
            await self._wait_for_start(exec_, end_s)
        except TimeoutError:
            if (footprint := self._meter.footprint) is None:
                raise
            # The CPU time itself says little: after a burst, the kernel gives none for seconds.
            before_s = footprint.throttled_s()
            try:
                now_s = asyncio.get_running_loop().time()
                await self._wait_for_start(exec_, now_s + _THROTTLING_SAMPLE_S)
            except TimeoutError:
                is_throttled = footprint.throttled_s() - before_s > _THROTTLING_SAMPLE_S / 2
                had_time = time.time() - exec_.record.start_time_s >= limits.SUPERVISOR_TIMEOUT_S
                was_reachable = self.link.client is not None and not exec_.record.held_up
                if not (is_throttled and had_time and was_reachable):
                    raise
                text = f"{_SILENT}, because the programs have used up its CPU time"
                raise SandboxGoneError(text, metadata=BY_SANDBOX) from None
            if exec_.not_received:  # it is too late to send it again
                raise

    def keeping_output(self, start: sandbox_pb2.ExecStart) -> AbstractContextManager[None]:
        """Keep the output of a request during a block. A request without an id gets one.

        Hundreds of other execs can end while a call waits for its turn, before its first read.
        """
        start.request_id = start.request_id or generate_id("rq")
        return self._table.keeping_output(start.request_id)

    def has_request(self, start: sandbox_pb2.ExecStart) -> bool:
        """Return whether an earlier copy of a request has started an exec. Raises like `start`."""
        return self._table.find_request(start) is not None

    @contextmanager
    def starting(self, start: sandbox_pb2.ExecStart) -> Iterator[None]:
        """Let a request's exec use the place of its call during a block, and then take its own."""
        request_id = start.request_id = start.request_id or generate_id("rq")
        self._starting[request_id] += 1
        try:
            yield
        finally:
            if others := self._starting.pop(request_id) - 1:
                self._starting[request_id] = others
            if (exec_ := self._table.find_request_id(request_id)) is not None:
                self._update_place(exec_)

    async def start_main(self) -> Exec:
        """Start the command of the sandbox's image as the exec `main`, and return this exec.

        If the program could not be executed, the exec's header has the reason. The exec `main` of
        an earlier start of the sandbox gets another id, and keeps its output.

        Raises:
            PrismError: The image has no command, or it cannot be started; see `start`.
        """
        request = main_request(self.spec, self._image_config())
        request.request_id = generate_id("rq")
        self._table.rename(MAIN_ID, generate_id("ex"))
        return await self.start(request, MAIN_ID)

    def start_lister(self, *arguments: str) -> Exec:
        """Start an exec that lists the processes, or a directory. It needs no program file."""
        start = sandbox_pb2.ExecStart(argv=[LISTER, *arguments], detach=True, helper=True)
        return self._launch(start, generate_id(LISTER), ExecContext(ROOT, "/", {}, {}))

    def discard(self, exec_: Exec) -> None:
        """Kill and forget an exec of the agent, so that it displaces no exec of a client."""
        if exec_.running:
            self.link.send(Message(Request.SIGNAL, exec_.record.number, SIGKILL))
        self._meter.forget(exec_)
        self._table.remove(exec_)
        self._free_place(exec_)

    def _image_config(self) -> ImageConfig:
        return self._running.config if self._running is not None else ImageConfig()

    def signal_main(self) -> Exec | None:
        """Send the image's stop signal to the command of the image, and return its exec.

        Returns:
            None if the command does not run.
        """
        main = self._table.find(MAIN_ID)
        if main is None or not main.running or self._running is None:
            return None
        number = stop_signal(self._running.config)
        # Signal only the first process. A database cannot shut down cleanly if its workers end
        # before it.
        self.link.send(Message(Request.SIGNAL, main.record.number, number, 1))
        return main

    async def _prepare(self, start: sandbox_pb2.ExecStart) -> ExecContext | None:
        """Wait for the connection, and return the context of a request; None if it has run."""
        await self._secrets.wait(self.spec)
        context = None
        while True:
            # While the agent reconnects, it cannot know whether this request has run.
            while self.link.client is None and not self.ended:
                await self.changed.wait()
            if context is not None or self._table.find_request(start) is not None:
                return context
            context = await self._find_context(start)

    async def _find_context(self, start: sandbox_pb2.ExecStart) -> ExecContext:
        variables = {
            **trust_variables(self.spec),
            **self.spec.env,
            **self._secrets.environment(self.spec),
        }
        options = trust_options(self.spec)
        context = await find_context(self._running, start.user, variables, start.groups, options)
        if not (start.user or start.groups or self._image_config().user or self.spec.secrets):
            self._default_context = context
        return context

    def _launch(self, start: sandbox_pb2.ExecStart, exec_id: str, context: ExecContext) -> Exec:
        """Write the record of a new exec, then send it to the supervisor.

        This does not await, so a repeated request cannot start a second exec meanwhile.
        """
        if self.link.client is None or self._channel is None:
            raise SandboxGoneError("the sandbox ended")
        self._table.prune()
        running = self._table.running()
        if len(running) >= limits.EXECS_RUNNING_MAX + limits.EXECS_RESERVED:
            text = f"{len(running)} execs already run in this sandbox, the maximum"
            raise QueueFullError(text, retry_after_s=1.0)
        digest = request_digest(start)
        has_variables = self._remember_variables(start)
        session = None
        if start.image_command:
            start = with_image_command(start, self.spec.image, self._image_config())
        elif start.session:
            session = f"{context.user.uid}/{start.session}"
            secrets = self._secrets.readable(self.spec)
            start = in_session(start, context, secrets, self._last_status(session))
        record = ExecRecord(
            exec_id=exec_id or generate_id("ex"),
            number=self._table.next_number,
            request_id=start.request_id or generate_id("rq"),
            digest=digest,
            argv=truncate_argv(start.listed_argv[:] or start.argv[:], limits.ARGV_KEPT_MAX),
            start_time_s=time.time(),
            oom_kills=self._oom_kills(),
            stdin=start.stdin,
            terminal=start.HasField("terminal"),
            kill_on_disconnect=start.on_disconnect == sandbox_pb2.ON_DISCONNECT_KILL,
            helper=start.helper,
            omit_from_logs=start.omit_from_logs,
            detached=start.detach,
            restarts=start.restarts and self.spec.on_node_loss == sandbox_pb2.ON_NODE_LOSS_RESTORE,
            resumes=start.resumes,
            has_variables=has_variables,
            timeout_s=start.timeout.ToNanoseconds() / 1e9 if start.HasField("timeout") else 0.0,
            cpu_time_ns=start.cpu_time.ToNanoseconds() if start.HasField("cpu_time") else 0,
        )
        exec_ = Exec(self._ring_store, record)
        exec_.session = session
        exec_.session_user = f"{context.user.uid}:{context.user.gid}" if session else ""
        exec_.ring_bytes = self._ring_store.ring_bytes(
            each.ring_bytes for each in self._table.still_writable()
        )
        self._table.add(exec_)
        try:
            if not exec_id.startswith(LISTER):
                overlaps = any(not it.record.exec_id.startswith(LISTER) for it in running)
                self._meter.begin(exec_, overlaps=overlaps)
            self.on_begin(exec_)  # a short command can end before `launch` returns
            self._cpu.begin(exec_)
            prepared_ring = self._ring_store.take_prepared()
            launch(exec_, start, context, self.link.client, self._channel, prepared_ring)
        except BaseException:
            self._drop(exec_)
            raise
        self._overdue.expect_time_limit(exec_)
        self._update_place(exec_)
        return exec_

    def _last_status(self, session: str) -> int | None:
        """Return the exit status of the last command of a shell session; None if it is unknown."""
        for exec_ in reversed(self.listed(with_helpers=True)):
            if exec_.session == session and exec_.record.settled and exec_.header is not None:
                return exec_.header.exit_code
        return None

    async def save_session_status(self, exec_: Exec) -> None:
        """If a signal has ended the shell of a session, put its `$?` into the sandbox's files."""
        if not (exec_.session and exec_.header and exec_.header.signal and self._running):
            return
        if (status := self._last_status(exec_.session)) is not None:
            await write_status(self._running.guest, exec_.session, exec_.session_user, status)

    def _remember_variables(self, start: sandbox_pb2.ExecStart) -> bool:
        """Add the values of a request to `variables`, and return whether it has any."""
        can_reset = self.variables is None and not self.has_orphans
        if can_reset and all(it.record.exec_id == MAIN_ID for it in self.last_running()):
            self.variables = set()
        if not start.env:
            return False
        values = {it for it in start.env.values() if len(it) >= limits.HIDDEN_VALUE_LENGTH_MIN}
        if self.variables is not None:
            self.variables |= values
            length = sum(map(len, self.variables))
            if len(self.variables) > limits.HIDDEN_VALUES_MAX or length > limits.HIDDEN_LENGTH_MAX:
                self.variables = None
        return bool(values)

    async def find_uid(self, user: str) -> int:
        """Return the user id of an exec that names this user. Raises like `find_context`."""
        if not (user or self._image_config().user):
            return 0
        return (await find_context(self._running, user, {})).user.uid

    def default_user(self) -> str:
        """Return the user that runs commands by default, as the image names it.

        Raises:
            SandboxGoneError: The sandbox has ended.
        """
        running = self._running
        if running is None:
            raise SandboxGoneError("the sandbox ended")
        return running.config.user
