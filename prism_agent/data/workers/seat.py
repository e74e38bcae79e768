"""Decides in which process a call runs, and keeps the workers of each project."""

import contextlib
import errno
import logging
import os
import select
import socket
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Generator, Iterator
from functools import partial
from typing import Any, Final, TypeVar, TypeVarTuple, cast

from google.protobuf.message import Message

from prism_agent.data.workers import allowance, channel, serving
from prism_agent.data.workers.allowance import NeedsWorkerError, need, run_within
from prism_agent.data.workers.parent import Parent
from prism_agent.linux.project_processes import charged
from prism_contract.errors import REPEAT, WrongStateError

logger = logging.getLogger(__name__)

_CORES: Final = len(os.sched_getaffinity(0))
#: Calls of one kind that run at a time on the node, and for one project. Further ones wait.
TURNS_MAX, PROJECT_TURNS_MAX = 32, min(max(_CORES, 4), 16)
#: A worker without seats ends after the first time. One that is silent in a call for the second
#: time is killed: the longest silent part of a call is a scan, which has ten minutes.
_IDLE_S, _SILENT_S = 60.0, 900.0
_WATCH_INTERVAL_MS: Final = 1000
#: A stream from the agent itself is in memory as a whole. It counts this many times less.
_STREAM_DISCOUNT: Final = 4
_Arguments = TypeVarTuple("_Arguments")
_Result = TypeVar("_Result")
_Part = TypeVar("_Part", bound=bytes | Message)

_parent: Final = Parent(serving.__name__)
#: By project: guards its entries in `_workers`, and their seats. `_locks_lock` guards the table.
_locks, _locks_lock = weakref.WeakValueDictionary[str, threading.Lock](), threading.Lock()
_workers: Final[list["_Worker"]] = []
#: The modules of all functions that were called. The parent imports them once for all workers.
_modules: Final = set[str]()


class WorkerLostError(WrongStateError):
    """A worker has ended during a call. Nothing was lost, and the call can be repeated."""

    reason = "WORKER_LOST"


