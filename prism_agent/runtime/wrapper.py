"""A runtime that is built on another one."""

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.images.image import Image
from prism_agent.linux.devices.cdi import Edits
from prism_agent.runtime.base import Probe, Runtime, SandboxDisks
from prism_agent.runtime.guest import Guest, Usage
from prism_agent.storage.record import Record


class RuntimeWrapper(Runtime):
    """Forwards all calls to a wrapped runtime. A subclass overrides the calls that it changes.

    If a subclass declares no name or capabilities, it takes them from the wrapped runtime.
    """

    def __init__(self, inner: Runtime) -> None:
        self._inner = inner
        self.name = getattr(self, "name", inner.name)
        self.capabilities = getattr(self, "capabilities", inner.capabilities) & inner.capabilities
        self.probe_timeout_s = inner.probe_timeout_s
        self.slow_launch_s = inner.slow_launch_s
        self.notes = {**inner.notes, **getattr(self, "notes", {})}

    @property
    def memory_format(self) -> str:
        """The format of saved machines of the wrapped runtime."""
        return self._inner.memory_format

    async def probe(self, image: Image) -> Probe:
        """Test the wrapped runtime, which may find that it lacks some capabilities on this node."""
        result = await self._inner.probe(image)
        self.capabilities &= self._inner.capabilities
        return result

    async def start(
        self, record: Record, spec: sandbox_pb2.SandboxSpec, disks: SandboxDisks, devices: Edits
    ) -> Guest:
        """Start a sandbox."""
        return await self._inner.start(record, spec, disks, devices)

    async def adopt(self, record: Record) -> Guest | None:
        """Find a running sandbox."""
        return await self._inner.adopt(record)

    def read_start_log(self, record: Record) -> str:
        """Return the end of the output of the last start."""
        return self._inner.read_start_log(record)

    def limit_cpu(self, record: Record, spec: sandbox_pb2.SandboxSpec) -> None:
        """Apply the CPU limit."""
        self._inner.limit_cpu(record, spec)

    async def resize(self, record: Record, spec: sandbox_pb2.SandboxSpec) -> None:
        """Apply new limits."""
        await self._inner.resize(record, spec)

    def final_usage(self, record: Record) -> Usage:
        """Return the resource usage of a sandbox."""
        return self._inner.final_usage(record)

    async def kill(self, record: Record) -> None:
        """Kill all processes of a sandbox."""
        await self._inner.kill(record)

    async def check_and_mark_guest_disk(self, record: Record) -> bool:
        """Return whether the node must never mount the disk of a sandbox."""
        return await self._inner.check_and_mark_guest_disk(record)

    async def discard(self, record: Record) -> None:
        """Kill a sandbox, and drop the unwritten data of its disk."""
        await self._inner.discard(record)

    async def delete(self, record: Record) -> None:
        """Kill a sandbox, and remove its files and resources from the node."""
        await self._inner.delete(record)

    async def sweep(self, keep: set[str]) -> list[str]:
        """Remove all resources that belong to no sandbox in `keep`."""
        return await self._inner.sweep(keep)

    async def close(self) -> None:
        """Close the wrapped runtime."""
        await self._inner.close()
