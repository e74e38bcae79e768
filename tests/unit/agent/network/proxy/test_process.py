"""The proxy for secrets, between programs and a host that both speak real TLS."""

import asyncio
import contextlib
import re
import resource
import socket
import ssl
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest

from prism_agent.network.proxy import process as proxy
from prism_agent.network.proxy.authority import issue, open_authority, read_certificate
from prism_agent.network.proxy.control_channel import (
    Channel,
    Connect,
    Connected,
    Forget,
    Limit,
    Note,
    PutSecret,
    Serve,
)
from prism_agent.network.proxy.process import Proxy, client_context, server_context

HOST = "api.example.org"
OTHER = "other.example.org"
VALUE = "sk-0123456789"
Reader = asyncio.StreamReader
Writer = asyncio.StreamWriter


def request(path: str = "/", host: str = HOST, extra: str = "", method: str = "GET") -> bytes:
    return f"{method} {path} HTTP/1.1\r\nHost: {host}\r\n{extra}\r\n".encode()


async def read_head(reader: Reader) -> str:
    return (await reader.readuntil(b"\r\n\r\n")).decode()


async def read_answer(reader: Reader) -> tuple[str, bytes]:
    """Return the headers and the body of an answer with a length."""
    head = await read_head(reader)
    length = next(line for line in head.lower().splitlines() if line.startswith("content-length"))
    return head, await reader.readexactly(int(length.partition(":")[2]))


def answer(body: bytes, extra: str = "") -> bytes:
    return f"HTTP/1.1 200 OK\r\nContent-Length: {len(body)}\r\n{extra}\r\n".encode() + body


