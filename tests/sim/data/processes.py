"""Processes that can be killed, and threads that can block, on one loop with virtual time."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import heapq
from collections.abc import Callable, Coroutine
from contextvars import Context, ContextVar, copy_context
from random import Random
from typing import Any, cast

from greenlet import getcurrent, greenlet

from prism_daemon_base.notifier import wake
from tests.sim.plane.loop import VirtualLoop

current: ContextVar[Process] = ContextVar("process")


class Process:
    """After `kill`, none of its code runs any more, not even a `finally`."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.is_alive = True
        #: Whether the network drops all that it sends, and all that is sent to it.
        self.is_silent = False
        #: Its messages wait until this time.
        self.stalls_until_s = 0.0
        #: By the name of a gRPC service.
        self.services: dict[str, object] = {}
        #: As keys: what ends its connections.
        self.on_kill: dict[Callable[[], object], None] = {}
        self.context = Context()
        self.context.run(current.set, self)

    def start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a task in this process. If it fails, the run fails."""
        task = running_loop().create_task(work, context=self.context.copy())
        task.add_done_callback(_raise_error, context=self.context)
        return task

    def kill(self) -> None:
        self.is_alive = False
        for end in list(self.on_kill):
            end()


def _raise_error(task: asyncio.Task[None]) -> None:
    if not task.cancelled():
        task.result()


class ProcessLoop(VirtualLoop):
    """Runs all processes. Each thread is a greenlet, which runs until it calls `block`."""

    def __init__(self, random: Random) -> None:
        super().__init__(random)
        self.random = random
        #: By address: the process that listens there.
        self.servers: dict[str, Process] = {}
        self.trace: Callable[[str], None] | None = None
        self._slow_part = random.choice((0.0, 0.02, 0.1))
        #: The callbacks of killed processes.
        self._held: list[asyncio.Handle] = []
        self._is_ending = False
        self._error: BaseException | None = None
        self.set_exception_handler(lambda _, it: self.fail(it.get("exception")))

    def delay_s(self) -> float:
        """Return the time of a message or of a write. A few take much longer."""
        draw = self.random.random
        return draw() * (0.2 if draw() < self._slow_part else 0.004)

    def fail(self, error: BaseException | None) -> None:
        """End the run with an error."""
        if not self._is_ending and self._error is None:
            self._error = error
            self.stop()

    def run(self, main: Coroutine[Any, Any, None]) -> None:
        """Run until `main` ends or anything fails. Then end all tasks, and close the loop."""
        task = self.create_task(main)
        task.add_done_callback(lambda _: task.cancelled() or self.fail(task.exception()))
        self.run_forever()
        self._is_ending = True
        self.trace = None
        self._ready.extend(self._held)
        while tasks := asyncio.all_tasks(self):
            for each in tasks:
                each.cancel()
            self.run_until_complete(asyncio.wait(tasks, timeout=1))
        self.run_until_complete(self.shutdown_asyncgens())
        self.close()
        error = self._error or task.exception()
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        if error is not None:
            raise error

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> asyncio.Handle:
        self._ready.append(handle := asyncio.Handle(callback, args, self, context))
        return handle

    def call_at(self, when: float, callback: Any, *args: Any, context: Any = None) -> Any:
        timer = asyncio.TimerHandle(when, callback, args, self, context)
        heapq.heappush(self._scheduled, (when, next(self._numbers), timer))
        return timer

    def _run_once(self) -> None:
        while not self._stopping:
            if self._ready:
                handle = self._ready.popleft()
            else:
                when_s, _, handle = heapq.heappop(self._scheduled)
                self.now_s = max(self.now_s, when_s)
            if not handle.cancelled():
                process = handle._context.get(current)  # noqa: SLF001
                if process is None or process.is_alive or self._is_ending:
                    handle._run()  # noqa: SLF001
                else:
                    self._held.append(handle)

    def run_in_executor(self, executor: object, func: Callable[..., Any], *args: Any) -> Any:
        return _start_thread(self.create_future(), func, args)


def running_loop() -> ProcessLoop:
    return cast("ProcessLoop", asyncio.get_running_loop())


def delay() -> asyncio.Future[None]:
    """Wait for a message or a write."""
    loop = running_loop()
    future = asyncio.Future()
    loop.call_at(loop.now_s + loop.delay_s(), wake, future)
    return future


def _start_thread(future: Any, work: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
    """Like a real thread, it goes on if its future is cancelled."""

    def run() -> None:
        try:
            result = work(*arguments)
            finish = future.set_result
        except Exception as error:  # noqa: BLE001 - the future raises it
            result = error
            finish = future.set_exception
        if not future.cancelled():
            finish(result)

    def start() -> None:
        thread = greenlet(run)
        thread.gr_context = copy_context()
        thread.switch()

    running_loop().call_later(running_loop().delay_s() / 2, start)
    return future


def block(future: asyncio.Future[Any] | None = None) -> None:
    """Let the current thread wait for a future, or else for a moment."""
    thread = getcurrent()
    if future is None:
        running_loop().call_later(running_loop().delay_s(), thread.switch)
    else:
        future.add_done_callback(thread.switch)
    thread.parent.switch()


class _Future(concurrent.futures.Future[Any]):
    def result(self, timeout: float | None = None) -> Any:
        while not self.done():
            block()
        return super().result()


def sleep(time_s: float) -> None:
    """Replaces `time.sleep`."""
    running_loop().call_later(time_s, getcurrent().switch)
    getcurrent().parent.switch()


class Threads(contextlib.AbstractContextManager["Threads"]):
    """Replaces `ThreadPoolExecutor`."""

    def __init__(self, *_: object) -> None:
        pass

    __exit__ = __init__
    map = map

    def submit(self, work: Callable[..., Any], *arguments: Any) -> Any:
        return _start_thread(_Future(), work, arguments)

    def shutdown(self, **_: object) -> None:
        pass


class Condition(contextlib.nullcontext[None]):
    """Replaces `threading.Condition`."""

    _changed: asyncio.Future[None] | None = None

    def changed(self) -> asyncio.Future[None]:
        if self._changed is None or self._changed.done():
            self._changed = running_loop().create_future()
        return self._changed

    def wait(self) -> None:
        block(self.changed())

    def notify_all(self) -> None:
        if self._changed is not None and not self._changed.done():
            self._changed.set_result(None)


class Lock(Condition):
    """Replaces a `threading.Lock` whose holder can block."""

    _is_held = False

    def __enter__(self) -> None:
        while self._is_held:
            self.wait()
        self._is_held = True

    def __exit__(self, *_: object) -> None:
        self._is_held = False
        self.notify_all()
