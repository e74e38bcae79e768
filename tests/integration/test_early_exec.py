"""A client may use a sandbox that is ready before the control plane has heard that it is."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
from prism.sandbox.v1 import sandbox_pb2, sandbox_pb2_grpc

from prism_common.rpc.channels import open_channel
from tests.integration import harness
from tests.integration.agent.process import AgentProcess, Result

#: An agent that sends its reports some seconds later than usual.
_SLOW_REPORTS = """
from prism_agent.sandboxes.reports import ReportQueue
due_of = ReportQueue._due_of
ReportQueue._due_of = lambda self, *args: due_of(self, *args) + {delay_s}
from prism_agent.main import main
main()
"""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[harness.Cluster]:
    with harness.cluster(tmp_path, 1) as made:
        yield made


@pytest.fixture
async def agent(
    cluster: harness.Cluster, tmp_path: Path, slack: int
) -> AsyncIterator[AgentProcess]:
    process = AgentProcess(
        tmp_path / "agent", cluster.nodes[0].api, "--runtime=namespaces", "--on-exit=delete"
    )
    process.program = _SLOW_REPORTS.format(delay_s=slack)
    await process.start()
    yield process
    await process.end()


async def run(
    stub: sandbox_pb2_grpc.SandboxServiceAsyncStub, sandbox: str, text: str, wait_ready: bool
) -> bytes:
    start = sandbox_pb2.ExecStart(sandbox=sandbox, argv=["echo", text], wait_ready=wait_ready)
    call, result = stub.Exec(timeout=harness.WAIT_S), Result()
    await call.write(sandbox_pb2.ExecRequest(start=start))
    async for response in call:
        result.add(response)
    return result.stdout


async def test_exec_and_files_work_before_the_control_plane_knows_that_the_sandbox_is_ready(
    cluster: harness.Cluster, agent: AgentProcess
) -> None:
    async with open_channel(cluster.nodes[0].api) as channel:
        stub: sandbox_pb2_grpc.SandboxServiceAsyncStub = sandbox_pb2_grpc.SandboxServiceStub(
            channel
        )
        request = sandbox_pb2.CreateSandboxRequest(request_id="one")
        sandbox = await stub.CreateSandbox(request, timeout=harness.WAIT_S)
        assert await run(stub, sandbox.id, "early", wait_ready=True) == b"early\n"
        found = await stub.GetSandbox(sandbox_pb2.GetSandboxRequest(sandbox=sandbox.id))
        assert found.state != sandbox_pb2.SANDBOX_STATE_READY
        assert await run(stub, sandbox.id, "plain", wait_ready=False) == b"plain\n"
        file = sandbox_pb2.ReadFileRequest(sandbox=sandbox.id, path="/etc/hostname")
        parts = [each.data async for each in stub.ReadFile(file) if each.data]
        assert b"".join(parts) == f"{sandbox.name}\n".encode()

        # A call for a file waits for the start, too.
        request = sandbox_pb2.CreateSandboxRequest(request_id="two")
        sandbox = await stub.CreateSandbox(request, timeout=harness.WAIT_S)
        path = sandbox_pb2.StatFileRequest(sandbox=sandbox.id, path="/etc/hostname")
        assert (await stub.StatFile(path, timeout=harness.WAIT_S)).size_bytes > 0