class Seat:
    """The process for related calls, such as those for one disk. Methods block.

    Calls run in the agent until one is too large (`allowance.py`). That call starts again in a
    worker, and the later ones follow it. So a function must be repeatable until it calls `stay`.

    Args:
        owner: The project that pays, or an owner of images.
        near: A seat whose worker has probably cached what these calls need.
    """

    def __init__(self, owner: str, near: "Seat | None" = None) -> None:
        self.project, self._key = owner.partition(".")[0], next(channel.keys)
        #: None means the agent.
        self.worker: _Worker | None = near.worker if near else None
        #: For a function that gets the seat as an argument: a cache, which can be None at any call.
        self.state: Any = None

    def for_worker(self) -> tuple[Any, ...]:
        """Give the worker a seat with a `state` of its own."""
        return channel.keep, (self._key, Seat, self.project)

    def call(self, work: Callable[[*_Arguments], _Result], *arguments: *_Arguments) -> _Result:
        """Return the result of a function of a module. See `channel.py` for its arguments.

        Raises:
            WorkerLostError: The worker was killed.
            OSError: The worker has reached a limit, or cannot be started.
        """
        if self.worker is None:
            with contextlib.suppress(NeedsWorkerError):
                return _in_agent(partial(work, *arguments))
        try:
            next(self._in_worker(work, arguments))
        except StopIteration as end:
            return cast("_Result", end.value)
        raise TypeError("use `stream` for a generator")

    def stream(
        self, work: Callable[[*_Arguments], Iterator[_Part]], *arguments: *_Arguments
    ) -> Generator[_Part, None, None]:
        """Like `call`, for a generator. A worker is at most one part ahead. `close` blocks too."""

        def collect() -> list[_Part]:
            parts, size_bytes = list[_Part](), 0
            for part in work(*arguments):
                size_bytes += len(part) if isinstance(part, bytes) else part.ByteSize()
                need(size_bytes // _STREAM_DISCOUNT)
                parts.append(part)
            return parts

        if self.worker is None:
            with contextlib.suppress(NeedsWorkerError):
                yield from _in_agent(collect)
                return
        yield from self._in_worker(work, arguments)

    def _in_worker(self, work: Callable[..., Any], arguments: object) -> Generator[Any, None, Any]:
        self.state = None
        with _lock_of(self.project):
            _modules.add(work.__module__)
            if self.worker is None or not self.worker.is_usable():
                self.worker = _choose_worker(self.project)
            if self._key not in (worker := self.worker).seats:
                worker.seats.add(self._key)
                weakref.finalize(self, worker.left.append, self._key)
            worker.calls.add(call := object())
        try:
            return (yield from worker.exchange(work, arguments))
        finally:
            worker.calls.remove(call)


def _in_agent(work: Callable[[], _Result]) -> _Result:
    return run_within(allowance.SMALL_BYTES, allowance.SMALL_CPU_S, work)


def _lock_of(project: str) -> threading.Lock:
    with _locks_lock:
        return _locks.setdefault(project, threading.Lock())


def _choose_worker(project: str) -> "_Worker":
    """Return the least busy worker of a project. Add one if all are busy, and a core is left."""
    own = [it for it in _workers.copy() if it.charge.project == project and it.is_usable()]
    may_add = len(own) < min(_CORES, PROJECT_TURNS_MAX) and len(_workers) < 2 * _CORES
    if own and not (may_add and all(it.calls for it in own)):
        return min(own, key=lambda it: len(it.calls))
    _workers.append(worker := _Worker(project))
    return worker


class _Worker:
    """A process that runs `serving.py`, and a thread that watches it."""

    def __init__(self, project: str) -> None:
        #: The keys of its seats, those of the seats that were dropped, and its running calls.
        self.seats, self.left, self.calls = set[int](), deque[int](), set[object]()
        self._socket, other = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with other, contextlib.ExitStack() as stack:
            stack.enter_context(self._socket).settimeout(_SILENT_S)
            task = " ".join(_modules)
            self._process = stack.enter_context(_parent.fork(task, [other.fileno()]))
            self.charge = stack.enter_context(charged("worker", project, self._process.fileno()))
            threading.Thread(target=self._watch, args=(stack.pop_all(),), daemon=True).start()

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
                    used_s = time.monotonic() if self.seats else used_s
                    if has_ended or time.monotonic() > used_s + _IDLE_S:
                        _workers.remove(self)
                        return
                while self.left:
                    self.seats.remove(key := self.left.popleft())
                    with contextlib.suppress(OSError):  # it has ended
                        self._socket.send(key.to_bytes(serving.KEY_BYTES))

    def exchange(self, work: object, arguments: object) -> Generator[Any, None, Any]:
        """Run a call: serve its proxies, yield its parts, and return its result."""
        own, other = socket.socketpair()
        with other, contextlib.suppress(OSError):  # then the channel is closed too
            socket.send_fds(self._socket, [b"\0"], [other.fileno()])
        own.settimeout(_SILENT_S)
        link = channel.Channel(own)
        # `blocks` ends the `with` blocks that a dead worker has left open, such as a freeze.
        with own, contextlib.ExitStack() as blocks:
            try:
                link.send(channel.CALL, (work, arguments, allowance.WORKER_CPU_S))
                while (message := link.receive())[0] in (channel.CALL, channel.PART):
                    if message[0] == channel.CALL:
                        link.send(*_serve_proxy(link.lent, blocks, *message[1]))
                    else:
                        link.send(channel.RESULT, None)
                        yield message[1]
            except channel.ClosedError:
                raise self._lost() from None
            except BaseException:  # the caller keeps its pins until the worker has let go
                with contextlib.suppress(OSError, channel.ClosedError):
                    own.shutdown(socket.SHUT_WR)
                    while link.receive():
                        pass
                raise
            if isinstance(message[1], MemoryError):
                self.charge.kill()  # its caches may be half updated
                raise OSError(errno.E2BIG, "the files take too much memory: remove some")
        if message[0] == channel.ERROR:
            try:
                raise message[1]
            finally:
                del message  # a cycle would keep the seat, and so the worker
        return message[1]

    def _lost(self) -> WorkerLostError:
        why = "ran out of memory" if self.charge.is_killed else "was killed, or did not answer"
        self.charge.kill()
        logger.warning("a worker %s", why, extra={"project": self.charge.project})
        text = f"the node's worker for these files {why}; no data is lost: try again"
        return WorkerLostError(text, metadata={"retry": REPEAT})


def _serve_proxy(
    lent: dict[int, Any], blocks: contextlib.ExitStack, key: int, method: str, arguments: Any
) -> tuple[int, object]:
    try:
        result = getattr(lent[key], method)(*arguments)
        if isinstance(result, contextlib.AbstractContextManager):
            block = blocks.enter_context(contextlib.ExitStack())
            result = channel.Block(block.enter_context(result), block.close)
    except Exception as error:  # noqa: BLE001 - raised in the worker
        return channel.ERROR, error
    return channel.RESULT, result
