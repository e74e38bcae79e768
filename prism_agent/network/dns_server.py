"""DNS servers that listen inside the network namespaces of sandboxes.

Code in a sandbox cannot bind the port of its DNS server. The agent resolves the names outside the
sandbox, through the DNS servers of the node.
"""

import asyncio
import socket
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from prism_agent.linux.network_namespace import open_socket
from prism_agent.network.connection_log import DnsLog
from prism_agent.network.namespace import has_ipv6
from prism_agent.network.policy import DNS_ADDRESS, Policy
from prism_contract.downloads import Mode
from prism_contract.egress import Address

if TYPE_CHECKING:
    # Imported when the first sandbox needs DNS, because most agents never do.
    from prism_agent.network.dns_responder import DnsResponder, FindPeer, OpenFirewall

_PORT: Final = 53


class DnsServers:
    """The DNS servers of all sandboxes on this node.

    Args:
        upstream: Address and port of the DNS servers to ask; empty uses those of /etc/resolv.conf.
    """

    def __init__(self, upstream: list[tuple[str, int]]) -> None:
        self._upstream = upstream
        self._servers: dict[str, _DnsServer] = {}
        self._group: asyncio.TaskGroup | None = None
        self._stop = asyncio.Event()

    async def run(self) -> None:
        """Answer queries until `stop` is called."""
        async with asyncio.TaskGroup() as group:
            self._group = group
            await self._stop.wait()
            self._group = None
            for sandbox_id in list(self._servers):
                self.remove(sandbox_id)

    def stop(self) -> None:
        """Make `run` return."""
        self._stop.set()

    async def add(
        self,
        sandbox_id: str,
        namespace: int,
        policy: Policy,
        open_firewall: "OpenFirewall",
        find_peer: "FindPeer",
        log: DnsLog,
    ) -> None:
        """Start the DNS server of a sandbox, or give the running one a new policy.

        Args:
            sandbox_id: The sandbox.
            namespace: File descriptor of its network namespace; still owned by the caller.
            policy: The names that the sandbox may look up.
            open_firewall: Opens the firewall for resolved addresses.
            find_peer: Returns the address of a sandbox in the same private network.
            log: Logs the resolved names and the refused or failed lookups.

        Raises:
            OSError: The port cannot be opened in the namespace, or the node has no DNS server.
        """
        from prism_agent.network.dns_responder import DnsResponder, make_resolver

        # Names of a private network or of a replay need no other DNS server.
        looks_up = policy.names and policy.downloads is not Mode.REPLAY
        resolver = make_resolver(self._upstream) if looks_up else None
        responder = DnsResponder(policy, open_firewall, resolver, has_ipv6(), find_peer, log)
        if sandbox_id in self._servers:  # queries in progress still get their answers
            self._servers[sandbox_id].responder = responder
            return
        server = _DnsServer(responder, self._spawn)
        port = await open_socket(namespace, socket.AF_INET, socket.SOCK_DGRAM)
        try:
            port.bind((str(DNS_ADDRESS), _PORT))
            await asyncio.get_running_loop().create_datagram_endpoint(lambda: server, sock=port)
        except BaseException:
            port.close()
            raise
        self._servers[sandbox_id] = server

    def remove(self, sandbox_id: str) -> None:
        """Stop the DNS server of a sandbox, if it has one."""
        server = self._servers.pop(sandbox_id, None)
        if server is not None:
            server.close()

    async def resolve(self, sandbox_id: str, host: str) -> list[Address]:
        """Return the addresses of a host, as the policy of a sandbox allows them."""
        server = self._servers.get(sandbox_id)
        return [] if server is None else await server.responder.resolve(host)

    def _spawn(self, work: Any) -> asyncio.Task[None] | None:
        if self._group is None:
            work.close()
            return None
        return self._group.create_task(work)


class _DnsServer(asyncio.DatagramProtocol):
    """The DNS server of one sandbox. All answers are short enough for UDP."""

    def __init__(
        self, responder: "DnsResponder", spawn: Callable[[Any], asyncio.Task[None] | None]
    ) -> None:
        self.responder = responder
        self._spawn = spawn
        self._tasks: set[asyncio.Task[None]] = set()
        self._transport: asyncio.DatagramTransport = None  # type: ignore[assignment]

    def close(self) -> None:
        self._transport.abort()
        for task in list(self._tasks):
            task.cancel()

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def datagram_received(self, data: bytes, peer: Any) -> None:
        task = self._spawn(self._answer(data, peer))
        if task is not None:
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _answer(self, data: bytes, peer: Any) -> None:
        answer = await self.responder.answer(data)
        if answer and not self._transport.is_closing():
            self._transport.sendto(answer, peer)
