"""Each interface tells its reader where the node has dropped output."""

import asyncio
import pickle
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.docker import output as docker_output
from prism_cli.docker.box import Box
from prism_cli.docker.container import Container
from prism_cli.docker.routes import streams
from prism_cli.ssh.session import CommandSession
from prism_client import AsyncPrism, AsyncSandbox, OutputLostError, Prism, PrismError
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.streams.execs import ExecStream
from prism_client.integrations.mcp import expose_at_gateway
from prism_client.integrations.mcp.tools import Tools
from prism_gateway.e2b.envd import processes
from prism_gateway.e2b.envd.call import SandboxCall
from prism_gateway.rest.calls import Call
from prism_gateway.rest.routes import read_routes
from prism_gateway.rest.sockets import SocketCall
from tests.cli.runners import Run
from tests.rigs.fakes.prism import BROKEN, FakePrism

STARTED = pb.ExecResponse(started={"exec_id": "ex-1"})
#: The command has written "one\ntwo\nthree\nfour\n". The 5 bytes "o\nthr" are lost.
BEFORE = pb.ExecResponse(output={"sequence": 6, "stream": 1, "data": b"one\ntw"})
AFTER = pb.ExecResponse(output={"sequence": 19, "stream": 1, "data": b"ee\nfour\n"})
EXIT = pb.ExecResponse(exit={"exit_code": 0})
NOTICE = "5 bytes of output are no longer stored"


@dataclass
class Reader:
    """Reads a command with a gap. `shown` is all that its user sees, in order."""

    address: str
    sandbox: AsyncSandbox
    shown: bytes = b""

    @property
    def connection(self) -> Any:
        return self.sandbox._connection  # noqa: SLF001

    def show(self, data: bytes) -> None:
        self.shown += data

    async def docker_stream(self, start: pb.ExecStart) -> ExecStream:
        box = Mock(reference=SandboxRef(self.connection, self.sandbox.id), _groups=[])
        return await Box.start_exec(box, start)


@pytest.fixture
async def reader(fake: FakePrism) -> AsyncIterator[Reader]:
    fake.Exec = fake.AttachExec = lambda *_: [STARTED, BEFORE, AFTER, EXIT]
    async with AsyncPrism(fake.address) as prism:
        yield Reader(fake.address, await prism.create(name="web"))


async def sdk(it: Reader) -> None:
    async for output in await it.sandbox.start_exec("work"):
        it.show(output.data)


async def sync_sdk(it: Reader) -> None:
    def read() -> None:
        with Prism(it.address) as prism:
            for output in prism.create().attach("ex-1"):
                it.show(output.data)

    await asyncio.to_thread(read)


async def e2b(it: Reader, **fields: object) -> None:
    call = SandboxCall(SandboxRef(it.connection, "web"), user="")
    async for message in processes.start(call, {"process": {"cmd": "work"}, **fields}):
        for name in (data := message["event"].get("data", {})):
            it.show(data[name])


async def e2b_terminal(it: Reader) -> None:
    await e2b(it, pty={"size": {"rows": 24, "cols": 80}})


async def ssh(it: Reader, terminal: tuple[int, int] | None = None) -> int:
    session = Mock(stdout=Mock(write=it.show, drain=AsyncMock()), _terminal=terminal)
    session._print_error = lambda text: it.show(text.encode())  # noqa: SLF001
    process = await it.sandbox.start_exec("work")
    return int(await vars(CommandSession)["_send_output"](session, process))


async def ssh_terminal(it: Reader) -> int:
    return await ssh(it, (24, 80))


async def docker_exec(it: Reader) -> int:
    start = pb.ExecStart(argv=["work"])
    execution = Mock(stream=await it.docker_stream(start), start=start, streams={1, 2})
    execution.container.status = "running"
    send = AsyncMock(side_effect=lambda _, data: it.show(data))
    box = Mock(pull_mounts_after_exec=AsyncMock(return_value=[]))
    await streams._finish(Mock(), execution, box, send)  # noqa: SLF001
    return int(execution.exit_code)


