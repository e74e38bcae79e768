"""Images of the files of sandboxes, on a real agent."""

import tarfile
from pathlib import Path
from typing import Any

import grpc
import pytest
from prism.image.v1 import image_pb2 as pb
from prism.sandbox.v1 import sandbox_pb2

from prism_daemon_base.capabilities import Capability
from tests import needs
from tests.integration.agent.snapshot_calls import commit
from tests.rigs.agent import file_calls
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.shared_fixtures import SHARED_LOOP, one_runtime_or_vm
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.image_builder import busybox_image, directory, file, layer, link, member
from tests.rigs.registry import Registry

pytestmark = [
    SHARED_LOOP,
    needs.capabilities(Capability.COMMIT, Capability.DISK),
    needs.sandboxes,
]
#: Changes files in each way that a layer can describe.
_CHANGES = """
set -e
rm /var/old; rm -r /opt/data; mkdir /opt/data; echo 1 > /opt/data/new
mkdir /srv/a; echo text > /srv/a/file; ln /srv/a/file /srv/a/other; ln -s file /srv/a/link
chown 1000:50 /srv/a/file; chmod 4750 /srv/a/file; mkfifo /srv/pipe; echo changed > /etc/hosts
touch "/srv/$(printf 'x\\377')"
dd if=/dev/zero of=/srv/hole bs=1 count=1 seek=3000000
"""
_LOOK = """
cat /srv/a/file; stat -c '%a %u %g %h' /srv/a/file; readlink /srv/a/link
ls /srv /var /opt/data; env; pwd; id -u
"""


async def start(control: FakeControlPlane, name: str, image: str, **spec: Any) -> None:
    await control.create(name, spec=sandbox_pb2.SandboxSpec(image=image, **spec))


@pytest.fixture
def base(registry: Registry, tmp_path: Path) -> str:
    """The reference of an image with some files to remove."""
    old = layer(
        [
            directory("srv"),
            file("var/old"),
            directory("opt/data"),
            file("opt/data/old"),
            file("opt/data/older"),
        ]
    )
    layout = busybox_image(tmp_path / "base", layers=[old], environment={"MODE": "base"})
    return registry.push(layout, "commit/base:1")


async def test_new_sandbox_has_the_files_and_settings_of_the_image(
    control_plane: FakeControlPlane, agent: AgentProcess, base: str
) -> None:
    await start(control_plane, "sb-old", base, env={"SECRET": "1"})
    changed = await agent.run("sb-old", ["sh", "-c", _CHANGES])
    assert changed.code == 0, changed.stderr
    made = await commit(agent, "sb-old", "made:1", "ENV MODE=$MODE-2", "WORKDIR /srv", "USER app")
    assert made.references == ["docker.io/library/made:1"]
    # The sandbox can write again.
    assert (await agent.run("sb-old", ["sh", "-c", "echo x > /srv/late && sync"])).code == 0
    await start(control_plane, "sb-new", "made:1")
    lines = (await agent.run("sb-new", ["sh", "-c", _LOOK], user="root")).stdout.splitlines()
    assert lines[:3] == [b"text", b"4750 1000 50 2", b"file"]
    assert lines[3:12] == [
        b"/opt/data:",
        b"new",
        b"",
        b"/srv:",
        b"a",
        b"hole",
        b"x?",
        b"",
        b"/var:",
    ]
    assert {b"MODE=base-2", b"/srv", b"0"} <= set(lines)
    assert b"SECRET=1" not in lines
    assert (await agent.run("sb-new", ["id", "-u"])).stdout == b"1000\n"


@one_runtime_or_vm
async def test_stopped_sandbox_becomes_an_image_with_all_layers(
    control_plane: FakeControlPlane, agent: AgentProcess, base: str, registry: Registry
) -> None:
    await start(control_plane, "sb-1", base)
    assert (await agent.run("sb-1", ["sh", "-c", "echo one > /srv/one"])).code == 0
    first = await commit(agent, "sb-1", "first:1")
    await start(control_plane, "sb-2", "first:1")
    assert (await agent.run("sb-2", ["sh", "-c", "rm /srv/one; echo two > /srv/two"])).code == 0
    await control_plane.halt("sb-2", grace_s=0)
    target = f"{registry.address}/commit/second:1"
    second = await commit(agent, "sb-2", target)
    assert second.size_bytes > first.size_bytes
    # A registry and another reference give the same image.
    await agent.images.PushImage(pb.PushImageRequest(image=target), timeout=60)
    await agent.images.DeleteImage(pb.DeleteImageRequest(image=target), timeout=60)
    await start(control_plane, "sb-3", target)
    assert (await agent.run("sb-3", ["ls", "/srv"])).stdout == b"two\n"


