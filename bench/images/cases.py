"""What is measured: each case with Prism, and if it makes sense with Podman."""

from __future__ import annotations

import asyncio
import os
import statistics
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from bench.images import content
from bench.images.content import COMMAND
from bench.images.lab import TIMEOUT_S, Lab, Podman, evict, selector, watching_memory
from prism_cli.bench.runner import Size
from prism_client import AsyncPrism, AsyncSandbox
from tests.rigs.agent.process import AgentProcess

Figures = dict[str, float]

NODES: Final = 20
SANDBOXES_PER_IMAGE: Final = 3
#: Sandboxes of the suite that run at the same time.
_AT_ONCE: Final = 8
_STARTS: Final = 30
_READ_ALL: Final = ("sh", "-c", "tar -c /usr | wc -c")


async def time_s(work: Awaitable[object]) -> float:
    """Return how long some work takes."""
    began_s = time.monotonic()
    await work
    return time.monotonic() - began_s


async def median_ms(work: Callable[[], Awaitable[object]], count: int) -> float:
    """Return the median time of some work, which is repeated."""
    return 1000 * statistics.median([await time_s(work()) for _ in range(count)])


async def first_command(prism: AsyncPrism, node: AgentProcess, reference: str) -> AsyncSandbox:
    """Return a new sandbox on a node, after its first command."""
    sandbox = await prism.create(reference, node_selector=selector(node), start_timeout=TIMEOUT_S)
    await sandbox.exec(COMMAND, check=True)
    return sandbox


# ── one image ──


async def start(lab: Lab, _: Size) -> Figures:
    """Run a command in an image that nobody has seen, and then on a node that has never had it."""
    image = content.ordinary()
    figures = Figures()
    reference = lab.publish(image)
    async with lab.cluster(2) as (prism, (first, second)):
        async with watching_memory(first, figures):
            figures["new_s"] = await time_s(first_command(prism, first, reference))
        # An image that the cluster has known for some time is on the disk.
        await asyncio.to_thread(os.sync)
        before_bytes = second.host.traffic()[0]
        figures["indexed_s"] = await time_s(first_command(prism, second, reference))
        received_bytes = second.host.traffic()[0] - before_bytes
    figures["indexed_received_mb"] = received_bytes / 1e6
    figures["indexed_percent_of_image"] = 100 * received_bytes / sum(image.layers.values())
    return figures


async def start_podman(lab: Lab, _: Size) -> Figures:
    """Run the same command with Podman."""
    return {"podman_s": await time_s(Podman(lab).run(lab.publish(content.ordinary()), COMMAND))}


async def start_download(lab: Lab, _: Size) -> Figures:
    """Do the least that a pull of the whole image has to do."""
    lab.publish(image := content.ordinary())
    return {"download_s": await lab.download([image])}


async def many_nodes(lab: Lab, size: Size) -> Figures:
    """Run a command in the same new image on many nodes at once."""
    image = content.ordinary()
    reference = lab.publish(image)
    async with lab.cluster(size.limit(NODES)) as (prism, nodes):
        before_bytes = lab.registry_machine.traffic()[1]
        took_s = await asyncio.gather(
            *(time_s(first_command(prism, node, reference)) for node in nodes)
        )
        sent_bytes = lab.registry_machine.traffic()[1] - before_bytes
    return {
        "first_s": min(took_s),
        "all_s": max(took_s),
        "copies_from_registry": sent_bytes / sum(image.layers.values()),
    }


# ── a suite ──


def _suite(size: Size) -> list[content.Image]:
    sandboxes = size.limit(content.SUITE_IMAGES * SANDBOXES_PER_IMAGE)
    return content.suite()[: max(1, sandboxes // SANDBOXES_PER_IMAGE)]


async def _run_suite(lab: Lab, size: Size, use: Callable[[str], Awaitable[object]]) -> float:
    images = _suite(size)
    left = (each for each in [*map(lab.publish, images)] for _ in range(SANDBOXES_PER_IMAGE))

    async def work() -> None:
        for reference in left:
            await use(reference)

    return await time_s(asyncio.gather(*(work() for _ in range(_AT_ONCE))))


async def suite(lab: Lab, size: Size) -> Figures:
    """Run a command in each sandbox of a suite, on a node with room for a fifth of its images."""
    images = _suite(size)
    base_bytes, own_bytes = (content.unpacked_bytes(images[0], each) for each in images[0].layers)
    # Agents want at least 1 GiB.
    room_bytes = max(1 << 30, base_bytes + len(images) // 5 * own_bytes)
    async with lab.cluster(1, f"--store-disk={room_bytes}") as (prism, (node,)):

        async def use(reference: str) -> None:
            await (await first_command(prism, node, reference)).delete()

        before_bytes = node.host.traffic()[0]
        return {
            "took_s": await _run_suite(lab, size, use),
            "received_mb": (node.host.traffic()[0] - before_bytes) / 1e6,
            "images_left": len(await prism.images.list()),
        }


async def suite_podman(lab: Lab, size: Size) -> Figures:
    """Do the same with Podman, whose disk has no limit."""
    return {"podman_s": await _run_suite(lab, size, partial(Podman(lab).run, command=COMMAND))}


async def suite_download(lab: Lab, size: Size) -> Figures:
    """Download each layer of the suite once."""
    for image in _suite(size):
        lab.publish(image)
    return {"download_s": await lab.download(_suite(size))}


# ── an image that is there ──


async def present(lab: Lab, size: Size) -> Figures:
    """Start sandboxes and read files on a node that has all of an image."""
    reference = lab.publish(content.ordinary())
    count = size.limit(_STARTS)
    async with lab.cluster(1) as (prism, (node,)):
        sandbox = await first_command(prism, node, reference)
        await asyncio.to_thread(os.sync)

        async def start_one() -> None:
            await (await prism.create(reference)).exec("true", check=True)

        async def first_read_s() -> float:
            await asyncio.to_thread(evict, node.data_dir / "store/chunks/blobs")
            return await time_s(sandbox.exec(_READ_ALL, check=True))

        return {
            "start_ms": await median_ms(start_one, count),
            "command_ms": await median_ms(partial(sandbox.exec, COMMAND, check=True), count),
            "first_read_s": await first_read_s(),
            "read_again_ms": await median_ms(partial(sandbox.exec, _READ_ALL, check=True), 3),
            "plain_read_s": await lab.run_unpacked(content.ordinary(), _READ_ALL),
        }


async def present_podman(lab: Lab, size: Size) -> Figures:
    """Do the same with Podman."""
    podman = Podman(lab)
    reference = lab.publish(content.ordinary())
    name = (await podman.run(reference, ["sleep", "infinity"], "--detach")).strip()
    await asyncio.to_thread(os.sync)
    run = partial(podman, "exec", name)
    count = size.limit(_STARTS // 3)
    try:
        return {
            "podman_start_ms": await median_ms(partial(podman.run, reference, ["true"]), count),
            "podman_first_read_s": await time_s(run(*_READ_ALL)),
            "podman_read_again_ms": await median_ms(partial(run, *_READ_ALL), 3),
        }
    finally:
        await podman("kill", name)
