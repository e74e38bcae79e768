"""Connections of a gateway to the agent, with and without TLS."""

import asyncio
import contextlib
import os
import socket
import ssl
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from prism.direct.v1.direct_pb2 import Grant

from prism_agent.grants import Grants
from prism_agent.guest.ports import direct as direct_module
from prism_agent.guest.ports.direct import DirectPorts
from prism_agent.guest.ports.forward import PortForward, port_closed_error
from prism_agent.network.copying import Endpoint
from prism_contract.addresses import Address, parse_address
from prism_contract.rpc import tls
from prism_contract.rpc.trust import Authorities
from prism_daemon_base.caller import Caller
from prism_daemon_base.direct_ports import GREETING_BYTES, greet, new_secret, prove
from prism_gateway.ports.direct import DirectStream, Permission
from prism_gateway.responses import RefusedError
from tests.rigs import certificates

SANDBOX = "sb-1"
PORT = 8000
ENCRYPTED = pytest.mark.parametrize("context", ["tls"], indirect=True)


class Node:
    """An agent with one sandbox, whose program answers "end" to "end", and repeats all else."""

    def __init__(self) -> None:
        listen = Address("127.0.0.1", 0)
        self.grants = Grants()
        self.ports = DirectPorts(listen, self.grants, self.open_forward)
        self.address = f"127.0.0.1:{self.ports.port}"
        self.program_port = 0
        self.forwards: set[PortForward] = set()
        #: For each piece of data that has passed, whether it came from the program.
        self.traffic: list[bool] = []
        self.context: ssl.SSLContext | None = None

    @contextlib.contextmanager
    def allow(self, sandbox_id: str, port: int) -> Iterator[bytes]:
        """Yield the secret of a grant, and revoke it after the block."""
        self.grants.renew(time.monotonic() + 600, ())
        grant = self.grants.add(Caller(only_port=(sandbox_id, port), credential="ticket"))
        assert grant is not None
        yield grant.secret
        self.grants.renew(time.monotonic() + 600, ["ticket"])

    async def open_forward(self, sandbox_id: str, _port: int) -> PortForward:
        assert sandbox_id == SANDBOX
        forward = _LocalForward(self)
        self.forwards.add(forward)
        return forward

    async def connect(self, secret: bytes) -> DirectStream:
        stream = DirectStream(secret, lambda _: None)
        address = parse_address(self.address, "")
        name = "agent.prism" if self.context else None
        await asyncio.get_running_loop().create_connection(
            lambda: stream, address.host, address.port, ssl=self.context, server_hostname=name
        )
        return stream


class _LocalForward(PortForward):
    """A connection to a program of this machine."""

    def __init__(self, node: Node) -> None:
        super().__init__()
        self.at_end.callback(node.forwards.discard, self)
        self.on_data = node.traffic.append
        self._port = node.program_port

    async def open_connection(self, port: int) -> socket.socket:
        if port != PORT:
            raise port_closed_error(port)
        connection = socket.create_connection(("127.0.0.1", self._port))
        connection.setblocking(False)
        return connection


async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(ConnectionError):
        while data := await reader.read(100_000):
            writer.write(data)
            await writer.drain()
            if data == b"end" or data.startswith(b"too large"):
                break
    writer.close()


async def expect_end(reader: asyncio.StreamReader) -> None:
    """Wait until the agent has disconnected a client to which it has sent nothing."""
    with contextlib.suppress(ConnectionResetError):
        assert await reader.read() == b""


