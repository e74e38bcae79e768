"""Decides whether this node may still answer for a sandbox (docs/adr/0252)."""

import math
import time
from typing import Final

from prism_agent.reconciler.core import Reconciler
from prism_agent.reconciler.model import Phase
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.sandboxes.leases import Leases
from prism_contract.causes import CUT_OFF
from prism_contract.errors import SandboxGoneError
from prism_daemon_base.notifier import Notifier

_ENDED: Final = frozenset({Phase.STOPPED, Phase.FAILED})
_DELETED: Final = frozenset({Phase.DELETING, Phase.DELETED})


class Fence:
    """Holds answers while this node cannot know whether it still owns their sandbox.

    The leader starts a sandbox on another node only after this node's lease has run out, or after
    this node has reported the end of the sandbox.
    """

    def __init__(self, reconciler: Reconciler, leases: Leases) -> None:
        self._reconciler = reconciler
        self._leases = leases
        #: Must be notified after each change of the reconciler's state.
        self.changed = Notifier()
        #: The monotonic time at which the node has last got its lease back.
        self.regained_s = -math.inf

    async def confirm(self, handle: SandboxHandle) -> None:
        """Return at a moment in which no recovery of a sandbox can have begun.

        So each later recovery finds all steps that had their second copy before this call.

        Raises:
            SandboxGoneError: The sandbox does not belong to this node any more.
        """
        if not handle.record.wanted.reschedules:
            return
        while self._is_ours(handle):
            # Read the clock: if this process has stood still, the reconciler does not know yet.
            if not (self._reconciler.fenced or self._leases.has_expired(handle.record)):
                return
            await self.changed.wait()
        raise SandboxGoneError("the sandbox ended before the answer to this call")

    def since_outage_s(self) -> float:
        """Return for how long this node has had a lease without a break, and no stall."""
        if self._reconciler.fenced:
            return 0.0
        return min(time.monotonic() - self.regained_s, self._leases.since_stall_s())

    def _is_ours(self, handle: SandboxHandle) -> bool:
        sandbox = self._reconciler.sandboxes.get(handle.record.sandbox_id)
        if sandbox is None or sandbox.placed_epoch != handle.record.placed_epoch:
            return False
        if sandbox.must_be_deleted or sandbox.phase in _DELETED:
            return False
        is_given_up = sandbox.wanted.departure is not None or sandbox.reason in CUT_OFF
        return not (is_given_up and sandbox.phase in _ENDED)
