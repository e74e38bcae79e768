"""Private networks: connections between sandboxes of this node, with no route to the outside.

Each pair of sandboxes in a segment of a network has a pair of connected devices (veth), one in the
network namespace of each. Nothing else belongs to a network, so nothing is left after its last
sandbox, and it works while no agent runs. Code in a sandbox cannot send packets with other
addresses, because the namespaces belong to the user namespace of the agent.

A bridge would need fewer devices, but also a namespace without a process, which something would
have to keep, find after a restart, and remove after a crash.
"""

import asyncio
import os
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path
from typing import Final, TypeAlias

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.errors import StartError
from prism_agent.linux.network_namespace import (
    enter_network_namespace,
    enter_new_network_namespace,
    run_in_new_thread,
)
from prism_agent.network import namespace, peer_devices, policy, tools
from prism_agent.network.policy import MODEL_PORT, PEER_ADDRESSES, Policy
from prism_agent.storage.record import Record
from prism_contract.egress import MEMBERS_MAX
from prism_contract.threads import run_in_thread

#: The port of `listen_on_all_ports`. The relay and the proxy use the ports below it.
_TPROXY_PORT: Final = MODEL_PORT + 1
#: Connections that can wait at that port until they are accepted.
_BACKLOG: Final = 512

#: Returns a file descriptor of the network namespace of a sandbox.
OpenNamespace: TypeAlias = Callable[[str], int]


@dataclass(eq=False, slots=True)
class _Member:
    """A sandbox in a private network."""

    network: str
    address: IPv4Address
    hostnames: frozenset[str]
    segments: frozenset[str]
    #: The lock of its network. Two sandboxes that join at once would miss each other.
    lock: asyncio.Lock
    #: Whether its veth devices exist. The sandbox that joins later creates each pair.
    is_connected: bool = False

    def reaches(self, other: "_Member") -> bool:
        """Return whether two sandboxes get a pair of devices, and find each other by name."""
        return self.network == other.network and not self.segments.isdisjoint(other.segments)


