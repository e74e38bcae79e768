"""OutgoingStream: messages, errors and lost connections."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from typing import Any, NamedTuple

import grpc
import grpc.aio
import pytest

from prism_contract import limits
from prism_contract.errors import WrongStateError
from prism_contract.limits import MIB
from prism_contract.rpc import tls
from prism_contract.rpc.tls import PeerRole
from prism_daemon_base.grpc_server.outgoing_stream import OutgoingStream, open_stream
from tests.rigs import certificates
from tests.rigs.rpc_servers import add_functions, failure, serving

Context = grpc.aio.ServicerContext[Any, Any]


class Service:
    """Echoes messages; does not read while `is_reading` is unset."""

    def __init__(self) -> None:
        self.is_reading = asyncio.Event()
        self.is_reading.set()

    async def echo(self, requests: AsyncIterator[bytes], _: Context) -> AsyncIterator[bytes]:
        async for each in requests:
            yield each
            await self.is_reading.wait()

    async def refuse(self, requests: AsyncIterator[bytes], context: Context) -> None:
        await anext(requests)
        raise WrongStateError("not a member: ü", reason="GIVEN_UP")

    async def end(self, requests: AsyncIterator[bytes], context: Context) -> None:
        """End the call at once."""

    async def name(self, _: AsyncIterator[bytes], context: Context) -> AsyncIterator[bytes]:
        yield b" ".join(context.auth_context().get("x509_common_name", ()))


class Bench(NamedTuple):
    """A running server."""

    service: Service
    address: str

    async def open(self, method: str) -> OutgoingStream:
        return await open_stream(self.address, f"/test.Test/{method}", 4 * MIB)


@pytest.fixture(scope="module")
def identity(tmp_path_factory: pytest.TempPathFactory) -> tls.Identity:
    directory = tmp_path_factory.mktemp("certificates")
    certificates.make(directory, "control")
    return tls.Identity(PeerRole.CONTROL, certificates.files(directory, "control"))


@pytest.fixture
async def bench(identity: tls.Identity, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Bench]:
    monkeypatch.setattr(tls, "_identity", identity)
    monkeypatch.setattr(limits, "CONNECT_TIMEOUT_S", 60.0)
    service = Service()
    kinds = {"stream_stream": [service.echo, service.refuse, service.end, service.name]}
    async with serving(add_functions, kinds) as server:
        yield Bench(service, str(server.address))


async def test_messages_of_any_size_arrive_in_order(bench: Bench) -> None:
    stream = await bench.open("echo")
    for size in (0, 1, 20_000, 3 * MIB):
        await stream.write(b"x" * size)
        assert await stream.read() == b"x" * size
    stream.abort()


async def test_server_knows_the_certificate_name_for_the_audit_log(bench: Bench) -> None:
    stream = await bench.open("name")
    assert b"control" in (await stream.read() or b"")
    stream.abort()


async def test_write_waits_while_the_server_does_not_read(bench: Bench) -> None:
    bench.service.is_reading.clear()
    stream = await bench.open("echo")

    async def write() -> None:
        for _ in range(20):
            await stream.write(bytes(MIB))

    writing = asyncio.get_running_loop().create_task(write())
    assert await stream.read() == bytes(MIB)
    for _ in range(30):  # meanwhile, other calls go on
        assert await (await bench.open("end")).read() is None
    assert not writing.done()
    bench.service.is_reading.set()
    for _ in range(19):
        assert await stream.read() == bytes(MIB)
    await writing
    stream.abort()


async def test_end_of_the_call_keeps_its_status(bench: Bench) -> None:
    stream = await bench.open("end")
    assert await stream.read() is None
    await stream.write(b"too late")  # is ignored
    stream = await bench.open("missing")
    assert (await failure(stream.read())).status_code is grpc.StatusCode.UNIMPLEMENTED
    stream = await bench.open("refuse")
    await stream.write(b"hello")
    error = await failure(stream.read())
    assert error.reason == "GIVEN_UP"
    assert error.message == "not a member: ü"


async def test_server_without_the_role_is_refused(bench: Bench) -> None:
    with pytest.raises(grpc.aio.AioRpcError, match="CERTIFICATE_VERIFY_FAILED"):
        await open_stream(bench.address, "/test.Test/echo", MIB, PeerRole.AGENT)


@pytest.mark.parametrize("address", ["127.0.0.1:1", "no address"])
async def test_server_that_cannot_be_reached(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tls, "_identity", None)
    with pytest.raises(grpc.aio.AioRpcError, match="cannot connect") as caught:
        await open_stream(address, "/test.Test/echo", MIB)
    assert caught.value.code() is grpc.StatusCode.UNAVAILABLE


async def test_slow_lookup_and_a_silent_address_are_no_obstacle(
    monkeypatch: pytest.MonkeyPatch, slack: int
) -> None:
    """One of the name servers may be down, or one of the networks of a host."""

    async def look_up(host: str, port: int, **_: Any) -> list[Any]:
        await asyncio.sleep(limits.CONNECT_TIMEOUT_S)  # a slow name server
        return [
            (socket.AF_INET, socket.SOCK_STREAM, 6, "", (each, port))
            for each in ("127.0.0.2", "127.0.0.1")
        ]

    monkeypatch.setattr(tls, "_identity", None)
    monkeypatch.setattr(limits, "CONNECT_TIMEOUT_S", 0.7 * slack)
    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", look_up)
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        port = server.getsockname()[1]
        # It answers one client, who fills its queue, and no other one.
        stack.enter_context(socket.create_server(("127.0.0.2", port), backlog=0))
        stack.enter_context(socket.create_connection(("127.0.0.2", port)))
        stream = await open_stream(f"localhost:{port}", "/test.Test/echo", MIB)
        stream.abort()
        with pytest.raises(grpc.aio.AioRpcError, match="the connection was lost"):
            await stream.read()


async def test_an_error_arrives_although_its_text_ends_with_a_space() -> None:
    async def refuse(requests: AsyncIterator[bytes], context: Context) -> None:
        raise WrongStateError("cannot read: ", reason="GIVEN_UP")

    async with serving(add_functions, {"stream_stream": [refuse]}) as server:
        stream = await open_stream(str(server.address), "/test.Test/refuse", MIB)
        error = await failure(stream.read())
    assert error.reason == "GIVEN_UP"
