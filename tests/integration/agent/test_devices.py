"""Sandboxes get devices of the machine for themselves, as CDI files describe them."""

import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from prism.sandbox.v1 import sandbox_pb2

from tests import needs
from tests.integration.agent.devices import KIND, describe, start, write_description
from tests.rigs.agent.process import AgentProcess, running
from tests.rigs.agent.steps import FAILED, READY, kill_and_restart
from tests.rigs.agent.unprivileged import home, rootless_agent, second_user
from tests.rigs.fakes.control_plane import FakeControlPlane

pytestmark = needs.sandboxes


@pytest.fixture
async def agent(control_plane: FakeControlPlane, tmp_path: Path) -> AsyncIterator[AgentProcess]:
    flags = ("--runtime=namespaces", "--on-exit=delete", write_description(tmp_path))
    async with running(AgentProcess(tmp_path / "agent", control_plane.address, *flags)) as made:
        await control_plane.wait_for_registrations(1)
        yield made


async def test_a_new_file_adds_devices(
    agent: AgentProcess, control_plane: FakeControlPlane, tmp_path: Path
) -> None:
    await start(control_plane, "a")
    described = {"kind": "test.local/other", "devices": [{"name": "0"}]}
    (tmp_path / "cdi" / "other.json").write_text(json.dumps(described))
    offered = {KIND: 2, "test.local/other": 1}
    await control_plane.wait(lambda: control_plane.registrations[-1].capacity.devices == offered)
    assert control_plane.registered()["a"] == READY


async def test_no_two_sandboxes_have_the_same_device(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    await start(control_plane, "a")
    await control_plane.halt("a")
    await kill_and_restart(agent, control_plane)
    await start(control_plane, "b")
    assert await agent.sh("b", "ls /dev/test") == "full0"  # which "a" had
    await start(control_plane, "e")
    assert await agent.sh("e", "ls /dev/test") == "full1"
    control_plane.assign("c", spec=sandbox_pb2.SandboxSpec(devices={KIND: 1}))
    await control_plane.wait_for("c", FAILED)
    assert control_plane.reports["c"].message == f"the sandbox needs 1 {KIND}, but 0 are free"
    await kill_and_restart(agent, control_plane)
    assert await agent.sh("b", "ls /dev/test; echo $TEST_DEVICES") == "full0\nvoid"
    await control_plane.delete("b", grace_s=0)
    await control_plane.start_again("a")
    assert await agent.sh("a", "ls /dev/test") == "full0"


async def test_an_agent_without_root_gives_devices_that_its_user_can_use(
    control_plane: FakeControlPlane,
) -> None:
    second_user.check()
    with home() as directory:
        (directory / "files").mkdir(mode=0o755)
        (directory / "test.json").write_text(json.dumps(describe(directory / "files")))
        flags = ("--on-exit=delete", f"--cdi-spec-dir={directory}")
        async with running(rootless_agent(directory, control_plane.address, *flags)) as agent:
            await start(control_plane, "a")
            assert "I/O error" in await agent.sh("a", "echo 1 > /dev/test/full0")
            assert "I/O error" in await agent.sh("a", "echo 1 > /dev/test/full0", user="1000:1000")
            assert "/opt/test/libz" in await agent.sh("a", "ldconfig -p")
