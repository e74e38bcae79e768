"""Adds networks to the sandboxes of another runtime."""

from contextlib import AbstractContextManager, closing, nullcontext

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.linux.devices.cdi import Edits
from prism_agent.linux.process import Process
from prism_agent.network.egress import NetworkManager
from prism_agent.runtime.base import Runtime, SandboxDisks
from prism_agent.runtime.guest import Guest
from prism_agent.runtime.runtime_state import RuntimeState
from prism_agent.runtime.wrapper import RuntimeWrapper
from prism_agent.storage.record import Record
from prism_daemon_base.capabilities import Capability


def _first_process(record: Record) -> AbstractContextManager[Process | None]:
    process = RuntimeState(record).find_process()
    return nullcontext() if process is None else closing(process)


class NetworkedRuntime(RuntimeWrapper):
    """Wraps a runtime: creates a sandbox's network before its start, and removes it after its end.

    If a sandbox has a network, `record.device` is set. The wrapped runtime then starts the sandbox
    in the network namespace at `network.egress.namespace_path`.

    Args:
        inner: The wrapped runtime.
        networks: Creates and removes the networks.
    """

    def __init__(self, inner: Runtime, networks: NetworkManager) -> None:
        super().__init__(inner)
        self._networks = networks

    async def start(
        self, record: Record, spec: sandbox_pb2.SandboxSpec, disks: SandboxDisks, devices: Edits
    ) -> Guest:
        """Create the sandbox's network, then start the sandbox."""
        await self._networks.create(record, spec)
        guest = await self._inner.start(record, spec, disks, devices)
        try:
            await self._networks.limit(record, RuntimeState(record).cgroup)
        except BaseException:
            guest.close()
            raise
        return guest

    async def adopt(self, record: Record) -> Guest | None:
        """Find a running sandbox and its network, which has not changed."""
        guest = await self._inner.adopt(record)
        if guest is not None and record.device:
            spec = sandbox_pb2.SandboxSpec.FromString(record.wanted.spec)
            with _first_process(record) as process:
                await self._networks.adopt(record, spec, RuntimeState(record).cgroup, process)
        return guest

    async def resize(self, record: Record, spec: sandbox_pb2.SandboxSpec) -> None:
        """Apply new network rules and limits. The rules come first, since a limit can fail."""
        with _first_process(record) as process:
            live_process = process if Capability.LIVE_NETWORK in self.capabilities else None
            await self._networks.update(record, spec, RuntimeState(record).cgroup, live_process)
        await self._inner.resize(record, spec)

    async def kill(self, record: Record) -> None:
        """Kill all processes of a sandbox, then remove its network."""
        await self._inner.kill(record)
        await self._networks.remove(record)

    async def delete(self, record: Record) -> None:
        """Kill a sandbox, then remove its network, and then its files."""
        if record.device:
            await self._inner.kill(record)
        await self._networks.remove(record)
        await self._inner.delete(record)

    async def sweep(self, keep: set[str]) -> list[str]:
        """Remove leftovers that belong to no sandbox in `keep`: first processes, then networks."""
        return await self._inner.sweep(keep) + await self._networks.sweep(keep)
