"""A full data directory: running sandboxes continue, and new ones are refused."""

import contextlib
import os
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import grpc
import grpc.aio
import pytest
from prism.agent.v1 import agent_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.linux.mounts import mount_tmpfs, unmount
from prism_contract.limits import GIB, MIB
from tests import needs
from tests.rigs.agent import file_calls
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.steps import FAILED, READY, STOPPED, failure, limited
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.programs import run_program

#: Which of them a sandbox gets depends on how much it has written when the node notices it.
_REASONS = ("NODE_DISK_PRESSURE", "OUT_OF_DISK")


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    needs.root.check()
    disk = tmp_path / "disk"
    disk.mkdir()
    mount_tmpfs(disk, 16 * MIB, 0)
    yield disk
    unmount(disk)


@contextlib.asynccontextmanager
async def agent_on(
    disk: Path, control_plane: FakeControlPlane, runtime: str = "namespaces"
) -> AsyncIterator[AgentProcess]:
    agent = AgentProcess(disk / "data", control_plane.address, f"--runtime={runtime}")
    agent.log = disk.with_suffix(".log")  # outside the disk that the test fills
    try:
        await agent.start()
        yield agent
    finally:
        await agent.clear()


@pytest.fixture
def nearly_full_disk(tmp_path: Path) -> Iterator[Path]:
    """A disk of 32 GiB with 1 GiB of free space. It takes almost no space itself."""
    needs.root.check()
    image = tmp_path / "image"
    disk = tmp_path / "nearly-full"
    disk.mkdir()
    with image.open("wb") as file:
        file.truncate(32 * GIB)
    run_program("mkfs.ext4", "-q", "-m", "0", str(image))
    run_program("mount", "-o", "loop", str(image), str(disk))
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
            assert report.reason == "START_FAILED"
            assert "No space left" in report.message
            return names
    raise AssertionError("the disk is not full")


@needs.sandboxes
async def test_full_disk_refuses_starts_but_ends_no_sandbox_and_loses_no_synced_file(
    control_plane: FakeControlPlane, small_disk: Path
) -> None:
    async with agent_on(small_disk, control_plane) as agent:
        for name in ("sb-run", "sb-write"):
            await control_plane.create(name)
        call = agent.start_exec("sb-run", ["sh", "-c", "echo up; read x; exit 7"], stdin=True)
        write = "echo kept > k; sync k; echo up; read x; head -c 800000 /dev/zero > big; sync big"
        writing = agent.start_exec("sb-write", ["sh", "-c", write], stdin=True)
        for each in (call, writing):
            await each.read_until(b"up\n")

        fill(small_disk / "ballast")
        for each in (call, writing):
            await each.send(stdin=b"go\n")
        assert (await call.result()).code == 7
        assert b"error syncing" in (await writing.result()).stderr
        late = await fail_to_start(control_plane)
        with pytest.raises(grpc.aio.AioRpcError, match="the node has no disk space left"):
            await agent.run("sb-run", ["true"])
        await control_plane.halt("sb-write", grace_s=0)
        assert control_plane.reports["sb-run"].state == READY

        (small_disk / "ballast").unlink()
        assert await agent.sh("sb-run", "echo on") == "on"
        await control_plane.start_again("sb-write")
        assert await agent.sh("sb-write", "cat k") == "kept"
        for name in ("sb-run", "sb-write", *late):
            await control_plane.delete(name, grace_s=0)
        assert await agent.end() == 0
    assert len(control_plane.registrations) == 1


@needs.cgroups
async def test_sandbox_that_floods_the_disk_is_stopped_and_others_can_write(
    runtime: str, control_plane: FakeControlPlane, nearly_full_disk: Path
) -> None:
    async with agent_on(nearly_full_disk, control_plane, runtime) as agent:
        # Its memory also limits what it can write before the disk has it.
        spec = limited(memory_bytes=256 * MIB)
        for name in ("flood", "quiet"):
            await control_plane.create(name, spec=spec)
        assert (await agent.run("flood", ["sh", "-c", "echo kept > k; sync k"])).code == 0
        with pytest.raises(grpc.aio.AioRpcError, match="the disk of its node ran full"):
            await agent.run("flood", ["sh", "-c", "cat /dev/zero > big"])
        report = await control_plane.wait_for("flood", STOPPED)
        write = "head -c 50000000 /dev/zero > file && sync file"
        assert (await agent.run("quiet", ["sh", "-c", write])).code == 0
        assert report.reason in _REASONS
        assert control_plane.reports["quiet"].state == READY
        await control_plane.start_again("flood")
        assert (await agent.run("flood", ["sh", "-c", "cat k; rm big"])).stdout == b"kept\n"