@pytest.fixture(scope="module")
def keys(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("certificates")
    certificates.make(directory, "agent/test-node")
    return directory


@pytest.fixture(params=["plain", "tls"])
def context(request: pytest.FixtureRequest, keys: Path) -> Iterator[ssl.SSLContext | None]:
    """What a gateway needs for TLS; None without it."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tls, "_identity", None)
        if request.param == "plain":
            yield None
            return
        tls.set_identity(tls.PeerRole.AGENT, certificates.files(keys, "agent-test-node"))
        yield Authorities.read(str(keys / "ca.pem")).context


@pytest_asyncio.fixture
async def node(context: ssl.SSLContext | None) -> AsyncIterator[Node]:
    made = Node()
    made.context = context
    program = await asyncio.start_server(answer, "127.0.0.1", 0)
    made.program_port = program.sockets[0].getsockname()[1]
    running = asyncio.get_running_loop().create_task(made.ports.run())
    yield made
    running.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await running
    program.close()
    assert made.forwards == set()


async def test_data_in_each_direction_is_reported_as_traffic(node: Node) -> None:
    with node.allow(SANDBOX, PORT) as secret:
        stream = await node.connect(secret)
        assert await stream.wait_open()
        for data in (b"a", b"end"):
            await stream.write(data)
            assert await stream.read() == data
    assert node.traffic[-3:] == [True, False, True]


async def test_answer_of_a_program_that_does_not_read_everything_arrives(node: Node) -> None:
    with node.allow(SANDBOX, PORT) as secret:
        for _ in range(10):
            stream = await node.connect(secret)
            assert await stream.wait_open()
            with contextlib.suppress(ConnectionError, RefusedError):
                await stream.write(b"too large" + bytes(4_000_000))
            assert (await stream.read()).startswith(b"too large")


@ENCRYPTED
async def test_slow_clients_get_everything_after_the_program_has_ended(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(asyncio.constants, "SSL_SHUTDOWN_TIMEOUT", 0.05)
    accept = Endpoint.accept

    async def with_small_buffer(connection: socket.socket, *rest: Any, **named: Any) -> Endpoint:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65536)
        return await accept(connection, *rest, **named)

    monkeypatch.setattr(Endpoint, "accept", with_small_buffer)
    data = bytes(4_000_000)

    async def send(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(data)
        await writer.drain()
        writer.close()

    async with await asyncio.start_server(send, "127.0.0.1", 0) as program:
        node.program_port = program.sockets[0].getsockname()[1]
        with node.allow(SANDBOX, PORT) as secret:
            stream = await node.connect(secret)
            assert await stream.wait_open()
            connection = stream.transport.get_extra_info("socket")
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
            size = 0
            while part := await stream.read():
                size += len(part)
                await asyncio.sleep(0.1)  # longer than the time for the end of TLS
            assert size == len(data)


async def test_connections_need_a_secret_that_is_allowed(node: Node) -> None:
    with node.allow(SANDBOX, PORT) as secret:
        assert not await (await node.connect(new_secret())).wait_open()
    assert not await (await node.connect(secret)).wait_open()
    with node.allow(SANDBOX, PORT + 1) as secret:  # no program listens there
        assert not await (await node.connect(secret)).wait_open()


async def test_connections_end_with_their_permission_and_their_sandbox(node: Node) -> None:
    with node.allow(SANDBOX, PORT) as secret:
        first = await node.connect(secret)
        second = await node.connect(secret)
        assert await first.wait_open()
        assert await second.wait_open()
        for forward in tuple(node.forwards):
            forward.end()
        for stream in (first, second):
            with pytest.raises(RefusedError):
                await stream.read()
        last = await node.connect(secret)
        assert await last.wait_open()
    with pytest.raises(RefusedError):
        await last.read()


async def test_silent_clients_are_disconnected_and_do_not_keep_gateways_out(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(direct_module, "_GREETING_TIMEOUT_S", 600)
    monkeypatch.setattr(direct_module, "_UNAUTHENTICATED_MAX", 3)
    address = parse_address(node.address, "")
    silent = [await asyncio.open_connection(address.host, address.port) for _ in range(10)]
    with node.allow(SANDBOX, PORT) as secret:
        stream = await node.connect(secret)
        assert await stream.wait_open()
        stream.close()
    # The oldest connections made room for the later ones.
    await expect_end(silent[0][0])
    monkeypatch.setattr(direct_module, "_GREETING_TIMEOUT_S", 0.01)
    silent.append(await asyncio.open_connection(address.host, address.port))
    await expect_end(silent[-1][0])
    for _, writer in silent:
        writer.close()


@ENCRYPTED
async def test_gateways_accept_only_the_certificate_of_the_node(node: Node) -> None:
    async def connect(name: str, context: ssl.SSLContext | None) -> DirectStream | None:
        port = Grant(address=node.address, secret=secret, certified_name=name)
        return await Permission(port, context).connect()

    with node.allow(SANDBOX, PORT) as secret:
        name = "test-node.agent.prism"
        for accepted in (name, "agent.prism"):
            stream = await connect(accepted, node.context)
            assert stream is not None
            stream.close()
        for refused in ("other-node.agent.prism", "control.prism", ""):
            with pytest.raises(OSError, match=r"certificate|TLS"):
                await connect(refused, node.context)
        with pytest.raises(OSError, match="TLS"):
            await connect(name, None)


@ENCRYPTED
async def test_data_are_complete_only_if_the_agent_says_so(context: ssl.SSLContext) -> None:
    secret = new_secret()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        assert await reader.readexactly(GREETING_BYTES) == greet(secret)
        writer.write(prove(secret) + b"a part")
        await writer.drain()
        # Everybody in the network can do this.
        with socket.socket(fileno=os.dup(writer.get_extra_info("socket").fileno())) as connection:
            connection.shutdown(socket.SHUT_WR)
        await reader.read()
        writer.close()

    certificate = tls.current_certificate()
    assert certificate is not None
    server = await asyncio.start_server(serve, "127.0.0.1", 0, ssl=certificate.server)
    stream = DirectStream(secret, lambda _: None)
    host, port = server.sockets[0].getsockname()
    await asyncio.get_running_loop().create_connection(
        lambda: stream, host, port, ssl=context, server_hostname="agent.prism"
    )
    assert await stream.read() == b"a part"
    with pytest.raises(RefusedError):
        await stream.read()
    server.close()


@ENCRYPTED
async def test_a_connection_ends_if_the_gateway_has_gone_before(context: ssl.SSLContext) -> None:
    certificate = tls.current_certificate()
    loop = asyncio.get_running_loop()
    assert certificate is not None
    secret = new_secret()
    gateway = DirectStream(secret, lambda _: None)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        async with asyncio.TaskGroup() as tasks:
            host, port = listener.getsockname()
            tasks.create_task(
                loop.create_connection(
                    lambda: gateway, host, port, ssl=context, server_hostname="agent.prism"
                )
            )
            connection, _ = await loop.sock_accept(listener)
            client = await Endpoint.accept(connection, certificate.server)
            assert await client.read(GREETING_BYTES) == greet(secret)
            gateway.close()
            assert await client.read(1) == b""
            program = socket.create_connection((host, port))
            program.setblocking(False)
            await client.copy(program)
