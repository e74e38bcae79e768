"""Decides whether this node may still answer for a sandbox (docs/adr/0252).

After the end of a lease, a renewal is not enough to thaw sandboxes, because a replaced leader may
still give one. The node must register again, and apply all its assignments.
"""

import math
import time
from typing import Final

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.reconciler.core import Reconciler
from prism_agent.reconciler.model import Phase
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.sandboxes.leases import Leases
from prism_contract.downloads import Mode, owned_downloads
from prism_contract.errors import SandboxGoneError
from prism_contract.reasons import has_trait
from prism_daemon_base.notifier import Notifier

_ENDED: Final = frozenset({Phase.STOPPED, Phase.FAILED})
_DELETED: Final = frozenset({Phase.DELETING, Phase.DELETED})
#: The fields of a spec that give programs no way out of their sandbox. Any other field counts as
#: one, such as `volumes`, `devices`, and each new field until it is listed here.
_ISOLATED_FIELDS: Final = frozenset(
    {
        "image", "limits", "env", "labels", "ttl", "idle_timeout", "runtime", "on_node_loss",
        "default_on_node_loss", "unprotected_reason", "priority", "node_selector", "start_command",
        "mounts", "secrets", "on_preemption", "privileged", "without_memory", "history", "parent",
        "history_output_bytes", "mark_port", "repeat_with_network", "reset", "on_idle",
        "read_only", "seal", "tmpfs", "cap_drop", "cap_add", "no_new_privileges", "ulimits",
        "extra_hosts", "hostname", "stop_grace_period",
    }
)  # fmt: skip


def is_isolated(handle: SandboxHandle) -> bool:
    """Return whether a sandbox runs, and only the answers that its gate holds can show that."""
    spec = handle.spec
    if spec.on_node_loss != sandbox_pb2.ON_NODE_LOSS_RESTORE:
        return False
    if handle.record.phase is not Phase.READY or handle.running is None:
        return False
    fields = {field.name for field, _ in spec.ListFields()} - _ISOLATED_FIELDS
    if spec.network in (
        sandbox_pb2.Network(),
        sandbox_pb2.Network(mode=sandbox_pb2.NETWORK_MODE_NONE),
    ):
        fields.discard("network")
    if spec.downloads and owned_downloads(spec.downloads).mode is Mode.DIRECT:
        fields.discard("downloads")
    # The spec can be newer than the network that is in force.
    may_have_network = handle.is_resizing or handle.record.device
    reverse_forwards = handle.connections.listeners.keys() - {spec.mark_port}
    return not (fields or may_have_network or reverse_forwards or handle.connections.forwards)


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
            if self._has_lease(handle):
                return
            await self.changed.wait()
        raise SandboxGoneError("the sandbox ended before the answer to this call")

    async def keep_isolated(self, sandbox_id: str) -> None:
        """Wait while a sandbox runs without a lease. Call this before you open a way out of it."""
        while sandbox_id in self._reconciler.unfrozen:
            await self.changed.wait()

    def since_outage_s(self) -> float:
        """Return for how long this node has had a lease without a break, and no stall."""
        if self._reconciler.fenced:
            return 0.0
        return min(time.monotonic() - self.regained_s, self._leases.since_stall_s())

    def had_outage(self, handle: SandboxHandle, since_s: float) -> bool:
        """Return whether a sandbox is here, and has lacked its lease since a monotonic time."""
        if not (handle.record.wanted.reschedules and self._is_ours(handle)):
            return False
        return self.regained_s > since_s or not self._has_lease(handle)

    def _has_lease(self, handle: SandboxHandle) -> bool:
        # Read the clock: if this process has stood still, the reconciler does not know yet.
        return not (self._reconciler.fenced or self._leases.has_expired(handle.record))

    def _is_ours(self, handle: SandboxHandle) -> bool:
        sandbox = self._reconciler.sandboxes.get(handle.record.sandbox_id)
        if sandbox is None or sandbox.placed_epoch != handle.record.placed_epoch:
            return False
        if sandbox.must_be_deleted or sandbox.phase in _DELETED:
            return False
        is_given_up = sandbox.wanted.departure is not None or has_trait(sandbox.reason, "cut_off")
        return not (is_given_up and sandbox.phase in _ENDED)
