"""Notices that a daemon's event loop stands still, and tells probes, log and supervisor.

The loop itself sends the heartbeats to the supervisor, so they also end if no thread can run.

Only a supervisor ends a daemon: without one nothing would start it again, and in a container its
sandboxes would end too. The timer of `faulthandler` is no alternative: it reads the frames of
running threads without the GIL, and also fires after SIGCONT. While a C function holds the GIL,
only SIGABRT writes the stacks.
"""

import asyncio
import contextlib
import gc
import logging
import os
import socket
import sys
import threading
import time
import traceback
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final, NamedTuple

logger = logging.getLogger(__name__)

#: The variables of systemd's protocol (sd_notify(3)): its socket, and its timeout for heartbeats.
SOCKET_VARIABLE: Final = "NOTIFY_SOCKET"
TIMEOUT_VARIABLE: Final = "WATCHDOG_USEC"
#: The time between two ticks of the loop.
_TICK_S: Final = 0.5
#: The loop stands still after this time without a heartbeat.
_STALL_S: Final = 5.0
#: The supervisor's timeout while the daemon starts or stops. A large state takes long to read.
_UNWATCHED_TIMEOUT_US: Final = 600 * 10**6
#: Starvation is judged over this many ticks, because a starved thread sometimes has luck.
_TICKS: Final = 6
#: The ticks of a starved loop are later than this, on average.
_STARVED_DELAY_S: Final = 1.0
#: A starved loop gets less than this share of the CPU time of its process.
_STARVED_SHARE: Final = 0.05
#: A process that uses less than this share of a core has no thread that spins.
_IDLE_SHARE: Final = 0.05
#: The time between two dumps of the stacks. A stall has a second dump before the restart.
_DUMP_INTERVAL_S: Final = 20.0
#: A dump has this many different stacks, and this many frames of each.
_DUMP_ITEMS_MAX: Final = 30


class Tick(NamedTuple):
    """The clocks at one tick of the loop."""

    time_s: float
    loop_cpu_s: float
    process_cpu_s: float


def is_starved(ticks: Sequence[Tick]) -> bool:
    """Return whether the loop is late because other threads of its process take the GIL.

    A restart cures that. It does not help a loop that is late because of its own work, or because
    the machine is overloaded.
    """
    elapsed_s = ticks[-1].time_s - ticks[0].time_s
    loop_s = ticks[-1].loop_cpu_s - ticks[0].loop_cpu_s
    process_s = ticks[-1].process_cpu_s - ticks[0].process_cpu_s
    is_late = elapsed_s > (len(ticks) - 1) * (_TICK_S + _STARVED_DELAY_S)
    return is_late and process_s > _IDLE_SHARE * elapsed_s and loop_s < _STARVED_SHARE * process_s


