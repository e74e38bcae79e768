"""No files of a sandbox stall its node: large work runs in workers."""

import asyncio
import contextlib
import re
import tarfile
from collections.abc import AsyncIterator
from pathlib import Path

import psutil
import pytest

from prism_agent.data.workers import serving
from prism_client import AsyncPrism, PrismError
from prism_contract.limits import GIB, KIB, MIB
from tests import needs
from tests.integration.filled_sandboxes import (
    CHECK,
    FILL,
    filled,
    output_in,
    run,
    stored_bytes,
    workers,
)
from tests.integration.held_copies import PRELUDE, holding, wait_until_held
from tests.rigs.cluster import Cluster
from tests.rigs.waiting import wait_for

pytestmark = needs.sandboxes


#: For agents: notes the CPU time between two turns of the loop. A busy machine does not change it.
_LAG = """
import asyncio, sys, time
from prism_agent.sandboxes.history.histories import Histories
async def tick():
    with open(sys.argv[1].removeprefix("--data-dir=") + ".lag", "a", 1) as file:
        while began_s := time.process_time():
            await asyncio.sleep(0.05)
            file.write(f"{time.process_time() - began_s}\\n")
async def both(self, run=Histories.run):
    await asyncio.gather(tick(), run(self))
Histories.run = both
"""
_NO_LISTS_IN_MEMORY = """
from prism_agent.sandboxes.history import histories
histories._PROCESS_BYTES_MAX = 1
histories._MEMORY_CHECK_S = 0.05
"""
_NESTED = """
import os
for n in range(1300): os.mkdir('dd'); os.chdir('dd')
for n in range(20000): os.mkdir(str(n))
"""
_HOLES = """
import os
file = os.open('holes', os.O_CREAT | os.O_WRONLY)
for n in range(10001): os.pwrite(file, b'a', n * 8192)
os.pwrite(file, b'z', 2**40 - 1)
"""


@contextlib.asynccontextmanager
async def unnoticed(cluster: Cluster) -> AsyncIterator[None]:
    """Check that the block costs the agent little, and that another project goes on."""
    agent = cluster.agents["one"]
    control = cluster.control
    is_done = asyncio.Event()

    def peak_bytes() -> int:
        status = Path(f"/proc/{agent.pid}/status").read_text(encoding="ascii")
        return int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) * KIB

    async def go_on() -> None:
        while not is_done.is_set():
            await run(other, "date +%N > /own")
            assert (await other.diff()).added == ["/own"]
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(is_done.wait(), 1)

    control.call("CreateProject", name="other")
    async with AsyncPrism(control.api, project="other") as prism:
        other = await prism.create()
        before_bytes = peak_bytes()
        (lag := agent.data_dir.with_suffix(".lag")).write_text("")
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(go_on())
            yield
            is_done.set()
    lags = [0.0, *map(float, lag.read_text().split())]
    print(f"+{(peak_bytes() - before_bytes) // MIB} MiB, {max(lags)=:.2f} s, {sum(lags)=:.2f} s")
    assert peak_bytes() - before_bytes < 150 * MIB
    assert max(lags) < 0.5


@pytest.mark.parametrize("history", [None, "1h"], ids=["snapshot", "step"])
async def test_many_deep_directories_do_not_stall_a_node(
    tmp_path: Path, history: str | None
) -> None:
    async with Cluster(tmp_path, agents=["one"], agent_prelude=_LAG) as cluster, unnoticed(cluster):
        sandbox = await cluster.prism.create(history=history)
        await sandbox.exec(["python3", "-c", _NESTED], check=True)
        while history and len(await sandbox.history()) < 2:  # each call waits for the step
            pass
        source = (await sandbox.history())[1] if history else sandbox
        assert len((await source.diff(path="dd/" * 1300 + "7")).added) == 1
        assert workers(cluster.agents["one"])


