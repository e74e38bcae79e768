"""Volumes: sandboxes of one node share directories that outlive them."""

import os
from pathlib import Path

import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.images import skopeo
from prism_common.limits import MIB
from tests.image_builder import busybox_image, directory, file, layer, link
from tests.integration.agent import file_calls
from tests.integration.agent.control_plane import FakeControlPlane
from tests.integration.agent.process import AgentProcess
from tests.integration.agent.shared_fixtures import SHARED_LOOP, agent_of_each_runtime
from tests.integration.agent.steps import (
    FAILED,
    mounted_disks,
    wait_until,
)
from tests.registry import Registry

agent = agent_of_each_runtime
pytestmark = [
    SHARED_LOOP,
    pytest.mark.skipif(os.geteuid() != 0, reason="without root, there are no volumes"),
    pytest.mark.usefixtures("registry"),  # before the agent starts, which reads its settings
]
SIZE = 32 * MIB


def volume(text: str, volume_id: str = "vol-data") -> sandbox_pb2.VolumeMount:
    path, _, mode = text.partition(":")
    return sandbox_pb2.VolumeMount(
        name="data", path=path, read_only=mode == "ro", volume_id=volume_id, size_bytes=SIZE
    )


def spec(*texts: str, image: str = "") -> sandbox_pb2.SandboxSpec:
    return sandbox_pb2.SandboxSpec(image=image, volumes=map(volume, texts))


async def run(agent: AgentProcess, sandbox: str, command: str) -> str:
    """Run a command; return its output, or the error if it fails."""
    result = await agent.run(sandbox, ["sh", "-c", command])
    return (result.stderr if result.code else result.stdout).decode().strip()


async def test_sandboxes_share_files_which_stay_when_they_are_deleted(
    control_plane: FakeControlPlane, agent: AgentProcess
) -> None:
    assert control_plane.registrations[-1].mounts_volumes
    await control_plane.create("a", spec=spec("/data"))
    await control_plane.create("b", spec=spec("/srv/deep/path:ro"))
    assert await run(agent, "a", "ls -A /data") == ""
    assert await run(agent, "a", "stat -c %u:%g:%a /data; echo 1 > /data/f") == "0:0:755"
    assert await run(agent, "b", "cat /srv/deep/path/f; stat -c %u /srv/deep/path/f") == "1\n0"
    for command in ("echo 2 > /srv/deep/path/f", "rm /srv/deep/path/f"):
        assert "Read-only file system" in await run(agent, "b", command)
    full = await run(agent, "a", f"head -c {2 * SIZE} /dev/zero > /data/full")
    assert "No space left" in full
    assert await run(agent, "a", "echo 1 > /tmp/own && rm /data/full && echo ok") == "ok"
    await control_plane.halt("a")
    assert await file_calls.read(agent, "a", "/data/f") == b"1\n"
    await control_plane.delete("a", grace_s=0)
    await control_plane.delete("b", grace_s=0)
    await wait_until(lambda: not mounted_disks(agent.data_dir / "volumes"))
    await control_plane.create("c", spec=spec("/data"))
    assert await run(agent, "c", "cat /data/f; ls -A /data") == "1\nf"


@pytest.mark.skipif(bool(skopeo.problem()), reason=skopeo.problem())
async def test_links_of_an_image_do_not_lead_a_volume_out_of_the_sandbox(
    control_plane: FakeControlPlane,
    agent: AgentProcess,
    registry: Registry,
    tmp_path: Path,
) -> None:
    contents = layer(
        [
            directory("var/lib/db", mode=0o700, owner=70), link("db", "/var/lib/db"),
            link("up", "../../../../../../srv"), directory("srv"), file("file"),
            link("top", "/"), link("nowhere", "/missing/x"),
            *(link(f"kernel-{name}", f"/{name}") for name in ("dev", "proc", "sys")),
        ]
    )  # fmt: skip
    image = registry.push(busybox_image(tmp_path / "layout", layers=[contents]), "agent/links:1")
    shared = [volume("/db", "vol-db"), volume("/up", "vol-up")]
    await control_plane.create("h", spec=sandbox_pb2.SandboxSpec(image=image, volumes=shared))
    # An empty volume gets the owner and the mode of the directory that it covers.
    assert await run(agent, "h", "stat -c %u:%g:%a /var/lib/db") == "70:70:700"
    assert await run(agent, "h", "echo 1 > /srv/f; cat /up/f") == "1"
    assert not list(Path("/srv").glob("f"))  # noqa: ASYNC240
    for number, path in enumerate(("/top", "/file", "/file/x", "/nowhere")):
        control_plane.assign(f"i{number}", spec=spec(path, image=image))
        failed = await control_plane.wait_for(f"i{number}", FAILED)
        assert f"mount a volume at {path}: " in failed.message
    for name in ("dev", "proc", "sys"):
        control_plane.assign(f"j-{name}", spec=spec(f"/kernel-{name}", image=image))
        failed = await control_plane.wait_for(f"j-{name}", FAILED)
        assert f"mount a volume at /kernel-{name}: Operation not permitted" in failed.message


async def test_a_link_in_a_shared_volume_does_not_choose_where_another_volume_is_mounted(
    control_plane: FakeControlPlane, agent: AgentProcess
) -> None:
    """Otherwise one sandbox could replace the programs of another one."""
    inner = volume("/data/deep/inner", "vol-inner")
    await control_plane.create("k", spec=spec("/data"))
    await control_plane.create("l", spec=sandbox_pb2.SandboxSpec(volumes=[volume("/data"), inner]))
    assert await run(agent, "l", "echo 1 > /data/deep/inner/f; ls /data/deep/inner") == "f"
    await control_plane.delete("l", grace_s=0)
    for number, (path, target) in enumerate(
        (("/data/deep/inner", "/opt"), ("/data/deep", "/"), ("/data/deep", "../srv"))
    ):
        assert await run(agent, "k", f"rm -rf /data/deep; mkdir -p $(dirname {path})") == ""
        assert await run(agent, "k", f"ln -s {target} {path}") == ""
        victim = sandbox_pb2.SandboxSpec(volumes=[volume("/data"), inner])
        control_plane.assign(f"m{number}", spec=victim)
        failed = await control_plane.wait_for(f"m{number}", FAILED)
        assert "mount a volume at /data/deep/inner: " in failed.message
