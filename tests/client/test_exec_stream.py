"""The stream of one command, over broken connections."""

import asyncio
import gc
import itertools
import sys
import threading
from collections.abc import AsyncIterator
from contextlib import aclosing, nullcontext
from dataclasses import replace
from types import FrameType
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client import AsyncExec, Exec, WrongStateError
from prism_client.aio.connection import Connection
from prism_client.aio.streams import execs, requests
from prism_client.aio.streams.execs import ExecStream
from prism_client.aio.streams.requests import RequestStream
from prism_client.config import ClientConfig
from prism_client.errors import ClientError
from prism_client.sync import event_loop
from prism_contract.errors import DeadlineError, SandboxSavedError
from prism_contract.rpc import call_end
from tests.rigs.fakes import prism as fake_prism
from tests.rigs.fakes.prism import BROKEN, FakePrism
from tests.rigs.waiting import until


def _idle() -> AsyncMock:
    """Return a connection whose calls do nothing."""
    return AsyncMock(reporting_if_raised=nullcontext)


@pytest.fixture
async def connection(fake: FakePrism, config: ClientConfig) -> AsyncIterator[Connection]:
    fake.put("web")
    connection = Connection(config)
    yield connection
    await connection.close()


def start_of(*argv: str) -> pb.ExecStart:
    return pb.ExecStart(sandbox="web", request_id="r", argv=argv, stdin=True)


async def test_input_arrives_once_over_broken_connections(
    fake: FakePrism, connection: Connection
) -> None:
    fake.counts_input = True
    fake.breaks.extend((number, BROKEN) for number in (3, 1, 4, 2))
    stream = ExecStream(connection, "web", start_of("cat"))
    await stream.open()
    lines = [b"%d\n" % number for number in range(200)]

    async def send() -> None:
        for line in lines:
            await stream.send_input(line)
        await stream.end_input()

    sending = asyncio.gather(send())
    output = b""
    while isinstance(received := await stream.receive(), pb.ExecOutput):
        output += received.data
    await sending
    assert output == b"".join(lines)
    assert len(fake.requests("AttachExec")) == 4


@pytest.mark.parametrize("may_lose_input", [False, True])
async def test_input_that_may_be_lost_is_an_error_or_a_notice(
    fake: FakePrism, connection: Connection, may_lose_input: bool
) -> None:
    fake.breaks.append((1, BROKEN))
    notices: list[str] = []
    stream = ExecStream(
        connection,
        "web",
        start_of("cat"),
        may_lose_input=may_lose_input,
        on_notice=notices.append,
    )
    await stream.open()
    await stream.send_input(b"some")
    output = await stream.receive()
    assert isinstance(output, pb.ExecOutput)
    assert output.data == b"some"
    if may_lose_input:
        await stream.end_input()
        assert isinstance(await stream.receive(), pb.ExecExit)
        assert notices == ["the connection broke; the last input may be missing"]
    else:
        for _ in range(2):  # each task that uses the stream gets the error
            with pytest.raises(ClientError) as caught:
                await stream.receive()
            assert caught.value.reason == "INPUT_INCOMPLETE"


@pytest.mark.parametrize("is_long_before_break", [False, True])
async def test_a_late_reconnection_does_not_hide_that_input_may_be_lost(
    fake: FakePrism,
    connection: Connection,
    monkeypatch: pytest.MonkeyPatch,
    is_long_before_break: bool,
) -> None:
    clock = Mock(**{"monotonic.return_value": 0.0})
    for module in (execs, requests, call_end):
        monkeypatch.setattr(module, "time", clock)
    fake.breaks.append((2, SandboxSavedError("the command is saved with its sandbox")))
    stream = ExecStream(connection, "web", start_of("cat"))
    await stream.open()
    await stream.send_input(b"some")
    await stream.receive()
    if is_long_before_break:
        clock.monotonic.return_value += 60
    [command] = fake.execs.values()
    command.receive(pb.ExecRequest(stdin=b"of another client"))
    await stream.receive()
    await until(lambda: stream._opened().has_ended)  # noqa: SLF001
    clock.monotonic.return_value += 3600
    command.receive(pb.ExecRequest(stdin_eof={}))
    if is_long_before_break:
        assert isinstance(await stream.receive(), pb.ExecExit)
    else:
        with pytest.raises(ClientError) as caught:
            await stream.receive()
        assert caught.value.reason == "INPUT_INCOMPLETE"


async def test_input_that_was_not_sent_yet_is_not_lost(
    fake: FakePrism, connection: Connection
) -> None:
    fake.breaks.append((0, BROKEN))
    stream = ExecStream(connection, "web", start_of("cat"))
    await stream.open()
    receiving = asyncio.gather(stream.receive())
    await asyncio.to_thread(fake.wait_for_call, "AttachExec")
    await stream.send_input(b"later")
    assert await receiving == [
        pb.ExecOutput(sequence=5, stream=pb.OUTPUT_STREAM_STDOUT, data=b"later")
    ]
    stream.close()


