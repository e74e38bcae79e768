"""The places for one kind of call on a node, and a fair queue of the calls that wait for one."""

import asyncio
import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Final

from prism_agent.guest.ports.open_limits import UNLIMITED, WAITING_BYTES, OpenCounts, OpenLimit
from prism_contract.errors import QueueFullError, TooManyCallsError
from prism_contract.limits import KIB

#: The memory of a waiting call besides its request.
_CALL_BYTES: Final = 16 * KIB
#: A call without a deadline fails if no call of its sandbox has got a place for this time. The
#: calls that have the places may wait for it, such as downloads whose client uploads their data.
_STALLED_S: Final = 60.0


@dataclass(slots=True)
class _Queue:
    """The waiting calls of one sandbox."""

    #: The oldest first. Each one gets its result together with its place.
    turns: dict[asyncio.Future[None], None] = field(default_factory=dict)
    #: The loop time at which one of them last got a place.
    moved_s: float = 0.0


class Places:
    """A semaphore with limits for each sandbox, each project and the node.

    A free place goes to the project that has the fewest, there to the sandbox that has the fewest,
    and there to the oldest call. Those that have equally many take turns.

    Invariant: no waiting call fits into the limits. So a new call that fits overtakes none.
    """

    def __init__(self, limit: OpenLimit) -> None:
        self.used = OpenCounts(limit)
        self._waiting_bytes = OpenCounts(WAITING_BYTES)
        #: By project and sandbox. Those that got a place last come last. None is empty.
        self._queues: dict[str, dict[str, _Queue]] = {}

    def take(self, project: str, sandbox_id: str) -> bool:
        """Take a place if one is free, and return whether one was."""
        if self.used.find_shortage(project, sandbox_id):
            return False
        self.used.add(project, sandbox_id, 1)
        return True

    def occupy(self, project: str, sandbox_id: str) -> None:
        """Take a place for something that runs already, also beyond the limits."""
        self.used.add(project, sandbox_id, 1)

    def release(self, project: str, sandbox_id: str) -> None:
        """Give a place back, and pass it on to the call whose turn it is."""
        self.used.add(project, sandbox_id, -1)
        while self._queues and (owner := self._find_next()) is not None:
            project, sandbox_id = owner
            queues = self._queues[project] = self._queues.pop(project)
            queue = queues[sandbox_id] = queues.pop(sandbox_id)
            turn = next(iter(queue.turns))
            self._remove(project, sandbox_id, turn)
            if not turn.done():
                self.used.add(project, sandbox_id, 1)
                queue.moved_s = turn.get_loop().time()
                turn.set_result(None)
                return

    async def wait(
        self,
        project: str,
        sandbox_id: str,
        turn: asyncio.Future[None],
        timeout_s: float | None,
        request_bytes: int = 0,
        wait_max_s: float = math.inf,
    ) -> None:
        """Wait for a place, after `take` has found none. After an error, the call has no place.

        Args:
            project: The project of the sandbox.
            sandbox_id: The sandbox.
            turn: A new future. An exception in it ends the wait.
            timeout_s: The longest wait; None: as long as the queue of the sandbox moves.
            request_bytes: The size of the request that the call keeps in memory.
            wait_max_s: Ends the wait earlier, also while the queue moves.

        Raises:
            TooManyCallsError: The queue is full.
            QueueFullError: No place became free in time.
        """
        size_bytes = _CALL_BYTES + request_bytes
        if where := self._waiting_bytes.find_shortage(project, sandbox_id, size_bytes):
            text = f"too many {self.used.limit.name} wait {where}: make fewer at once"
            raise TooManyCallsError(text, retry_after_s=WAITING_BYTES.retry_after_s)
        self._waiting_bytes.add(project, sandbox_id, size_bytes)
        queue = self._queues.setdefault(project, {}).setdefault(sandbox_id, _Queue())
        queue.turns[turn] = None
        clock = turn.get_loop().time
        began_s = clock()
        try:
            while not turn.done():
                stalled_s = max(began_s, queue.moved_s) + _STALLED_S
                end_s = stalled_s if timeout_s is None else began_s + timeout_s
                left_s = min(end_s, began_s + wait_max_s) - clock()
                if left_s <= 0:
                    raise self.refusal(project, sandbox_id, clock() - began_s)
                await asyncio.wait((turn,), timeout=left_s)
        except BaseException:
            if turn.done() and turn.exception() is None:  # it has got a place at the same moment
                self.release(project, sandbox_id)
            raise
        finally:
            self._waiting_bytes.add(project, sandbox_id, -size_bytes)
            if turn in queue.turns:
                self._remove(project, sandbox_id, turn)
        turn.result()

    def refusal(self, project: str, sandbox_id: str, waited_s: float = 0.0) -> QueueFullError:
        """Return the error for a call that has found no place."""
        limit = self.used.limit
        text = (
            f"too many {limit.name} are open {self.used.find_shortage(project, sandbox_id)}; a "
            f"sandbox may have {limit.sandbox_max}"
        )
        if limit.node_max != UNLIMITED:
            text += f", and a node {limit.node_max}"
        if waited_s:
            text += f". This call has waited for {waited_s:.1f} s, and has not begun"
        return QueueFullError(text, retry_after_s=limit.retry_after_s)

    def _find_next(self) -> tuple[str, str] | None:
        """Return the project and the sandbox whose turn it is; None if no waiting call fits."""
        for project in sorted(self._queues, key=self.used.projects.__getitem__):
            sandbox_id = _find_least(self._queues[project], self.used.sandboxes)
            if not self.used.find_shortage(project, sandbox_id):
                return project, sandbox_id
        return None

    def _remove(self, project: str, sandbox_id: str, turn: asyncio.Future[None]) -> None:
        queues = self._queues[project]
        del queues[sandbox_id].turns[turn]
        if not queues[sandbox_id].turns:
            del queues[sandbox_id]
        if not queues:
            del self._queues[project]


def _find_least(sandbox_ids: Collection[str], used: Mapping[str, int]) -> str:
    """Return the first of the sandboxes with the fewest places."""
    # Thousands may wait, but only few can have a place. So this search ends early.
    without_place = next((it for it in sandbox_ids if it not in used), None)
    return without_place or min(sandbox_ids, key=used.__getitem__)
