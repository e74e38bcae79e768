"""Port forwarding into a sandbox that has no network.

In a gVisor sandbox the supervisor forwards the data (`prism_agent/runtime/gvisor/forward.py`).
"""

import asyncio
import contextlib
import os
from typing import Any

import grpc
import grpc.aio
import psutil
import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_contract.rpc.status import from_rpc_error
from tests.integration.agent.suite import core
from tests.rigs.agent.port_connection import ECHO_SERVER, PRINT_END, PortConnection, listen
from tests.rigs.agent.process import SPARE_FDS, AgentProcess
from tests.rigs.agent.shared_fixtures import SHARED_LOOP
from tests.rigs.agent.steps import cgroup_pids, failure, kill_all
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.waiting import until

pytestmark = SHARED_LOOP

#: A server that sends endlessly, and prints how many bytes it has sent.
_FLOOD = """
import socket, sys
listener = socket.create_server((sys.argv[1], int(sys.argv[2])))
print("up", flush=True)
connection = listener.accept()[0]
sent = 0
try:
    while True:
        sent += connection.send(bytes(65536))
        print(sent, flush=True)
except OSError as error:
    print(type(error).__name__, flush=True)
"""


async def _refused(agent: AgentProcess, sandbox: str, port: int = 8000) -> str:
    return (await failure(PortConnection(agent.stub, sandbox, port).connect())).reason


@core
async def test_data_and_half_close_pass_both_ways_on_many_connections(
    agent: AgentProcess, sandbox: str
) -> None:
    servers = [
        await listen(agent, sandbox, ECHO_SERVER, 8000),
        await listen(agent, sandbox, ECHO_SERVER, 8001, "::1"),
    ]
    data = os.urandom(3_000_000)
    for port in (8000, 8001):
        call = await PortConnection(agent.stub, sandbox, port).connect()
        for begin in range(0, len(data), 500_000):
            await call.send(data[begin : begin + 500_000])
        await call.send_eof()
        assert await call.receive_all() == data + b"|3000000"
        await call.finish()

    async def one(number: int) -> None:
        call = await PortConnection(agent.stub, sandbox, 8000).connect()
        await call.send(b"%d" % number)
        await call.send_eof()
        assert (await call.receive_all()).startswith(b"%d|" % number)
        await call.finish()

    async with asyncio.TaskGroup() as group:
        for number in range(20):
            group.create_task(one(number))
    # The agent's threads that entered the sandbox's network namespace have ended.
    ours = os.readlink("/proc/self/ns/net")

    def elsewhere() -> list[str]:
        found = []
        for thread in os.listdir(f"/proc/{agent.pid}/task"):
            with contextlib.suppress(OSError):  # the thread has ended
                found.append(os.readlink(f"/proc/{agent.pid}/task/{thread}/ns/net"))
        return [each for each in found if each != ours]

    await until(lambda: not elsewhere())
    for server in servers:
        server.cancel()


async def test_failed_connections_report_the_reason(
    control_plane: FakeControlPlane, agent: AgentProcess, sandbox: str
) -> None:
    assert await _refused(agent, sandbox) == "PORT_CLOSED"
    for port in (0, -1, 65_536):
        assert await _refused(agent, sandbox, port) == "INVALID_ARGUMENT"
    assert await _refused(agent, "sb-none") == "NOT_FOUND"
    server = await listen(agent, sandbox, ECHO_SERVER, 8000)
    for bad in (
        sandbox_pb2.ForwardPortRequest(data=bytes(1024 * 1024 + 1)),
        sandbox_pb2.ForwardPortRequest(start=sandbox_pb2.ForwardPortStart(sandbox=sandbox)),
    ):
        call = await PortConnection(agent.stub, sandbox, 8000).connect()
        await call.write(bad)
        assert (await call.failure()).code() is grpc.StatusCode.INVALID_ARGUMENT
    server.cancel()
    await control_plane.halt(sandbox)
    assert await _refused(agent, sandbox) == "WRONG_STATE"


async def test_slow_client_blocks_the_sandbox_and_not_the_agent(
    agent: AgentProcess, sandbox: str, narrow_stub: Any
) -> None:
    server = await listen(agent, sandbox, _FLOOD, 8000)
    call = await PortConnection(narrow_stub, sandbox, 8000).connect()

    def sent() -> int:
        lines = server.so_far.stdout.split()
        return int(lines[-1]) if len(lines) > 1 else 0

    async def follow() -> None:
        async for _ in server:
            pass

    async with asyncio.TaskGroup() as group:
        following = group.create_task(follow())
        before = -1
        while sent() != before or not before:
            before = sent()
            await asyncio.sleep(0.5)  # a slow client: it reads nothing until the server waits
        # The buffers of the kernel, gRPC and the agent together.
        assert sent() < 32 * 1024 * 1024
        taken = 0
        while taken < 2 * before:
            taken += len(await call.receive())
        call.cancel()
        await until(lambda: server.so_far.stdout.endswith(b"Error\n"))
        following.cancel()
    server.cancel()


async def test_cancelled_call_resets_the_connection_and_eof_closes_it(
    agent: AgentProcess, sandbox: str
) -> None:
    server = await listen(agent, sandbox, PRINT_END, 8000)
    call = await PortConnection(agent.stub, sandbox, 8000).connect()
    await call.send(b"half")
    call.cancel()
    assert (await server.result()).stdout == b"up\nConnectionResetError\n"
    server = await listen(agent, sandbox, PRINT_END, 8000)
    call = await PortConnection(agent.stub, sandbox, 8000).connect()
    await call.send(b"whole")
    await call.send_eof()
    assert (await server.result()).stdout == b"up\nend\n"
    assert await call.receive_all() == b""
    await call.finish()


async def test_open_connection_ends_with_the_sandbox(
    control_plane: FakeControlPlane, agent: AgentProcess, sandbox: str
) -> None:
    await listen(agent, sandbox, ECHO_SERVER, 8000)
    call = await PortConnection(agent.stub, sandbox, 8000).connect()
    await control_plane.delete(sandbox, grace_s=0)
    assert from_rpc_error(await call.failure()).reason in ("SANDBOX_GONE", "CONNECTION_RESET")


@pytest.mark.parametrize("runtime", ["gvisor"], indirect=True, scope="module")
async def test_killed_sandbox_breaks_connections_and_ended_ones_leak_nothing(
    agent: AgentProcess, sandbox: str
) -> None:
    server = await listen(agent, sandbox, ECHO_SERVER, 8000)
    shared = agent.data_dir / "sandboxes" / sandbox / "execs" / "memory" / "shared"
    descriptors = psutil.Process(agent.pid).num_fds() + SPARE_FDS
    for _ in range(2 * SPARE_FDS):
        call = await PortConnection(agent.stub, sandbox, 8000).connect()
        await call.send(b"whole")
        await call.send_eof()
        assert await call.receive_all() == b"whole|5"
        await call.finish()
    await until(lambda: psutil.Process(agent.pid).num_fds() <= descriptors)
    # Five processes are left: the supervisor, the server, this shell and its two children.
    look = "until [ $(ls -d /proc/[0-9]* | wc -l) -le 5 ]; do sleep 0.05; done"
    assert (await agent.run(sandbox, ["sh", "-c", look], timeout_s=20)).code == 0
    assert [each.name for each in shared.iterdir()] == ["control"]
    call = await PortConnection(agent.stub, sandbox, 8000).connect()
    await call.send(b"half")
    kill_all(cgroup_pids(agent, sandbox))
    assert from_rpc_error(await call.failure()).reason in ("SANDBOX_GONE", "CONNECTION_RESET")
    server.cancel()
