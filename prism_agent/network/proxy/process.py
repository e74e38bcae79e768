"""The process that adds secrets to requests, and serves downloads.

It is `python -m prism_agent.network.proxy.process`, and serves the sandboxes of one project. It
terminates the TLS connections of programs in sandboxes, and parses their requests. So it is
confined, in a network namespace without devices. The agent gives it listening sockets in
the networks of sandboxes, and connections from there to the hosts. So the firewall rules of each
sandbox also apply to the proxy's requests.
"""

import asyncio
import contextlib
import logging
import os
import resource
import socket
import ssl
import struct
import sys
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final, NamedTuple

import h11
from cachetools import FIFOCache

from prism_agent.linux.missing_calls import add_missing_calls
from prism_agent.linux.project_processes import raise_oom_score
from prism_agent.network.proxy.control_channel import (
    Admit,
    Channel,
    Connect,
    Connected,
    Forget,
    Limit,
    Message,
    Note,
    OpenLink,
    PutSecret,
    Serve,
    Turn,
)
from prism_agent.network.proxy.downloads import DownloadExchange, Site
from prism_agent.network.proxy.exchange import (
    CONNECTION_ERRORS,
    Exchange,
    HttpStream,
    ModelExchange,
)
from prism_agent.network.proxy.fairness import share_turns, wait_for_turn
from prism_agent.network.proxy.headers import (
    HTTPS_PORT,
    NOT_RECORDED,
    HeaderSecret,
    RefusedError,
)
from prism_agent.network.proxy.host_sniffing import peek_host
from prism_agent.network.proxy.store_link import Link
from prism_agent.secret_store import placeholder
from prism_contract.downloads import Mode
from prism_contract.limits import MIB
from prism_contract.numerals import parse_integer
from prism_daemon_base.confinement import calls
from prism_daemon_base.confinement.rights import Rights, confine
from prism_daemon_base.process import raise_open_files_limit
from prism_daemon_base.sockets import accept_connection

logger = logging.getLogger(__name__)

#: Maximum open connections of one sandbox. Further connections wait.
_CONNECTIONS_MAX: Final = 64
#: The maximum connections for each port if the proxy serves the sandbox's downloads. uv opens 50
#: connections to each host.
_DOWNLOADS_MAX: Final = 128
#: A sandbox may open one connection to a port for each 4 MiB of its memory limit. So a project's
#: quota also bounds the memory of its connections in the proxy, the agent and the kernel.
_MEMORY_PER_CONNECTION_BYTES: Final = 4 * MIB
#: The file descriptors that one connection needs: its own socket, two connections to its host, and
#: two links to the agent.
_FILES_PER_CONNECTION: Final = 5
#: Guaranteed connections for each port. This is also the limit once all connections together could
#: need half of the proxy's file descriptors.
_CONNECTIONS_GUARANTEED: Final = 8
#: Hosts of one sandbox whose certificates are kept.
_HOSTS_MAX: Final = 32
#: The maximum length of a URL's path in the connection log.
_PATH_BYTES_MAX: Final = 4096
#: How long to wait for the first bytes of a program. Browsers connect before they have a request.
_FIRST_BYTES_TIMEOUT_S: Final = 60.0
#: Time for the TLS handshake of a program. Some read all certificate authorities in the middle of
#: it, which takes many seconds in a sandbox that gets little CPU time.
_PROGRAM_HANDSHAKE_TIMEOUT_S: Final = 60.0
#: Time for the TLS handshake with a host. After that, the connection fails.
_HOST_HANDSHAKE_TIMEOUT_S: Final = 15.0
#: Time for the agent to resolve the name of a host, and to connect to it.
_CONNECT_TIMEOUT_S: Final = 30.0
#: Time for the agent to record a step, which can have gigabytes. Clients of models wait as long.
_TURN_TIMEOUT_S: Final = 600.0
#: Size of one read in a tunnel, and the `limit` of the stream reader of each connection.
_BUFFER_BYTES: Final = 64 * 1024
#: Wait after an error of the listening socket, or while the proxy has too many connections.
_ACCEPT_PAUSE_S: Final = 0.5
#: The value of SO_LINGER with which closing a socket resets its connection.
_RESET_ON_CLOSE: Final = struct.pack("ii", 1, 0)
_END_ON_CLOSE: Final = struct.pack("ii", 0, 0)


