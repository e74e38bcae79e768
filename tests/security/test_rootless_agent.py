"""An agent without root: its sandboxes have images and a root user.

`tests/security/namespaces` attacks such sandboxes.
"""

from collections.abc import AsyncIterator
from pathlib import Path

import psutil
import pytest
from prism.image.v1 import image_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb
from prism.snapshot.v1 import snapshot_pb2

from tests import needs
from tests.rigs.agent.private_networks import member, serve
from tests.rigs.agent.process import running
from tests.rigs.agent.steps import kill_and_restart
from tests.rigs.agent.unprivileged import (
    SUBORDINATE_ID,
    UID,
    home,
    processes,
    python_command,
    rootless_agent,
    second_user,
    with_subordinate_ids,
)
from tests.rigs.downloads import OTHER, SIX, URL, curl, run_world
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.fakes.internet import (
    HOST,
    NAMED,
    PRIVATE,
    PUBLIC,
    FakeInternet,
    InternetAgent,
    egress,
    expect,
    expect_soon,
    logged,
    rule,
)
from tests.rigs.image_builder import busybox_image, directory, file, layer
from tests.rigs.registry import Registry
from tests.rigs.stores import records_in
from tests.rigs.waiting import until


@pytest.fixture
async def user_home() -> AsyncIterator[Path]:
    """The home directory of an unprivileged user, who must have no processes at the end."""
    needs.sandboxes.check()
    second_user.check()
    with home() as made:
        yield made
    await until(lambda: not processes())


@pytest.fixture
def image(registry: Registry, tmp_path: Path) -> str:
    """An image whose second layer removes a file, and replaces a directory."""
    below = layer([file("data/old", "old"), file("data/gone", "x"), file("srv/old")])
    above = layer([file("data/.wh.gone"), directory("srv"), file("srv/.wh..wh..opq")])
    layout = busybox_image(tmp_path / "image", layers=[below, above])
    return registry.push(layout, "rootless:1")


async def test_sandbox_has_its_image_survives_the_agent_and_can_be_copied(
    user_home: Path, control_plane: FakeControlPlane, image: str
) -> None:
    async with running(
        rootless_agent(user_home, control_plane.address, "--on-exit=delete")
    ) as agent:
        await control_plane.create("sb-1", spec=pb.SandboxSpec(image=image))
        shown = await agent.sh("sb-1", "id -u; ls /data; ls /srv; stat -c %u /bin /home/app")
        assert shown == "0\nold\n0\n1000"
        assert "Permission denied" in await agent.sh("sb-1", "rm /etc/passwd", user="app")
        # Root inside is neither root of the node nor the agent's user.
        (pid,) = agent.supervised("sb-1")
        assert psutil.Process(pid).uids().real == SUBORDINATE_ID
        assert psutil.Process(agent.pid).uids().real == UID

        change = "mv /data /old; mkdir -m 4700 /data; echo 1 > /data/new; chown app:50 /data/new"
        assert await agent.sh("sb-1", change) == ""
        started = await agent.run("sb-1", ["sleep", "1000"], detach=True)
        await kill_and_restart(agent, control_plane)
        request = pb.GetExecRequest(sandbox="sb-1", exec_id=started.exec_id)
        assert (await agent.stub.GetExec(request)).running

        commit = image_pb2.CommitSandboxRequest(sandbox="sb-1", image="made:1")
        await agent.images.CommitSandbox(commit, timeout=60)
        await control_plane.create("sb-image", spec=pb.SandboxSpec(image="made:1"))
        save = snapshot_pb2.CreateSnapshotRequest(sandbox="sb-1", name="ready")
        await control_plane.create(
            "sb-copy", spec=(await agent.snapshots.CreateSnapshot(save)).spec
        )
        for name in ("sb-1", "sb-image", "sb-copy"):
            shown = await agent.sh(name, "ls /data; stat -c '%u %g %a' /data/* /data")
            assert shown == "new\n1000 50 644\n0 0 4700", name
        assert await agent.sh("sb-copy", "ln /data/new /data/link; rm -r /old") == ""
        save = snapshot_pb2.CreateSnapshotRequest(sandbox="sb-copy", name="second")
        await control_plane.create(
            "sb-second", spec=(await agent.snapshots.CreateSnapshot(save)).spec
        )
        check = "echo 2 >> /data/link; cat /data/new; ls -d /old* 2>/dev/null"
        assert await agent.sh("sb-second", check) == "1\n2"
        await agent.snapshots.DeleteSnapshot(snapshot_pb2.DeleteSnapshotRequest(name="second"))
        changed = await agent.changed_paths("sb-1")
        assert changed == ["/data", "/data/new", "/data/old", "/old", "/old/old"]
        assert await agent.changed_paths("sb-copy") == ["/data/link", "/old", "/old/old"]
        await agent.snapshots.DeleteSnapshot(snapshot_pb2.DeleteSnapshotRequest(name="ready"))
        assert not records_in(agent.data_dir / "store", "snapshot")


