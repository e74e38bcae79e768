"""Forwards a TCP connection to a port of gVisor's own network stack."""

import contextlib
import os
import socket
from collections.abc import Iterator

from prism_agent.guest.supervisor import protocol
from prism_agent.guest.supervisor.link import SupervisorLink
from prism_agent.runtime.framed_forward import FramedForward
from prism_agent.runtime.gvisor.shared_files import SharedDirectory
from prism_daemon_base.sockets import accept_connection


class SupervisedForward(FramedForward):
    """A connection to a port inside a sandbox, forwarded by the sandbox's supervisor.

    Args:
        shared: Directory that the agent shares with the supervisor.
        link: The connection to the supervisor.
    """

    def __init__(self, shared: SharedDirectory, link: SupervisorLink) -> None:
        super().__init__()
        self._shared = shared
        self._link = link
        #: The number in the socket's file name, unique among the connections of this sandbox.
        self._number = link.next_forward_number()

    async def _reach_supervisor(self, port: int) -> socket.socket:
        await self._link.wait_for_reconnect()  # a snapshot with memory ends the connection
        with self._listener() as listener:
            self._link.start_forward(self._number, port)
            connection, _ = await accept_connection(listener)
        return connection

    @contextlib.contextmanager
    def _listener(self) -> Iterator[socket.socket]:
        """Listen on a Unix socket in the shared directory, and remove its file afterwards."""
        directory = os.open(
            self._shared.directory, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
        )
        name = f"{self._number}{protocol.SHARED_PORT}"
        uid = self._shared.uid
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener:
                # The path of the directory may be longer than a Unix socket address can be.
                listener.bind(f"/proc/self/fd/{directory}/{name}")
                os.chown(name, uid, uid, dir_fd=directory, follow_symlinks=False)
                listener.listen(1)
                listener.setblocking(False)
                yield listener
        finally:
            with contextlib.suppress(OSError):
                os.unlink(name, dir_fd=directory)
            os.close(directory)