class PrivateNetworks:
    """The private networks of this node.

    Args:
        open_namespace: Returns a file descriptor of the network namespace of a sandbox.
    """

    def __init__(self, open_namespace: OpenNamespace) -> None:
        self._open_namespace = open_namespace
        self._members: dict[str, _Member] = {}
        #: Why sandboxes cannot have private networks; empty means that they can.
        self.problem: str | None = "not checked: the fake runtime has no networks"

    async def probe(self) -> None:
        """Create a test network in a namespace that ends at once, and set `problem`."""
        self.problem = _unsupported_reason()
        if not self.problem:
            try:
                await run_in_new_thread(_create_test_network)
            except OSError as error:
                self.problem = error.strerror or str(error)

    def reserve(self, record: Record, private: sandbox_pb2.PrivateNetwork) -> None:
        """Choose the address of a sandbox, and set it in its record. Call this before `join`.

        Raises:
            StartError: The network is full, or this node does not support private networks.
        """
        if self.problem:
            raise StartError(f"this node has no private networks: {self.problem}")
        used = {each.address for each in self._members.values() if each.network == private.name}
        free = [each for each in list(PEER_ADDRESSES.hosts())[:MEMBERS_MAX] if each not in used]
        if not free:
            raise StartError(
                f"the private network {private.name} already has {MEMBERS_MAX} sandboxes"
            )
        record.address = str(free[0])
        self._add(record, private, is_connected=False)

    def restore(self, record: Record, private: sandbox_pb2.PrivateNetwork) -> None:
        """Add a sandbox that an earlier agent has connected."""
        self._add(record, private, is_connected=True)

    def _add(self, record: Record, private: sandbox_pb2.PrivateNetwork, is_connected: bool) -> None:
        locks = (each.lock for each in self._members.values() if each.network == private.name)
        self._members[record.sandbox_id] = _Member(
            private.name,
            IPv4Address(record.address),
            frozenset(private.hostnames),
            frozenset(private.segments or [""]),
            next(locks, asyncio.Lock()),
            is_connected,
        )

    async def join(self, sandbox_id: str) -> None:
        """Connect a sandbox with all others of its segments. Its namespace must exist.

        Raises:
            OSError: A device cannot be created.
        """
        own = self._members[sandbox_id]
        async with own.lock:
            peers = {
                key: other.address
                for key, other in self._members.items()
                if own.reaches(other) and other.is_connected and other is not own
            }
            await run_in_new_thread(partial(self._connect, sandbox_id, own, peers))
            own.is_connected = True

    def _connect(self, sandbox_id: str, own: _Member, peers: dict[str, IPv4Address]) -> None:
        """Create the devices of a sandbox. Blocking; the thread visits the peers' namespaces."""
        own_namespace = self._open_namespace(sandbox_id)
        try:
            for key, address in peers.items():
                descriptor = self._open_namespace(key)
                try:
                    enter_network_namespace(descriptor)
                finally:
                    os.close(descriptor)
                peer_devices.connect(address, own.address, own_namespace)
            enter_network_namespace(own_namespace)
        finally:
            os.close(own_namespace)
        peer_devices.enable_all(own.address, peers.values())

    async def leave(self, sandbox_id: str, remove_namespace: Callable[[], None]) -> None:
        """Remove the namespace of a sandbox, and with it the devices that lead to it.

        Args:
            sandbox_id: The sandbox; it need not have a private network.
            remove_namespace: Removes its namespace. Blocking.
        """
        if sandbox_id not in self._members:
            await run_in_thread(remove_namespace)
            return
        # Take the lock, because another sandbox may be connecting to this one.
        async with self._members[sandbox_id].lock:
            del self._members[sandbox_id]
            await run_in_thread(remove_namespace)

    def find(self, sandbox_id: str, name: str) -> IPv4Address | None:
        """Return the address of the sandbox with a hostname, as `sandbox_id` sees it."""
        own = self._members.get(sandbox_id)
        if own is None:
            return None
        for each in self._members.values():
            if own.reaches(each) and name in each.hostnames:
                return each.address
        return None


def listen_on_all_ports(namespace_path: Path) -> int:
    """Return a socket that gets all TCP connections to a sandbox in a private network. Blocking.

    Use this for sandboxes whose programs run outside the sandbox's network namespace. The local
    address of each connection has the port that the other sandbox has asked for.

    Raises:
        OSError: The kernel refused the socket or the rule.
    """

    def listen() -> int:
        with namespace_path.open("rb") as file:
            enter_network_namespace(file.fileno())
        match = f"ip daddr {PEER_ADDRESSES} tcp flags & (syn | ack) == syn"
        tools.nft(
            "add table ip all_ports\n"
            "add chain ip all_ports new { type filter hook prerouting priority mangle; }\n"
            f"add rule ip all_ports new {match} tproxy to :{_TPROXY_PORT}\n"
        )
        with socket.socket(socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as listener:
            listener.setsockopt(socket.IPPROTO_IP, socket.IP_TRANSPARENT, 1)
            listener.bind(("", _TPROXY_PORT))
            listener.listen(_BACKLOG)
            return listener.detach()

    # The thread stays in the namespace until it ends.
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(listen).result()


def _unsupported_reason() -> str | None:
    """Return why this machine has no private networks; None if no reason is known."""
    if os.geteuid() != 0:
        return "prism-agent must run as root"
    packages = tools.missing()
    return f"run 'apt install {' '.join(packages)}' (Debian)" if packages else None


def _create_test_network() -> None:
    enter_new_network_namespace()
    namespace.restrict(policy.rules(Policy(), str(PEER_ADDRESSES)))
    with Path("/proc/thread-self/ns/net").open("rb") as own:
        peer_devices.connect(PEER_ADDRESSES[1], PEER_ADDRESSES[2], own.fileno())
