"""Faults while a sandbox reads a file of an image that its node does not have yet."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import signal
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psutil

from prism_agent.data.chunks.blob import CHUNK_BYTES
from prism_client import AsyncExec, AsyncSandbox, DataUnavailableError, Result
from prism_contract.limits import MIB
from tests.chaos.scenario import Scenario, scenario
from tests.chaos.testbed import REGISTRY_HOST, Testbed
from tests.rigs.agent.process import AgentProcess
from tests.rigs.image_builder import busybox_image, file, layer
from tests.rigs.network import CLIENTS, run
from tests.rigs.waiting import time_until

#: Large enough that a fault can hit its transfer.
_FILE_BYTES = 24 * MIB
#: At this rate, the file needs five seconds.
_MBIT_PER_S = 40
_READ: Final = "busybox sha256sum </large"
_NO_LIMIT: Final = 100_000
#: Just after the fault of the scenario before, the leader may not reach the first node yet. Then
#: the second one pulls the whole image from the registry, and the scenario needs another image.
_IMAGES_MAX: Final = 2


@dataclass
class _Image:
    """A new image with a large file, and two nodes. `second` has a slow link."""

    testbed: Testbed
    reference: str
    digest: str
    first: AgentProcess
    second: AgentProcess

    async def create(self, worker: AgentProcess) -> AsyncSandbox:
        return await self.testbed.prism.create(self.reference, node_selector={"n": worker.name})

    async def read_during(
        self, sandbox: AsyncSandbox, fault: Callable[[], Awaitable[object]]
    ) -> tuple[Result, float]:
        """Cause a fault in the middle of the file; return the result, and the time after that."""
        process = await sandbox.start_exec(_READ)
        await _wait_for_traffic(self.second)
        assert next(each for each in await sandbox.execs() if each.id == process.id).is_running
        began_s = time.monotonic()
        await fault()
        return await _result_of(process), time.monotonic() - began_s

    def check(self, result: Result) -> None:
        assert result.stdout[:64] == self.digest, result
        assert result.reason == "", result

    async def check_failed(self, sandbox: AsyncSandbox, result: Result, why: str) -> None:
        """Check that a read has failed, and that the sandbox runs and says why."""
        assert result.exit_code == 1, result
        assert result.stdout == "", result
        assert result.reason == "DATA_UNAVAILABLE", result

        async def says_why() -> bool:
            return why in await sandbox.explain()

        await time_until(f"the sandbox says {why!r}", says_why)
        assert (await sandbox.info()).state == "READY"

    async def check_recovery(self, sandbox: AsyncSandbox) -> None:
        async def works() -> bool:
            with contextlib.suppress(DataUnavailableError):
                self.check(await sandbox.exec(_READ))
                return True
            return False

        await time_until("the file can be read again", works, pause_s=0.5)


async def _result_of(process: AsyncExec) -> Result:
    """Return how a read has ended, even if its data was unavailable."""
    try:
        return await process.wait()
    except DataUnavailableError as error:
        return error.result


async def _wait_for_traffic(worker: AgentProcess) -> None:
    goal_bytes = worker.host.traffic()[0] + _FILE_BYTES // 8

    async def has_begun() -> bool:
        return (await asyncio.to_thread(worker.host.traffic))[0] > goal_bytes

    try:
        await time_until(f"{worker.name} gets the file", has_begun)
    except AssertionError as error:
        error.add_note(worker.log.read_text()[-3000:])
        raise


@contextlib.asynccontextmanager
async def _new_image(testbed: Testbed) -> AsyncIterator[_Image]:
    first, second = await testbed.workers()
    await _wait_for_nodes(testbed)
    content = os.urandom(_FILE_BYTES)
    digest = hashlib.sha256(content).hexdigest()
    with tempfile.TemporaryDirectory() as directory:
        layout = busybox_image(Path(directory), layers=[layer([file("large", content)])])
        reference = await asyncio.to_thread(testbed.registry().push, layout, f"data:{digest[:12]}")
    second.host.limit_rate(_MBIT_PER_S)
    try:
        yield _Image(testbed, reference, digest, first, second)
    finally:
        second.host.limit_rate(_NO_LIMIT)


async def _wait_for_nodes(testbed: Testbed) -> None:
    """Wait until both nodes take sandboxes again, after an earlier fault."""
    for worker in await testbed.workers():
        await (await testbed.prism.create(node_selector={"n": worker.name})).delete()


@contextlib.asynccontextmanager
async def _on_demand(testbed: Testbed) -> AsyncIterator[tuple[_Image, AsyncSandbox]]:
    """Yield a sandbox on the second node, whose image only the first one has pulled."""
    for _ in range(_IMAGES_MAX):
        async with _new_image(testbed) as image:
            await (await image.create(image.first)).delete()
            before_bytes = image.second.host.traffic()[0]
            async with await image.create(image.second) as sandbox:
                if image.second.host.traffic()[0] - before_bytes < _FILE_BYTES // 2:
                    yield image, sandbox
                    return
    raise AssertionError(f"{image.second.name} has fetched each image before its sandbox started")


def _cut_off(worker: AgentProcess, testbed: Testbed, *others: AgentProcess) -> Awaitable[None]:
    addresses = [CLIENTS, *(each.host.address for each in (*testbed.cluster.nodes, *others))]
    return asyncio.to_thread(worker.host.block_packets_from, addresses)


@scenario("data-neighbour", "until the file is read", 40)
async def neighbour(testbed: Testbed) -> float:
    """Let the node from which the data comes fall silent."""
    async with _on_demand(testbed) as (image, sandbox):
        result, took_s = await image.read_during(
            sandbox, lambda: _cut_off(image.first, testbed, image.second)
        )
        image.check(result)
        assert image.first.host.dropped_packets, "no effect"
        return took_s


@scenario("data-wrong", "until the file is read", 20)
async def wrong(testbed: Testbed) -> float:
    """Change the chunks on the disk of the node from which the data comes."""
    async with _on_demand(testbed) as (image, sandbox):
        blobs = (image.first.data_dir / "store/chunks/blobs").iterdir()
        latest = max(blobs, key=lambda each: (len(os.listdir(each)) > 50, each.stat().st_mtime))

        def reverse() -> None:
            for chunk in latest.glob("?" * 64):
                # Leave the metadata, which the registry cannot send again.
                if chunk.stat().st_size == CHUNK_BYTES:
                    with chunk.open("r+b") as changed:
                        os.pwrite(changed.fileno(), changed.read()[::-1], 0)

        result, took_s = await image.read_during(sandbox, lambda: asyncio.to_thread(reverse))
        image.check(result)

        async def repairs() -> bool:
            return "a damaged chunk was repaired" in image.first.log.read_text()

        await time_until("the first node repairs its chunks", repairs)
        return took_s


@scenario("data-registry", "until the command has failed", 45)
async def registry(testbed: Testbed) -> float:
    """Let the registry fall silent while it is the last source."""
    async with _on_demand(testbed) as (image, sandbox):
        await sandbox.exec("true")
        await image.first.end(signal.SIGKILL)
        result, took_s = await image.read_during(
            sandbox,
            lambda: asyncio.to_thread(image.second.host.block_packets_from, [REGISTRY_HOST]),
        )
        await image.check_failed(sandbox, result, "the registry: it does not answer")
        image.second.host.block_packets_from(())
        await image.check_recovery(sandbox)
        return took_s


def _chunk_servers(worker: AgentProcess) -> tuple[list[psutil.Process], list[psutil.Process]]:
    """Return the processes of a node's chunk servers: those that watch, and those that serve."""
    directory = str(worker.data_dir / "store/chunks")
    found = [
        each
        for each in psutil.process_iter(["cmdline", "ppid"])
        if directory in (each.info["cmdline"] or ())
    ]
    serving = [each for each in found if each.info["ppid"] in {it.pid for it in found}]
    assert serving, "no effect"
    return [each for each in found if each not in serving], serving


