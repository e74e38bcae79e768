"""Sandboxes with many files, and what their snapshots cost an agent."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

import psutil

from prism_client import AsyncSandbox
from tests.rigs.agent.process import AgentProcess
from tests.rigs.cluster import Cluster
from tests.rigs.programs import run_program

FILL = "head -c 24M /dev/urandom > large; mkdir small; cd small; seq 300 | split -l 1"
CHECK = "cat large small/* | md5sum"


def stored_bytes(agent: AgentProcess) -> int:
    """Return the size of the files that an agent has for snapshots. Hard links count once."""
    sizes = {}
    for folder, _, names in os.walk(agent.data_dir / "store/chunks"):
        with contextlib.suppress(FileNotFoundError):  # the agent removes some now
            sizes |= {it.st_ino: it.st_size for it in (Path(folder, it).stat() for it in names)}
    return sum(sizes.values())


def workers(agent: AgentProcess) -> list[psutil.Process]:
    found = []
    for child in psutil.Process(agent.pid).children():
        with contextlib.suppress(psutil.Error):
            found += child.children() if "workers.serving" in " ".join(child.cmdline()) else []
    return found


@contextlib.contextmanager
def mounted(path: Path, *arguments: str | Path) -> Iterator[None]:
    path.mkdir(parents=True)
    run_program("mount", *arguments, path)
    try:
        yield
    finally:
        run_program("umount", "--lazy", path, status=None)  # a purge can do it too


async def run(sandbox: AsyncSandbox, command: str) -> str:
    return (await sandbox.exec(command, check=True, user="root")).stdout


async def filled(cluster: Cluster, node: str = "one") -> tuple[AsyncSandbox, str]:
    """Return a sandbox with files, and the output of CHECK."""
    sandbox = await cluster.prism.create(node_selector={"n": node})
    await run(sandbox, FILL)
    return sandbox, await run(sandbox, CHECK)


async def output_in(cluster: Cluster, snapshot: str, command: str, node: str = "one") -> str:
    async with cluster.prism.create(snapshot=snapshot, node_selector={"n": node}) as copy:
        return await run(copy, command)
