"""Measures what a recorded and replicated step adds to the cost of a command. Needs root.

    python -m bench.steps
    python -m bench.steps --object-store --against HEAD~5 --rounds 3

Each measurement runs this file in a new process, whose imports come from the measured checkout. So
the file must use only names that the other commit has too.
"""

import asyncio
import contextlib
import gc
import itertools
import json
import os
import runpy
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Annotated, Any, Final

import psutil
import typer

from bench.clusters import LocalTarget
from bench.compare import checkout
from bench.faults import processor_s
from prism_cli.bench.figures import latencies_ms
from prism_cli.bench.report import describe, format_figure
from prism_client import AsyncSandbox, Prism
from prism_client.sync.event_loop import run
from tests.rigs.agent.process import AgentProcess
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import CLOSED
from tests.rigs.programs import ROOT, environment
from tests.rigs.waiting import wait_for

Figures = dict[str, float]

_NODES: Final = ("first", "second")
#: Time between two commands of a sandbox.
_INTERVAL_S: Final = 3.0
#: Plain sandboxes come first, because histories cause work after their sandboxes are deleted.
_MODES: Final = {"plain": {"history": 0}, "restore": {"history": "1h", "on_node_loss": "restore"}}
#: What a sandbox does before its steps are read: nothing, or write 2,000 files with 20 MB.
_WORK: Final = {
    "small": "true",
    "large": "for n in $(seq 20); do mkdir $n; base64 /dev/urandom | head -c 1MB | split -b 10kB - $n/; done",  # noqa: E501
}


def _cpu_s(pids: dict[str, list[int]]) -> Figures:
    """Return the CPU time of the machine, up to a constant, and of groups of processes."""
    times = psutil.cpu_times()
    machine_s = time.monotonic() * psutil.cpu_count() - times.idle - times.iowait - times.steal
    return {"machine": machine_s} | {name: sum(map(processor_s, it)) for name, it in pids.items()}


async def _send_commands(sandboxes: Sequence[AsyncSandbox], turns: int) -> list[float]:
    """Run commands at a fixed rate, and return their latencies from the time they were due."""

    async def send(sandbox: AsyncSandbox, writes: bool, due_s: float) -> float:
        await sandbox.exec(f"echo {due_s}{' >>log' if writes else ''}", check=True)
        return time.monotonic() - due_s

    tasks = []
    due_s = time.monotonic()
    async with asyncio.TaskGroup() as group:
        for turn in range(turns):
            for number, sandbox in enumerate(sandboxes):
                due_s += _INTERVAL_S / len(sandboxes)
                await asyncio.sleep(due_s - time.monotonic())
                tasks.append(group.create_task(send(sandbox, (turn + number) % 3 == 0, due_s)))
    return [each.result() for each in tasks]


def _measure_commands(
    sandboxes: Sequence[AsyncSandbox], turns: int, pids: dict[str, list[int]], store: Any
) -> Figures:
    # The background work that this turn leaves makes up for the work that the last turn leaves.
    run(_send_commands(sandboxes, 1))
    requests = store.proxy.counts()["requests"] if store else 0
    began_s = time.monotonic()
    before_s = _cpu_s(pids)
    latencies_s = run(_send_commands(sandboxes, turns))
    took_s = time.monotonic() - began_s
    after_s = _cpu_s(pids)
    figures = {
        f"{name}_cpu_ms": 1e3 * (after_s[name] - before_s[name]) / len(latencies_s)
        for name in after_s
    }
    figures |= {**latencies_ms(latencies_s), "commands_per_s": len(latencies_s) / took_s}
    if store:
        figures["s3_requests_per_s"] = (store.proxy.counts()["requests"] - requests) / took_s
    return figures


def _measure_reads(prism: Prism, options: dict[str, Any], work: str) -> Figures:
    """Return the median times of a diff, a fork and a restore of small steps after some work."""
    times_ms = defaultdict[str, list[float]](list)

    @contextlib.contextmanager
    def timed(name: str) -> Iterator[None]:
        began_s = time.monotonic()
        yield
        times_ms[f"{name}_ms"].append(1e3 * (time.monotonic() - began_s))

    for _ in range(3):
        with prism.create(**options, **_MODES["restore"]) as sandbox:
            sandbox.exec(work, check=True)
            for number in range(12):
                sandbox.exec(f"echo {number} >log", check=True)
            steps = [*enumerate(sandbox.history()[2:])]
            for number, step in steps[0::3]:
                with timed("diff" if number else "first_diff"):
                    assert step.diff().changed == ["/workspace/log"]
            for number, step in steps[1::3]:
                with timed("fork" if number > 1 else "first_fork"):
                    fork = prism.create(snapshot=step.snapshot)
                    assert fork.exec("cat log").stdout == f"{number}\n"
                fork.delete()
            for number, step in reversed(steps[2::3]):
                with timed("restore"):
                    sandbox.restore(step.number)
                    assert sandbox.exec("cat log").stdout == f"{number}\n"
    return {name: statistics.median(each) for name, each in times_ms.items()}