def _server_fault(name: str, number: signal.Signals, bound_s: float) -> Scenario:
    async def fault(testbed: Testbed) -> float:
        async with _on_demand(testbed) as (image, sandbox):

            async def send() -> None:
                for each in _chunk_servers(image.second)[1]:
                    each.send_signal(number)

            result, took_s = await image.read_during(sandbox, send)
            image.check(result)
            return took_s

    return Scenario(name, "until the file is read", bound_s, fault)


@scenario("data-server-lost", "until the command has failed", 5)
async def server_lost(testbed: Testbed) -> float:
    """Kill both processes of the chunk server."""
    async with _on_demand(testbed) as (image, sandbox):

        async def kill() -> None:
            watching, serving = _chunk_servers(image.second)
            for each in (*watching, *serving):
                each.kill()

        result, took_s = await image.read_during(sandbox, kill)
        # The program can also fail to read its own code.
        assert result.exit_code > 0, result
        assert result.reason == "DATA_UNAVAILABLE", result
        await sandbox.restart()
        image.check(await sandbox.exec(_READ))
        return took_s


@scenario("data-agent", "until the file is read", 25)
async def agent(testbed: Testbed) -> float:
    """Kill the agent of the node that reads, and start it again."""
    async with _on_demand(testbed) as (image, sandbox):

        async def restart() -> None:
            await image.second.end(signal.SIGKILL)
            await image.second.start()

        result, took_s = await image.read_during(sandbox, restart)
        image.check(result)
        return took_s