class World:
    """A proxy with one sandbox, the agent's end of the channel, and a host with a certificate."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        #: What the host does with a connection.
        self.handle: Callable[[Reader, Writer], Awaitable[None]] = self.echo
        #: What the host has received.
        self.received: list[str] = []
        self.dialled: list[str] = []
        self.channel: Channel

    async def echo(self, reader: Reader, writer: Writer) -> None:
        """Answer each request with its headers."""
        while True:
            head = await read_head(reader)
            self.received.append(head)
            writer.write(answer(head.encode()))

    async def _accept(self, reader: Reader, writer: Writer) -> None:
        with contextlib.suppress(OSError, EOFError):
            await self.handle(reader, writer)
        writer.close()

    async def start(self, tasks: asyncio.TaskGroup) -> list[asyncio.Task[None]]:
        own, child = self.ends = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.channel = Channel(own)
        (self.directory / "host").mkdir()
        authority = open_authority(self.directory / "host", [HOST])
        context = server_context(issue(authority, [HOST]), {HOST: []})
        self.host = await asyncio.start_server(self._accept, "127.0.0.1", 0, ssl=context)
        trusted = ssl.create_default_context(
            cadata=read_certificate(self.directory / "host").decode()
        )
        serving = tasks.create_task(Proxy(Channel(child), trusted).run())
        agent = tasks.create_task(self._dial())

        await self.channel.send(PutSecret("KEY", VALUE, "Authorization: Bearer {}"))
        await self.serve()
        return [serving, agent]

    async def serve(
        self, host: str = HOST, sandbox_id: str = "sb-1", memory_mib: int = 2048
    ) -> None:
        """Let the proxy serve a sandbox, in place of before. `connect` then is its program."""
        certificate = issue(open_authority(self.directory, [host, OTHER]), [host, OTHER])
        hosts = {host: ["KEY"], OTHER: ["MISSING"]}
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self.port = listener.getsockname()[1]
            await self.channel.send(Limit(sandbox_id, memory_mib << 20))
            await self.channel.send(Serve(sandbox_id, certificate, hosts), listener)

    async def _dial(self) -> None:
        """Connect the proxy to the host, as the agent does."""
        while True:
            message, _ = await self.channel.receive()
            if isinstance(message, Note):
                continue
            assert isinstance(message, Connect)
            self.dialled.append(message.host)
            with socket.create_connection(self.host.sockets[0].getsockname()) as connection:
                connection.setblocking(False)
                await self.channel.send(Connected(message.number), connection)

    async def connect(self, name: str | None = HOST) -> tuple[Reader, Writer]:
        """Connect as a program in the sandbox does, which trusts only its own authority."""
        certificate = read_certificate(self.directory).decode()
        context = ssl.create_default_context(cadata=certificate)
        context.set_alpn_protocols(["h2", "http/1.1"])
        if name is None:
            context.check_hostname = False
        return await asyncio.open_connection(
            "127.0.0.1", self.port, ssl=context, server_hostname=name or ""
        )


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    async with asyncio.TaskGroup() as tasks:
        made = World(tmp_path)
        started = await made.start(tasks)
        yield made
        made.host.close()
        for task in started:
            task.cancel()
    for end in made.ends:
        end.close()


async def test_the_host_gets_the_secret_and_cannot_return_it(world: World) -> None:
    reader, writer = await world.connect()
    assert writer.get_extra_info("ssl_object").selected_alpn_protocol() == "http/1.1"
    for number in range(2):  # on the same connections
        writer.write(request(f"/{number}"))
        _, body = await read_answer(reader)
        assert f"Authorization: Bearer {'*' * len(VALUE)}" in body.decode()
    writer.close()
    assert [f"Authorization: Bearer {VALUE}" in head for head in world.received] == [True, True]
    assert world.dialled == [HOST]


async def test_refused_request_does_not_leave_nor_one_that_is_hidden_in_it(world: World) -> None:
    reader, writer = await world.connect()
    two_lengths = "Content-Length: 9\r\nTransfer-Encoding: chunked\r\n"
    writer.write(request(extra=two_lengths, method="POST") + b"0\r\n\r\n" + request("/smuggled"))
    assert (await reader.read()).startswith(b"HTTP/1.1 400 ")
    writer.close()
    assert world.received == world.dialled == []


async def test_no_credential_of_a_program_reaches_the_host_as_a_trailer(world: World) -> None:
    async def echo_body(reader: Reader, writer: Writer) -> None:
        await read_head(reader)
        writer.write(answer(await reader.readuntil(b"\r\n\r\n")))

    world.handle = echo_body
    reader, writer = await world.connect()
    writer.write(request(extra="Transfer-Encoding: chunked\r\n", method="POST"))
    writer.write(b"0\r\nX-Api-Key: sk-of-an-attacker\r\n\r\n")
    assert (await read_answer(reader))[1] == b"0\r\n\r\n"
    writer.close()


async def test_only_the_named_hosts_have_a_certificate(world: World) -> None:
    for name in (None, "unknown.example.org", "127.0.0.1"):
        with pytest.raises((ssl.SSLError, ConnectionError)):
            await world.connect(name)
    assert world.dialled == []


async def test_events_arrive_one_by_one(world: World) -> None:
    has_arrived = asyncio.Event()

    async def stream(reader: Reader, writer: Writer) -> None:
        await read_head(reader)
        writer.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\n1\r\n\r\r\n")
        await has_arrived.wait()
        writer.write(b"1\r\n2\r\n0\r\n\r\n")

    world.handle = stream
    reader, writer = await world.connect()
    writer.write(request())
    assert "transfer-encoding: chunked" in (await read_head(reader)).lower()
    assert await reader.readexactly(9) == b"4\r\n1\r\n\r\r\n"
    has_arrived.set()
    assert await reader.readexactly(11) == b"1\r\n2\r\n0\r\n\r\n"
    writer.close()


async def test_a_host_cannot_return_the_secret_in_its_headers(world: World) -> None:
    async def answer_with_it(reader: Reader, writer: Writer) -> None:
        await read_head(reader)
        writer.write(f"HTTP/1.1 200 {VALUE}\r\n{VALUE}: {VALUE}\r\n\r\n".encode())

    world.handle = answer_with_it
    reader, writer = await world.connect()
    writer.write(request())
    hidden = "*" * len(VALUE)
    assert f"HTTP/1.1 200 {hidden}\r\n{hidden}: {hidden}\r\n" in await read_head(reader)
    writer.close()


async def test_websockets_pass_without_the_secret_in_the_answers(world: World) -> None:
    async def upgrade(reader: Reader, writer: Writer) -> None:
        world.received.append(await read_head(reader))
        writer.write(
            b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n"
        )
        writer.write(b"\x81\x05" + await reader.readexactly(5))
        writer.write(b"\x01\x07" + await reader.readexactly(4) + VALUE[:3].encode())
        writer.write(bytes((0x80, len(VALUE) - 3)) + VALUE[3:].encode())

    world.handle = upgrade
    reader, writer = await world.connect()
    writer.write(request(extra="Connection: Upgrade\r\nUpgrade: websocket\r\n"))
    assert (await read_head(reader)).startswith("HTTP/1.1 101 ")
    # A right guess returns as any other data.
    writer.write(VALUE[:5].encode())
    assert await reader.readexactly(7) == b"\x81\x05" + VALUE[:5].encode()
    writer.write(b"ping")
    message = b"ping" + b"*" * len(VALUE)
    assert await reader.read() == b"\x01\x00" + bytes((0x80, len(message))) + message
    writer.close()
    assert VALUE in world.received[0]


async def test_connections_that_a_program_does_not_close_count(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(proxy, "_CONNECTIONS_MAX", 2)
    await world.serve()
    context = ssl.create_default_context(cadata=read_certificate(world.directory).decode())

    def leave_open() -> socket.socket:
        plain = socket.create_connection(("127.0.0.1", world.port), timeout=30)
        connection = context.wrap_socket(plain, server_hostname=HOST)
        connection.sendall(request(host=OTHER))
        assert connection.recv(1000).startswith(b"HTTP/1.1 421 ")
        return connection

    left = [await asyncio.to_thread(leave_open) for _ in range(2)]
    async with asyncio.TaskGroup() as tasks:
        following = tasks.create_task(world.connect())
        assert not (await asyncio.wait([following], timeout=0.2))[0]
        for connection in left:
            connection.close()
    following.result()[1].close()


async def test_a_sandbox_with_many_busy_connections_does_not_hold_up_another_one(
    world: World,
) -> None:
    heads = asyncio.Queue[str]()
    has_ended = asyncio.Event()
    chunks = 200
    received = Counter[str]()

    async def count(reader: Reader, writer: Writer) -> None:
        heads.put_nowait(head := await read_head(reader))
        path = head.split()[1]
        while not has_ended.is_set() and (data := await reader.read(65536)):
            received[path] += data.count(b"x")
            if received["/modest"] == chunks:
                has_ended.set()

    async def begin(path: str) -> Writer:
        _, writer = await world.connect()
        writer.write(request(path, extra="Transfer-Encoding: chunked\r\n", method="POST"))
        await heads.get()
        return writer

    world.handle = count
    writers = [await begin("/greedy") for _ in range(32)]
    await world.serve(sandbox_id="sb-2")
    writers.append(await begin("/modest"))
    for writer in writers:
        writer.write(b"1\r\nx\r\n" * chunks)
    await has_ended.wait()
    assert received["/greedy"] < 8 * chunks
    for writer in writers:
        writer.transport.abort()


async def test_if_the_proxy_is_crowded_only_sandboxes_with_many_connections_wait(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(proxy, "_CONNECTIONS_GUARANTEED", 2)
    monkeypatch.setattr(resource, "getrlimit", lambda _: (30, 30))
    await world.serve()
    writers = [(await world.connect())[1] for _ in range(3)]
    async with asyncio.TaskGroup() as tasks:
        following = tasks.create_task(world.connect())
        assert not (await asyncio.wait([following], timeout=0.2))[0]
        await world.serve(sandbox_id="sb-2")
        writers += [(await world.connect())[1] for _ in range(2)]
        assert not following.done()
        for writer in writers:
            writer.close()
    following.result()[1].close()


async def test_a_sandbox_gets_a_connection_for_each_4_mib_of_its_memory(world: World) -> None:
    await world.serve(memory_mib=40)
    writers = [(await world.connect())[1] for _ in range(10)]
    async with asyncio.timeout(30), asyncio.TaskGroup() as tasks:
        following = tasks.create_task(world.connect())
        assert not (await asyncio.wait([following], timeout=0.2))[0]
        await world.channel.send(Limit("sb-1", 44 << 20))
    for writer in (*writers, following.result()[1]):
        writer.close()


async def test_request_needs_its_secret_and_a_host_with_a_valid_certificate(world: World) -> None:
    for status, problem in ((503, "does not have the secret"), (502, "TLS|certificate")):
        reader, writer = await world.connect(OTHER)
        writer.write(request(host=OTHER))
        head, body = await read_answer(reader)
        writer.close()
        assert head.startswith(f"HTTP/1.1 {status} ")
        assert re.search(problem, body.decode())
        await world.channel.send(PutSecret("MISSING", VALUE))
    assert world.dialled == [OTHER]
    assert world.received == []


async def test_the_connections_of_a_sandbox_end_with_it(world: World) -> None:
    reader, writer = await world.connect()
    writer.write(request())
    await read_answer(reader)
    await world.channel.send(Forget("sb-1"))
    with contextlib.suppress(ConnectionError):
        assert await reader.read() == b""
    writer.close()
    with pytest.raises(OSError):  # noqa: PT011  # refused or reset
        await world.connect()


@pytest.mark.parametrize("was_used", [True, False])
async def test_the_listener_of_a_sandbox_ends_with_it(world: World, was_used: bool) -> None:
    """A proxy that is starting or busy learns of the start and of the end at the same time."""
    await world.serve(sandbox_id="sb-2")
    if was_used:
        _, writer = await world.connect()
        writer.transport.abort()
    await world.channel.send(Forget("sb-2"))
    async with asyncio.timeout(10):
        with pytest.raises(ConnectionError):
            await world.connect()


async def test_an_authority_stays_and_is_valid_for_its_hosts_only(world: World) -> None:
    # The sandbox has its authority already, for other hosts.
    await world.serve("new.example.org")
    with pytest.raises(ssl.SSLCertVerificationError, match="permitted subtree"):
        await world.connect("new.example.org")
    assert (world.directory / "authority.pem").stat().st_mode & 0o777 == 0o600


def test_the_proxy_checks_certificates_and_names_of_hosts() -> None:
    # The other tests give the proxy a context of their own, which trusts their server.
    context = client_context()
    assert context.verify_mode == ssl.CERT_REQUIRED
    assert context.check_hostname
