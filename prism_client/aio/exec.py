"""A command that runs in a sandbox."""

import asyncio
import io
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from operator import methodcaller
from typing import Final, Literal

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.batches import BatchedIterator, Batches, take_each
from prism_client.aio.cleanup import complete
from prism_client.aio.connection import Connection
from prism_client.aio.results import (
    Output,
    OutputLostError,
    OutputTooLargeError,
    Result,
    check_cluster_faults,
    check_exit,
    exit_code_of,
    is_spoiled,
    result_of,
)
from prism_client.aio.streams.execs import ExecStream
from prism_client.arguments import encode_text
from prism_client.compat import wait_for
from prism_client.errors import ClientError, check_size
from prism_client.hints import HintsMixin
from prism_contract.errors import (
    DeadlineError,
    PrismError,
    SandboxGoneError,
    SandboxRestoredError,
    WrongStateError,
)
from prism_contract.limits import KIB, MIB
from prism_contract.reasons import has_trait

#: Maximum number of bytes per output stream in a result. It protects this process's memory.
OUTPUT_LIMIT_BYTES: Final = 64 * MIB
#: Timeout for killing a command whose call was cancelled.
_KILL_TIMEOUT_S: Final = 5.0
#: The same if the command may not have started. Its sandbox may still be waiting for a node.
_EARLY_KILL_TIMEOUT_S: Final = 1.0
#: The module `signal` has no SIGKILL on Windows.
_SIGKILL: Final = 9
#: How much output `lines` splits at once. A short line needs many times its size in memory.
_BATCH_BYTES: Final = 256 * KIB
_LINE_TO_TEXT: Final = (
    methodcaller("removesuffix", b"\r\n"),
    methodcaller("removesuffix", b"\n"),
    methodcaller("decode", "utf-8", "replace"),
)
_Stream = Literal["stdout", "stderr"]


