"""Connects a command in a sandbox to the standard streams, signals and terminal of this process."""

import os
import select
import shlex
import signal
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.pipes import PIPE_BYTES, enlarge_pipe
from prism_cli.signals import ENDING_SIGNALS, QUIT_SIGNAL, SIGPIPE
from prism_cli.terminal.errors import SignalExitError, print_message
from prism_cli.terminal.hints import with_shell
from prism_cli.terminal.local import DetachKeys, LocalTerminal, ScreenModes, misses_input
from prism_cli.terminal.output import write_all
from prism_client.aio.operations import commands
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.results import Usage, exit_code_of
from prism_client.aio.streams.execs import ExecStream, OnGap
from prism_client.sync.event_loop import current
from prism_contract.errors import PrismError
from prism_contract.limits import CHUNK_BYTES_MAX, DISCONNECT_GRACE_S
from prism_contract.reasons import has_trait

_FORWARDED_SIGNALS: Final = (signal.SIGINT, *ENDING_SIGNALS)
#: The most that one read takes from standard input, until a read has found that much.
_READ_BYTES: Final = PIPE_BYTES
#: Timeout for sending SIGPIPE to a command whose output is no longer read.
_SIGPIPE_TIMEOUT_S: Final = 2.0
#: Hints on how to attach to the command again after these errors, by error code.
_ATTACH_HINTS: Final = {
    "CONNECTION_LOST": "attach again",
    "INPUT_INCOMPLETE": "the command is still running; attach again",
    "SANDBOX_LOST": "if its node comes back, attach again",
}

#: Why Prism ended a command, by the reason in its exit.
EXPLANATIONS: Final = {
    "OUT_OF_MEMORY": "killed, because the sandbox's memory was full; create it with a larger "
    "--memory",
    "TIMEOUT": "killed, because the time of --timeout has passed",
    "CPU_TIME_EXCEEDED": "killed, because it has used more than --cpu-time",
    "DISCONNECTED": f"killed, because it had no client for {DISCONNECT_GRACE_S:.0f} s "
    "(--on-disconnect kill)",
}

#: The example in the hint for a sandbox without a network.
_PYPI: Final = ("pypi.org", "files.pythonhosted.org")


