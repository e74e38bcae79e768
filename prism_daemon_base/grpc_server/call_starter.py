"""Starts the handlers of a server's calls, a limited number in each iteration of the event loop.

One iteration can bring thousands of calls. Even refusing them all takes a second, and more arrive
meanwhile. So without a bound, each iteration would be longer than the last, until Raft misses its
heartbeats. A call that waits here costs little. It has its deadline, and counts towards the limits
of its connection. `CallGuard` sees it only when it starts.
"""

import asyncio
import contextvars
from collections import OrderedDict
from collections.abc import Callable
from typing import Final, TypeAlias

from prism_daemon_base.grpc_server.call import ServerCall

#: Several times as many as a control node admits, so that refusals can keep up with an overload.
STARTS_PER_TURN: Final = 100

#: Starts the handler of a call.
Start: TypeAlias = Callable[[ServerCall], None]


class CallStarter:
    """Starts the calls of each client in order. Clients take turns, so a flood delays no agent."""

    def __init__(self) -> None:
        #: Calls that have started in this turn. Invariant: if any, `_next_turn` is scheduled.
        self._started = 0
        #: The calls that wait, by client. A call that ends removes itself.
        self._queues: OrderedDict[str, OrderedDict[ServerCall, Start]] = OrderedDict()

    def add(self, call: ServerCall, client: str, start: Start) -> None:
        """Start a call now, or when its turn comes."""
        if self._started < STARTS_PER_TURN:
            self._count_and_start(call, start)
        else:
            call.queue = queue = self._queues.setdefault(client, OrderedDict())
            queue[call] = start

    def _count_and_start(self, call: ServerCall, start: Start) -> None:
        if not self._started:
            asyncio.get_running_loop().call_soon(self._next_turn, context=contextvars.Context())
        self._started += 1
        start(call)

    def _next_turn(self) -> None:
        self._started = 0
        while self._queues and self._started < STARTS_PER_TURN:
            client = next(iter(self._queues))
            queue = self._queues.pop(client)
            if queue:
                call = next(iter(queue))
                call.queue = None
                self._count_and_start(call, queue.pop(call))
            if queue:
                self._queues[client] = queue
