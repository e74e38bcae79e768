"""Adds networks to the sandboxes of another runtime."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.devices.cdi import Edits
from prism_agent.devices.pool import NO_EDITS
from prism_agent.images.image import Image
from prism_agent.network.egress import NetworkManager
from prism_agent.network.namespace import DEVICE
from prism_agent.runtime.base import Probe, RunningSandbox, Runtime, Usage
from prism_agent.storage.record import Record


class NetworkedRuntime:
    """Wraps a runtime: creates a sandbox's network before its start, and removes it after its end.

    If a sandbox has a network, `record.device` is set. The wrapped runtime then starts the sandbox
    in the network namespace at `network.egress.namespace_path`.

    Args:
        inner: The wrapped runtime.
        networks: Creates and removes the networks.
    """

    def __init__(self, inner: Runtime, networks: NetworkManager) -> None:
        self._inner: Final = inner
        self._networks = networks
        self.name = inner.name
        self.shares_locks = inner.shares_locks

    async def probe(self, image: Image) -> Probe:
        """Test the wrapped runtime."""
        return await self._inner.probe(image)

    async def start(
        self,
        record: Record,
        spec: sandbox_pb2.SandboxSpec,
        image: Image,
        secrets: Sequence[tuple[str, str]] = (),
        devices: Edits = NO_EDITS,
    ) -> RunningSandbox:
        """Create the sandbox's network, then start the sandbox."""
        await self._networks.create(record, spec)
        running = await self._inner.start(record, spec, image, secrets, devices)
        await self._networks.limit(record)
        return running

    def limit_cpu(self, record: Record, spec: sandbox_pb2.SandboxSpec) -> None:
        """Apply the CPU limit."""
        self._inner.limit_cpu(record, spec)

    def read_start_log(self, record: Record) -> str:
        """Return the end of the output of the last start."""
        return self._inner.read_start_log(record)

    async def adopt(self, record: Record) -> RunningSandbox | None:
        """Find a running sandbox and its network, which has not changed."""
        running = await self._inner.adopt(record)
        if running is not None and record.device:
            spec = sandbox_pb2.SandboxSpec.FromString(record.wanted.spec)
            await self._networks.adopt(record, spec)
        return running

    async def pause(self, record: Record) -> None:
        """Freeze all processes of a sandbox."""
        await self._inner.pause(record)

    async def resume(self, record: Record) -> None:
        """Let all processes of a sandbox run."""
        await self._inner.resume(record)

    async def resize(self, record: Record, spec: sandbox_pb2.SandboxSpec) -> None:
        """Apply new network rules and limits. The rules come first, since a limit can fail."""
        await self._networks.update(record, spec)
        await self._inner.resize(record, spec)

    async def kill(self, record: Record) -> None:
        """Kill all processes of a sandbox, then remove its network."""
        await self._inner.kill(record)
        await self._networks.remove(record)

    async def prepare_delete(self, record: Record) -> None:
        """Note that a running sandbox will be deleted."""
        await self._inner.prepare_delete(record)

    async def delete(self, record: Record) -> None:
        """Kill a sandbox, then remove its network, and then its files."""
        if record.device:
            await self._inner.kill(record)
        await self._networks.remove(record)
        await self._inner.delete(record)

    def usage(self, record: Record) -> Usage:
        """Return the current resource usage of a sandbox. Its relay is not one of its processes."""
        usage = self._inner.usage(record)
        if record.device == DEVICE and record.cgroup:
            return replace(usage, processes=max(0, usage.processes - 1))
        return usage

    def oom_kills(self, record: Record) -> int:
        """Return the number of its processes that the kernel killed for lack of memory."""
        return self._inner.oom_kills(record)

    async def sweep(self, keep: set[str]) -> list[str]:
        """Remove what belongs to no sandbox in `keep`: first processes, then networks."""
        return await self._inner.sweep(keep) + await self._networks.sweep(keep)

    async def close(self) -> None:
        """Close the wrapped runtime."""
        await self._inner.close()
