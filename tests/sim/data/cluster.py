"""A simulated cluster as its clients see it: a leader, three nodes, and perhaps an object store."""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any

from prism.image.v1 import image_pb2, image_pb2_grpc
from prism.sandbox.v1 import sandbox_pb2, sandbox_pb2_grpc
from prism.snapshot.v1 import snapshot_pb2, snapshot_pb2_grpc

from prism_contract.errors import NodeUnreachableError, PrismError, SandboxGoneError
from prism_contract.image_names import SNAPSHOT
from prism_contract.names import generate_id
from prism_control.calls.agent_calls import call_agent
from prism_control.data.histories.archiver import ArchiveDelays
from prism_control.state.commands import Command, DeleteSandbox
from prism_control.state.machine import Machine
from prism_control.state.model import (
    SandboxState,
    is_pending_or_starting,
    is_recovering_from_history,
)
from prism_daemon_base.notifier import Notifier
from tests.sim.data.channels import Channel, stream
from tests.sim.data.leader import LEADER, Leader
from tests.sim.data.model import Files, ViolationError
from tests.sim.data.mounts import add_mount
from tests.sim.data.node import Agent, Node
from tests.sim.data.outside import Bucket
from tests.sim.data.processes import delay, running_loop
from tests.sim.data.steps import NODES

#: Limit for each wait. It is longer than the pauses of the real code after a few failures.
_WAIT_S = 120.0
_IMAGES = image_pb2_grpc.ImageServiceStub(Channel(LEADER))
_SNAPSHOTS = snapshot_pb2_grpc.SnapshotServiceStub(Channel(LEADER))
_SANDBOXES = sandbox_pb2_grpc.SandboxServiceStub(Channel(LEADER))