def with_volume() -> sandbox_pb2.SandboxSpec:
    spec = limited(memory_bytes=256 * MIB)
    spec.volumes.add(name="data", path="/data", volume_id="vol-data", size_bytes=10 * GIB)
    return spec


@needs.cgroups
async def test_sandbox_that_floods_a_volume_is_stopped_and_nobody_else(
    runtime: str, control_plane: FakeControlPlane, nearly_full_disk: Path
) -> None:
    async with agent_on(nearly_full_disk, control_plane, runtime) as agent:
        await control_plane.create("flood", spec=with_volume(), project="greedy")
        calm = with_volume()
        calm.volumes[0].read_only = runtime == "gvisor"  # which allows only one writer
        await control_plane.create("calm", spec=calm, project="greedy")
        await control_plane.create("other", project="other")
        slowly = "echo up; for i in $(seq 100); do head -c 1M /dev/zero >> file; sleep 0.3; done"
        for name in ("calm", "other"):
            await agent.start_exec(name, ["sh", "-c", slowly]).read_until(b"up")
        flood = agent.run("flood", ["dd", "if=/dev/zero", "of=/data/big", "bs=1M"])
        assert "the disk of its node ran full" in str(await failure(flood))
        report = await control_plane.wait_for("flood", STOPPED)
        assert report.reason in _REASONS
        for name in ("calm", "other"):
            assert await agent.sh(name, "sync file && echo synced") == "synced"


@pytest.mark.parametrize("way", ["allocated", "file call", "output"])
@needs.cgroups
async def test_other_ways_to_fill_the_disk_count_too(
    way: str, control_plane: FakeControlPlane, nearly_full_disk: Path
) -> None:
    async with agent_on(nearly_full_disk, control_plane) as agent:
        spec = with_volume()
        spec.limits.memory_bytes = 2 * GIB  # enough to keep more in memory than the disk has left
        await control_plane.create("flood", spec=spec)
        if way == "allocated":
            script = "fallocate -l 2G /data/f; dd if=/dev/zero of=/data/f bs=1M conv=notrunc"
            await failure(agent.run("flood", ["sh", "-c", script]))
        elif way == "file call":
            await failure(file_calls.write(agent, "flood", "/data/f", [bytes(MIB)] * 2048))
        else:
            # The output begins when all commands have ended.
            lock = ["flock", "lock", "sh", "-c", "echo up; read x"]
            holder = agent.start_exec("flood", lock, stdin=True)
            await holder.read_until(b"up\n")
            for _ in range(50):
                await agent.run("flood", ["sh", "-c", "flock --shared lock cat /dev/zero &"])
            await holder.send(stdin=b"go\n")
        assert (await control_plane.wait_for("flood", STOPPED)).reason in _REASONS


@needs.cgroups
async def test_sandbox_cannot_flood_the_disk_during_its_grace_period(
    control_plane: FakeControlPlane, nearly_full_disk: Path
) -> None:
    async with agent_on(nearly_full_disk, control_plane) as agent:
        await control_plane.create("flood", spec=limited(memory_bytes=256 * MIB))
        script = "trap 'cat /dev/zero > big; sleep 300' TERM; echo up; sleep 300 & wait"
        await agent.start_exec("flood", ["sh", "-c", script]).read_until(b"up")
        control_plane.set_desired("flood", agent_pb2.DESIRED_STATE_STOPPED, grace_s=300)
        await control_plane.wait_for("flood", STOPPED)
        assert "because the disk of the node is nearly full" in agent.log.read_text()


@needs.sandboxes
async def test_client_learns_that_output_waits_for_disk_space_and_gets_it_later(
    control_plane: FakeControlPlane, small_disk: Path
) -> None:
    async with agent_on(small_disk, control_plane) as agent:
        await control_plane.create("box")
        call = agent.start_exec("box", ["sh", "-c", "echo up; read x; seq 100000"], stdin=True)
        exec_id = (await call.read_until(b"up\n")).exec_id
        fill(small_disk / "ballast")
        await call.send(stdin=b"go\n")
        assert (await failure(call.result())).reason == "DISK_FULL"
        (small_disk / "ballast").unlink()
        result = await agent.attach("box", exec_id).result()
        assert result.stdout.split() == [b"up", *(b"%d" % i for i in range(1, 100_001))]
