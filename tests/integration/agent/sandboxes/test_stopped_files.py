"""Files of stopped sandboxes can be read, and this neither runs nor delays anything of them."""

import asyncio
from typing import Any

import grpc
import grpc.aio
import pytest
from prism.sandbox.v1 import sandbox_pb2

from tests.integration.agent import file_calls
from tests.integration.agent.control_plane import FakeControlPlane
from tests.integration.agent.process import AgentProcess
from tests.integration.agent.shared_fixtures import SHARED_LOOP, agent_of_each_runtime
from tests.integration.agent.steps import failure, wait_until, wait_until_removed

pytestmark = SHARED_LOOP
agent = agent_of_each_runtime

_SIZE = 64 << 20


async def _read_slowly(agent: AgentProcess, sandbox: str) -> Any:
    """Begin to read a file that is too large for the buffers of the connection."""
    call: Any = agent.stub.ReadFile(sandbox_pb2.ReadFileRequest(sandbox=sandbox, path="large"))
    assert (await call.read()).data
    return call


async def _read_rest(call: Any) -> None:
    while await call.read() is not grpc.aio.EOF:
        pass


async def test_files_of_a_stopped_sandbox_are_read_and_a_slow_reader_delays_nothing(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    await agent.sh(sandbox, f"echo kept > f; mkdir d; echo other > d/g; truncate -s {_SIZE} large")
    await control_plane.halt(sandbox)
    slow = await _read_slowly(agent, sandbox)
    async with asyncio.TaskGroup() as group:
        first = group.create_task(file_calls.read(agent, sandbox, "f"))
        second = group.create_task(file_calls.read(agent, sandbox, "d/g"))
    assert (first.result(), second.result()) == (b"kept\n", b"other\n")
    assert "/workspace/d/g" in await file_calls.names(agent, sandbox, "/workspace/d")
    request = sandbox_pb2.ReadArchiveRequest(sandbox=sandbox, path=b"d")
    archive: Any = agent.stub.ReadArchive(request)
    assert b"other\n" in b"".join([part.data async for part in archive])
    with pytest.raises(grpc.aio.AioRpcError, match="not ready"):
        await file_calls.write(agent, sandbox, "new", b"data")
    assert (
        await failure(agent.run(sandbox, ["true"]))
    ).status_code is grpc.StatusCode.FAILED_PRECONDITION
    slow.cancel()
    await wait_until(lambda: not agent.supervised(sandbox))

    slow = await _read_slowly(agent, sandbox)
    await control_plane.start_again(sandbox)
    assert await agent.sh(sandbox, "cat f") == "kept"
    assert "was started during the call" in (await failure(_read_rest(slow))).message

    await control_plane.halt(sandbox)
    slow = await _read_slowly(agent, sandbox)
    await control_plane.delete(sandbox)
    await wait_until_removed(agent, sandbox)
    slow.cancel()