async def test_command_that_does_not_start_in_time_is_an_error_and_no_cancellation(
    fake: FakePrism, config: ClientConfig, monkeypatch: pytest.MonkeyPatch, slack: int
) -> None:
    fake.put("web")
    is_over = threading.Event()
    connection = Connection(replace(config, timeout_s=0.3 * slack))
    start = fake_prism.FakeExec
    monkeypatch.setattr(fake_prism, "FakeExec", lambda *it: is_over.wait() and start(*it))
    try:
        with pytest.raises(ClientError, match="did not start the command"):
            await ExecStream(connection, "web", start_of("echo"), only_receives=True).open()
        assert not asyncio.current_task().cancelling()
    finally:
        is_over.set()
        await connection.close()


@pytest.mark.parametrize("reader", ["lines", "wait", "communicate"])
async def test_a_reader_that_stops_early_leaves_the_other_output(reader: str) -> None:
    received = asyncio.Queue[object]()
    received.put_nowait(Mock(stream=pb.OUTPUT_STREAM_STDERR, data=b"a\nb\n"))
    send_input = AsyncMock(side_effect=ClientError("broken"))
    stream = Mock(receive=received.get, send_input=send_input)
    process = AsyncExec(_idle(), "web", stream)
    if reader == "lines":
        assert await anext(process.lines()) == "a"
    elif reader == "wait":
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(process.wait(), 0.001)
    else:
        with pytest.raises(ClientError):
            await process.communicate("input")
    received.put_nowait(pb.ExecExit())
    assert (await process.wait()).stderr == ("b\n" if reader == "lines" else "a\nb\n")


async def test_a_command_can_be_used_after_a_wait_has_timed_out(connection: Connection) -> None:
    stream = ExecStream(connection, "web", start_of("cat"))
    await stream.open()
    process = AsyncExec(connection, "web", stream)
    for _ in range(2):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(process.wait(), 0.001)
    assert (await process.communicate("input")).stdout == "input"


async def test_the_end_of_a_block_leaves_the_unread_output() -> None:
    received = asyncio.Queue[object]()
    for data in (b"a\nb", b"c\n", b"d\n"):
        received.put_nowait(pb.ExecOutput(data=data))
    received.put_nowait(pb.ExecExit(signal=9))
    stream = Mock(receive=received.get, exec_id="ex-1")
    async with AsyncExec(_idle(), "web", stream) as process:
        assert await anext(process.lines()) == "a"
    assert process.exit_code == 137
    assert (await process.wait()).stdout == "bc\nd\n"


def _printing(*pieces: bytes) -> Exec:
    """Return a sync command that has this output."""
    received = [*(pb.ExecOutput(data=data) for data in pieces), pb.ExecExit()]
    return Exec(AsyncExec(_idle(), "web", Mock(receive=AsyncMock(side_effect=received))))


def test_sync_lines_wait_for_the_loop_once_for_each_piece(monkeypatch: pytest.MonkeyPatch) -> None:
    loop = event_loop.current()
    monkeypatch.setattr(loop, "run", run := Mock(wraps=loop.run))
    lines = [*_printing(b"a\r\n" * 1000, b"\xff\r\r\n\nb\r").lines()]
    assert lines == [*"a" * 1000, "\ufffd\r", "", "b\r"]
    assert run.call_count <= 5


def test_other_readers_continue_where_sync_lines_are() -> None:
    process = _printing(b"a\nb\nc\n\xff\r\nd", b"e\nf\n")
    first = process.lines()
    assert next(first) == "a"
    assert next(process.lines()) == "b"
    assert next(first) == "c"
    assert next(iter(process)).data == b"\xff\r\nd"
    assert process.wait().stdout == "e\nf\n"
    assert [*first] == []


async def test_a_closed_iterator_leaves_its_lines_for_the_next_reader() -> None:
    stream = Mock(receive=AsyncMock(side_effect=[pb.ExecOutput(data=b"a\nb\nc"), pb.ExecExit()]))
    process = AsyncExec(_idle(), "web", stream)
    lines: Any = process.lines()
    async with aclosing(lines):
        assert await anext(lines) == "a"
    stream.set_reading.assert_called_with(False)
    assert await anext(lines, None) is None
    assert [line async for line in process.lines()] == ["b", "c"]


