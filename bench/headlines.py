"""One round of the headline workloads, for `bench/quick.py`.

This file measures both commits of a comparison: its imports come from the checkout in PYTHONPATH.
So it must use only names that the other commit has too, which can be as old as the last release.

The two sides take turns. After each turn, the program prints its figures as a line of JSON, and
waits for a line on standard input. Most workloads have several short turns, because the speed of a
shared machine changes within seconds. Lower figures are better.
"""

import contextlib
import gc
import json
import os
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final

import psutil

import bench
import prism_cli.bench
from bench.clusters import CALL_TIMEOUT_S, SimulatedAgents
from bench.faults import processor_s
from prism_cli.bench.load import Load
from prism_cli.bench.runner import Size
from prism_cli.bench.target import Target
from prism_client import Sandbox
from prism_client.config import load_config
from prism_client.sync.event_loop import run
from tests.rigs.agent.process import AgentProcess
from tests.rigs.cluster import Cluster
from tests.rigs.waiting import WAIT_S

Figures = dict[str, float]
#: Yields the figures of each turn by workload; none if the turn has only prepared the next one.
Steps = Iterator[dict[str, Figures]]

_BURST: Final = 10_000
_IN_FLIGHT: Final = 256
_SIMULATED_AGENTS: Final = 20
_TURNS: Final = 5
#: In each turn.
_LIVES: Final = 10
_COMMANDS: Final = 40
#: What a sandbox has written before its snapshots and forks.
_WRITTEN_MIB: Final = 64
#: A round has one group of short episodes, with a twentieth of the real pauses.
_EPISODE_COMMANDS: Final = 12
_EPISODE_TIME_SCALE: Final = 0.05
#: These episodes have a quarter of the real commands, so they get a quarter of the files too.
_EPISODE_STEP_SCALE: Final = 0.25
#: Two of the eight episodes from this number on have an install, as in a long run.
_FIRST_EPISODE: Final = 6
#: Cases of `bench.matrix`: the job, its size, how many run at once, and the interfaces.
_MATRIX_CASES: Final = (
    ("life", 1, 16, ("sdk",)),
    ("exec", 1, 1, ("cli",)),
    ("session", 1, 1, ("sdk",)),
    ("lines", 5000, 1, ("sdk",)),
    ("write", 1000, 1, ("sdk",)),
    ("write", 32 << 20, 1, ("sdk", "rest")),
    ("stdin", 32 << 20, 1, ("cli",)),
    ("read", 32 << 20, 1, ("sdk", "e2b")),
    ("copy-in", 1000, 1, ("cli",)),
    ("copy-out", 1000, 1, ("cli",)),
    ("write-many", 100, 1, ("e2b",)),
    ("patch", 300, 1, ("sdk",)),
    ("snapshot", 50, 1, ("sdk",)),
)
_MATRIX_TURNS: Final = 2
#: In each turn, a job is repeated until it has taken this long.
_MATRIX_TURN_S: Final = 0.1


class _Meter:
    """Makes a cluster demand tokens, and measures its daemons while a client uses it."""

    def __init__(self, control: Cluster, agent_pid: int) -> None:
        self.leader = control.leader()
        self.agent_pids = [agent_pid]
        self._control = control
        self.token = self.leader.call("CreateToken", name="bench", role="ROLE_OPERATOR").secret
        assert self.leader.reason("ListNodes"), "a call without a token was served"
        config = load_config(self.leader.api, CALL_TIMEOUT_S)
        self.target = Target(replace(config, token=self.token))

    def _cpu_s(self) -> Figures:
        """Return the CPU time so far. Helper processes of agents count only for the machine."""
        pids = (*(node.process.pid for node in self._control.nodes), *self.agent_pids)
        followers = [node.process.pid for node in self._control.nodes if node is not self.leader]
        return {
            "leader": processor_s(self.leader.process.pid),
            "followers": sum(map(processor_s, followers)),
            "nodes": sum(map(processor_s, self.agent_pids)),
            "daemons": sum(map(processor_s, pids)),
            "machine": _machine_cpu_s(),
        }

    @contextlib.contextmanager
    def counting_cpu(self, operations: int, *whose: str) -> Iterator[Figures]:
        """Return figures, to which the end of the block adds the CPU time of each operation."""
        figures = Figures()
        before_s = self._cpu_s()
        yield figures
        after_s = self._cpu_s()
        for each in ("daemons", *whose):
            figures[f"{each}_cpu_ms"] = 1e3 * (after_s[each] - before_s[each]) / operations

    def repeat(self, count: int, operation: Callable[[], object]) -> Figures:
        """Return the median time and the CPU time of an operation."""
        with self.counting_cpu(count) as figures:
            figures["p50_ms"] = 1e3 * statistics.median(_time_s(operation) for _ in range(count))
        return figures


