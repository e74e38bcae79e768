"""A command ends when its client is killed, if the client asked for that."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from prism.sandbox.v1 import sandbox_pb2, sandbox_pb2_grpc

from prism_common.rpc.channels import open_channel
from tests.integration import harness
from tests.integration.agent.process import MAIN, AgentProcess

#: An agent that kills commands soon after their client has left.
_SHORT_GRACE = f"""
from functools import partialmethod
from prism_agent.execs.manager import ExecManager
ExecManager.__init__ = partialmethod(ExecManager.__init__, disconnect_grace_s=0.5)
{MAIN}
"""


@pytest.fixture
async def agent(cluster: harness.Cluster, tmp_path: Path) -> AsyncIterator[AgentProcess]:
    process = AgentProcess(
        tmp_path / "agent", cluster.nodes[0].api, "--runtime=namespaces", "--on-exit=delete"
    )
    process.program = _SHORT_GRACE
    await process.start()
    yield process
    await process.end()


def start_client(api: str, on_disconnect: str) -> subprocess.Popen[bytes]:
    """Run a command with prismctl, and return when it has started."""
    command = (
        "prism_cli", f"--api={api}", "sandbox", "exec", "web", f"--on-disconnect={on_disconnect}",
        "--", "sh", "-c", "echo up; sleep 1000",
    )  # fmt: skip
    client = subprocess.Popen(
        (sys.executable, "-m", *command), env=harness.environment(), stdout=subprocess.PIPE
    )
    assert client.stdout is not None
    assert client.stdout.readline() == b"up\n"
    return client


async def test_a_command_ends_after_its_client_was_killed(
    cluster: harness.Cluster, agent: AgentProcess
) -> None:
    api = cluster.nodes[0].api
    async with open_channel(api) as channel:
        stub: sandbox_pb2_grpc.SandboxServiceAsyncStub = sandbox_pb2_grpc.SandboxServiceStub(
            channel
        )
        create = sandbox_pb2.CreateSandboxRequest(
            request_id="one", name="web", wait_until=sandbox_pb2.WAIT_UNTIL_READY
        )
        await stub.CreateSandbox(create, timeout=harness.WAIT_S)
        clients = [await asyncio.to_thread(start_client, api, each) for each in ("keep", "kill")]
        for client in clients:
            client.kill()
            client.communicate()
        listing = sandbox_pb2.ListExecsRequest(sandbox="web")
        kept, killed = (await stub.ListExecs(listing)).execs
        get = sandbox_pb2.GetExecRequest(sandbox="web", exec_id=killed.exec_id)
        async with asyncio.timeout(harness.WAIT_S):
            while (killed := await stub.GetExec(get)).running:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        assert killed.exit == sandbox_pb2.ExecExit(exit_code=137, signal=9, reason="DISCONNECTED")
        get.exec_id = kept.exec_id
        assert (await stub.GetExec(get)).running
