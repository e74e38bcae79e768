"""Networks of sandboxes change nothing in the node's own network, and disturb no other traffic."""

import asyncio
import itertools
import os
import re
import socket
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_agent.linux.network_namespace import open_socket
from tests import needs
from tests.rigs.agent.process import running
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.fakes.internet import (
    HOST,
    HOST6,
    NAMED,
    PUBLIC,
    PUBLIC6,
    FakeInternet,
    InternetAgent,
    egress,
    expect,
    rule,
)
from tests.rigs.programs import run_program
from tests.rigs.waiting import until, wait_for

_Ends = tuple[socket.socket, socket.socket]
_CONTAINER = "172.17.0.2"
_CONTAINER_GATEWAY = "172.17.0.1"
#: The rules of a careful administrator and of Docker: everything that is not allowed is dropped.
_RULES: Final = """
table inet firewall {
  chain input {
    type filter hook input priority filter; policy drop;
    iifname lo accept
    ct state invalid drop
    ct state established,related accept
    tcp dport 22 accept
    icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert, nd-router-advert } accept
  }
  chain forward { type filter hook forward priority filter; policy drop; jump containers; }
  chain containers {
    ct state established,related accept
    iifname docker0 oifname uplink accept
  }
}
table ip nat {
  chain postrouting {
    type nat hook postrouting priority srcnat; policy accept;
    ip saddr 172.17.0.0/16 oifname uplink masquerade
  }
}
"""
_COUNT_CONNECTIONS: Final = "cat /proc/sys/net/netfilter/nf_conntrack_count 2>/dev/null || echo 0"
#: Counters and caches that change by themselves.
_VOLATILE: Final = re.compile(r"nf_conntrack_count|route/flush|random|stable_secret|gc_|_mem\b")


def _is_settled(internet: FakeInternet) -> bool:
    """Return whether both devices have their link-local addresses, which takes a moment."""
    addresses = internet.on_host("ip", "address", "show")
    return addresses.count("inet6 fe80:") == 2 and "tentative" not in addresses


def _state(internet: FakeInternet) -> list[str]:
    """Return all settings of the node's network."""
    commands = (
        "sysctl -a -r ^net\\.",
        "ip -details address show",
        "ip -4 route show table all",
        "ip -6 route show table all",
        "ip -4 rule show",
        "ip -6 rule show",
        "ip neighbor show nud permanent",
        "nft list ruleset",
        "tc qdisc show",
    )
    lines = (line for each in commands for line in internet.on_host(*each.split()).splitlines())
    return [line for line in lines if not _VOLATILE.search(line)]


@contextmanager
def _no_events(internet: FakeInternet, log: Path) -> Iterator[None]:
    """Check that the kernel announces no change of the node's network during the block.

    DHCP clients and network managers act on such events.
    """
    command = ["ip", "-netns", internet.host_netns, "monitor", "link", "address", "route", "rule"]
    with log.open("w") as output:
        monitor = subprocess.Popen(command, stdout=output)
    try:
        # The monitor has subscribed when it reports a change that the test makes.
        while "198.51.100.1" not in log.read_text():
            for action in ("add", "del"):
                internet.on_host("ip", "route", action, "blackhole", "198.51.100.1")
        for action in ("add", "del"):
            internet.on_host("ip", "route", action, "blackhole", "198.51.100.2")
        wait_for("the monitor", lambda: "Deleted blackhole 198.51.100.2" in log.read_text())
        length = len(log.read_text())
        yield
    finally:
        monitor.terminate()
        monitor.wait()
    assert log.read_text()[length:] == ""


async def _talk(ends: _Ends) -> None:
    """Send a message in each direction of a TCP connection."""
    loop = asyncio.get_running_loop()
    for sender, receiver in (ends, ends[::-1]):
        await loop.sock_sendall(sender, b"x")
        assert await loop.sock_recv(receiver, 1) == b"x"


