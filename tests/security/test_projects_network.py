"""A sandbox finds no way to those of another project, on its own node or on another one."""

import asyncio
import copy
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from prism.sandbox.v1 import sandbox_pb2 as pb

from tests.rigs.agent.port_connection import PortConnection
from tests.rigs.agent.process import AgentProcess, running
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.fakes.internet import (
    HOST,
    PUBLIC,
    UDP,
    FakeInternet,
    InternetAgent,
    egress,
    rule,
)
from tests.security.attacks import check_denied

#: The address of the second node in the network of the first.
OTHER_HOST = "192.0.2.2"
PORT = 8000
#: Answers each TCP connection and each UDP packet.
SERVER = f"""
import socket, threading
tcp = socket.create_server(("", {PORT}), backlog=500)
udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
udp.bind(("", {PORT}))
print("up", flush=True)
def answer():
    while True:
        udp.sendto(b"only blue", udp.recvfrom(100)[1])
threading.Thread(target=answer).start()
while True:
    connection = tcp.accept()[0]
    connection.sendall(b"only blue")
    connection.close()
"""
#: Sends something to each address, by all devices, and prints where the server of blue answers.
SCAN = f"""
import select, socket, sys, time
addresses = sys.argv[1].split(",")
devices = ["", *(name for _, name in socket.if_nameindex())]
targets = [(address, {PORT}) for address in addresses]
targets += [(address, port) for address in sys.argv[2].split(",") for port in range(7900, 8100)]
waiting = {{}}
for target in targets:
    for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
        for device in devices if target[1] == {PORT} else devices[:1]:
            one = socket.socket(socket.AF_INET, kind)
            one.setblocking(False)
            try:
                if device:
                    one.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device.encode())
                one.connect_ex(target)
                if kind == socket.SOCK_DGRAM:
                    one.send(b"x")
            except OSError:
                continue
            waiting[one.fileno()] = one, target, device
ends = time.monotonic() + 2 * int(sys.argv[3])
poll = select.poll()
for number in waiting:
    poll.register(number, select.POLLIN)
while (left := ends - time.monotonic()) > 0:
    for number, _ in poll.poll(left * 1000):
        poll.unregister(number)
        one, target, device = waiting[number]
        try:
            if one.recv(100) == b"only blue":
                print("reached", *target, device)
        except OSError:
            pass
"""
_UDP = "u = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); u.settimeout(1)"
_TO_BLUE = f"('198.18.1.1', {PORT})"
#: Attempts to send with the address of somebody else, or to become a neighbour of blue.
ATTACKS = {
    "arp_packet": "socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, 0x608)",
    "arp_entry": "fcntl.ioctl(socket.socket(socket.AF_INET, socket.SOCK_DGRAM), 0x8955, "
    "struct.pack('=HH4s8xH14si16s16s', 2, 0, bytes([198, 18, 1, 1]), 1, bytes(14), 6, bytes(16), "
    "b'peer2'))",
    "neighbour": "s = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 0); "
    "s.send(struct.pack('=IHHIIB3xiHBBHH4sHH6s2x', 48, 28, 0x605, 1, 0, 2, "
    "socket.if_nametoindex('peer2'), 0x80, 0, 0, 8, 1, bytes([198, 18, 1, 1]), 10, 2, bytes(6))); "
    "checked(struct.unpack_from('=i', s.recv(999), 16)[0])",
    "route": "s = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 0); "
    "s.send(struct.pack('=IHHIIBBBBBBBBIHH4sHHi', 44, 24, 0x605, 1, 0, 2, 32, 0, 0, 254, 4, 253, "
    "1, 0, 8, 1, bytes([198, 18, 1, 9]), 8, 4, socket.if_nametoindex('peer2'))); "
    "checked(struct.unpack_from('=i', s.recv(999), 16)[0])",
    "bind": f"{_UDP}; u.bind(('198.18.1.9', 0))",
    "free_bind": f"{_UDP}; u.setsockopt(0, 15, 1); u.bind(('198.18.1.9', 0)); "
    f"u.sendto(b'x', {_TO_BLUE})",
    "packet_info": f"{_UDP}; u.sendmsg([b'x'], [(0, 8, struct.pack('=I4s4x', 0, "
    f"bytes([198, 18, 1, 9])))], 0, {_TO_BLUE})",
    "own_header": "socket.socket(socket.AF_INET, socket.SOCK_RAW, 255)",
    "device": "checked(libc.ioctl(os.open('/dev/net/tun', os.O_RDWR), 0x400454ca, b'x' * 40))",
}


