"""Clusters with only one runtime, which saves memory, and a program that shows lost memory."""

import asyncio
import base64
import contextlib
import json
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path

import pytest

from prism_agent.runtime.vm.kernel import find_kernel
from prism_client import AsyncSandbox
from prism_gateway.e2b.templates.labels import LABEL
from tests import needs
from tests.rigs.agent.vm import WITHOUT_TEST
from tests.rigs.cluster import Cluster
from tests.rigs.image_builder import busybox_image, file, layer

IMAGE = "counter:1"
#: Its number is only in memory. It ends when it finds a file. It waits without `sleep`, because in
#: Debian's gVisor each process makes all later saves larger.
COUNTER = (
    "mkfifo /dev/shm/$$; exec 3<>/dev/shm/$$; "
    "n=0; until [ -e /done ]; do n=$((n + 1)); echo $n; read -t 0.1 <&3 || :; done"
)
#: The program of a template, which can be asked for a word that it has only in memory.
TEMPLATE = {
    "start": "word=$(cat /proc/sys/kernel/random/uuid); mkfifo /tmp/word; "
    "while :; do echo $word > /tmp/word; sleep 0.1; done",
    "ready": "test -p /tmp/word",
}
WAIT_S = 300
#: Runs a test for each runtime that saves memory.
each_runtime = pytest.mark.parametrize(
    "runtime",
    [
        pytest.param("gvisor", marks=[needs.gvisor.mark]),
        pytest.param("vm", marks=[needs.time_for_vms.mark]),
    ],
)


async def add_nodes(
    cluster: Cluster, *flags: str, names: Sequence[str], prelude: str = "", runtime: str = "vm"
) -> None:
    """Start agents that have only one runtime."""
    own = ["--on-exit=delete", f"--runtime={runtime}"]
    if runtime == "vm":
        needs.vm.check()
        own.append(f"--vm-kernel={find_kernel()}")
        prelude = f"{prelude}\n{WITHOUT_TEST}"
    await cluster.add_agents(*own, *flags, names=names, prelude=prelude)


def import_image(cluster: Cluster, directory: Path, node: str) -> None:
    layout = busybox_image(
        directory / "image",
        layers=[layer([file("bin/bash", b'#!/bin/sh\nexec sh "$@"\n', mode=0o755)])],
        labels={LABEL: base64.urlsafe_b64encode(json.dumps(TEMPLATE).encode()).decode()},
    )
    archive = shutil.make_archive(str(layout), "tar", layout)
    cluster.run(f"image import {archive} {IMAGE} --node {node}")


@contextlib.asynccontextmanager
async def run_machines(
    directory: Path,
    *names: str,
    slots: int = 1,
    flags: tuple[str, ...] = (),
    prelude: str = "",
    runtime: str = "vm",
) -> AsyncIterator[Cluster]:
    """Yield a cluster whose nodes have only one runtime, and have IMAGE."""
    async with Cluster(directory, request_timeout_s=WAIT_S) as cluster:
        await add_nodes(
            cluster, f"--slots={slots}", *flags, names=names, prelude=prelude, runtime=runtime
        )
        import_image(cluster, directory, names[0])
        yield cluster


async def wait_for_state(sandbox: AsyncSandbox, state: str, node: str) -> None:
    async with asyncio.timeout(WAIT_S):
        while ((info := await sandbox.info()).state, info.node) != (state, node):
            assert info.state not in ("STOPPED", "FAILED", "LOST"), info.message
            await asyncio.sleep(0.1)


@contextlib.asynccontextmanager
async def counting(sandbox: AsyncSandbox) -> AsyncIterator[Callable[[str], Awaitable[None]]]:
    """Follow COUNTER during the block, and check that no number is missing or comes twice.

    Yields:
        A function that waits until the sandbox counts on a node.
    """
    numbers: list[int] = []

    async def follow() -> None:
        async with await sandbox.start_exec(COUNTER, on_disconnect="kill") as counter:
            async for line in counter.lines():
                numbers.append(int(line))
            assert counter.exit_code == 0

    async def counts_on(node: str) -> None:
        await wait_for_state(sandbox, "READY", node)
        wanted = len(numbers) + 3
        async with asyncio.timeout(WAIT_S):
            while len(numbers) < wanted:  # noqa: ASYNC110
                await asyncio.sleep(0.1)

    async with asyncio.TaskGroup() as group:
        group.create_task(follow())
        yield counts_on
        await sandbox.files.write("/done", "")
    assert numbers == list(range(1, len(numbers) + 1))