async def test_renamed_directories_of_the_image_keep_their_files(
    control_plane: FakeControlPlane, agent: AgentProcess, registry: Registry, tmp_path: Path
) -> None:
    names = ("a/kept", "a/gone", "a/old", "a/sub/deep/file", "a/out/file", "b/hidden")
    below = layer([*(file(f"t/{each}", each) for each in names), file("t/back/big", b"x" * 10**6)])
    above = layer(
        [
            file("t/a/.wh.old"),
            directory("t/a/sub", 0o750, 7),
            link("t/a/link", "kept"),
            file("t/a/one", "1", 0o4755, 9),
            member("t/a/two", tarfile.LNKTYPE, target="t/a/one"),
            file("t/a/holes", b"a" + bytes(1 << 20) + b"z"),
        ]
    )
    layout = busybox_image(tmp_path / "layout", layers=[below, above])
    await start(control_plane, "sb-moved", registry.push(layout, "commit/moved:1"))
    unchanged = await commit(agent, "sb-moved", "unchanged:1")
    assert await agent.sh("sb-moved", "rm -r /t/b /t/a/gone; echo new > /t/a/new") == ""
    # Unlike `mv`, this call does not copy what it cannot rename.
    for source, target in (("a", "b"), ("b/out", "out"), ("back", "b/away")):
        await file_calls.move(agent, "sb-moved", f"/t/{source}", f"/t/{target}")
    assert await agent.sh("sb-moved", "mv /t/b/away /t/back") == ""
    look = """cd /t; for f in $(busybox find . | sort); do
        stat -c '%N %A %u' $f; test -d $f || echo $(stat -c %h $f) $(tr -d '\\0x' < $f); done"""
    expected = await agent.sh("sb-moved", look)
    assert "./b/sub/deep/file" in expected
    assert "\n1 az\n" in expected
    made = await commit(agent, "sb-moved", "moved:1")
    # It has `holes` again, but not the directory that is at its old path.
    assert made.size_bytes - unchanged.size_bytes < 1_500_000
    await start(control_plane, "sb-made", "moved:1")
    assert await agent.sh("sb-made", look) == expected


@needs.capabilities(Capability.FILE_ATTRIBUTES)
async def test_an_image_has_the_extended_attributes(
    control_plane: FakeControlPlane, agent: AgentProcess, registry: Registry, tmp_path: Path
) -> None:
    marked = file("srv/marked")
    marked.info.pax_headers = {"SCHILY.xattr.user.note": "kept"}
    layout = busybox_image(tmp_path / "base", layers=[layer([directory("srv"), marked])])
    await start(control_plane, "sb-marked", registry.push(layout, "commit/marked:1"))
    assert await agent.sh("sb-marked", "mv /srv/marked /moved") == ""
    await commit(agent, "sb-marked", "marked:2")
    await start(control_plane, "sb-kept", "marked:2")
    request = sandbox_pb2.ReadArchiveRequest(sandbox="sb-kept", path=b"/moved", name=b"moved")
    assert b"user.note=kept" in b"".join([it.data async for it in agent.stub.ReadArchive(request)])


@one_runtime_or_vm
async def test_a_path_that_is_too_long_for_an_image_is_named(
    control_plane: FakeControlPlane, agent: AgentProcess, base: str
) -> None:
    await start(control_plane, "sb-deep", base)
    half = "/".join(["d" * 200] * 11)
    script = f"cd /srv && mkdir -p a/{half} b/{half} && mv b a/{half}"
    assert (await agent.run("sb-deep", ["sh", "-c", script])).code == 0
    with pytest.raises(grpc.aio.AioRpcError, match="remove the file, or move it"):
        await commit(agent, "sb-deep", "deep:1")