class AsyncExec(HintsMixin):
    """A command that runs in a sandbox.

    Iterate over it to get its output as it arrives, or call `wait` for its end. During an
    iteration, the command waits for a slow reader, as with a pipe. If nobody reads, the command
    keeps running, and the last 16 MiB are kept: a later reader gets `OutputLostError` where output
    is missing. If the connection breaks, the object attaches to the command again.

    `async with` kills the command at the end of the block, if it still runs. Otherwise the command
    runs until it ends, or until a disconnect if `on_disconnect` is "kill".

    Example:
        async with sandbox.start_exec("tail -f /var/log/syslog") as tail:
            async for output in tail:
                print(output.text, end="")
    """

    def __init__(self, connection: Connection, sandbox: str, stream: ExecStream) -> None:
        self._connection = connection
        self._sandbox = sandbox
        self._stream = stream
        self._exit: pb.ExecExit | None = None
        #: Whether the caller knows that the command has ended together with its sandbox.
        self._is_lost = False
        self._is_disconnected = False
        #: The next lines that `lines` yields, with their line endings.
        self._lines: deque[bytes] = deque()
        #: The output that `lines` has received after those, and the stream of its last piece.
        self._line = bytearray()
        self._line_stream: _Stream = "stdout"
        #: The output that the iteration yields next, if any, and whether it follows a gap.
        self._offered: deque[Output] = deque()
        self._is_offer_after_gap = False
        #: Output and gaps that were received for the next reader.
        self._unread: list[Output | OutputLostError] = []
        #: Whether the next output follows a gap, and so may begin in the middle of a line.
        self._is_after_gap = False
        #: The number of bytes at the start of `_line` that are known to have no line break.
        self._searched = 0
        #: Several tasks can wait for the command, such as a reader and the end of a `with` block.
        self._receiving = asyncio.Lock()
        #: Number of iterations and waits in progress.
        self._readers = 0
        self._has_read = False

    @property
    def id(self) -> str:
        """Id of the command. Pass it to `Sandbox.attach`, in this program or in another one."""
        return self._stream.exec_id

    @property
    def exit_code(self) -> int | None:
        """Exit status, as in `Result`; None until `wait` or the iteration has seen the end.

        A command that the cluster has spoiled has none: `wait` and the iteration raise an error.
        """
        if self._exit is None or is_spoiled(self._exit.reason):
            return None
        return exit_code_of(self._exit)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id}>"

    def __aiter__(self) -> AsyncIterator[Output]:
        """Yield the output until the command ends. A later iteration continues where this stops.

        Raises:
            OutputLostError: Output is missing at this place.
        """
        return BatchedIterator(self._output_batches())

    async def _output_batches(self) -> Batches[Output]:
        self._release_line_buffer()
        with self._reading():
            while (output := await self._receive()) is not None:
                self._is_offer_after_gap = self._is_after_gap
                self._is_after_gap = False
                self._offered.append(output)
                yield take_each(self._offered)
        self._check_exit()

    def _check_exit(self) -> None:
        if self._exit is not None:
            check_exit(self._exit, self._stream.timeout_s)

    def lines(self) -> AsyncIterator[str]:
        """Yield the output line by line, without line endings.

        Raises:
            OutputLostError: Output is missing at this place. The lines that the gap has cut are
                left out, and another call continues with the next whole line.
            ClientError: A line has more than 64 MiB; the reason is LINE_TOO_LONG.

        Example:
            async for line in server.lines():
                if "listening" in line:
                    break
        """
        return BatchedIterator(self._line_batches())

    async def _line_batches(self) -> Batches[str]:
        with self._reading():
            while True:
                if self._lines:
                    yield take_each(self._lines, *_LINE_TO_TEXT)
                    continue
                if (end := self._line.find(b"\n", self._searched)) >= 0:
                    end = max(end, self._line.rfind(b"\n", end, end + _BATCH_BYTES))
                    self._split_lines(end + 1)
                    continue
                self._searched = len(self._line)
                check_size("a line of output", self._searched, OUTPUT_LIMIT_BYTES, "LINE_TOO_LONG")
                try:
                    output = await self._receive()
                except OutputLostError:
                    self._line.clear()
                    self._searched = 0
                    raise
                if output is not None:
                    self._line += output.data
                    self._line_stream = output.stream
                elif self._line and not self._is_after_gap:
                    self._split_lines(len(self._line))
                else:
                    self._check_exit()
                    return

    def _split_lines(self, size: int) -> None:
        """Move this many bytes from `_line` to `_lines`, except for a line that a gap has cut."""
        lines = io.BytesIO(self._line[:size]).readlines()
        self._lines.extend(lines[1:] if self._is_after_gap else lines)
        del self._line[:size]
        self._searched = 0
        self._is_after_gap = False

    def _release_line_buffer(self) -> None:
        """Give the output that `lines` has buffered to the next reader."""
        # If the lock is held, `lines` may still be waiting for the end of its line.
        if (self._lines or self._line) and not self._receiving.locked():
            if data := b"".join((*take_each(self._lines), self._line)):
                self._unread.insert(0, Output(self._line_stream, data))
            self._line.clear()
            self._searched = 0

    @contextmanager
    def _reading(self) -> Iterator[None]:
        """Apply back-pressure during the block: the command waits if this program reads slowly."""
        self._readers += 1
        self._stream.set_reading(True)
        try:
            yield
        finally:
            self._readers -= 1
            self._stream.set_reading(self._readers > 0)

    async def _receive(self) -> Output | None:
        """Return the next part of the output; None after the end. A gap is raised."""
        async with self._receiving:
            offered: Output | None = next(take_each(self._offered), None) if self._offered else None
            if offered is not None:
                self._is_after_gap = self._is_offer_after_gap
                return offered
            received = self._unread.pop(0) if self._unread else await self._receive_new()
        if isinstance(received, OutputLostError):
            self._is_after_gap = True
            raise received
        return received

    async def _receive_new(self) -> Output | OutputLostError | None:
        """Return the next output or gap of the stream. The caller holds the lock."""
        if self._exit is not None:
            return None
        self._check_connected()
        try:
            received = await self._stream.receive()
        except OutputLostError as gap:
            return gap
        except (SandboxGoneError, SandboxRestoredError):
            self._is_lost = True
            raise
        except asyncio.CancelledError:
            # gRPC also raises it after `disconnect`. Python 3.10 cannot tell the two apart.
            if not getattr(asyncio.current_task(), "cancelling", lambda: 1)():
                self._check_connected()
            raise
        if isinstance(received, pb.ExecExit):
            self._exit = received
            return None
        self._has_read = True
        is_error = received.stream == pb.OUTPUT_STREAM_STDERR
        return Output("stderr" if is_error else "stdout", received.data)

    def _check_connected(self) -> None:
        """Refuse to use the stream after `disconnect`, unless the command's end is known."""
        if self._is_disconnected and self._exit is None and not self._is_lost:
            raise WrongStateError(f"disconnected from command {self.id}; attach to it again")

    async def _wait_for_exit(self) -> None:
        """Wait for the end of the command, and leave its output for other readers."""
        size = 0
        with self._reading():
            while self._exit is None:
                async with self._receiving:
                    if (output := await self._receive_new()) is None:
                        return
                    self._unread.append(output)
                    size += len(output.data) if isinstance(output, Output) else 0
                    if size > OUTPUT_LIMIT_BYTES:
                        self._unread = [OutputLostError(sum(map(_size_of, self._unread)))]
                        size = 0

    async def wait(self, *, output_limit: int | None = None) -> Result:
        """Wait for the end of the command, and return how it ended.

        The result contains the output that was not already read by iterating. A cancelled wait
        leaves its output for the next reader.

        Args:
            output_limit: Maximum number of bytes to keep of standard output, and of standard error.
                If there is more output, or a gap, its beginning is dropped. Default: a gap, or more
                than 64 MiB, is an error.

        Raises:
            OutputLostError: There is no `output_limit`, and the node has dropped unread output.
            OutputTooLargeError: There is no `output_limit`, and the output has more than 64 MiB.
            DataUnavailableError: Files of the image could not be read while the command ran.
            LeaseExpiredError: The command has failed after an outage of the cluster had held it up.
            ExecTimeoutError: The load of the node has caused a timeout. Other timeouts are results.
            SandboxGoneError: The sandbox ended during the command.
            ClientError: The connection stayed broken; the reason is CONNECTION_LOST.
        """
        buffers: dict[_Stream, bytearray] = {"stdout": bytearray(), "stderr": bytearray()}
        limit = OUTPUT_LIMIT_BYTES if output_limit is None else output_limit
        gap: OutputLostError | None = None
        #: The bytes before the buffers: those above the limit, and all up to the end of a gap.
        dropped_bytes = 0
        self._release_line_buffer()

        def discard() -> None:
            nonlocal gap, dropped_bytes
            gap = None
            dropped_bytes = 0
            for each in buffers.values():
                each.clear()

        try:
            with collecting(self, discard), self._reading():
                while True:
                    try:
                        if (output := await self._receive()) is None:
                            break
                    except OutputLostError as error:
                        gap = error
                        dropped_bytes += gap.missed_bytes + sum(map(len, buffers.values()))
                        buffers["stdout"].clear()
                        buffers["stderr"].clear()
                        continue
                    tail = buffers[output.stream]
                    tail += output.data
                    if len(tail) > limit:
                        dropped_bytes += len(tail) - limit
                        del tail[: len(tail) - limit]
        except BaseException:
            self._unread[:0] = (Output(name, bytes(data)) for name, data in buffers.items() if data)
            if dropped_bytes:
                is_outage = gap is not None and gap.origin == "cluster"
                self._unread.insert(0, OutputLostError(dropped_bytes, is_outage=is_outage))
            raise
        result = replace(
            result_of(self._exit or pb.ExecExit()),
            stdout_bytes=bytes(buffers["stdout"]),
            stderr_bytes=bytes(buffers["stderr"]),
            is_truncated=dropped_bytes > 0,
        )
        check_cluster_faults(result, self._stream.timeout_s)
        if gap is not None and output_limit is None:
            gap.result = result
            raise gap
        if dropped_bytes and output_limit is None:
            raise OutputTooLargeError(result, limit)
        return result

    async def communicate(self, data: str | bytes, *, output_limit: int | None = None) -> Result:
        """Send data to standard input, close it, and wait for the end of the command.

        The command must have been started with `stdin=True`.

        Args:
            data: The input. Text is sent as UTF-8.
            output_limit: As for `wait`.

        Raises:
            ClientError: As for `write` and `wait`.
        """
        self._check_input()

        async def send() -> None:
            try:
                await self.write(data)
                await self.close_stdin()
            except PrismError as error:
                # As with a local pipe, a command need not read all its input.
                if error.reason != "COMMAND_ENDED":
                    raise

        # The node must know that the output is being read before it gets the input.
        with self._reading(), self._connection.reporting_if_raised(self._sandbox):
            loop = asyncio.get_running_loop()
            sending = loop.create_task(send())
            waiting = loop.create_task(self.wait(output_limit=output_limit))
            try:
                _, result = await asyncio.gather(sending, waiting)
            except BaseException:
                sending.cancel()
                waiting.cancel()
                await asyncio.wait((sending, waiting))
                raise
        return result

    async def write(self, data: str | bytes) -> None:
        """Send data to standard input. The command must have been started with `stdin=True`.

        Args:
            data: The input. Text is sent as UTF-8.

        Raises:
            ClientError: The command has ended (COMMAND_ENDED) or was started without `stdin=True`
                (NO_STDIN), or the connection broke and the command may have missed a part of the
                input (INPUT_INCOMPLETE).
        """
        self._check_input()
        await self._stream.send_input(encode_text("data", data) if isinstance(data, str) else data)

    def _check_input(self) -> None:
        self._check_connected()
        if not self._stream.takes_input:
            raise ClientError(
                "the command has no standard input; start it with stdin=True", reason="NO_STDIN"
            )

    async def close_stdin(self) -> None:
        """Close standard input. With a terminal, this acts as Ctrl-D."""
        self._check_connected()
        await self._stream.end_input()

    async def resize(self, rows: int, columns: int) -> None:
        """Change the size of the command's terminal, in characters."""
        self._check_connected()
        await self._stream.resize(rows, columns)

    async def kill(self, signal: int = 9) -> None:
        """Send a signal to all processes of the command. Does nothing if it has ended.

        Args:
            signal: Its number, such as `signal.SIGINT`. Default: SIGKILL.
        """
        if self._exit is not None:
            return
        self._stream.forbid_repeat()  # another run would miss the signal
        request = pb.KillExecRequest(sandbox=self._sandbox, exec_id=self.id, signal=signal)
        timeout_s = _KILL_TIMEOUT_S if signal == _SIGKILL else None
        try:
            await self._connection.call(lambda stubs: stubs.sandboxes.KillExec, request, timeout_s)
        except PrismError as error:
            if not has_trait(error.reason, "not_running"):
                raise

    def disconnect(self) -> None:
        """Disconnect from the command. It keeps running or is killed, as `on_disconnect` says."""
        self._is_disconnected = True
        self._stream.close()

    async def __aenter__(self) -> "AsyncExec":
        return self

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        with self._connection.reporting_if_raised(self._sandbox):
            await self._end_block(error)

    async def _end_block(self, error: BaseException | None) -> None:
        try:
            if self._exit is None and not self._is_lost:
                if await complete(self.kill, after=error) is not None or self._is_disconnected:
                    return
                # Wait for the exit, so that the command's ports and files are free after the block.
                # But do not delay an error or a cancellation by attaching again.
                if error is None or not self._stream.is_interrupted:
                    await wait_for(self._wait_for_exit(), _KILL_TIMEOUT_S)
        except asyncio.TimeoutError:
            if error is None:
                raise DeadlineError(
                    f"command {self.id} has not ended {_KILL_TIMEOUT_S:g} s after SIGKILL"
                ) from None
        except PrismError:
            if error is None:
                raise
        finally:
            self.disconnect()


def _size_of(part: Output | OutputLostError) -> int:
    return len(part.data) if isinstance(part, Output) else part.missed_bytes


@contextmanager
def collecting(process: AsyncExec, discard: Callable[[], None]) -> Iterator[None]:
    """Declare that the block shows no output before it ends.

    If the command runs again on another node, `discard` is called, and the output begins anew.
    """
    stream = process._stream
    is_only_reader = not (process._has_read or stream.discard_output)
    stream.discard_output = discard if is_only_reader and stream.has_started_command else None
    try:
        yield
    finally:
        stream.discard_output = None


def never_repeat(process: AsyncExec) -> None:
    """Make the loss of the command's node an error, even if the command could run again."""
    process._stream.forbid_repeat()


async def kill_if_started(connection: Connection, sandbox: str, stream: ExecStream) -> None:
    """Try to kill a command whose call was cancelled before the node had sent its id."""
    request = pb.KillExecRequest(sandbox=sandbox, exec_id=stream.request_id, signal=_SIGKILL)
    with suppress(PrismError):
        await complete(
            lambda: connection.call(
                lambda it: it.sandboxes.KillExec, request, _EARLY_KILL_TIMEOUT_S
            )
        )
