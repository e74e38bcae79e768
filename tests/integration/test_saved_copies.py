"""Forks and snapshots continue the programs of a sandbox, in each runtime that saves memory."""

import asyncio
import logging
from pathlib import Path

import pytest

from prism_client import AsyncExec, AsyncSandbox
from prism_contract.errors import PrismError
from prism_contract.limits import MIB
from tests.integration.saved_machines import IMAGE, counting, each_runtime, run_machines
from tests.rigs.waiting import until

pytestmark = each_runtime

#: Keeps a sum in a variable, and writes it to a file that stays open.
ADDER = "exec 3>/sums; sum=0; while read n; do sum=$((sum + n)); echo $sum >&3; echo $sum; done"


async def add(sandbox: AsyncSandbox, adder: AsyncExec, number: int, expected: int) -> None:
    attached = await sandbox.attach(adder.id)
    await attached.write(f"{number}\n")
    async for line in attached.lines():
        if line == str(expected):
            attached.disconnect()
            return
    pytest.fail("the adder has ended")


async def start_adder(sandbox: AsyncSandbox) -> AsyncExec:
    adder = await sandbox.start_exec(ADDER, stdin=True)
    adder.disconnect()
    await add(sandbox, adder, 5, 5)
    return adder


def stored_bytes(directory: Path) -> int:
    files = (each.stat() for each in directory.rglob("*") if each.is_file())
    return sum({each.st_ino: each.st_blocks * 512 for each in files}.values())


async def test_forks_go_on_apart_with_their_own_identity_and_store_the_memory_once(
    tmp_path: Path, runtime: str
) -> None:
    async with run_machines(tmp_path, "one", slots=10, runtime=runtime) as cluster:
        original = await cluster.prism.create(IMAGE, memory="384Mi")
        adder = await start_adder(original)
        fill = "head -c 80m /dev/urandom >/dev/shm/data; md5sum /dev/shm/data"
        digest = (await original.exec(fill, check=True)).stdout
        store = cluster.agents["one"].data_dir / "store"
        before = stored_bytes(store)
        async with counting(original) as counts_on:
            await counts_on("one")
            forks = await original.fork(8 if runtime == "gvisor" else 2)
            await asyncio.gather(*(each.files.write("/done", "") for each in forks))
            await counts_on("one")
        assert stored_bytes(store) - before < (160 if runtime == "gvisor" else 384) * MIB

        seen = []
        for number, each in enumerate((original, *forks), 1):
            await add(each, adder, number, 5 + number)
            assert (await each.exec("md5sum /dev/shm/data")).stdout == digest
            assert await each.files.read("/sums") == f"5\n{5 + number}\n"
            assert (await each.exec("hostname")).stdout.strip() == (await each.info()).name
            own = "cat /proc/sys/kernel/random/boot_id; head -c 16 /dev/urandom | md5sum"
            seen += (await each.exec(own, check=True)).stdout.splitlines()
        assert len(set(seen)) == len(seen)

        (second,) = await forks[0].fork(1)
        await add(second, adder, 10, 17)
        attached = await second.attach(adder.id)
        await attached.close_stdin()
        assert (await attached.wait()).exit_code == 0


async def test_a_snapshot_resumes_on_another_node_and_its_files_open_without_the_memory(
    tmp_path: Path, runtime: str
) -> None:
    async with run_machines(tmp_path, "one", "two", slots=3, runtime=runtime) as cluster:
        original = await cluster.prism.create(IMAGE, memory="256Mi", node_selector={"n": "one"})
        adder = await start_adder(original)
        await original.pause()
        snapshot = await original.snapshot()
        assert (await original.info()).state == "PAUSED"
        await original.resume()
        await add(original, adder, 1, 6)

        copy = await cluster.prism.create(snapshot=snapshot, node_selector={"n": "two"})
        await add(copy, adder, 2, 7)
        files = await cluster.prism.create(snapshot=snapshot, without_memory=True)
        assert (await files.exec("cat /sums; ps | grep -c 'rea[d] n'")).stdout == "5\n0\n"
        await original.restore(snapshot)
        assert await original.files.read("/sums") == "5\n"


async def test_a_pause_to_disk_does_not_count_for_a_timeout_and_a_stop_keeps_the_files(
    tmp_path: Path, runtime: str
) -> None:
    async with run_machines(tmp_path, "one", runtime=runtime) as cluster:
        sandbox = await cluster.prism.create(IMAGE, memory="256Mi")
        waiting = await sandbox.start_exec("until [ -e /go ]; do sleep 0.1; done", timeout=10)
        waiting.disconnect()
        await asyncio.gather(sandbox.pause(to_disk=True), asyncio.sleep(10))  # the timeout
        await sandbox.exec("touch /go", check=True)
        assert (await (await sandbox.attach(waiting.id)).wait()).exit_code == 0

        await start_adder(sandbox)
        await sandbox.pause(to_disk=True)
        await sandbox.stop()
        await until(lambda: not [*cluster.agents["one"].data_dir.glob("sandboxes/*/disk.*")])
        await sandbox.start()
        assert (await sandbox.exec("cat /sums; ps | grep -c 'rea[d] n'")).stdout == "5\n0\n"


async def test_the_caller_is_told_if_a_sandbox_can_never_be_saved(
    tmp_path: Path, runtime: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with run_machines(tmp_path, "one", slots=2, runtime=runtime) as cluster:
        sandbox = await cluster.prism.create(IMAGE, memory="256Mi", volumes=["data:/data"])
        await start_adder(sandbox)
        with pytest.raises(PrismError, match="a volume"):
            await sandbox.snapshot(with_memory=True)
        with caplog.at_level(logging.WARNING):
            await sandbox.snapshot()
            await sandbox.fork(1, reset=["volumes"])
        assert len([each for each in caplog.messages if "a volume" in each]) == 2
