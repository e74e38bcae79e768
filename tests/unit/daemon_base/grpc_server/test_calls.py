"""Calls of the gRPC server, as gRPC's own client sees them."""

import asyncio
import gzip
import socket
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any, NamedTuple, cast
from unittest.mock import Mock

import grpc
import grpc.aio
import pytest

from prism_contract.addresses import Address
from prism_contract.limits import KIB, MIB
from prism_contract.rpc.channels import open_channel
from prism_daemon_base.grpc_server import connection as connections
from prism_daemon_base.grpc_server.call import ServerCall
from prism_daemon_base.grpc_server.call_starter import STARTS_PER_TURN, CallStarter
from prism_daemon_base.grpc_server.headers import Request
from prism_daemon_base.grpc_server.large_messages import LargeMessages
from prism_daemon_base.grpc_server.server import RpcServer
from tests.rigs.rpc_servers import add_functions, failure, serving
from tests.rigs.waiting import until
from tests.unit.daemon_base.grpc_server import http2_client as client

Context = grpc.aio.ServicerContext[Any, Any]
MESSAGE_BYTES_MAX = 4 * MIB


class Service:
    """Handlers that exchange bytes. `go_on` lets `slow_reader` read."""

    def __init__(self) -> None:
        self.go_on = asyncio.Event()
        self.written = 0
        self.ended: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    async def echo(self, request: bytes, context: Context) -> bytes:
        return request

    async def peer(self, request: bytes, context: Context) -> bytes:
        return context.peer().encode()

    async def size(self, request: bytes, context: Context) -> bytes:
        return bytes(int(request))

    async def wait(self, request: bytes, context: Context) -> bytes:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            self.ended.set_result("cancelled")
            raise
        return b""

    async def endless(self, request: bytes, context: Context) -> AsyncIterator[bytes]:
        try:
            while True:
                yield bytes(64 * KIB)
                self.written += 1
        finally:
            self.ended.set_result("closed")

    async def slow_reader(self, requests: AsyncIterator[bytes], context: Context) -> bytes:
        await self.go_on.wait()
        try:
            sizes = [len(each) async for each in requests]
        except asyncio.CancelledError:
            self.ended.set_result("cancelled")
            raise
        return str(sum(sizes)).encode()

    async def both(self, requests: AsyncIterator[bytes], context: Context) -> AsyncIterator[bytes]:
        async for each in requests:
            yield each + b"!"


class Bench(NamedTuple):
    """A running server and a client."""

    server: RpcServer
    service: Service
    channel: grpc.aio.Channel

    def call(self, name: str) -> Callable[..., Awaitable[bytes]]:
        return self.channel.unary_unary(f"/test.Test/{name}")


class Recorder:
    """A connection that keeps the trailers of a call."""

    is_anonymous = False
    local_host = ""

    def __init__(self) -> None:
        self.trailers = b""
        self.large_messages = LargeMessages()

    def finish(self, _: int, trailers: bytes) -> None:
        self.trailers = trailers

    def count(self, _: int) -> bool:
        return False

    def hold(self, _: int, is_held: bool) -> None:
        pass


@pytest.fixture
async def bench() -> AsyncIterator[Bench]:
    service = Service()
    kinds = {
        "unary_unary": [service.echo, service.peer, service.size, service.wait],
        "unary_stream": [service.endless],
        "stream_unary": [service.slow_reader],
        "stream_stream": [service.both],
    }
    async with (
        serving(add_functions, kinds, message_bytes_max=MESSAGE_BYTES_MAX) as server,
        open_channel(str(server.address)) as channel,
    ):
        yield Bench(server, service, channel)


