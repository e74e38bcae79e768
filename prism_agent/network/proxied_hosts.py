"""Connects the proxy with the networks of sandboxes.

In a sandbox, the names of hosts with secrets resolve to the proxy. If the proxy serves the
downloads, it gets all connections to the HTTP and HTTPS ports. It also gets those to the sandbox's
model. The proxy connects to the hosts from the sandbox's network, so the sandbox's
firewall rules and relay apply to these connections too. That is also true if they pass the
operator's HTTP proxy.

The operator's proxy gets `CONNECT` with the address that was checked. With a name, it would resolve
the name again, and the name's owner could then answer with a private address.
"""

import asyncio
import contextlib
import os
import socket
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache, partial
from ipaddress import ip_address
from pathlib import Path
from typing import Final, Protocol
from urllib.parse import SplitResult

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.images.network.operator_proxy import find_proxy, request_tunnel
from prism_agent.linux.network_namespace import open_socket
from prism_agent.network import relay_process, tools
from prism_agent.network.dns_server import DnsServers
from prism_agent.network.namespace import ADDRESS, ADDRESS6, has_ipv6
from prism_agent.network.policy import (
    DOWNLOAD_MARK,
    MODEL_PORT,
    PROXY_ADDRESS,
    PROXY_MARK,
    PROXY_PORTS,
    TUNNEL_BIT,
    Policy,
)
from prism_agent.network.proxy.control_channel import Note
from prism_agent.network.proxy.headers import HTTP_PORT, HTTPS_PORT
from prism_agent.network.proxy.manager import ProxiedModel, ProxiedSandbox, SecretProxy
from prism_agent.turns import run_for
from prism_contract.downloads import Mode
from prism_contract.egress import Address, is_public
from prism_contract.limits import KIB, MEMORY_BYTES_DEFAULT
from prism_contract.model_urls import ModelUrl
from prism_contract.threads import run_in_thread

#: Connections of programs that wait until the proxy accepts them.
_BACKLOG: Final = 512
#: How many addresses of one host are tried.
_ADDRESSES_MAX: Final = 4
#: Time to connect to one address, before the next one is tried.
_CONNECT_TIMEOUT_S: Final = 7.0
#: The size of the kernel's send and receive buffers for a socket of the proxy. By default they
#: would grow to many MiB, which are charged to no sandbox. The other end is on this node, so larger
#: buffers would not be faster.
_BUFFER_BYTES: Final = 192 * KIB


def hosts_of(spec: sandbox_pb2.SandboxSpec) -> dict[str, list[str]]:
    """Return the names of a sandbox's secrets by the names of the hosts that get them."""
    hosts: dict[str, list[str]] = {}
    for use in spec.secrets:
        for host in use.hosts:
            names = hosts.setdefault(host, [])
            if use.name not in names:
                names.append(use.name)
    return hosts


class DownloadStore(Protocol):
    """The store of the HTTP responses that sandboxes share."""

    def add(self, sandbox_id: str, spec: sandbox_pb2.SandboxSpec) -> None:
        """Start serving a sandbox."""

    async def remove(self, sandbox_id: str) -> None:
        """Stop serving a sandbox. Return when all of its downloads are saved in its recording."""

    async def serve(
        self, sandbox_id: str, policy: Policy, host: str, port: int, end: socket.socket
    ) -> None:
        """Serve one link of the proxy, for a host that the policy of a sandbox allows."""

    def note(self, note: Note) -> None:
        """Log a note of the proxy: a request was not recorded, or a program rejected TLS."""


@dataclass(slots=True)
class _Downloads:
    """The downloads of one sandbox; see `prism_agent.network.proxy.manager.Downloads`."""

    sandbox_id: str
    policy: Policy
    store: DownloadStore
    mode: Mode
    listener: socket.socket
    issue: Callable[[list[str]], bytes] = field(repr=False)
    project: str
    #: Serializes the signing of certificates: a sandbox can request any number of names, and must
    #: not use up all threads.
    _issuing: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def admit(self, host: str, port: int) -> bytes | None:
        if not self.policy.may_download(host, port):
            return None
        if port == HTTP_PORT:
            return b""
        async with self._issuing:
            return await run_for(self.project, partial(self.issue, [host]))

    async def serve(self, host: str, port: int, end: socket.socket) -> None:
        if self.policy.may_download(host, port):
            await self.store.serve(self.sandbox_id, self.policy, host, port, end)
        else:
            end.close()

    def note(self, note: Note) -> None:
        self.store.note(note)


