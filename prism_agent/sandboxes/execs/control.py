"""Controls running execs for clients: signals, input, and back-pressure on the output.

While clients follow an exec, the exec can be at most one ring size ahead of the slowest client. So
no client misses output. An exec without clients never waits: new output overwrites the oldest
output. If its request has set `kill_on_disconnect`, an exec without clients is killed.

A client that lost its connection has a grace period to attach again before either happens. With
`skip_unread_output`, the exec also continues when its client has stopped reading.

Background processes of an exec that has ended wait in the same way, until its own output was read.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable, Iterator
from signal import SIGKILL
from typing import Final

from prism_agent import limits
from prism_agent.guest.supervisor import protocol
from prism_agent.guest.supervisor.link import SupervisorLink
from prism_agent.guest.supervisor.protocol import Message, Request, State
from prism_agent.runtime.guest import ExecChannel
from prism_agent.sandboxes.execs.cpu import CpuWatcher
from prism_agent.sandboxes.execs.exec import Exec
from prism_agent.sandboxes.execs.overdue import OverdueExecs
from prism_contract.errors import SandboxGoneError, WrongStateError
from prism_daemon_base.notifier import NextChange

#: Ctrl-D, which ends the input of a terminal.
_END_OF_INPUT: Final = b"\x04"
#: Offset of a client that has stopped reading. No exec reaches it.
_IGNORED_OFFSET: Final = 1 << 60


class ExecControl(NextChange):
    """Sends the supervisor all requests about running execs. Base class of `ExecTracker`.

    `changed` is set when any exec starts or changes.

    Args:
        disconnect_grace_s: Time without a client after which execs with `kill_on_disconnect` are
            killed.
    """

    def __init__(self, disconnect_grace_s: float) -> None:
        super().__init__()
        self._disconnect_grace_s = disconnect_grace_s
        #: Returns the time since the node was stalled or had no lease, so clients could not attach.
        self.since_outage_s: Callable[[], float] = lambda: math.inf
        self.link = SupervisorLink()
        #: Passes the files of execs to the supervisor. None before the first connection.
        self._channel: ExecChannel | None = None
        self._overdue = OverdueExecs(self.link.disconnected.set)
        self._cpu = CpuWatcher(self._kill)

    async def _wait_for_start(self, exec_: Exec, end_s: float) -> None:
        """Wait until the supervisor has started an exec, has failed to, or never will.

        Raises:
            TimeoutError: The event loop's time is past `end_s`.
        """
        is_late = False

        def expire() -> None:  # `asyncio.timeout` would take several times as long
            nonlocal is_late
            is_late = True
            exec_.notify()

        timer = asyncio.get_running_loop().call_at(end_s, expire)
        try:
            while not (exec_.header or exec_.start_errno or exec_.lost or exec_.not_received):
                if not is_late:
                    await exec_.changed.wait()
                # A pause can freeze the supervisor before it has reported the start.
                elif (header := exec_.refresh()) is None or header.state is protocol.State.NEW:
                    exec_.header = None
                    raise TimeoutError
        finally:
            timer.cancel()
            if not (exec_.record.detached or exec_.not_received):
                self._start_timers(exec_)  # the client may be gone before it follows the exec

    # ── signals and input ──

    def signal(self, exec_: Exec, number: int, *, first_only: bool = False) -> None:
        """Send a signal to all processes of an exec, or only to its first process.

        Raises:
            WrongStateError: The exec has ended.
            SandboxGoneError: The agent has no connection to the sandbox.
        """
        if not exec_.running:
            raise WrongStateError(f"exec {exec_.record.exec_id} has ended", reason="EXEC_ENDED")
        if self.link.client is None:
            raise SandboxGoneError("the sandbox ended")
        self.link.client.send(Message(Request.SIGNAL, exec_.record.number, number, int(first_only)))
        if number == SIGKILL:
            self._overdue.expect_end(exec_, 0)

    async def signal_when_connected(
        self, exec_: Exec, number: int, *, first_only: bool = False
    ) -> None:
        """Like `signal`, but wait while the agent reconnects to the supervisor."""
        was_running = exec_.running
        try:
            async with asyncio.timeout(limits.SUPERVISOR_TIMEOUT_S):
                await self._wait_for_connection(exec_)
        except TimeoutError:
            raise SandboxGoneError("the sandbox's supervisor does not answer") from None
        if was_running and exec_.lost and self.link.client is None:
            raise SandboxGoneError("the sandbox ended")  # a resume or a restore can continue it
        self.signal(exec_, number, first_only=first_only)

    def _kill(self, exec_: Exec) -> None:
        with contextlib.suppress(SandboxGoneError, WrongStateError):
            self.signal(exec_, SIGKILL)

    def resize(self, exec_: Exec, rows: int, columns: int) -> None:
        """Set the size of an exec's terminal.

        Raises:
            WrongStateError: The exec has no terminal.
        """
        if not exec_.record.terminal:
            raise WrongStateError(
                f"exec {exec_.record.exec_id} has no terminal", reason="NO_TERMINAL"
            )
        exec_.terminal_size = rows, columns
        self._send_size(exec_)

    def _send_size(self, exec_: Exec) -> None:
        """Send the size of a terminal. A reconnect repeats this, because it may have been lost."""
        if exec_.running and exec_.terminal_size is not None:
            self.link.send(Message(Request.RESIZE, exec_.record.number, *exec_.terminal_size))

    async def write_stdin(self, exec_: Exec, data: bytes, sequence: int = 0) -> None:
        """Write to an exec's stdin, as `ExecInput.write` does."""
        if self._channel is not None and self._channel.may_enlarge_input:
            exec_.input.make_room(len(data))
        await exec_.input.write(data, lambda: self._open_input(exec_), sequence)

    async def _open_input(self, exec_: Exec) -> int:
        """Return a descriptor for an exec's stdin, or -1 if it has none or closed it."""
        await self._wait_for_connection(exec_)
        client = self.link.client
        channel = self._channel
        if not exec_.running or not exec_.record.stdin or client is None or channel is None:
            return -1
        return await channel.open_input(client, exec_.record.number)

    async def close_stdin(self, exec_: Exec) -> None:
        """Close an exec's stdin. The exec can still read the data that was written before."""
        if exec_.record.terminal and exec_.record.stdin:
            await self.write_stdin(exec_, _END_OF_INPUT)
        await exec_.input.close_after_writes(lambda: self._end_input(exec_))

    async def _wait_for_connection(self, exec_: Exec) -> None:
        """Wait while the agent reconnects to the supervisor of a running exec."""
        while self.link.client is None and exec_.running:
            await self.changed.wait()

    async def _end_input(self, exec_: Exec) -> None:
        await self._wait_for_connection(exec_)
        if self._channel is not None:
            self._channel.end_input(exec_.record.number)
        self.link.send(Message(Request.CLOSE_STDIN, exec_.record.number))

    def request_update(self, exec_: Exec, offset: int) -> None:
        """Request an UPDATE when the exec has output after `offset`. It sets `exec_.changed`."""
        if not exec_.removed_by_supervisor and not exec_.lost:
            self.link.send(Message(Request.WAIT, exec_.record.number, offset))

    # ── execs with clients ──

    def set_reader_offset(self, exec_: Exec, token: object, offset: int) -> None:
        """Record that a client has read up to `offset`. The first call adds the client.

        Args:
            exec_: The exec that the client follows.
            token: Identifies the client.
            offset: Logical offset in the ring.
        """
        exec_.readers[token] = offset
        self._cancel_timers(exec_)
        self._update_window(exec_)

    def _update_window(self, exec_: Exec) -> None:
        """Let an exec write up to one ring size ahead of its slowest client that still reads."""
        slowest = min(exec_.readers.values())
        window = slowest + exec_.ring_bytes
        if slowest == _IGNORED_OFFSET:
            self._set_window(exec_, protocol.OVERWRITE)
        # A new client can move the window back. To save messages, an advance is sent only when it
        # has reached a quarter of the ring.
        elif exec_.window < 0 or not 0 <= window - exec_.window < exec_.ring_bytes // 4:
            self._set_window(exec_, window)

    @contextlib.contextmanager
    def sending(
        self, exec_: Exec, token: object, is_reading: Callable[[], bool | None]
    ) -> Iterator[None]:
        """Stop waiting for a client that neither reads nor accepts the output sent in the block.

        `is_reading` returns the client's last report. A client without one gets a time limit.
        """
        loop = asyncio.get_running_loop()
        end_s = loop.time() + limits.UNREAD_GRACE_S
        timer: asyncio.TimerHandle

        def check() -> None:
            nonlocal timer
            report = is_reading()
            if report or (report is None and loop.time() < end_s):
                timer = loop.call_later(limits.NOT_READING_GRACE_S, check)
            else:
                self._ignore_reader(exec_, token)

        timer = loop.call_later(limits.NOT_READING_GRACE_S, check)
        try:
            yield
        finally:
            timer.cancel()

    def _ignore_reader(self, exec_: Exec, token: object) -> None:
        """Do not wait for a client until it reads again."""
        exec_.readers[token] = _IGNORED_OFFSET
        self._update_window(exec_)

    def remove_reader(self, exec_: Exec, token: object) -> None:
        """Remove a client. If it was the last client, start the overwrite and kill timers."""
        offset = exec_.readers.pop(token, -1)
        header = exec_.header
        has_read_all = header and header.state is State.DRAINED and offset >= header.drained_head
        if exec_.readers:
            self._update_window(exec_)
        elif has_read_all:
            self.output_was_read(exec_)
        self._start_timers(exec_)

    def output_was_read(self, exec_: Exec) -> None:
        """Let the background processes of an ended exec go on, unless a client still follows it."""
        if exec_.may_wait_for_clients and not exec_.readers:
            self._set_window(exec_, protocol.OVERWRITE)

    def _restore_window(self, exec_: Exec) -> None:
        """Send the window again after a reconnect. Clients may have read more in the meantime."""
        if exec_.readers:
            self._set_window(exec_, exec_.window)
        self._start_timers(exec_)

    def _set_window(self, exec_: Exec, window: int) -> None:
        exec_.window = window
        self.link.send(Message(Request.WINDOW, exec_.record.number, window))

    # ── execs without a client ──

    def _start_timers(self, exec_: Exec) -> None:
        """Start the overwrite and kill timers of an exec that has no client."""
        if exec_.readers or not exec_.may_wait_for_clients:
            return
        loop = asyncio.get_running_loop()
        if exec_.overwrite_timer is None:
            exec_.overwrite_timer = loop.call_later(
                limits.ATTACH_GRACE_S, self._allow_overwrite, exec_
            )
        if exec_.record.kill_on_disconnect and exec_.running and exec_.kill_timer is None:
            exec_.kill_timer = loop.call_later(
                self._disconnect_grace_s, self._kill_disconnected, exec_
            )

    def _cancel_timers(self, exec_: Exec) -> None:
        for timer in (exec_.overwrite_timer, exec_.kill_timer):
            if timer is not None:
                timer.cancel()
        exec_.overwrite_timer = exec_.kill_timer = None

    def _allow_overwrite(self, exec_: Exec) -> None:
        exec_.overwrite_timer = None
        if self.since_outage_s() < limits.ATTACH_GRACE_S:
            self._start_timers(exec_)
        elif exec_.kill_timer is not None and exec_.running:
            self._start_timers(exec_)  # its client may return until the kill, and wants all output
        elif exec_.may_wait_for_clients:
            self._set_window(exec_, protocol.OVERWRITE)

    def _kill_disconnected(self, exec_: Exec) -> None:
        exec_.kill_timer = None
        if self.since_outage_s() < self._disconnect_grace_s:
            self._start_timers(exec_)
        elif exec_.running:
            # Without a connection to the supervisor, the reconnect starts the timer again.
            with contextlib.suppress(SandboxGoneError):
                self.signal(exec_, SIGKILL)
                exec_.record.disconnected = True
