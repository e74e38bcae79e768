"""Removal of sandboxes whose time to live (TTL) has expired.

An agent removes its expired sandboxes itself, on time and even without the control plane. The
leader removes expired sandboxes that no agent has (PENDING, LOST) and, after a delay, those that an
agent should have removed.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Sequence
from typing import Final

from prism_control.state.commands import ExpireSandboxes
from prism_control.state.events import Event, SandboxChanged
from prism_control.state.model import SandboxRow, SandboxState, is_placed

#: How long the leader waits for the agent to remove an expired sandbox.
_AGENT_DELAY_MS: Final = 10_000
#: Interval after which a removal is proposed again if the sandbox still exists.
_RETRY_MS: Final = 5000
#: Maximum sandboxes in one command.
EXPIRE_MAX: Final = 1000

_ENDING: Final = frozenset({SandboxState.DELETING, SandboxState.DELETED})


class Deadlines:
    """Sandboxes with a TTL, ordered by when the leader must remove them.

    Each new leader creates a new instance.
    """

    def __init__(self, rows: Iterable[SandboxRow]) -> None:
        #: Wall time at which each sandbox with a TTL is due.
        self._due_ms: dict[str, int] = {}
        #: Heap of (due, id). An entry that differs from `_due_ms` is outdated and is ignored.
        self._heap: list[tuple[int, str]] = []
        for row in rows:
            self._put(row)

    def observe(self, events: Sequence[Event]) -> None:
        """Process committed changes of sandboxes."""
        for event in events:
            if isinstance(event, SandboxChanged) and (
                event.row.expire_ms or event.row.id in self._due_ms
            ):
                self._put(event.row)
        if len(self._heap) > 2 * len(self._due_ms) + EXPIRE_MAX:
            self._heap = [(due_ms, key) for key, due_ms in self._due_ms.items()]
            heapq.heapify(self._heap)

    def due(self, now_ms: int, limit: int = EXPIRE_MAX) -> ExpireSandboxes | None:
        """Return a command that removes up to `limit` due sandboxes; None if there are none.

        These sandboxes are due again after a few seconds, unless an event shows that they are gone.
        """
        due_ids: list[str] = []
        while self._heap and self._heap[0][0] <= now_ms and len(due_ids) < limit:
            due_ms, key = heapq.heappop(self._heap)
            if self._due_ms.get(key) == due_ms:
                due_ids.append(key)
        for key in due_ids:
            self._set(key, now_ms + _RETRY_MS)
        return ExpireSandboxes(tuple(due_ids)) if due_ids else None

    def next_ms(self) -> int | None:
        """Return the wall time at which the next sandbox may be due; None if none has a TTL."""
        return self._heap[0][0] if self._heap else None

    def _put(self, row: SandboxRow) -> None:
        if row.state in _ENDING or not row.expire_ms:
            self._due_ms.pop(row.id, None)
        else:
            self._set(row.id, row.expire_ms + (_AGENT_DELAY_MS if is_placed(row) else 0))

    def _set(self, key: str, due_ms: int) -> None:
        if self._due_ms.get(key) != due_ms:
            self._due_ms[key] = due_ms
            heapq.heappush(self._heap, (due_ms, key))
