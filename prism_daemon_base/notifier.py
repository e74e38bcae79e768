"""Wakes tasks that wait for a change."""

import asyncio
import contextlib
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Final

#: Batched waiters that are woken at once. A woken task takes 0.1 ms to check for changes.
_BATCH_MAX: Final = 100
#: Pause after each batch, so that the woken tasks use at most half of the event loop's time.
_BATCH_PAUSE_S: Final = 0.01


def wake(waiter: asyncio.Future[None] | None) -> None:
    """Wake the task that waits for a future, if there is one."""
    if waiter is not None and not waiter.done():
        waiter.set_result(None)


class Notifier:
    """Wakes all waiting tasks at each `notify`.

    Notifications are not stored: a task that starts to wait later needs the next one. So check the
    state first, then call `wait` with no `await` in between. Use it on one event loop only.
    """

    def __init__(self) -> None:
        self._waiters: set[asyncio.Future[None]] = set()
        #: The waiters of `wait_batched`: not yet notified, and notified but waiting for their
        #: batch.
        self._batched: dict[asyncio.Future[None], None] = {}
        self._due: deque[asyncio.Future[None]] = deque()

    def notify(self) -> None:
        """Wake all tasks that are waiting now. Tasks in `wait_batched` are woken in batches."""
        waiters = self._waiters
        self._waiters = set()
        for waiter in waiters:
            wake(waiter)
        if self._batched:
            is_waking = bool(self._due)
            self._due.extend(self._batched)
            self._batched.clear()
            if not is_waking:
                self._wake_batch()

    def _wake_batch(self) -> None:
        waiter = None
        for _ in range(min(_BATCH_MAX, len(self._due))):
            waiter = self._due.popleft()
            wake(waiter)
        if self._due and waiter is not None:
            waiter.get_loop().call_later(_BATCH_PAUSE_S, self._wake_batch)

    async def wait(self) -> None:
        """Wait for the next call of `notify`."""
        waiter = asyncio.get_running_loop().create_future()
        self._waiters.add(waiter)
        try:
            await waiter
        finally:
            self._waiters.discard(waiter)

    async def wait_batched(self) -> None:
        """Like `wait`, but tasks are woken in batches, and in order. Thousands may wait."""
        waiter = asyncio.get_running_loop().create_future()
        self._batched[waiter] = None
        try:
            await waiter
        finally:
            self._batched.pop(waiter, None)


class NextChange:
    """Gives out an event that the next `notify` sets. Without waiters it costs almost nothing.

    Unlike with `Notifier`, a task can take the event, await other things, and miss no change.
    """

    __slots__ = ("_event",)

    def __init__(self) -> None:
        self._event: asyncio.Event | None = None

    @property
    def changed(self) -> asyncio.Event:
        """The event of the next change."""
        self._event = self._event or asyncio.Event()
        return self._event

    def notify(self) -> None:
        """Wake all tasks that have taken `changed`."""
        if self._event is not None:
            self._event.set()
            self._event = None


class KeyWatch:
    """Collects the notifications of many keys for one task. Get it from `KeyedNotifier.watch`."""

    def __init__(self, watches: dict[str, list["KeyWatch"]]) -> None:
        self._watches = watches
        self._keys: set[str] = set()
        self._changed: set[str] = set()
        self._arrival: asyncio.Future[None] | None = None

    def add(self, key: str) -> None:
        """Collect the notifications of a key from now on."""
        if key not in self._keys:
            self._keys.add(key)
            self._watches.setdefault(key, []).append(self)

    async def take(self, end_s: float) -> set[str]:
        """Return the keys that were notified since the last call; none from loop time `end_s`."""
        loop = asyncio.get_running_loop()
        if not self._changed:
            self._arrival = loop.create_future()
            timer = loop.call_at(end_s, wake, self._arrival)
            try:
                await self._arrival
            finally:
                timer.cancel()
        changed = self._changed
        self._changed = set()
        return changed if loop.time() < end_s else set()

    def _notify(self, key: str) -> None:
        self._changed.add(key)
        wake(self._arrival)

    def _close(self) -> None:
        for key in self._keys:
            (others := self._watches[key]).remove(self)
            if not others:
                del self._watches[key]


class KeyedNotifier:
    """Wakes the tasks that wait for one key, and no others.

    Use it like `Notifier`. Only keys with waiting tasks need memory.
    """

    def __init__(self) -> None:
        self._waiters: dict[str, set[asyncio.Future[None]]] = {}
        self._watches: dict[str, list[KeyWatch]] = {}

    @contextlib.contextmanager
    def watch(self) -> Iterator[KeyWatch]:
        """Watch several keys during a block."""
        watch = KeyWatch(self._watches)
        try:
            yield watch
        finally:
            watch._close()

    def notify(self, key: str) -> bool:
        """Wake all tasks that are waiting for a key. Return whether there was one."""
        for watch in self._watches.get(key, ()):
            watch._notify(key)
        waiters = self._waiters.pop(key, ())
        for waiter in waiters:
            wake(waiter)
        return bool(waiters)

    def notify_each(self, keys: Iterable[str]) -> None:
        """Wake all tasks that are waiting for one of the keys.

        If no task is waiting at all, `keys` is not iterated.
        """
        if self._waiters or self._watches:
            for key in keys:
                self.notify(key)

    def notify_all(self) -> None:
        """Wake all tasks, whatever key they are waiting for."""
        for key in (*self._waiters, *self._watches):
            self.notify(key)

    async def wait(self, key: str, end_s: float | None = None) -> bool:
        """Wait for the next notification of a key. Return False if loop time `end_s` is first."""
        loop = asyncio.get_running_loop()
        waiter = loop.create_future()
        waiters = self._waiters.setdefault(key, set())
        waiters.add(waiter)
        # Each create waits here, and a plain timer is much cheaper than `asyncio.timeout_at`.
        timer = None if end_s is None else loop.call_at(end_s, wake, waiter)
        try:
            await waiter
            return self._waiters.get(key) is not waiters  # `notify` removes the set
        finally:
            if timer is not None:
                timer.cancel()
            waiters.discard(waiter)
            if not waiters and self._waiters.get(key) is waiters:
                del self._waiters[key]
