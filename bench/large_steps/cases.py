"""The cases, and the workloads of `make bench` that run all of them."""

import asyncio
import contextlib
import os
import shutil
import statistics
import sys
import time
from collections import Counter
from collections.abc import Iterable
from functools import partial
from typing import Final

from prism.node.v1 import node_pb2

from bench.clusters import NoTarget
from bench.large_steps.lab import DIRECTORY, TIMEOUT_S, Lab, Setup, append_line, open_lab, time_step
from prism_cli.bench.figures import Bar, Round
from prism_cli.bench.runner import Part, Size, Workload
from prism_cli.bench.target import Target
from prism_cli.bench.trees import DATA, INSTALL, MANY_FILES, Tree
from prism_client import AsyncSandbox, Result
from prism_client.sync.event_loop import run

#: The time of a small step is the median of this many.
_REPEATS: Final = 5
#: The median time for which a model thinks between two commands.
_PAUSE_S: Final = 3.3
#: Sandboxes that each write `_HALF_DATA` at the same time.
_WRITERS: Final = 8
#: Together 4 GB.
_HALF_DATA: Final = DATA._replace(size_bytes=DATA.size_bytes // 2)
#: The pause between the small steps of their neighbour.
_NEIGHBOUR_PAUSE_S: Final = 0.25
#: Sandboxes with the same install that lose their node.
_ROLLOUTS: Final = 16
#: Leaves a node no memory for lists of files. It fails if the constant does not exist.
_NO_MEMORY_FOR_LISTS: Final = (
    "from unittest import mock\n"
    "mock.patch('prism_agent.sandboxes.history.histories._MEMORY_BYTES_MAX', 1).start()"
)
#: A node checks that limit once a second.
_EVICTION_S: Final = 2.0
#: With `make bench COUNT=…`, this count stands for the full size.
_FULL_COUNT: Final = 10_000


async def _median_line_ms(sandbox: AsyncSandbox) -> float:
    return 1e3 * statistics.median([await append_line(sandbox) for _ in range(_REPEATS)])


async def _one_step(tree: Tree, lab: Lab) -> None:
    """Replicate a large step, add lines, remove its files, and go back to it."""
    name = tree.name
    agent = await lab.start_node("first")
    if tree == INSTALL:
        await lab.use_image("first")
    (sandbox,) = await lab.create(1)
    lab.report(f"{name}_line_before_ms", await _median_line_ms(sandbox))
    written = await lab.write(sandbox, tree)
    answered_s = time.time()
    (step,) = await sandbox.history(first=written.step or 0)
    lab.report(f"{name}_sync_s", answered_s - step.end_time.timestamp())
    lab.report(f"{name}_line_ms", await _median_line_ms(sandbox))
    await asyncio.to_thread(lab.archive, name, agent, sandbox)
    lab.report(f"{name}_by_tar", lab.figures[f"{name}_sync_s"] / lab.figures[f"{name}_tar_s"])
    await time_step(sandbox, f"rm -r {DIRECTORY}")
    with lab.timed(f"{name}_restore_s"):
        await sandbox.restore(written.step)
        await sandbox.exec("cat /log", check=True)
    with lab.timed(f"{name}_read_s"):
        await lab.compare(sandbox, written)


async def _neighbours(lab: Lab) -> None:
    """Make small steps beside large ones, whose files the next command removes."""
    await lab.start_node("first")
    neighbour, *writers = await lab.create(1 + _WRITERS)

    async def write_and_remove(sandbox: AsyncSandbox) -> Result:
        written = await lab.write(sandbox, _HALF_DATA)
        await asyncio.sleep(_PAUSE_S)
        await time_step(sandbox, f"rm -r {DIRECTORY}")
        return written

    times_s = []
    with lab.timed("writers_s"):
        writing = asyncio.gather(*map(write_and_remove, writers))
        while not writing.done():
            times_s.append(await append_line(neighbour))
            await asyncio.wait([writing], timeout=_NEIGHBOUR_PAUSE_S)
    lab.report("neighbour_median_s", statistics.median(times_s))
    lab.report("neighbour_slowest_s", max(times_s))
    for sandbox, written in zip(writers, await writing, strict=True):
        await sandbox.restore(written.step)
        await lab.compare(sandbox, written)
        await sandbox.delete()
    lab.report("writers_wrong", lab.errors.total())


async def _recovery(lab: Lab) -> None:
    """Kill the node of rollouts with the same install. Their next node has only the image."""
    first = await lab.start_node("first")
    await lab.use_image("first")
    sandboxes = await lab.create(_ROLLOUTS)
    empty = lab.traffic()
    written = await asyncio.gather(*(lab.write(each, INSTALL) for each in sandboxes))
    if lab.setup.has_store:
        lab.report("recovery_log_mb", (lab.traffic() - empty)["uploaded_bytes"] / 1e6)
    await lab.start_node("second")
    await lab.warm("second")

    async def wait_until_lost() -> tuple[float, Counter[str]]:
        while True:
            traffic = lab.traffic()
            await asyncio.sleep(0.05)
            node = await asyncio.to_thread(lab.leader.call, "GetNode", node="first")
            if node.state == node_pb2.NODE_STATE_LOST:
                return time.monotonic(), traffic

    async def first_command(sandbox: AsyncSandbox) -> float:
        await sandbox.exec("cat /log", check=True, timeout=TIMEOUT_S)
        return time.monotonic() - lost_s

    async with asyncio.timeout(TIMEOUT_S):
        (lost_s, before), _ = await asyncio.gather(wait_until_lost(), first.clear())
    times_s = await asyncio.gather(*map(first_command, sandboxes))
    lab.report("recovery_median_s", statistics.median(times_s))
    lab.report("recovery_slowest_s", max(times_s))
    with lab.timed("recovery_read_s"):
        await asyncio.gather(*map(lab.compare, sandboxes, written))
    with lab.timed("recovery_sync_s"):
        await asyncio.gather(*map(append_line, sandboxes))
    if lab.setup.has_store:
        traffic = lab.traffic() - before
        lab.report("recovery_downloaded_mb", traffic["downloaded_bytes"] / 1e6)
        lab.report("recovery_read_requests", traffic["GET"] + traffic["HEAD"])
        lab.report("recovery_uploaded_mb", traffic["uploaded_bytes"] / 1e6)


async def _lists(lab: Lab) -> None:
    """Make small steps after large ones, on a node whose lists of files do not fit in memory."""
    await lab.start_node("first", prelude=_NO_MEMORY_FOR_LISTS)
    for tree in (INSTALL, MANY_FILES):
        (sandbox,) = await lab.create(1)
        written = await lab.write(sandbox, tree)
        for name, command in (("true", "true"), ("line", "echo line >>/log")):
            times_s = []
            for _ in range(3):
                await asyncio.sleep(_EVICTION_S)
                times_s.append(await time_step(sandbox, command))
            lab.report(f"lists_{tree.name}_{name}_ms", 1e3 * statistics.median(times_s))
        await sandbox.restore((await sandbox.history())[-1].number)
        await lab.compare(sandbox, written)
        await sandbox.delete()


CASES: Final = {
    "install": partial(_one_step, INSTALL),
    "files": partial(_one_step, MANY_FILES._replace(files=72_456)),
    "data": partial(_one_step, DATA),
    "neighbours": _neighbours,
    "recovery": _recovery,
    "lists": _lists,
}
_BARS: Final = (
    Bar("install_by_tar", "at most", 2.5),
    Bar("files_by_tar", "at most", 2.5),
    Bar("data_by_tar", "at most", 2.5),
    Bar("files_line_ms", "at most", 100),
    Bar("files_restore_s", "at most", 3),
    Bar("data_restore_s", "at most", 1),
    Bar("neighbour_slowest_s", "at most", 2),
    Bar("writers_wrong", "at most", 0),
    Bar("recovery_slowest_s", "at most", 5),
    Bar("lists_install_true_ms", "at most", 150),
    Bar("lists_files_true_ms", "at most", 150),
)
_STORE_BARS: Final = (
    Bar("recovery_downloaded_mb", "at most", 55),
    Bar("recovery_read_requests", "at most", 500),
)


async def measure(case: str, setup: Setup) -> Round:
    """Run a case on a new cluster."""
    await asyncio.to_thread(os.sync)  # this case must not pay for the writes of the last one
    async with open_lab(setup) as lab:
        await CASES[case](lab)
    return Round(lab.figures, lab.errors)


def join(cases: Iterable[Round]) -> Round:
    """Return one round with the figures and the errors of several cases."""
    figures: dict[str, float] = {}
    errors = Counter[str]()
    for each in cases:
        figures |= each.figures
        errors.update(each.errors)
    return Round(figures, errors)


def why_not(programs: Iterable[str], _: Target | None = None) -> str | None:
    """Return why the cases cannot run on this machine; None if they can."""
    if os.geteuid():
        return "it needs root"
    return next((f"install {each}" for each in programs if not shutil.which(each)), None)


def _run_all(has_store: bool, _: Target, size: Size) -> Round:
    print(file=sys.stderr)
    setup = Setup(has_store, size.limit(_FULL_COUNT) / _FULL_COUNT)
    return join(run(measure(case, setup)) for case in CASES)


WORKLOADS: Final = {
    "peer": Workload(
        "large-steps-peer",
        "replicate, restore and recover steps of up to 1 GB or 72,456 files, with another node",
        partial(_run_all, False),
        _BARS,
        partial(why_not, ["zstd"]),
    ),
    "store": Workload(
        "large-steps-store",
        "the same steps with SeaweedFS, behind 40 ms of latency",
        partial(_run_all, True),
        _BARS + _STORE_BARS,
        partial(why_not, ["zstd", "weed"]),
    ),
}
LARGE_STEPS: Final = Part(lambda _: contextlib.nullcontext(NoTarget()), [*WORKLOADS.values()])