@pytest.mark.parametrize("read", [Exec.lines, Exec.__iter__])
def test_ctrl_c_at_any_point_of_a_sync_iteration_loses_nothing(read: Any) -> None:
    pieces = (b"a\nb\nc", b"d\n", b"e\nf")
    expected = [*read(_printing(*pieces))]

    def interrupt(frame: FrameType, event: str, _argument: object) -> None:
        # Python handles signals after a call of C code, and at the start of a function.
        caller = frame.f_back if event == "call" and frame.f_code.co_name == "__eq__" else None
        place = frame if event == "c_return" else caller
        if place and "prism_client" in place.f_code.co_filename and next(returns) == point:
            raise KeyboardInterrupt

    for point in itertools.count():  # noqa: B007 - `interrupt` reads it
        returns = itertools.count()
        process = _printing(*pieces)
        items = read(process)
        seen: list[object] = []
        gc.disable()  # a finalizer would swallow the interrupt
        try:
            sys.setprofile(interrupt)
            seen.extend(items)
            break
        except KeyboardInterrupt:
            seen.extend(read(process))
        finally:
            sys.setprofile(None)
            gc.enable()
            assert seen == expected
    assert point > 3


async def test_a_wait_after_a_disconnect_is_an_error_and_no_cancellation(
    connection: Connection,
) -> None:
    stream = ExecStream(connection, "web", start_of("cat"))
    await stream.open()
    process = AsyncExec(connection, "web", stream)

    async def disconnect_in_block() -> None:
        async with process:
            process.disconnect()

    assert [*await asyncio.gather(disconnect_in_block(), return_exceptions=True)] == [None]
    (error,) = await asyncio.gather(process.wait(), return_exceptions=True)
    assert isinstance(error, WrongStateError)


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_disconnect_does_not_cancel_a_task_that_waits(
    connection: Connection, is_cancelled: bool
) -> None:
    stream = ExecStream(connection, "web", start_of("cat"))
    await stream.open()
    process = AsyncExec(connection, "web", stream)
    waiting = asyncio.gather(process.wait())
    await process.write("input")  # the other task begins to wait meanwhile
    process.disconnect()
    if is_cancelled:
        waiting.cancel()
    with pytest.raises(asyncio.CancelledError if is_cancelled else WrongStateError):
        await waiting


async def test_input_after_a_disconnect_does_not_attach_again(
    fake: FakePrism, connection: Connection
) -> None:
    stream = ExecStream(connection, "web", start_of("cat"))
    await stream.open()
    process = AsyncExec(connection, "web", stream)
    process.disconnect()
    for send in (process.write("input"), process.close_stdin(), process.resize(24, 80)):
        with pytest.raises(WrongStateError):
            await send
    assert not fake.requests("AttachExec")


async def test_a_command_that_outlasts_its_block_is_named_in_the_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("prism_client.aio.exec.wait_for", lambda it, _: asyncio.wait_for(it, 0.001))
    stream = Mock(receive=asyncio.Event().wait, exec_id="ex-1")
    with pytest.raises(DeadlineError, match="command ex-1"):
        async with AsyncExec(_idle(), "web", stream):
            pass


async def test_each_outage_of_a_silent_command_gets_its_own_timeout(
    fake: FakePrism, connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = Mock(monotonic=Mock(return_value=0.0))
    for module in ("failures", "aio.streams.execs"):
        monkeypatch.setattr(f"prism_client.{module}.time", clock)
    read = RequestStream.read

    async def read_for_an_hour(call: RequestStream) -> object:
        clock.monotonic.return_value += 3600 if call.has_answered else 0
        return await read(call)

    monkeypatch.setattr(RequestStream, "read", read_for_an_hour)
    fake.breaks.extend([(0, BROKEN), (0, BROKEN)])
    stream = ExecStream(connection, "web", start_of("echo"))
    await stream.open()
    assert (await AsyncExec(connection, "web", stream).wait()).exit_code == 0


@pytest.mark.parametrize("step", ["discard_link", "route"])
async def test_a_disconnect_ends_a_reconnection(
    fake: FakePrism, connection: Connection, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    fake.breaks.append((0, BROKEN))
    stream = ExecStream(connection, "web", start_of("echo"))
    await stream.open()
    process = AsyncExec(connection, "web", stream)
    method = getattr(connection, step)

    def disconnect_first(argument: object) -> object:
        process.disconnect()
        return method(argument)

    monkeypatch.setattr(connection, step, disconnect_first)
    with pytest.raises(WrongStateError):
        await process.wait()
    assert not stream.is_connected


@pytest.mark.parametrize("cancelled", ["write", "wait"])
async def test_a_cancelled_write_or_wait_does_not_cancel_the_other_one(
    fake: FakePrism, connection: Connection, cancelled: str
) -> None:
    fake.counts_input = True
    stream = ExecStream(connection, "web", start_of("cat"))
    await stream.open()
    process = AsyncExec(connection, "web", stream)
    tasks = {
        "wait": asyncio.gather(process.wait()),
        "write": asyncio.gather(process.write("input")),
    }
    asyncio.get_running_loop().call_soon(tasks[cancelled].cancel)
    with pytest.raises(asyncio.CancelledError):
        await tasks.pop(cancelled)
    await process.close_stdin()
    (other,) = await asyncio.gather(*tasks.values(), return_exceptions=True)
    assert not isinstance(other, BaseException)
    stream.close()
