"""The event log of containers, images, networks and volumes."""

import asyncio
import time
from collections import deque
from collections.abc import AsyncIterator, Mapping
from itertools import islice
from typing import Any, Final

#: Maximum number of events that are kept for `since` and for slow readers. Docker keeps 256.
_EVENTS_MAX: Final = 10_000


class Signal:
    """Wakes all tasks that wait for the next change of something."""

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def notify(self) -> None:
        """Wake all tasks that are currently waiting."""
        self._event.set()
        self._event = asyncio.Event()

    async def wait(self) -> None:
        """Return at the next `notify`."""
        await self._event.wait()


class Events:
    """The latest events, in Docker's format."""

    def __init__(self) -> None:
        self._events: deque[dict[str, Any]] = deque(maxlen=_EVENTS_MAX)
        #: Number of all events so far.
        self.count = 0
        self._changed = Signal()

    def add(self, kind: str, action: str, actor: str, attributes: Mapping[str, str]) -> None:
        """Record an event for the object whose id is `actor`."""
        now_ns = time.time_ns()
        event = {
            "Type": kind,
            "Action": action,
            "Actor": {"ID": actor, "Attributes": dict(attributes)},
            "scope": "local",
            "time": now_ns // 10**9,
            "timeNano": now_ns,
        }
        if kind in ("container", "image"):
            event |= {"status": action, "id": actor, "from": attributes.get("image", "")}
        self._events.append(event)
        self.count += 1
        self._changed.notify()

    def after(self, seen: int) -> list[dict[str, Any]]:
        """Return the stored events, skipping the first `seen` events since the engine started."""
        return list(islice(reversed(self._events), self.count - seen))[::-1]

    async def follow(self, seen: int) -> AsyncIterator[dict[str, Any]]:
        """Like `after`, but also yield all future events."""
        while True:
            if seen == self.count:
                await self._changed.wait()
            new_events = self.after(seen)
            seen = self.count
            for event in new_events:
                yield event
