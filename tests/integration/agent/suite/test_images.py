"""Sandboxes with images from a registry, on a real agent with each runtime."""

import os
import tarfile
from array import array
from pathlib import Path

from prism.sandbox.v1 import sandbox_pb2

from prism_contract.limits import MIB
from prism_daemon_base.capabilities import Capability
from prism_formats.archive.entry import Entry, Kind, encode
from tests import needs
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.shared_fixtures import SHARED_LOOP
from tests.rigs.agent.steps import kill_and_restart
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.image_builder import busybox_image, file, layer, member
from tests.rigs.registry import Registry

pytestmark = [
    SHARED_LOOP,
    needs.sandboxes,
]


def spec(image: str, *args: str) -> sandbox_pb2.SandboxSpec:
    return sandbox_pb2.SandboxSpec(image=image, start_command=sandbox_pb2.StartCommand(args=args))


async def test_command_of_the_image_gets_its_stop_signal_and_runs_again_after_a_restart(
    agent: AgentProcess, control_plane: FakeControlPlane, registry: Registry, tmp_path: Path
) -> None:
    script = "trap 'exit 7' QUIT; trap '' TERM; echo $GREETING $PWD $0; while :; do sleep 0.1; done"
    layout = busybox_image(
        tmp_path / "layout",
        entrypoint=["sh", "-c", script],
        command=["default"],
        working_directory="/tmp",
        environment={"GREETING": "hello"},
        stop_signal="SIGQUIT",
    )
    await control_plane.create("sb-1", spec=spec(registry.push(layout, "agent/main:1"), "given"))
    assert control_plane.registrations[0].pulls_images
    call = agent.attach("sb-1", "main")
    await call.read_until(b"hello /tmp given\n")
    await control_plane.halt("sb-1", grace_s=60.0)
    assert (await call.result()).code == 7
    # The image of a stopped sandbox stays the same, also after a restart of the agent.
    registry.push(busybox_image(tmp_path / "other", command=["true"]), "agent/main:1")
    await kill_and_restart(agent, control_plane)
    await control_plane.start_again("sb-1")
    execs = (await agent.stub.ListExecs(sandbox_pb2.ListExecsRequest(sandbox="sb-1"))).execs
    assert [(each.exec_id == "main", each.running) for each in execs] == [(False,) * 2, (True,) * 2]
    await agent.attach("sb-1", "main").read_until(b"hello /tmp given\n")


async def test_devices_and_whiteouts_of_an_image(
    agent: AgentProcess,
    control_plane: FakeControlPlane,
    registry: Registry,
    capabilities: set[Capability],
    tmp_path: Path,
) -> None:
    disk = member("disk", tarfile.BLKTYPE, mode=0o666, device=(254, 0))
    upper = layer([disk, file("bin/.wh.sed"), file("old/.wh..wh..opq"), file("old/new")])
    layout = busybox_image(
        tmp_path / "layout",
        layers=[layer([file("old/old")]), upper],
        entrypoint=["sh", "-c"],
        command=["true <disk; ls bin/sed old"],
    )
    await control_plane.create("sb-files", spec=spec(registry.push(layout, "agent/devices:1")))
    result = await agent.attach("sb-files", "main").result()
    assert result.stdout == b"old:\nnew\n"
    # The devices of a virtual machine are its own.
    refusals = (b"Permission denied", b"Operation not permitted")  # the second is gVisor's
    is_refused = any(b"can't open disk: " + it in result.stderr for it in refusals)
    assert is_refused == (Capability.PRIVILEGED not in capabilities)
    assert b"bin/sed: No such file" in result.stderr


@needs.capabilities(Capability.DISK)
async def test_holes_of_an_image_take_no_space_on_the_disk(
    agent: AgentProcess,
    control_plane: FakeControlPlane,
    registry: Registry,
    runtime: str,
    tmp_path: Path,
) -> None:
    release = os.uname().release
    if runtime == "vm":
        await control_plane.create("sb-kernel")
        release = await agent.sh("sb-kernel", "uname -r")
    needs.linux(6, 13, release).check()  # from then on, EROFS reports holes
    extents = array("q", (200 * MIB, 512))
    sparse = (
        Entry(each, Kind.FILE, 0o644, size=400 * MIB, extents=extents)
        for each in (b"holes", b"own/holes")
    )
    content = b"".join(encode(each) + b"x" * 512 for each in sparse)
    # Docker stores holes like this.
    content += layer([file("zeros", bytes(20 * MIB) + b"z")])
    image = registry.push(busybox_image(tmp_path / "layout", layers=[content]), "agent/holes:1")
    small = sandbox_pb2.SandboxSpec(image=image, mounts=[sandbox_pb2.Mount(path="/own")])
    small.limits.disk_bytes = 16 * MIB
    await control_plane.create("sb-holes", spec=small)
    request = sandbox_pb2.ReadArchiveRequest(sandbox="sb-holes", path=b"/holes", name=b"holes")
    assert sum([len(each.data) async for each in agent.stub.ReadArchive(request)]) < MIB
    for path in ("/holes", "/own/holes"):
        read = f"dd if={path} bs=1 skip={200 * MIB - 1} count=2 2>/dev/null"
        shown = await agent.sh("sb-holes", f"echo y >> {path}; stat -c %s {path}; {read}")
        assert shown == f"{400 * MIB + 2}\n\0x"
    assert await agent.sh("sb-holes", "echo y >> /zeros; tail -c 4 /zeros") == "\0zy"
