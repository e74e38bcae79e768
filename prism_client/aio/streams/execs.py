"""The stream of one command in a sandbox, which is opened again when the connection breaks."""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from typing import Any, Final

import grpc
from google.protobuf.empty_pb2 import Empty
from google.rpc import status_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.connection import Connection, Reconnection
from prism_client.aio.links import Link
from prism_client.aio.recoveries import is_background
from prism_client.aio.results import OutputLostError, check_exit, exit_code_of
from prism_client.aio.streams.requests import InputLog, RequestStream, SingleRequest, wait_for_steps
from prism_client.aio.watching import (
    READY,
    get_latest,
    starts_now,
    wait_limit_s,
    wait_timeout,
    will_start,
)
from prism_client.errors import ClientError, UnreachableError
from prism_client.failures import is_recovering, retry_delay_s
from prism_contract.backoff import Backoff
from prism_contract.errors import (
    PrismError,
    SandboxRestoredError,
    SandboxSavedError,
    TooManyCallsError,
    WrongStateError,
)
from prism_contract.limits import CHUNK_BYTES_MAX
from prism_contract.reasons import has_trait
from prism_contract.repeats import COMMAND_INTERRUPTED, add_output, with_request_id
from prism_contract.rpc.chunks import Chunk
from prism_contract.rpc.status import RemoteError

#: Input that was sent at least this long before the connection broke is known to have arrived,
#: because keep-alive pings detect a dead connection sooner.
_INPUT_ARRIVED_S: Final = 30.0
#: Time for the control plane to learn that a node has checkpointed a sandbox.
_SAVED_PAUSE_S: Final = 0.1
#: The time that a node may need after the timeout of a readiness check.
_LAST_CHECK_S: Final = 10.0
#: A stream that stays open for this long has ended an outage, even if the command is silent.
_STABLE_S: Final = 5.0


class OnGap(Enum):
    """How a stream tells its reader that the node has dropped output."""

    #: `receive` raises `OutputLostError` at the gap. The next call continues after it.
    RAISE = auto()
    #: A line on standard error marks the gap. For a person, who wants to see what follows.
    MARK = auto()
    #: The same, but `OutputLostError` replaces the exit, so that the run does not look complete.
    MARK_AND_FAIL = auto()


