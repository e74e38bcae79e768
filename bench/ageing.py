"""Measures whether finished episodes make a cluster slower or larger. Needs root.

    python -m bench.ageing --episodes 20000

An episode creates a sandbox with a history, runs one command that writes a file, deletes the
sandbox, and gives the history a score. The speed of a machine drifts, so the last round runs by
turns with the first round of a new cluster. The exit status is 1 if a bar is missed.

Short runs miss the bar of 10 kB, because the journal of each node first grows to about 30 MB.
"""

import asyncio
import contextlib
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Final

import psutil
import typer

from bench.clusters import LocalTarget
from prism_cli.bench.report import describe
from prism_client.sync.event_loop import run
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import CLOSED

Figures = dict[str, float]

_NODES: Final = ("first", "second")
#: Episodes that are not measured. They pay for imports, threads and the first disks.
_WARM_UP: Final = 50
#: Nodes remove the files of deleted sandboxes, and replicate their last steps, in the background.
_SETTLE_S: Final = 3.0
#: Parts into which the comparison divides a round.
_TURNS: Final = 10
#: The bar for the CPU time of the last round over that of the first, with room for noise.
_CPU_RATIO_MAX: Final = 1.1
#: The bar for the space that an episode keeps on the nodes and the control node together.
_KEPT_KB_MAX: Final = 10
#: The bar for the files and directories that an episode keeps there.
_KEPT_INODES_MAX: Final = 1


@dataclass(frozen=True)
class _Meter:
    directory: Path
    target: LocalTarget
    #: The pid of each daemon, by its name.
    pids: Mapping[str, int]

    def measure(self, numbers: range, parallel: int) -> Figures:
        """Run episodes. All figures but the memory and the rate are for one episode."""
        before = _usage(self.directory, self.pids)
        began_s = time.monotonic()
        run(_run_episodes(self.target, numbers, parallel))
        row = {"episodes_per_s": len(numbers) / (time.monotonic() - began_s)}
        time.sleep(_SETTLE_S)
        for name, total in _usage(self.directory, self.pids).items():
            row[name] = total if name.endswith("_mb") else (total - before[name]) / len(numbers)
        return row


@contextlib.contextmanager
def _warm_meter(directory: Path, parallel: int) -> Iterator[_Meter]:
    """Run a cluster, and yield its meter when it has warmed up."""
    directory.mkdir()
    with contextlib.ExitStack() as stack:
        control = stack.enter_context(Cluster(directory / "control", 1, CLOSED))
        leader = control.leader()
        pids = {"control": leader.process.pid}
        (directory / "nodes").mkdir()
        for name in _NODES:
            agent = control.create_agent(name, "--on-exit=delete")
            agent.data_dir = directory / "nodes" / name
            run(agent.start())
            stack.callback(run, agent.clear())
            stack.callback(run, agent.end())
            pids[name] = agent.pid
        leader.wait_for_ready_nodes(*_NODES)
        target = stack.enter_context(contextlib.closing(LocalTarget(control)))
        meter = _Meter(directory, target, pids)
        meter.measure(range(_WARM_UP), parallel)
        yield meter