class _ProgramTls(ssl.SSLObject):
    """The TLS connection of a program. It knows the name that the program has asked for."""

    host = ""


def server_context(certificate: bytes, hosts: Mapping[str, Any]) -> ssl.SSLContext:
    """Return the TLS settings for the connections of one sandbox.

    Args:
        certificate: Key and certificate for all hosts.
        hosts: The only names that programs may ask for.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_alpn_protocols(["http/1.1"])
    context.sslobject_class = _ProgramTls

    def choose(connection: Any, name: str | None, _: ssl.SSLContext) -> int | None:
        if name is None or name.lower() not in hosts:
            return ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME
        connection.host = name.lower()
        return None

    context.sni_callback = choose
    # The module ssl reads certificates only from files. This one is in memory.
    file = os.memfd_create("certificate")
    try:
        os.write(file, certificate)
        context.load_cert_chain(f"/proc/self/fd/{file}")
    finally:
        os.close(file)
    return context


def client_context() -> ssl.SSLContext:
    """Return the TLS settings for connections to hosts. SSL_CERT_FILE can name authorities."""
    context = ssl.create_default_context()
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_alpn_protocols(["http/1.1"])
    return context


class _Listener(NamedTuple):
    """A listening port of the proxy in one sandbox.

    Attributes:
        contexts: The TLS settings for each host that the agent has admitted; None for plain HTTP.
    """

    sandbox: Serve
    context: ssl.SSLContext | None
    contexts: FIFOCache[str, ssl.SSLContext | None]


class Proxy:
    """Accepts the connections of the sandboxes of a project.

    Args:
        channel: The connection to the agent.
        context: TLS settings for connections to hosts.
    """

    def __init__(self, channel: Channel, context: ssl.SSLContext) -> None:
        self._channel = channel
        self._context = context
        self._secrets: dict[str, HeaderSecret] = {}
        self._listeners: dict[str, list[asyncio.Task[None]]] = {}
        #: By sandbox: how many connections to a port its memory limit allows.
        self._allowed: dict[str, int] = {}
        #: Requests that the agent has not answered yet.
        self._pending_requests: dict[
            int, asyncio.Future[tuple[Connected, socket.socket | None]]
        ] = {}
        self._last_number = 0
        #: The open connections of all sandboxes.
        self._connections: set[asyncio.Task[None]] = set()
        self._send_lock = asyncio.Lock()

    async def run(self) -> None:
        """Serve until the agent ends.

        Raises:
            EOFError: The agent has ended.
        """
        async with asyncio.TaskGroup() as tasks:
            while True:
                message, file = await self._channel.receive()
                match message:
                    case PutSecret(name, value, header):
                        self._secrets.pop(name, None)
                        if value:
                            self._secrets[name] = HeaderSecret(placeholder(name), value, header)
                    case Serve() if file is not None:
                        if message.port == HTTPS_PORT and not message.model:
                            self._forget(message.sandbox_id)
                        listener = tasks.create_task(self._serve(message, file))
                        _close_after(listener, file)
                        self._listeners.setdefault(message.sandbox_id, []).append(listener)
                    case Limit(sandbox_id, memory_bytes):
                        self._allowed[sandbox_id] = memory_bytes // _MEMORY_PER_CONNECTION_BYTES
                    case Forget(sandbox_id):
                        self._allowed.pop(sandbox_id, None)
                        self._forget(sandbox_id)
                    case Connected():
                        self._resolve(message, file)

    def _forget(self, sandbox_id: str) -> None:
        for listener in self._listeners.pop(sandbox_id, ()):
            listener.cancel()

    def _resolve(self, message: Connected, file: socket.socket | None) -> None:
        waiting = self._pending_requests.pop(message.number, None)
        if waiting is not None and not waiting.done():
            waiting.set_result((message, file))
        elif file is not None:
            file.close()

    async def _serve(self, sandbox: Serve, listener: socket.socket) -> None:
        """Accept connections of one sandbox until cancelled, and then close all of them."""
        listener.setblocking(False)
        has_secrets = sandbox.hosts and sandbox.is_tls
        context = server_context(sandbox.certificate, sandbox.hosts) if has_secrets else None
        port = _Listener(sandbox, context, FIFOCache(_HOSTS_MAX))
        own = set[asyncio.Task[None]]()
        has_ended = asyncio.Event()
        share_turns()
        with listener:
            async with asyncio.TaskGroup() as connections:
                while True:
                    while len(own) >= self._connections_max(sandbox):
                        has_ended.clear()
                        with contextlib.suppress(TimeoutError):  # the maximum can change too
                            async with asyncio.timeout(_ACCEPT_PAUSE_S):
                                await has_ended.wait()
                    await wait_for_turn()
                    try:
                        program, _ = await accept_connection(listener)
                    except OSError:
                        await asyncio.sleep(_ACCEPT_PAUSE_S)
                        continue
                    connection = connections.create_task(self._handle(port, program))
                    _close_after(connection, program)
                    for each in (own, self._connections):
                        each.add(connection)
                        connection.add_done_callback(each.discard)
                    connection.add_done_callback(lambda _: has_ended.set())

    def _connections_max(self, sandbox: Serve) -> int:
        """Return how many connections a sandbox may have to one port now."""
        busy_threshold = resource.getrlimit(resource.RLIMIT_NOFILE)[0] // (
            2 * _FILES_PER_CONNECTION
        )
        allowed = (
            self._allowed.get(sandbox.sandbox_id, 0)
            if len(self._connections) < busy_threshold
            else 0
        )
        hard_limit = _CONNECTIONS_MAX if sandbox.mode is Mode.DIRECT else _DOWNLOADS_MAX
        return min(hard_limit, max(allowed, _CONNECTIONS_GUARANTEED))

    async def _handle(self, port: _Listener, program: socket.socket) -> None:
        """Serve one connection of a program. An error must not affect other connections."""
        sandbox = port.sandbox
        try:
            with program:
                host = ""
                if sandbox.mode is not Mode.DIRECT:
                    async with asyncio.timeout(_FIRST_BYTES_TIMEOUT_S):
                        host = await peek_host(program, is_tls=sandbox.port == HTTPS_PORT)
                if sandbox.model:
                    await self._exchange(sandbox, program, port.context, sandbox.model)
                elif port.context and (sandbox.mode is Mode.DIRECT or host in sandbox.hosts):
                    await self._exchange(sandbox, program, port.context, host)
                elif host and await self._admit(port, host):
                    await self._exchange(sandbox, program, port.contexts[host], host)
                else:
                    await self._tunnel(sandbox, program)
        except* (*CONNECTION_ERRORS, RefusedError):
            pass  # the program has gone, speaks no TLS, or cannot reach its host
        except* Exception as group:  # noqa: BLE001  # code in the sandbox controls the input
            # Log only the types, because a message could contain a secret.
            logger.error("a request of a sandbox failed: %s", [type(e) for e in group.exceptions])

    async def _admit(self, port: _Listener, host: str) -> bool:
        """Return whether the rules of a sandbox allow a host by its name."""
        if host not in port.contexts:
            answer, _ = await self._ask(Admit, port.sandbox, host)
            if answer.error:
                return False
            is_tls = port.sandbox.port == HTTPS_PORT
            port.contexts[host] = server_context(answer.certificate, {host: ()}) if is_tls else None
        return True

    async def _exchange(
        self, sandbox: Serve, program: socket.socket, context: ssl.SSLContext | None, host: str
    ) -> None:
        """Serve the requests on a connection. `host` is empty if it is not known yet."""
        is_used = False
        writer = None
        with contextlib.suppress(ssl.SSLError, ConnectionError):
            reader, writer = await _accept(socket.socket(fileno=program.detach()), context)
            try:
                if context is not None:
                    host = writer.get_extra_info("ssl_object").host
                if host:  # otherwise the program has named none
                    stream = HttpStream(h11.SERVER, reader, writer)
                    exchange = self._make_exchange(sandbox, stream, host)
                    await exchange.run()
                    is_used = exchange.is_used
                    # The connection uses memory, so it counts until the program has read all data.
                    await writer.wait_closed()
            finally:
                writer.transport.abort()
        # Some programs check the certificate only after the handshake, and then just disconnect.
        if host and context is not None and not is_used:
            await self._send(
                Note(sandbox.sandbox_id, host, sandbox.port, is_refused=writer is None)
            )

    def _make_exchange(self, sandbox: Serve, program: HttpStream, host: str) -> Exchange:
        connect = partial(self._connect, sandbox, host)
        names = sandbox.hosts.get(host) if sandbox.is_tls else None

        def secrets() -> list[HeaderSecret]:
            if any(name not in self._secrets for name in names or ()):
                raise RefusedError(
                    503, f"the node does not have the secret for {host} yet: try again"
                )
            return [self._secrets[name] for name in names or ()]

        async def open_link() -> Link:
            return await Link.open(await self._ask_for_socket(OpenLink, sandbox, host))

        async def note(target: bytes, why: str) -> None:
            path = b"".join(target.partition(b"?")[:2])[:_PATH_BYTES_MAX]
            await self._send(Note(sandbox.sandbox_id, host, sandbox.port, path, why))

        if sandbox.model:
            begin_turn = partial(self._begin_turn, sandbox)
            return ModelExchange(program, host, secrets, connect, sandbox.port, begin_turn)
        if names is not None:
            return Exchange(program, host, secrets, connect)
        shared = partial(connect, only_downloads=True)
        site = Site(
            host=host,
            port=sandbox.port,
            mode=sandbox.mode,
            connect=connect,
            connect_shared=shared,
            open_link=open_link,
            log_not_recorded=note,
        )
        return DownloadExchange(program, site)

    async def _begin_turn(self, sandbox: Serve, method: bytes, path: bytes) -> None:
        # h11 accepts only ASCII in both.
        kind = partial(
            Turn, method=method[:_PATH_BYTES_MAX].decode(), path=path[:_PATH_BYTES_MAX].decode()
        )
        answer, _ = await self._ask(kind, sandbox, sandbox.model, _TURN_TIMEOUT_S)
        if answer.error:
            raise RefusedError(503, answer.error)

    async def _tunnel(self, sandbox: Serve, program: socket.socket) -> None:
        """Connect a program with the address that it has chosen, which its firewall has allowed."""
        loop = asyncio.get_running_loop()
        is_reset = False

        async def copy(source: socket.socket, target: socket.socket) -> None:
            nonlocal is_reset
            try:
                while data := await loop.sock_recv(source, _BUFFER_BYTES):
                    await loop.sock_sendall(target, data)
                    await wait_for_turn()
            except OSError:
                is_reset = True
                raise
            # Only one call on a socket reports its reset. If that was a send, this direction has
            # read an end of file. So the other direction must first handle its error.
            await asyncio.sleep(0)
            if not is_reset:
                target.shutdown(socket.SHUT_WR)
                target.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _END_ON_CLOSE)

        address = program.getsockname()[0].removeprefix("::ffff:")
        with await self._ask_for_socket(Connect, sandbox, address) as server:
            server.setblocking(False)
            # No failure may look like the end of data, not even the end of this process. So each
            # side gets a reset unless the other side has ended its data.
            for each in (program, server):
                each.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
            async with asyncio.TaskGroup() as both:
                both.create_task(copy(program, server))
                both.create_task(copy(server, program))

    async def _send(self, message: Message) -> None:
        async with self._send_lock:
            await self._channel.send(message)

    async def _ask(
        self,
        kind: Callable[..., Message],
        sandbox: Serve,
        host: str,
        timeout_s: float | None = None,
    ) -> tuple[Connected, socket.socket | None]:
        """Send a request to the agent, and return its answer."""
        self._last_number += 1
        number = self._last_number
        self._pending_requests[number] = asyncio.get_running_loop().create_future()
        waiting = self._pending_requests[number]
        try:
            async with asyncio.timeout(timeout_s or _CONNECT_TIMEOUT_S):
                await self._send(kind(number, sandbox.sandbox_id, host, sandbox.port))
                return await waiting
        except TimeoutError:
            raise RefusedError(504, f"{host} does not answer") from None
        finally:
            self._pending_requests.pop(number, None)

    async def _ask_for_socket(
        self, kind: Callable[..., Message], sandbox: Serve, host: str
    ) -> socket.socket:
        answer, file = await self._ask(kind, sandbox, host)
        if file is None:
            status = NOT_RECORDED if sandbox.mode is Mode.REPLAY else 502
            raise RefusedError(status, answer.error or "the agent has sent no connection")
        return file

    async def _connect(
        self, sandbox: Serve, host: str, *, only_downloads: bool = False
    ) -> HttpStream:
        """Open a connection to a host, from the network of a sandbox. TLS is verified."""
        kind = partial(Connect, only_downloads=only_downloads, to_model=bool(sandbox.model))
        connection = await self._ask_for_socket(kind, sandbox, host)
        tls: dict[str, Any] = {}
        if sandbox.is_tls:
            tls = {"ssl": self._context, "ssl_handshake_timeout": _HOST_HANDSHAKE_TIMEOUT_S}
            tls["server_hostname"] = host
        try:
            reader, writer = await asyncio.open_connection(
                sock=connection, limit=_BUFFER_BYTES, **tls
            )
        except ssl.SSLCertVerificationError as error:
            reason = error.verify_message
            raise RefusedError(502, f"{host} has no valid certificate: {reason}") from None
        except OSError:
            raise RefusedError(502, f"{host} has ended the TLS connection") from None
        return HttpStream(h11.CLIENT, reader, writer)


def _close_after(task: asyncio.Task[None], file: socket.socket) -> None:
    """Close a socket when its task ends. A task that is cancelled before it starts runs no code."""
    task.add_done_callback(lambda _: file.close())


async def _accept(
    program: socket.socket, context: ssl.SSLContext | None
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    loop = asyncio.get_running_loop()
    # Disable Nagle's algorithm, because the head and the body of a response are separate writes.
    program.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    reader = asyncio.StreamReader(limit=_BUFFER_BYTES)
    protocol = asyncio.StreamReaderProtocol(reader)
    transport, _ = await loop.connect_accepted_socket(
        lambda: protocol,
        program,
        ssl=context,
        ssl_handshake_timeout=_PROGRAM_HANDSHAKE_TIMEOUT_S if context else None,
    )
    return reader, asyncio.StreamWriter(transport, protocol, reader, loop)


def rights() -> Rights:
    """Return the rights of a proxy. It can create no connection and no process."""
    # OpenSSL reads a directory of authorities on demand. Debian's has links to the other two.
    authorities = ["/usr/share/ca-certificates", "/usr/local/share/ca-certificates"]
    directories = os.environ.get("SSL_CERT_DIR", ssl.get_default_verify_paths().openssl_capath)
    for directory in filter(os.path.isdir, directories.split(os.pathsep)):
        authorities += [os.path.abspath(directory), os.path.realpath(directory)]
    allowed = (
        *calls.READING,
        *calls.SOCKETS,
        *calls.WAITING,
        *calls.named("memfd_create"),
        *calls.new_sockets(socket.AF_UNIX, socket.SOCK_STREAM, "socketpair"),  # for asyncio
    )
    return Rights(allowed, readable=["/proc/self/fd", *authorities])


def main() -> None:
    """Run the process. Its argument is the descriptor of the connection to the agent."""
    add_missing_calls()
    end = socket.socket(fileno=parse_integer(sys.argv[1]))
    context = client_context()  # reads files
    raise_open_files_limit()
    raise_oom_score()
    confine(rights())
    try:
        asyncio.run(Proxy(Channel(end), context).run())
    except* EOFError:
        pass


if __name__ == "__main__":
    main()
