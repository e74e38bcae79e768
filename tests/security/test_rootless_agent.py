"""An agent without root: its sandboxes have images and a root user.

`tests/security/namespaces` attacks such sandboxes.
"""

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import grpc.aio
import psutil
import pytest
from prism.image.v1 import image_pb2
from prism.sandbox.v1 import sandbox_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb
from prism.snapshot.v1 import snapshot_pb2

from tests.image_builder import busybox_image, directory, file, layer
from tests.integration.agent.conftest import running
from tests.integration.agent.control_plane import FakeControlPlane
from tests.integration.agent.internet import (
    HOST,
    NAMED,
    PRIVATE,
    PUBLIC,
    FakeInternet,
    InternetAgent,
    egress,
    probe,
    rule,
    start_sandbox,
)
from tests.integration.agent.process import AgentProcess
from tests.integration.agent.steps import kill_and_restart, wait_until
from tests.integration.agent.unprivileged import (
    SUBORDINATE_ID,
    UID,
    home,
    processes,
    python_command,
    rootless_agent,
    why_no_rootless_agent,
    with_subordinate_ids,
)
from tests.registry import Registry


@pytest.fixture
async def user_home(needs_sandboxes: None) -> AsyncIterator[Path]:
    """The home directory of an unprivileged user, who must have no processes at the end."""
    if reason := await asyncio.to_thread(why_no_rootless_agent):
        pytest.skip(reason)
    with home() as made:
        yield made
    await wait_until(lambda: not processes())


@pytest.fixture
async def agent(user_home: Path, control_plane: FakeControlPlane) -> AsyncIterator[AgentProcess]:
    process = rootless_agent(user_home, control_plane.address, "--on-exit=delete")
    async with running(process):
        yield process


@pytest.fixture
def image(registry: Registry, tmp_path: Path) -> str:
    """An image whose second layer removes a file, and replaces a directory."""
    below = layer([file("data/old", "old"), file("data/gone", "x"), file("srv/old")])
    above = layer([file("data/.wh.gone"), directory("srv"), file("srv/.wh..wh..opq")])
    layout = busybox_image(tmp_path / "image", layers=[below, above])
    return registry.push(layout, "rootless:1")


async def _start(
    agent: AgentProcess, control_plane: FakeControlPlane, image: str = "", **limits: int
) -> None:
    spec = sandbox_pb2.SandboxSpec(image=image, limits=sandbox_pb2.Limits(**limits))
    await control_plane.create("sb-1", spec=spec)


async def _shell(agent: AgentProcess, script: str, **fields: str) -> str:
    result = await agent.run("sb-1", ["sh", "-c", script], **fields)
    return (result.stdout + result.stderr).decode().strip()


async def test_sandbox_has_the_files_and_users_of_its_image(
    agent: AgentProcess, control_plane: FakeControlPlane, image: str
) -> None:
    await _start(agent, control_plane, image)
    assert await _shell(agent, "id -u; ls /data; ls /srv; stat -c %u /bin /home/app") == (
        "0\nold\n0\n1000"
    )
    assert await _shell(agent, "mv /data /moved && chown app /moved && stat -c %U /moved") == "app"
    assert await _shell(agent, "id -u; echo x > /moved/x; rm /etc/passwd", user="app") == (
        "1000\nrm: can't remove '/etc/passwd': Permission denied"
    )
    # Root inside is neither root of the node nor the agent's user.
    (pid,) = agent.supervised("sb-1")
    assert psutil.Process(pid).uids().real == SUBORDINATE_ID
    assert psutil.Process(agent.pid).uids().real == UID


async def test_sandbox_becomes_an_image(
    agent: AgentProcess, control_plane: FakeControlPlane, image: str
) -> None:
    await _start(agent, control_plane, image)
    change = (
        "rm -r /data; mkdir /data; echo 1 > /data/new; chown app:50 /data/new; chmod 4700 /data"
    )
    assert await _shell(agent, change) == ""
    request = image_pb2.CommitSandboxRequest(sandbox="sb-1", image="made:1")
    await agent.images.CommitSandbox(request, timeout=60)
    await control_plane.create("sb-2", spec=sandbox_pb2.SandboxSpec(image="made:1"))
    result = await agent.run("sb-2", ["sh", "-c", "ls /data; stat -c '%u %g %a' /data/* /data"])
    assert result.stdout == b"new\n1000 50 644\n0 0 4700\n"


