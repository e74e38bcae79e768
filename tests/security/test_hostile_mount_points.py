"""Images and disks that have something else where a sandbox needs /dev, /proc and /sys.

The launcher mounts these file systems with the rights of the node's root. If it followed a link of
the sandbox, it would create devices in directories of the node, and they would stay there.
"""

import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest
from prism.agent.v1 import agent_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.disks.disk import DISK
from tests import needs
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.shared_fixtures import (
    SHARED_LOOP,
    agent_of_each_runtime,
    control_plane,
    delete_sandboxes,
)
from tests.rigs.agent.steps import FAILED, READY
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.image_builder import busybox_image, file, layer, link
from tests.rigs.programs import run_program
from tests.rigs.registry import Registry

__all__ = ["control_plane", "delete_sandboxes"]

pytestmark = [
    SHARED_LOOP,
    needs.sandboxes,
]
agent = agent_of_each_runtime

_MOUNT_POINTS: Final = ("dev", "proc", "sys")
#: Links that lead from the launcher to the node's root directory.
_LINKS: Final = ("/", "../../../../..", "/proc/self/cwd", "/proc/self/root")
#: What the launcher creates in the /dev of a sandbox.
_CREATED: Final = (
    "null", "zero", "full", "random", "urandom", "tty", "fd", "stdin", "stdout", "stderr", "core",
    "ptmx", "pts", "shm",
)  # fmt: skip


def _node_files() -> dict[Path, tuple[int, ...]]:
    """Return the files of the node that have a name from a sandbox's /dev."""
    found = {}
    for place in map(Path, ("/", "/dev", "/tmp")):
        for name in _CREATED:
            path = place / name
            if path.exists() or path.is_symlink():
                status = path.lstat()
                found[path] = (status.st_dev, status.st_ino, status.st_mode, status.st_uid)
    return found


@pytest.fixture(autouse=True)
def node_files() -> Iterator[None]:
    """Check that a test changes nothing on the node. What it created there is removed."""
    before = _node_files()
    yield
    after = _node_files()
    created = sorted(set(after) - set(before))
    for path in created:
        if stat.S_ISDIR(path.lstat().st_mode):
            path.rmdir()
        else:
            path.unlink()
    assert created == []
    assert after == before


async def _wait_for_result(
    control_plane: FakeControlPlane, sandbox_id: str
) -> agent_pb2.SandboxReport:
    """Wait until a sandbox runs, or has failed to start."""
    ends = (READY, FAILED)
    reports = control_plane.reports
    await control_plane.wait(lambda: sandbox_id in reports and reports[sandbox_id].state in ends)
    return reports[sandbox_id]


async def test_contents_of_an_image_do_not_replace_kernel_files(
    agent: AgentProcess, control_plane: FakeControlPlane, registry: Registry, tmp_path: Path
) -> None:
    """An image can also lack the directories, or have links inside them."""
    target = tmp_path / "target"
    target.mkdir()
    inside = [
        link("sys/fs", str(target)),
        link("dev/.prism", str(target)),
        link("dev/null", str(target)),
        file("dev/.prism-supervisor", "of the image"),
        file("proc/meminfo", "of the image"),
    ]
    images = {"missing": [file(f".wh.{name}") for name in _MOUNT_POINTS], "inside": inside}
    for name, members in images.items():
        layout = busybox_image(tmp_path / name, layers=[layer(members)])
        image = registry.push(layout, f"hostile/{name}:1")
        control_plane.assign(f"sb-{name}", spec=sandbox_pb2.SandboxSpec(image=image))
    for name in images:
        report = await _wait_for_result(control_plane, f"sb-{name}")
        assert report.state == READY, report
        check = "grep -q MemTotal /proc/meminfo && test -c /dev/null && test -d /sys/fs/cgroup"
        assert (await agent.run(f"sb-{name}", ["sh", "-c", check])).code == 0
    assert list(target.iterdir()) == []


async def test_links_in_place_of_directories_do_not_lead_to_the_node(
    agent: AgentProcess, control_plane: FakeControlPlane, registry: Registry, tmp_path: Path
) -> None:
    target = tmp_path / "target"
    (target / "fs").mkdir(parents=True)
    for name in ("dev", "etc", "tmp"):
        layers = [layer([file(f".wh.{name}")]), layer([link(name, f"../../../../../..{target}")])]
        image = registry.push(busybox_image(tmp_path / name, layers=layers), f"hostile/{name}:1")
        control_plane.assign(f"sb-{name}", spec=sandbox_pb2.SandboxSpec(image=image))
    assert (await control_plane.wait_for("sb-dev", FAILED)).reason == "IMAGE_INVALID"
    for sandbox in ("sb-etc", "sb-tmp"):
        if (await _wait_for_result(control_plane, sandbox)).state == READY:
            assert (await agent.run(sandbox, ["ls", str(target)])).stdout == b""
    assert list(target.rglob("*")) == [target / "fs"]


def _replace_on_disk(disk: Path, name: str, target: str) -> None:
    """Put a link into the root directory of a stopped sandbox."""
    request = f"symlink /0/upper/{name} {target}"
    done = run_program("debugfs", "-w", "-R", request, disk, timeout_s=60)
    assert "ile exists" not in done.stderr


@pytest.mark.parametrize("target", _LINKS)
async def test_sandbox_starts_again_after_links_replaced_its_mount_points(
    agent: AgentProcess, control_plane: FakeControlPlane, target: str
) -> None:
    """Only code that has taken over the kernel of a gVisor sandbox can do this."""
    await control_plane.create("sb-1")
    await control_plane.halt("sb-1")
    for name in _MOUNT_POINTS:
        _replace_on_disk(agent.data_dir / "sandboxes/sb-1" / DISK, name, target)
    control_plane.set_desired("sb-1", agent_pb2.DESIRED_STATE_RUNNING, epoch=2)
    report = await _wait_for_result(control_plane, "sb-1")
    assert report.state == READY, report
    check = "test -c /dev/null && test -d /proc/self && test ! -L /dev && test ! -L /proc"
    assert (await agent.run("sb-1", ["sh", "-c", check])).code == 0
