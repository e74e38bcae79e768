"""Data sets: their import, and sandboxes that read them on nodes that have never had them.

    DATA_SET_MB=500 make bench ONLY=data-set COUNT=12

The disk needs room for five times that size. COUNT also limits the files of `data-set-files`.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import statistics
import subprocess
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

import psutil

from bench.images.cases import Figures, time_s
from bench.images.lab import TIMEOUT_S, Lab, evict, selector, watching_memory
from prism_cli.bench.runner import Size
from prism_client import AsyncPrism, AsyncSandbox
from tests.rigs.agent.process import AgentProcess

SIZE_MB: Final = int(os.environ.get("DATA_SET_MB") or 5000)
#: How many sandboxes mount the data set, on all nodes together.
SANDBOXES: Final = 100
#: The size of the data set that has many small files.
FILES: Final = 1_000_000
_FILE_BYTES: Final = 50_000_000
#: So many sandboxes of a node read each file, at the same time.
_READERS: Final = 4
_ROUNDS: Final = 3
#: The data set as it is first imported.
_V1: Final = "data/bench:v1"
#: The same directory, imported again after a change.
_V2: Final = "data/bench:v2"
_READ: Final = "for file in {}; do dd if=$file of=/dev/null bs=1M status=none || exit; done"
_UNCACHE: Final = "for file in {}; do dd if=$file iflag=nocache count=0 status=none || exit; done"


async def _create(
    prism: AsyncPrism, node: AgentProcess, image: str, memory_mb: int = 128
) -> AsyncSandbox:
    return await prism.create(
        mounts=[f"{image}:/data"],
        node_selector=selector(node),
        memory=memory_mb * 10**6,
        start_timeout=TIMEOUT_S,
    )


async def _import_twice(
    prism: AsyncPrism, node: AgentProcess, directory: Path, change: Callable[[], object]
) -> Figures:
    """Import a directory, and then a second version of it."""
    name = node.name
    chunks = node.data_dir / "store/chunks/pool"

    def stored_bytes() -> int:
        return sum(each.stat().st_size for each in chunks.glob("*/*"))

    figures = Figures()
    async with watching_memory(node, figures):
        figures["import_s"] = await time_s(prism.images.import_dir(directory, _V1, node=name))
    change()
    received_bytes = node.host.traffic()[0]
    before_bytes = stored_bytes()
    figures["second_version_s"] = await time_s(prism.images.import_dir(directory, _V2))
    figures["second_version_sent_mb"] = (node.host.traffic()[0] - received_bytes) / 1e6
    figures["second_version_stored_mb"] = (stored_bytes() - before_bytes) / 1e6
    return figures


def _requests(node: AgentProcess) -> int:
    """Return a count that grows with each request of the kernel to the chunk server of a node."""
    directory = str(node.data_dir / "store/chunks")
    count = 0
    for each in psutil.process_iter(["cmdline"]):
        with contextlib.suppress(psutil.Error):
            count += each.io_counters().read_count if directory in each.info["cmdline"] else 0
    return count


async def large_files(lab: Lab, size: Size) -> Figures:
    """Let many sandboxes read a data set. A fourth node has imported it."""
    directory = lab.directory / "data"
    directory.mkdir()
    names = [f"{number:04}" for number in range(max(1, SIZE_MB * 10**6 // _FILE_BYTES))]
    for name in names:
        (directory / name).write_bytes(os.urandom(_FILE_BYTES))
    size_bytes = len(names) * _FILE_BYTES
    count = max(1, size.limit(SANDBOXES) // 3)
    async with lab.cluster(4, control_flags=["--copies=1"]) as (prism, (first, *nodes)):
        figures = await _import_twice(prism, first, directory, (directory / ".new").touch)
        await asyncio.to_thread(evict, directory)
        before_bytes = [node.host.traffic()[0] for node in nodes]
        sandboxes: dict[AgentProcess, list[AsyncSandbox]] = {node: [] for node in nodes}

        async def start(node: AgentProcess) -> None:
            sandboxes[node].append(sandbox := await _create(prism, node, _V2))
            await sandbox.exec(f"head -c 4096 /data/{names[0]} >/dev/null", check=True)

        async def read_share(sandbox: AsyncSandbox, number: int) -> None:
            groups = max(1, count // _READERS)
            paths = " ".join(f"/data/{each}" for each in names[number % groups :: groups])
            await sandbox.exec(_READ.format(paths), check=True, timeout=3 * TIMEOUT_S)

        figures["first_command_s"] = await time_s(asyncio.gather(*map(start, nodes)))
        rest = (nodes * count)[3:] + nodes[: size.limit(SANDBOXES) % 3]
        figures["all_other_first_commands_s"] = await time_s(asyncio.gather(*map(start, rest)))
        reads = (read_share(it, n) for each in sandboxes.values() for n, it in enumerate(each))
        figures["fetch_mb_per_s"] = 3 * size_bytes / 1e6 / await time_s(asyncio.gather(*reads))
        fetched = (it.host.traffic()[0] - at for it, at in zip(nodes, before_bytes, strict=True))
        figures["fetched_by_size"] = max(fetched) / size_bytes
        await prism.delete_many(each for on_node in sandboxes.values() for each in on_node)
        await asyncio.to_thread(evict, lab.directory)
        return figures | await _compare_reads(prism, nodes[0], directory, size_bytes)


async def _compare_reads(
    prism: AsyncPrism, node: AgentProcess, directory: Path, size_bytes: int
) -> Figures:
    """Read data that a node has, and by turns the same files in a plain directory."""
    # The page cache counts for the sandbox that has read first.
    memory_mb = size_bytes // 10**6 + 512
    one, other = [await _create(prism, node, _V2, memory_mb) for _ in range(2)]
    rates: dict[str, list[float]] = {}

    async def inside(sandbox: AsyncSandbox, script: str) -> None:
        await sandbox.exec(script.format("/data/*"), check=True, timeout=TIMEOUT_S)

    async def outside(script: str) -> None:
        await asyncio.to_thread(subprocess.check_call, ["sh", "-c", script.format(directory / "*")])

    async def measure(name: str, work: Awaitable[None]) -> int:
        before = _requests(node)
        rates.setdefault(f"{name}_mb_per_s", []).append(size_bytes / 1e6 / await time_s(work))
        return _requests(node) - before

    percents = []
    for _ in range(_ROUNDS):
        await measure("plain_cold", outside(_READ))
        await measure("plain_cached", outside(_READ))
        await outside(_UNCACHE)
        await inside(one, _UNCACHE)
        await asyncio.to_thread(evict, node.data_dir / "store/chunks/blobs")
        requests = await measure("cold", inside(one, _READ))
        percents.append(100 * await measure("cached", inside(other, _READ)) / requests)
        await inside(one, _UNCACHE)
    figures = {name: statistics.median(each) for name, each in rates.items()}
    return {**figures, "second_reader_requests_percent": max(percents)}


async def small_files(lab: Lab, size: Size) -> Figures:
    """Import many files of up to 1 KB, and list and read them on another node."""
    directory = lab.directory / "data"
    count = size.limit(FILES)
    chance = random.Random(1)
    for number in range(count):
        if not number % 1000:
            (folder := directory / f"{number // 1000:04}").mkdir(parents=True)
        (folder / f"{number:07}.txt").write_bytes(chance.randbytes(chance.randrange(1000)))
    async with lab.cluster(2, control_flags=["--copies=1"]) as (prism, (first, second)):
        figures = await _import_twice(prism, first, directory, (directory / "0000/new").touch)
        sandboxes = []

        async def start() -> None:
            sandboxes.append(await _create(prism, second, _V2, 1000))
            await sandboxes[0].exec("cat /data/0000/0000000.txt >/dev/null", check=True)

        async def run(script: str) -> str:
            return (await sandboxes[0].exec(script, check=True, timeout=TIMEOUT_S)).stdout

        async def list_all() -> None:
            assert int(await run("find /data -type f | wc -l")) == count + 1

        figures["first_command_s"] = await time_s(start())
        figures["list_s"] = await time_s(list_all())
        # Ten directories from all parts of the archive.
        folders = sorted(each.name for each in directory.iterdir())[:: max(1, count // 10_000)]
        script = f"cat {' '.join(f'{each}/*' for each in folders)} | cksum"
        expected = await asyncio.to_thread(subprocess.getoutput, f"cd {directory}; {script}")

        async def read_some() -> None:
            assert (await run(f"cd /data; {script}")).strip() == expected

        figures["read_files_per_s"] = min(count, 1000 * len(folders)) / await time_s(read_some())
    return figures