async def test_the_names_of_a_file_that_became_a_hole_are_compared_once(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"], agent_prelude=_LAG) as cluster, unnoticed(cluster):
        sandbox = await cluster.prism.create()
        await run(sandbox, "head -c 128M /dev/zero > file")
        link = "import os\nfor n in range(2000): os.link('file', str(n))"
        await sandbox.exec(["python3", "-c", link], check=True, user="root")
        await sandbox.snapshot("zeros")
        await run(sandbox, "truncate -s 0 file; truncate -s 128M file")
        assert not await asyncio.wait_for(sandbox.diff("zeros"), 60)
        assert sum(it.io_counters().read_chars for it in workers(cluster.agents["one"])) < GIB


async def test_an_archive_leaves_out_a_terabyte_of_holes(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"], agent_prelude=_LAG) as cluster, unnoticed(cluster):
        sandbox = await cluster.prism.create()
        await sandbox.exec(["python3", "-c", _HOLES], check=True)
        diff = await sandbox.diff(path=".")
        await asyncio.wait_for(diff.save("/dev/null"), 60)  # so a failure cannot fill the disk
        await diff.save(path := tmp_path / "changes.tar")
    assert path.stat().st_size < 50 * MIB
    with tarfile.open(path) as archive:
        file = archive.extractfile("holes")
        assert file is not None
        assert file.read(1) == b"a"
        assert file.seek(2**40 - 2) == 2**40 - 2
        assert file.read() == b"\0z"


async def test_small_work_starts_no_worker(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"]) as cluster:
        sandbox = await cluster.prism.create(history="1h")
        await run(sandbox, "seq 20 | split -l 1")
        await sandbox.snapshot()
        assert "+20" in await (await sandbox.diff()).patch()
        assert len((await (await sandbox.history())[1].diff()).added) == 20
        assert not workers(cluster.agents["one"])
        # Their parent is ready, so that a large step need not wait for a new Python.
        children = psutil.Process(cluster.agents["one"].pid).children()
        assert any(serving.__name__ in it.cmdline() for it in children)


async def kill_held_worker(cluster: Cluster) -> None:
    await asyncio.to_thread(wait_until_held, cluster.agents["one"])
    (worker,) = workers(cluster.agents["one"])
    worker.kill()
    psutil.wait_procs([worker], 30)


async def test_a_snapshot_whose_worker_is_killed_says_so_and_leaves_nothing(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"], agent_prelude=PRELUDE) as cluster:
        agent = cluster.agents["one"]
        (sandbox, sums) = await filled(cluster)

        async def save() -> None:
            with pytest.raises(PrismError, match="no data is lost: try again") as caught:
                await sandbox.snapshot("first")
            assert caught.value.reason == "WORKER_LOST"
            assert caught.value.retry == "repeat"

        async with asyncio.TaskGroup() as tasks:
            with holding(agent, "layer"):
                tasks.create_task(save())
                await kill_held_worker(cluster)
        wait_for("all space is free", lambda: not stored_bytes(agent))
        await sandbox.snapshot("first")
        assert await output_in(cluster, "first", CHECK) == sums
        left = workers(agent)
        await agent.kill()
        wait_for("workers end with the agent", lambda: not any(map(_runs, left)))
        await agent.start()


def _runs(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.status() != psutil.STATUS_ZOMBIE
    return False


async def test_a_step_whose_worker_is_killed_has_all_its_files(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"], agent_prelude=PRELUDE) as cluster:
        sandbox = await cluster.prism.create(history="1h")
        await run(sandbox, FILL)
        await run(sandbox, "true")
        await sandbox.history()
        with holding(cluster.agents["one"]):
            sums = await run(sandbox, f"echo new > small/new; {CHECK}")
            await kill_held_worker(cluster)
        step = (await sandbox.history())[3]
        assert step.gap == ""
        assert [Path(it).name for it in step.changed_paths] == ["new"]
        assert await output_in(cluster, str(step.snapshot), CHECK) == sums


async def test_a_list_of_files_that_does_not_fit_in_memory_goes_to_disk(tmp_path: Path) -> None:
    def list_files() -> list[Path]:
        found = []
        for each in Path(f"/proc/{agent.pid}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):
                is_unnamed = each.readlink().match("steps/* (deleted)")
                found += [each] if is_unnamed and each.stat().st_size else []
        return found

    async def read_bytes_of(command: str) -> int:
        before_bytes = sum(it.io_counters().read_chars for it in workers(agent))
        await run(sandbox, command)
        await sandbox.history()
        await asyncio.to_thread(wait_for, "the list is on disk", list_files)
        return sum(it.io_counters().read_chars for it in workers(agent)) - before_bytes

    async with Cluster(tmp_path, agents=["one"], agent_prelude=_NO_LISTS_IN_MEMORY) as cluster:
        agent = cluster.agents["one"]
        sandbox = await cluster.prism.create(history="1h")
        await read_bytes_of(FILL)
        assert await read_bytes_of("true") < KIB
        assert await read_bytes_of("echo 1 > small/first") < 4 * MIB
        (file,) = list_files()
        file.write_bytes(file.read_bytes().replace(b"first", b"wrong"))
        assert await read_bytes_of("echo 2 > small/second") > 24 * MIB
        *_, first, second = await sandbox.history()
        for step, name in ((first, "first"), (second, "second")):
            assert [Path(it).name for it in step.changed_paths] == [name]
            assert await output_in(cluster, str(step.snapshot), f"ls small/{name}")
        assert await output_in(cluster, str(second.snapshot), CHECK) == await run(sandbox, CHECK)