async def _connect(client_netns: str, server_netns: str, address: str, port: int) -> _Ends:
    """Return both ends of a new connection from one namespace to an address of another one."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    made = []
    for name in (server_netns, client_netns):
        descriptor = os.open(f"/run/netns/{name}", os.O_RDONLY | os.O_CLOEXEC)
        made.append(await open_socket(descriptor, family))
        os.close(descriptor)
    listener, client = made
    with listener:
        listener.bind((address, port))
        listener.listen()
        loop = asyncio.get_running_loop()
        await loop.sock_connect(client, (address, port))
        server, _ = await loop.sock_accept(listener)
    server.setblocking(False)
    return client, server


@asynccontextmanager
async def _other_traffic(internet: FakeInternet) -> AsyncIterator[list[_Ends]]:
    """Keep connections of the node and of a container open during the block."""
    node = internet.host_netns
    world = internet.internet_netns
    container = f"{node}-container"
    connections: list[_Ends] = []
    run_program("ip", "netns", "add", container)
    try:
        internet.on_host(
            "ip",
            "-batch",
            "-",
            text=(
                f"link add name docker0 type veth peer name eth0 netns {container}\n"
                f"addr add {_CONTAINER_GATEWAY}/16 dev docker0\nlink set dev docker0 up\n"
            ),
        )
        run_program(
            "ip",
            "-netns",
            container,
            "-batch",
            "-",
            text=(
                f"link set dev lo up\naddr add {_CONTAINER}/16 dev eth0\nlink set dev eth0 up\n"
                f"route add default via {_CONTAINER_GATEWAY}\n"
            ),
        )
        internet.on_host("sysctl", "-qw", "net.ipv4.ip_forward=1")
        # The first connections are older than the rules, and so than connection tracking.
        for ends in (
            (node, world, PUBLIC, 5001),
            (world, node, HOST, 22),
            (node, world, PUBLIC6, 5001),
            (world, node, HOST6, 22),
        ):
            connections.append(await _connect(*ends))
        internet.on_host("nft", "-f", "-", text=_RULES)
        connections.append(await _connect(container, world, PUBLIC, 5002))
        for ends in connections:
            await _talk(ends)
        yield connections
    finally:
        for each in itertools.chain(*connections):
            each.close()
        run_program("ip", "netns", "delete", container)


@needs.sandboxes
async def test_networks_of_sandboxes_leave_the_node_and_its_connections_alone(
    control_plane: FakeControlPlane, internet: FakeInternet, tmp_path: Path
) -> None:
    control = await internet.bridge(False, control_plane.address)
    flags = ("--on-exit=delete", "--egress", f"--dns-servers={PUBLIC}")
    process = InternetAgent(internet, tmp_path / "data", control, *flags)
    async with _other_traffic(internet) as connections:
        await until(lambda: _is_settled(internet))
        before = _state(internet)
        with _no_events(internet, tmp_path / "events.log"):
            async with running(process):
                spec = egress(rule(NAMED, 80), names=[pb.EgressName(name="both.example.org")])
                spec.network.private.name = "shop"
                for sandbox in ("sb-1", "sb-2"):
                    await control_plane.create(sandbox, spec=spec)
                outcomes = {
                    "tcp/both.example.org/80": HOST,
                    f"tcp/{PUBLIC6}/80": HOST6,
                    f"ping/{NAMED}/0": "answer",
                }
                await expect(process, "sb-1", outcomes)
                assert _state(internet) == before
                # The namespace tracks no connections, because the kernel has one table for all.
                inside = f"--net={process.data_dir}/sandboxes/sb-1/network"
                assert (
                    run_program("nsenter", inside, "sh", "-c", _COUNT_CONNECTIONS).stdout == "0\n"
                )
                await control_plane.delete("sb-1", grace_s=0)
                await process.kill()
                await process.start()
                await control_plane.wait_for_registrations(2)
            assert _state(internet) == before
        # Nobody was cut off.
        for ends in connections:
            await _talk(ends)
    assert internet.relays() == []
