"""Sandboxes whose image was made to attack the node that runs it."""

import json
import os
import shutil
import tarfile
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.images import skopeo
from tests.image_builder import busybox_image, directory, file, layer, link, member
from tests.integration.agent.conftest import running, why_no_sandboxes
from tests.integration.agent.control_plane import FakeControlPlane
from tests.integration.agent.process import AgentProcess
from tests.integration.agent.steps import FAILED, READY, kill_and_restart
from tests.registry import Registry

_WHY_NOT = why_no_sandboxes() or skopeo.problem() or ("" if os.geteuid() == 0 else "needs root")
pytestmark = pytest.mark.skipif(bool(_WHY_NOT), reason=_WHY_NOT)


@pytest.fixture
async def agent(control_plane: FakeControlPlane, tmp_path: Path) -> AsyncIterator[AgentProcess]:
    flags = ("--runtime=namespaces", "--on-exit=delete")
    async with running(AgentProcess(tmp_path / "agent", control_plane.address, *flags)) as made:
        yield made


async def test_devices_and_overlay_attributes_of_an_image_have_no_effect(
    agent: AgentProcess, control_plane: FakeControlPlane, registry: Registry, tmp_path: Path
) -> None:
    disk = os.stat(tmp_path).st_dev
    number = (os.major(disk), os.minor(disk))
    devices = [
        member("disk", tarfile.BLKTYPE, mode=0o666, device=number),
        member("memory", tarfile.CHRTYPE, mode=0o666, device=(1, 1)),
        member("null", tarfile.CHRTYPE, mode=0o666, device=(1, 3)),
    ]
    # The kernel follows these attributes to other places in the lower layers.
    evil = [directory("evil"), file("copied", "own")]
    secret = tmp_path / "secret"
    secret.write_text("of the host")
    for each, target in zip(evil, (tmp_path, secret), strict=True):
        for prefix in ("trusted", "user"):
            key = f"SCHILY.xattr.{prefix}.overlay"
            each.info.pax_headers |= {f"{key}.redirect": f"/../../../../../../..{target}"}
            if each.content:
                each.info.pax_headers |= {f"{key}.metacopy": ""}
    layout = busybox_image(tmp_path / "layout", layers=[layer([*devices, *evil])])
    image = registry.push(layout, "hostile/devices:1")
    await control_plane.create("sb-1", spec=sandbox_pb2.SandboxSpec(image=image))
    for name in ("disk", "memory", "null"):
        opened = await agent.run("sb-1", ["dd", f"if=/{name}", "bs=1", "count=1"])
        assert (opened.code, opened.stdout) == (1, b"")
    assert b"secret" not in (await agent.run("sb-1", ["ls", "/evil"])).stdout
    assert b"host" not in (await agent.run("sb-1", ["cat", "/copied"])).stdout


@pytest.mark.parametrize("name", ["proc", "dev", "sys", "etc", "tmp"])
async def test_links_in_place_of_mount_points_do_not_lead_to_the_host(
    agent: AgentProcess,
    control_plane: FakeControlPlane,
    registry: Registry,
    tmp_path: Path,
    name: str,
) -> None:
    """The launcher mounts the file systems of a sandbox as the host's root."""
    target = tmp_path / "target"
    (target / "fs").mkdir(parents=True)
    replace = [file(f".wh.{name}"), link(name, f"../../../../../..{target}")]
    layout = busybox_image(
        tmp_path / "layout", layers=[layer([replace[0]]), layer([replace[1]])], command=["true"]
    )
    image = registry.push(layout, f"hostile/{name}:1")
    control_plane.assign("sb-1", spec=sandbox_pb2.SandboxSpec(image=image))
    await control_plane.wait(
        lambda: (
            "sb-1" in control_plane.reports
            and control_plane.reports["sb-1"].state in (READY, FAILED)
        )
    )
    if control_plane.reports["sb-1"].state == READY:
        found = await agent.run("sb-1", ["ls", str(target)])
        assert found.stdout == b""
    left = [str(path.relative_to(target)) for path in target.rglob("*")]
    assert left == ["fs"]


def describe_device(cdi: Path, library: Path, *places: str) -> None:
    """Write the CDI file of a device whose library is mounted at some places of a sandbox."""
    hook = {
        "path": "/usr/bin/nvidia-ctk",
        "args": ["nvidia-ctk", "hook", "create-symlinks", "--link", "x::/links/made"],
    }
    edits = {
        "deviceNodes": [{"path": "/dev/full9", "hostPath": "/dev/full"}],
        "mounts": [{"hostPath": str(library), "containerPath": place} for place in places],
        "hooks": [hook],
    }
    described = {"kind": "a.b/c", "devices": [{"name": "0"}], "containerEdits": edits}
    cdi.mkdir()
    (cdi / "test.json").write_text(json.dumps(described))


async def test_links_in_place_of_the_files_of_a_device_do_not_lead_to_the_host(
    control_plane: FakeControlPlane, registry: Registry, tmp_path: Path
) -> None:
    """The launcher creates device files, and mounts libraries, as the host's root."""
    target, library = tmp_path / "target", tmp_path / "library"
    target.mkdir()
    for path in (target / "file", library):
        path.write_text("of the host")
    describe_device(tmp_path / "cdi", library, "/links/new", "/files/linked", "/new/deep/file")
    up = "../../../../../.."
    links = [
        link("dev/full9", f"{up}{target}/file"), link("links", f"{up}{target}"),
        link("files/linked", f"{up}{target}/file"), link("magic", "/proc/self/fd"),
        link("missing", "/nowhere/at/all"), directory(f"{target}".strip("/")),
    ]  # fmt: skip
    layout = busybox_image(tmp_path / "layout", layers=[layer(links)])
    spec = sandbox_pb2.SandboxSpec(
        image=registry.push(layout, "hostile/cdi:1"), devices={"a.b/c": 1}
    )
    flags = ("--runtime=namespaces", "--on-exit=delete", f"--cdi-spec-dir={tmp_path}/cdi")
    async with running(AgentProcess(tmp_path / "agent", control_plane.address, *flags)) as agent:
        await control_plane.create("sb-1", spec=spec)
        shown = await agent.run("sb-1", ["cat", "/files/linked", "/new/deep/file", "/links/new"])
        assert shown.stdout == b"of the host" * 3
        assert (await agent.run("sb-1", ["readlink", "/links/made"])).stdout == b"x\n"
        assert (await agent.run("sb-1", ["sh", "-c", "test -c /dev/full9"])).code == 0
        await control_plane.delete("sb-1", grace_s=0)
        for number, place in enumerate(("/magic/x", "/missing/x")):
            shutil.rmtree(tmp_path / "cdi")
            describe_device(tmp_path / "cdi", library, place)
            await kill_and_restart(agent, control_plane)
            control_plane.assign(f"bad-{number}", spec=spec)
            await control_plane.wait_for(f"bad-{number}", FAILED)
            assert f"mount a file at {place}" in control_plane.reports[f"bad-{number}"].message
    assert [path.name for path in target.iterdir()] == ["file"]
    assert {path.read_text() for path in (target / "file", library)} == {"of the host"}
