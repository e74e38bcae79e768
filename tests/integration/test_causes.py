"""Errors say what has really happened, and what is no problem is no error."""

import asyncio
from pathlib import Path

import pytest

from prism_client import (
    AlreadyExistsError,
    AsyncPrism,
    OutputLostError,
    PrismError,
    QuotaExceededError,
    SandboxGoneError,
)
from prism_contract.limits import MIB
from tests.integration.agent.recovery.small_machine import PROGRAM, memory_bytes, small_machine
from tests.rigs.agent.process import AgentProcess, running
from tests.rigs.cluster import Cluster
from tests.rigs.shared import Project

__all__ = ["memory_bytes", "small_machine"]  # fixtures


async def test_end_of_the_time_to_live_is_named_during_a_command_and_after_it(
    prism: AsyncPrism, slack: float
) -> None:
    sandbox = await prism.create(ttl=slack)
    for command in ("sleep 600", "true"):
        with pytest.raises(PrismError, match="time to live") as failed:
            await sandbox.exec(command)
        assert failed.value.cause == "TTL_EXPIRED"
        assert failed.value.retry is None


async def test_a_sandbox_and_its_forks_outlive_a_time_to_live_that_was_removed(
    prism: AsyncPrism, project: Project, slack: float
) -> None:
    by_cli = await prism.create(ttl="1h")
    project.run(f"sandbox update {by_cli.id} --ttl never")
    assert (await by_cli.info()).expire_time is None
    [fork] = await by_cli.fork(1)
    assert (await fork.info()).expire_time is None

    kept = await prism.create()
    await kept.update(ttl=2 * slack)
    await kept.update(ttl="never")
    later = await prism.create(ttl=2 * slack)
    with pytest.raises(PrismError, match="time to live"):
        await later.exec("sleep 600")
    await kept.exec("true", check=True)
    for ambiguous in (0, "0s", 1e-10, -1):
        with pytest.raises(PrismError, match="never"):
            await kept.update(ttl=ambiguous)


async def test_deletion_by_a_user_is_no_reason_to_repeat(prism: AsyncPrism) -> None:
    sandbox = await prism.create()
    process = await sandbox.start_exec("sleep 600")
    await sandbox.delete()
    with pytest.raises(SandboxGoneError, match="it was deleted") as failed:
        await process.wait()
    assert failed.value.cause == "REQUESTED"
    assert failed.value.retry is None


@pytest.mark.parametrize("reads_first_line", [False, True])
async def test_command_goes_on_if_nobody_reads_its_output(
    prism: AsyncPrism, reads_first_line: bool
) -> None:
    async with prism.create() as sandbox:
        process = await sandbox.start_exec(f"echo up; head -c {80 * MIB} /dev/zero; touch /done")
        if reads_first_line:
            async for _ in process.lines():
                break
        await sandbox.exec("until [ -e /done ]; do sleep 0.05; done", timeout=60)
        with pytest.raises(OutputLostError):
            await process.wait()
        assert process.exit_code == 0


async def test_command_waits_for_a_slow_reader(prism: AsyncPrism) -> None:
    async with prism.create() as sandbox:
        size = 0
        async for output in await sandbox.start_exec(f"head -c {80 * MIB} /dev/zero"):
            if not size:
                await asyncio.sleep(1.5)  # a slow reader
            size += len(output.data)
        assert size == 80 * MIB


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_reader_that_leaves_releases_the_command(
    prism: AsyncPrism, is_cancelled: bool
) -> None:
    async with prism.create() as sandbox:
        process = await sandbox.start_exec(f"head -c {80 * MIB} /dev/zero; touch /done")
        has_read = asyncio.Event()
        leaves = asyncio.Event()

        async def read() -> None:
            async for _ in process:
                has_read.set()
                await leaves.wait()
                return

        async with asyncio.TaskGroup() as group:
            reading = group.create_task(read())
            await has_read.wait()
            if is_cancelled:
                reading.cancel()
            else:
                leaves.set()
        await sandbox.exec("until [ -e /done ]; do sleep 0.05; done", timeout=60)
        assert (await process.wait(output_limit=0)).exit_code == 0


async def test_user_id_above_the_limit_is_named(prism: AsyncPrism) -> None:
    async with prism.create("busybox:1") as sandbox:
        await sandbox.exec("echo big:x:100002:0::/:/bin/sh >> /etc/passwd", check=True)
        for user in ("100001", "0:100001", "big"):
            with pytest.raises(PrismError, match=r"id 10000.* is too large: .* 0 to 65535"):
                await sandbox.exec("id", user=user)


async def test_refused_fork_leaves_no_snapshot(prism: AsyncPrism, project: Project) -> None:
    project.run(f"project update {project.name} --sandboxes=2")
    sandbox = await prism.create()
    with pytest.raises(QuotaExceededError):
        await sandbox.fork(2)
    project.run(f"project update {project.name} --sandboxes=4")
    await prism.create(name="taken-2")
    for _ in range(5):  # it depends on how far the start of the first copy has got
        with pytest.raises(AlreadyExistsError):  # this refusal comes after the copy
            await sandbox.fork(2, name="taken")
        assert await prism.snapshots.list() == []


async def test_memory_pressure_of_the_node_is_a_reason_for_a_new_sandbox(
    small_machine: tuple[str, ...], tmp_path: Path
) -> None:
    with Cluster(tmp_path / "control", 1) as cluster:
        api = cluster.control.api
        flags = ("--runtime=namespaces", "--on-exit=delete", "--zram=false")
        agent = AgentProcess(tmp_path / "data", api, *flags, prefix=small_machine)
        async with running(agent), AsyncPrism(api) as prism:
            sandbox = await prism.create(memory="2Gi", reserved_memory="32Mi", wait_for_node=True)
            with pytest.raises(SandboxGoneError) as failed:
                await sandbox.exec(["python3", "-c", PROGRAM, "1500"])
            assert failed.value.cause == "NODE_MEMORY_PRESSURE"
            assert failed.value.retry == "recreate"


def test_user_of_an_image_above_the_limit_is_named(project: Project, tmp_path: Path) -> None:
    (tmp_path / "Dockerfile").write_text("FROM busybox:1\nUSER 100001\n")
    project.run(f"image build --tag=big:1 {tmp_path}")
    assert "the id 100001 is too large" in project.run("run --image=big:1 id", status=125)
