"""Both sides of an agent's session for tests: a leader without Raft, and an agent."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
from prism.agent.v1 import agent_pb2
from prism.node.v1 import node_pb2
from prometheus_client import CollectorRegistry

from prism_contract.errors import (
    PrismError,
)
from prism_control.batching.admission import AdmissionControl
from prism_control.batching.usage_queue import UsageQueue
from prism_control.dispatch.dispatcher import Dispatcher
from prism_control.dispatch.session import LeaderContext
from prism_control.encoding.rows import amounts_of, runtime_of
from prism_control.encoding.secret_cipher import SecretCipher
from prism_control.metrics import LeaderMetrics
from prism_control.scheduler.liveness import Liveness
from prism_control.state import commands
from prism_control.state.commands import Command, Placement
from prism_control.state.machine import Machine
from prism_control.state.model import ObservedState
from prism_control.state.results import Result
from tests.rigs.state_builders import create

READY = agent_pb2.OBSERVED_STATE_READY
#: Id of the node in `register`.
NODE_ID = "nd-00000000000000000001"


class Control:
    """The leader's side. It commits at once, or fails (`refusal`), or never commits (`hang`)."""

    def __init__(self) -> None:
        self.machine = Machine()
        self.dispatcher = Dispatcher(
            LeaderMetrics(CollectorRegistry()), SecretCipher(), AdmissionControl()
        )
        self.submitted: list[Command] = []
        self.refusal: PrismError | None = None
        self.hang = False
        self.addresses = ["a:1", "b:2"]
        self.usage = UsageQueue()
        self.loads: dict[str, tuple[float, str]] = {}
        self.liveness = Liveness((), 0)
        self.open(3)

    def open(self, term: int) -> None:
        self.liveness = Liveness(self.machine.nodes(), 0)
        self.dispatcher.open(
            LeaderContext(
                cluster_id="cl-1",
                term=term,
                machine=self.machine,
                liveness=self.liveness,
                submit=self.submit,
                record_usage=self.usage.put,
                record_load=self.record_load,
                control_addresses=lambda: self.addresses,
                now_ms=lambda: 5_000,
            )
        )

    def record_load(self, node_id: str, load_per_core: float, shortage: str) -> None:
        self.loads[node_id] = load_per_core, shortage

    async def submit(self, command: Command, size: int) -> Result:
        assert size > 0
        self.submitted.append(command)
        if self.hang:
            await asyncio.Event().wait()
        await asyncio.sleep(0)
        if self.refusal is not None:
            raise self.refusal
        return self.run(command)

    def run(self, command: Command) -> Result:
        index = self.machine.applied_index + 1
        proposal = commands.Proposal(1000 + index, (command,))
        (result,), events = self.machine.apply(index, commands.encode(proposal))
        self.liveness.observe(events, 0)
        self.dispatcher.observe(events)
        return result

    def place(self, sandbox_id: str, node_id: str = NODE_ID, project: str = "") -> None:
        self.run(create(sandbox_id, project=project))
        self.run(commands.AssignSandboxes((Placement(sandbox_id, 1, node_id),)))


def register(term: int = 0, incarnation: str = "i1", *has: str) -> agent_pb2.Register:
    return agent_pb2.Register(
        node_id=NODE_ID,
        name="worker",
        incarnation=incarnation,
        address="127.0.0.1:7117",
        capacity=node_pb2.ResourceAmounts(
            cpu_millicores=64_000, memory_bytes=2**40, disk_bytes=2**40, slots=1000
        ),
        total=node_pb2.ResourceAmounts(cpu_millicores=2000),
        runtimes=[node_pb2.RuntimeStatus(name="fake", ready=True)],
        version="0.1.0",
        term=term,
        sandboxes=[
            agent_pb2.SandboxReport(sandbox_id=key, placed_epoch=1, state=READY, epoch=1)
            for key in has
        ],
    )


def node_of(message: agent_pb2.Register) -> commands.RegisterNode:
    return commands.RegisterNode(
        node_id=message.node_id,
        name=message.name,
        incarnation=message.incarnation,
        address=message.address,
        capacity=amounts_of(message.capacity),
        runtimes=tuple(map(runtime_of, message.runtimes)),
        labels=(),
        version=message.version,
        lease_ms=15_000,
        heartbeat_ms=5_000,
    )


def report_ready(sandbox_id: str) -> commands.ReportSandboxes:
    seen = commands.Report(sandbox_id, 1, ObservedState.READY, runtime="fake")
    return commands.ReportSandboxes(NODE_ID, "i1", (seen,))


class Agent:
    """The agent's side of one session."""

    def __init__(self, control: Control, message: agent_pb2.Register) -> None:
        self._requests: asyncio.Queue[agent_pb2.SessionRequest | None] = asyncio.Queue()
        self._responses: asyncio.Queue[agent_pb2.SessionResponse] = asyncio.Queue()
        self._writing = False
        self.task = asyncio.get_running_loop().create_task(
            control.dispatcher.serve(message, self._read(), self._write)
        )

    async def _read(self) -> AsyncIterator[agent_pb2.SessionRequest]:
        while (request := await self._requests.get()) is not None:
            yield request

    async def _write(self, response: agent_pb2.SessionResponse | bytes) -> None:
        if isinstance(response, bytes):
            response = agent_pb2.SessionResponse.FromString(response)
        # gRPC allows one write at a time.
        assert not self._writing
        self._writing = True
        await asyncio.sleep(0)
        self._writing = False
        self._responses.put_nowait(response)

    def send(self, request: agent_pb2.SessionRequest | None) -> None:
        self._requests.put_nowait(request)

    def report(self, sequence: int, *items: agent_pb2.SandboxReport) -> None:
        batch = agent_pb2.ReportBatch(sequence=sequence, reports=items)
        self.send(agent_pb2.SessionRequest(reports=batch))

    def heartbeat(
        self,
        sequence: int,
        load: float = 0.0,
        images: list[str] | None = None,
        shortage: str = "",
    ) -> None:
        has = None if images is None else agent_pb2.NodeImages(images=images)
        beat = agent_pb2.Heartbeat(
            sequence=sequence, load_per_core=load, images=has, shortage=shortage
        )
        self.send(agent_pb2.SessionRequest(heartbeat=beat))

    async def get(self, kind: str) -> Any:
        response = await self._responses.get()
        while response.WhichOneof("response") in {"registry_credentials", "volumes"} - {kind}:
            response = await self._responses.get()  # each session begins with them
        assert response.WhichOneof("response") == kind
        return getattr(response, kind)

    async def get_after_assignments(self, kind: str) -> Any:
        while not (response := await self._responses.get()).HasField(kind):
            assert response.HasField("assignments")
        return getattr(response, kind)

    @property
    def has_read_all(self) -> bool:
        return self._responses.empty()

    async def failure(self) -> PrismError:
        with pytest.raises(PrismError) as caught:
            await self.task
        return caught.value


async def joined(control: Control, *has: str) -> Agent:
    agent = Agent(control, register(0, "i1", *has))
    welcome = await agent.get("welcome")
    assert welcome.term == 3
    assert welcome.cluster_id == "cl-1"
    assert list(welcome.control_addresses) == ["a:1", "b:2"]
    assert welcome.lease.ToMilliseconds() > welcome.heartbeat_interval.ToMilliseconds() > 0
    return agent
