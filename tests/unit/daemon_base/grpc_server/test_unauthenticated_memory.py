"""Clients that have proved nothing cannot make the server keep much memory.

Each test attacks a server in a process of its own, and reads how much memory it has used at most.
"""

import asyncio
import contextlib
import gzip
import socket
from collections.abc import Iterable, Iterator

import pytest
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection_pb2
from prism.cluster.v1 import cluster_pb2, cluster_pb2_grpc

from prism_contract.limits import MIB
from prism_contract.rpc.channels import open_channel
from tests.rigs import attacked_server
from tests.rigs.attacked_server import AttackedServer
from tests.unit.daemon_base.grpc_server import http2_client as client
from tests.unit.daemon_base.grpc_server.guarded_server import METHOD, TOKEN

#: All unauthenticated clients together may store 64 MiB. These attackers cannot even do that.
GROWTH_MAX = 40 * MIB
#: The server reads nothing more from an attacker that has not got an answer for so long.
_PATIENCE_S = 0.5
_WATCH = "/grpc.health.v1.Health/Watch"
_REFLECTION = "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo"


@pytest.fixture
def server() -> Iterator[AttackedServer]:
    with attacked_server.start("tests.unit.daemon_base.grpc_server.guarded_server") as made:
        yield made


def connect(server: AttackedServer) -> socket.socket:
    made = socket.create_connection(server.address, timeout=60)
    made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    made.sendall(client.BEGINNING)
    made.settimeout(_PATIENCE_S)
    return made


def attack(attacker: socket.socket, parts: Iterable[bytes]) -> None:
    """Send data, and wait until the server has processed them or refuses to."""
    received = b""
    # The first answer shows that all was read; the second one, that handlers have run.
    pings = ((client.frame(client.PING, 0, 0, text), text) for text in (b"read all", b"ran them"))
    with contextlib.suppress(OSError):
        for part in parts:
            attacker.sendall(part)
        for ping, text in pings:
            attacker.sendall(ping)
            while text not in received:
                part = attacker.recv(MIB)
                if not part:
                    return
                received = received[-8:] + part


def check(
    server: AttackedServer, connections: Iterable[Iterable[bytes]], *, reads: bool = True
) -> None:
    """Send parts on each connection. Check the memory, and that a client with a token is served."""

    async def call() -> None:
        async with open_channel("{}:{}".format(*server.address)) as channel:
            stub = cluster_pb2_grpc.ClusterServiceStub(channel)
            answer = await stub.GetCluster(
                cluster_pb2.GetClusterRequest(), timeout=20, metadata=(("authorization", TOKEN),)
            )
            assert answer.id == "c"

    with contextlib.ExitStack() as stack:
        for parts in connections:
            attacker = stack.enter_context(connect(server))
            if reads:
                attack(attacker, parts)
            else:
                with contextlib.suppress(OSError):
                    attacker.sendall(b"".join(parts))
        asyncio.run(call())
        assert server.growth < GROWTH_MAX


def test_headers_that_grow_when_they_are_read(server: AttackedServer) -> None:
    check(server, [client.expanding_calls(METHOD, 6000)])


def test_headers_of_calls_that_anybody_may_make(server: AttackedServer) -> None:
    request = health_pb2.HealthCheckRequest().SerializeToString()
    calls = enumerate(client.expanding_calls(_WATCH, 600))
    parts = [call + client.message(2 * number + 1, request) for number, call in calls]
    check(server, [parts] * 10)


def test_compressed_messages_of_unknown_callers(server: AttackedServer) -> None:
    bomb = gzip.compress(bytes(4 * MIB - 100))
    content = b"\1" + len(bomb).to_bytes(4) + bomb
    data = b""
    for call in range(1, 121, 2):
        data += client.request(call, (b"grpc-encoding", b"gzip"), path=METHOD.encode())
        data += client.frame(client.DATA, client.END_STREAM, call, content)
    check(server, [[data]])


def test_incomplete_messages_of_unknown_callers(server: AttackedServer) -> None:
    part = bytes(16_000)

    def messages() -> Iterator[bytes]:
        for call in range(1, 101, 2):
            yield client.request(call, path=METHOD.encode())
            yield client.frame(client.DATA, 0, call, b"\0" + (3 * MIB).to_bytes(4) + part)
            yield client.frame(client.DATA, 0, call, part) * 40

    check(server, [messages() for _ in range(4)])


def test_anonymous_clients_cannot_use_up_the_memory_for_new_clients(server: AttackedServer) -> None:
    request = health_pb2.HealthCheckRequest().SerializeToString()
    calls = [
        client.request(call, path=_WATCH.encode()) + client.message(call, request, is_last=True)
        for call in range(1, 2 * 99, 2)
    ]
    # Many calls take most of the memory, and single ones the rest.
    check(server, [calls] * 50 + [calls[:1]] * 50)


def test_headers_that_the_server_remembers(server: AttackedServer) -> None:
    with connect(server) as attacker:
        # A short header takes much more memory than its text.
        calls = list(client.expanding_calls(METHOD, 2000, (b"a", b""), 290))
        for first in range(0, len(calls), 90):
            attack(attacker, calls[first : first + 90])
        check(server, [])


def test_answers_that_unknown_callers_do_not_read(server: AttackedServer) -> None:
    request = reflection_pb2.ServerReflectionRequest(
        file_containing_symbol="prism.cluster.v1.ClusterService"
    ).SerializeToString()
    data = b"".join(
        client.request(call, path=_REFLECTION.encode()) + client.message(call, request) * 100
        for call in range(1, 121, 2)
    )
    check(server, [[data]] * 10, reads=False)


def test_header_blocks_without_end(server: AttackedServer) -> None:
    field = b"\0" + client.text(b"a") + client.text(b"x" * 15_000)
    block = client.frame(client.HEADERS, 0, 1, b"\x83\x86" + field)
    parts = [block, client.frame(client.CONTINUATION, 0, 1, field) * 100]
    check(server, [parts] * 100, reads=False)


def test_floods_of_frames_that_need_an_answer(server: AttackedServer) -> None:
    frames = client.frame(client.PING, 0, 0, bytes(8)), client.frame(client.SETTINGS, 0, 0)
    check(server, [[frame * 1_000_000] for frame in frames], reads=False)


def test_headers_of_calls_that_are_cancelled_at_once(server: AttackedServer) -> None:
    calls = enumerate(client.expanding_calls(METHOD, 3000))
    data = b"".join(
        call + client.frame(client.RST_STREAM, 0, 2 * number + 1, bytes(4))
        for number, call in calls
    )
    with contextlib.ExitStack() as stack:
        attackers = [stack.enter_context(connect(server)) for _ in range(20)]
        for attacker in attackers:
            attacker.sendall(data)
        for attacker in attackers:
            attack(attacker, ())
        check(server, [])