async def docker_run(it: Reader) -> int:
    start = pb.ExecStart(argv=["work"])
    settings = Mock(config={"Labels": {}, "Image": "a"}, is_auto_removed=False)
    box = AsyncMock(pull_mounts_at_exit=AsyncMock(return_value=[]))
    async with asyncio.TaskGroup() as tasks:
        container = Container(Mock(spawn=tasks.create_task), "web", settings, ("a", "a", 0))
        vars(container).update(_end_run=Mock(return_value=False), _check_health=AsyncMock())
        await container._run(box, start, await it.docker_stream(start), [])  # noqa: SLF001
    it.show(b"".join(each.data for each in container.output.log))
    return container.exit_code


def _attach_call(it: Reader, after: int = 0) -> Call:
    route = next(each for each in read_routes() if each.rpc.name == "AttachExec")
    request = pb.AttachExecRequest(start={"sandbox": "web", "after_sequence": after})
    return Call(connection=it.connection, route=route, requests=[request])


async def rest(it: Reader) -> None:
    async for response in _attach_call(it).responses():
        it.show(response.output.data)


async def rest_socket(it: Reader) -> None:
    events: asyncio.Queue[dict[str, str]] = asyncio.Queue()
    events.put_nowait({"type": "websocket.receive", "text": '{"start": {}}'})
    socket = SocketCall(_attach_call(it), [("start.sandbox", b"web")], is_binary=True)
    send = AsyncMock(side_effect=lambda message: it.show(message.get("bytes", b"")))
    await socket._forward(events.get, send)  # noqa: SLF001


@pytest.mark.parametrize("read", [sdk, sync_sdk, e2b, rest, rest_socket])
async def test_a_program_gets_an_error_at_the_gap(
    reader: Reader, read: Callable[[Reader], Awaitable[None]]
) -> None:
    with pytest.raises(PrismError, match=NOTICE) as raised:
        await read(reader)
    assert raised.value.reason == "OUTPUT_LOST"
    assert reader.shown == b"one\ntw"
    assert raised.value.origin == "caller"


@pytest.mark.parametrize(
    ("read", "status"),
    [(e2b_terminal, None), (ssh_terminal, 0), (docker_exec, 255), (docker_run, 255)],
)
async def test_a_notice_stands_in_the_gap(
    reader: Reader, read: Callable[[Reader], Awaitable[int | None]], status: int | None
) -> None:
    assert await read(reader) == status
    before, _, after = reader.shown.decode().partition(NOTICE)
    assert before.startswith("one\ntw")
    assert "four" not in before
    assert "ee\nfour\n" in after


async def test_rest_continues_where_its_error_says(reader: Reader, fake: FakePrism) -> None:
    with pytest.raises(PrismError) as raised:
        await rest(reader)
    fake.AttachExec = lambda *_: [STARTED, AFTER, EXIT]
    call = _attach_call(reader, int(raised.value.metadata["after_sequence"]))
    assert [each async for each in call.responses()] == [STARTED, AFTER, EXIT]


async def test_a_stream_that_reads_from_its_start_says_so(reader: Reader, fake: FakePrism) -> None:
    """Otherwise the node would wait for it for only a limited time."""

    def after_the_report(_: object, requests: Any) -> Any:
        yield STARTED
        yield pb.ExecResponse(exit={"exit_code": int(next(requests).reading)})

    fake.Exec = after_the_report
    stream = ExecStream(reader.connection, "web", pb.ExecStart(), skips_unread=True)
    await stream.open()
    assert await stream.receive() == pb.ExecExit(exit_code=1)
    stream.close()


async def test_ssh_without_a_terminal_ends_at_the_gap(reader: Reader) -> None:
    assert await ssh(reader) == 255
    assert NOTICE in reader.shown.decode()
    assert b"four" not in reader.shown


@pytest.mark.usefixtures("reader")
async def test_prismctl_tells_of_the_gap_and_fails_if_it_has_started_the_command(cli: Run) -> None:
    started = await asyncio.to_thread(cli, "exec", "web", "work", status=125)
    assert "the command ended with status 0" in started.stderr.decode()
    attached = await asyncio.to_thread(cli, "sandbox", "attach", "-i", "web", "ex-1")
    assert NOTICE in attached.stderr.decode()


