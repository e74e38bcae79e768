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
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import ControlNode
from tests.rigs.programs import environment
from tests.rigs.waiting import wait_for

#: An agent that kills commands soon after their client has left, and reports late.
_PRELUDE = """
from functools import partialmethod
from prism_agent.sandboxes.execs.manager import ExecManager
from prism_agent.sandboxes.reports import ReportQueue
ExecManager.__init__ = partialmethod(ExecManager.__init__, disconnect_grace_s=0.5)
put = ReportQueue.put
ReportQueue.put = lambda self, report, _=0, project="": put(self, report, 600, project)
"""


@pytest.fixture
async def control(tmp_path: Path) -> AsyncIterator[ControlNode]:
    async with Cluster(tmp_path) as cluster:
        await cluster.add_agents("--on-exit=delete", names=["one"], prelude=_PRELUDE)
        yield cluster.control


async def test_commands_and_files_work_before_the_control_plane_knows_that_the_sandbox_is_ready(
    control: ControlNode,
) -> None:
    async with AsyncPrism(control.api, request_timeout=60) as prism:
        sandbox = await prism.create()
        assert (await sandbox.exec("echo early")).stdout == "early\n"
        plain = pb.ExecRequest(start=pb.ExecStart(sandbox=sandbox.id, argv=["true"]))
        assert list(control.sandboxes.Exec(iter([plain])))[-1].HasField("exit")
        assert await sandbox.files.read("/etc/hostname") == f"{sandbox.name}\n"
        assert "READY" not in {each.state for each in await prism.sandboxes()}


async def test_a_command_ends_after_its_client_was_killed(control: ControlNode) -> None:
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
        with subprocess.Popen(command, env=environment(), stdout=subprocess.PIPE) as client:
            assert client.stdout.readline() == b"up\n"
            client.kill()

    def execs() -> list[pb.ExecInfo]:
        return control.call("ListExecs", sandbox="web").execs

    for each in ("keep", "kill"):
        await asyncio.to_thread(kill_client, each)
    wait_for("the end", lambda: not execs()[-1].running)
    _, kept, killed = execs()
    killed.exit.ClearField("usage")
    assert killed.exit == pb.ExecExit(exit_code=137, signal=9, reason="DISCONNECTED")
    assert kept.running


async def test_a_cancelled_command_is_killed_before_its_client_knows_its_id(
    control: ControlNode, monkeypatch: pytest.MonkeyPatch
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
