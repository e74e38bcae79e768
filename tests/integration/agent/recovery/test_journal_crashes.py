"""Crash the agent at each write of its journal; the next process must continue the work."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import grpc
import grpc.aio
import pytest
from prism.agent.v1 import agent_pb2

from tests import needs
from tests.rigs.agent.process import AgentProcess, Result
from tests.rigs.agent.steps import DELETED, PAUSED, READY, STOPPED, wait_until_removed
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.waiting import until

CRASH_AT = "CRASH_AT"
EXIT_STATUS = 86
#: More writes than any sandbox needs. If they are reached, the test itself has a bug.
WRITES_MAX = 60
#: A prism-agent that exits at the n-th write of one sandbox's record or of its execs' records. The
#: environment variable says which: `SANDBOX:N:WHEN`, where WHEN is `within` or `after`.
PROGRAM = f"""
import itertools, os
from prism_agent.sandboxes.execs import exec as exec_record
from prism_agent.storage import journal
from prism_daemon_base import files
sandbox, number, when = os.environ["{CRASH_AT}"].split(":")
counter = itertools.count(1)
commit = journal.commit
def is_last(named):
    return named and next(counter) == int(number)
def write(descriptor, content):
    last = is_last(f"/sandboxes/{{sandbox}}/" in os.readlink(f"/proc/self/fd/{{descriptor}}"))
    if last and when == "within":
        files.write_all(descriptor, content[: len(content) // 2])
        os._exit({EXIT_STATUS})
    files.write_all(descriptor, content)
    if last:
        os._exit({EXIT_STATUS})
def change(connection, records, forgotten):
    last = is_last(sandbox in [*dict(records), *forgotten])
    if last and when == "within":
        connection.execute("DELETE FROM records")  # a part of a transaction must not count
        os._exit({EXIT_STATUS})
    commit(connection, records, forgotten)
    if last:
        os._exit({EXIT_STATUS})
exec_record.write_all, journal.commit = write, change
from prism_agent.main import main
main()
"""


class CrashingAgent:
    """An agent that crashes at the n-th write for its n-th sandbox, and is started again."""

    def __init__(
        self,
        agent: AgentProcess,
        control_plane: FakeControlPlane,
        environment: pytest.MonkeyPatch,
        when: str,
    ) -> None:
        self.agent = agent
        self.control_plane = control_plane
        self.crashes = 0
        self._when = when
        self._restarting = False
        self._environment = environment

    async def start(self) -> None:
        """Start the agent, set to crash while it serves the next sandbox."""
        count = len(self.control_plane.registrations)
        number = self.crashes + 1
        self._environment.setenv(CRASH_AT, f"sb-{number}:{number}:{self._when}")
        await self.agent.start()
        await self.control_plane.wait_for_registrations(count + 1)

    async def _restart_after_crash(self) -> None:
        assert await self.agent.wait() == EXIT_STATUS
        self._restarting = True
        self.crashes += 1
        await self.start()
        self._restarting = False

    async def reach(self, goal: Callable[[], Awaitable[object]]) -> None:
        """Wait for a goal; restart the agent if it crashes meanwhile."""
        async with asyncio.TaskGroup() as group:
            restart = group.create_task(self._restart_after_crash())
            await goal()
            if self.agent.alive and not self._restarting:
                restart.cancel()

    async def run(self, sandbox: str, request_id: str, script: str) -> Result | None:
        """Run a script, and repeat the request once if the agent crashes; None if both failed."""
        for attempt in range(2):
            try:
                argv = ["sh", "-c", script]
                return await self.agent.run(sandbox, argv, request_id=request_id)
            except grpc.aio.AioRpcError as error:
                if error.code() is not grpc.StatusCode.UNAVAILABLE:
                    raise
                if attempt == 0:
                    await self._restart_after_crash()
        return None


async def wait_until_forgotten(crashing_agent: CrashingAgent, sandbox: str) -> None:
    """Wait until the record is removed, which is the last write, and the agent runs after it."""
    heartbeats = crashing_agent.control_plane.heartbeats
    await until(lambda: sandbox not in crashing_agent.agent.records())
    count = len(heartbeats)
    await until(lambda: len(heartbeats) > count + 1)


async def use_sandbox(crashing_agent: CrashingAgent, sandbox: str) -> None:
    """Start, use, pause, resume, stop and delete a sandbox."""
    control_plane = crashing_agent.control_plane
    control_plane.assign(sandbox)
    await crashing_agent.reach(lambda: control_plane.wait_for(sandbox, READY))
    result = await crashing_agent.run(sandbox, "first", "echo x >> runs; wc -l < runs")
    if result is not None:
        assert result.stdout == b"1\n"
        assert result.code == 0
    runs = await crashing_agent.run(sandbox, "second", "touch runs; wc -l < runs")
    assert runs is None or int(runs.stdout) == (result is not None)
    for desired, state in (
        (agent_pb2.DESIRED_STATE_PAUSED, PAUSED),
        (agent_pb2.DESIRED_STATE_RUNNING, READY),
        (agent_pb2.DESIRED_STATE_STOPPED, STOPPED),
        (agent_pb2.DESIRED_STATE_DELETED, DELETED),
    ):
        control_plane.set_desired(sandbox, desired, grace_s=0)
        await crashing_agent.reach(lambda state=state: control_plane.wait_for(sandbox, state))
    await crashing_agent.reach(lambda: wait_until_removed(crashing_agent.agent, sandbox))
    await crashing_agent.reach(lambda: wait_until_forgotten(crashing_agent, sandbox))
    control_plane.assignments.clear()


@pytest.mark.parametrize("when", ["within", "after"])
@needs.sandboxes
@needs.cgroups
async def test_agent_recovers_from_a_crash_at_each_journal_write(
    control_plane: FakeControlPlane,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    when: str,
) -> None:
    agent = AgentProcess(tmp_path / "data", control_plane.address, "--runtime=namespaces")
    agent.program = PROGRAM
    control_plane.heartbeat_s = 0.05
    crashing_agent = CrashingAgent(agent, control_plane, monkeypatch, when)
    try:
        await crashing_agent.start()
        for number in range(1, WRITES_MAX):
            await use_sandbox(crashing_agent, f"sb-{number}")
            if crashing_agent.crashes < number:
                break
        assert await agent.end() == 0
    finally:
        await agent.clear()
    # Each of the eight steps for a sandbox has at least one write.
    assert 8 <= crashing_agent.crashes < WRITES_MAX - 1
    assert "Traceback" not in agent.log.read_text()