async def test_mcp_tells_the_model_where_output_is_missing(reader: Reader) -> None:
    tools = Tools(lambda: reader.connection, expose_at_gateway)
    summary = await tools.run_command("web", "work")
    assert summary.startswith("one\ntw\n[5 bytes are left out here")
    assert summary.endswith("]\nee\nfour\n[exit status 0]")
    assert (await tools.read_output("web", "ex-1")).endswith("start=6]")
    page = await tools.read_output("web", "ex-1", 6)
    assert page == "[5 bytes of older output are no longer stored]\nee\nfour\n[exit status 0]"


async def test_lines_has_no_line_that_was_never_printed(reader: Reader) -> None:
    process = await reader.sandbox.start_exec("work")
    lines = process.lines()
    assert await anext(lines) == "one"
    with pytest.raises(OutputLostError):
        await anext(lines)
    assert [each async for each in process.lines()] == ["four"]
    assert process.exit_code == 0


async def test_a_result_has_only_the_output_after_the_gap(reader: Reader) -> None:
    with pytest.raises(OutputLostError) as raised:
        await reader.sandbox.exec("work")
    error = pickle.loads(pickle.dumps(raised.value))
    assert error.missed_bytes == 5
    assert error.result.stdout == "ee\nfour\n"
    limited = await reader.sandbox.exec("work", output_limit=100)
    assert limited.stdout == "ee\nfour\n"
    assert limited.is_truncated


async def test_the_end_of_a_block_leaves_the_gap_for_a_later_reader(
    reader: Reader, fake: FakePrism
) -> None:
    fake.KillExec = lambda _: pb.ExecInfo()
    async with reader.sandbox.start_exec("work") as process:
        pass
    with pytest.raises(OutputLostError):
        await process.wait()


async def test_deleted_output_is_a_gap(reader: Reader, fake: FakePrism) -> None:
    fake.AttachExec = lambda *_: [STARTED, pb.ExecResponse(output={"sequence": 5}), EXIT]
    with pytest.raises(OutputLostError, match=NOTICE):
        await (await reader.sandbox.attach("ex-1")).wait()


async def test_a_gap_after_a_broken_connection_is_a_fault_of_the_cluster(
    reader: Reader, fake: FakePrism
) -> None:
    def breaking(*_: object) -> Any:
        yield from (STARTED, BEFORE)
        raise BROKEN

    fake.Exec = breaking
    with pytest.raises(OutputLostError) as raised:
        await sdk(reader)
    assert raised.value.origin == "cluster"


@pytest.mark.parametrize(
    ("query", "is_told"),
    [({}, True), ({"tail": "999"}, True), ({"until": "1"}, True), ({"tail": "1"}, False)],
)
async def test_docker_logs_says_that_its_beginning_is_missing(
    monkeypatch: pytest.MonkeyPatch, query: dict[str, str], is_told: bool
) -> None:
    monkeypatch.setattr(docker_output, "_LOG_BYTES_MAX", 400)
    output = docker_output.Output()
    for data in (b"one\n", b"two\n", b"three\n"):
        await output.add(docker_output.STDOUT, data)
    settings = Mock(config={"Tty": True}, log_config={"Type": "local"})
    container = Mock(output=output, settings=settings)
    call = Mock(flag="stdout".__eq__, text=lambda name: query.get(name, ""), write=AsyncMock())
    await streams.logs(Mock(container=lambda _: container), call, "web")
    first = call.write.call_args_list[0].args[0]
    assert (b"4 bytes of older output are no longer stored" in first) is is_told


async def test_an_e2b_client_that_never_reads_releases_the_command_until_it_reads(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(processes, "_UNREAD_S", 0)
    states: asyncio.Queue[bool] = asyncio.Queue()
    stream = AsyncMock(set_reading=states.put_nowait, close=Mock())
    stream.receive.return_value = BEFORE.output
    messages: Any = processes._follow(Mock(), stream, has_terminal=False)  # noqa: SLF001
    await anext(messages)
    await anext(messages)
    assert await states.get() is False
    await anext(messages)
    assert await states.get() is True
    await messages.aclose()