class Watchdog:
    """Watches the event loop of a daemon. It never ends the process: only a supervisor does."""

    def __init__(self) -> None:
        # Remove the variables, so that no child process inherits them.
        address = os.environ.pop(SOCKET_VARIABLE, "")
        self._timeout_us = os.environ.pop(TIMEOUT_VARIABLE, "")
        self._address = f"\0{address[1:]}" if address.startswith("@") else address
        #: The time of the last heartbeat; None while the daemon starts or stops.
        self._heartbeat_s: float | None = None
        #: Open while the loop is watched, so that heartbeats need no free descriptor.
        self._socket: socket.socket | None = None

    def notify_ready(self) -> None:
        """Tell the supervisor that this process accepts requests. Call this before `watching`."""
        self._notify("READY=1")
        self._set_timeout(_UNWATCHED_TIMEOUT_US)

    def problem(self) -> str | None:
        """Return a text for probes if the loop stands still. Any thread may call this."""
        heartbeat_s = self._heartbeat_s
        if heartbeat_s is None or (silent_s := time.monotonic() - heartbeat_s) < _STALL_S:
            return None
        return f"the event loop has stood still for {silent_s:.0f} s"

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Watch the running loop. Enter after the daemon's start, and leave before its shutdown."""
        loop = asyncio.get_running_loop()
        ticks = deque[Tick](maxlen=_TICKS)
        ended = threading.Event()
        timer: asyncio.Handle

        def tick() -> None:
            nonlocal timer
            timer = loop.call_later(_TICK_S, tick)
            ticks.append(Tick(time.monotonic(), time.thread_time(), time.process_time()))
            if not is_starved(ticks):
                self._send_heartbeat()

        arguments = (threading.get_ident(), ended)
        threading.Thread(target=self._observe, args=arguments, name="watchdog", daemon=True).start()
        self._socket = _new_socket()
        self._socket.setblocking(False)
        self._set_timeout(self._timeout_us)
        self._send_heartbeat()
        timer = loop.call_soon(tick)
        try:
            yield
        finally:
            timer.cancel()
            ended.set()
            self._heartbeat_s = None
            self._set_timeout(_UNWATCHED_TIMEOUT_US)
            self._socket.close()
            self._socket = None

    @contextlib.contextmanager
    def excusing(self, seconds: float) -> Iterator[None]:
        """Let the block stall the loop on purpose for this time, without a restart."""
        self._set_timeout(int(seconds * 10**6) + _UNWATCHED_TIMEOUT_US)
        try:
            yield
        finally:
            self._send_heartbeat()
            self._set_timeout(self._timeout_us)

    def _send_heartbeat(self) -> None:
        if problem := self.problem():
            logger.info("%s, and runs again", problem)
        self._heartbeat_s = time.monotonic()
        if self._timeout_us:
            self._notify("WATCHDOG=1")

    def _set_timeout(self, timeout_us: int | str) -> None:
        if self._timeout_us:
            self._notify(f"{TIMEOUT_VARIABLE}={timeout_us}")

    def _notify(self, message: str) -> None:
        if not self._address:
            return
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            channel = self._socket or stack.enter_context(_new_socket())
            channel.connect(self._address)  # each time, because the supervisor can restart
            channel.send(message.encode())

    def _observe(self, loop_thread: int, ended: threading.Event) -> None:
        """Log the stacks while the loop stands still."""
        while not ended.wait(2 * _TICK_S):
            # Look twice: after SIGCONT, this thread may run before the loop does.
            if self.problem() and not ended.wait(_TICK_S) and (problem := self.problem()):
                logger.warning("%s\n%s", problem, _format_stacks(loop_thread))
                ended.wait(_DUMP_INTERVAL_S)


def _new_socket() -> socket.socket:
    channel = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    channel.settimeout(_STALL_S)  # for a supervisor whose queue is full
    return channel


def _format_stacks(loop_thread: int) -> str:
    """Return the stack of the loop, and then the most common stacks of the other threads.

    This holds the GIL and reads no source file. The timer of `faulthandler` would read the frames
    of running threads without the GIL, which can crash a process that would have recovered.
    """
    names = {it.ident: it.name for it in threading.enumerate()} | {loop_thread: "event loop"}
    threads = defaultdict[str, list[int]](list)
    gc.disable()  # in Python 3.11, a collection inside `_current_frames` can deadlock
    try:
        for thread, top in sys._current_frames().items():
            stack = "".join(
                f"\n  {frame.f_code.co_filename}:{line} in {frame.f_code.co_name}"
                for frame, line in islice(traceback.walk_stack(top), _DUMP_ITEMS_MAX)
            )
            threads[stack].append(thread)
    finally:
        gc.enable()
    ordered = sorted(threads.items(), key=lambda it: (loop_thread not in it[1], -len(it[1])))
    return "\n".join(
        f"{names.get(same[0])} (threads: {len(same)}), most recent call first:{stack}"
        for stack, same in ordered[:_DUMP_ITEMS_MAX]
    )
