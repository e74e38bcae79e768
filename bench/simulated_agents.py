"""Runs many simulated agents in one process, to load the control plane without real sandboxes.

    .venv/bin/python -m bench.simulated_agents --control=127.0.0.1:8008 --data-dir=/dev/shm/agents

Each agent has a real session and a real journal, but its runtime is "fake": it reports sandboxes as
READY without starting anything. The agents do not serve the node API, so an exec in such a sandbox
fails. If the process is killed, all its agents are lost at once.

With --thin, they only have the session, and need much less CPU time: for long runs with thousands
of changes a second, in which whole agents would measure this process instead of the control plane.

With --store, they also serve the calls of episodes and recoveries, for `bench.fleet`.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import gc
import itertools
import logging
import signal
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import grpc.aio
import uvloop
from prism.agent.v1 import agent_pb2, agent_pb2_grpc
from prism.node.v1 import node_pb2
from prometheus_client import CollectorRegistry

from bench.fleet.node import EpisodeAgent
from prism_agent.cluster.registration import registration_messages
from prism_agent.cluster.session import (
    ACCEPT_TIMEOUT_S,
    SESSION_CHANNEL_OPTIONS,
    WELCOME_TIMEOUT_S,
    Session,
)
from prism_agent.data.disks.volumes import Volumes
from prism_agent.data.images.credentials import Credentials
from prism_agent.metrics import AgentMetrics
from prism_agent.reconciler.core import Reconciler
from prism_agent.runtime.fake import MESSAGE, FakeRuntime
from prism_agent.sandboxes.manager import SandboxManager
from prism_agent.sandboxes.reports import ReportQueue
from prism_agent.storage.directory import DataDirectory
from prism_agent.storage.journal import Journal
from prism_contract.backoff import Backoff
from prism_contract.names import generate_id
from prism_contract.rpc.channels import open_channel
from prism_contract.rpc.status import from_rpc_error
from prism_daemon_base import process

AGENTS_MAX = 2000
#: Number of new objects after which the garbage collector runs. A burst on all agents creates
#: fewer.
_GC_THRESHOLD = 1_000_000
#: A fake start takes no time, so the number of concurrent starts needs no low limit.
STARTS_MAX = 256
SLOTS = 20_000
#: Enough for the small sandboxes of the benchmark in every slot.
CAPACITY = node_pb2.ResourceAmounts(
    cpu_millicores=SLOTS * 100,
    memory_bytes=SLOTS * (64 << 20),
    disk_bytes=SLOTS * (8 << 20),
    slots=SLOTS,
)
RUNTIME = node_pb2.RuntimeStatus(name="fake", ready=True, message=MESSAGE, version="1")
#: As on real nodes. Otherwise, all agents of this process would share one.
OWN_CONNECTION = (*SESSION_CHANNEL_OPTIONS, ("grpc.use_local_subchannel_pool", 1))
#: Number of agents that may connect at the same time. With more, the process is so busy that the
#: agents miss the deadline of their registration.
JOINING_MAX = 100
JOINING_PAUSE_S = 0.02
#: The discard port, on which nothing listens: a connection to it fails at once.
UNUSED_ADDRESS = "127.0.0.1:9"


class _NoMoves:
    """Replaces `Moves`: nothing moves from or to this node."""

    def update(self, *ids: object) -> None:
        pass


class SimulatedAgent:
    """One simulated node: a complete agent, except for its servers and its runtime."""

    def __init__(self, name: str, directory: Path, control: list[str]) -> None:
        self._data = DataDirectory(directory)
        fake = {FakeRuntime.name: FakeRuntime()}
        metrics = AgentMetrics(CollectorRegistry())
        reports = ReportQueue()
        self._sandboxes = SandboxManager(
            Journal(self._data.sandboxes),
            fake,
            fake,
            Reconciler(STARTS_MAX, self._data.state.term),
            reports,
            metrics,
        )
        self.session = Session(
            control,
            data=self._data,
            sandboxes=self._sandboxes,
            reports=reports,
            load=self._load,
            metrics=metrics,
            credentials=Credentials(None),
            volumes=Volumes(directory),
            moves=_NoMoves(),
        )
        self._identity = agent_pb2.Register(
            name=name,
            address=UNUSED_ADDRESS,
            capacity=CAPACITY,
            runtimes=[RUNTIME],
            labels={"simulated": "true"},
        )

    @property
    def is_connected(self) -> bool:
        return bool(self.session.connected_to)

    async def run(self) -> None:
        """Keep the session open until the task is cancelled."""
        try:
            await self._sandboxes.adopt()
            async with asyncio.TaskGroup() as group:
                group.create_task(self._sandboxes.run())
                await self.session.run(self._identity)
        finally:
            self._data.close()

    @staticmethod
    def _load() -> agent_pb2.Heartbeat:
        return agent_pb2.Heartbeat()


class ThinAgent:
    """A node that reports each assignment as done. It has neither a journal nor a lease."""

    def __init__(self, name: str, control: list[str], joining: asyncio.Semaphore) -> None:
        self.is_connected = False
        self._joining = joining
        self._control = control
        self._register = agent_pb2.Register(
            node_id=generate_id("nd"),
            name=name,
            incarnation="1",
            address=UNUSED_ADDRESS,
            capacity=CAPACITY,
            runtimes=[RUNTIME],
            labels={"simulated": "true"},
        )
        self._ready: dict[str, agent_pb2.SandboxReport] = {}

    async def run(self) -> None:
        """Keep a session until the task is cancelled. Look for the leader as real agents do."""
        candidates = list(self._control)
        backoff = Backoff(jitter=0.5)
        while True:
            if not candidates:
                await asyncio.sleep(backoff.next_s())
                candidates = list(self._control)
            address = candidates.pop(0)
            leader = ""
            async with contextlib.AsyncExitStack() as stack:
                try:
                    async with self._joining:
                        channel = open_channel(address, options=OWN_CONNECTION)
                        stack.push_async_callback(channel.close)
                        stub = agent_pb2_grpc.AgentGatewayStub(channel)
                        call = stub.Session()
                        stack.callback(call.cancel)
                        await self._join(call)
                    async with asyncio.timeout(WELCOME_TIMEOUT_S):
                        first = await call.read()
                    if first is not grpc.aio.EOF:
                        renewals = stub.RenewLease()
                        stack.callback(renewals.cancel)
                        await self._serve(call, renewals, first.welcome)
                except grpc.aio.AioRpcError as error:
                    leader = from_rpc_error(error).metadata.get("leader", "")
                except (asyncio.InvalidStateError, TimeoutError):
                    pass
            if self.is_connected:
                candidates = list(self._control)
                backoff.reset()
            self.is_connected = False
            if leader and leader != address:
                candidates = [leader, *(each for each in candidates if each != leader)]

    async def _join(self, call: Any) -> None:
        register = agent_pb2.Register(sandboxes=self._ready.values())
        register.MergeFrom(self._register)
        async with asyncio.timeout(ACCEPT_TIMEOUT_S):
            for message in registration_messages(register):
                await call.write(message)
            await call.initial_metadata()

    async def _serve(self, call: Any, renewals: Any, welcome: agent_pb2.Welcome) -> None:
        self.is_connected = True
        loop = asyncio.get_running_loop()
        numbers = itertools.count(1)
        writing = asyncio.Lock()

        async def beat(interval_s: float) -> None:
            with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
                for sequence in itertools.count(1):
                    async with writing:
                        await call.write(agent_pb2.SessionRequest(heartbeat={"sequence": sequence}))
                    await asyncio.sleep(interval_s)

        async def renew(interval_s: float) -> None:
            request = agent_pb2.RenewLeaseRequest(lease_token=welcome.lease_token)
            with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
                while True:
                    await renewals.write(request)
                    await renewals.read()
                    await asyncio.sleep(interval_s)

        with contextlib.ExitStack() as stack:
            interval_s = welcome.heartbeat_interval.ToMilliseconds() / 1000
            stack.callback(loop.create_task(beat(interval_s)).cancel)
            stack.callback(loop.create_task(renew(interval_s)).cancel)
            while (response := await call.read()) is not grpc.aio.EOF:
                reports = [
                    self._report(each)
                    for each in response.assignments.assignments
                    if each.sandbox_id not in self._ready
                    or each.desired == agent_pb2.DESIRED_STATE_DELETED
                ]
                if reports:
                    batch = {"sequence": next(numbers), "reports": reports}
                    async with writing:
                        await call.write(agent_pb2.SessionRequest(reports=batch))

    def _report(self, assignment: agent_pb2.Assignment) -> agent_pb2.SandboxReport:
        report = self._ready[assignment.sandbox_id] = agent_pb2.SandboxReport(
            sandbox_id=assignment.sandbox_id,
            placed_epoch=assignment.placed_epoch,
            runtime="fake",
            epoch=assignment.epoch,
            state=agent_pb2.OBSERVED_STATE_READY,
        )
        if assignment.desired == agent_pb2.DESIRED_STATE_DELETED:
            self._ready.pop(assignment.sandbox_id).state = agent_pb2.OBSERVED_STATE_DELETED
        return report


async def wait_for_joins(
    started: Sequence[SimulatedAgent | ThinAgent | EpisodeAgent], stop: asyncio.Event
) -> None:
    """Wait until fewer than JOINING_MAX agents are connecting, or until `stop` is set."""
    while sum(not agent.is_connected for agent in started) >= JOINING_MAX:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(JOINING_PAUSE_S):
                await stop.wait()
                return


async def run(
    count: int, control: list[str], directory: Path, prefix: str, thin: bool, store: Path | None
) -> None:
    """Run `count` agents until SIGTERM or SIGINT."""
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    joining = asyncio.Semaphore(JOINING_MAX)
    make = partial(EpisodeAgent, store=store) if store else SimulatedAgent
    agents = [
        ThinAgent(f"{prefix}-{index:04d}", control, joining)
        if thin
        else make(f"{prefix}-{index:04d}", directory / f"{index:04d}", control)
        for index in range(count)
    ]
    async with asyncio.TaskGroup() as group:
        tasks: list[asyncio.Task[None]] = []
        for agent in agents:
            await wait_for_joins(agents[: len(tasks)], stop)
            tasks.append(group.create_task(agent.run()))
        await stop.wait()
        for task in tasks:
            task.cancel()


def main() -> None:
    """Parse the flags and run the agents."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--control", default="127.0.0.1:8008", help="addresses of control nodes: HOST:PORT[,…]"
    )
    parser.add_argument("--agents", type=int, default=20, help=f"up to {AGENTS_MAX} agents")
    parser.add_argument("--prefix", default="simulated", help="nodes are named PREFIX-0000, …")
    parser.add_argument("--data-dir", type=Path, required=True, help="an empty directory")
    parser.add_argument("--thin", action="store_true", help="agents that only have a session")
    parser.add_argument("--store", type=Path, help="a directory that stands for an object store")
    arguments = parser.parse_args()
    process.raise_open_files_limit()
    if not 0 <= arguments.agents <= AGENTS_MAX:
        parser.error(f"--agents: {arguments.agents} is not 0 to {AGENTS_MAX}")
    # A garbage collection would scan the objects of all agents. A real node has only one agent.
    gc.set_threshold(_GC_THRESHOLD)
    gc.freeze()
    # Each agent would write a line when the leader is killed.
    logging.disable(logging.WARNING)
    control = [part.strip() for part in arguments.control.split(",") if part.strip()]
    agents = run(
        arguments.agents,
        control,
        arguments.data_dir,
        arguments.prefix,
        arguments.thin,
        arguments.store,
    )
    # To close a channel, gRPC searches all tasks of the process for its calls. With 1,000 agents
    # that takes longer than all else after a change of leader. Agents cancel their own calls.
    options = OWN_CONNECTION if arguments.store else SESSION_CHANNEL_OPTIONS
    with (
        mock.patch("grpc.aio._channel._all_tasks", tuple),
        mock.patch("prism_agent.cluster.session.SESSION_CHANNEL_OPTIONS", options),
    ):
        uvloop.run(agents)


if __name__ == "__main__":
    main()
