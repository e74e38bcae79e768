"""Lets only one thread of each project compute at a time, and stops work whose caller has gone.

All threads of the agent share one GIL, so each busy thread delays the event loop. Work whose cost
a tenant chooses runs as a `ProjectWork`, and its loops call `checkpoint` (docs/adr/0257).

A sandbox can block a system call for minutes, so the next thread takes the turn if the holder uses
almost no CPU time. A loop without a checkpoint cannot be stopped. A quota of CPU time would slow
down a single copy on an idle node, and have no effect on a busy one.
"""

import threading
import time
from collections.abc import Callable
from typing import Final, TypeVar

from prism_agent import limits
from prism_agent.linux.node_size import pool_size
from prism_contract.threads import run_in_thread
from prism_daemon_base.fairness import SharedSlots
from prism_formats.checkpoints import StoppedError, at_checkpoints

#: The CPU time that work may use before it needs a turn. So small calls never wait.
_FREE_CPU_S: Final = 0.002
#: The length of a turn. With 96 busy file calls in a project, each runs twice a second.
_TURN_S: Final = 0.005
#: The next thread checks at this interval whether the thread with the turn is blocked.
_WATCH_S: Final = 0.01
#: A thread that uses less CPU time in that interval is blocked, and loses its turn.
_BLOCKED_CPU_S: Final = 0.001
_Result = TypeVar("_Result")

#: By project: the work that has the turn, followed by all that waits. No queue is empty.
_queues: Final[dict[str, list["ProjectWork"]]] = {}
#: Guards `_queues`.
_lock: Final = threading.Lock()
#: `run_for` uses at most half of the default pool, and at most a quarter for one project.
_pool_slots: Final = SharedSlots(pool_size(limits.THREADS_MAX) // 2)


class ProjectWork:
    """The blocking work of one call. It consists of steps, which run one after the other.

    Args:
        project: The project whose turns the work takes; empty for the default project.

    Attributes:
        is_stopped: Whether `stop` was called.
    """

    def __init__(self, project: str) -> None:
        self.is_stopped = False
        self._project = project
        #: What earlier steps have left of `_FREE_CPU_S`.
        self._free_s = _FREE_CPU_S
        #: The `thread_time` at which the current step began.
        self._began_s = 0.0
        #: Until this monotonic time, the work runs without further checks.
        self._until_s = 0.0
        #: The CPU clock of the thread; None if the current step has not asked for a turn.
        self._clock: int | None = None
        #: True until the thread has woken up for its turn. Before that, it cannot lose the turn.
        self._is_waiting = False
        self._changed = threading.Condition(_lock)

    def run(self, step: Callable[[], _Result]) -> _Result:
        """Run a step in the current thread, which must not be that of the event loop.

        Raises:
            StoppedError: The step has reached a checkpoint after `stop`.
        """
        self._began_s = time.thread_time()
        self._until_s = time.monotonic() + self._free_s
        try:
            with at_checkpoints(self._checkpoint):
                return step()
        finally:
            self._free_s -= time.thread_time() - self._began_s
            if self._clock is not None:
                with _lock:
                    self._leave()
                self._clock = None

    def stop(self) -> None:
        """End the work at its next checkpoint, or now if it waits for a turn. Thread-safe."""
        self.is_stopped = True
        if self._clock is not None:
            with _lock:
                self._changed.notify()

    def wait_for_turn(self) -> None:
        """Like a checkpoint, for a place in a step at which the work cannot end."""
        if time.monotonic() >= self._until_s:
            self._take_turn(can_end=False)

    def _checkpoint(self) -> None:
        if time.monotonic() >= self._until_s:
            self._take_turn(can_end=True)
        if self.is_stopped:
            raise StoppedError

    def _take_turn(self, *, can_end: bool) -> None:
        if (left_s := self._free_s - (time.thread_time() - self._began_s)) > 0:
            self._until_s = time.monotonic() + left_s
            return
        self._clock = time.pthread_getcpuclockid(threading.get_ident())
        with _lock:
            self._leave()
            queue = _queues.setdefault(self._project, [])
            queue.append(self)
            self._is_waiting = True
            while (first := queue[0]) is not self:
                if can_end and self.is_stopped:
                    self._leave()
                    return
                if queue[1] is not self:
                    self._changed.wait()
                    continue
                # A sandbox can block a system call for minutes. That must not stop its project.
                before_s = first._cpu_s()
                is_late = not self._changed.wait(_WATCH_S) and queue[0] is first
                if is_late and not first._is_waiting and first._cpu_s() - before_s < _BLOCKED_CPU_S:
                    first._leave()
            self._is_waiting = False
        self._until_s = time.monotonic() + _TURN_S

    def _cpu_s(self) -> float:
        return 0.0 if self._clock is None else time.clock_gettime(self._clock)

    def _leave(self) -> None:
        """Leave the queue, if the work is in it. The lock must be held."""
        if self not in (queue := _queues.get(self._project, [])):
            return
        is_in_front = self in queue[:2]
        queue.remove(self)
        if not queue:
            del _queues[self._project]
        elif is_in_front:
            for each in queue[:2]:
                each._changed.notify()


async def run_for(project: str, step: Callable[[], _Result]) -> _Result:
    """Like `run_in_thread`, within a project's share of the pool.

    A cancelled call stops its thread, and keeps its slot until the thread has ended.
    """
    work = ProjectWork(project)
    async with _pool_slots.turn(project):
        return await run_in_thread(work.run, step, stop=work.stop)