def _machine_cpu_s() -> float:
    """Return the CPU time of the machine, up to a constant.

    The kernel measures the idle time, but only samples the busy time at each tick.
    """
    times = psutil.cpu_times()
    return time.monotonic() * psutil.cpu_count() - times.idle - times.iowait - times.steal


def _time_s(operation: Callable[[], object]) -> float:
    began_s = time.perf_counter()
    operation()
    return time.perf_counter() - began_s


def _exec(sandbox: Sandbox, command: str = "true") -> None:
    sandbox.exec(command, check=True)


def _addresses(control: Cluster) -> str:
    return ",".join(node.api for node in control.nodes)


def _simulated(control: Cluster, size: Size) -> Steps:
    count = size.limit(_BURST // _TURNS)
    with contextlib.closing(SimulatedAgents(control, size.limit(_SIMULATED_AGENTS))) as agents:
        agents.wait_connected()
        meter = _Meter(control, agents.process.pid)
        target = meter.target
        yield {}
        for _ in range(_TURNS):
            load = Load(target, ready=True)
            with meter.counting_cpu(count, "leader") as figures:
                run(load.burst(count, _IN_FLIGHT))
            assert not load.errors, f"creates have failed: {load.errors}"
            yield {"single-creates": {"took_s": _TURNS * load.successes[-1][0], **figures}}
        assert len(target.list_ids()) == _TURNS * count, "sandboxes are lost or duplicated"
        target.remove_run()
        yield {}
        for _ in range(_TURNS):
            with meter.counting_cpu(count, "leader") as figures:
                took_s = _time_s(lambda: target.prism.create_many(count, **target.options("fake")))
            yield {"batch-creates": {"took_s": _TURNS * took_s, **figures}}
        assert len(target.list_ids()) == _TURNS * count, "sandboxes are lost or duplicated"


@contextlib.contextmanager
def _agent(directory: Path, control: Cluster) -> Iterator[AgentProcess]:
    agent = AgentProcess(
        directory,
        _addresses(control),
        f"--name={directory.name}",
        f"--label=name={directory.name}",
        "--runtime=namespaces",
        "--on-exit=delete",
    )
    run(agent.start())
    try:
        yield agent
        run(agent.end())
    finally:
        run(agent.clear())


def _lives(meter: _Meter, count: int) -> Figures:
    """Create sandboxes one after the other, run a command in each, and delete it."""
    target = meter.target
    took_s = []
    with meter.counting_cpu(count, "machine") as figures:
        for _ in range(count):
            began_s = time.perf_counter()
            with target.prism.create(labels=target.labels) as sandbox:
                _exec(sandbox)
                took_s.append(time.perf_counter() - began_s)
        target.remove_run()  # a node removes a sandbox after the delete has returned
        figures["p50_ms"] = 1e3 * statistics.median(took_s)
    return figures


def _one_node(meter: _Meter, size: Size) -> Steps:
    _lives(meter, 3)  # the first sandboxes load code
    yield {}
    for _ in range(_TURNS):
        yield {"first-command": _lives(meter, size.limit(_LIVES))}
    prism = meter.target.prism
    sandbox = prism.create(labels=meter.target.labels)
    _exec(sandbox)
    for _ in range(_TURNS):
        yield {"exec": meter.repeat(size.limit(_COMMANDS), lambda: _exec(sandbox))}
    _exec(sandbox, f"head -c {size.limit(_WRITTEN_MIB)}M /dev/urandom >/opt/data")
    snapshots = [sandbox.snapshot()]

    def step() -> None:
        _exec(sandbox, "echo >>/opt/steps")
        snapshots.append(sandbox.snapshot())

    yield {}
    for _ in range(_TURNS):
        yield {"snapshot": meter.repeat(1, step)}
    labels = meter.target.labels
    for _ in range(_TURNS):
        yield {"fork": meter.repeat(1, lambda: _exec(sandbox.fork(labels=labels)[0]))}
    meter.target.remove_run()
    for each in snapshots:  # or the second node would get replicas while it is measured
        prism.snapshots.delete(each)


def _interfaces(meter: _Meter, directory: Path, size: Size) -> Steps:
    # Both sides get the jobs of this checkout.
    bench.__path__ = [str(Path(__file__).parent), *bench.__path__]
    from bench.matrix.jobs import JOBS
    from bench.matrix.lab import open_sides

    directory.mkdir()
    jobs = {each.name: each for each in JOBS}
    names = ("cli", "rest", "e2b")
    with open_sides(directory, meter.leader.api, meter.token, "host", names) as sides:
        for name, amount, count, interfaces in _MATRIX_CASES:
            chosen = [each for each in sides if each.name in interfaces]
            job = jobs[name](size.limit(amount), [*sides[:2], *chosen])
            label = f"{name}-{amount * count}" if amount * count > 1 else name
            with job.prepared():
                yield {}
                for side in chosen * _MATRIX_TURNS:
                    took_s = [job.time_s(side, size.limit(count))]
                    while sum(took_s) < _MATRIX_TURN_S:
                        took_s.append(job.time_s(side, size.limit(count)))
                    yield {f"{side.name}-{label}": {"p50_ms": 1e3 * statistics.median(took_s)}}
    yield {}


def _episodes(meter: _Meter, size: Size) -> Steps:
    target = meter.target
    prism = meter.target.async_prism
    # Both sides get the load of this checkout. The other commit's files may differ or be missing.
    prism_cli.bench.__path__.insert(0, str(Path(__file__).parents[1] / "prism_cli/bench"))
    from prism_cli.bench import episodes

    assert Path(episodes.__file__).is_relative_to(Path(__file__).parents[1])
    options = {"labels": target.labels, "history": "1h", "on_node_loss": "restore"}
    load = episodes.Episodes(prism, run(episodes.make_task(prism, target.labels)), options)
    count = size.limit(episodes.GROUP_SIZE)

    def run_group(seed: int, length: int, step_scale: float) -> None:
        scripts = [
            episodes.make_script(seed, number, _EPISODE_TIME_SCALE, length, step_scale=step_scale)
            for number in range(_FIRST_EPISODE, _FIRST_EPISODE + count)
        ]
        run(load.run(scripts, count))
        tally = load.take_tally()
        assert not tally.errors, f"episodes have failed: {tally.errors}"
        assert not tally.wrong, tally.wrong
        target.remove_run()
        # The last steps are replicated after the delete. Frequent lists would cost CPU time.
        deadline_s = time.monotonic() + WAIT_S
        while not all(each.is_replicated for each in run(prism.histories.list())):
            assert time.monotonic() < deadline_s, "the histories are not replicated"
            time.sleep(0.5)

    run_group(0, 1, 0)  # loads code, and brings the task to both nodes
    yield {}
    with meter.counting_cpu(count, "leader", "followers", "nodes", "machine") as figures:
        run_group(1, _EPISODE_COMMANDS, _EPISODE_STEP_SCALE)
    yield {"episode": figures}


def _real(control: Cluster, directory: Path, image: str, size: Size) -> Steps:
    with _agent(directory / "first", control) as first:
        control.leader().wait_for_nodes(1)
        meter = _Meter(control, first.pid)
        yield from _one_node(meter, size)
        yield from _interfaces(meter, directory / "clients", size)

        def first_command(image: str, node: str) -> None:
            options = {"node_selector": {"name": node}, "wait_for_node": True}
            _exec(meter.target.prism.create(image, **options), "python3 -c 'import re'")

        with _agent(directory / "second", control) as second:
            meter.agent_pids.append(second.pid)
            first_command(image, "first")
            first_command("host", "second")
            yield {}
            with meter.counting_cpu(1, "machine") as figures:
                figures["took_ms"] = 1e3 * _time_s(lambda: first_command(image, "second"))
            yield {"image-of-another-node": figures}
            yield from _episodes(meter, size)


def _all(directory: Path, image: str, size: Size) -> Steps:
    with Cluster(directory / "simulated", 3) as control:
        yield from _simulated(control, size)
    with Cluster(directory / "real", 3) as control:
        yield from _real(control, directory, image, size)


def main() -> None:
    """Take an empty directory, the name of an image, and a limit for all counts or 0."""
    directory, image, count_max = sys.argv[1:]
    gc.set_threshold(100_000)  # as in prismctl; pauses would count as latency of the cluster
    size = Size(count_max=int(count_max) or None)
    with contextlib.closing(_all(Path(directory), image, size)) as steps:
        for results in steps:
            os.sync()  # the next turn must not pay for these writes
            print(json.dumps(results), flush=True)
            if not sys.stdin.readline():
                return


if __name__ == "__main__":
    main()
