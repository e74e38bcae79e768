"""The guest of the runtime `gvisor`. The node sees its kernel and its files, not its programs."""

from prism_agent.guest.ports.forward import PortForward
from prism_agent.guest.supervisor.link import SupervisorLink
from prism_agent.linux.process import Process
from prism_agent.runtime.gvisor.forward import SupervisedForward
from prism_agent.runtime.gvisor.shared_files import SharedChannel, SharedDirectory
from prism_agent.runtime.process_guest import ProcessGuest, SandboxLocation


class GvisorGuest(ProcessGuest):
    """A sandbox whose first process is gVisor's kernel.

    Args:
        location: The user id, disk and cgroup of the sandbox.
        shared: The directory that its supervisor shares with the agent.
        kernel: The process of its kernel.
        file_server: gVisor's file server.
        has_network: Whether it has a network, and thus uses the network stack of the node.
    """

    def __init__(
        self,
        location: SandboxLocation,
        shared: SharedDirectory,
        kernel: Process,
        file_server: Process,
        *,
        has_network: bool,
    ) -> None:
        super().__init__(location, SharedChannel(shared), kernel, file_server)
        self._shared = shared
        self._has_network = has_network

    def has_ended(self) -> bool:
        """Return whether its kernel has ended."""
        return self._process.has_ended()

    def connect(self, link: SupervisorLink) -> PortForward:
        """Return a forward. Without a network, only the supervisor can reach gVisor's loopback."""
        if self._has_network:
            return super().connect(link)
        return SupervisedForward(self._shared, link.next_forward_number(), link.start_forward)
