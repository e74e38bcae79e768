"""A cluster of one control node and two nodes, whose data stays between its starts."""

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from bench.archive.generate import generate, read_state
from prism_client import Prism
from prism_client.sync.event_loop import run
from tests.rigs.agent.process import AgentProcess
from tests.rigs.control_node import ControlNode
from tests.rigs.waiting import wait_for

NODES = "first", "second"


class Running(NamedTuple):
    """A cluster that serves. `pids` and `start_s` are by the names of its daemons."""

    control: ControlNode
    prism: Prism
    pids: dict[str, int]
    start_s: dict[str, float]


@contextlib.contextmanager
def running(directory: Path, *flags: str) -> Iterator[Running]:
    """Start the cluster in a directory, and stop it after the block."""
    control = ControlNode(directory / "control", "control", ("--bootstrap", *flags))
    if not (addresses := directory / "addresses").exists():
        addresses.write_text(f"{control.raft} {control.api}")
    control.raft, control.api = addresses.read_text().split()
    with contextlib.ExitStack() as stack:
        began_s = time.monotonic()
        stack.callback(control.start().stop)
        control.wait_ready()
        pids = {"control": control.process.pid}
        start_s = {"control": time.monotonic() - began_s}
        for name in NODES:
            own = f"--name={name}", "--runtime=namespaces", "--on-exit=delete"
            agent = AgentProcess(directory / name, control.api, *own)
            began_s = time.monotonic()
            run(agent.start())
            stack.callback(run, agent.end())
            pids[name] = agent.pid
            start_s[name] = time.monotonic() - began_s
            wait_for(name, lambda at=agent.address: at in str(control.call("ListNodes")))
        yield Running(control, stack.enter_context(Prism(control.api)), pids, start_s)


def fill(directory: Path, count: int) -> None:
    """Make a cluster with one real episode and some generated ones, unless it exists."""
    if directory.exists():
        return
    with running(directory, "--snapshot-entries=1") as cluster:
        with cluster.prism.create(history="30d", node=NODES[0]) as sandbox:
            sandbox.history()  # waits for its first step
            while not cluster.prism.histories.get(sandbox.id).is_replicated:
                time.sleep(0.1)
        for number in range(100):  # until a snapshot of the state has the episode
            cluster.control.call("AnnotateHistory", sandbox=sandbox.id, scores={"n": number})
    control = cluster.control.data
    assert read_state(control).histories
    for number, done in enumerate(generate(control, [directory / it for it in NODES], count)):
        if not number % 250:
            print(f"generated {done:,} of {count:,} episodes", flush=True)


def wait_for_index(cluster: Running) -> None:
    """Wait until the control node has indexed all episodes."""
    while warning := cluster.control.call("ListHistories", label_selector={"run": ""}).warning:
        print(warning, flush=True)
        time.sleep(15)
