"""Admission control: lets new work into the event loop only as fast as the loop can handle it.

Each iteration of the loop runs everything that is ready. Heartbeats, reports, deletes and the steps
of Raft need one or several iterations each, so they are fast as long as iterations are short.
Creates and agent registrations make iterations long: any number can arrive at once, and each causes
more work later. So only a few of them may begin in each iteration. They get the remaining CPU time,
whatever the speed of the machine.

A lasting overload is refused before any work is done for it. A fixed rate would depend on the
machine, and a limit on the loop's delay would also refuse creates after one pause or in a short
burst. Agents are never refused, because their registrations renew leases. Only creates wait, so a
delete can overtake a create whose answer its client has not waited for.
"""

import asyncio
import math
from collections.abc import Callable
from typing import Final, NamedTuple

from prism_contract.errors import OverloadedError
from prism_control.batching.project_queue import ProjectQueue

# Costs are roughly microseconds of CPU time.

#: The total cost that may begin in one iteration of the loop. The work that follows takes five
#: times as long.
_TURN_COST: Final = 2000
#: The fixed cost of a call or a message.
_CALL_COST: Final = 200
#: Added for each sandbox that a call creates.
_CREATE_COST: Final = 10
#: Added for each call in a group, which still has its own limits, wait and response.
_GROUPED_COST: Final = 40
#: A delete costs this many times less than a create, so that deletes do not fall behind.
_DELETES_PER_CREATE: Final = 10
#: The cost of each sandbox in a registration, or in the list of assignments that answers it.
_LISTED_COST: Final = 10
#: Maximum refusals in one iteration. At the end of a burst, thousands can be due at once, and each
#: takes 0.3 ms.
_REFUSALS_MAX: Final = 150
#: So many calls in a group are refused in the time of a single one.
_GROUPED_PER_REFUSAL: Final = _CALL_COST // _GROUPED_COST
#: A control node is overloaded if its queue of creates has not been empty for this long. A burst of
#: 10,000 calls takes less time.
_BURST_S: Final = 5.0
#: An overloaded control node refuses the creates that have waited longer than this, as far as
#: `_REFUSALS_MAX` allows.
_WAIT_MAX_S: Final = 0.5
#: The retry hints of refused calls are spread out at this interval. Otherwise refusing their
#: retries would use up the time of the loop.
_RETRY_INTERVAL_S: Final = 0.001
#: The retry hint of the first refused call.
_RETRY_MIN_S: Final = 0.5
#: Hints stop growing here, however many calls are refused.
_RETRY_MAX_S: Final = 20.0


class _Waiter(NamedTuple):
    #: Resolved with whether the work may begin.
    turn: asyncio.Future[bool]
    cost: int
    #: Loop time after which an overloaded control node refuses it.
    late_s: float
    calls: int


class AdmissionControl:
    """Makes creates and agents wait for their turn. Agents come first, and are never refused.

    Projects take turns, and so do the clients of a project. So the clients that cause an overload
    wait longest, and get the refusals.

    Args:
        weight_of: Returns the weight of a project.
    """

    def __init__(self, weight_of: Callable[[str], int] = lambda _: 1) -> None:
        # In the order in which they are served. A registration renews the lease of a node.
        self._registrations = ProjectQueue[_Waiter](weight_of)
        self._assignments = ProjectQueue[_Waiter](weight_of)
        self._clients = ProjectQueue[_Waiter](weight_of)
        #: Cost of the work that has begun in this iteration, plus the excess of earlier iterations.
        #: Invariant: `_next_turn` is scheduled if it is above 0, and nobody waits if it is 0.
        self._spent = 0
        #: Loop time at which the queue of creates and deletes was last empty.
        self._empty_s = 0.0
        #: The loop time at which the last refused call should be retried.
        self._retry_s = 0.0

    def has_waiting_creates(self) -> bool:
        """Return whether creates have arrived that will begin in the next iterations."""
        return bool(self._clients) and not (self._registrations or self._assignments)

    async def admit_creates(self, count: int, project: str, client: str) -> None:
        """Wait until a call that creates some sandboxes may begin.

        Raises:
            OverloadedError: More creates arrive than this control node can serve.
        """
        cost = _CALL_COST + count * _CREATE_COST
        if not await self._wait(self._clients, cost, project, client, _WAIT_MAX_S):
            raise self._refusal(1)

    async def admit_group(self, calls: int, project: str, client: str) -> None:
        """Like `admit_creates`, for a group of calls that each create one sandbox."""
        cost = _CALL_COST + calls * _GROUPED_COST
        if not await self._wait(self._clients, cost, project, client, _WAIT_MAX_S, calls):
            raise self._refusal(calls)

    async def admit_deletes(self, count: int, project: str, client: str) -> None:
        """Wait until a batch of deletes may begin. It is never refused."""
        cost = (_CALL_COST + count * _CREATE_COST) // _DELETES_PER_CREATE
        await self._wait(self._clients, cost, project, client)

    async def admit_registration(self, sandboxes: int) -> None:
        """Wait until the registration of an agent with some sandboxes may be processed."""
        await self._wait(self._registrations, _CALL_COST + sandboxes * _LISTED_COST)

    async def admit_assignments(self, sandboxes: int) -> None:
        """Wait until an agent that has registered may get the list of its assignments."""
        await self._wait(self._assignments, _CALL_COST + sandboxes * _LISTED_COST)

    async def _wait(
        self,
        queue: ProjectQueue[_Waiter],
        cost: int,
        project: str = "",
        client: str = "",
        wait_max_s: float = math.inf,
        calls: int = 1,
    ) -> bool:
        loop = asyncio.get_running_loop()
        if not self._clients:
            self._empty_s = loop.time()
        if not self._spent:
            loop.call_soon(self._next_turn)
        if self._spent < _TURN_COST:
            self._spent += cost
            return True
        waiter = _Waiter(loop.create_future(), cost, loop.time() + wait_max_s, calls)
        queue.push(project, client, [(waiter, cost)])
        return await waiter.turn

    def _next_turn(self) -> None:
        loop = asyncio.get_running_loop()
        now_s = loop.time()
        self._spent = max(self._spent - _TURN_COST, 0)
        refusals = 0
        while self._spent < _TURN_COST and (
            queue := self._registrations or self._assignments or self._clients
        ):
            (waiter,) = queue.pop(1)
            if waiter.turn.done():  # its caller has gone
                continue
            is_late = now_s > waiter.late_s and now_s > self._empty_s + _BURST_S
            # If refusals cannot keep up, late calls are served, because otherwise none would be.
            is_refused = is_late and refusals < _REFUSALS_MAX
            waiter.turn.set_result(not is_refused)
            if is_refused:
                refusals += 1 + waiter.calls // _GROUPED_PER_REFUSAL
            else:
                self._spent += waiter.cost
        if self._spent:
            loop.call_soon(self._next_turn)

    def _refusal(self, calls: int) -> OverloadedError:
        now_s = asyncio.get_running_loop().time()
        next_s = max(self._retry_s + calls * _RETRY_INTERVAL_S, now_s + _RETRY_MIN_S)
        self._retry_s = min(next_s, now_s + _RETRY_MAX_S)
        return OverloadedError(
            "more creates arrive than the cluster can serve, so this one was refused: retry later, "
            "or use batch calls",
            retry_after_s=self._retry_s - now_s,
        )
