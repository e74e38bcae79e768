"""The control messages between the agent and the proxy process. They can pass sockets."""

import asyncio
import socket
from typing import Final, TypeAlias

import msgspec
from msgspec import Struct

from prism_agent.network.proxy.headers import HTTPS_PORT
from prism_contract.downloads import Mode
from prism_daemon_base.sockets import wait_until_ready

#: Large enough for the certificate and host names of a sandbox with the maximum number of secrets.
_MESSAGE_BYTES_MAX: Final = 192 * 1024


class PutSecret(Struct, frozen=True, array_like=True, tag=1):
    """To the proxy: the value of a secret. An empty one removes the secret."""

    name: str
    value: str
    header: str = ""

    def __repr__(self) -> str:
        """Return a text without the value, because it can get into a log."""
        return f"PutSecret({self.name!r})"


class Serve(Struct, frozen=True, array_like=True, tag=2):
    """To the proxy, with a listening socket: accept connections of a sandbox.

    Attributes:
        certificate: Key and certificate for all hosts with secrets.
        hosts: Names of the secrets, by the names of their hosts.
        mode: How the downloads from other hosts are served.
        port: The port to which programs have connected. The message for HTTPS comes first, and ends
            the existing connections of the sandbox.
        model: If set, the socket is only for the model with this host. It has TLS if there is a
            certificate.
    """

    sandbox_id: str
    certificate: bytes
    hosts: dict[str, list[str]]
    mode: Mode = Mode.DIRECT
    port: int = HTTPS_PORT
    model: str = ""

    @property
    def is_tls(self) -> bool:
        """Whether the connections have TLS."""
        return bool(self.certificate) if self.model else self.port == HTTPS_PORT

    def __repr__(self) -> str:
        """Return a text without the key."""
        return f"Serve({self.sandbox_id!r})"


class Limit(Struct, frozen=True, array_like=True, tag=9):
    """To the proxy, before `Serve` and after a change: the memory limit of a sandbox."""

    sandbox_id: str
    memory_bytes: int


class Forget(Struct, frozen=True, array_like=True, tag=3):
    """To the proxy: end all connections of a sandbox."""

    sandbox_id: str


class Connect(Struct, frozen=True, array_like=True, tag=4):
    """To the agent: connect to a host or an address, from the network of a sandbox."""

    number: int
    sandbox_id: str
    host: str
    port: int = HTTPS_PORT
    #: Whether the proxy sends only its own downloads on it, which change nothing.
    only_downloads: bool = False
    #: Whether to connect to the model of the sandbox, whatever `host` and `port` say.
    to_model: bool = False


class Turn(Struct, frozen=True, array_like=True, tag=10):
    """To the agent: answer when a request may go to the model of a sandbox."""

    number: int
    sandbox_id: str
    host: str
    port: int
    method: str
    #: Without the query, which can have a key.
    path: str


class Admit(Struct, frozen=True, array_like=True, tag=6):
    """To the agent: return a certificate for a host, if a sandbox may download from it."""

    number: int
    sandbox_id: str
    host: str
    port: int


class OpenLink(Struct, frozen=True, array_like=True, tag=7):
    """To the agent: return a socket for a `Link`, for one request of a sandbox to a host."""

    number: int
    sandbox_id: str
    host: str
    port: int


class Note(Struct, frozen=True, array_like=True, tag=8):
    """To the agent: log that a recording lacks a request, or that a program distrusts the proxy.

    Attributes:
        target: The path of the request; empty if there was none.
        is_refused: Whether the TLS handshake has failed. Otherwise the program may just not have
            needed the connection.
    """

    sandbox_id: str
    host: str
    port: int
    target: bytes = b""
    why: str = ""
    is_refused: bool = False


class Connected(Struct, frozen=True, array_like=True, tag=5):
    """To the proxy: the reply to a request, with a socket, a certificate or an error."""

    number: int
    error: str | None = None
    certificate: bytes = b""

    def __repr__(self) -> str:
        """Return a text without the key."""
        return f"Connected({self.number}, {self.error!r})"


Message: TypeAlias = (
    PutSecret | Serve | Limit | Forget | Connect | Connected | Admit | OpenLink | Note | Turn
)

_decoder: Final = msgspec.msgpack.Decoder(Message)


class Channel:
    """One end of the connection between the agent and the proxy.

    Args:
        end: A Unix socket that preserves message boundaries (SOCK_SEQPACKET).
        sockets_max: How many sockets a received message can have. The kernel closes the others.
    """

    def __init__(self, end: socket.socket, sockets_max: int = 1) -> None:
        self._sockets_max = sockets_max
        end.setblocking(False)
        end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _MESSAGE_BYTES_MAX)
        self._end = end

    async def send(self, message: Message, file: socket.socket | None = None) -> None:
        """Send a message with at most one socket, which the caller keeps. One call at a time."""
        data = msgspec.msgpack.encode(message)
        files = [] if file is None else [file.fileno()]
        while True:
            try:
                socket.send_fds(self._end, [data], files)
                return
            except BlockingIOError:
                loop = asyncio.get_running_loop()
                await wait_until_ready(self._end, loop.add_writer, loop.remove_writer)

    async def receive(self) -> tuple[Message, socket.socket | None]:
        """Return the next message, and the socket that came with it. One call at a time.

        Raises:
            EOFError: The other process has ended.
        """
        while True:
            try:
                data, files, _, _ = socket.recv_fds(
                    self._end, _MESSAGE_BYTES_MAX, self._sockets_max, socket.MSG_CMSG_CLOEXEC
                )
            except BlockingIOError:
                loop = asyncio.get_running_loop()
                await wait_until_ready(self._end, loop.add_reader, loop.remove_reader)
                continue
            except ConnectionError:
                raise EOFError from None
            if not data:
                raise EOFError
            return _decoder.decode(data), socket.socket(fileno=files[0]) if files else None
