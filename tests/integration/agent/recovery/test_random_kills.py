"""Kill an agent and its sandboxes' supervisors at random; check that nothing is left behind.

For a long run: `make kills KILLS=1000 SEED=7 RUNTIME=both`.
"""

import asyncio
import contextlib
import math
import os
import random
import time
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path

import grpc
import grpc.aio
import pytest
from prism.agent.v1 import agent_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.guest.supervisor.processes import find_supervisors
from prism_contract.limits import MIB
from prism_contract.rpc.status import BROKEN_WRITE
from tests import needs
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.steps import DELETED, FAILED, PAUSED, READY, STOPPED, left_of
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.waiting import until

KILLS = int(os.environ.get("KILLS", "16"))
SEED = int(os.environ.get("KILLS_SEED", "3"))
#: Sandboxes that exist at the same time.
SANDBOXES = 6
#: Each change of state and each exec must end within this time, despite all kills.
STEP_S = 120.0
#: Longest time between two kills.
PAUSE_S = 0.15
#: The most kills without any progress in between. On a busy machine a sandbox may need longer to
#: start than the time between two kills, and would never be ready.
KILLS_WITHOUT_PROGRESS_MAX = 3
#: After a sandbox has waited this long for a state, the kills pause until it gets there.
PATIENCE_S = 20.0
_RUNTIME = os.environ.get("KILLS_RUNTIME", "namespaces")
#: The runtimes that sandboxes can have.
RUNTIMES = ("namespaces", "gvisor") if _RUNTIME == "both" else (_RUNTIME,)
#: The share of agent starts that are killed again, and the latest moment after the start.
EARLY_SHARE = 0.25
EARLY_S = 0.8
#: The share of kills that hit the agent. The others hit supervisors.
AGENT_SHARE = 0.5
#: Status codes of calls whose agent or sandbox was killed.
KILLED = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.FAILED_PRECONDITION)


def _lines_of(path: Path) -> list[str]:
    try:
        return path.read_text().split()
    except OSError:
        return []


@contextlib.asynccontextmanager
async def bounded(what: str) -> AsyncIterator[None]:
    """Fail with the message `what` if the block takes longer than a step may."""
    try:
        async with asyncio.timeout(STEP_S) as bound:
            yield
    except TimeoutError:
        if not bound.expired():
            raise
        raise AssertionError(f"{what} in {STEP_S} s") from None


