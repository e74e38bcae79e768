"""Wakes tasks that wait for a change."""

import asyncio
from collections import deque
from collections.abc import Iterable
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
        self._batched: set[asyncio.Future[None]] = set()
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
        """Like `wait`, but tasks are woken in batches. Use it where thousands may wait."""
        waiter = asyncio.get_running_loop().create_future()
        self._batched.add(waiter)
        try:
            await waiter
        finally:
            self._batched.discard(waiter)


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


class KeyedNotifier:
    """Wakes the tasks that wait for one key, and no others.

    Use it like `Notifier`. Only keys with waiting tasks need memory.
    """

    def __init__(self) -> None:
        self._waiters: dict[str, set[asyncio.Future[None]]] = {}

    def notify(self, key: str) -> bool:
        """Wake all tasks that are waiting for a key. Return whether there was one."""
        waiters = self._waiters.pop(key, ())
        for waiter in waiters:
            wake(waiter)
        return bool(waiters)

    def notify_each(self, keys: Iterable[str]) -> None:
        """Wake all tasks that are waiting for one of the keys.

        If no task is waiting at all, `keys` is not iterated.
        """
        if self._waiters:
            for key in keys:
                self.notify(key)

    def notify_all(self) -> None:
        """Wake all tasks, whatever key they are waiting for."""
        for key in list(self._waiters):
            self.notify(key)

    async def wait(self, key: str) -> None:
        """Wait for the next notification of a key."""
        waiter = asyncio.get_running_loop().create_future()
        waiters = self._waiters.setdefault(key, set())
        waiters.add(waiter)
        try:
            await waiter
        finally:
            waiters.discard(waiter)
            if not waiters and self._waiters.get(key) is waiters:
                del self._waiters[key]