class AttachedExec:
    """A command in a sandbox that behaves like a child of this process.

    Args:
        sandbox: The sandbox.
        start: The command from `commands.describe`, or None to attach to `exec_id`.
        exec_id: The exec to attach to.
        stdin: Whether to send standard input.
        forward_signals: Whether signals go to the command. If not, they end this process only, and
            so does an error while writing the output.
        terminal: The local terminal, if the command has a terminal. With `stdin`, it is in raw mode
            while the command runs, so keys such as Ctrl-C go to the command as bytes. A signal from
            another source then ends only this process.
        can_detach: Whether the command can outlive this process. If so, Ctrl-P Ctrl-Q leaves the
            command running, and messages say how to attach again.
    """

    def __init__(
        self,
        sandbox: SandboxRef,
        start: pb.ExecStart | None,
        *,
        exec_id: str = "",
        stdin: bool = False,
        forward_signals: bool = True,
        terminal: LocalTerminal | None = None,
        can_detach: bool = True,
    ) -> None:
        self._sandbox = sandbox
        self.has_stdin = stdin
        self._read_bytes = _READ_BYTES
        self._is_killed_without_client = (
            start is not None and start.on_disconnect == pb.ON_DISCONNECT_KILL
        )
        self._terminal = terminal
        self._raw_terminal = terminal if stdin else None
        self._forward_signals = forward_signals
        self._detach_keys = DetachKeys() if self._raw_terminal and can_detach else None
        self._can_detach = can_detach
        self._is_detaching = False
        self._modes = ScreenModes()
        #: The size of the command's terminal, if it is known.
        self._size: tuple[int, int] | None = None
        if start is not None and start.HasField("terminal"):
            self._size = (start.terminal.rows, start.terminal.columns)
        if start is not None:
            start.sandbox = sandbox.id
        # The signal handlers need the stream while it opens, so `commands.open_stream` is too late.
        self._stream = ExecStream(
            sandbox.connection,
            sandbox.id,
            start,
            exec_id=exec_id,
            may_lose_input=os.isatty(0),
            on_gap=OnGap.MARK if start is None or terminal else OnGap.MARK_AND_FAIL,
            on_notice=self._print_notice,
        )
        #: The event loop, stored for the signal handlers. They must not call `current`, because it
        #: takes a lock.
        self._loop = current()

    def run(self) -> pb.ExecExit:
        """Follow the command to its end, and return how it ended.

        Raises:
            PrismError: The exit status is not known.
            SignalExitError: A signal ended this process, but not the command.
            OSError: The output cannot be written, as with a closed pipe. With `forward_signals`,
                the command got SIGPIPE.
        """
        try:
            with self._signal_handlers():
                return self._follow()
        except PrismError as error:
            self._undo_modes()
            if error.reason in _ATTACH_HINTS and self._stream.exec_id and self._can_detach:
                error.message += f"; {_ATTACH_HINTS[error.reason]}: {self._attach_command()}"
            raise
        finally:
            if self._raw_terminal is not None:
                self._raw_terminal.restore()

    def start_detached(self) -> str:
        """Start the command and return the exec's id, without waiting for the end."""
        with self._signal_handlers():
            self._loop.run(self._stream.open())
        return self._stream.exec_id

    def network_hint(self, *, is_removed: bool) -> str:
        """Return a hint on how to allow the command's refused connections; empty if unknown.

        Args:
            is_removed: Whether the sandbox ends with the command. Then only options can help.
        """
        # Imported here, because most commands need no hint.
        from prism_cli.sandbox.refusals import allow_command, missing_options
        from prism_client.aio.operations import sandboxes

        try:
            spec = self._loop.run(sandboxes.get(self._sandbox)).spec
            network = spec.network
            has_rules = network.mode == pb.NETWORK_MODE_EGRESS
            has_log = has_rules or network.HasField("private") or bool(spec.model)
            options = []
            if has_log:
                log = self._loop.run(sandboxes.list_connections(self._sandbox, only_refused=True))
                options = missing_options(self._since_start(log.connections), network)
        except PrismError:
            return ""
        text = "connections were refused; to allow them"
        if has_log and not options:
            return ""
        if not has_log:
            text = "the sandbox has no network; to allow what it needs, such as PyPI"
            options = [["--allow-dns", f"{each}:443"] for each in _PYPI]
        if is_removed:
            return f"{text}, add {' '.join(map(shlex.join, options))}"
        sandbox = with_region(self._sandbox)
        return f"{text}: {allow_command(sandbox, options)}"

    def _since_start(self, refused: Sequence[pb.Connection]) -> list[pb.Connection]:
        """Return the connections that were refused since the command has started."""
        if not refused:
            return []
        start = self._loop.run(commands.get(self._sandbox, self._stream.exec_id)).start_time
        return [each for each in refused if each.last_time.ToNanoseconds() >= start.ToNanoseconds()]

    def _attach_command(self) -> str:
        flags = "-it " if self._raw_terminal is not None else ""
        sandbox = with_region(self._sandbox)
        return f"prismctl sandbox attach {flags}{sandbox} {self._stream.exec_id}"

    def _follow(self) -> pb.ExecExit:
        """Start the command or attach to it, and forward its output until it ends."""
        self._loop.run(self._stream.open())
        if self._raw_terminal is not None:
            self._raw_terminal.enter_raw()
        self._send_size()
        if self.has_stdin:
            threading.Thread(target=self._send_stdin, daemon=True, name="stdin").start()
        while isinstance(received := self._loop.run(self._stream.receive()), pb.ExecOutput):
            if self._raw_terminal is not None:
                self._modes.feed(received.data)
            try:
                write_all(2 if received.stream == pb.OUTPUT_STREAM_STDERR else 1, received.data)
            except OSError:
                if self._forward_signals:
                    self._send_sigpipe()
                raise
        if received.signal:
            self._undo_modes()
        return received

    def _undo_modes(self) -> None:
        """Reset the terminal modes that the command has set, since it can no longer do so."""
        if os.isatty(1):
            with suppress(OSError):  # the terminal is gone
                write_all(1, self._modes.undo())

    def _send_sigpipe(self) -> None:
        """End a command whose output nobody reads, as a local pipe would."""
        exec_id = self._stream.exec_id
        # If the call fails, the command blocks until the sandbox ends.
        with suppress(PrismError):
            self._loop.run(
                commands.kill(self._sandbox, exec_id, SIGPIPE, timeout_s=_SIGPIPE_TIMEOUT_S)
            )

    # ── Standard streams ─────────────────────────────────────────────────────────────────────────

    def _send_stdin(self) -> None:
        """Send standard input to its end, in a thread of its own."""
        with suppress(PrismError):  # the command has ended, or the main thread gets the error
            while data := self._read_stdin():
                self._loop.run(self._stream.send_input(data))
            if data is not None:
                self._loop.run(self._stream.end_input())

    def _print_notice(self, message: str) -> None:
        """Write a line to standard error. A raw terminal needs carriage returns around it."""
        is_raw = self._raw_terminal is not None and self._raw_terminal.is_raw
        if is_raw:
            write_all(2, b"\r")
        print_message(message)
        if is_raw:
            write_all(2, b"\r")

    def _read_stdin(self) -> bytes | None:
        """Return the next chunk of standard input; None after the detach keys."""
        while True:
            try:
                data = os.read(0, self._read_bytes)
            except BlockingIOError:  # another process has made the input non-blocking
                select.select([0], [], [])
                continue
            except OSError:
                # Standard input is closed, or is the terminal of another process group.
                data = b""
            if len(data) == self._read_bytes == _READ_BYTES:
                # Each read becomes a message, whose cost hardly depends on its size.
                self._read_bytes = CHUNK_BYTES_MAX
                enlarge_pipe(0)
            if self._detach_keys is None or not data:
                return data
            data, is_detaching = self._detach_keys.feed(data)
            if is_detaching:
                self._loop.run(self._stream.send_input(data))  # what came before the keys
                self._is_detaching = True
                main_thread = threading.main_thread().ident
                if sys.platform != "win32" and main_thread is not None:
                    signal.pthread_kill(main_thread, QUIT_SIGNAL)
                return None
            # The data is empty if it consisted only of the first detach key.
            if data:
                return data

    # ── Terminal and signals ─────────────────────────────────────────────────────────────────────

    def _send_size(self) -> None:
        """Send the terminal size, if the command has started and the size has changed."""
        if self._terminal is None or not self._stream.exec_id:
            return
        size = self._terminal.size()
        if size != self._size:
            self._size = size
            self._loop.submit(self._stream.resize(*size))

    @contextmanager
    def _signal_handlers(self) -> Iterator[None]:
        handled = (*_FORWARDED_SIGNALS, QUIT_SIGNAL)
        terminal_signals: tuple[signal.Signals, ...] = ()
        if sys.platform != "win32" and self._terminal is not None:
            terminal_signals = (signal.SIGWINCH, signal.SIGCONT)
        old_handlers = {
            number: signal.getsignal(number) for number in (*handled, *terminal_signals)
        }
        for number in handled:
            # Ignored signals stay ignored, so that nohup works. But the detach keys need SIGQUIT,
            # which a shell ignores for background jobs.
            if number == QUIT_SIGNAL or old_handlers[number] is not signal.SIG_IGN:
                signal.signal(number, self._on_signal)
        for number in terminal_signals:
            signal.signal(number, self._on_terminal_changed)
        try:
            yield
        finally:
            for number, handler in old_handlers.items():
                signal.signal(number, handler)

    def _on_terminal_changed(self, number: int, _frame: FrameType | None) -> None:
        """Send the new size. After SIGCONT, also restore raw mode, which the shell has reset."""
        if sys.platform == "win32" or self._terminal is None:
            return
        if number == signal.SIGCONT and self._raw_terminal is not None and self._terminal.is_raw:
            self._raw_terminal.enter_raw()
        self._send_size()

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        r"""Send a signal to the command, or end this process if that is not possible.

        SIGQUIT (Ctrl-\) always ends this process only, and leaves the command running.
        """
        is_forwarded = (
            self._forward_signals and self._raw_terminal is None and number != QUIT_SIGNAL
        )
        if is_forwarded and self._stream.is_connected:
            self._loop.submit(self._stream.send_signal(number))
            return
        if self._raw_terminal is not None and self._raw_terminal.is_raw:
            self._undo_modes()
            self._raw_terminal.restore()
            with suppress(OSError):  # after SIGHUP, the terminal is gone
                write_all(2, b"\n")
        if self._stream.exec_id and self._can_detach:
            state = "is still running; attach again"
            if self._is_killed_without_client:
                state = f"will be killed in {DISCONNECT_GRACE_S:.0f} s, unless you attach again"
            print_message(f"exec {self._stream.exec_id} {state}: {self._attach_command()}")
        error = SignalExitError(number)
        if self._is_detaching:
            error.exit_status = 0
        raise error


