"""What a history costs: for a step without a pause, for an episode with pauses, and when idle."""

import asyncio
import statistics
import time
from typing import Final

import psutil

from bench.images.cases import Figures, time_s
from bench.images.lab import TIMEOUT_S, Lab, selector
from prism_cli.bench.runner import Size
from prism_client import AsyncSandbox

_FILES: Final = 20_000
#: How often each sandbox runs a series of steps without a pause.
_ROUNDS: Final = 7
#: The length of such a series.
_STEPS: Final = 50
#: The length of a series with pauses.
_EPISODE_STEPS: Final = 20
#: The pause between two steps of an episode, in which a model would answer.
_THINK_S: Final = 1.0
#: The longest time for which the CPU usage of agents without work is measured.
_IDLE_S: Final = 10.0


async def steps(lab: Lab, size: Size) -> Figures:
    """Compare a sandbox without a history with one whose steps go to a second node, by turns."""
    figures = Figures()
    async with lab.cluster(2) as (prism, nodes):
        plain = await prism.create(node_selector=selector(nodes[0]))
        recorded = await prism.create(history="1h", on_node_loss="restore")
        sandboxes = {"plain": plain, "recorded": recorded}
        folders = max(1, size.limit(_FILES) // 100)
        fill = f"for n in $(seq {folders}); do mkdir $n; seq 100 | split -l 1 - $n/; done; sync"
        for sandbox in sandboxes.values():
            await sandbox.exec(fill, check=True, timeout=TIMEOUT_S)
        before_bytes = (await prism.histories.get(recorded.id)).size_bytes

        count = size.limit(_STEPS)
        times_ms = {name: list[float]() for name in sandboxes}
        for _ in range(_ROUNDS):
            for name, sandbox in sandboxes.items():
                times_ms[name].append(1000 * await time_s(_run(sandbox, count, 0)) / count)
        figures |= {f"{name}_step_ms": statistics.median(it) for name, it in times_ms.items()}
        figures["added_ms"] = figures["recorded_step_ms"] - figures["plain_step_ms"]
        added_bytes = (await prism.histories.get(recorded.id)).size_bytes - before_bytes
        figures["step_kb"] = added_bytes / 1000 / (_ROUNDS * count)

        count = size.limit(_EPISODE_STEPS)
        for name, sandbox in sandboxes.items():
            figures[f"{name}_episode_s"] = await time_s(_run(sandbox, count, _THINK_S))

        agents = [psutil.Process(node.pid) for node in nodes]
        await asyncio.sleep(_THINK_S * min(count, 3))  # the last segment is sent
        figures["idle_cpu_percent"] = await _cpu_percent(agents, min(count, _IDLE_S))
        await recorded.delete()
        figures["cpu_without_it_percent"] = await _cpu_percent(agents, min(count, _IDLE_S))
    return figures


async def _run(sandbox: AsyncSandbox, count: int, think_s: float) -> None:
    for _ in range(count):
        await sandbox.exec("echo step >> 1/aa", check=True)
        await asyncio.sleep(think_s)


async def _cpu_percent(processes: list[psutil.Process], duration_s: float) -> float:
    def used_s() -> float:
        return sum(sum(each.cpu_times()[:2]) for each in processes)

    before_s = used_s()
    began_s = time.monotonic()
    await asyncio.sleep(duration_s)
    return 100 * (used_s() - before_s) / (time.monotonic() - began_s)