async def test_files_and_processes_survive_the_agent(
    agent: AgentProcess, control_plane: FakeControlPlane, image: str
) -> None:
    await _start(agent, control_plane, image)
    await _shell(agent, "echo kept > /etc/new; rm /data/old")
    started = await agent.run("sb-1", ["sleep", "1000"], detach=True)
    await kill_and_restart(agent, control_plane)
    request = sandbox_pb2.GetExecRequest(sandbox="sb-1", exec_id=started.exec_id)
    assert (await agent.stub.GetExec(request)).running
    assert await _shell(agent, "cat /etc/new; ls /data") == "kept"
    await control_plane.halt("sb-1")
    await control_plane.start_again("sb-1")
    assert await _shell(agent, "cat /etc/new; ls /data") == "kept"


async def test_next_agent_ends_processes_without_a_record(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    await _start(agent, control_plane)
    await agent.end(signal.SIGKILL)
    (agent.data_dir / "journal").unlink()
    control_plane.assignments.clear()
    await agent.start()
    await wait_until(lambda: not agent.supervised("sb-1"))


async def test_user_can_delete_the_data_directory_after_a_purge(
    user_home: Path, control_plane: FakeControlPlane, image: str
) -> None:
    agent = rootless_agent(user_home, control_plane.address)
    await agent.start()
    await _start(agent, control_plane, image)
    await _shell(agent, "mkdir -p /a/b; chown -R app /a")
    await agent.end()
    purge = rootless_agent(user_home, control_plane.address, "--purge")
    await purge.spawn()
    assert await purge.wait() == 0
    assert {path.lstat().st_uid for path in agent.data_dir.rglob("*")} == {UID}
    assert agent.supervised("sb-1") == []


async def test_sandbox_reaches_only_allowed_addresses_and_names(
    user_home: Path, internet: FakeInternet, control_plane: FakeControlPlane
) -> None:
    control = await internet.bridge(False, control_plane.address)
    agent = InternetAgent(
        internet,
        user_home / "data",
        control,
        *("--on-exit=delete", "--egress", f"--dns-servers={PUBLIC}"),
        prefix=with_subordinate_ids(user_home),
        python=python_command(),
    )
    async with running(agent):
        names = [pb.EgressName(name="good.example.org")]
        sandbox = await start_sandbox(control_plane, "sb-1", egress(rule(NAMED, 80), names=names))
        wanted = {
            f"tcp/{NAMED}/80": HOST,
            f"tcp/{NAMED}/443": "refused",
            f"tcp/{PRIVATE}/80": "refused",
            f"tcp/{HOST}/80": "refused",
            "tcp/good.example.org/80": HOST,
            "tcp/bad.example.org/80": "name",
        }
        assert await probe(agent, sandbox, *wanted) == wanted
        await kill_and_restart(agent, control_plane)
        assert await probe(agent, sandbox, *wanted) == wanted
    assert internet.relays() == []


async def test_stopped_sandbox_can_be_copied(
    agent: AgentProcess, control_plane: FakeControlPlane, image: str
) -> None:
    await _start(agent, control_plane, image)
    await _shell(agent, "echo kept > /etc/new; rm /data/old; chown app /etc/new")
    request = snapshot_pb2.CreateSnapshotRequest(sandbox="sb-1", name="ready")
    with pytest.raises(grpc.aio.AioRpcError, match="is running: stop it first"):
        await agent.snapshots.CreateSnapshot(request)
    await control_plane.halt("sb-1")
    saved = await agent.snapshots.CreateSnapshot(request)
    await control_plane.create("sb-2", spec=saved.spec)
    shown = await agent.run("sb-2", ["sh", "-c", "cat /etc/new; stat -c %U /etc/new; ls /data"])
    assert shown.stdout == b"kept\napp\n"
    await agent.snapshots.DeleteSnapshot(snapshot_pb2.DeleteSnapshotRequest(name="ready"))
    assert os.listdir(agent.data_dir / "snapshots") == []
