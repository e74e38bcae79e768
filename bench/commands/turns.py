"""One round of short commands, in turns like those of `bench/headlines.py`.

The imports come from the measured checkout, so use only names that the other commit has too.
"""

import asyncio
import contextlib
import json
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from bench.clusters import LocalTarget
from bench.faults import processor_s
from prism_client import AsyncSandbox
from prism_client.sync.event_loop import run
from tests.rigs.agent.process import AgentProcess
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import CLOSED

Figures = dict[str, float]

_SANDBOXES: Final = 32
_TURNS: Final = 5
#: For each sandbox in each turn.
_COMMANDS: Final = 15
_IDLE_S: Final = 0.5
_HISTORY: Final = {"plain": 0, "recorded": "1h"}


@contextlib.contextmanager
def one_node(directory: Path, *flags: str) -> Iterator[tuple[LocalTarget, AgentProcess]]:
    """Run three control nodes that demand tokens, and an agent."""
    with Cluster(directory / "control", 3, CLOSED) as control:
        api = ",".join(node.api for node in control.nodes)
        agent = AgentProcess(directory / "agent", api, "--runtime=namespaces", *flags)
        try:
            run(agent.start())
            control.leader().wait_for_nodes(1)
            with contextlib.closing(LocalTarget(control)) as target:
                yield target, agent
        finally:
            run(agent.clear())


def cpu_ms(target: LocalTarget, agent: AgentProcess) -> Figures:
    """Return the CPU times so far. The agent's event loop is its first thread."""
    control_s = sum(processor_s(node.process.pid) for node in target.cluster.nodes)
    return {
        "sdk_cpu_ms": 1e3 * time.process_time(),
        "control_nodes_cpu_ms": 1e3 * control_s,
        "agent_cpu_ms": 1e3 * processor_s(agent.pid),
        "agent_loop_cpu_ms": int(Path(f"/proc/{agent.pid}/schedstat").read_text().split()[0]) / 1e6,
    }


def exec_files_kb(agent: AgentProcess) -> float:
    """Return the disk space of the records and the output of all commands."""
    return sum(it.stat().st_blocks for it in agent.data_dir.glob("sandboxes/*/execs/*")) * 0.512


async def _run_commands(sandboxes: Sequence[AsyncSandbox], count: int) -> None:
    async def repeat(sandbox: AsyncSandbox) -> None:
        for _ in range(count):
            await sandbox.exec(["true"], check=True)

    await asyncio.gather(*map(repeat, sandboxes))


def _idle_ms_per_s(target: LocalTarget, agent: AgentProcess) -> float:
    began_s = time.monotonic()
    before_ms = cpu_ms(target, agent)["control_nodes_cpu_ms"]
    time.sleep(_IDLE_S)
    used_ms = cpu_ms(target, agent)["control_nodes_cpu_ms"] - before_ms
    return used_ms / (time.monotonic() - began_s)


def _turns(target: LocalTarget, agent: AgentProcess, mode: str) -> Iterator[Figures]:
    create = target.async_prism.create
    sandboxes = [
        run(create(history=_HISTORY[mode], labels=target.labels)) for _ in range(_SANDBOXES)
    ]
    run(_run_commands(sandboxes, 3))  # loads code, and opens connections
    yield {}
    for _ in range(_TURNS):
        before = {"disk_kb": exec_files_kb(agent)} | cpu_ms(target, agent)
        began_s = time.monotonic()
        run(_run_commands(sandboxes, _COMMANDS))
        took_s = time.monotonic() - began_s
        after = cpu_ms(target, agent) | {"disk_kb": exec_files_kb(agent)}
        used = {name: after[name] - before[name] for name in after}
        # The part of their time that the control nodes also need without commands, for heartbeats.
        used["idle_control_nodes_cpu_ms"] = took_s * _idle_ms_per_s(target, agent)
        yield {name: value / _SANDBOXES / _COMMANDS for name, value in used.items()}
    target.remove_run()


def main() -> None:
    """Take an empty directory, and keys of `_HISTORY`."""
    directory, *modes = sys.argv[1:]
    with one_node(Path(directory)) as (target, agent):
        for mode in modes:
            for figures in _turns(target, agent, mode):
                print(json.dumps({mode: figures}), flush=True)
                if not sys.stdin.readline():
                    return


if __name__ == "__main__":
    main()