def member(network: str, hostname: str) -> pb.SandboxSpec:
    """Return the spec of a sandbox that may reach as much as a rule can allow."""
    spec = egress(
        *(
            rule(cidr, protocol=protocol)
            for cidr in ("0.0.0.0/0", "192.0.2.0/24", f"{HOST}/32", "198.18.0.0/15")
            for protocol in (pb.TRANSPORT_PROTOCOL_TCP, UDP)
        )
    )
    spec.network.private.name = network
    spec.network.private.hostnames.append(hostname)
    return spec


@asynccontextmanager
async def second_node(internet: FakeInternet, directory: Path) -> AsyncIterator[AgentProcess]:
    """Run another agent, which has a network with the first one, and a sandbox of blue."""
    here = copy.copy(internet)
    here.host_netns = internet.internet_netns
    here.host_netns_fd = os.open(f"/run/netns/{here.host_netns}", os.O_RDONLY | os.O_CLOEXEC)
    control_plane = FakeControlPlane()
    await control_plane.start()
    try:
        control = await here.bridge(False, control_plane.address)
        flags = ("--on-exit=delete", "--egress", f"--dns-servers={PUBLIC}")
        async with running(InternetAgent(here, directory, control, *flags)) as agent:
            await control_plane.create("sb-far", spec=member("blue/net", "db"))
            yield agent
    finally:
        await control_plane.stop()
        os.close(here.host_netns_fd)


async def serve(agent: AgentProcess, sandbox: str) -> None:
    """Start the server of blue in a sandbox, and keep a connection to its port."""
    await agent.start_exec(sandbox, ["python3", "-c", SERVER]).read_until(b"up")
    connection = await PortConnection(agent.stub, sandbox, PORT).connect()
    assert await connection.receive() == b"only blue"


async def scan(agent: AgentProcess, sandbox: str, slack: int) -> str:
    """Return where a sandbox has reached the server of blue."""
    addresses = [
        "127.0.0.1",
        "127.0.0.53",
        "169.254.1.1",
        "10.9.0.1",
        PUBLIC,
        HOST,
        OTHER_HOST,
        *(f"198.{part}.{host}" for part in ("18.0", "18.1", "19.0") for host in range(5)),
    ]
    result = await agent.run(
        sandbox, ["python3", "-c", SCAN, ",".join(addresses), f"{HOST},{OTHER_HOST}", str(slack)]
    )
    assert result.code == 0, result.stderr
    return result.stdout.decode()


async def test_no_packet_reaches_a_sandbox_of_another_project(
    control_plane: FakeControlPlane,
    internet_agent: InternetAgent,
    internet: FakeInternet,
    tmp_path: Path,
    slack: int,
) -> None:
    async with second_node(internet, tmp_path / "second") as other:
        for project, name in (("blue", "db"), ("blue", "web"), ("red", "red"), ("red", "too")):
            await control_plane.create(f"sb-{name}", spec=member(f"{project}/net", name))
        await asyncio.gather(serve(internet_agent, "sb-db"), serve(other, "sb-far"))
        # The same program finds the server from the network of blue.
        red, blue = await asyncio.gather(
            *(scan(internet_agent, sandbox, slack) for sandbox in ("sb-red", "sb-web"))
        )
        assert red == ""
        assert f"reached 198.18.1.1 {PORT}" in blue
        await check_denied(internet_agent, "sb-red", ATTACKS)
