"""The guest of the runtime `gvisor`. The node sees its kernel and its files, not its programs."""

import time

from prism_agent.guest.ports.forward import PortForward
from prism_agent.guest.supervisor.link import SupervisorLink
from prism_agent.linux.process import Process
from prism_agent.runtime.gvisor.forward import SupervisedForward
from prism_agent.runtime.gvisor.saving import GvisorMemory
from prism_agent.runtime.process_guest import ProcessGuest, SandboxLocation


class GvisorGuest(ProcessGuest):
    """A sandbox whose first process is gVisor's kernel.

    Args:
        location: The user id, disk and cgroup of the sandbox.
        memory: Saves it, and has the channel to its supervisor.
        kernel: The process of its kernel.
        file_server: gVisor's file server.
        has_network: Whether it has a network, and thus uses the network stack of the node.
    """

    def __init__(
        self,
        location: SandboxLocation,
        memory: GvisorMemory,
        kernel: Process,
        file_server: Process,
        *,
        has_network: bool,
    ) -> None:
        super().__init__(location, memory.channel, kernel, file_server)
        self._memory = memory
        self._has_network = has_network

    @property
    def memory(self) -> GvisorMemory:
        """Saves the sandbox with its programs."""
        return self._memory

    async def freeze(self) -> None:
        """Freeze its cgroup, and note the time for a save."""
        await super().freeze()
        runtime_state = self._memory.runtime_state
        runtime_state.frozen_ms = runtime_state.frozen_ms or int(time.time() * 1000)

    async def thaw(self) -> None:
        """Thaw its cgroup."""
        await super().thaw()
        self._memory.runtime_state.frozen_ms = 0

    def has_ended(self) -> bool:
        """Return whether its kernel has ended."""
        return self._process.has_ended()

    def connect(self, link: SupervisorLink) -> PortForward:
        """Return a forward. Without a network, only the supervisor can reach gVisor's loopback."""
        if self._has_network:
            return super().connect(link)
        return SupervisedForward(self._memory.channel.shared, link)