async def test_message_of_any_size_up_to_the_limit_returns_unchanged(bench: Bench) -> None:
    error = await failure(bench.call("echo")(bytes(MESSAGE_BYTES_MAX + 1), timeout=60))
    assert error.status_code is grpc.StatusCode.INVALID_ARGUMENT
    error = await failure(bench.call("size")(b"5000000", timeout=60))
    assert error.status_code is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert "5000000 bytes" in error.message
    for size in (0, 1, 16_379, 16_384, 300_000, MESSAGE_BYTES_MAX):
        message = bytes(range(256)) * (size // 256) + bytes(size % 256)
        assert await bench.call("echo")(message, timeout=60) == message
    assert await bench.call("echo")(message, compression=grpc.Compression.Gzip) == message


async def test_new_client_can_begin_with_many_streams(bench: Bench) -> None:
    """Nothing is read from a client with many calls, until one has proved who it is."""
    calls = [bench.channel.stream_stream("/test.Test/both")(timeout=20) for _ in range(300)]

    async def use(call: Any) -> None:
        await call.write(b"a")
        await call.read()

    async with asyncio.TaskGroup() as tasks:
        for call in calls:
            tasks.create_task(use(call))
    for call in calls:
        call.cancel()


@pytest.mark.parametrize(
    ("size", "end", "status"),
    [(MESSAGE_BYTES_MAX + 1, None, b"8"), (600, -12, b"13")],
    ids=["too long after decompression", "cut off"],
)
async def test_invalid_compressed_message_is_refused(
    size: int, end: int | None, status: bytes
) -> None:
    recorder = Recorder()
    call = ServerCall(recorder, 1, Request("", (), "gzip", True), None, MESSAGE_BYTES_MAX)
    call.add_message(gzip.compress(bytes(size))[:end], True)
    with pytest.raises(asyncio.CancelledError):
        await call.read()
    assert recorder.trailers.startswith(b"grpc-status\0" + status + b"\0")


@pytest.mark.parametrize("end", [ServerCall.close, ServerCall.fail_deadline])
async def test_end_of_a_call_wakes_other_tasks_that_read_from_it(
    end: Callable[[ServerCall], None],
) -> None:
    """For example gRPC's own task, if a handler passes the requests on to another server."""
    call = ServerCall(cast("Any", Recorder()), 1, Request("", (), "", True), None, MIB)
    reading = asyncio.get_running_loop().create_task(call.read())
    await asyncio.sleep(0)
    end(call)
    assert (await asyncio.wait({reading}, timeout=10))[0]
    assert reading.cancelled()


@pytest.mark.parametrize("is_decoding", [False, True])
async def test_other_task_does_not_see_a_normal_end_after_discarded_messages(
    is_decoding: bool,
) -> None:
    recorder = Recorder()
    call = ServerCall(cast("Any", recorder), 1, Request("", (), "gzip", True), None, MIB)
    call.add_message(gzip.compress(bytes(64 * KIB), 0), True)

    async def decode_late(decode: Callable[[], Any]) -> Any:
        call.fail_deadline()
        return decode()

    if is_decoding:
        recorder.large_messages = Mock(decode=decode_late)
    else:
        call.fail_deadline()
        call.add_message(None)
    with pytest.raises(asyncio.CancelledError):
        await call.read()


async def test_deadline_cancels_the_handler(bench: Bench, slack: int) -> None:
    await bench.call("echo")(b"", timeout=20)  # connects, so that the next call arrives in time
    error = await failure(bench.call("wait")(b"", timeout=0.5 * slack))
    assert error.status_code is grpc.StatusCode.DEADLINE_EXCEEDED
    async with asyncio.timeout(20):
        assert await bench.service.ended == "cancelled"


async def test_client_that_does_not_read_holds_up_its_handler(bench: Bench) -> None:
    call = bench.channel.unary_stream("/test.Test/endless")(b"")
    await call.read()
    for _ in range(300):  # meanwhile, other calls of the connection go on
        await bench.call("echo")(b"", timeout=20)
    written = bench.service.written
    assert written * 64 * KIB < 64 * MIB
    for _ in range(written + 10):
        await call.read()
    call.cancel()
    async with asyncio.timeout(20):
        assert await bench.service.ended == "closed"


async def test_handler_that_does_not_read_holds_up_its_client(bench: Bench) -> None:
    call = bench.channel.stream_unary("/test.Test/slow_reader")()
    sent = 0

    async def send() -> None:
        nonlocal sent
        for _ in range(1000):
            await call.write(bytes(64 * KIB))
            sent += 1
        await call.done_writing()

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(send())
        for size in (*[0] * 1000, MIB):  # meanwhile, other calls of the connection go on
            await bench.call("echo")(bytes(size), timeout=20)
        assert sent < 500
        bench.service.go_on.set()
    assert int(await call) == 1000 * 64 * KIB


async def test_cancelled_upload_does_not_look_complete(bench: Bench) -> None:
    call = bench.channel.stream_unary("/test.Test/slow_reader")()
    bench.service.go_on.set()
    await call.write(b"part")
    assert await bench.call("echo")(b"", timeout=20) == b""
    call.cancel()
    async with asyncio.timeout(20):
        assert await bench.service.ended == "cancelled"


async def test_client_connects_again_after_some_time_and_its_calls_go_on(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "_AGE_MAX_S", 0.05)
    stream = bench.channel.stream_stream("/test.Test/both")()
    peers = set()
    async with asyncio.timeout(20):
        while len(peers) < 3:
            peers.add(await bench.call("peer")(b""))
        await stream.write(b"a")
        assert await stream.read() == b"a!"
    stream.cancel()


async def test_a_flood_of_calls_starts_in_turns_and_in_order() -> None:
    """The last call is cancelled before its turn."""
    turn = 0
    started: dict[int, int] = {}

    async def echo(request: bytes, context: ServerCall) -> bytes:
        context.admit_client()
        started[int(request)] = turn
        return request

    def calls(numbers: range) -> bytes:
        return b"".join(
            client.request(each) + client.message(each, b"%d" % each, is_last=True)
            for each in numbers
        )

    flood = range(3, 1203, 2)
    async with serving(add_functions, {"unary_unary": [echo]}) as server, asyncio.timeout(20):
        _, writer = await asyncio.open_connection("127.0.0.1", server.address.port)
        writer.write(client.BEGINNING + calls(range(1, 2)))
        await until(lambda: started)
        started.clear()
        writer.write(calls(flood) + client.frame(client.RST_STREAM, 0, flood[-1], bytes(4)))
        while len(started) < len(flood) - 1:
            turn += 1
            await asyncio.sleep(0)
        writer.close()
    assert max(Counter(started.values()).values()) <= 2 * STARTS_PER_TURN
    assert list(started) == list(flood[:-1])


async def test_peers_take_turns_and_ended_calls_leave_the_queue() -> None:
    def call_of(peer: str) -> ServerCall:
        return ServerCall(Mock(peer=peer), 1, Mock(), None, KIB, False)

    started: list[ServerCall] = []
    starter = CallStarter()
    flood = [call_of("loud") for _ in range(5 * STARTS_PER_TURN)]
    for each in (*flood, agent := call_of("agent")):
        starter.add(each, each.peer(), started.append)
    flood.pop().close()
    flood.pop().fail_deadline()
    await asyncio.sleep(0)
    assert len(started) == 2 * STARTS_PER_TURN
    assert started.pop(STARTS_PER_TURN + 1) is agent
    for _ in range(5):
        await asyncio.sleep(0)
    assert started == flood


async def test_a_server_that_stops_serves_the_calls_that_wait_for_their_turn() -> None:
    async def serve(*_: object, **_options: object) -> None:
        served.append(True)

    served: list[bool] = []
    clients = connections.Clients((), KIB)
    for _ in range(count := 10 * STARTS_PER_TURN):
        clients.starter.add(Mock(serve=serve), "client", clients.start_handler)
    await clients.stop(20)
    assert len(served) == count


async def test_call_that_does_not_end_is_cancelled_when_the_server_stops(bench: Bench) -> None:
    async with asyncio.TaskGroup() as tasks:
        call = tasks.create_task(failure(bench.call("wait")(b"")))
        assert await bench.call("echo")(b"", timeout=20) == b""
        await bench.server.stop(0.05)
    assert call.result().status_code is grpc.StatusCode.UNAVAILABLE


@pytest.mark.parametrize("is_first", [True, False])
async def test_call_that_is_on_its_way_when_the_server_stops_is_served(
    bench: Bench, is_first: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "_STOP_ACK_TIMEOUT_S", 20.0)
    reader, writer = await asyncio.open_connection("127.0.0.1", bench.server.address.port)
    writer.write(client.BEGINNING)
    data = await reader.read(9)  # the settings
    async with asyncio.timeout(20), asyncio.TaskGroup() as tasks:
        tasks.create_task(bench.server.stop(20))
        while client.PING not in (kind for kind, _, _ in client.frames(data)):
            part = await reader.read(1000)
            assert part
            data += part
        ping = next(content for kind, _, content in client.frames(data) if kind == client.PING)
        sent = client.request(1) + client.message(1, b"a", is_last=True)
        told = client.frame(client.PING, client.ACK, 0, ping)
        writer.write(sent + told if is_first else told + sent)  # both arrive at once
        data += await reader.read()
        writer.close()
    frames = list(client.frames(data))
    answer = [kind for kind, call, _ in frames if call == 1]
    assert answer == [client.HEADERS, client.DATA, client.HEADERS]
    # The last calls that the server accepts: any, then this one.
    stops = [int.from_bytes(content[:4]) for kind, _, content in frames if kind == client.GOAWAY]
    assert stops == [2**31 - 1, 1]


async def test_client_that_still_sends_gets_its_answers_when_the_server_stops(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "_CLOSE_TIMEOUT_S", 20.0)
    begun = asyncio.Event()
    begin = partial(asyncio.get_running_loop().call_soon_threadsafe, begun.set)
    async with asyncio.TaskGroup() as tasks:
        reading = tasks.create_task(asyncio.to_thread(_read_slowly, bench.server.address, begin))
        await begun.wait()
        await bench.server.stop(20)
    kinds = [kind for kind, call, _ in client.frames(reading.result()) if call == 1]
    # The headers, the message and the status.
    assert kinds[0] == client.HEADERS
    assert kinds[1] == client.DATA
    assert kinds[-1] == client.HEADERS


def _read_slowly(address: Address, on_begin: Callable[[], object]) -> bytes:
    """Return a long answer. The client sends something whenever it has read."""
    with socket.socket() as connection:
        # So that most of the answer has to wait in the server.
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 * KIB)
        connection.settimeout(20)
        connection.connect((address.host, address.port))
        connection.sendall(client.BEGINNING + client.WIDE_WINDOWS)
        size = str(MESSAGE_BYTES_MAX).encode()
        connection.sendall(
            client.request(1, path=b"/test.Test/size") + client.message(1, size, is_last=True)
        )
        answer = connection.recv(9)
        on_begin()
        while data := connection.recv(64 * KIB):
            answer += data
            connection.sendall(client.frame(client.PING, 0, 0, bytes(8)))
        return answer


@pytest.mark.parametrize(
    ("sent", "status"),
    [
        (b"GET / HTTP/1.1\r\nHost: a\r\n\r\n", b"HTTP/1.1 505 "),
        (client.BEGINNING + client.request(1, content_type=b"application/grpc-web"), b"415"),
    ],
)
async def test_other_clients_learn_what_the_port_serves(
    bench: Bench, sent: bytes, status: bytes
) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", bench.server.address.port)
    writer.write(sent)
    assert status in await reader.readuntil(b"This port serves gRPC.")
    writer.close()
