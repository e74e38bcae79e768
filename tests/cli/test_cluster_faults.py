"""No interface gives a result for a command that the cluster has spoiled (docs/adr/0235)."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass
from unittest.mock import AsyncMock, Mock

import pytest
from mcp import Client
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.docker.container import Container
from prism_cli.docker.routes import streams
from prism_cli.ssh.session import CommandSession
from prism_client import AsyncPrism, AsyncSandbox, ClusterFaultError, PrismError
from prism_client.aio.connection import Connection
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.streams.execs import ExecStream
from prism_client.integrations.faults import FaultLatch
from prism_client.integrations.mcp import create_server, expose_at_gateway
from prism_client.integrations.mcp.tools import Tools
from prism_contract.causes import Condition
from prism_contract.errors import SandboxGoneError
from prism_gateway.e2b.envd import processes
from prism_gateway.e2b.envd.call import SandboxCall
from prism_gateway.rest.calls import Call
from prism_gateway.rest.routes import read_routes
from prism_gateway.rest.sockets import SocketCall
from tests.cli.runners import Run
from tests.rigs.fakes.frameworks import load
from tests.rigs.fakes.prism import FakePrism

EXITS = [
    pb.ExecExit(exit_code=0, reason="DATA_UNAVAILABLE"),
    pb.ExecExit(exit_code=124, reason="LEASE_EXPIRED"),
    pb.ExecExit(exit_code=137, signal=9, reason="NODE_OVERLOADED"),
    pb.ExecExit(reason="NODE_LOST"),  # there is no exit: the stream ends with an error
]


@dataclass
class Spoiled:
    """A sandbox whose commands all end for a fault of the cluster."""

    prism: AsyncPrism
    sandbox: AsyncSandbox
    reason: str

    @property
    def connection(self) -> Connection:
        return self.sandbox._connection  # noqa: SLF001

    @property
    def start(self) -> pb.ExecStart:
        return pb.ExecStart(sandbox=self.sandbox.id, argv=["work"])

    async def stream(self) -> ExecStream:
        stream = ExecStream(self.connection, self.sandbox.id, self.start)
        await stream.open()
        return stream

    def rest_call(self, name: str, *requests: pb.ExecRequest) -> Call:
        route = next(it for it in read_routes() if it.rpc.name == name)
        return Call(connection=self.connection, route=route, requests=requests)


@pytest.fixture(params=EXITS, ids=lambda it: it.reason)
async def spoiled(request: pytest.FixtureRequest, fake: FakePrism) -> AsyncIterator[Spoiled]:
    def respond(*_: object) -> Iterator[pb.ExecResponse]:
        yield pb.ExecResponse(started={"exec_id": "ex-1"})
        yield pb.ExecResponse(output={"sequence": 2, "data": b"0\n"})
        if request.param.reason == "NODE_LOST":
            raise Condition("web", "LOST", "NODE_LOST").explain(SandboxGoneError("web is LOST"))
        yield pb.ExecResponse(exit=request.param)

    fake.Exec = fake.AttachExec = respond
    async with AsyncPrism(fake.address) as prism:
        yield Spoiled(prism, await prism.create(name="web"), request.param.reason)


async def sdk_exec(it: Spoiled) -> object:
    return await it.sandbox.exec("work")


async def sdk_wait(it: Spoiled) -> object:
    return await (await it.sandbox.attach("ex-1")).wait()


async def sdk_iteration(it: Spoiled) -> object:
    return [each async for each in await it.sandbox.start_exec("work")]


async def sdk_lines(it: Spoiled) -> object:
    return [each async for each in (await it.sandbox.start_exec("work")).lines()]


async def sdk_rollout(it: Spoiled) -> object:
    async def play(sandbox: AsyncSandbox) -> float:
        return (await sandbox.exec("work")).exit_code

    return await it.prism.rollout(play, attempts=2)


async def rest(it: Spoiled) -> object:
    return [each async for each in it.rest_call("Exec", pb.ExecRequest(start=it.start)).responses()]


async def rest_socket(it: Spoiled) -> object:
    events: asyncio.Queue[dict[str, str]] = asyncio.Queue()
    events.put_nowait({"type": "websocket.receive", "text": '{"start": {"argv": ["work"]}}'})
    socket = SocketCall(it.rest_call("Exec"), [("start.sandbox", b"web")], is_binary=False)
    return await socket._forward(events.get, AsyncMock())  # noqa: SLF001


async def e2b(it: Spoiled) -> object:
    call = SandboxCall(SandboxRef(it.connection, "web"), user="")
    return [each async for each in processes.start(call, {"process": {"cmd": "work"}})]


async def mcp(it: Spoiled) -> object:
    return await Tools(lambda: it.connection, expose_at_gateway).run_command("web", "work")


async def integration(it: Spoiled) -> None:
    latch = FaultLatch()
    with pytest.raises(ClusterFaultError), latch.guard():
        await it.sandbox.exec("work")
    latch.check()


@pytest.mark.parametrize(
    "run",
    [
        *(sdk_exec, sdk_wait, sdk_iteration, sdk_lines, sdk_rollout),
        *(rest, rest_socket, e2b, mcp, integration),
    ],
)
async def test_a_spoiled_command_is_an_error_of_the_cluster(
    spoiled: Spoiled, run: Callable[[Spoiled], Awaitable[object]]
) -> None:
    with pytest.raises(PrismError) as raised:
        await run(spoiled)
    assert (raised.value.cause or raised.value.reason) == spoiled.reason
    assert raised.value.origin == "cluster"


@pytest.mark.parametrize("spoiled", EXITS[:-1], ids=lambda it: it.reason, indirect=True)
async def test_the_error_has_the_output_and_the_command_has_no_status(spoiled: Spoiled) -> None:
    async with spoiled.sandbox.start_exec("work") as process:
        with pytest.raises(PrismError) as raised:
            await process.wait()
    assert vars(raised.value)["result"].stdout == "0\n"
    assert process.exit_code is None


async def test_prismctl_ends_with_its_own_status(spoiled: Spoiled, cli: Run) -> None:
    done = await asyncio.to_thread(cli, "exec", "web", "work", status=125)
    assert done.stdout == b"0\n"
    assert spoiled.reason in done.stderr.decode()


async def test_mcp_reports_an_error_of_the_tool(spoiled: Spoiled) -> None:
    async with Client(create_server(lambda: spoiled.connection, expose_at_gateway)) as client:
        result = await client.call_tool("run_command", {"sandbox": "web", "command": "work"})
    assert result.is_error
    assert spoiled.reason in str(result.content)


async def test_nemo_gym_cannot_score_the_rollout(spoiled: Spoiled) -> None:
    module = load("nemo_gym.py", Mock(SandboxHandle=Mock), "nemo_gym.sandbox.providers.base")
    provider = module["PrismProvider"]()
    handle = Mock(raw=module["_Rollout"](created=spoiled.sandbox))
    with pytest.raises(ClusterFaultError):
        await provider.exec(handle, "work")
    with pytest.raises(module["SpoiledRollout"]) as raised:
        await provider.close(handle)
    assert not isinstance(raised.value, Exception)  # its servers would ignore that


async def test_ssh_ends_with_its_own_status(spoiled: Spoiled) -> None:
    session = Mock(stdout=Mock(drain=AsyncMock()))
    process = await spoiled.sandbox.start_exec("work")
    assert await vars(CommandSession)["_send_output"](session, process) == 255
    assert spoiled.reason in str(session.mock_calls)


async def test_docker_exec_ends_with_the_status_of_a_loss(spoiled: Spoiled) -> None:
    execution = Mock(stream=await spoiled.stream(), start=spoiled.start, streams=set())
    execution.container.status = "running"
    send = AsyncMock()
    box = Mock(pull_mounts_after_exec=AsyncMock(return_value=[]))
    await streams._finish(Mock(), execution, box, send)  # noqa: SLF001
    assert execution.exit_code == 255
    assert spoiled.reason in str(send.mock_calls)


async def test_a_container_ends_with_the_status_of_a_loss(spoiled: Spoiled) -> None:
    settings = Mock(config={"Labels": {}, "Image": "a"}, is_auto_removed=False)
    box = AsyncMock(pull_mounts_at_exit=AsyncMock(return_value=[]))
    async with asyncio.TaskGroup() as tasks:
        container = Container(Mock(spawn=tasks.create_task), "web", settings, ("a", "a", 0))
        vars(container).update(_end_run=Mock(return_value=False), _check_health=AsyncMock())
        await container._run(box, spoiled.start, await spoiled.stream(), [])  # noqa: SLF001
    assert container.exit_code == 255
    assert spoiled.reason in container.error


@pytest.mark.parametrize(("cause", "status"), [("NODE_LOST", 255), ("REQUESTED", 137)])
async def test_docker_exec_reports_a_lost_node_after_its_container_has_ended(
    cause: str, status: int
) -> None:
    gone = PrismError("gone", reason="SANDBOX_GONE", metadata={"cause": cause})
    execution = Mock(stream=Mock(receive=AsyncMock(side_effect=gone)))
    execution.container.status = "exited"
    await streams._finish(Mock(), execution, Mock(), AsyncMock())  # noqa: SLF001
    assert execution.exit_code == status
