"""Disks with content that no sandbox can write, in case a check of what other nodes send fails.

The launcher and the agent use them with the rights of the node's root.
"""

import contextlib
import os
import stat
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import pytest_asyncio
from prism.agent.v1 import agent_pb2
from prism.image.v1 import image_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.disks.disk import DISK, Disks, wait_until_released
from prism_contract.limits import MIB
from tests import needs
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.shared_fixtures import (
    SHARED_LOOP,
    agent_of_each_runtime,
    control_plane,
    delete_sandboxes,
)
from tests.rigs.agent.steps import READY, failure
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.image_builder import busybox_image
from tests.rigs.registry import Registry

__all__ = ["control_plane", "delete_sandboxes"]

pytestmark = [SHARED_LOOP, needs.root]
agent = agent_of_each_runtime


@pytest.fixture
def of_node() -> Iterator[Path]:
    """A directory of the node that must not change. The launcher does not see the node's /tmp."""
    with tempfile.TemporaryDirectory(prefix="prism-test-", dir="/var/tmp") as name:
        top = Path(name)
        (top / "work").mkdir()
        (top / "upper").mkdir()
        for path in (top / "0", top / "upper/secret"):
            path.write_text("of the node")
        before = {each: each.stat().st_ctime_ns for each in top.rglob("*")}
        yield top
        assert {each: each.stat().st_ctime_ns for each in top.rglob("*")} == before


@pytest_asyncio.fixture(loop_scope="module")
async def disk(
    agent: AgentProcess, control_plane: FakeControlPlane, registry: Registry, tmp_path: Path
) -> Path:
    """The disk of the stopped sandbox sb-1."""
    spec = sandbox_pb2.SandboxSpec(
        image=registry.push(busybox_image(tmp_path / "layout"), "hostile/disk:1"),
        mounts=[sandbox_pb2.Mount(path="/own")],
    )
    spec.limits.disk_bytes = 16 * MIB
    await control_plane.create("sb-1", spec=spec)
    await control_plane.halt("sb-1", grace_s=0)
    return agent.data_dir / "sandboxes/sb-1" / DISK


@contextlib.contextmanager
def _mounted(disk: Path) -> Iterator[Path]:
    wait_until_released(disk)
    mount = Disks.mount(disk)
    try:
        yield Path(f"/proc/self/fd/{mount}")
    finally:
        os.close(mount)
        wait_until_released(disk)


def _replace(path: Path, target: Path) -> None:
    path.rename(path.with_suffix(".old"))
    path.symlink_to(target)


async def _start(control_plane: FakeControlPlane) -> agent_pb2.SandboxReport:
    """Start sb-1, and wait until it runs or has failed."""
    control_plane.set_desired("sb-1", agent_pb2.DESIRED_STATE_RUNNING, epoch=2)
    reports = control_plane.reports
    await control_plane.wait(
        lambda: reports["sb-1"].state == READY or "prism-launch" in reports["sb-1"].message
    )
    return reports["sb-1"]


@pytest.mark.parametrize("paths", ["0", "0/upper 0/work", "mounts"])
async def test_a_start_follows_no_link_on_a_disk(
    control_plane: FakeControlPlane, disk: Path, of_node: Path, paths: str
) -> None:
    with _mounted(disk) as top:
        for path in paths.split():
            _replace(top / path, of_node / path.partition("/")[2])
    assert "symbolic links" in (await _start(control_plane)).message


async def test_files_of_the_node_are_not_taken_for_spare_files(
    control_plane: FakeControlPlane, disk: Path, of_node: Path
) -> None:
    """The launcher removes the spare files of a disk that has no free inode."""
    with _mounted(disk) as top:
        _replace(top / "spare", of_node)
        for number in range(os.statvfs(top).f_ffree):
            os.mknod(top / f"file-{number}")
    await _start(control_plane)
    assert (of_node / "0").read_text() == "of the node"


async def test_a_commit_follows_no_link_on_a_disk(
    agent: AgentProcess, disk: Path, of_node: Path
) -> None:
    with _mounted(disk) as top:
        _replace(top / "0", of_node)
    request = image_pb2.CommitSandboxRequest(sandbox="sb-1", image="stolen:1")
    assert "disk is damaged" in (await failure(agent.images.CommitSandbox(request))).message


async def test_special_files_and_overlay_attributes_give_nothing_of_the_node(
    agent: AgentProcess, control_plane: FakeControlPlane, disk: Path, of_node: Path
) -> None:
    with _mounted(disk) as top:
        upper = top / "0/upper"
        (own,) = (top / "mounts").iterdir()
        for place in (upper, own):
            os.mknod(place / "device", stat.S_IFBLK | 0o666, os.stat(of_node).st_dev)
        (upper / "etc/hosts").unlink()
        for name in ("hosts", "group"):  # the launcher writes one, and the agent reads the other
            os.mkfifo(upper / "etc" / name)
        for name, start in {"plain": "", "up": "/../../../.."}.items():
            (upper / name).mkdir()
            os.setxattr(upper / name, "trusted.overlay.redirect", f"{start}{of_node}".encode())
        (upper / "copy").write_bytes(bytes(11))
        os.setxattr(upper / "copy", "trusted.overlay.metacopy", b"")
        os.setxattr(upper / "copy", "trusted.overlay.redirect", bytes(of_node / "0"))
        assert os.statvfs(top).f_flag & os.ST_NOSUID
    await control_plane.start_again("sb-1")
    look = "for f in /device /own/device /plain/0 /up/0 /copy; do head -c 11 $f; done; echo end"
    assert (await agent.run("sb-1", ["sh", "-c", look])).stdout == b"end\n"
