"""Charges the time of an event loop to tenants, and makes them take turns.

An iteration of the loop runs everything that is ready. So 10,000 calls of 5 ms each would delay a
lease by 50 s, although each of them is small. `metered` measures each step of a call: its work
between two suspensions. When a payer has used up its turn, its further steps wait for a later
iteration. A step cannot be interrupted, so each needs its own bound.

A control node charges the project. A gateway charges the token, or the project for large bodies,
ports, and the commands and files of E2B. Agents, and operators in the project `default`, never
wait. Applying log entries, scheduling and forwarded streams run outside the turns.

The longest measured steps take 0.3 s to decode a message of 4 MiB, and 0.2 s to parse the largest
JSON. Lists of volumes, recordings, snapshots and images pass over a whole table in one step.
"""

import asyncio
import functools
import math
import types
from collections import deque
from collections.abc import Coroutine, Generator, Iterable
from contextvars import ContextVar
from time import perf_counter
from typing import Any, Final, TypeVar

Result = TypeVar("Result")

#: A payer that has used this much time lets the loop serve all others.
_TURN_S: Final = 0.01
#: What a turn takes beyond this time follows as a pause, because others need many iterations.
_LONG_TURN_S: Final = 0.03
#: The same while no other payer competes. Ordinary calls never reach it, so they lose no time.
_LONG_TURN_ALONE_S: Final = 0.15
#: Payers compete for this time after the steps of two of them have followed each other.
_COMPETITION_S: Final = 2.0
#: The cause of a long turn can also be the garbage collector, or a busy machine.
_PAUSE_MAX_S: Final = 0.1
#: Steps that are woken for one turn. About this many of the smallest ones fit into it.
_WOKEN_MAX: Final = 512
#: Accounts that are kept. A tenant whose account was evicted gets a new one for its next call.
_PAYERS_MAX: Final = 4096


class Payer:
    """The account of a tenant."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        #: The time that the current turn has taken.
        self.spent_s = 0.0
        #: Whether steps must wait. Invariant: if so, the next turn is scheduled.
        self.must_wait = False
        #: Makes the tenant's large messages wait for each other before they are converted.
        self.large_message = asyncio.Lock()
        self._waiting: deque[asyncio.Future[None]] = deque()
        #: Steps that were woken, but did not fit into the turn. They keep their places.
        self._left_over: list[asyncio.Future[None]] = []
        #: How many steps were woken for the current turn, and the limit for that.
        self._woken = 0
        self._woken_max = _WOKEN_MAX

    def spend(self, time_s: float) -> None:
        """Charge the time of a step."""
        if _step.last_payer is not self:
            if _step.last_payer is not None:
                _step.competition_end_s = perf_counter() + _COMPETITION_S
            _step.last_payer = self
        self.spent_s += time_s
        if self.spent_s >= _TURN_S and not self.must_wait:
            self.must_wait = True
            self._loop.call_soon(self._end_turn)

    def wait(self) -> Generator[Any, None, None]:
        """Suspend the current task until a turn has time for its next step."""
        self._waiting.append(turn := self._loop.create_future())
        yield from turn
        while self.spent_s >= _TURN_S:
            self._left_over.append(turn := self._loop.create_future())
            yield from turn

    def _end_turn(self) -> None:
        long_s = _LONG_TURN_S if perf_counter() < _step.competition_end_s else _LONG_TURN_ALONE_S
        if self.spent_s > long_s:
            self._loop.call_later(min(self.spent_s - long_s, _PAUSE_MAX_S), self._begin_turn)
        else:
            self._begin_turn()

    def _begin_turn(self) -> None:
        self.spent_s = 0.0
        self._waiting.extendleft(reversed(self._left_over))
        # Waking a step in vain takes time, so the last turn shows how many will fit.
        if self._left_over or self._woken == self._woken_max:
            served = max(self._woken - len(self._left_over), 0)
            self._woken_max = min(served + served // 4 + 2, _WOKEN_MAX)
        self._woken = min(len(self._waiting), self._woken_max)
        for _ in range(self._woken):
            if not (turn := self._waiting.popleft()).cancelled():
                turn.set_result(None)
        # New steps must not use up this turn too, before those that were left over.
        self.must_wait = bool(self._waiting or self._left_over)
        self._left_over.clear()
        if self.must_wait:
            self._loop.call_soon(self._end_turn)


class _Step:
    """The metered step that is running, and who has paid for earlier ones."""

    def __init__(self) -> None:
        #: When it should let others run; infinite if there is no such step.
        self.end_s = math.inf
        self.last_payer: Payer | None = None
        self.competition_end_s = -math.inf


_step: Final = _Step()
#: Who pays for the current call. Without a payer, a call never waits for a turn.
payer: Final[ContextVar[Payer | None]] = ContextVar("payer", default=None)


@functools.lru_cache(maxsize=_PAYERS_MAX)
def _find_payer(loop: asyncio.AbstractEventLoop, _name: str) -> Payer:
    return Payer(loop)


def charge_to(name: str) -> None:
    """Set the payer of the current call, if it is metered. A `checkpoint` should follow."""
    if _step.end_s == math.inf:
        return
    account = _find_payer(asyncio.get_running_loop(), name)
    payer.set(account)
    if account.must_wait:
        _step.end_s = 0.0


@types.coroutine
def metered(work: Coroutine[Any, Any, Result]) -> Generator[Any, None, Result]:
    """Await a coroutine in the turns of its payer. Tasks that it starts are not metered."""
    # The error of an awaited future, or a cancellation. Only the latter does not wait for a turn.
    thrown: BaseException | None = None
    while True:
        began_s = perf_counter()
        _step.end_s = began_s + _TURN_S
        try:
            awaited = work.send(None) if thrown is None else work.throw(thrown)
        except StopIteration as end:
            return end.value  # type: ignore[no-any-return]
        finally:
            thrown = None
            _step.end_s = math.inf
            if (account := payer.get()) is not None:
                account.spend(perf_counter() - began_s)
        try:
            try:
                # The wait for a turn replaces `sleep(0)`, which yields None.
                if awaited is not None or account is None or not account.must_wait:
                    yield awaited
            except Exception as error:  # noqa: BLE001 - the coroutine gets it
                thrown = error
            if account is not None and account.must_wait:
                yield from account.wait()
        except GeneratorExit:
            work.close()
            raise
        except BaseException as error:  # noqa: BLE001 - the coroutine gets it
            thrown = error


def is_over() -> bool:
    """Return whether the current step is metered, and should let others run."""
    return perf_counter() >= _step.end_s


async def checkpoint() -> None:
    """Let others run, if the turn is over."""
    if perf_counter() >= _step.end_s:
        await asyncio.sleep(0)


async def collect(items: Iterable[Result]) -> list[Result]:
    """Return a list of lazily computed items. Other tasks run meanwhile, and can change state."""
    results = []
    for item in items:
        results.append(item)
        if is_over():
            await asyncio.sleep(0)
    return results