class ProxiedHosts:
    """The hosts that sandboxes reach through the proxy.

    Args:
        proxy: Adds secrets to requests, and serves downloads.
        dns_servers: Resolve the names of the hosts.
        open_namespace: Returns a file descriptor of a sandbox's network namespace.
    """

    def __init__(
        self, proxy: SecretProxy, dns_servers: DnsServers, open_namespace: Callable[[str], int]
    ) -> None:
        self._proxy = proxy
        self._dns_servers = dns_servers
        self._open_namespace = open_namespace
        #: Must be set before the first sandbox that shares downloads is served.
        self.store: DownloadStore | None = None
        self._downloads: dict[str, _Downloads] = {}

    async def serve(
        self,
        sandbox_id: str,
        project: str,
        directory: Path,
        spec: sandbox_pb2.SandboxSpec,
        policy: Policy,
    ) -> None:
        """Let the proxy serve a sandbox, if it has secret hosts or a model, or shares downloads.

        Args:
            sandbox_id: The sandbox. Its DNS server must run.
            project: The sandbox's project.
            directory: The sandbox's directory.
            spec: The sandbox's spec.
            policy: The sandbox's network policy.

        Raises:
            OSError: A port is in use, or the disk is full.
        """
        hosts = hosts_of(spec)
        mode = policy.downloads
        url = policy.model
        if not hosts and url is None and mode is Mode.DIRECT:
            return
        # Imported here, because most agents never need it.
        from prism_agent.network.proxy import authority

        names = list(hosts)
        if url is not None and url.is_tls and url.host not in hosts:
            names.append(url.host)
        valid_for = names if mode is Mode.DIRECT else []
        issuer = await run_in_thread(authority.open_authority, directory, valid_for)
        certificate = await run_in_thread(authority.issue, issuer, names) if names else b""
        downloads = None
        model = None
        is_diverted = mode in (Mode.CACHE, Mode.RECORD)
        listen = partial(self._listen, sandbox_id, is_diverted=is_diverted)
        with contextlib.ExitStack() as undo:
            listener = undo.enter_context(await listen(PROXY_PORTS[HTTPS_PORT]))
            if url is not None:
                own = undo.enter_context(await listen(MODEL_PORT, is_diverted=True))
                dial_model = partial(self._dial_model, sandbox_id, project, directory, policy, url)
                model = ProxiedModel(url, own, dial_model)
            if mode is not Mode.DIRECT and self.store is not None:
                plain = await listen(PROXY_PORTS[HTTP_PORT])
                issue = partial(authority.issue, issuer)
                downloads = _Downloads(sandbox_id, policy, self.store, mode, plain, issue, project)
                self._downloads[sandbox_id] = downloads
                self.store.add(sandbox_id, spec)
            undo.pop_all()
        dial = partial(self._dial, sandbox_id, project, directory, policy)
        served = ProxiedSandbox(
            project=project,
            memory_bytes=_memory_bytes(spec),
            listener=listener,
            certificate=certificate,
            hosts=hosts,
            dial=dial,
            downloads=downloads,
            model=model,
        )
        self._proxy.add(sandbox_id, served)

    def resize(self, sandbox_id: str, spec: sandbox_pb2.SandboxSpec) -> None:
        """Apply a new memory limit of a sandbox to the number of its connections."""
        self._proxy.resize(sandbox_id, _memory_bytes(spec))

    def change(self, sandbox_id: str, policy: Policy, *, ends_connections: bool) -> None:
        """Apply new rules to the downloads of a sandbox."""
        if (downloads := self._downloads.get(sandbox_id)) is not None:
            downloads.policy = policy
            if ends_connections:
                self._proxy.reset(sandbox_id)

    def remove(self, sandbox_id: str) -> None:
        """End the connections of a sandbox to the proxy, if it has any. Then call `finish`."""
        self._proxy.remove(sandbox_id)

    async def finish(self, sandbox_id: str) -> None:
        """Wait until the downloads of an ended sandbox are saved in its recording."""
        if (downloads := self._downloads.get(sandbox_id)) is not None:
            await downloads.store.remove(sandbox_id)
            self._downloads.pop(sandbox_id, None)

    async def _listen(self, sandbox_id: str, port: int, *, is_diverted: bool) -> socket.socket:
        family = socket.AF_INET6 if is_diverted and has_ipv6() else socket.AF_INET
        listener = await self._open_socket(sandbox_id, family)
        try:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            # The proxy of a killed agent may still have the port for a moment.
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            if family == socket.AF_INET6:
                listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
            # The proxy must respond from the addresses of the hosts.
            if is_diverted or not tools.can_rewrite_packets():
                listener.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
            listener.bind(("" if is_diverted else str(PROXY_ADDRESS), port))
            listener.listen(_BACKLOG)
        except BaseException:
            listener.close()
            raise
        return listener

    async def _open_socket(self, sandbox_id: str, family: socket.AddressFamily) -> socket.socket:
        namespace = self._open_namespace(sandbox_id)
        try:
            opened = await open_socket(namespace, family)
        finally:
            os.close(namespace)
        for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):  # accepted connections inherit them
            opened.setsockopt(socket.SOL_SOCKET, option, _BUFFER_BYTES)
        return opened

    async def _dial(
        self,
        sandbox_id: str,
        project: str,
        directory: Path,
        policy: Policy,
        host: str,
        port: int,
    ) -> socket.socket:
        """Return a connection to a host or an address, from the network of a sandbox.

        Raises:
            OSError: The sandbox can reach no address of the host.
        """
        downloads = self._downloads.get(sandbox_id)
        has_secret = host in policy.secret_hosts and port == HTTPS_PORT
        address = None if has_secret else _parse_address(host)
        if policy.is_model(host) and not address:  # the request would have no step
            raise OSError(0, "it is the model: look up its name, and use the URL of `model`")
        if downloads is not None and downloads.mode is not Mode.CACHE and (has_secret or address):
            why = (
                "the host gets a secret" if has_secret else "it is not HTTP/1.1 to an allowed name"
            )
            downloads.note(Note(sandbox_id, host, port, b"/", why))
        if downloads is not None and downloads.mode is Mode.REPLAY:
            raise OSError(0, "a sandbox that replays a recording has no network")
        addresses: list[Address] = []
        if has_secret or (downloads and not address and downloads.policy.may_download(host, port)):
            addresses = await self._dns_servers.resolve(sandbox_id, host)
        elif downloads and address and not address.is_loopback:
            addresses = [address]
        mark = PROXY_MARK if has_secret else DOWNLOAD_MARK
        return await self._connect(sandbox_id, project, directory, host, port, addresses, mark)

    async def _dial_model(
        self, sandbox_id: str, project: str, directory: Path, policy: Policy, url: ModelUrl
    ) -> socket.socket:
        """Like `_dial`, for the model of a sandbox."""
        if why := policy.why_model_is_forbidden():
            raise OSError(0, why)
        host = url.host
        found = [url.address] if url.address else await self._dns_servers.resolve(sandbox_id, host)
        return await self._connect(
            sandbox_id, project, directory, host, url.port, found, PROXY_MARK
        )

    async def _connect(
        self,
        sandbox_id: str,
        project: str,
        directory: Path,
        host: str,
        port: int,
        addresses: Sequence[Address],
        mark: int,
    ) -> socket.socket:
        """Return a connection to the first address of a host that answers. Raises an OSError."""
        failure = OSError(0, "its name has no address that the sandbox may reach")
        for each in addresses[:_ADDRESSES_MAX]:
            family = socket.AF_INET if each.version == 4 else socket.AF_INET6
            proxy = await _prepare_tunnel(project, directory, host, each, port)
            connection = await self._open_socket(sandbox_id, family)
            try:
                connection.setsockopt(
                    socket.SOL_SOCKET, socket.SO_MARK, (mark | TUNNEL_BIT) if proxy else mark
                )
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                    await asyncio.get_running_loop().sock_connect(connection, (str(each), port))
                    _check_is_external(connection)
                    if proxy:
                        # Not the name: the proxy could resolve it to an address that is forbidden.
                        await request_tunnel(connection, proxy, each, port)
            except OSError as error:
                connection.close()
                failure = error
                if proxy and error.errno != 0:
                    failure = OSError(0, "there is no connection through the node's HTTP proxy")
            except BaseException:
                connection.close()
                raise
            else:
                return connection
        raise failure