class ExecStream:
    """Sends the input of a command, and receives its output and its end.

    One task may receive while others send. Output is neither lost nor received twice when the
    connection breaks, unless the client is disconnected for so long that the node has dropped it.
    If a restorable sandbox loses its node, the stream sends the command again (docs/adr/0251).

    Args:
        connection: The connection. Its timeout limits the start, and how long a reconnection may
            take.
        sandbox: Id or exact name of the sandbox.
        start: The command to run. If None, the stream attaches to `exec_id`.
        exec_id: The command to attach to.
        after_sequence: Skip this number of bytes of output.
        skips_unread: Whether the command keeps running while nobody reads; see `set_reading`.
        is_reading: Whether somebody reads the output from the start; see `set_reading`.
        may_lose_input: Applies if the connection breaks while input is sent, and the node does not
            know how much has arrived. True: continue with a notice, because a person at a terminal
            sees what is missing. False: raise an error.
        on_gap: What happens at a gap in the output.
        checks_exit: False if the caller raises the faults in an exit itself, with the output.
        only_receives: The caller sends no input and no signals, and `skips_unread` is False.
        on_notice: Called with messages for the user, for example when the connection stays broken.

    Attributes:
        exec_id: The command's id; empty until it has started.
        pid: Id of its first process in the sandbox; 0 until it has started.
        is_connected: Whether input and signals reach the command now.
        discard_output: Set it while no output has been shown to anybody. It is called if the
            command runs again, and the output then begins anew.
    """

    def __init__(
        self,
        connection: Connection,
        sandbox: str,
        start: pb.ExecStart | None = None,
        *,
        exec_id: str = "",
        after_sequence: int = 0,
        skips_unread: bool = False,
        is_reading: bool = True,
        may_lose_input: bool = False,
        on_gap: OnGap = OnGap.RAISE,
        checks_exit: bool = True,
        only_receives: bool = False,
        on_notice: Callable[[str], None] = lambda _: None,
    ) -> None:
        self.exec_id = exec_id
        self.pid = 0
        self.is_connected = False
        self.discard_output: Callable[[], None] | None = None
        #: Describes the output so far, for a recovery. `run` is 0 unless the sandbox is restorable.
        self._received = pb.ReceivedOutput()
        #: The run of the command from which the current call reads.
        self._run = 0
        self._must_repeat = False
        self._may_repeat = True
        self._connection = connection
        self._sandbox = sandbox
        self._start = start = start and with_request_id(start)
        self._skips_unread = skips_unread
        self._is_reading = is_reading or not skips_unread
        if start is not None:
            start.skip_unread_output = skips_unread
            start.inline_result = only_receives
        #: Output and exit from the first response that `receive` has yet to return, in reverse.
        self._inlined: list[pb.ExecOutput | pb.ExecExit] = []
        #: Number of bytes of output that were received.
        self._sequence = after_sequence
        self._may_lose_input = may_lose_input
        self._on_gap = on_gap
        #: The output that has revealed a gap, until `receive` returns it.
        self._after_gap: pb.ExecOutput | None = None
        #: The gap that replaces the exit, with `OnGap.MARK_AND_FAIL`.
        self._marked_gap: OutputLostError | None = None
        #: Whether the connection has broken since the reading began.
        self._had_outage = False
        self._checks_exit = checks_exit
        self._only_receives = only_receives
        self._on_notice = on_notice
        self._link: Link | None = None
        self._call: RequestStream | None = None
        self._opened_at_s = time.monotonic()
        self._is_closed = False
        #: The last call that gRPC has ended because a read or a write was cancelled.
        self._interrupted: RequestStream | None = None
        self._request_type: Any = pb.ExecRequest
        self._reconnection = Reconnection(connection, on_notice, on_sandbox=True)
        self._reconnecting = asyncio.Lock()
        self._input = InputLog()
        self._input_sent_at_s: float | None = None
        #: The task that sends lost input again after a reconnection.
        self._retransmission: asyncio.Task[None] | None = None
        #: The task that tells the node whether the output is being read.
        self._reading_update: asyncio.Task[None] | None = None
        # Each new stream sends the end of input and the window size again.
        self._is_input_at_end = False
        self._size: pb.WindowSize | None = None

    @property
    def request_id(self) -> str:
        """Names the command until its `exec_id` is known. Empty if the stream only attaches."""
        return "" if self._start is None else self._start.request_id

    @property
    def takes_input(self) -> bool:
        """Whether input can reach the command. Assumed True if another client has started it."""
        return self._start is None or self._start.stdin

    @property
    def timeout_s(self) -> float | None:
        """The time limit of the command; None if it has none, or another client has started it."""
        if self._start is None or not self._start.HasField("timeout"):
            return None
        return self._start.timeout.ToNanoseconds() / 1e9

    @property
    def has_started_command(self) -> bool:
        """Whether this stream has sent the command, and did not only attach to it."""
        return self._start is not None

    @property
    def is_interrupted(self) -> bool:
        """Whether a read or a write was cancelled, so that the next one must attach again."""
        return self._call is not None and self._call is self._interrupted

    async def open(self) -> None:
        """Start the command, or attach to it. Return when it runs.

        Raises:
            RemoteError: The server refused the command.
            ClientError: The sandbox did not become READY in time.
        """
        while self._call is None:
            try:
                await self._open()
            except (RemoteError, UnreachableError) as error:
                can_wait = self.exec_id or self._sandbox in self._connection.recoveries
                if isinstance(error, UnreachableError) and not can_wait:
                    # No command has started, and the connection has already retried long enough.
                    raise
                await self._wait_to_resume(error)

    async def receive(self) -> pb.ExecOutput | pb.ExecExit:
        """Return the next part of the output, or how the command ended.

        Raises:
            RemoteError: The sandbox is gone.
            ClientError: The connection stayed broken; the reason is CONNECTION_LOST.
            OutputLostError: The node has dropped output; see `OnGap`.
            PrismError: The cluster has spoiled the command; see `check_cluster_faults`.
        """
        try:
            received = await self._receive()
        except OutputLostError as gap:
            if self._on_gap is OnGap.RAISE:
                raise
            return self._mark(gap)
        if self._checks_exit and isinstance(received, pb.ExecExit):
            check_exit(received, self.timeout_s)
            if (marked := self._marked_gap) is not None:
                marked.message += f"; the command ended with status {exit_code_of(received)}"
                raise marked
        return received

    def _mark(self, gap: OutputLostError) -> pb.ExecOutput:
        """Return the line that stands for a gap."""
        if self._on_gap is OnGap.MARK_AND_FAIL:
            self._marked_gap = gap
        end = "\r\n" if self._may_lose_input else "\n"  # a raw terminal needs a carriage return
        line = f"{end}[Prism: {gap.message}]{end}"
        return pb.ExecOutput(stream=pb.OUTPUT_STREAM_STDERR, data=line.encode())

    async def _receive(self) -> pb.ExecOutput | pb.ExecExit:
        if self._inlined:
            return self._inlined.pop()
        if (output := self._after_gap) is not None:
            self._after_gap = None
            return output
        while True:
            call = self._opened()
            try:
                response = None if call is self._interrupted else await call.read()
                if response is None:
                    raise self._ended_early()
            except asyncio.CancelledError:
                if self._is_interrupted_by_other_task(call):
                    continue
                if self.is_connected:  # not after `close`
                    self._interrupted = call
                raise
            except RemoteError as error:
                await self._resume(call, error)
                continue
            self._reconnection.reset()
            kind = response.WhichOneof("response")
            if kind == "exit":
                self._connection.note_durable_step(self._sandbox, response.exit.durable_step)
                self.is_connected = False
                if self._start is not None and response.exit.reason == "DISCONNECTED":
                    text = f"command {self.exec_id} was killed while the connection was broken"
                    raise ClientError(text, reason="CONNECTION_LOST")
                return response.exit  # type: ignore[no-any-return]
            if kind == "output":
                missed_bytes = response.output.sequence - len(response.output.data) - self._sequence
                output = self._drop_duplicate_output(response.output, max(0, -missed_bytes))
                if output is None:
                    continue
                if self._run:
                    self._received.run = self._run
                    add_output(self._received, output.stream, output.data)
                if missed_bytes <= 0:
                    return output
                self._after_gap = output if output.data else None
                raise OutputLostError(missed_bytes, is_outage=self._had_outage)

    async def send_input(self, data: bytes) -> None:
        """Send data to the command's standard input.

        Raises:
            ClientError: The command has ended, or the connection broke and the command may have
                missed a part of the input.
        """
        for begin in range(0, len(data), CHUNK_BYTES_MAX):
            piece = data[begin : begin + CHUNK_BYTES_MAX]
            self._input.add(piece)
            await self._send(stdin=piece, stdin_sequence=self._input_sequence(self._input.sequence))

    async def send_signal(self, number: int) -> None:
        """Send a signal to all processes of the command."""
        self.forbid_repeat()  # another run would miss the signal
        await self._send(signal=number)

    def forbid_repeat(self) -> None:
        """Do not run the command again after a recovery."""
        self._may_repeat = False

    async def end_input(self) -> None:
        """Close the command's standard input."""
        if not self._only_receives:
            self._is_input_at_end = True
            await self._send(stdin_eof=Empty())

    async def resize(self, rows: int, columns: int) -> None:
        """Change the size of the command's terminal, in characters."""
        if self._only_receives:
            raise WrongStateError(f"exec {self.exec_id} has no terminal", reason="NO_TERMINAL")
        self._size = pb.WindowSize(rows=rows, columns=columns)
        await self._send(resize=self._size)

    def set_reading(self, is_reading: bool) -> None:
        """Tell the node whether somebody reads the output. If not, the command does not wait.

        This only matters with `skips_unread`. The method does not block, because a command may
        accept no input, and so the stream no requests, until its output is read.
        """
        if self._skips_unread and is_reading != self._is_reading:
            self._is_reading = is_reading
            self._had_outage = False
            self._report_reading()

    def _report_reading(self) -> None:
        if self.is_connected and (self._reading_update is None or self._reading_update.done()):
            loop = asyncio.get_running_loop()
            self._reading_update = loop.create_task(self._send_reading_state())

    async def _send_reading_state(self) -> None:
        is_background.set(True)
        sent_state: bool | None = None
        # After an error, the next stream sends the state in its first request.
        with suppress(RemoteError):
            while sent_state != self._is_reading and self.is_connected:
                sent_state = self._is_reading
                await self._opened().write(self._request_type(reading=sent_state))

    def close(self) -> None:
        """Close the stream. The command keeps running, unless it has ON_DISCONNECT_KILL."""
        self.is_connected = False
        self._is_closed = True
        self._interrupted = None
        for task in filter(None, (self._retransmission, self._reading_update)):
            task.cancel()
        if self._call is not None:
            self._call.cancel()

    # ── One connection ───────────────────────────────────────────────────────────────────────────

    def _opened(self) -> RequestStream:
        assert self._call is not None, "open() comes first"  # noqa: S101
        return self._call

    def _check_not_closed(self) -> None:
        if self._is_closed:
            raise WrongStateError(f"disconnected from command {self.exec_id}; attach to it again")

    def _is_interrupted_by_other_task(self, call: RequestStream) -> bool:
        """Return whether a CancelledError only means that another task has interrupted the call."""
        # Python 3.10 does not count cancellations, so each one must be passed on.
        is_cancelled = getattr(asyncio.current_task(), "cancelling", lambda: 1)()
        return call is self._interrupted and not is_cancelled

    async def _open(self) -> None:
        """Open a stream, and wait until the command runs."""
        self._check_not_closed()
        first: Any = self._start
        is_reading = self._is_reading
        self._request_type = pb.ExecRequest
        if attaches := bool(self.exec_id) and not self._must_repeat:
            self._request_type = pb.AttachExecRequest
            first = pb.AttachStart(
                sandbox=self._sandbox,
                exec_id=self.exec_id,
                after_sequence=self._sequence,
                skip_unread_output=self._skips_unread,
                is_repeated=self._call is not None,
            )
        first.not_reading = not is_reading
        request = self._request_type(start=first)
        if self._run:  # only in the copy, because the caller may use `start` for further commands
            request.start.received.CopyFrom(self._describe_received())
        self._link = link = await self._connection.route(request)
        stubs: Any = link.stubs
        attempts = self._reconnection.attempts
        call: RequestStream
        if is_single := self._only_receives and not attaches:
            sent = attempts.start(link, stubs.single_exec, request)
            call = SingleRequest(self._connection, link, sent)
        else:
            stub = stubs.sandboxes.AttachExec if attaches else stubs.sandboxes.Exec
            call = RequestStream(self._connection, link, attempts.start(link, stub))
        try:
            if not is_single:
                await call.write(request)
            response = await self._first_response(call, link)
            if response is None:
                raise self._ended_early()
            lost = self._find_lost_input(response.started)
            if self._size is not None:
                await call.write(self._request_type(resize=self._size))
            if self._is_reading != is_reading:
                await call.write(self._request_type(reading=self._is_reading))
            self._check_not_closed()
        except BaseException:
            call.cancel()
            raise
        started = response.started
        self.exec_id = started.exec_id or self.exec_id
        self.pid = started.pid
        if started.run:
            self._follow_run(started)
        if started.HasField("exit"):
            self._connection.note_durable_step(self._sandbox, started.exit.durable_step)
            self._inlined = [started.exit, *started.output[::-1]]
        self._call = call
        self._opened_at_s = time.monotonic()
        self.is_connected = not self._inlined
        if self._skips_unread and is_reading:
            self._report_reading()  # without a report, the node waits for only 10 s
        if lost or self._is_input_at_end:
            # Do not send the input in this task: a command that is blocked until its output is read
            # does not read its input.
            loop = asyncio.get_running_loop()
            self._retransmission = loop.create_task(self._repeat_input(call, lost))

    def _describe_received(self) -> pb.ReceivedOutput:
        received = self._received
        restarts = self._start is not None and self._start.restarts
        has_all_input = self._input.after(0) is not None and self._may_repeat
        received.sequence = self._sequence
        received.can_repeat = restarts or (self._start is not None and has_all_input)
        received.can_discard = restarts or self.discard_output is not None
        return received

    def _follow_run(self, started: pb.ExecStarted) -> None:
        """Note which run of the command a new call reads."""
        self._must_repeat = False
        self._run = started.run
        if self._received.can_discard and self._received.run != started.run:
            self._received.Clear()
            self._sequence = 0
            self._after_gap = None
            if self.discard_output is not None:
                self.discard_output()
        # The node may still be comparing, so the run changes only with the next output.
        self._received.run = self._received.run or started.run

    async def _first_response(self, call: RequestStream, link: Link) -> Any:
        """Return the first response. It comes when the sandbox runs.

        Raises:
            ClientError: No response came in time, usually because the sandbox is not READY yet.
        """
        loop = asyncio.get_running_loop()
        reader: Any = asyncio.current_task(loop)
        watch: asyncio.Task[None] | None = None

        # Nearly all commands start in time, and need no task.
        def on_timeout() -> None:
            nonlocal watch
            watch = loop.create_task(self._watch_start(reader, link))

        timer = loop.call_later(self._connection.timeout_s, on_timeout)
        try:
            return await call.read()
        finally:
            timer.cancel()
            error = None if watch is None or watch.cancel() else watch.exception()
            # As in `asyncio.timeout`. Python 3.10 does not count cancellations.
            if error is not None and not getattr(reader, "uncancel", int)():
                raise error from None

    async def _watch_start(self, reader: asyncio.Task[Any], link: Link) -> None:
        """Wait while a late command can still start. Then cancel `reader`, and raise the reason."""
        timeout_s = self._connection.timeout_s
        had_more_time = False

        began_s = time.monotonic() - timeout_s
        checked_s = 0.0
        may_be_held = not self.exec_id or self._must_repeat
        try:
            while True:
                sandbox = await get_latest(self._connection, pb.Sandbox(id=self._sandbox))
                if may_be_held and sandbox.state == READY and sandbox.spec.HasField("history"):
                    may_be_held = False
                    if await wait_for_steps(self._connection, self._sandbox):
                        await asyncio.sleep(timeout_s)
                        continue
                # The wait for capacity may have ended a moment ago.
                has_more_time = will_start(sandbox) or (starts_now(sandbox) and not had_more_time)
                had_more_time = starts_now(sandbox)
                if ready_s := sandbox.spec.start_command.ready_timeout.ToNanoseconds() / 1e9:
                    # The node holds the command until the readiness check has a result.
                    has_more_time |= sandbox.state == READY and checked_s < ready_s + _LAST_CHECK_S
                    if sandbox.state == READY:
                        checked_s += timeout_s
                limit_s = wait_limit_s(self._connection, sandbox)
                has_more_time |= time.monotonic() < began_s + limit_s
                # A command that is checkpointed with its sandbox continues afterwards, however long
                # that takes.
                if not (has_more_time or (self.exec_id and sandbox.has_saved_memory)):
                    break
                await asyncio.sleep(timeout_s)
            if sandbox.state not in (pb.SANDBOX_STATE_UNSPECIFIED, READY):
                raise wait_timeout(limit_s, sandbox, READY)
            raise ClientError(
                f"{self._connection.config.describe(link.address)} did not start the command "
                f"within {limit_s:g} s",
                reason="START_TIMEOUT",
            )
        except Exception:
            reader.cancel()
            raise

    def _ended_early(self) -> RemoteError:
        """Return the retryable error for a stream that ended before its command did."""
        server = self._connection.config.describe(self._connection.address)
        return RemoteError(
            status_pb2.Status(
                code=grpc.StatusCode.UNAVAILABLE.value[0],
                message=f"{server} ended the stream before the command ended",
            )
        )

    def _request(self, stdin: bytes | None = None, **fields: Any) -> Any:
        request = self._request_type(**fields)
        return request if stdin is None else Chunk(request, "stdin", stdin)

    async def _send(self, **field: Any) -> None:
        """Send a request with one field. If the connection is broken, reconnect first."""
        while True:
            if self._retransmission is not None:
                await asyncio.wait((self._retransmission,))
            call = self._opened()
            # A request sent just before the connection broke may have arrived, so do not repeat it.
            is_repeated = call.has_ended and "stdin_eof" not in field
            if "stdin" in field and not call.has_ended:
                self._input_sent_at_s = time.monotonic()
            try:
                if await call.write(self._request(**field)):
                    return
            except asyncio.CancelledError:
                if self._is_interrupted_by_other_task(call):
                    await self._resume(call, self._ended_early())
                    return
                if call.has_ended and self.is_connected:
                    self._interrupted = call
                raise
            except RemoteError as error:
                await self._resume(call, error)
                if not is_repeated:
                    return
            if call is self._call:
                raise ClientError(f"command {self.exec_id} has ended", reason="COMMAND_ENDED")

    def _drop_duplicate_output(
        self, output: pb.ExecOutput, duplicate_bytes: int
    ) -> pb.ExecOutput | None:
        """Return the part of the output that was not received before."""
        if output.sequence <= self._sequence:
            return None
        self._sequence = output.sequence
        return (
            output
            if not duplicate_bytes
            else pb.ExecOutput(
                sequence=output.sequence, stream=output.stream, data=output.data[duplicate_bytes:]
            )
        )

    # ── A broken connection ──────────────────────────────────────────────────────────────────────

    async def _resume(self, broken: RequestStream, error: RemoteError | UnreachableError) -> None:
        """Attach to the command again, unless another task has done it already."""
        async with self._reconnecting:
            # After a cancellation the link is fine, so the first attempt needs no backoff.
            needs_backoff = broken is not self._interrupted
            while self._call is broken:
                was_stable = self.is_connected and time.monotonic() > self._opened_at_s + _STABLE_S
                if was_stable and not is_recovering(error):
                    self._reconnection.reset()  # a later outage gets its own timeout
                self.is_connected = False
                if needs_backoff:
                    self._had_outage = True
                    await self._wait_to_resume(error)
                needs_backoff = True
                try:
                    await self._open()
                except (RemoteError, UnreachableError) as failure:
                    error = failure

    async def _wait_to_resume(self, error: RemoteError | UnreachableError) -> None:
        """Wait before the next attempt, or raise an error if the stream cannot be resumed."""
        if self._link is not None and not self._link.refused(error):
            self._reconnection.attempts.has_failed = True
        if error.reason == COMMAND_INTERRUPTED and self._start and not self._must_repeat:
            self._must_repeat = True
            self._reconnection.reset()
            if self._start.restarts:
                self._input = InputLog()
            return
        # The sandbox was checkpointed, and the connection itself is fine.
        if error.reason == SandboxSavedError.reason:
            self._reconnection.reset()
            await asyncio.sleep(_SAVED_PAUSE_S)
            return
        if self._link is not None:
            if self._link.refused(error):
                return
            if error.reason != TooManyCallsError.reason:  # a new link must not evade the limit
                self._connection.discard_link(self._link)
        try:
            await self._reconnection.wait(error)
        except PrismError:
            raise self._explain(error) from None

    def _explain(self, error: RemoteError | UnreachableError) -> PrismError:
        """Return the error with a message that says what it means for the command."""
        if error.reason == "SANDBOX_LOST" and self.exec_id:
            return error  # the command may still run, if its node comes back
        if has_trait(error.reason, "ended"):
            error.message = self._name_sandbox(error.message)
            return error
        if not self.exec_id or error.reason == SandboxRestoredError.reason:
            return error
        if retry_delay_s(error, Backoff()) is not None:
            return ClientError(
                f"lost the connection to command {self.exec_id} ({error.message}); how it ended is "
                "not known",
                reason="CONNECTION_LOST",
            )
        if self._start is not None:
            error.message = (
                f"lost command {self.exec_id}, and how it ended is not known: {error.message}"
            )
        return error

    def _name_sandbox(self, message: str) -> str:
        """Return a message that names the sandbox that has ended, exactly once."""
        if message.startswith("sandbox "):
            return message
        name = f"sandbox {self._sandbox}"
        rest = message.removeprefix("the sandbox")
        return f"{name}: {message}" if rest == message else name + rest

    # ── Input after a reconnection ───────────────────────────────────────────────────────────────

    def _input_sequence(self, sequence: int) -> int:
        """Return the sequence number for input; 0 unless this client has started the command."""
        return sequence if self._start is not None else 0

    def _find_lost_input(self, started: pb.ExecStarted) -> list[tuple[bytes, int]]:
        """Return the pieces of input that did not reach the command, with their sequence numbers.

        Raises:
            ClientError: Some of the lost input is no longer buffered; the reason is
                INPUT_INCOMPLETE.
        """
        if not self._input.sequence:
            return []
        if self._start is not None and started.HasField("stdin_sequence"):
            lost = self._input.after(started.stdin_sequence)
            if lost is not None:
                return lost
        sent_at_s = self._input_sent_at_s
        # The time since the break does not count: a saved sandbox can resume days later.
        if sent_at_s is None or self._opened().open_until_s - sent_at_s > _INPUT_ARRIVED_S:
            return []
        if not self._may_lose_input:
            raise ClientError(
                "the connection broke while input was sent, and a part may be missing",
                reason="INPUT_INCOMPLETE",
            )
        self._on_notice("the connection broke; the last input may be missing")
        self._input_sent_at_s = None
        return []

    async def _repeat_input(self, call: RequestStream, lost: list[tuple[bytes, int]]) -> None:
        """Send lost input, and the end of the input if it was reached."""
        is_background.set(True)
        with suppress(RemoteError):  # `receive` sees that the connection broke again
            for piece, sequence in lost:
                self._input_sent_at_s = time.monotonic()
                await call.write(self._request_type(stdin=piece, stdin_sequence=sequence))
            if self._is_input_at_end:
                await call.write(self._request_type(stdin_eof=Empty()))