async def _run_episodes(target: LocalTarget, numbers: range, parallel: int) -> None:
    waiting = iter(numbers)
    leader = target.cluster.leader()

    async def work() -> None:
        for number in waiting:
            labels = {**target.labels, "task": str(number // 16)}
            sandbox = await target.async_prism.create(history="7d", labels=labels)
            await sandbox.exec(f"echo {number} >answer", check=True)
            await sandbox.delete()
            scores = {"reward": number % 3 / 2}
            await asyncio.to_thread(
                leader.call, "AnnotateHistory", sandbox=sandbox.id, scores=scores
            )

    async with asyncio.TaskGroup() as group:
        for _ in range(parallel):
            group.create_task(work())


def _usage(directory: Path, pids: Mapping[str, int]) -> Figures:
    """Return the totals of the daemons with their children, and of their directories."""
    figures = {f"{name}_{unit}": 0.0 for unit in ("cpu_ms", "rss_mb") for name in pids}
    for name, pid in pids.items():
        for process in (daemon := psutil.Process(pid), *daemon.children(recursive=True)):
            with contextlib.suppress(psutil.NoSuchProcess):
                figures[f"{name}_cpu_ms"] += 1e3 * sum(process.cpu_times()[:4])
                figures[f"{name}_rss_mb"] += process.memory_info().rss / 1e6
    for name in ("nodes", "control"):
        blocks = {}
        for path in (directory / name).glob("*/**/*"):  # without the daemons' standard output
            with contextlib.suppress(FileNotFoundError):
                status = path.lstat()
                blocks[status.st_dev, status.st_ino] = status.st_blocks
        figures |= {f"{name}_kb": 0.512 * sum(blocks.values()), f"{name}_inodes": len(blocks)}
    return figures


def _age(meter: _Meter, episodes: int, size: int, parallel: int) -> list[Figures]:
    """Print and return the figures of each round."""
    rows: list[Figures] = []
    for done in range(0, episodes, size):
        rows.append(row := meter.measure(range(done, done + size), parallel))
        if not done:
            print("episodes", *row, sep="  ")
        cells = (f"{value:{len(name)}.2f}" for name, value in row.items())
        print(f"{done + size:8}", *cells, sep="  ", flush=True)
    return rows


def _compare(old: _Meter, new: _Meter, numbers: range, parallel: int) -> float:
    """Return the CPU time of an episode in the old cluster over that in the new one."""
    ratios = []
    for turn in range(_TURNS):
        cpu_ms = {
            it.directory: _mean([it.measure(numbers[turn::_TURNS], parallel)], "_cpu_ms")
            for it in ((old, new) if turn % 2 else (new, old))
        }
        ratios.append(cpu_ms[old.directory] / cpu_ms[new.directory])
    print("old / new cluster, by turns:", *(f"{it:.2f}" for it in ratios))
    return statistics.geometric_mean(ratios)


def _mean(rows: list[Figures], unit: str) -> float:
    return sum(row[name] for row in rows for name in row if name.endswith(unit)) / len(rows)


def main(
    episodes: Annotated[int, typer.Option(min=1, help="Number of episodes.")] = 20_000,
    every: Annotated[int, typer.Option(min=_TURNS, help="Episodes in a round.")] = 1000,
    parallel: Annotated[int, typer.Option(min=1, help="Episodes at the same time.")] = 8,
) -> None:
    """Run short episodes on two nodes, and print what an episode of each round costs and keeps."""
    if os.geteuid():
        sys.exit("bench.ageing: sandboxes with disks need root; run it with sudo")
    if episodes % every or episodes == every:
        sys.exit("--episodes: use a multiple of --every, for two rounds or more")
    print("; ".join(f"{key}: {value}" for key, value in describe().items()), flush=True)
    with tempfile.TemporaryDirectory(prefix="prism-bench-") as directory:
        os.environ["XDG_CONFIG_HOME"] = directory
        with _warm_meter(Path(directory, "old"), parallel) as old:
            rows = _age(old, episodes - every, every, parallel)
            with _warm_meter(Path(directory, "new"), parallel) as new:
                ratio = _compare(old, new, range(episodes - every, episodes), parallel)
    bars = (
        ("CPU time, last round / first round", ratio, _CPU_RATIO_MAX),
        ("kB that an episode keeps", _mean(rows, "_kb"), _KEPT_KB_MAX),
        ("inodes that an episode keeps", _mean(rows, "_inodes"), _KEPT_INODES_MAX),
    )
    for name, value, limit in bars:
        print(f"{name}: {value:.2f} (bar: {limit}){' MISSED' if value >= limit else ''}")
    sys.exit(any(value >= limit for _, value, limit in bars))


if __name__ == "__main__":
    typer.run(main)