async def _prepare_tunnel(
    project: str, directory: Path, host: str, address: Address, port: int
) -> SplitResult | None:
    """Return the operator's proxy for a server, if any, and give its address to the relay."""
    # For the proxy, a private address could be another machine than the one that a rule allows.
    if port not in PROXY_PORTS or not is_public(address):
        return None
    find = partial(find_proxy, port=port, environment=os.environ, plain_http=port == HTTP_PORT)
    if not (proxy := find(host) and find(str(address))):
        return None
    if not tools.can_rewrite_packets():
        raise OSError(0, "with this kernel, prism-agent needs root to use the node's HTTP proxy")

    def tell_relay() -> bool:
        place = _resolve_proxy(proxy.hostname, time.monotonic() // 60), proxy.port or HTTP_PORT
        return relay_process.set_proxy(directory, *place, for_https=port == HTTPS_PORT)

    return proxy if await run_for(project, tell_relay) else None


@lru_cache(2)
def _resolve_proxy(name: str, _minute: float) -> Address:
    """Return an address of the operator's proxy, if possible of IPv4. Blocking."""
    try:
        return ip_address(min(socket.getaddrinfo(name.encode(), 0), key=lambda it: it[0])[4][0])
    except socket.gaierror:
        raise OSError(0, "the name of the node's HTTP proxy has no address") from None


def _memory_bytes(spec: sandbox_pb2.SandboxSpec) -> int:
    return spec.limits.memory_bytes or MEMORY_BYTES_DEFAULT


def _check_is_external(connection: socket.socket) -> None:
    """Refuse a connection to the sandbox or its private network: they could imitate the host."""
    own = connection.getsockname()[0]
    other = connection.getpeername()[0]
    if own == other or ip_address(own) not in (ADDRESS, ADDRESS6):
        raise OSError(0, "its address belongs to a sandbox")


def _parse_address(host: str) -> Address | None:
    try:
        return ip_address(host)
    except ValueError:
        return None
