"""Allows only one writer of a volume if the writers cannot share file locks.

gVisor and virtual machines keep locks in their own kernel, so two writers would both get an
exclusive lock. The agent checks this, because only it knows the runtime of a sandbox that has not
named one.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Final

from prism_agent.errors import StartError
from prism_agent.reconciler.model import Desired, Phase
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.sandboxes.state import AgentState
from prism_daemon_base.capabilities import Capability

#: How long a start waits for a writer that is being stopped or deleted: longer than the usual grace
#: periods. A delete is answered before the processes have ended.
_WRITER_END_TIMEOUT_S: Final = 35.0
#: Time between two checks during that wait.
_POLL_INTERVAL_S: Final = 0.02


class VolumeWriters:
    """Tracks which sandboxes can write to volumes.

    Args:
        state: The sandboxes on this node.
    """

    def __init__(self, state: AgentState) -> None:
        self._state = state
        #: Ids of the writers that are being launched, and thus have no processes yet.
        self._launching: set[str] = set()

    @contextlib.asynccontextmanager
    async def admit(self, handle: SandboxHandle) -> AsyncIterator[None]:
        """Let a sandbox be launched during the block. Its record must have its runtime.

        Raises:
            StartError: Another sandbox writes to one of its volumes, and they share no locks.
        """
        loop = asyncio.get_running_loop()
        end_s = loop.time() + _WRITER_END_TIMEOUT_S
        while (conflict := self._conflict(handle)) is not None or self._must_wait(handle):
            if conflict is None:  # the other launch has a time limit
                await asyncio.sleep(_POLL_INTERVAL_S)
                continue
            other, volume = conflict
            if not self._is_ending(other) or loop.time() > end_s:
                runtime = (other if self._shares_locks(handle) else handle).record.runtime
                name = other.record.wanted.name or other.record.sandbox_id
                raise StartError(
                    f"sandbox {name} writes to volume {volume}, and the file locks of a {runtime} "
                    f"sandbox reach no other sandbox: mount the volume with :ro, stop {name}, or "
                    f"give both {self._sharing_runtime()}"
                )
            await asyncio.sleep(_POLL_INTERVAL_S)
        self._launching.add(handle.record.sandbox_id)
        try:
            yield
        finally:
            self._launching.discard(handle.record.sandbox_id)

    def _conflict(self, handle: SandboxHandle) -> tuple[SandboxHandle, str] | None:
        """Return a running writer that conflicts with a sandbox, and the name of the volume."""
        own = _writable_volumes(handle)
        if not own:
            return None
        shares_locks = self._shares_locks(handle)
        for key, other in self._state.handles.items():
            if other is handle or (shares_locks and self._shares_locks(other)):
                continue
            common = own.keys() & _writable_volumes(other).keys()
            if common and self._may_run(key, other):
                return other, own[min(common)]
        return None

    def _must_wait(self, handle: SandboxHandle) -> bool:
        """Return whether this launch and another launch could fill a volume at the same time.

        The node takes a lock while it fills a volume. A guest that fills the volume itself cannot
        take that lock.
        """
        own = _volumes_to_fill(handle)
        if not own:
            return False
        for other in filter(None, map(self._state.handles.get, self._launching)):
            others = _volumes_to_fill(other)
            by_node = [self._has(each, Capability.READ_ONLY_FILL) for each in (handle, other)]
            for key in own.keys() & others.keys():
                if not all(by_node) and (any(by_node) or own[key] or others[key]):
                    return True
        return False

    def _may_run(self, key: str, handle: SandboxHandle) -> bool:
        if handle.running is not None or key in self._launching:
            return True
        # Its processes are killed after `running` is cleared.
        sandbox = self._state.reconciler.sandboxes.get(key)
        if sandbox is not None and sandbox.phase is Phase.RESTORING:
            return True
        return sandbox is not None and sandbox.phase in (Phase.STOPPING, Phase.DELETING)

    def _is_ending(self, handle: SandboxHandle) -> bool:
        sandbox = self._state.reconciler.sandboxes.get(handle.record.sandbox_id)
        return sandbox is not None and (
            sandbox.phase in (Phase.STOPPING, Phase.DELETING)
            or sandbox.wanted.desired in (Desired.STOPPED, Desired.DELETED)
        )

    def _sharing_runtime(self) -> str:
        for name, runtime in self._state.runtimes.items():
            if Capability.SHARED_LOCKS in runtime.capabilities:
                return f"the runtime {name}"
        return "a runtime that shares file locks"

    def _shares_locks(self, handle: SandboxHandle) -> bool:
        return self._has(handle, Capability.SHARED_LOCKS)

    def _has(self, handle: SandboxHandle, capability: Capability) -> bool:
        runtime = self._state.runtimes.get(handle.record.runtime)
        return runtime is None or capability in runtime.capabilities


def _volumes_to_fill(handle: SandboxHandle) -> dict[str, bool]:
    """Return the volumes that a sandbox fills from its image if they are empty.

    The result maps each id to whether the sandbox can write to the volume.
    """
    mounts = sorted(handle.spec.volumes, key=lambda each: not each.read_only)
    return {each.volume_id: not each.read_only for each in mounts if not each.no_copy}


def _writable_volumes(handle: SandboxHandle) -> dict[str, str]:
    """Return the names of the volumes to which a sandbox can write, by their ids."""
    return {
        mount.volume_id: mount.name.rpartition("/")[2]
        for mount in handle.spec.volumes
        if not mount.read_only
    }
