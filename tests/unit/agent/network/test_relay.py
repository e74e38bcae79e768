"""The relay, with a pair of sockets in place of its device, in a network namespace of its own."""

import fcntl
import os
import random
import select
import signal
import socket
import struct
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from ipaddress import ip_address
from pathlib import Path

import pytest

from prism_agent.linux.network_namespace import enter_new_network_namespace, run_in_new_thread
from prism_agent.network import relay_process, relay_table, tools
from prism_agent.network.namespace import ADDRESS, configure, open_check
from prism_agent.network.reasons import Rule
from tests import needs

pytestmark = [
    needs.agent_rights,
]

_ICMP = 1
_TCP = 6
_UDP = 17
_SYN = 2
_RST = 4
_ACK = 16
_URG = 32
_LOOPBACK = "127.0.0.1"


def _checksum(data: bytes) -> int:
    total = sum(struct.unpack(f">{(len(data) + 1) // 2}H", data + bytes(len(data) % 2)))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return ~total & 0xFFFF


def _packet(protocol: int, destination: str, body: bytes) -> bytes:
    """Return an IPv4 packet of the sandbox."""
    start = struct.pack(">BBHHHBB", 0x45, 0, 20 + len(body), 0, 0, 64, protocol)
    addresses = ADDRESS.packed + socket.inet_aton(destination)
    return start + struct.pack(">H", _checksum(start + addresses)) + addresses + body


def _tcp(port: int, destination_port: int, flags: int) -> bytes:
    return struct.pack(">HHIIBBHHH", port, destination_port, 7, 0, 0x50, flags, 1000, 0, 0)


def _enter_empty_network() -> None:
    """Must run in a thread of `run_in_new_thread`."""
    enter_new_network_namespace()
    tools.ip("link set lo up\n")


def _open_check_without_firewall() -> int:
    _enter_empty_network()
    return open_check(socket.AF_INET)


class _Relay:
    """A relay, and a server beside it."""

    def __init__(
        self, directory: Path, stack: ExitStack, own_address: str, reserve: int = 0
    ) -> None:
        """Must run after `_enter_empty_network`."""
        self.device, other = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.server = socket.create_server((_LOOPBACK, 1000), reuse_port=True)
        self.port: int = self.server.getsockname()[1]
        listener = socket.create_server((_LOOPBACK, 1001), reuse_port=True)
        for each in (self.device, self.server, other, listener):
            stack.enter_context(each)
        for each in (other, listener):
            each.setblocking(False)
        stack.callback(relay_process.end, directory)
        no_refusals = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        with ThreadPoolExecutor() as thread:
            check = thread.submit(_open_check_without_firewall).result()
        stack.callback(os.close, check)
        descriptors = (other.fileno(), no_refusals.fileno(), listener.fileno(), check)
        relay_table.reset(directory, [Rule("", own_address, False, "", ())])
        relay_process.start(directory, descriptors, reserve)
        ports = Path("/proc/sys/net/ipv4/ip_local_port_range").read_text()
        self.port_range = [int(each) for each in ports.split()]

    def ask(self, packet: bytes) -> tuple[int, str, bytes]:
        """Send a packet; return the protocol, the sender and the body of the next answer."""
        self.device.send(packet)
        assert select.select([self.device], [], [], 10)[0], "no answer"
        answer = self.device.recv(70_000)
        assert _checksum(answer[:20]) == 0
        assert answer[16:20] == ADDRESS.packed
        return answer[9], socket.inet_ntoa(answer[12:16]), answer[20:]


