"""Django episodes without any handling of errors, while nodes die for good. Needs root.

python -m bench.lost_nodes --image django.tar
python -m bench.lost_nodes --image django.tar --episodes 10 --parallel 2 --interval 90

`bench/answers.py` describes the image. At each interval, a node with sandboxes dies with its disk,
and an empty node joins. Each edit adds a random line, and the final patch must have exactly the
lines that the episode has seen. A command that is interrupted three times fails by design, so no
sandbox loses more than two nodes. A whole episode needs about 25 s of CPU time.
"""

import asyncio
import itertools
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Annotated, Final, Literal

import psutil
import typer

from bench.answers import EDIT, EDITED, EPISODE
from bench.large_steps.cases import why_not
from bench.large_steps.lab import Lab, Setup, open_lab
from prism_agent.gate.ledger import RUNS_MAX
from prism_client import AsyncPrism
from prism_client.sync.event_loop import run
from tests.rigs.agent.process import AgentProcess

#: An episode without the installation and the compiler, and with fewer tests.
_SHORT_EPISODE: Final = (
    "grep -rn 'def slugify' django/utils",
    EDIT,
    "PYTHONPATH=. python3 tests/runtests.py --parallel 1 utils_tests.test_text",
    EDIT,
    EDIT,
)


class WrongPatchError(Exception):
    """A patch does not have exactly the edits whose results the episode has seen."""


async def _episode(lab: Lab, prism: AsyncPrism, commands: Sequence[str]) -> tuple[float, int]:
    """Run the program of a user. Return the CPU seconds of its commands, and its recoveries."""
    expected = [f"--- a/{EDITED}", f"+++ b/{EDITED}"]
    cpu_s = 0.0
    async with prism.create(
        lab.image, on_node_loss="restore", cpu=2, memory="2Gi", node_selector={"role": "work"}
    ) as sandbox:
        await sandbox.exec("cd /repo", session="main", check=True)
        for command in commands:
            result = await sandbox.exec(command, session="main", check=True)
            cpu_s += result.usage.cpu_s if result.usage else 0.0
            if command == EDIT:
                expected.append(f"+{result.stdout.strip()}")
        patch = await (await sandbox.diff()).patch("/repo")
        if [it for it in patch.splitlines() if it.startswith(("+", "-"))] != expected:
            raise WrongPatchError(f"{sandbox.id}: expected {expected}, but got:\n{patch}")
        found = await asyncio.to_thread(lab.leader.call, "GetSandbox", sandbox=sandbox.id)
        return cpu_s, found.recoveries


class _Run:
    """The nodes and the counts of one run."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._names = (f"node-{it}" for it in itertools.count(1))
        #: The living nodes by their names, the oldest first.
        self._agents: dict[str, AgentProcess] = {}
        self.good = 0
        self.lost_nodes = 0
        self.recoveries = 0

    async def add_node(self) -> str:
        name = next(self._names)
        self._agents[name] = await self._lab.start_node(name)
        return name

    async def lose_nodes(self, interval_s: float, done: asyncio.Future[object]) -> None:
        """Again and again, replace a node by an empty one."""
        due_s = time.monotonic()
        while True:
            due_s += interval_s
            await asyncio.wait([done], timeout=due_s - time.monotonic())
            if done.done():
                return
            name = await self._choose_victim()
            agent = self._agents.pop(name)
            await agent.clear()
            self.lost_nodes += 1
            self._show(f"{name} has died")
            await asyncio.to_thread(shutil.rmtree, agent.data_dir, ignore_errors=True)
            await self.add_node()

    async def _choose_victim(self) -> str:
        """Prefer the oldest node with a sandbox, but hit no sandbox a third time."""
        found = (await asyncio.to_thread(self._lab.leader.call, "ListSandboxes")).sandboxes
        busy = {it.node_name for it in found}
        spared = {it.node_name for it in found if it.recoveries >= RUNS_MAX - 1}
        return min(self._agents, key=lambda it: (it in spared, it not in busy))

    async def work(self, numbers: Iterator[int], commands: Sequence[str]) -> None:
        """Run one episode after the other, with a client that has the default timeouts."""
        lab = self._lab
        async with AsyncPrism(lab.leader.api, token=lab.leader.token) as prism:
            for number in numbers:
                try:
                    cpu_s, recoveries = await _episode(lab, prism, commands)
                except Exception as error:  # noqa: BLE001  # it is counted, and fails the run
                    lab.errors[getattr(error, "reason", type(error).__name__)] += 1
                    self._show(f"episode {number} has FAILED: {error!r}")
                else:
                    self.good += 1
                    self.recoveries += recoveries
                    self._show(f"episode {number} is right, after {cpu_s:.0f} s of CPU time")

    def _show(self, event: str) -> None:
        counts = f"{self.good} right, {self._lab.errors.total()} failed"
        faults = f"{self.lost_nodes} lost nodes, {self.recoveries} recoveries"
        print(f"{time.strftime('%X')} {event} ({counts}, {faults})", file=sys.stderr)


def _busy_s() -> float:
    """Return the CPU time of the whole machine so far."""
    times = psutil.cpu_times()
    return times.user + times.nice + times.system + times.irq + times.softirq


async def _measure(
    setup: Setup, commands: Sequence[str], episodes: int, parallel: int, interval_s: float
) -> dict[str, int]:
    async with open_lab(setup) as lab:
        state = _Run(lab)
        # With one more node than episodes, one of them may always die.
        names = [await state.add_node() for _ in range(parallel + 1)]
        await lab.use_image(names[0])
        # This create waits until the image has its second copy.
        await (await lab.create_one(is_restorable=True)).delete()
        numbers = iter(range(1, episodes + 1))
        busy_s = _busy_s()
        with lab.timed("all_episodes_s"):
            done = asyncio.gather(*(state.work(numbers, commands) for _ in range(parallel)))
            await asyncio.gather(done, state.lose_nodes(interval_s, done))
        lab.report("machine_cpu_for_an_episode_s", (_busy_s() - busy_s) / episodes)
        return dict(lab.errors)


def main(
    image: Annotated[Path, typer.Option(exists=True, help="See bench/answers.py.")],
    episodes: Annotated[int, typer.Option(min=1)] = 200,
    parallel: Annotated[int, typer.Option(min=1, help="Episodes at the same time.")] = 4,
    interval: Annotated[float, typer.Option(min=1, help="Seconds between two losses.")] = 60,
    replica: Annotated[Literal["peer", "store"], typer.Option()] = "store",
    short: Annotated[bool, typer.Option(help="Only search, edit and test.")] = False,
) -> None:
    """Run episodes while nodes die. An error or a wrong patch gives the exit status 1."""
    if reason := why_not([]):
        sys.exit(f"bench.lost_nodes: {reason}")
    setup = Setup(has_store=replica == "store", image=image)
    commands = _SHORT_EPISODE if short else EPISODE
    if errors := run(_measure(setup, commands, episodes, parallel, interval)):
        sys.exit(f"failed episodes: {errors}")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="prism-bench-") as settings_directory:
        os.environ["XDG_CONFIG_HOME"] = settings_directory  # control nodes link their tokens there
        typer.run(main)