def _measure(
    directory: Path, count: int, turns: int, has_store: bool, reads: bool
) -> dict[str, Figures]:
    """Start a cluster, and return the figures of each mode."""
    # An import would find the file of the other commit, which may differ or be missing.
    run_store = runpy.run_path(str(Path(__file__).with_name("object_store.py")))["run_store"]
    with contextlib.ExitStack() as stack:
        store = stack.enter_context(run_store(directory / "store")) if has_store else None
        control = stack.enter_context(Cluster(directory / "control", 3, CLOSED))
        api = ",".join(node.api for node in control.nodes)
        agents = []
        flags = ["--runtime=namespaces", "--on-exit=delete"]
        if store:
            flags.append(f"--object-store={store.proxy.url}")
        for name in _NODES:
            own = f"--name={name}", f"--label=name={name}"
            agents.append(agent := AgentProcess(directory / name, api, *own, *flags))
            run(agent.start())
            stack.callback(run, agent.clear())
            stack.callback(run, agent.end())
        leader = control.leader()
        leader.wait_for_nodes(len(agents))
        target = stack.enter_context(contextlib.closing(LocalTarget(control)))
        pids = {
            "leader": [leader.process.pid],
            "followers": [each.process.pid for each in control.followers()],
            "nodes": [each.pid for each in agents],
            "client": [os.getpid()],
            **({"store": [store.pid]} if store else {}),
        }
        with target.prism.create(labels=target.labels) as sandbox:
            sandbox.exec("echo task >log", check=True)
            common = {"snapshot": str(sandbox.snapshot()), "labels": target.labels}

        def is_replicated() -> bool:
            found = leader.call("GetSnapshot", name=common["snapshot"]).redundancy
            return found.in_object_store if store else found.reachable > 1

        wait_for("a replica of the snapshot", is_replicated)
        if reads:
            options = {**common, "node_selector": {"name": _NODES[0]}}
            return {name: _measure_reads(target.prism, options, it) for name, it in _WORK.items()}
        results = {}
        for mode, options in _MODES.items():
            # Each node gets half. The scheduler would prefer the node that made the snapshot.
            sandboxes = [
                run(target.async_prism.create(**common, **options, node_selector={"name": name}))
                for name in itertools.islice(itertools.cycle(_NODES), count)
            ]
            results[mode] = _measure_commands(sandboxes, turns, pids, store)
            assert leader.leads, "the leader has changed, so its CPU time is not known"
            target.remove_run()
    plain, restore = results.values()
    return results | {"added": {it: restore[it] - plain[it] for it in plain if "_cpu_" in it}}


def _measure_checkout(code: Path) -> dict[str, Figures]:
    with tempfile.TemporaryDirectory(prefix="prism-bench-") as directory:
        process = subprocess.Popen(
            [sys.executable, "-P", __file__, *sys.argv[1:], f"--measure-in={directory}"],
            env={**environment(code), "XDG_CONFIG_HOME": directory},
            cwd=code,
            stdout=subprocess.PIPE,
        )
        try:
            output, _ = process.communicate()
        finally:
            process.wait()  # after Ctrl-C, the process removes its cluster
    if process.returncode:
        sys.exit("bench.steps: a measurement has failed, as printed above")
    return json.loads(output)


def _print_table(results: dict[str, list[dict[str, Figures]]]) -> None:
    columns = {
        f"{side}: {mode}": [each[mode] for each in rounds]
        for side, rounds in results.items()
        for mode in rounds[0]
    }
    rows = [["FIGURE", *columns]]
    for name in dict.fromkeys(name for rounds in columns.values() for name in rounds[0]):
        cells = ([each[name] for each in rounds if name in each] for rounds in columns.values())
        label, _ = format_figure(name, [0])
        rows.append([label, *(format_figure(name, it)[1] if it else "" for it in cells)])
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        print("  ".join(map(str.ljust, row, widths)).rstrip())
    print("\nValues are medians [lowest–highest], and CPU times are for each command.")


def main(
    count: Annotated[int, typer.Option(min=1, help="Number of sandboxes.")] = 150,
    seconds: Annotated[float, typer.Option(min=_INTERVAL_S, help="Duration of each mode.")] = 18,
    object_store: Annotated[bool, typer.Option(help="Use SeaweedFS: `weed` in PATH.")] = False,
    reads: Annotated[bool, typer.Option(help="Time diffs, forks and restores instead.")] = False,
    against: Annotated[str, typer.Option(help="A commit, or the path of a built checkout.")] = "",
    rounds: Annotated[int, typer.Option(min=1, help="Measurements of each side.")] = 1,
    json_file: Annotated[Path | None, typer.Option("--json", help="Gets all figures.")] = None,
    measure_in: Annotated[Path | None, typer.Option(hidden=True)] = None,
) -> None:
    """Compare commands in plain and in restorable sandboxes, also by turns with another commit."""
    if measure_in:
        gc.set_threshold(100_000)  # as in prismctl; pauses would count as latency of the cluster
        print(
            json.dumps(
                _measure(measure_in, count, round(seconds / _INTERVAL_S), object_store, reads)
            )
        )
        return
    if os.geteuid():
        sys.exit("bench.steps: snapshots need root; run it with sudo")
    if object_store and not shutil.which("weed"):
        sys.exit("--object-store: `weed` is not in PATH; install SeaweedFS")
    machine = describe()
    results = defaultdict(list)
    print("; ".join(f"{key}: {value}" for key, value in machine.items()), flush=True)
    with contextlib.ExitStack() as stack:
        stack.callback(_print_table, results)  # also if a later round fails
        sides = [("this", ROOT)]
        if against:
            is_path = Path(against, "prism_agent").is_dir()
            code = Path(against).resolve() if is_path else stack.enter_context(checkout(against))
            sides.insert(0, (against, code))
        for number in range(rounds):
            for side, code in sides:
                sys.stderr.write(f"round {number + 1} of {rounds}: {side}\n")
                figures = _measure_checkout(code)
                results[side].append(figures)
                if json_file:
                    json_file.write_text(json.dumps({"machine": machine, **results}, indent=2))
            sides.reverse()  # a machine that becomes slower must not favour one side


if __name__ == "__main__":
    typer.run(main)