@pytest.fixture
async def relay(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[_Relay]:
    """Return a relay that may reach one address of its node: by default that of `server`."""

    def start() -> _Relay:
        _enter_empty_network()
        return _Relay(tmp_path, stack, getattr(request, "param", _LOOPBACK))

    with ExitStack() as stack:
        yield await run_in_new_thread(start)


async def test_connections_leave_a_quarter_of_the_ports_to_the_node(relay: _Relay) -> None:
    needs.linux(6, 3).check()
    ports = set()
    for port in range(5000, 5100):
        relay.ask(_packet(_TCP, _LOOPBACK, _tcp(port, relay.port, _SYN)))
        connection, (_, used) = relay.server.accept()
        connection.close()
        ports.add(used)
    first, last = relay.port_range
    assert first + (last - first) // 4 <= min(ports) <= max(ports) <= last


async def test_a_project_that_takes_all_its_ports_leaves_some_to_another(tmp_path: Path) -> None:
    needs.linux(6, 3).check()

    def count_ports() -> list[tuple[int, int]]:
        _enter_empty_network()
        tcp = stack.enter_context(socket.create_server((_LOOPBACK, 80), backlog=1000))
        udp = stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        udp.bind(tcp.getsockname())
        Path("/proc/sys/net/ipv4/ip_local_port_range").write_text("40000 40256")
        taken = dict[str, int]()
        counts = []
        for number, project in enumerate(("greedy", "greedy", "modest")):
            taken[project] = relay_process.choose_port_reserve(project, taken)
            (tmp_path / str(number)).mkdir()
            relay = _Relay(tmp_path / str(number), stack, _LOOPBACK, taken[project])
            connections = datagrams = 0
            for port in range(5000, 5200):
                relay.device.send(_packet(_UDP, _LOOPBACK, struct.pack(">4H", port, 80, 8, 0)))
                _, _, answer = relay.ask(_packet(_TCP, _LOOPBACK, _tcp(port, 80, _SYN)))
                if not answer[13] & _RST:
                    connections += 1
                while select.select([udp], [], [], 0)[0]:
                    udp.recv(1)
                    datagrams += 1
            counts.append((connections, datagrams))
        return counts

    with ExitStack() as stack:
        assert await run_in_new_thread(count_ports) == [(163, 163), (0, 0), (2, 2)]


@pytest.mark.parametrize("relay", ["192.0.2.7"], indirect=True)
async def test_addresses_of_the_node_are_refused_unless_they_were_named(relay: _Relay) -> None:
    # There is no answer to these.
    relay.device.send(_packet(_UDP, _LOOPBACK, struct.pack(">4H", 5000, relay.port, 8, 0)))
    relay.device.send(_packet(_ICMP, _LOOPBACK, struct.pack(">BBHHH", 8, 0, 0, 5, 1)))
    protocol, sender, body = relay.ask(_packet(_TCP, _LOOPBACK, _tcp(5000, relay.port, _SYN)))
    assert protocol == _TCP
    assert sender == _LOOPBACK
    assert body[13] == _RST | _ACK
    assert not select.select([relay.server], [], [], 0)[0]


async def test_relay_survives_malformed_packets(relay: _Relay) -> None:
    chance = random.Random(7)
    good = (
        _packet(_TCP, _LOOPBACK, _tcp(5000, relay.port, _SYN)),
        _packet(_UDP, _LOOPBACK, struct.pack(">4H", 5000, 9, 20, 0) + bytes(12)),
        _packet(_ICMP, _LOOPBACK, struct.pack(">BBHHH", 8, 0, 0, 5, 1) + bytes(30)),
        b"\x60" + bytes(60),
    )
    for _ in range(3000):
        data = bytearray(chance.choice(good))
        for _ in range(chance.randrange(5)):
            data[chance.randrange(len(data))] = chance.randrange(256)
        relay.device.send(data[: chance.choice((len(data), chance.randrange(1, len(data))))])
        while select.select([relay.device], [], [], 0)[0]:
            relay.device.recv(70_000)
    request = _packet(_ICMP, _LOOPBACK, struct.pack(">BBHHH", 8, 0, 0, 77, 1) + b"still here")
    relay.device.send(request)
    while not (answer := relay.device.recv(70_000)).endswith(b"still here") or answer[20] != 0:
        pass


async def test_programs_and_the_agent_never_share_a_connection_to_the_operators_proxy(
    relay: _Relay, tmp_path: Path
) -> None:
    def is_accepted(flags: int, urgent: int) -> bool:
        first = _tcp(5000, 443, flags)[:-1] + bytes([urgent])
        return not relay.ask(_packet(_TCP, _LOOPBACK, first))[2][13] & _RST

    assert not is_accepted(_SYN, 1)
    assert relay_process.set_proxy(tmp_path, ip_address(_LOOPBACK), relay.port, for_https=True)
    assert not is_accepted(_SYN | _URG, 1)
    assert is_accepted(_SYN, 1)
    assert not is_accepted(_SYN, 0)


def _relay_pid(directory: Path) -> int:
    """Return the id of the process that locks the first byte of the relay's file."""
    layout = struct.Struct("hhqqi4x")
    with (directory / "relay").open("r+b") as file:
        wanted = layout.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 1, 0)
        return int(layout.unpack(fcntl.fcntl(file, fcntl.F_GETLK, wanted))[-1])


async def _start_with_device(
    directory: Path, stack: ExitStack
) -> tuple[socket.socket, list[socket.socket]]:
    """Return a server, and three sockets in a sandbox that may reach it."""
    needs.networks.check()
    host = "192.0.2.7"

    def create_sandbox() -> tuple[list[int], list[socket.socket]]:
        enter_new_network_namespace()
        programs = [stack.enter_context(socket.socket()) for _ in range(3)]
        return configure("", with_ipv6=False), programs

    def start_relay() -> socket.socket:
        _enter_empty_network()
        tools.ip(f"addr add {host} dev lo\n")
        relay_table.reset(directory, [Rule("", host, False, "", ())])
        relay_process.start(directory, descriptors, 0)
        return stack.enter_context(socket.create_server((host, 80)))

    descriptors, programs = await run_in_new_thread(create_sandbox)
    for each in descriptors:
        stack.callback(os.close, each)
    stack.callback(relay_process.end, directory)
    listener = await run_in_new_thread(start_relay)
    for program in (listener, *programs):
        program.settimeout(10)
    return listener, programs


async def test_a_connection_ends_with_its_program_even_if_the_server_never_closes_it(
    tmp_path: Path,
) -> None:
    with ExitStack() as stack:
        listener, (first, second, other) = await _start_with_device(tmp_path, stack)
        first.connect(listener.getsockname())
        source = first.getsockname()
        first.shutdown(socket.SHUT_WR)
        assert stack.enter_context(listener.accept()[0]).recv(1) == b""
        first.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        first.close()
        # This round trip through the relay ends after it has handled the reset.
        other.connect(listener.getsockname())
        stack.enter_context(listener.accept()[0]).sendall(b"x")
        assert other.recv(1) == b"x"
        second.bind(source)
        second.connect(listener.getsockname())
        second.sendall(b"new")
        assert stack.enter_context(listener.accept()[0]).recv(3) == b"new"


async def test_a_program_gets_the_response_of_a_server_that_refuses_its_upload(
    tmp_path: Path,
) -> None:
    with ExitStack() as stack:
        listener, (program, *_) = await _start_with_device(tmp_path, stack)
        program.connect(listener.getsockname())
        with listener.accept()[0] as server:
            program.sendall(b"PUT")
            assert server.recv(1) == b"P"
            # The relay sees more data, the response and the reset at the same time.
            os.kill(_relay_pid(tmp_path), signal.SIGSTOP)
            program.sendall(b"more")
            server.sendall(b"too large")
        os.kill(_relay_pid(tmp_path), signal.SIGCONT)
        assert program.recv(100) == b"too large"
        with pytest.raises(ConnectionResetError):
            program.recv(100)
