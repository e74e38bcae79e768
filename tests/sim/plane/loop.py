"""A deterministic event loop with virtual time: it uses no clock, selector or threads."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from random import Random
from typing import Any, TypeVar
from unittest import mock

T = TypeVar("T")

#: Error of the wall clock of the member whose code is running, in seconds.
wall_clock_offset_s: ContextVar[float] = ContextVar("wall_clock_offset_s", default=0.0)
#: 2026-01-01: the wall clock when the virtual time is 0.
EPOCH_S = 1_767_225_600.0


class DeadlockError(Exception):
    """The program has not finished, but no event is left that could continue it."""


class _Future(asyncio.Future[Any]):
    """A future with a fixed hash, so that sets have the same order in each run."""

    def __init__(self, number: int, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(loop=loop)
        self._number = number

    def __hash__(self) -> int:
        return self._number

    def __eq__(self, other: object) -> bool:
        return self is other


class _Task(asyncio.Task[Any]):
    """A task with a fixed hash, so that sets have the same order in each run."""

    def __init__(
        self, number: int, coro: Any, loop: asyncio.AbstractEventLoop, **more: Any
    ) -> None:
        self._number = number
        super().__init__(coro, loop=loop, **more)

    def __hash__(self) -> int:
        return self._number

    def __eq__(self, other: object) -> bool:
        return self is other


class _Selector:
    """Advances the virtual time instead of waiting."""

    def __init__(self, loop: VirtualLoop) -> None:
        self._loop = loop

    def select(self, timeout: float | None) -> list[Any]:
        if timeout is None:
            raise DeadlockError("no event is left")
        self._loop.now_s += max(timeout, 0.0)
        return []

    def close(self) -> None:
        """Do nothing: there are no resources."""


class VirtualLoop(asyncio.BaseEventLoop):
    """An event loop whose time advances only when no callback is ready.

    Args:
        random: Decides how long work in threads takes.
    """

    def __init__(self, random: Random) -> None:
        super().__init__()
        self.now_s = 1000.0
        self._random = random
        self._numbers = itertools.count(1)
        self._selector = _Selector(self)
        self.set_task_factory(self._make_task)

    def time(self) -> float:
        """Return the virtual monotonic time in seconds."""
        return self.now_s

    def create_future(self) -> asyncio.Future[Any]:
        """Return a future with a fixed hash."""
        return _Future(next(self._numbers), self)

    def run_in_executor(  # type: ignore[override]
        self, executor: object, func: Callable[..., T], *args: Any
    ) -> asyncio.Future[T]:
        """Run a thread's work at once after a random delay, so that it is never seen half done."""
        future: asyncio.Future[T] = self.create_future()

        def work() -> None:
            if future.cancelled():
                return
            try:
                future.set_result(func(*args))
            except Exception as error:  # noqa: BLE001 - the future raises it
                future.set_exception(error)

        self.call_later(self._random.uniform(0.0001, 0.003), work)
        return future

    def call_soon_threadsafe(self, callback: Any, *args: Any, context: Any = None) -> Any:
        """Call `call_soon`: there are no threads."""
        return self.call_soon(callback, *args, context=context)

    def __del__(self) -> None:
        """Do nothing: a loop that never ran has no resources and need not be closed."""

    def _make_task(
        self, loop: asyncio.AbstractEventLoop, coro: Coroutine[Any, Any, Any], **more: Any
    ) -> asyncio.Task[Any]:
        return _Task(next(self._numbers), coro, loop, **more)

    def _process_events(self, event_list: list[Any]) -> None:
        """Do nothing: there are only timers."""

    def _write_to_self(self) -> None:
        """Do nothing: there is no selector to wake up."""


class VirtualTime:
    """Replaces the module `time`."""

    def __init__(self, loop: VirtualLoop) -> None:
        self._loop = loop

    def monotonic(self) -> float:
        """Return the virtual time in seconds."""
        return self._loop.now_s

    perf_counter = monotonic

    def thread_time(self) -> float:
        """Return 0, because simulated work takes no CPU time."""
        return 0.0

    def monotonic_ns(self) -> int:
        """Return the virtual time in nanoseconds."""
        return int(self._loop.now_s * 1e9)

    def time(self) -> float:
        """Return the seconds since 1970 on the current member's wall clock."""
        return EPOCH_S + self._loop.now_s + wall_clock_offset_s.get()

    def time_ns(self) -> int:
        """Return the nanoseconds since 1970 on the current member's wall clock."""
        return int(self.time() * 1e9)

    def sleep(self, seconds: float) -> None:
        """Do nothing: `run_in_executor` decides how long the work of threads takes."""


class VirtualSecrets:
    """Replaces the module `secrets`."""

    def __init__(self, random: Random) -> None:
        self._random = random

    def token_hex(self, count: int) -> str:
        """Return `count` random bytes in hexadecimal."""
        return self._random.randbytes(count).hex()

    def randbits(self, count: int) -> int:
        """Return an integer with `count` random bits."""
        return self._random.getrandbits(count)


class VirtualRandom:
    """Replaces the module `random`."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self.uniform = random.uniform

    def Random(self) -> Random:
        """Return a new random source with a seed from this one."""
        return Random(self._random.getrandbits(64))


@contextmanager
def replace_modules(
    modules: dict[str, tuple[str, ...]], loop: VirtualLoop, random: Random
) -> Iterator[None]:
    """Replace `time`, `secrets` and `random` within this context.

    `modules` maps each module under test to the names that are replaced in it.
    """
    replacements = {
        "time": VirtualTime(loop),
        "secrets": VirtualSecrets(random),
        "random": VirtualRandom(random),
    }
    patches = [
        mock.patch(f"{module}.{name}", replacements[name])
        for module, names in modules.items()
        for name in names
    ]
    for patch in patches:
        patch.start()
    try:
        yield
    finally:
        for patch in patches:
            patch.stop()
