"""Large workspaces go idle, and wake on their node and after each of two node losses. Needs root.

python -m bench.workspaces
python -m bench.workspaces --count 4 --gigabytes 0.1 --replica store

It times `connect` and a command that reads a file, for one workspace after the other, and compares
all files at the end. The full size needs 40 GB of free disk space, and 15 minutes.
"""

import asyncio
import os
import shutil
import statistics
import sys
import tempfile
import time
from typing import Annotated, Final, Literal

import typer

from bench.large_steps.cases import why_not
from bench.large_steps.lab import DIRECTORY, TIMEOUT_S, Lab, Setup, open_lab
from prism_cli.bench.trees import INSTALL, read_command
from prism_client import AsyncSandbox, Result
from prism_client.sync.event_loop import run

_POLL_S: Final = 0.2


async def _fill(lab: Lab, seed: int) -> tuple[AsyncSandbox, Result]:
    """Create a workspace with files of its own. The result has their digest."""
    sandbox = await lab.prism.create(
        lab.image,
        cpu=2,
        disk="4Gi",
        on_node_loss="restore",
        idle_timeout="3s",
        on_idle="stop",
        node_selector={"role": "work"},
    )
    command = f"{INSTALL.write_command(DIRECTORY, seed, lab.setup.scale)} && "
    return sandbox, await sandbox.exec(
        command + read_command(DIRECTORY), check=True, timeout=TIMEOUT_S
    )


async def _wait_until_stopped(sandboxes: list[AsyncSandbox]) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        for sandbox in sandboxes:
            while (await sandbox.info()).state != "STOPPED":  # noqa: ASYNC110  (no call wakes it)
                await asyncio.sleep(_POLL_S)


async def _time_wakes(lab: Lab, name: str, sandboxes: list[AsyncSandbox]) -> None:
    """Wake the workspaces one by one, each with a command that reads a file."""
    spans = []
    for sandbox in sandboxes:
        began_s = time.monotonic()
        woken = await lab.prism.connect(sandbox.id)
        await woken.exec(f"head -c 1000 {DIRECTORY}/{INSTALL.name}/link", check=True)
        spans.append(time.monotonic() - began_s)
    lab.report(f"{name}_median_s", statistics.median(spans))
    lab.report(f"{name}_max_s", max(spans))


async def _measure(setup: Setup, count: int) -> dict[str, int]:
    async with open_lab(setup) as lab:
        node = await lab.start_node("first")
        filled = [await _fill(lab, seed) for seed in range(1, count + 1)]
        sandboxes = [sandbox for sandbox, _ in filled]
        await _wait_until_stopped(sandboxes)
        await _time_wakes(lab, "wake_on_its_node", sandboxes)
        # After the first move, the files of a workspace can be in two logs.
        for name in ("second", "third"):
            await _wait_until_stopped(sandboxes)
            await node.clear()
            await asyncio.to_thread(shutil.rmtree, node.data_dir, ignore_errors=True)
            node = await lab.start_node(name)
            await lab.warm(name)
            # The first call waits until the lease of the dead node has ended.
            with lab.timed(f"first_call_on_a_{name}_node_s"):
                await sandboxes[0].exec("true", check=True, timeout=TIMEOUT_S)
            await _time_wakes(lab, f"wake_on_a_{name}_node", sandboxes[1:])
        for sandbox, written in filled:
            await lab.compare(sandbox, written)
            await sandbox.delete()
        return dict(lab.errors)


def main(
    count: Annotated[int, typer.Option(min=2)] = 20,
    gigabytes: Annotated[float, typer.Option(min=0.001, help="Size of each workspace.")] = 1.0,
    replica: Annotated[Literal["peer", "store"], typer.Option()] = "peer",
) -> None:
    """Time the first command after an idle stop. Wrong files give the exit status 1."""
    if reason := why_not([]):
        sys.exit(f"bench.workspaces: {reason}")
    setup = Setup(has_store=replica == "store", scale=gigabytes * 1e9 / INSTALL.size_bytes)
    if errors := run(_measure(setup, count)):
        sys.exit(f"wrong workspaces: {errors}")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="prism-bench-") as settings_directory:
        os.environ["XDG_CONFIG_HOME"] = settings_directory  # control nodes link their tokens there
        typer.run(main)
