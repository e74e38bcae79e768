"""What snapshots of a large sandbox cost: the first one, those after small steps, and starts."""

import asyncio
import os
import shutil
import statistics
import time
from typing import Final

from bench.images import content
from bench.images.cases import Figures, first_command, median_ms, time_s
from bench.images.lab import TIMEOUT_S, Lab, selector
from prism_cli.bench.runner import Size
from prism_client import AsyncPrism, AsyncSandbox
from tests.rigs.agent.process import AgentProcess

#: Files of 10 MiB in a sandbox that writes nothing else.
_LARGE_FILES: Final = 125
#: Files of 10 MiB in a sandbox that also has a copy of /usr.
_BESIDE_USR: Final = 35
_STEPS: Final = 500
#: The early and the late figures are the medians of this many steps.
_SAMPLES: Final = 9
_CHECK: Final = "head -c 1M /srv/1 /srv/step | cksum"
#: Appends to a file until it is told to end, and prints the longest time between two writes.
_WRITER: Final = """
import os, time
log, longest_s, last_s = os.open("/srv/log", os.O_WRONLY | os.O_CREAT), 0, time.monotonic()
while not os.path.exists("/dev/shm/end"):
    os.write(log, b"x")
    longest_s, last_s = max(longest_s, time.monotonic() - last_s), time.monotonic()
    time.sleep(0.005)
print(longest_s)
"""


async def large_files(lab: Lab, size: Size) -> Figures:
    """Measure a sandbox with few files."""
    return await _measure(lab, size, _fill(size.limit(_LARGE_FILES)))


async def small_files(lab: Lab, size: Size) -> Figures:
    """Measure a sandbox that has installed many programs."""
    return await _measure(lab, size, f"cp -a /usr /srv/usr; {_fill(size.limit(_BESIDE_USR))}")


def _fill(count: int) -> str:
    return f"for n in $(seq {count}); do head -c 10M /dev/urandom >/srv/$n; done; sync"


async def _measure(lab: Lab, size: Size, fill: str) -> Figures:
    reference = lab.publish(content.ordinary())
    figures = Figures()
    # Without replicas, the second node has nothing of the snapshot until it needs it.
    async with lab.cluster(2, control_flags=("--copies=1",)) as (prism, (first, second)):
        sandbox = await first_command(prism, first, reference)
        await (await first_command(prism, second, reference)).delete()
        await sandbox.exec(fill, check=True, timeout=TIMEOUT_S)
        figures["tar_s"] = await _tar_s(sandbox)
        async with asyncio.TaskGroup() as group:
            writing = group.create_task(sandbox.exec(["python3", "-c", _WRITER], check=True))
            await sandbox.exec("until test -e /srv/log; do sleep 0.01; done", check=True)
            figures["first_snapshot_s"] = await time_s(sandbox.snapshot("before"))
            await sandbox.exec("touch /dev/shm/end", check=True)
        figures["writes_wait_ms"] = 1000 * float(writing.result().stdout)

        async def used_mib() -> float:
            await asyncio.to_thread(os.sync)
            return shutil.disk_usage(lab.directory).used / 2**20

        async def start_new() -> None:
            new = await prism.create(reference, node_selector=selector(first))
            await new.exec("head -c 1M /usr/bin/git | cksum", check=True)

        expected = (await sandbox.exec(f"echo >/srv/step; {_CHECK}", check=True)).stdout
        before_mib = await used_mib()
        figures["snapshot_ms"] = 1000 * await time_s(sandbox.snapshot("after"))
        figures["space_mib"] = await used_mib() - before_mib
        figures["new_ms"] = await median_ms(start_new, 3)
        figures["same_node_ms"] = 1000 * await time_s(_start(prism, first, "after", expected))
        figures |= await _many_steps(prism, first, sandbox, size.limit(_STEPS))
        copy = await _start(prism, first, "after", expected)
        figures["first_write_ms"] = 1000 * await time_s(copy.exec("echo >>/srv/2", check=True))
        before_bytes = second.host.traffic()[0]
        figures["other_node_s"] = await time_s(_start(prism, second, "after", expected))
        figures["received_mb"] = (second.host.traffic()[0] - before_bytes) / 1e6
    return figures


async def _tar_s(sandbox: AsyncSandbox) -> float:
    """Return the time to read, hash and write the same files with plain programs."""
    script = "tar -c /srv 2>/dev/null | tee /tmp/tar | openssl dgst -sha256; sync /tmp/tar"
    took_s = await time_s(sandbox.exec(script, check=True, timeout=TIMEOUT_S))
    await sandbox.exec("rm /tmp/tar; sync", check=True)
    return took_s


async def _start(prism: AsyncPrism, node: AgentProcess, name: str, expected: str) -> AsyncSandbox:
    copy = await prism.create(snapshot=name, node_selector=selector(node), start_timeout=TIMEOUT_S)
    assert (await copy.exec(_CHECK, check=True)).stdout == expected, "a file has changed"
    return copy


async def _many_steps(
    prism: AsyncPrism, node: AgentProcess, sandbox: AsyncSandbox, count: int
) -> Figures:
    """Save a step again and again. Each one adds a file, so that none replaces the one before."""
    snapshots_ms = list[float]()
    starts_ms = list[float]()
    for number in range(count):
        done = await sandbox.exec(f"echo >/srv/step-{number}; {_CHECK}", check=True)
        snapshots_ms.append(1000 * await time_s(sandbox.snapshot(name := f"step-{number}")))
        if not _SAMPLES <= number < count - _SAMPLES:
            began_s = time.monotonic()
            copy = await _start(prism, node, name, done.stdout)
            starts_ms.append(1000 * (time.monotonic() - began_s))
            await copy.delete()
    return {
        f"{when}_{what}_ms": statistics.median(times[part])
        for what, times in (("snapshot", snapshots_ms), ("start", starts_ms))
        for when, part in (("early", slice(_SAMPLES)), ("late", slice(-_SAMPLES, None)))
    } | {"slowest_snapshot_ms": max(snapshots_ms)}