class SimCluster:
    """Implements `clients.Cluster`."""

    late_s = 0.5
    has_mounts = False

    def __init__(self, copies: int, nodes_with_store: int, *, archives: bool = False) -> None:
        self._copies = copies
        self._delays = ArchiveDelays(0.5, 2) if archives else ArchiveDelays(1800, 3600)
        self._changed = Notifier()
        #: The references that have rows.
        self._live = set[str]()
        #: The references that have lost their rows.
        self.removed = set[str]()
        #: The time at which the last outage so far ends.
        self.outages_end_s = 0.0
        self.bucket = Bucket()
        self.agents = {
            name: Agent(Node(name, self.bucket if number < nodes_with_store else None))
            for number, name in enumerate(NODES)
        }
        self.start_leader(Machine())

    @property
    def machine(self) -> Machine:
        return self.leader.machine

    def start_leader(self, machine: Machine) -> None:
        self._live = set(machine.catalogue.rows)
        self.leader = Leader(machine, self._copies, self._delays, self._on_apply)
        for agent in self.agents.values():
            self.leader.connect(agent)

    def _on_apply(self, command: Command | None) -> None:
        live = set(self.machine.catalogue.rows)
        self.removed |= self._live - live
        self._live = live
        if back := live & self.removed:
            raise ViolationError(f"a removed object is back: {sorted(back)}")
        self._changed.notify()

    async def wait(self, what: str, obstacle: Callable[[], object], every_s: float = 0) -> None:
        """Wait until there is no obstacle. Look after each command, or else regularly."""
        loop = running_loop()
        begin_s = loop.time()
        while obstacle():
            if loop.time() >= (end_s := max(begin_s, self.outages_end_s) + _WAIT_S):
                raise ViolationError(f"{what}: {obstacle()}")
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(end_s):
                    await (asyncio.sleep(every_s) if every_s else self._changed.wait())

    async def wait_for_sessions(self) -> None:
        agents = self.agents.values()
        await self.wait("no session", lambda: [each.name for each in agents if not each.leader])

    # ── names ──

    async def import_image(self, name: str, file: str, node: str) -> None:
        request = image_pb2.ImportImageRequest(image=name, node=node, data=file.encode())
        await call(_IMAGES.ImportImage, stream(request))

    async def commit(self, sandbox: str, name: str) -> None:
        request = image_pb2.CommitSandboxRequest(sandbox=sandbox, image=name)
        await call(_IMAGES.CommitSandbox, request)

    async def snapshot(self, sandbox: str, name: str) -> None:
        request = snapshot_pb2.CreateSnapshotRequest(
            sandbox=sandbox, name=name.removeprefix(SNAPSHOT), request_id=generate_id("call")
        )
        await call(_SNAPSHOTS.CreateSnapshot, request)

    async def remove(self, name: str) -> None:
        if name.startswith(SNAPSHOT):
            request = snapshot_pb2.DeleteSnapshotRequest(name=name.removeprefix(SNAPSHOT))
            await call(_SNAPSHOTS.DeleteSnapshot, request)
        elif failures := (
            await call(_IMAGES.DeleteImage, image_pb2.DeleteImageRequest(image=name))
        ).failures:
            raise PrismError(failures[0].message)

    # ── sandboxes ──

    async def create(self, sandbox: str, name: str, node: str, **more: Any) -> None:
        spec = sandbox_pb2.SandboxSpec(image=name, labels={"node": node}, **more)
        request = sandbox_pb2.CreateSandboxRequest(name=sandbox, spec=spec, request_id=sandbox)
        if self.has_mounts:
            add_mount(request)
        await call(_SANDBOXES.CreateSandbox, request)

    async def fork(self, sandbox: str, original: str, node: str) -> None:
        request = sandbox_pb2.ForkSandboxRequest(
            sandbox=original, name=sandbox, spec={"labels": {"node": node}}, request_id=sandbox
        )
        await call(_SANDBOXES.ForkSandbox, request)

    async def restore(self, sandbox: str, snapshot: str) -> sandbox_pb2.Sandbox:
        request = sandbox_pb2.RestoreSandboxRequest(
            sandbox=sandbox, snapshot=snapshot, request_id=generate_id("call")
        )
        return await call(_SANDBOXES.RestoreSandbox, request)

    async def delete(self, sandbox: str) -> None:
        if self.machine.sandbox(sandbox) is not None:
            await delay()
            await self.leader.submit(DeleteSandbox(generate_id("call"), b"", sandbox))

    def find(self, sandbox: str) -> tuple[Agent, str]:
        if (row := self.machine.sandbox(sandbox)) is None:
            raise SandboxGoneError("there is no such sandbox")
        if row.state is not SandboxState.READY:
            raise SandboxGoneError(f"it is {row.state.name}: {row.message}", reason=row.reason)
        if not self.agents[row.node_name].serves.is_set():
            raise NodeUnreachableError("the agent does not run")
        return self.agents[row.node_name], row.id

    async def wait_for_start(self, sandbox: str, gives_up: Callable[[], bool] = bool) -> None:
        def starting() -> object:
            row = self.machine.sandbox(sandbox)
            waits = row and (is_pending_or_starting(row) or is_recovering_from_history(row))
            return waits and not gives_up() and f"{sandbox} is {row.state.name}: {row.message}"

        await self.wait("a start does not end", starting)

    async def enter(self, sandbox: str) -> Files:
        await self.wait_for_start(sandbox)
        agent, key = self.find(sandbox)
        files = agent.files(key, with_data=False)
        agent.running(key).disk += f" {sandbox}".encode()
        return files

    async def read(self, sandbox: str) -> Files:
        (agent, key) = self.find(sandbox)
        run = running_loop().run_in_executor
        reading = agent.context.run(run, None, lambda: agent.files(key, with_data=True))
        return await agent.answer(reading)


async def call(method: Any, request: object, metadata: object = None) -> Any:
    return await call_agent(method(request, timeout=_WAIT_S, metadata=metadata), LEADER)