async def test_mounts_begin_with_the_files_of_the_image_and_can_be_sealed(
    control_plane: FakeControlPlane, user_home: Path, image: str
) -> None:
    mounts = [pb.Mount(path="/bin", seal=True), pb.Mount(path="/etc/passwd", seal=True, file=True)]
    async with running(rootless_agent(user_home, control_plane.address)) as agent:
        await control_plane.create("a", spec=pb.SandboxSpec(image=image, mounts=mounts))
        assert await agent.sh("a", "echo 1 > /bin/new") == ""
        await control_plane.halt("a")
        await control_plane.start_again("a")
        for path in ("/bin/new", "/etc/passwd"):
            assert "Read-only file system" in await agent.sh("a", f"echo 2 > {path}")
        await control_plane.delete("a", grace_s=0)


async def test_purge_ends_processes_without_a_record_and_leaves_only_files_of_the_user(
    user_home: Path, control_plane: FakeControlPlane, image: str
) -> None:
    agent = rootless_agent(user_home, control_plane.address)
    await agent.start()
    await control_plane.create("sb-1", spec=pb.SandboxSpec(image=image))
    await agent.sh("sb-1", "mkdir -p /a/b; chown -R app /a")
    await agent.end()
    (agent.data_dir / "journal").unlink()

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
        await control_plane.create("sb-1", spec=egress(rule(NAMED, 80), names=names))
        wanted = {
            f"tcp/{NAMED}/80": HOST,
            f"tcp/{NAMED}/443": "refused",
            f"tcp/{PRIVATE}/80": "refused",
            f"tcp/{HOST}/80": "refused",
            "tcp/good.example.org/80": HOST,
            "tcp/bad.example.org/80": "name",
        }
        await expect(agent, "sb-1", wanted)
        await kill_and_restart(agent, control_plane)
        await expect(agent, "sb-1", wanted)
        log = logged(await agent.stub.ListConnections(pb.ListConnectionsRequest(sandbox="sb-1")))
        assert log["TCP good.example.org 80"] == "--allow-dns good.example.org"
        assert log[f"TCP {NAMED} 443"] == f"needs --allow {NAMED}:443"

        await control_plane.create("sb-2")
        control_plane.assign("sb-2", spec=egress(rule(NAMED, 80), names=names))
        await expect_soon(agent, "sb-2", wanted)
    assert internet.relays() == []


async def test_sandboxes_of_a_private_network_reach_each_other(
    user_home: Path, control_plane: FakeControlPlane
) -> None:
    async with running(
        rootless_agent(user_home, control_plane.address, "--on-exit=delete")
    ) as agent:
        for name in ("server", "client"):
            await control_plane.create(name, spec=member("net", name))
        await serve(agent, "server")
        ask = "import socket; print(socket.create_connection(('server', 80)).recv(99).decode())"
        assert (await agent.python("client", ask)).stdout == b"198.18.1.2\n"


@pytest.mark.usefixtures("user_home")
async def test_secrets_and_downloads_reach_the_proxy(tmp_path: Path) -> None:
    async with run_world(tmp_path) as world:
        await world.add_node("one", is_rootless=True)
        await world.prism.secrets.create("KEY", "the-secret-value", hosts=[OTHER])
        for mode in ("direct", "cache"):
            sandbox = await world.create(mode, secrets=["KEY"])
            header = "Authorization: prism-secret-KEY"
            assert await curl(sandbox, "-H", header, f"https://{OTHER}/made/{mode}") == "1"
            assert world.requests(f"/made/{mode}")[0]["authorization"] == "the-secret-value"
        for url in (f"{URL}/made/a", f"http://{SIX}/made/b"):
            assert await curl(sandbox, url, url) == "11"


async def test_a_confined_worker_reads_and_writes_the_files_of_sandboxes(
    user_home: Path, control_plane: FakeControlPlane
) -> None:
    agent = rootless_agent(user_home, control_plane.address, "--on-exit=delete")
    in_workers = "from prism_agent.data.workers import allowance; allowance.SMALL_BYTES = -1\n"
    agent.program = in_workers + agent.program
    async with running(agent):
        await control_plane.create("sb-1", spec=pb.SandboxSpec())
        change = "mkdir -m 700 /a; cd /a; seq 150 | split -l1; ln -s xab link; chown -R 7:8 ."
        assert await agent.sh("sb-1", change) == ""
        save = snapshot_pb2.CreateSnapshotRequest(sandbox="sb-1", name="ready")
        await control_plane.create("sb-2", spec=(await agent.snapshots.CreateSnapshot(save)).spec)
        assert await agent.sh("sb-2", "cat /a/link; stat -c '%u %g %a' /a") == "2\n7 8 700"
        assert "/a/link" in await agent.changed_paths("sb-1")
