"""Directory watches whose events the client polls for, as E2B's synchronous SDK does.

This is the only state that a gateway has. If another gateway gets a request for a watch, or the
gateway has restarted, the client has to watch again.
"""

import asyncio
import json
import secrets
import time
from collections import Counter, deque
from collections.abc import Mapping
from contextlib import aclosing, suppress
from typing import Any, Final

from prism_client.compat import wait_for
from prism_contract.errors import NotFoundError, PrismError, QueueFullError
from prism_contract.limits import MIB
from prism_contract.names import shorten
from prism_daemon_base.fairness import is_within_share
from prism_gateway.e2b.envd import filesystem
from prism_gateway.e2b.envd.call import SandboxCall
from prism_gateway.e2b.fields import get_text

_Message = Mapping[str, Any]
#: Watches in this gateway. A project that has used up its share is told to retry later.
_WATCHERS_MAX: Final = 1000
#: Limit for the events of one watch. Older events are dropped.
_EVENTS_MAX: Final = 10_000
#: Limit for the size of the events of all watches, as JSON. An event can have the description of a
#: file, with up to 64 KiB.
_EVENTS_BYTES_MAX: Final = 64 * MIB
#: How long a client waits if there are no events.
_POLL_TIMEOUT_S: Final = 0.5
#: Events of the same change arrive within this time.
_BATCH_S: Final = 0.05
#: A watch ends if nobody has fetched its events for this time.
_IDLE_TIMEOUT_S: Final = 600.0


class Events:
    """The events of one watch that the client has not fetched. They are kept as JSON.

    Args:
        project: Project of the sandbox.
        sizes: How much memory the events of each project need.
    """

    def __init__(self, project: str, sizes: Counter[str]) -> None:
        self._project = project
        self._sizes = sizes
        self._events: deque[bytes] = deque()
        #: Whether `add` has dropped an event.
        self.has_overflowed = False

    def __len__(self) -> int:
        """Return the number of events."""
        return len(self._events)

    def add(self, event: _Message) -> None:
        """Add an event. At the limit, drop older events, and leave memory for other projects."""
        self._events.append(json.dumps(event, ensure_ascii=False).encode())
        self._sizes[self._project] += len(self._events[-1])
        while self._events and (
            len(self._events) > _EVENTS_MAX
            or not is_within_share(
                self._sizes[self._project], self._sizes.total(), _EVENTS_BYTES_MAX
            )
        ):
            self.has_overflowed = True
            self._drop()

    def take(self) -> list[_Message]:
        """Return all events, and forget them."""
        found = list(map(json.loads, self._events))
        self.clear()
        return found

    def clear(self) -> None:
        """Forget all events."""
        while self._events:
            self._drop()

    def _drop(self) -> None:
        self._sizes[self._project] -= len(self._events.popleft())
        if not self._sizes[self._project]:
            del self._sizes[self._project]


class _Watcher:
    """A watch of one directory, with the events that the client has not fetched."""

    def __init__(self, call: SandboxCall, request: _Message, sizes: Counter[str]) -> None:
        self.sandbox = call.sandbox.id
        self.project = call.sandbox.connection.config.project
        self.events = Events(self.project, sizes)
        self.error: PrismError | None = None
        self.used_at_s = time.monotonic()
        self._call = call
        self._request = request
        self._changed = asyncio.Event()
        self._started: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._work = asyncio.get_running_loop().create_task(self._collect())

    async def wait_started(self) -> None:
        """Wait until the watch is active.

        Raises:
            PrismError: The directory cannot be watched.
        """
        await self._started

    async def wait_changed(self) -> None:
        """Wait until there are events, at most for a moment.

        A client that has just changed files expects the events of all these changes.
        """
        if not self.events:
            self._changed.clear()
            with suppress(TimeoutError):
                await wait_for(self._changed.wait(), _POLL_TIMEOUT_S)
        if self.events:
            await asyncio.sleep(_BATCH_S)

    async def _collect(self) -> None:
        try:
            async with aclosing(filesystem.watch(self._call, self._request)) as messages:
                async for message in messages:
                    if "start" in message:
                        self._started.set_result(None)
                    elif "filesystem" in message:
                        self.events.add(message["filesystem"])
                        self._changed.set()
                    if time.monotonic() - self.used_at_s > _IDLE_TIMEOUT_S:
                        self.error = NotFoundError("the watch was idle for too long; watch again")
                        return
        except PrismError as error:
            if self._started.done():
                self.error = error
            else:
                self._started.set_exception(error)

    def stop(self) -> None:
        """End the watch."""
        self._work.cancel()
        self.events.clear()


class Watchers:
    """The watches of all clients of this gateway."""

    def __init__(self) -> None:
        self._watchers: dict[str, _Watcher] = {}
        #: The memory that the events of each project use.
        self._sizes: Counter[str] = Counter()

    async def create(self, call: SandboxCall, request: _Message) -> _Message:
        """Begin to watch a directory.

        Raises:
            QueueFullError: There are too many watches.
        """
        now_s = time.monotonic()
        for name, old in list(self._watchers.items()):
            if now_s - old.used_at_s > _IDLE_TIMEOUT_S:
                self._watchers.pop(name).stop()
        project = call.sandbox.connection.config.project
        project_count = sum(each.project == project for each in self._watchers.values())
        if not is_within_share(project_count, len(self._watchers), _WATCHERS_MAX):
            raise QueueFullError("too many directories are watched", retry_after_s=5.0)
        watcher_id = secrets.token_hex(16)
        self._watchers[watcher_id] = watcher = _Watcher(call, request, self._sizes)
        try:
            await watcher.wait_started()
        except BaseException:
            del self._watchers[watcher_id]
            watcher.stop()
            raise
        return {"watcherId": watcher_id}

    async def fetch(self, call: SandboxCall, request: _Message) -> _Message:
        """Return the events since the last call. Wait a moment if there are none.

        Raises:
            PrismError: The watch has ended, or it has dropped events since the last call.
        """
        watcher = self._find(call, request)
        watcher.used_at_s = time.monotonic()
        await watcher.wait_changed()
        if watcher.events.has_overflowed:
            watcher.events.has_overflowed = False
            raise QueueFullError("older events of the watch were dropped: fetch them more often")
        events = watcher.events.take()
        if not events and watcher.error is not None:
            raise watcher.error
        return {"events": events}

    async def remove(self, call: SandboxCall, request: _Message) -> _Message:
        """End a watch."""
        self._find(call, request).stop()
        del self._watchers[get_text(request, "watcherId")]
        return {}

    def _find(self, call: SandboxCall, request: _Message) -> _Watcher:
        watcher_id = get_text(request, "watcherId")
        watcher = self._watchers.get(watcher_id)
        if watcher is None or watcher.sandbox != call.sandbox.id:
            raise NotFoundError(f"watcher {shorten(watcher_id)} is not known here; watch again")
        return watcher