def with_region(sandbox: SandboxRef) -> str:
    """Return the name of a sandbox for a command that a message suggests."""
    return sandbox.connection.name_of(pb.Sandbox(name=sandbox.id))


def explain_output_only(sandbox: SandboxRef, info: pb.ExecInfo) -> None:
    """Say how to type into a command that is running. Without input, a shell seems to hang."""
    exec_id = info.exec_id
    if info.running:
        text = f"exec {exec_id} is running; this shows its output, and Ctrl-C leaves it running"
        if info.has_terminal:
            name = with_region(sandbox)
            text += f"; to type into it: prismctl sandbox attach -it {name} {exec_id}"
        print_message(text)


def run_attached(
    attached: AttachedExec, argv: list[str], caller: str = "", *, shows_usage: bool = False
) -> int:
    """Follow a command to its end, and return its exit status.

    If Prism has ended the command, or the command needed a shell or an option, print a hint.

    Args:
        attached: The command.
        argv: The command line; empty if that is not known.
        caller: The command of prismctl that has started it, such as "exec web".
        shows_usage: Whether to print the resource usage of the sandbox during the command.
    """
    ended = attached.run()
    status = exit_code_of(ended)
    program = argv[0] if argv else "the command"
    # If a command cannot start, its output says why.
    if ended.reason and not has_trait(ended.reason, "not_started"):
        print_message(f"{program}: {EXPLANATIONS.get(ended.reason, ended.reason)}")
    elif ended.usage.oom_kills:
        print_message(f"{program}: a process was {EXPLANATIONS['OUT_OF_MEMORY']}")
    elif ended.reason == "NOT_FOUND" and (shell_command := with_shell(argv)):
        print_message(f"a shell is needed for this: prismctl {caller} {shell_command}")
    elif not attached.has_stdin and misses_input(argv):
        print_message(f"{program} got no input; to send it standard input, add the option -i")
    elif status:
        from prism_client.spec_texts import misses_network

        is_removed = caller == "run"
        if misses_network(" ".join(argv)) and (
            hint := attached.network_hint(is_removed=is_removed)
        ):
            print_message(hint)
    if shows_usage:
        print_message(str(Usage.from_exit(ended) or "the node has not measured this command"))
    return status
