"""Decides in which process a call runs, and keeps the workers of each project."""

import contextlib
import errno
import itertools
import logging
import os
import select
import socket
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from functools import partial
from typing import Any, Final, Self, TypeVar, TypeVarTuple, cast

from google.protobuf.message import Message

from prism_agent.data.workers import channel, jobs, serving
from prism_agent.data.workers.allowance import NeedsWorkerError, check_allowance
from prism_agent.data.workers.monitor import Monitor
from prism_agent.data.workers.parent import Parent
from prism_agent.data.workers.shares import AgentShares
from prism_agent.linux.node_size import CORES, pool_size
from prism_agent.linux.project_processes import charged
from prism_contract.errors import WrongStateError
from prism_contract.reasons import REPEAT

logger = logging.getLogger(__name__)

#: Calls of one kind that run at a time on the node. Further ones wait.
TURNS_MAX: Final = pool_size(32)
#: The same for one project. Calls also wait for disks, so a small node has more turns than cores.
PROJECT_TURNS_MAX: Final = min(max(CORES, 4), TURNS_MAX // 2)
#: A runner stays with its worker, which has one GIL. So a worker with this many runners is busy.
_RUNNERS_PER_WORKER: Final = 32
#: A worker without runners ends after this time.
_IDLE_S: Final = 60.0
#: A worker that sends nothing for this time during a call is killed. The longest silent part of a
#: call is a scan, which has ten minutes.
_SILENT_S: Final = 900.0
#: How often the agent checks whether a worker is idle, and tells it of dropped runners.
_WATCH_INTERVAL_MS: Final = 1000
#: A stream from the agent itself is in memory as a whole. It counts this many times less.
_STREAM_DISCOUNT: Final = 4
#: How much is logged about an invalid message, whose text a worker chooses.
_DETAIL_LENGTH_MAX: Final = 300
_Arguments = TypeVarTuple("_Arguments")
_Result = TypeVar("_Result")
_Part = TypeVar("_Part", bound=bytes | Message)

_parent: Final = Parent(serving.__name__)
#: By project: guards its entries in `_workers`, and their runners.
_locks: Final = weakref.WeakValueDictionary[str, threading.Lock]()
#: Ensures that two threads get the same lock for a project.
_locks_lock: Final = threading.Lock()
_workers: Final[list["_Worker"]] = []
#: The modules of all jobs that were called. The parent imports them once for all workers.
_modules: Final = set[str]()
#: Only calls of several kinds together, or calls that outlast their turns, reach this number.
_shares: Final = AgentShares(2 * PROJECT_TURNS_MAX)
#: Unused keys of runners.
_keys: Final = itertools.count()


class WorkerLostError(WrongStateError):
    """A worker has ended during a call. Nothing was lost, and the call can be repeated."""

    reason = "WORKER_LOST"


class JobRunner:
    """Runs related calls, such as those for one disk, in one process. Methods block.

    Calls run in the agent until one is too large (`allowance.py`, `shares.py`). That call starts
    again in a worker, and the later ones follow it. So a function must be repeatable until it
    calls `pin_to_process`. Under `run_stoppable`, a job in a worker ends with its caller.

    Args:
        owner: The project that pays, or an owner of images.
        near: A runner whose worker has probably cached what these calls need.
    """

    def __init__(self, owner: str, near: "JobRunner | None" = None) -> None:
        self.project = owner.partition(".")[0]
        self.key = next(_keys)
        #: None means the agent.
        self.worker: _Worker | None = near.worker if near else None
        #: For a function that gets the runner as an argument: a cache. It can be None at any call.
        self.state: Any = None

    def call(self, work: Callable[[*_Arguments], _Result], *arguments: *_Arguments) -> _Result:
        """Return the result of a function that is declared as a job (`jobs.py`).

        Raises:
            WorkerLostError: The worker was killed, or has sent an invalid message.
            OSError: The worker has reached a limit, or cannot be started.
        """
        job = jobs.JOBS[jobs.name_of(work)]
        if self.worker is None:
            with contextlib.suppress(NeedsWorkerError):
                return _shares.run(self.project, partial(work, *arguments))
        try:
            next(self._in_worker(job, arguments))
        except StopIteration as end:
            return cast("_Result", end.value)
        raise TypeError("use `stream` for a generator")

    def stream(
        self, work: Callable[[*_Arguments], Iterator[_Part]], *arguments: *_Arguments
    ) -> Generator[_Part, None, None]:
        """Like `call`, for a generator. A worker is at most one part ahead. `close` blocks too."""

        def collect() -> list[_Part]:
            parts = list[_Part]()
            size_bytes = 0
            for part in work(*arguments):
                size_bytes += len(part) if isinstance(part, bytes) else part.ByteSize()
                check_allowance(size_bytes // _STREAM_DISCOUNT)
                parts.append(part)
            return parts

        job = jobs.JOBS[jobs.name_of(work)]
        if self.worker is None:
            with contextlib.suppress(NeedsWorkerError):
                yield from _shares.run(self.project, collect)
                return
        yield from self._in_worker(job, arguments)

    def _in_worker(self, job: jobs.Job, arguments: Sequence[object]) -> Generator[Any, None, Any]:
        self.state = None
        with _lock_of(self.project):
            _modules.add(job.function.__module__)
            if self.worker is None or not self.worker.is_usable():
                self.worker = _choose_worker(self.project)
            if self.key not in (worker := self.worker).runners:
                worker.runners.add(self.key)
                weakref.finalize(self, worker.dropped.append, self.key)
            worker.calls.add(call := object())
        try:
            return (yield from worker.exchange(job, arguments))
        finally:
            worker.calls.remove(call)


@jobs.form_of(JobRunner)
class _JobRunnerForm(jobs.Form):
    """Gives a worker a runner with a `state` of its own."""

    project: str
    key: int

    @classmethod
    def of(cls, runner: JobRunner) -> Self:
        return cls(runner.project, runner.key)

    def build(self) -> object:
        return jobs.kept_runners.setdefault(self.key, JobRunner(self.project))


def prepare_workers(work: Callable[..., object]) -> None:
    """Import a job's code ahead, so that a worker starts at once in the next minute. Blocking."""
    _parent.prepare(work.__module__)


def _lock_of(project: str) -> threading.Lock:
    with _locks_lock:
        return _locks.setdefault(project, threading.Lock())


def _choose_worker(project: str) -> "_Worker":
    """Return the least busy worker of a project. Add one if all are busy, and a core is left."""
    own = [it for it in _workers.copy() if it.charge.project == project and it.is_usable()]
    may_add = len(own) < CORES and len(_workers) < 2 * CORES
    best = min(own, key=_Worker.load, default=None)
    if best is not None and (best.load() < 1 or not may_add):
        return best
    _workers.append(worker := _Worker(project))
    return worker


class _Worker:
    """A process that runs `serving.py`, and a thread that watches it."""

    def __init__(self, project: str) -> None:
        #: The keys of the runners that use this process.
        self.runners = set[int]()
        #: The keys of dropped runners, whose state the process has yet to forget.
        self.dropped = deque[int]()
        #: One token for each job in progress.
        self.calls = set[object]()
        self._monitors: set[Monitor] = set()
        self._why_lost: str | None = None
        self._socket, other = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with other, contextlib.ExitStack() as stack:
            stack.enter_context(self._socket).settimeout(_SILENT_S)
            task = " ".join(_modules)
            # Closing this pipe kills the worker and all processes that it has started.
            kill_pipe = os.pipe()
            for end in kill_pipe:
                stack.callback(os.close, end)
            self._process = stack.enter_context(_parent.fork(task, [other.fileno(), *kill_pipe]))
            charge = charged("worker", project, self._process.fileno(), self._buffered_bytes)
            self.charge = stack.enter_context(charge)
            # The thread cannot close this stack before the caller releases the project's lock.
            watched = contextlib.ExitStack()
            try:
                threading.Thread(target=self._watch, args=(watched,), daemon=True).start()
            except RuntimeError:
                raise OSError(errno.EAGAIN, "the node cannot start a worker") from None
            watched.push(stack.pop_all())

    def _buffered_bytes(self) -> int:
        return sum(it.buffered_bytes for it in self._monitors.copy())

    def load(self) -> float:
        """Return its running calls, plus an estimate of those that its runners will make."""
        return len(self.calls) + len(self.runners) / _RUNNERS_PER_WORKER

    def is_usable(self) -> bool:
        return self in _workers and not (self.charge.is_killed or self._has_ended(0))

    def _has_ended(self, timeout_ms: int) -> bool:
        (ended := select.poll()).register(self._process, select.POLLIN)
        return bool(ended.poll(timeout_ms))

    def _watch(self, stack: contextlib.ExitStack) -> None:
        with stack:
            used_s = time.monotonic()
            while True:
                has_ended = self._has_ended(_WATCH_INTERVAL_MS)
                with _lock_of(self.charge.project):
                    used_s = time.monotonic() if self.runners else used_s
                    if has_ended or time.monotonic() > used_s + _IDLE_S:
                        _workers.remove(self)
                        return
                if any(it.is_overdue() for it in self._monitors.copy()):
                    self._lost("did not end a cancelled call", "")
                while self.dropped:
                    self.runners.remove(key := self.dropped.popleft())
                    with contextlib.suppress(OSError):  # it has ended
                        self._socket.send(key.to_bytes(serving.KEY_BYTES))

    def exchange(self, job: jobs.Job, arguments: Sequence[object]) -> Generator[Any, None, Any]:
        """Run a job: yield its parts, and return its result."""
        own, other = socket.socketpair()
        with other, contextlib.suppress(OSError):  # then the channel is closed too
            socket.send_fds(self._socket, [b"\0"], [other.fileno()])
        own.settimeout(_SILENT_S)
        with own, contextlib.closing(Monitor(own, job)) as monitor:
            self._monitors.add(monitor)
            try:
                return (yield from monitor.run(arguments))
            except channel.ProtocolError as error:
                raise self._lost("sent an invalid message", f"{job.name}: {error}") from None
            except channel.ClosedError:
                raise self._lost(None, job.name) from None
            except MemoryError:
                self.charge.kill()  # its caches may be half updated
                raise OSError(errno.E2BIG, "the files take too much memory: remove some") from None
            finally:
                self._monitors.remove(monitor)

    def _lost(self, why: str | None, detail: str) -> WorkerLostError:
        """Kill the worker, and return the error for a job. The first cause counts for all jobs."""
        guess = "ran out of memory" if self.charge.is_killed else "was killed, or did not answer"
        self._why_lost = self._why_lost or why or guess
        self.charge.kill()
        extra = {"project": self.charge.project, "job": detail[:_DETAIL_LENGTH_MAX]}
        logger.warning("a worker %s", self._why_lost, extra=extra)
        text = f"the node's worker for these files {self._why_lost}; no data is lost: try again"
        return WorkerLostError(text, metadata={"retry": REPEAT})
