"""Passes the lease of the node on to the supervisors of its sandboxes."""

import contextlib
import math
import socket
import time
from collections.abc import Iterable, Mapping
from typing import Final, Protocol

from prism_agent import limits
from prism_agent.reconciler.model import Phase
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.storage.record import Record

#: How long a busy agent may need to thaw a sandbox, and to notice that it has ended.
_NOTICE_S: Final = 15.0


class Keeper(Protocol):
    """The process that extends all leases while the agent's event loop is late."""

    @property
    def held_until_s(self) -> float:
        """The monotonic time until which it has extended them."""

    def share(self, connection: socket.socket) -> None:
        """Let it extend the lease of the supervisor behind a connection."""


class Leases:
    """Lets sandboxes end by themselves before the leader starts them on another node.

    Args:
        handles: The sandboxes on this node, by ID.
    """

    def __init__(self, handles: Mapping[str, SandboxHandle]) -> None:
        self._handles = handles
        self.keeper: Keeper | None = None
        #: The monotonic time until which the agent has renewed or restored the lease, if it has.
        self._renewed_until_s: float | None = None
        #: The monotonic time of the last renewal that came after the end of the lease.
        self._late_renewal_s = -math.inf
        #: The IDs of the sandboxes whose supervisors have no lease until `end_suspension`.
        self._suspended: set[str] = set()
        self._suspension = contextlib.ExitStack()

    @property
    def _until_s(self) -> float | None:
        if self._renewed_until_s is None or self.keeper is None:
            return self._renewed_until_s
        return max(self._renewed_until_s, self.keeper.held_until_s)

    def since_stall_s(self) -> float:
        """Return the time since the end of the last lease that the keeper has held.

        Until then, clients may have been unable to reach their sandboxes.
        """
        if self.keeper is None or not self.keeper.held_until_s:
            return math.inf
        return max(0.0, time.monotonic() - self.keeper.held_until_s)

    def share(self, connection: socket.socket) -> None:
        """Give the keeper the connection to a supervisor that has a lease."""
        if self.keeper is not None:
            self.keeper.share(connection)

    def renew(self, until_s: float) -> None:
        """Extend the lease of all sandboxes that are rescheduled when their node is lost.

        Args:
            until_s: Monotonic time at which the lease ends. The agent freezes these sandboxes
                before. Their supervisors end them a little later, in case the agent is gone.
        """
        if self._until_s is not None and (now_s := time.monotonic()) >= self._until_s:
            self._late_renewal_s = now_s
        self._renewed_until_s = until_s
        for handle in self._handles.values():
            if handle.record.wanted.reschedules:
                self.extend(handle)

    def restore(self, until_s: float) -> None:
        """Set the lease of an earlier agent process, for sandboxes that start without a leader.

        Without a lease such a sandbox would run forever if this process were killed before it
        reaches a leader. Adopted sandboxes are not updated, because their supervisors already have
        the lease on a monotonic clock. `until_s` is less reliable: it is derived from the wall
        clock.
        """
        if self._until_s is None:
            self._renewed_until_s = until_s

    def extend(self, handle: SandboxHandle) -> None:
        """Tell a sandbox's supervisor how long the sandbox may run without its agent.

        Paused sandboxes are skipped: a frozen supervisor cannot read messages. But a pause can
        wait for a large step for longer than a lease.
        """
        left_s = self.left_s(handle.record)
        execs = handle.execs_or_none
        if left_s is None or execs is None:
            return
        if handle.record.phase is not Phase.PAUSED:
            execs.link.set_lease(left_s)

    def suspend(self, handles: Iterable[SandboxHandle]) -> None:
        """Let sandboxes run on after the node's lease. Nobody outside may observe them."""
        for handle in handles:
            self._suspended.add(handle.record.sandbox_id)
            self._suspension.enter_context(handle.execs.without_clients())
            handle.execs.link.set_lease(0)

    def end_suspension(self) -> None:
        """Give these sandboxes a lease again, before anybody can observe them."""
        self._suspension.close()
        while self._suspended:
            if (handle := self._handles.get(self._suspended.pop())) is not None:
                self.extend(handle)

    def has_expired(self, record: Record) -> bool:
        """Return whether a sandbox has a lease, and that lease has ended."""
        is_over = self._until_s is not None and time.monotonic() >= self._until_s
        return is_over and record.wanted.reschedules

    def may_have_ended(self, record: Record) -> bool:
        """Return whether the lease can be the cause of an end that the agent notices now."""
        was_late = time.monotonic() < self._late_renewal_s + _NOTICE_S
        return self.has_expired(record) or (was_late and record.wanted.reschedules)

    def left_s(self, record: Record) -> float | None:
        """Return how long a sandbox may run without its agent; None means that it has no lease."""
        if not record.wanted.reschedules or self._until_s is None:
            return None
        # A paused sandbox runs nothing. But it can get a new connection, after a snapshot.
        if record.sandbox_id in self._suspended or record.phase is Phase.PAUSED:
            return None
        # The grace time lets the agent freeze the sandbox first.
        left_s = self._until_s - time.monotonic() + limits.LEASE_GRACE_S
        return max(left_s, limits.LEASE_GRACE_S)
