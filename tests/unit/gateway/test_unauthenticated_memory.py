"""HTTP clients cannot make the gateway keep much memory before it knows who they are."""

import contextlib
import socket
import struct
from collections.abc import Iterator

import pytest

from prism_contract.limits import KIB, MIB
from tests.rigs import attacked_server
from tests.rigs.attacked_server import AttackedServer

#: All clients together may store 64 MiB. Copies and the allocator need some more.
GROWTH_MAX = 130 * MIB
_UPGRADE = (
    b"GET / HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
    b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
)


@pytest.fixture
def server() -> Iterator[AttackedServer]:
    with attacked_server.start("tests.unit.gateway.careless_server") as made:
        yield made


def attack(server: AttackedServer, count: int, data: bytes, first: bytes = b"") -> None:
    """Send data on many connections, and check that another client is served meanwhile.

    Args:
        server: The attacked process.
        count: Number of connections.
        data: What each sends.
        first: The same, but the server must answer it first.
    """
    with contextlib.ExitStack() as stack:
        for _ in range(count):
            attacker = stack.enter_context(socket.create_connection(server.address, timeout=5))
            with contextlib.suppress(OSError):
                if first:
                    attacker.sendall(first)
                    attacker.recv(KIB)
                attacker.sendall(data)
        with socket.create_connection(server.address, timeout=20) as valid:
            valid.sendall(
                b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 1000\r\n\r\n" + bytes(1000)
            )
            assert valid.recv(KIB).startswith(b"HTTP/1.1 204")


@pytest.mark.parametrize("earlier", [b"", b"\x82\x80" + bytes(4)], ids=["first", "second"])
def test_websocket_messages_that_do_not_end(server: AttackedServer, earlier: bytes) -> None:
    begin = earlier + b"\x82\xff" + struct.pack(">Q", 16 * MIB) + bytes(4)
    attack(server, 15, begin + bytes(15 * MIB), _UPGRADE)
    assert server.growth < GROWTH_MAX


def test_many_short_headers(server: AttackedServer) -> None:
    head = b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n" + b"a:\r\n" * 12_000 + b"\r\n"
    attack(server, 60, head)
    assert server.growth < 20 * MIB


def test_slow_clients_cannot_use_up_the_memory_for_others(server: AttackedServer) -> None:
    head = b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 4000000\r\n\r\n"
    # Large bodies take most of the memory, and smaller and smaller ones the rest.
    sizes = [3_900_000] * 50 + [3_900_000 >> half for half in range(1, 22) for _ in range(8)]
    with contextlib.ExitStack() as stack:
        for size in sizes:
            attacker = stack.enter_context(socket.create_connection(server.address, timeout=30))
            with contextlib.suppress(ConnectionError):  # the server has refused it
                attacker.sendall(head + bytes(size))
        for _ in range(50):
            attack(server, 0, b"")
    assert server.growth < GROWTH_MAX
