"""The sandboxes of a node without a control session, for the tests of `SandboxManager`."""

import asyncio
import contextlib
import errno
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

from prism.agent.v1 import agent_pb2
from prometheus_client import CollectorRegistry

from prism_agent.linux.process import Process
from prism_agent.metrics import AgentMetrics
from prism_agent.reconciler.core import Reconciler
from prism_agent.reconciler.model import Desired, Phase, WantedSandbox
from prism_agent.runtime.fake import FakeGuest, FakeRuntime
from prism_agent.runtime.guest import Guest
from prism_agent.runtime.namespaces.guest import DescriptorChannel
from prism_agent.runtime.runtime_state import RuntimeState
from prism_agent.sandboxes.manager import SandboxManager
from prism_agent.sandboxes.reports import ReportQueue
from prism_agent.storage.journal import Journal
from prism_agent.storage.record import Record
from prism_daemon_base.capabilities import Capability
from tests.rigs.waiting import until

SANDBOX = "sb-1"


class _OneProcess(FakeGuest):
    def __init__(self, runtime: "ProcessRuntime", process: Process) -> None:
        if runtime.control_socket is not None:
            self.execs = DescriptorChannel(runtime.control_socket)
        self.freeze = runtime.freeze
        self.thaw = runtime.thaw
        self.wait = process.wait
        self.close = process.close


class ProcessRuntime(FakeRuntime):
    """A runtime that adopts the process in the record, and can be told to fail.

    Args:
        control_socket: Where the supervisor of its sandbox listens; None: it has none.
    """

    name = "one-process"
    capabilities = frozenset({Capability.PROGRAMS})

    def __init__(self, control_socket: Path | None = None) -> None:
        self.control_socket = control_socket
        #: Number of the next calls of `kill` that fail.
        self.failures = 0
        self.was_thawed = False

    async def adopt(self, record: Record) -> Guest | None:
        process = RuntimeState(record).find_process()
        return None if process is None else _OneProcess(self, process)

    async def freeze(self) -> None:
        """Called when its guest is frozen."""

    async def thaw(self) -> None:
        """Called when its guest is thawed."""
        self.was_thawed = True

    async def kill(self, record: Record) -> None:
        if self.failures:
            self.failures -= 1
            raise OSError(errno.EBUSY, "processes do not end")


class Node:
    """The sandboxes of a node, by default with the fake runtime."""

    def __init__(
        self, directory: Path, *runtimes: FakeRuntime, fenced: bool = False, starts_max: int = 1000
    ) -> None:
        self.path = directory / "sandboxes"
        self.path.mkdir(exist_ok=True)
        self.journal = Journal(self.path)
        self.reports = ReportQueue()
        self.reconciler = Reconciler(starts_max, fenced=fenced)
        by_name = {each.name: each for each in runtimes or (FakeRuntime(),)}
        self.sandboxes = SandboxManager(
            self.journal,
            by_name,
            by_name,
            self.reconciler,
            self.reports,
            AgentMetrics(CollectorRegistry()),
        )

    def add_record(self, process: subprocess.Popen[bytes], phase: Phase = Phase.READY) -> "Node":
        """Write the record of SANDBOX, as an earlier agent process with ProcessRuntime did."""
        is_pausing = phase is Phase.PAUSING
        desired = Desired.PAUSED if is_pausing else Desired.RUNNING
        wanted = WantedSandbox(SANDBOX, 1, desired, 1, SANDBOX, grace_s=0.0, reschedules=is_pausing)
        self.journal.save(
            Record(
                wanted, phase, 1, runtime=ProcessRuntime.name, runtime_state={"pid": process.pid}
            )
        )
        return self

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator["Node"]:
        await self.sandboxes.adopt()
        async with asyncio.TaskGroup() as group:
            group.create_task(self.sandboxes.run())
            await self.sandboxes.started.wait()
            yield self
            self.sandboxes.close()
        self.journal.close()

    def assign(self, names: list[str], desired: Desired = Desired.RUNNING) -> None:
        assignments = [WantedSandbox(name, 1, desired, grace_s=0.0) for name in names]
        self.sandboxes.assign(1, assignments, complete=False)

    async def wait_for_reports(
        self, count: int, state: int | None = None, acknowledge: bool = True
    ) -> dict[str, agent_pb2.SandboxReport]:
        """Return the reports after `count` sandboxes were reported, if given in this state."""
        reports: dict[str, agent_pb2.SandboxReport] = {}
        async with asyncio.timeout(60):
            while sum(state in (None, each.state) for each in reports.values()) < count:
                batch = await self.reports.next_batch()
                reports.update({each.sandbox_id: each for each in batch.reports})
                if acknowledge:
                    self.sandboxes.acknowledge(batch.sequence)
        return reports

    async def wait_for(self, phase: Phase) -> None:
        await until(lambda: self.reconciler.sandboxes[SANDBOX].phase is phase)

    def registered_states(self) -> dict[str, int]:
        return {each.sandbox_id: each.state for each in self.sandboxes.reports()}
