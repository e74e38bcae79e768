"""Commands that begin before their sandbox is known to be ready, or lose their client."""

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client import AsyncPrism
from prism_client.aio.streams.requests import SingleRequest
from tests.integration import harness
from tests.integration.agent.conftest import running
from tests.integration.agent.process import MAIN, AgentProcess

#: An agent that kills commands soon after their client has left, and reports late.
_PROGRAM = f"""
from functools import partialmethod
from prism_agent.sandboxes.execs.manager import ExecManager
from prism_agent.sandboxes.reports import ReportQueue
ExecManager.__init__ = partialmethod(ExecManager.__init__, disconnect_grace_s=0.5)
put = ReportQueue.put
ReportQueue.put = lambda self, report, _=0, project="": put(self, report, 600, project)
{MAIN}
"""


@pytest.fixture
async def control(tmp_path: Path) -> AsyncIterator[harness.ControlNode]:
    with harness.cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        agent = AgentProcess(
            tmp_path / "agent", node.api, "--runtime=namespaces", "--on-exit=delete"
        )
        agent.program = _PROGRAM
        async with running(agent):
            yield node


async def test_commands_and_files_work_before_the_control_plane_knows_that_the_sandbox_is_ready(
    control: harness.ControlNode,
) -> None:
    async with AsyncPrism(control.api, request_timeout=60) as prism:
        sandbox = await prism.create()
        assert (await sandbox.exec("echo early")).stdout == "early\n"
        plain = pb.ExecRequest(start=pb.ExecStart(sandbox=sandbox.id, argv=["true"]))
        assert list(control.sandboxes.Exec(iter([plain])))[-1].HasField("exit")
        assert await sandbox.files.read("/etc/hostname") == f"{sandbox.name}\n"
        assert "READY" not in {each.state for each in await prism.sandboxes()}


async def test_a_command_ends_after_its_client_was_killed(control: harness.ControlNode) -> None:
    async with AsyncPrism(control.api, request_timeout=60) as prism:
        await (await prism.create(name="web")).exec("true")

    def kill_client(on_disconnect: str) -> None:
        command = (
            sys.executable,
            "-m",
            "prism_cli",
            f"--api={control.api}",
            "exec",
            "web",
            f"--on-disconnect={on_disconnect}",
            "sh",
            "-c",
            "echo up; sleep 1000",
        )
        with subprocess.Popen(command, env=harness.environment(), stdout=subprocess.PIPE) as client:
            assert client.stdout.readline() == b"up\n"
            client.kill()

    def execs() -> list[pb.ExecInfo]:
        return control.call("ListExecs", sandbox="web").execs

    for each in ("keep", "kill"):
        await asyncio.to_thread(kill_client, each)
    harness.wait_for("the end", lambda: not execs()[-1].running)
    _, kept, killed = execs()
    killed.exit.ClearField("usage")
    assert killed.exit == pb.ExecExit(exit_code=137, signal=9, reason="DISCONNECTED")
    assert kept.running


async def test_a_cancelled_command_is_killed_before_its_client_knows_its_id(
    control: harness.ControlNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    read = SingleRequest.read

    async def cancel_at_response(call: SingleRequest) -> None:
        await read(call)
        call.cancel = lambda: None  # so the node sees no disconnect
        raise asyncio.CancelledError

    async with AsyncPrism(control.api, request_timeout=60) as prism:
        sandbox = await prism.create()
        monkeypatch.setattr(SingleRequest, "read", cancel_at_response)
        with pytest.raises(asyncio.CancelledError):
            await sandbox.exec("sleep 20")
        (started,) = await sandbox.execs()
        result = await (await sandbox.attach(started.id)).wait()
        assert result.signal == 9
        assert result.reason == ""