class RandomKills:
    """Kills one agent and its supervisors while a few sandboxes are started, used and deleted."""

    def __init__(self, agent: AgentProcess, control_plane: FakeControlPlane) -> None:
        self._agent = agent
        self._control_plane = control_plane
        self._random = random.Random(SEED)
        #: What has happened, and how often.
        self.counts = Counter[str]()
        #: Set while the agent serves.
        self._up = asyncio.Event()
        #: Set if a state was reached or an exec ended since the last kill.
        self._progress = asyncio.Event()
        self._done = False
        #: For each sandbox that waits for a state, the time since when.
        self._waiting: dict[str, float] = {}
        #: Without cgroups the agent cannot pause a sandbox.
        self._pauses = needs.cgroups.is_met

    async def run(self) -> None:
        """Kill as often as asked, and delete all sandboxes."""
        await self._agent.start()
        self._up.set()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._kill())
            for _ in range(SANDBOXES):
                group.create_task(self._use_sandboxes())

    # ── kills ──

    async def _kill(self) -> None:
        without_progress = 0
        while self.counts["agent_kills"] + self.counts["supervisor_kills"] < KILLS:
            await asyncio.sleep(self._random.uniform(0, PAUSE_S))
            if not self._agent.alive:
                raise AssertionError(f"the agent ended by itself; see {self._agent.log}")
            if without_progress == KILLS_WITHOUT_PROGRESS_MAX or self._is_starving():
                async with bounded("no progress"):
                    await self._progress.wait()
                    while self._is_starving():
                        self._progress.clear()
                        await self._progress.wait()
            without_progress = 0 if self._progress.is_set() else without_progress + 1
            self._progress.clear()
            if self._random.random() < AGENT_SHARE:
                await self._kill_agent()
            else:
                self._kill_supervisor()
        self._done = True

    def _is_starving(self) -> bool:
        """Return whether a sandbox has waited too long for a state."""
        return min(self._waiting.values(), default=math.inf) < time.monotonic() - PATIENCE_S

    async def _kill_agent(self) -> None:
        self._up.clear()
        async with bounded("the agent was not killed and started"):
            await self._kill_and_start()
        self._up.set()

    async def _kill_and_start(self) -> None:
        await self._agent.kill()
        self.counts["agent_kills"] += 1
        await self._agent.spawn()
        while self._random.random() < EARLY_SHARE:
            await asyncio.sleep(self._random.uniform(0, EARLY_S))
            if not self._agent.alive:
                raise AssertionError(f"the agent ended by itself; see {self._agent.log}")
            await self._agent.kill()
            self.counts["agent_kills"] += 1
            await self._agent.spawn()
        await self._agent.serving()

    def _kill_supervisor(self) -> None:
        """Kill the supervisor or gVisor kernel of a random sandbox."""
        found = [pid for pid, _ in find_supervisors(f"{self._agent.node_id}/")]
        if "gvisor" in RUNTIMES:
            # Of gVisor the host sees the kernel, not the supervisor inside.
            for path in (self._agent.data_dir / "sandboxes").glob("*/runsc/pid"):
                found += [int(text) for text in _lines_of(path) if self._is_kernel(int(text))]
        if not found:
            return
        try:
            os.kill(self._random.choice(found), 9)
        except ProcessLookupError:
            return
        self.counts["supervisor_kills"] += 1

    @staticmethod
    def _is_kernel(pid: int) -> bool:
        """Return whether a recorded pid still belongs to runsc."""
        return any("runsc" in line for line in _lines_of(Path(f"/proc/{pid}/cmdline")))

    # ── sandboxes ──

    async def _use_sandboxes(self) -> None:
        while not self._done:
            self.counts["sandboxes"] += 1
            sandbox = f"sb-{self.counts['sandboxes']}"
            limits = sandbox_pb2.Limits(memory_bytes=64 * MIB)
            runtime = self._random.choice(RUNTIMES)
            self._control_plane.assign(
                sandbox, spec=sandbox_pb2.SandboxSpec(limits=limits, runtime=runtime)
            )
            self.counts["failed"] += 0 if await self._use(sandbox) else 1
            self._control_plane.set_desired(sandbox, agent_pb2.DESIRED_STATE_DELETED, grace_s=0)
            await self._reach(sandbox, DELETED)
            del self._control_plane.assignments[sandbox]

    async def _use(self, sandbox: str) -> bool:
        """Run execs in a sandbox, and pause or restart it; return False if it was killed."""
        if self._random.random() < 0.1:
            await asyncio.sleep(self._random.uniform(0, 0.05))  # it is deleted while it starts
            return True
        if not await self._reach(sandbox, READY):
            return False
        for step in range(self._random.randint(1, 4)):
            if not await self._exec(sandbox, f"rq-{step}"):
                return False
            choice = self._random.random()
            if choice < 0.3 and self._pauses:
                if not await self._become(sandbox, agent_pb2.DESIRED_STATE_PAUSED, PAUSED):
                    return False
                if not await self._become(sandbox, agent_pb2.DESIRED_STATE_RUNNING, READY):
                    return False
            elif choice < 0.6:
                if not await self._become(sandbox, agent_pb2.DESIRED_STATE_STOPPED, STOPPED):
                    return False
                epoch = self._control_plane.assignments[sandbox].epoch + 1
                running = agent_pb2.DESIRED_STATE_RUNNING
                if not await self._become(sandbox, running, READY, epoch=epoch):
                    return False
        return True

    async def _become(self, sandbox: str, desired: int, state: int, **fields: int) -> bool:
        grace_s = self._random.choice((0.0, 0.1))
        self._control_plane.set_desired(sandbox, desired, grace_s=grace_s, **fields)
        return await self._reach(sandbox, state)

    async def _reach(self, sandbox: str, state: int) -> bool:
        """Wait for a state; return False if the sandbox has ended by itself instead."""
        epoch = self._control_plane.assignments[sandbox].epoch
        ends = (state,) if state == DELETED else (state, FAILED)

        def reached() -> bool:
            report = self._control_plane.reports.get(sandbox)
            if report is None:
                return False
            # A sandbox that ends by itself, or whose restart fails, keeps its files.
            is_dead = report.state == STOPPED and report.reason
            return bool(report.state in ends or is_dead) and (
                state == DELETED or report.epoch >= epoch
            )

        self._waiting[sandbox] = time.monotonic()
        try:
            await self._control_plane.wait(reached, STEP_S)
        except TimeoutError:
            name = agent_pb2.ObservedState.Name(agent_pb2.ObservedState.ValueType(state))
            report = self._control_plane.reports.get(sandbox)
            raise AssertionError(f"{sandbox} is not {name} after {STEP_S} s: {report}") from None
        del self._waiting[sandbox]
        self._progress.set()
        return self._control_plane.reports[sandbox].state == state

    def _is_dead(self, sandbox: str) -> bool:
        """Return whether a sandbox has ended by itself."""
        report = self._control_plane.reports[sandbox]
        return report.state == FAILED or (report.state == STOPPED and bool(report.reason))

    async def _exec(self, sandbox: str, request_id: str) -> bool:
        """Run a script exactly once, despite all kills; return False if the sandbox has failed."""
        script = f"(sleep 1000 &); echo x >> {request_id}; wc -l < {request_id}"
        end_s = time.monotonic() + STEP_S
        while True:
            await self._up.wait()
            try:
                async with bounded(f"the exec {request_id} of {sandbox} did not end"):
                    result = await self._agent.run(
                        sandbox, ["sh", "-c", script], request_id=request_id
                    )
            except grpc.aio.AioRpcError as error:
                killed = error.code() in KILLED or error.details() == BROKEN_WRITE
                if not killed or time.monotonic() > end_s:
                    raise
                if self._is_dead(sandbox):
                    self.counts["execs_lost"] += 1
                    return False
                await asyncio.sleep(0.02)
                continue
            if result.code == 137:
                # The supervisor reported the exit before it died.
                await self._reach(sandbox, FAILED)
                self.counts["execs_lost"] += 1
                return False
            if (result.stdout, result.code) != (b"1\n", 0):
                raise AssertionError(f"{sandbox} {request_id}: {result}")
            self.counts["execs"] += 1
            self._progress.set()
            return True


@pytest.mark.timeout(15 * KILLS)
@needs.sandboxes
async def test_random_kills_leave_nothing(control_plane: FakeControlPlane, tmp_path: Path) -> None:
    if "gvisor" in RUNTIMES:
        needs.gvisor.check()
    # With one runtime the agent does not test the others at each start.
    flags = [f"--runtime={_RUNTIME}"] if len(RUNTIMES) == 1 else []
    agent = AgentProcess(tmp_path / "data", control_plane.address, *flags)
    kills = RandomKills(agent, control_plane)
    try:
        await kills.run()
        # The last agent process may still delete what an earlier one has left.
        with contextlib.suppress(TimeoutError):
            await until(lambda: not any(left_of(agent).values()), STEP_S)
        assert await agent.end() == 0
        with contextlib.suppress(TimeoutError):
            await until(lambda: not any(left_of(agent).values()), STEP_S)
        assert not any(left_of(agent).values()), left_of(agent)
    finally:
        print(dict(kills.counts))
        await agent.clear()
    assert "Traceback" not in agent.log.read_text()
    assert kills.counts["execs"]
