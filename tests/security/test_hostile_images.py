"""Sandboxes whose image was made to attack the node that runs it."""

import json
import os
import tarfile
from pathlib import Path

from prism.sandbox.v1 import sandbox_pb2

from tests import needs
from tests.rigs.agent.fixtures import agent
from tests.rigs.agent.process import AgentProcess, running
from tests.rigs.agent.steps import FAILED, READY
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.image_builder import busybox_image, directory, file, layer, link, member
from tests.rigs.registry import Registry

__all__ = ["agent"]

pytestmark = needs.root


async def test_devices_and_overlay_attributes_of_an_image_have_no_effect(
    registry: Registry, agent: AgentProcess, control_plane: FakeControlPlane, tmp_path: Path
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
        assert opened.code == 1
        assert opened.stdout == b""
    assert b"secret" not in (await agent.run("sb-1", ["ls", "/evil"])).stdout
    assert b"host" not in (await agent.run("sb-1", ["cat", "/copied"])).stdout


def describe_device(cdi: Path, kind: str, library: Path, *places: str) -> None:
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
    described = {"kind": f"a.b/{kind}", "devices": [{"name": "0"}], "containerEdits": edits}
    cdi.mkdir(exist_ok=True)
    (cdi / f"{kind}.json").write_text(json.dumps(described))


async def test_links_in_place_of_the_files_of_a_device_do_not_lead_to_the_host(
    control_plane: FakeControlPlane, registry: Registry, tmp_path: Path
) -> None:
    """The launcher creates device files, and mounts libraries, as the host's root."""
    target = tmp_path / "target"
    library = tmp_path / "library"
    target.mkdir()
    for path in (target / "file", library):
        path.write_text("of the host")
    describe_device(tmp_path / "cdi", "c", library, "/links/new", "/files/linked", "/new/deep/file")
    for kind in ("magic", "missing"):
        describe_device(tmp_path / "cdi", kind, library, f"/{kind}/x")
    up = "../../../../../.."
    links = [
        link("dev/full9", f"{up}{target}/file"),
        link("links", f"{up}{target}"),
        link("files/linked", f"{up}{target}/file"),
        link("magic", "/proc/self/fd"),
        link("missing", "/nowhere/at/all"),
        directory(f"{target}".strip("/")),
    ]
    layout = busybox_image(tmp_path / "layout", layers=[layer(links)])
    image = registry.push(layout, "hostile/cdi:1")
    flags = ("--runtime=namespaces", "--on-exit=delete", f"--cdi-spec-dir={tmp_path}/cdi")
    async with running(AgentProcess(tmp_path / "agent", control_plane.address, *flags)) as agent:
        for kind in ("c", "magic", "missing"):
            spec = sandbox_pb2.SandboxSpec(image=image, devices={f"a.b/{kind}": 1})
            control_plane.assign(f"sb-{kind}", spec=spec)
        await control_plane.wait_for("sb-c", READY)
        shown = await agent.run("sb-c", ["cat", "/files/linked", "/new/deep/file", "/links/new"])
        assert shown.stdout == b"of the host" * 3
        assert (await agent.run("sb-c", ["readlink", "/links/made"])).stdout == b"x\n"
        assert (await agent.run("sb-c", ["sh", "-c", "test -c /dev/full9"])).code == 0
        for kind in ("magic", "missing"):
            report = await control_plane.wait_for(f"sb-{kind}", FAILED)
            assert f"mount a file at /{kind}/x" in report.message
    assert [path.name for path in target.iterdir()] == ["file"]
    assert {path.read_text() for path in (target / "file", library)} == {"of the host"}
