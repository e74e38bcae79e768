"""Calls of the gRPC server, as gRPC's own client sees them."""

import asyncio
import contextlib
import gzip
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, cast

import grpc
import grpc.aio
import pytest

from prism_common.addresses import Address
from prism_common.errors import StartupError
from prism_common.limits import KIB, MIB
from prism_common.rpc.channels import open_channel
from prism_rpc import connection as connections
from prism_rpc.call import ServerCall
from prism_rpc.headers import Request
from prism_rpc.http2 import connection as http2
from prism_rpc.http2 import protocol
from prism_rpc.large_messages import LargeMessages
from prism_rpc.server import RpcServer
from tests.unit.rpc import http2_client as client
from tests.unit.rpc.servers import add_functions, failure, serving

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

    async def metadata(self, request: bytes, context: Context) -> bytes:
        got = dict(cast("Any", context.invocation_metadata()))
        await context.send_initial_metadata((("a-bin", got["x-bin"]), ("b", got["x"])))
        context.set_trailing_metadata((("c-bin", b"\0\xff"),))
        return b""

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

    is_stranger = False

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
        "unary_unary": [service.echo, service.peer, service.size, service.metadata, service.wait],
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
    for method, request in (("echo", bytes(MESSAGE_BYTES_MAX + 1)), ("size", b"5000000")):
        error = await failure(bench.call(method)(request, timeout=60))
        assert error.status_code is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert "5000000 bytes" in error.message
    for size in (0, 1, 16_379, 16_384, 300_000, MESSAGE_BYTES_MAX):
        message = bytes(range(256)) * (size // 256) + bytes(size % 256)
        assert await bench.call("echo")(message, timeout=60) == message
    assert await bench.call("echo")(message, compression=grpc.Compression.Gzip) == message


async def test_many_calls_at_once_get_their_own_answers(bench: Bench) -> None:
    messages = [str(number).encode() for number in range(1500)]
    assert await asyncio.gather(*(bench.call("echo")(each) for each in messages)) == messages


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


async def test_metadata_can_be_binary(bench: Bench) -> None:
    metadata = (("x-bin", b"\0\1\xfe"), ("x", "text, with a comma"))
    call = cast("Any", bench.call("metadata")(b"", metadata=metadata, timeout=20))
    await call
    assert tuple(await call.initial_metadata()) == (("a-bin", b"\0\1\xfe"), ("b", metadata[1][1]))
    assert tuple(await call.trailing_metadata()) == (("c-bin", b"\0\xff"),)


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


async def test_handler_gets_further_messages_encoded_if_it_passes_them_on() -> None:
    call = ServerCall(cast("Any", Recorder()), 1, Request("", (), "gzip", True), None, MIB)
    call._deserialize = bytes.decode
    call.add_message(b"first")
    call.add_message(gzip.compress(b"second"), True)
    assert await call.read() == "first"
    call.leave_encoded()
    assert await call.read() == b"second"


@pytest.mark.parametrize("end", [ServerCall.close, ServerCall.fail_late])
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


async def test_deadline_cancels_the_handler(bench: Bench, slack: int) -> None:
    await bench.call("echo")(b"", timeout=20)  # connects, so that the next call arrives in time
    error = await failure(bench.call("wait")(b"", timeout=0.5 * slack))
    assert error.status_code is grpc.StatusCode.DEADLINE_EXCEEDED
    async with asyncio.timeout(20):
        assert await bench.service.ended == "cancelled"


async def test_client_that_does_not_read_holds_up_its_handler(bench: Bench) -> None:
    call = bench.channel.unary_stream("/test.Test/endless")(b"")
    await call.read()
    written = -1
    while written != bench.service.written:
        written = bench.service.written
        await asyncio.sleep(0.2)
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
        seen = -1
        while seen != sent:
            seen = sent
            await asyncio.sleep(0.2)
        assert seen < 500
        # Other calls of the same connection are not held up.
        assert await bench.call("echo")(b"x" * MIB, timeout=20)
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


async def test_cancelled_stream_ends_after_the_cleanup_of_its_handler() -> None:
    class SlowClient(Recorder):
        def write(self, _: int, message: bytes, *, reports: bool) -> None:
            if reports:
                must_wait.set()

    async def endless(request: bytes, context: Context) -> AsyncIterator[bytes]:
        try:
            while True:
                yield bytes(64 * KIB)
        finally:
            for _ in range(10):
                await asyncio.sleep(0)
            cleaned.set()

    must_wait, cleaned = asyncio.Event(), asyncio.Event()
    handler = grpc.stream_stream_rpc_method_handler(cast("Any", endless))
    service = grpc.method_handlers_generic_handler("test.Test", {"endless": handler})
    request = Request("/test.Test/endless", (), "identity", True)
    call = ServerCall(cast("Any", SlowClient()), 1, request, None, MESSAGE_BYTES_MAX)
    call.add_message(b"")
    call.task = asyncio.get_running_loop().create_task(call.serve([service]))
    async with asyncio.timeout(20):
        await must_wait.wait()
        call.close()
        await asyncio.wait([call.task])
    assert cleaned.is_set()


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


async def test_call_that_does_not_end_is_cancelled_when_the_server_stops(bench: Bench) -> None:
    async with asyncio.TaskGroup() as tasks:
        call = tasks.create_task(failure(bench.call("wait")(b"")))
        assert await bench.call("echo")(b"", timeout=20) == b""
        await bench.server.stop(0.05)
    assert call.result().status_code is grpc.StatusCode.UNAVAILABLE


@pytest.mark.parametrize("is_first", [True, False])
async def test_call_that_is_on_its_way_when_the_server_stops_is_served(
    bench: Bench, is_first: bool
) -> None:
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
    monkeypatch.setattr(connections, "_CLOSE_S", 20.0)
    begun = asyncio.Event()
    begin = partial(asyncio.get_running_loop().call_soon_threadsafe, begun.set)
    async with asyncio.TaskGroup() as tasks:
        reading = tasks.create_task(asyncio.to_thread(_read_slowly, bench.server.address, begin))
        await begun.wait()
        await bench.server.stop(20)
    kinds = [kind for kind, call, _ in client.frames(reading.result()) if call == 1]
    # The headers, the message and the status.
    assert (kinds[0], kinds[1], kinds[-1]) == (client.HEADERS, client.DATA, client.HEADERS)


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


async def test_silent_client_is_disconnected(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", bench.server.address.port)
    writer.write(client.BEGINNING)
    assert await reader.read(9)  # the settings
    (connection,) = (
        each
        for each in bench.server._clients.connections
        if each.peer.endswith(f":{writer.get_extra_info('sockname')[1]}")
    )
    for _ in range(protocol._SILENT_CHECKS_MAX + 1):
        connection.check_alive()
    async with asyncio.timeout(20):
        with contextlib.suppress(ConnectionError):
            while await reader.read(1000):
                pass
    writer.close()


async def test_other_protocols_are_refused_and_http1_learns_what_the_port_serves(
    bench: Bench,
) -> None:
    assert b"HTTP/1" not in await asyncio.to_thread(
        _exchange, bench.server.address, b"SSH-2.0-a\r\n"
    )
    request = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"
    answer = await asyncio.to_thread(_exchange, bench.server.address, request)
    assert answer.startswith(b"HTTP/1.1 505 ")
    head, _, text = answer.partition(b"\r\n\r\n")
    assert b"Content-Length: %d\r\n" % len(text) in head
    assert text.startswith(b"This port serves gRPC.")


def _exchange(address: Address, data: bytes) -> bytes:
    with socket.create_connection((address.host, address.port), 20) as client:
        client.sendall(data)
        answer = b""
        while part := client.recv(10_000):
            answer += part
    return answer


@pytest.mark.parametrize(
    ("method", "content_type"),
    [(b"GET", b""), (b"POST", b"application/json"), (b"POST", b"application/grpc-web+proto")],
)
async def test_request_that_is_not_grpc_has_http_status_415(
    bench: Bench, method: bytes, content_type: bytes
) -> None:
    request = client.request(1, method=method, content_type=content_type)
    headers, text = await asyncio.to_thread(_answer, bench.server.address, request)
    assert headers[0] == client.HEADERS
    assert b"415" in headers[1]
    assert text[0] == client.DATA
    assert text[1].startswith(b"This port serves gRPC.")


async def test_answer_to_a_head_request_has_no_content(bench: Bench) -> None:
    request = client.request(1, method=b"HEAD", content_type=b"")
    frames = await asyncio.to_thread(_answer, bench.server.address, request)
    assert [kind for kind, _ in frames] == [client.HEADERS, client.RST_STREAM]


def _answer(address: Address, request: bytes) -> list[tuple[int, bytes]]:
    """Return kind and content of the frames of call 1, up to the one after the headers."""
    with socket.create_connection((address.host, address.port), 20) as connection:
        connection.sendall(client.BEGINNING + request)
        data = b""
        while True:
            data += connection.recv(10_000)
            frames = [(kind, content) for kind, call, content in client.frames(data) if call == 1]
            if len(frames) == 2:
                return frames


def test_missing_library_is_an_error_that_names_its_package(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(http2, "_LIBRARY", tmp_path / "missing.so")
    with pytest.raises(StartupError, match="apt install libnghttp2-14"):
        http2.load_library.__wrapped__()
