"""The lease of this node: the time until which the leader counts it as alive."""

import asyncio
import logging
import time
from typing import Final

from prism_agent.sandboxes.leases import Keeper
from prism_agent.sandboxes.manager import SandboxManager
from prism_agent.storage.directory import DataDirectory

logger = logging.getLogger(__name__)

#: Sandboxes are frozen when this part of the lease is left. A full node needs some time for that,
#: and a supervisor that still runs after the lease ends its sandbox.
_FREEZE_SHARE: Final = 0.1


class NodeLease:
    """Stores the lease, forwards it to the sandboxes, and tells them when it expires."""

    def __init__(
        self, data: DataDirectory, sandboxes: SandboxManager, keeper: Keeper | None = None
    ) -> None:
        self._keeper = keeper
        self._data = data
        self._sandboxes = sandboxes
        #: The duration of a lease; 0 before the first session.
        self.lease_s = 0.0
        #: Monotonic time until which the leader counts this node as alive; None means no lease yet.
        self._lease_until_s: float | None = None
        #: Whether the sandboxes were told that the lease has expired; None at first.
        self._fenced: bool | None = None
        #: Whether the current session has said which sandboxes this node owns.
        self._knows_assignments = False
        #: Whether the sandboxes have had a lease in the current session.
        self._was_valid = False

    @property
    def has_expired(self) -> bool:
        """Whether the node had a lease, and it was not renewed in time."""
        return self._lease_until_s is not None and self._left_s() <= 0

    @property
    def needs_registration(self) -> bool:
        """Whether the lease of this session has run out.

        A leader that has stood still may not know yet that it was replaced. It would renew the
        lease, but it cannot commit a registration.
        """
        return self._was_valid and time.monotonic() >= self.until_s

    def _left_s(self) -> float:
        held_until_s = self._keeper.held_until_s if self._keeper else 0.0
        return max(self.until_s, held_until_s) - _FREEZE_SHARE * self.lease_s - time.monotonic()

    @property
    def until_s(self) -> float:
        """The monotonic time at which the lease expires without the keeper; 0 without a lease."""
        return self._lease_until_s or 0.0

    def begin(self, lease_s: float, sent_s: float) -> None:
        """Start the lease of a new session, whose registration was sent at `sent_s`."""
        self._knows_assignments = False
        self._was_valid = False
        self.update()
        self.lease_s = lease_s
        self._lease_until_s = None
        self.renew(sent_s)

    def confirm(self) -> None:
        """Record that the sandboxes have got the complete assignments of this session."""
        self._knows_assignments = True
        self.update()

    def update(self) -> None:
        """Tell the sandboxes if the lease has expired, or is valid again."""
        if self.has_expired:
            if not self._fenced:
                self._fenced = True
                logger.warning("the lease has expired: no answer from the leader")
                self._sandboxes.lease_expired()
        elif self._knows_assignments:
            self._was_valid = True
            if self._fenced is not False:
                self._fenced = False
                self._sandboxes.lease_regained()

    def restore(self) -> None:
        """Continue the lease of the previous agent process until a leader renews it."""
        lease_until_s = self._data.state.lease_until_s
        if lease_until_s:
            self._lease_until_s = time.monotonic() + (lease_until_s - time.time())
            self._sandboxes.restore_lease(self._lease_until_s)

    def renew(self, sent_s: float) -> None:
        """Renew the lease, because the leader has answered a message that was sent at `sent_s`."""
        if self.lease_s <= 0:
            return
        self.update()
        self._lease_until_s = max(sent_s + self.lease_s, self._lease_until_s or 0.0)
        self._sandboxes.renew_lease(self._lease_until_s)
        self.update()
        # Without the assignments, the next agent process must not answer for sandboxes that have
        # run on here while they have moved to another node.
        if not self._fenced:
            self._data.state.lease_until_s = time.time() + (self._lease_until_s - time.monotonic())
        try:
            self._data.save(durable=False)
        except OSError as error:
            # A full disk must not end the agent. The next agent process then knows an older lease,
            # and restarts fewer sandboxes from the journal.
            logger.warning("cannot store the lease", extra={"error": str(error)})

    async def watch(self) -> None:
        """Freeze sandboxes each time the lease expires."""
        while True:
            self.update()
            left_s = self._left_s()
            await asyncio.sleep(min(max(left_s, 0.005), 0.5) if left_s > 0 else 0.1)
