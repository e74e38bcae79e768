"""Enforces the time to live (TTL) and the idle timeout of the sandboxes on this node.

The agent ends expired sandboxes by itself, so that they end on time even if no control node can
be reached. The leader also enforces the TTL, in case the agent is gone. Deadlines use the cluster's
time. The clock of this node is used only until the leader has sent the cluster's time.
"""

import asyncio
import math
import time
from collections.abc import Callable, Mapping

from prism_agent.reconciler.model import IDLE_TIMEOUT, Phase
from prism_agent.sandboxes.handle import SandboxHandle
from prism_contract.limits import DISCONNECT_GRACE_S


class ExpiryTimer:
    """A timer for each sandbox that has a deadline.

    Args:
        handles: The sandboxes on this node, by ID.
        expire: Called when a sandbox has expired, with its ID, a reason code and a message.
        since_stall_s: Returns the time since the agent's last stall, during which nobody could use
            a sandbox.
    """

    def __init__(
        self,
        handles: Mapping[str, SandboxHandle],
        expire: Callable[[str, str, str], None],
        since_stall_s: Callable[[], float] = lambda: math.inf,
    ) -> None:
        self._since_stall_s = since_stall_s
        self._handles = handles
        self._expire = expire
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._is_open = False
        #: The cluster's Unix time minus the monotonic clock. None until the leader has sent it.
        self._offset_s: float | None = None

    def open(self) -> None:
        """Begin to expire sandboxes."""
        self._is_open = True

    def set_time(self, time_ms: int) -> None:
        """Set the time of the cluster in ms since 1970, or 0 if the leader does not send it."""
        if time_ms:
            self._offset_s = time_ms / 1000 - time.monotonic()

    def _now_s(self) -> float:
        return time.time() if self._offset_s is None else time.monotonic() + self._offset_s

    def _idle_max_s(self) -> float:
        """Return the longest idle time that counts. After a stall, clients get time to return."""
        since_s = self._since_stall_s()
        return since_s if since_s < DISCONNECT_GRACE_S else math.inf

    def close(self) -> None:
        """Stop the timers. The next agent process sets them again from the journal."""
        self._is_open = False
        for sandbox_id in list(self._timers):
            self.remove(sandbox_id)

    def update(self, handle: SandboxHandle) -> None:
        """Set the deadline of a sandbox: the earlier of its TTL and its idle timeout."""
        sandbox_id = handle.record.sandbox_id
        self.remove(sandbox_id)
        delay_s = _time_left_s(handle, self._now_s(), self._idle_max_s())
        if delay_s is None or not self._is_open:
            return
        # The minimum prevents a busy loop if the time is behind the timer. The maximum lets the
        # agent notice within a minute that the time was changed.
        delay_s = min(max(delay_s, 0.001), 60.0)
        loop = asyncio.get_running_loop()
        self._timers[sandbox_id] = loop.call_later(delay_s, self._check, sandbox_id)

    def remove(self, sandbox_id: str) -> None:
        """Remove the deadline of a sandbox that is being stopped or deleted."""
        if timer := self._timers.pop(sandbox_id, None):
            timer.cancel()

    def _check(self, sandbox_id: str) -> None:
        del self._timers[sandbox_id]
        handle = self._handles.get(sandbox_id)
        if handle is None:
            return
        if reason := _expiry_reason(handle, self._now_s(), self._idle_max_s()):
            self._expire(sandbox_id, *reason)
        else:
            self.update(handle)


def _idle_timeout_s(handle: SandboxHandle) -> float:
    """Return the time without activity after which a sandbox ends; 0 means no limit."""
    # In other phases, such as during a slow pause or stop, nobody can use the sandbox.
    is_ready = handle.record.phase is Phase.READY
    if handle.running is None or not is_ready or not handle.spec.HasField("idle_timeout"):
        return 0.0
    timeout = handle.spec.idle_timeout
    return timeout.seconds + timeout.nanos / 1e9


def _time_left_s(handle: SandboxHandle, now_s: float, idle_max_s: float) -> float | None:
    """Return the time until a sandbox may expire; None means that it has no deadline."""
    if handle.record.phase in (Phase.DELETING, Phase.DELETED):
        return None
    delays = []
    if handle.record.wanted.expire_time_s:
        delays.append(handle.record.wanted.expire_time_s - now_s)
    if timeout_s := _idle_timeout_s(handle):
        delays.append(timeout_s - min(handle.execs.idle_s(), idle_max_s))
    return min(delays, default=None)


def _expiry_reason(
    handle: SandboxHandle, now_s: float, idle_max_s: float
) -> tuple[str, str] | None:
    """Return a reason code and a message if the sandbox has expired, otherwise None."""
    if handle.record.wanted.expire_time_s and now_s >= handle.record.wanted.expire_time_s:
        return "TTL_EXPIRED", "its time to live has passed"
    timeout_s = _idle_timeout_s(handle)
    if timeout_s and min(handle.execs.idle_s(), idle_max_s) >= timeout_s:
        return IDLE_TIMEOUT, f"it was not used for {timeout_s:g} s"
    return None
