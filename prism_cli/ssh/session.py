"""One session of an SSH client: a shell, a command or a file transfer."""

import asyncio
import contextlib
import re
import signal
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any, Final

import asyncssh
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.sandbox.attached_exec import EXPLANATIONS
from prism_cli.signals import find_signal
from prism_cli.ssh.sftp import SandboxFiles
from prism_cli.terminal.errors import format_error, print_message, printable
from prism_client.aio.connection import Connection
from prism_client.aio.exec import AsyncExec
from prism_client.aio.operations import commands
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.operations.waking import ensure_running
from prism_client.aio.recoveries import send_known_recoveries
from prism_client.aio.results import OutputLostError
from prism_client.aio.watching import get_latest
from prism_client.shells import bash_or_sh
from prism_contract.causes import ALL_RECOVERIES
from prism_contract.errors import PrismError
from prism_contract.limits import CHUNK_BYTES_MAX
from prism_contract.numerals import parse_integer
from prism_contract.reasons import has_trait

#: As with sshd, a shell runs the command, with USER, LOGNAME and SHELL set. It is not a login
#: shell, because /etc/profile of many images replaces the PATH that the image sets.
_START: Final = """
_id=$(id -u) && while IFS=: read -r _name _x _user _x _x _x _shell; do
  [ "$_user" = "$_id" ] || continue
  case $_shell in ""|*/nologin|*/false) _shell=/bin/sh;; esac
  export USER="$_name" LOGNAME="$_name" SHELL="$_shell"
  break
done 2>/dev/null </etc/passwd
"""
#: The commands that git and rsync run on a server. Their output is a binary protocol.
_TRANSFER: Final = re.compile(r"git-(upload-pack|receive-pack|upload-archive) |rsync --server ")
#: The command that `scp -O` runs on a server. A user's own scp command has neither option.
_SCP_SERVER: Final = re.compile(r"scp(?: +-[a-z]+)* +-[tf] ")
#: The line with which `scp -O` announces a file or a directory, and its mode.
_SCP_ENTRY: Final = re.compile(rb"[CD]([0-7]{4}) ")
#: Amount of output that is buffered for the client while more output is received.
_WRITE_AHEAD_BYTES: Final = 1024 * 1024
#: Exit status of a command that could not start or whose result is unknown. ssh uses the same
#: status for its own errors.
_FAILED: Final = 255
#: Grace period for a command to exit after its client has disconnected, and again after SIGHUP.
_GRACE_PERIOD_S: Final = 1.0
#: Maximum number of queued signals. If there are more, the oldest are dropped.
_SIGNALS_MAX: Final = 16


