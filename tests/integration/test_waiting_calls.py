"""A call that finds no free place on its node waits, whatever happens to its sandbox meanwhile."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb
from prism.sandbox.v1 import sandbox_pb2_grpc

from prism_client import AsyncSandbox
from prism_contract.errors import PrismError
from tests import needs
from tests.integration.recoveries import has_recovered, held
from tests.rigs.cluster import Cluster
from tests.rigs.waiting import until

pytestmark = needs.sandboxes

_ONE_PLACE = """
from prism_agent.sandboxes import access
access.COMMANDS = access.COMMANDS._replace(sandbox_max=1)
access.FILE_CALLS = access.FILE_CALLS._replace(sandbox_max=1)
access.CONNECTIONS = access.CONNECTIONS._replace(sandbox_max=1)
"""
#: Without a grant, a client sends all calls through the control node.
_NO_GRANTS = "from prism_agent.grants import Grants\nGrants.add = lambda *_: None\n"


@pytest.fixture(params=["direct", "relayed"])
async def cluster(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[Cluster]:
    prelude = _ONE_PLACE + (_NO_GRANTS if request.param == "relayed" else "")
    async with Cluster(tmp_path, agents=["one", "two"], agent_prelude=prelude) as cluster:
        yield cluster


@contextlib.asynccontextmanager
async def api_of(cluster: Cluster) -> AsyncIterator[Any]:
    async with grpc.aio.insecure_channel(cluster.api) as channel:
        yield sandbox_pb2_grpc.SandboxServiceStub(channel)


@contextlib.asynccontextmanager
async def place_taken(cluster: Cluster, sandbox: AsyncSandbox) -> AsyncIterator[None]:
    """Take the only place of a sandbox, with an upload that never ends."""

    async def is_full() -> bool:
        try:
            await api.StatFile(pb.StatFileRequest(sandbox=sandbox.id, path="/"), timeout=2)
        except grpc.aio.AioRpcError as error:
            return error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        return False

    await sandbox.files.stat("/")  # gets the grant
    async with api_of(cluster) as api:
        upload = api.WriteFile()
        await upload.write(pb.WriteFileRequest(sandbox=sandbox.id, path="endless"))
        await until(is_full)
        yield
        upload.cancel()


async def test_waiting_calls_run_unless_they_are_cancelled(cluster: Cluster) -> None:
    sandbox = await cluster.prism.create()
    async with place_taken(cluster, sandbox):
        cancelled = await held(sandbox.files.write("cancelled", "x"))
        cancelled.cancel()
        writes = asyncio.gather(*(sandbox.files.write(f"f{it}", "x") for it in range(50)))
        large = await held(sandbox.files.write("large", bytes(8 << 20)))
        await sandbox.pause()
    await asyncio.gather(writes, large)
    assert len(await sandbox.files.list(".")) == 51
    await sandbox.resume()

    async with place_taken(cluster, sandbox):
        late = await held(sandbox.files.write("late", "x"))
        await sandbox.stop()
        with pytest.raises(PrismError) as raised:
            await late
    assert raised.value.origin == "caller"
    contents = await asyncio.gather(*(sandbox.files.read(f"f{it}") for it in range(50)))
    assert contents == ["x"] * 50
    assert not await sandbox.files.exists("late")


async def test_waiting_calls_follow_their_sandbox_to_another_node(cluster: Cluster) -> None:
    sandbox = await cluster.prism.create(on_node_loss="restore")
    await sandbox.files.write("old", "1")
    node = (await sandbox.info()).node
    async with place_taken(cluster, sandbox):
        calls = [
            await held(sandbox.files.write("new", "2")),
            await held(sandbox.files.move("old", "moved")),
        ]
        await asyncio.to_thread(
            cluster.control.call, "DrainNode", node=node, deadline={"seconds": 1}
        )
        await has_recovered(cluster, sandbox, 1)
    await asyncio.gather(*calls)
    assert (await sandbox.exec("cat moved new")).stdout == "12"


async def test_a_connection_waits_for_the_end_of_another(cluster: Cluster) -> None:
    sandbox = await cluster.prism.create()
    await sandbox.start_exec("python3 -m http.server 8000 --protocol HTTP/1.1")
    async with sandbox.forward(8000) as address:
        host, _, port = address.removeprefix("http://").rpartition(":")

        async def get() -> asyncio.StreamWriter:
            """Get an answer, and keep the connection open."""
            reader, writer = await asyncio.open_connection(host, int(port))
            writer.write(b"HEAD / HTTP/1.1\r\n\r\n")
            assert b"200" in await reader.readuntil(b"\r\n\r\n")
            return writer

        first = await get()
        second = await held(get())
        first.close()
        (await second).close()


@pytest.mark.parametrize("on_node_loss", ["lost", "restore"])
async def test_commands_wait_in_order_and_never_start_without_their_caller(
    cluster: Cluster, on_node_loss: Any
) -> None:
    sandbox = await cluster.prism.create(on_node_loss=on_node_loss)
    running = await sandbox.start_exec("sleep 600")
    cancelled = await held(sandbox.exec("echo cancelled >> log"))
    first = await held(sandbox.exec("echo first >> log"))
    cancelled.cancel()
    with pytest.raises(PrismError, match="too many commands") as raised:
        await sandbox.exec("echo late >> log", timeout=0.5)
    assert raised.value.reason == "QUEUE_FULL"
    others = asyncio.gather(*(sandbox.exec("echo other >> log") for _ in range(10)))
    await running.kill()
    await asyncio.gather(first, others)
    assert (await sandbox.exec("cat log")).stdout.split() == ["first", *["other"] * 10]

    await sandbox.start_exec("sleep 600")
    late = await held(sandbox.exec("touch late"))
    await sandbox.stop()
    with pytest.raises(PrismError):
        await late
    await sandbox.start()
    assert (await sandbox.exec("test -e late")).exit_code == 1


async def test_a_repeated_request_does_not_wait_for_the_place_of_its_own_command(
    cluster: Cluster,
) -> None:
    sandbox = await cluster.prism.create()
    start = pb.ExecStart(sandbox=sandbox.id, argv=["sleep", "600"], detach=True, request_id="rq-1")
    async with api_of(cluster) as api:
        first = await api.Exec([pb.ExecRequest(start=start)], timeout=30).read()
        second = await api.Exec([pb.ExecRequest(start=start)], timeout=30).read()
    assert first.started.exec_id == second.started.exec_id
