"""An SSH server for one client, which gives it access to one sandbox."""

import asyncio
import contextlib
import signal
from functools import partial
from typing import TYPE_CHECKING

import asyncssh
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.ssh.hosts import load_host_key, to_user
from prism_cli.ssh.ports import ReverseListener, forward_to_client, open_port
from prism_cli.ssh.session import CommandSession
from prism_cli.ssh.sftp import open_files
from prism_cli.ssh.streams import StandardStreams
from prism_cli.terminal.errors import print_message
from prism_client.aio.connection import Connection
from prism_client.aio.forwarding import PortForwarder
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.operations.sandboxes import find_sandbox
from prism_client.aio.operations.waking import ensure_running
from prism_client.aio.reverse_forwarding import ReverseForwarder
from prism_client.aio.watching import get_latest
from prism_client.config import ClientConfig
from prism_contract.errors import PrismError

if TYPE_CHECKING:
    from collections.abc import Awaitable


class SandboxServer(asyncssh.SSHServer):
    """Handles a client's requests: commands, file transfers and connections to ports.

    Commands run in `group`. It outlives the SSH connection, so that they can be ended cleanly.
    """

    def __init__(
        self, connection: Connection, sandbox: pb.Sandbox, group: asyncio.TaskGroup
    ) -> None:
        self._sandbox = sandbox
        self._connection = connection
        self._ports = PortForwarder(connection, sandbox)
        self._group = group
        self._user = ""

    def begin_auth(self, username: str) -> bool:
        """Require no authentication: only the user's own ssh has the pipe to this process."""
        self._user = to_user(username)
        return False

    def session_requested(self) -> asyncssh.SSHServerSession[bytes]:
        """Return the handler of a shell, a command or a file transfer."""
        files = partial(open_files, SandboxRef(self._connection, self._sandbox.id), self._user)
        return CommandSession(self._connection, self._sandbox, self._user, files, self._group)

    def connection_requested(
        self, dest_host: str, dest_port: int, orig_host: str, orig_port: int
    ) -> "Awaitable[asyncssh.SSHTCPSession[bytes]]":
        """Connect to a port of the sandbox, for `ssh -L` and `ssh -D`."""
        return open_port(self._ports, self._sandbox, dest_host, dest_port)

    def connection_made(self, conn: asyncssh.SSHServerConnection) -> None:
        """Remember the client, for `ssh -R`."""
        self._client = conn

    async def server_requested(
        self, listen_host: str, listen_port: int
    ) -> asyncssh.SSHListener | bool:
        """Listen on a port of the sandbox, for `ssh -R`: on 127.0.0.1, whatever the host is."""
        target = partial(forward_to_client, self._client, listen_host, listen_port)
        stack = contextlib.AsyncExitStack()
        listener = ReverseListener()
        try:
            # ssh asks for this before it opens the session that would wake the sandbox.
            latest = await get_latest(self._connection, self._sandbox)
            await ensure_running(self._connection, latest)
            await stack.enter_async_context(
                ReverseForwarder(
                    self._connection, self._sandbox, listen_port, target, print_message
                )
            )
        except PrismError as error:
            print_message(f"ssh -R: {error.message or error.reason}")
            return False

        async def keep_open() -> None:
            async with stack:
                await listener.wait_closed()

        if self._client.is_closed():
            await stack.aclose()
        else:
            self._group.create_task(keep_open())
        return listener


async def serve(config: ClientConfig, name: str) -> None:
    """Serve the SSH client at standard input and output until it disconnects.

    Args:
        config: The addresses and credentials of the cluster.
        name: Id or exact name of the sandbox.

    Raises:
        PrismError: There is no such sandbox, the cluster does not answer, or the host key or the
            standard streams cannot be used.
    """
    connection = Connection(config)
    _, sandbox = await find_sandbox(connection, name)
    streams = StandardStreams()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGHUP, signal.SIGTERM):
        # Commands must be told when their client has disconnected. SIGHUP from ssh means a
        # disconnect. Ctrl-C does not, because it reaches all programs of the terminal. ssh itself
        # decides how to handle Ctrl-C, and closes its pipe if it exits.
        if signal.getsignal(number) is not signal.SIG_IGN:  # so that nohup works
            loop.add_signal_handler(number, streams.close if number != signal.SIGINT else _ignore)
    failure: PrismError | None = None
    async with asyncio.TaskGroup() as group:
        server = SandboxServer(connection, sandbox, group)
        try:
            client = await asyncssh.connect_reverse(
                "ssh",
                tunnel=streams,
                server_factory=lambda: server,
                server_host_keys=[load_host_key()],
                encoding=None,
                line_editor=False,
                agent_forwarding=False,
                compression_algs=None,
            )
            await client.wait_closed()
        except (asyncssh.Error, OSError):
            pass  # the client tells its user
        except PrismError as error:
            failure = error  # the task group would wrap it in an exception group
    await connection.close()
    if failure is not None:
        raise failure


def _ignore() -> None:
    pass
