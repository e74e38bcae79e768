"""The lease of this node: the time until which the leader counts it as alive."""

import asyncio
import logging
import time

from prism_agent.sandboxes.manager import SandboxManager
from prism_agent.storage.directory import DataDirectory

logger = logging.getLogger(__name__)


class NodeLease:
    """Stores the lease, forwards it to the sandboxes, and tells them when it expires."""

    def __init__(self, data: DataDirectory, sandboxes: SandboxManager) -> None:
        self._data = data
        self._sandboxes = sandboxes
        self._lease_s = 0.0
        #: Monotonic time until which the leader counts this node as alive; None means no lease yet.
        self._lease_until_s: float | None = None
        self._fenced = False

    @property
    def has_expired(self) -> bool:
        """Whether the node had a lease, and it was not renewed in time."""
        return self._lease_until_s is not None and time.monotonic() >= self._lease_until_s

    @property
    def until_s(self) -> float:
        """The monotonic time at which the lease expires; 0 without a lease."""
        return self._lease_until_s or 0.0

    def begin(self, lease_s: float, sent_s: float) -> None:
        """Start the lease of a new session, whose registration was sent at `sent_s`."""
        self._lease_s, self._lease_until_s = lease_s, None
        self.renew(sent_s)

    def restore(self) -> None:
        """Continue the lease of the previous agent process until a leader renews it."""
        lease_until_s = self._data.state.lease_until_s
        if lease_until_s:
            self._lease_until_s = time.monotonic() + (lease_until_s - time.time())
            self._sandboxes.restore_lease(self._lease_until_s)

    def renew(self, sent_s: float) -> None:
        """Renew the lease, because the leader has answered a message that was sent at `sent_s`."""
        if self._lease_s <= 0:
            return
        self._lease_until_s = max(sent_s + self._lease_s, self._lease_until_s or 0.0)
        self._fenced = False
        self._sandboxes.renew_lease(self._lease_until_s)
        self._data.state.lease_until_s = time.time() + (self._lease_until_s - time.monotonic())
        try:
            self._data.save(durable=False)
        except OSError as error:
            # A full disk must not end the agent. The next agent process then knows an older lease,
            # and restarts fewer sandboxes from the journal.
            logger.warning("cannot store the lease", extra={"error": str(error)})

    async def watch(self) -> None:
        """Stop sandboxes each time the lease expires."""
        while True:
            now_s = time.monotonic()
            if self.has_expired:
                if not self._fenced:
                    self._fenced = True
                    logger.warning("the lease has expired: no answer from the leader")
                    self._sandboxes.lease_expired()
                await asyncio.sleep(0.1)
            else:
                remaining_s = (self._lease_until_s or now_s + 0.1) - now_s
                await asyncio.sleep(min(max(remaining_s, 0.005), 0.5))