class CommandSession(asyncssh.SSHServerProcess[bytes]):
    """Runs a command or a shell in the sandbox, or serves its files.

    Args:
        connection: The connection to the cluster.
        sandbox: The sandbox.
        user: The user in the sandbox. If empty, the image's user.
        files: Returns the SFTP server for the session's channel.
        group: Runs the command, also after the end of the SSH connection.
    """

    def __init__(
        self,
        connection: Connection,
        sandbox: pb.Sandbox,
        user: str,
        files: Callable[[Any], Awaitable[SandboxFiles]],
        group: asyncio.TaskGroup,
    ) -> None:
        super().__init__(self._start, self._serve_files, sftp_version=3, allow_scp=True)
        self._connection = connection
        self._sandbox_record = sandbox
        self._sandbox = SandboxRef(connection, sandbox)
        self._files = files
        self._file_server: SandboxFiles | None = None
        #: The task that keeps the sandbox from being idle during an SFTP session.
        self._keepalive_task: asyncio.Task[None] | None = None
        self._user = user
        self._group = group
        self._signals: deque[int] = deque(maxlen=_SIGNALS_MAX)
        #: Rows and columns of the command's terminal; None if it has no terminal.
        self._terminal: tuple[int, int] | None = None
        #: Set when there is a signal or a new window size to send.
        self._changed = asyncio.Event()
        #: Set when the client has closed the session.
        self._client_closed = asyncio.Event()

    # ── What the client sends ────────────────────────────────────────────────────────────────────

    def exec_requested(self, command: str) -> bool:
        """Accept a command. `scp -t` and `-f` of old clients need no program in the sandbox."""
        self._allow_scp = _SCP_SERVER.match(command) is not None
        return True

    async def readline(self, datatype: int | None) -> bytes:
        """Read a line. Pass on the mode in a request of `scp -O`, which asyncssh would drop."""
        line: bytes = await super().readline(datatype)
        if self._file_server is not None and (entry := _SCP_ENTRY.match(line)):
            self._file_server.scp_mode = parse_integer(entry[1], base=8)
        return line

    def subsystem_requested(self, subsystem: str) -> bool:
        """Accept only SFTP. The base class would start a shell for any other subsystem."""
        return subsystem == "sftp"

    def signal_received(self, signal: str) -> None:
        """Send a signal to the command, without waiting for queued input."""
        if number := find_signal(signal):
            self._signals.append(number)
            self._changed.set()

    def break_received(self, msec: int) -> bool:
        """Refuse a break (`~B` in ssh). The base class would raise it from standard input."""
        return False

    def terminal_size_changed(self, width: int, height: int, pixwidth: int, pixheight: int) -> None:
        """Resize the terminal of the command."""
        self._changed.set()

    def connection_lost(self, exc: Exception | None) -> None:
        """Record that the client has closed the session."""
        self._client_closed.set()
        if self._keepalive_task is not None:
            self._keepalive_task.cancel()
        super().connection_lost(exc)

    # ── The sandbox ──────────────────────────────────────────────────────────────────────────────

    async def _wake(self) -> None:
        """Wake the sandbox. Each session does this: a shared connection can outlive a pause."""
        self._sandbox_record = await get_latest(self._connection, self._sandbox_record)
        await ensure_running(self._connection, self._sandbox_record)

    async def _serve_files(self, channel: Any) -> asyncssh.SFTPServer:
        """Return the SFTP server of this session."""
        try:
            await self._wake()
        except PrismError as error:  # its files can still be read
            print_message(format_error(error))
        if self._sandbox_record.spec.HasField("idle_timeout") and not self._client_closed.is_set():
            self._keepalive_task = self._group.create_task(self._keep_in_use())
        self._file_server = await self._files(channel)
        return self._file_server

    async def _keep_in_use(self) -> None:
        """Run an idle command, so that an open SFTP session keeps the sandbox from being idle."""
        with contextlib.suppress(PrismError), send_known_recoveries(ALL_RECOVERIES):
            async with commands.start(
                self._sandbox,
                "read line",
                stdin=True,
                on_disconnect="kill",
                helper=True,
            ) as process:
                await process.wait()

    # ── The command ──────────────────────────────────────────────────────────────────────────────

    def _start(self, _: object) -> None:
        self.channel.set_write_buffer_limits(_WRITE_AHEAD_BYTES)
        self._group.create_task(self._run())

    async def _run(self) -> None:
        """Run the command to its end, and report how it ended."""
        try:
            process = await self._open()
        except PrismError as error:
            self._print_error(format_error(error))
            status = _FAILED
        else:
            status = await self._follow(process)
            process.disconnect()
        with contextlib.suppress(OSError):
            self.exit(status)

    async def _open(self) -> AsyncExec:
        """Start the command."""
        await self._wake()
        argv = bash_or_sh(*(() if self.command is None else ("-c", self.command)), before=_START)
        # Debian's ssh sends the local locale. Few images have it, so bash would print warnings.
        env = {
            name: value
            for name, value in self.channel.get_environment().items()
            if name != "LANG" and not name.startswith("LC_")
        }
        if self.term_type is not None:
            env["TERM"] = self.term_type or "dumb"
            self._terminal = self._size()
        return await commands.start(
            self._sandbox,
            argv,
            env=env,
            user=self._user,
            stdin=True,
            terminal=self._terminal,
            listed_argv=["sh", "-c", self.command] if self.command else ["ssh"],
            omit_from_logs=bool(_TRANSFER.match(self.command or "")),
        )

    def _size(self) -> tuple[int, int]:
        """Return rows and columns of the client's terminal."""
        columns, rows = self.term_size[:2]
        return rows or 24, columns or 80

    async def _follow(self, process: AsyncExec) -> int:
        """Connect the client to the command until it ends, and return its exit status."""
        limit = asyncio.timeout(None)
        status = _FAILED
        async with asyncio.TaskGroup() as group:
            tasks = [
                group.create_task(self._send_input(process)),
                group.create_task(self._send_changes(process)),
                group.create_task(self._hang_up(process, limit)),
            ]
            with contextlib.suppress(TimeoutError):  # the client has left
                async with limit:
                    status = await self._send_output(process)
            for task in tasks:
                task.cancel()
        return status

    async def _send_output(self, process: AsyncExec) -> int:
        """Forward all output to the client, and return the exit status."""
        try:
            while process.exit_code is None:
                try:
                    async for part in process:
                        writer = self.stderr if part.stream == "stderr" else self.stdout
                        with contextlib.suppress(OSError, asyncssh.Error):  # the client has left
                            writer.write(part.data)
                            await writer.drain()
                except OutputLostError as gap:
                    if self._terminal is None:
                        raise
                    self._print_error(gap.message)  # a person keeps the shell
            result = await process.wait()
        except PrismError as error:
            self._print_error(format_error(error))
            return _FAILED
        if result.reason and not has_trait(result.reason, "not_started"):
            self._print_error(EXPLANATIONS.get(result.reason, result.reason))
        return result.exit_code

    async def _send_input(self, process: AsyncExec) -> None:
        """Forward the client's input to the command, until end of file."""
        # If the connection to the command breaks, the task for the output reports it.
        with contextlib.suppress(PrismError, OSError, asyncssh.Error):
            while data := await self.stdin.read(CHUNK_BYTES_MAX):
                await process.write(data)
            await process.close_stdin()

    async def _send_changes(self, process: AsyncExec) -> None:
        """Send signals and new window sizes."""
        while True:
            await self._changed.wait()
            self._changed.clear()
            with contextlib.suppress(PrismError):
                if self._terminal is not None and self._size() != self._terminal:
                    self._terminal = self._size()
                    await process.resize(*self._terminal)
            while self._signals:
                try:
                    await process.kill(self._signals.popleft())
                except PrismError as error:  # SSH has no reply to a signal
                    self._print_error(f"the command did not get a signal: {format_error(error)}")

    async def _hang_up(self, process: AsyncExec, limit: asyncio.Timeout) -> None:
        """End a command whose client has disconnected. Processes in tmux or under nohup stay.

        The command gets end of file on its input, and then SIGHUP.
        """
        await self._client_closed.wait()
        loop = asyncio.get_running_loop()
        with contextlib.suppress(PrismError, TimeoutError):
            async with asyncio.timeout(_GRACE_PERIOD_S):
                await process.close_stdin()
        await asyncio.sleep(_GRACE_PERIOD_S)
        limit.reschedule(loop.time() + _GRACE_PERIOD_S)
        with contextlib.suppress(PrismError):
            await process.kill(signal.SIGHUP)

    def _print_error(self, message: str) -> None:
        """Write a line to the client's standard error."""
        with contextlib.suppress(OSError):
            self.stderr.write(f"prismctl: {printable(message)}\r\n".encode())
