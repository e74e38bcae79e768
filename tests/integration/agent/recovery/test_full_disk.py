"""A full data directory: running sandboxes continue, and new ones are refused."""

import asyncio
import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import grpc
import grpc.aio
import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.linux.mounts import mount_tmpfs, unmount
from prism_common.limits import GIB, MIB
from tests.integration.agent.control_plane import FakeControlPlane
from tests.integration.agent.process import AgentProcess
from tests.integration.agent.steps import FAILED, READY, STOPPED


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    if os.geteuid() != 0:
        pytest.skip("only root can mount a small disk")
    disk = tmp_path / "disk"
    disk.mkdir()
    mount_tmpfs(disk, 16 * MIB, 0)
    yield disk
    unmount(disk)


@pytest.fixture
def nearly_full_disk(tmp_path: Path) -> Iterator[Path]:
    """A disk of 32 GiB with 1 GiB of free space. It takes almost no space itself."""
    if os.geteuid() != 0:
        pytest.skip("only root can mount a disk")
    image, disk = tmp_path / "image", tmp_path / "nearly-full"
    disk.mkdir()
    with image.open("wb") as file:
        file.truncate(32 * GIB)
    subprocess.run(["mkfs.ext4", "-q", "-m", "0", str(image)], check=True)
    subprocess.run(["mount", "-o", "loop", str(image), str(disk)], check=True)
    with (disk / "ballast").open("wb") as ballast:
        status = os.fstatvfs(ballast.fileno())
        os.posix_fallocate(ballast.fileno(), 0, status.f_bavail * status.f_frsize - GIB)
    yield disk
    unmount(disk)
    image.unlink()


def fill(file: Path) -> None:
    """Write to a file until the disk is full."""
    with file.open("wb", buffering=0) as whole:
        try:
            while whole.write(bytes(4096)):
                pass
        except OSError:
            return


async def fail_to_start(control_plane: FakeControlPlane) -> list[str]:
    """Start sandboxes until one fails; return the names of all.

    The first may succeed, since the journal's last page has space for a few records.
    """
    names: list[str] = []

    def settled() -> bool:
        report = control_plane.reports.get(names[-1])
        return report is not None and report.state in (READY, FAILED)

    for number in range(20):
        names.append(f"sb-late-{number}")
        control_plane.assign(names[-1])
        await control_plane.wait(settled)
        report = control_plane.reports[names[-1]]
        if report.state == FAILED:
            assert (report.reason, "No space left" in report.message) == ("START_FAILED", True)
            return names
    raise AssertionError("the disk is not full")


async def test_full_disk_refuses_starts_but_ends_no_sandbox(
    needs_sandboxes: None, control_plane: FakeControlPlane, small_disk: Path
) -> None:
    agent = AgentProcess(small_disk / "data", control_plane.address, "--runtime=namespaces")
    # The log stays outside the disk that the test fills.
    agent.log = small_disk.with_suffix(".log")
    try:
        await agent.start()
        await control_plane.wait_for_registrations(1)
        for name in ("sb-run", "sb-stop"):
            await control_plane.create(name)
        call = agent.start_exec("sb-run", ["sh", "-c", "echo up; read x; exit 7"], stdin=True)
        await call.read_until(b"up\n")
        fill(small_disk / "ballast")
        await call.send(stdin=b"go\n")
        assert (await call.result()).code == 7
        late = await fail_to_start(control_plane)
        with pytest.raises(grpc.aio.AioRpcError, match="the node has no disk space left"):
            await agent.run("sb-run", ["true"])
        await control_plane.halt("sb-stop", grace_s=0)
        assert control_plane.reports["sb-run"].state == READY
        (small_disk / "ballast").unlink()
        assert (await agent.run("sb-run", ["echo", "on"])).stdout == b"on\n"
        for name in ("sb-run", "sb-stop", *late):
            await control_plane.delete(name, grace_s=0)
        assert await agent.end() == 0
    finally:
        await agent.clear()
    assert len(control_plane.registrations) == 1


async def test_synced_files_survive_a_full_disk_of_the_node(
    needs_sandboxes: None, control_plane: FakeControlPlane, small_disk: Path
) -> None:
    agent = AgentProcess(small_disk / "data", control_plane.address, "--runtime=namespaces")
    agent.log = small_disk.with_suffix(".log")
    try:
        await agent.start()
        await control_plane.create("sb-1")
        assert (await agent.run("sb-1", ["sh", "-c", "echo kept > k; sync k"])).code == 0
        write = "echo up; read x; head -c 800000 /dev/zero > big; sync big"
        call = agent.start_exec("sb-1", ["sh", "-c", write], stdin=True)
        await call.read_until(b"up\n")
        fill(small_disk / "ballast")
        await call.send(stdin=b"go\n")
        assert b"error syncing" in (await call.result()).stderr
        await control_plane.halt("sb-1", grace_s=0)
        (small_disk / "ballast").unlink()
        await control_plane.start_again("sb-1")
        assert (await agent.run("sb-1", ["cat", "k"])).stdout == b"kept\n"
    finally:
        await agent.clear()


async def test_sandbox_that_floods_the_disk_is_stopped_and_others_can_write(
    needs_cgroups: None,
    runtime: str,
    control_plane: FakeControlPlane,
    nearly_full_disk: Path,
    slack: int,
) -> None:
    flag = f"--runtime={runtime}"
    agent = AgentProcess(nearly_full_disk / "data", control_plane.address, flag)
    agent.log = nearly_full_disk.with_suffix(".log")
    delays_s = []

    async def use_agent() -> None:
        while True:
            began_s = time.monotonic()
            assert (await agent.run("quiet", ["true"])).code == 0
            delays_s.append(time.monotonic() - began_s)

    try:
        await agent.start()
        await control_plane.wait_for_registrations(1)
        # Its memory also limits what it can write before the disk has it.
        spec = sandbox_pb2.SandboxSpec(limits=sandbox_pb2.Limits(memory_bytes=256 * MIB))
        for name in ("flood", "quiet"):
            await control_plane.create(name, spec=spec)
        assert (await agent.run("flood", ["sh", "-c", "echo kept > k; sync k"])).code == 0
        async with asyncio.TaskGroup() as group:
            using = group.create_task(use_agent())
            with pytest.raises(grpc.aio.AioRpcError, match="the disk of its node ran full"):
                await agent.run("flood", ["sh", "-c", "cat /dev/zero > big"])
            report = await control_plane.wait_for("flood", STOPPED)
            write = "head -c 50000000 /dev/zero > file && sync file"
            assert (await agent.run("quiet", ["sh", "-c", write])).code == 0
            using.cancel()
        assert report.reason == "NODE_DISK_PRESSURE"
        assert max(delays_s) < 2 * slack
        assert control_plane.reports["quiet"].state == READY
        await control_plane.start_again("flood")
        assert (await agent.run("flood", ["sh", "-c", "cat k; rm big"])).stdout == b"kept\n"
    finally:
        await agent.clear()