@scenario("data-agent-away", "until the command has failed", 70)
async def agent_away(testbed: Testbed) -> float:
    """Kill the agent of the node that reads, and start it only after the read has failed."""
    async with _on_demand(testbed) as (image, sandbox):
        process = await sandbox.start_exec(_READ)
        await _wait_for_traffic(image.second)
        await image.second.end(signal.SIGKILL)

        def is_reading() -> bool:
            commands = (each.info["cmdline"] for each in psutil.process_iter(["cmdline"]))
            return ["busybox", "sha256sum"] in commands

        async def has_ended() -> bool:
            return not await asyncio.to_thread(is_reading)

        assert is_reading(), "no effect"
        took_s = await time_until("the read has failed", has_ended, 140, pause_s=0.5)
        await image.second.start()

        async def is_back() -> bool:
            return (await sandbox.info()).state == "READY"

        await time_until("the sandbox is back", is_back)
        result = await _result_of(await sandbox.attach(process.id))
        assert result.exit_code == 1, result
        assert result.reason == "DATA_UNAVAILABLE", result
        await image.check_recovery(sandbox)
        return took_s


@scenario("data-disk-full", "until the command has failed", 10)
async def disk_full(testbed: Testbed) -> float:
    """Fill the disk on which the node that reads has its images."""
    process = (await testbed.workers())[1]
    images = process.data_dir / "store"
    await process.end()
    run("mount", "-t", "tmpfs", "-o", "size=128m,mode=700", "images", str(images))
    try:
        await process.start()
        async with _on_demand(testbed) as (image, sandbox):

            def fill() -> None:
                with (images / "ballast").open("wb", 0) as ballast, contextlib.suppress(OSError):
                    while True:
                        ballast.write(bytes(MIB))

            result, took_s = await image.read_during(sandbox, lambda: asyncio.to_thread(fill))
            # The agent's own check says "free some space", and a failed write "No space left".
            await image.check_failed(sandbox, result, " space")
            (images / "ballast").unlink()
            await image.check_recovery(sandbox)
            return took_s
    finally:
        await process.end()
        run("umount", "--lazy", str(images))


@scenario("data-first-pull", "until the other node has run a command", 30)
async def first_pull(testbed: Testbed) -> float:
    """Lose the node that pulls an image from its registry, while another one waits for that."""
    async with _new_image(testbed) as image, asyncio.TaskGroup() as group:
        pulling = group.create_task(image.create(image.second))
        await _wait_for_traffic(image.second)
        before_bytes = image.first.host.traffic()[0]
        waiting = group.create_task(image.create(image.first))
        await _wait_for_traffic(image.second)
        assert image.first.host.traffic()[0] - before_bytes < MIB, "both nodes pull it"
        pulling.cancel()
        await image.second.end(signal.SIGKILL)
        await _cut_off(image.second, testbed, image.first)
        began_s = time.monotonic()
        async with await waiting as sandbox:
            image.check(await sandbox.exec(_READ))
            return time.monotonic() - began_s


@scenario("data-first-copy", "until the other node has run a command", 30)
async def first_copy(testbed: Testbed) -> float:
    """Lose the node on which an image was committed. No registry has it."""
    async with _new_image(testbed) as image:
        async with await image.create(image.first) as sandbox:
            await sandbox.exec("echo saved >/note", check=True)
            image.reference = f"saved:{image.digest[:12]}"
            digest = await sandbox.commit(image.reference)

        async def is_safe() -> bool:
            found = await testbed.prism.images.list()
            return any(each.digest == digest and each.copies == 2 for each in found)

        await time_until("the image has a second copy", is_safe, pause_s=0.2)
        await image.first.end(signal.SIGKILL)
        await _cut_off(image.first, testbed, image.second)
        image.second.host.block_packets_from([REGISTRY_HOST])
        began_s = time.monotonic()
        async with await image.create(image.second) as sandbox:
            image.check(await sandbox.exec(f"{_READ} && grep -q saved /note", check=True))
            return time.monotonic() - began_s


SCENARIOS: Final = (
    neighbour,
    wrong,
    registry,
    _server_fault("data-server", signal.SIGKILL, 15),
    _server_fault("data-server-frozen", signal.SIGSTOP, 25),
    server_lost,
    agent,
    agent_away,
    disk_full,
    first_pull,
    first_copy,
)
