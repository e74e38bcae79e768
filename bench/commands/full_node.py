"""One real node with 1,000 sandboxes that each run a recorded command every 20 s. Needs root.

    python -m bench.commands.full_node

Then the agent is killed and restarted, and the load goes on. No command may fail or run twice.
"""

import asyncio
import gc
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Annotated, Final

import psutil
import typer

from bench.clusters import LocalTarget
from bench.commands.turns import Figures, cpu_ms, exec_files_kb, one_node
from bench.faults import processor_s
from prism_cli.bench.figures import latencies_ms
from prism_cli.bench.report import describe, format_figure
from prism_client import AsyncSandbox
from prism_client.aio.operations import commands
from prism_client.aio.sandbox import reference_of
from prism_client.sync.event_loop import run
from tests.rigs.agent.process import AgentProcess
from tests.rigs.ports import free_port
from tests.rigs.waiting import wait_for

_BATCH: Final = 50
#: About the median of real episodes.
_OUTPUT_BYTES: Final = 500
#: One of this many commands changes a file.
_WRITE_EVERY: Final = 3


async def _send(sandboxes: Sequence[AsyncSandbox], turns: range, interval_s: float) -> list[float]:
    """Run commands at a fixed rate, and return their latencies from the time they were due."""

    async def send(number: int, turn: int, due_s: float) -> float:
        write = "" if (number + turn) % _WRITE_EVERY else f"; echo {due_s} >>log"
        result = await sandboxes[number].exec(f"printf %{_OUTPUT_BYTES}d 0{write}", check=True)
        assert len(result.stdout) == _OUTPUT_BYTES, result
        steps[number].append(result.step)
        return time.monotonic() - due_s

    tasks = []
    steps = [[] for _ in sandboxes]
    due_s = time.monotonic()
    async with asyncio.TaskGroup() as group:
        for turn in turns:
            for number in range(len(sandboxes)):
                due_s += interval_s / len(sandboxes)
                await asyncio.sleep(due_s - time.monotonic())
                tasks.append(group.create_task(send(number, turn, due_s)))
    assert all(sorted(each) == [*turns] for each in steps), "steps are lost or duplicated"
    return [each.result() for each in tasks]


def _phases(
    target: LocalTarget, agent: AgentProcess, count: int, turns: int, interval_s: float
) -> Iterator[tuple[str, Figures]]:
    def load(first: int, last: int) -> Figures:
        before = cpu_ms(target, agent)
        process = psutil.Process(agent.pid)
        took_s = run(_send(sandboxes, range(first, last + 1), interval_s))
        used = {key: (it - before[key]) / len(took_s) for key, it in cpu_ms(target, agent).items()}
        return (
            latencies_ms(took_s)
            | used
            | {
                "agent_memory_mb": process.memory_info().rss / 1e6,
                "agent_open_files": process.num_fds(),
                "machine_memory_mb": (available - psutil.virtual_memory().available) / 1e6,
                "disk_kb": exec_files_kb(agent) / count / last,
            }
        )

    sandboxes = []
    began_s = time.monotonic()
    available = psutil.virtual_memory().available
    while size := min(_BATCH, count - len(sandboxes)):
        sandboxes += run(
            target.async_prism.create_many(size, history="1h", disk="1Gi", labels=target.labels)
        )
        run(commands.run(reference_of(sandboxes[-1]), ["true"], helper=True))  # waits for the start
    yield "create", {"took_s": time.monotonic() - began_s}
    yield "first commands", load(1, 1)
    yield "later commands", load(2, 1 + turns)
    began_s = time.monotonic()
    run(agent.kill())
    run(agent.start())
    run(commands.run(reference_of(sandboxes[-1]), ["true"], check=True, helper=True))
    yield "restart", {"took_s": time.monotonic() - began_s, "agent_cpu_s": processor_s(agent.pid)}
    yield "after the restart", load(2 + turns, 2 + turns)
    began_s = time.monotonic()
    wait_for("the last step", lambda: run(sandboxes[-1].history())[-1].number == 2 + turns, 120)
    yield "until the last step is stored", {"took_s": time.monotonic() - began_s}
    for each in sandboxes[::_BATCH]:
        gaps = {step.number: step.gap for step in run(each.history())}
        assert gaps == dict.fromkeys(range(3 + turns), ""), f"a history is not complete: {gaps}"
    began_s = time.monotonic()
    target.remove_run()
    yield "delete", {"took_s": time.monotonic() - began_s}


def main(
    count: Annotated[int, typer.Option(min=1, help="Number of sandboxes.")] = 1000,
    turns: Annotated[int, typer.Option(min=1, help="Later commands of each sandbox.")] = 2,
    interval: Annotated[float, typer.Option(min=0, help="Seconds between two of them.")] = 20,
) -> None:
    """Print the figures of each phase. CPU times in ms and disk space are for each command."""
    gc.set_threshold(100_000)  # as in prismctl; pauses would count as latency of the cluster
    print("; ".join(f"{key}: {value}" for key, value in describe().items()), flush=True)
    # The sandboxes need far less than a node reserves for them.
    capacity = f"--slots={count}", f"--memory={count}Gi", f"--disk={count}Gi"
    with (
        tempfile.TemporaryDirectory(prefix="prism-bench-") as directory,
        one_node(Path(directory), *capacity, f"--listen=127.0.0.1:{free_port()}") as (
            target,
            agent,
        ),
    ):
        for phase, figures in _phases(target, agent, count, turns, interval):
            texts = (" ".join(format_figure(key, [it])) for key, it in figures.items())
            print(f"{phase}: {', '.join(texts)}", flush=True)


if __name__ == "__main__":
    typer.run(main)
