"""Starts the handlers of a connection's calls, a few in each iteration of the event loop.

One read can bring thousands of calls. Even refusing them all takes a second, and more arrive
meanwhile. So without a bound, each iteration would be longer than the last, until Raft misses its
heartbeats. A call that waits here costs little, and its deadline and limits apply as usual.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final

from prism_daemon_base.grpc_server.call import ServerCall

#: Several times as many as a control node admits, so that refusals can keep up with an overload.
STARTS_PER_TURN: Final = 64


class CallStarter:
    """Starts calls in the order of their arrival.

    Args:
        start: Starts the handler of a call.
    """

    def __init__(self, start: Callable[[ServerCall], None]) -> None:
        self._start = start
        self._started = 0
        #: Invariant: `_next_turn` is scheduled if a call waits.
        self._waiting: deque[ServerCall] = deque()

    def begin_turn(self) -> None:
        """Note that the next calls come from a new read."""
        self._started = 0

    def add(self, call: ServerCall) -> None:
        """Start a call now, or when its turn comes."""
        if not self._waiting:
            if self._started < STARTS_PER_TURN:
                self._started += 1
                self._start(call)
                return
            asyncio.get_running_loop().call_soon(self._next_turn)
        self._waiting.append(call)

    def start_all(self) -> None:
        """Start all calls that wait."""
        self._start_waiting(len(self._waiting))

    def _next_turn(self) -> None:
        self._start_waiting(STARTS_PER_TURN)
        if self._waiting:
            asyncio.get_running_loop().call_soon(self._next_turn)

    def _start_waiting(self, count: int) -> None:
        while count and self._waiting:
            call = self._waiting.popleft()
            if not (call.is_done or call.is_closed):
                self._start(call)
                count -= 1
