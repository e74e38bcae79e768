"""A fake control plane: a gRPC server in the test's process that directs one or more agents."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterable
from typing import Any

from prism.agent.v1 import agent_pb2, agent_pb2_grpc
from prism.image.v1 import image_pb2, image_pb2_grpc
from prometheus_client import CollectorRegistry

from prism_contract.addresses import Address
from prism_contract.errors import NotFoundError, NotLeaderError
from prism_daemon_base.grpc_server.call_guard import CallMetrics
from prism_daemon_base.grpc_server.server import RpcServer
from tests.rigs.waiting import ExpiredWaitError


class _NoImages(image_pb2_grpc.ImageTransferServiceServicer):
    """The cluster has no images, so agents ask their registries."""

    async def FindImage(self, request: Any, context: Any) -> image_pb2.FindImageResponse:
        raise NotFoundError("the cluster does not have it", reason="IMAGE_NOT_FOUND")


class FakeControlPlane(agent_pb2_grpc.AgentGatewayServicer):
    """A leader that sends agents the assignments of a test and records what they report.

    Change the attributes `term`, `cluster_id`, `lease_s` and `heartbeat_s` before an agent
    connects: a session sends them once, when it opens.
    """

    def __init__(self) -> None:
        self.term = 1
        self.cluster_id = "test"
        self.lease_s = 30.0
        self.heartbeat_s = 0.2
        #: If False, renewals, heartbeats and reports get no acknowledgement.
        self.acknowledges = True
        #: If set, sessions are refused with NOT_LEADER and this address of the leader.
        self.leader: str | None = None
        #: The assignment of each sandbox. A new session receives all of them.
        self.assignments: dict[str, agent_pb2.Assignment] = {}
        #: The secrets that sandboxes use. A new session receives all of them.
        self.secrets: dict[str, agent_pb2.SecretValue] = {}
        #: The last report about each sandbox.
        self.reports: dict[str, agent_pb2.SandboxReport] = {}
        self.registrations: list[agent_pb2.Register] = []
        self.heartbeats: list[agent_pb2.Heartbeat] = []
        #: Notified after each registration and report.
        self.changed = asyncio.Condition()
        self._outboxes: list[asyncio.Queue[agent_pb2.SessionResponse]] = []
        self._server: RpcServer | None = None
        self.address = ""

    async def start(self, port: int = 0) -> None:
        """Serve on loopback; port 0 takes a free one."""
        address = Address("127.0.0.1", port)
        self._server = RpcServer(address, "--api", CallMetrics(CollectorRegistry()))
        self._server.add(agent_pb2_grpc.add_AgentGatewayServicer_to_server, self)
        self._server.add(image_pb2_grpc.add_ImageTransferServiceServicer_to_server, _NoImages())
        self.address = str(self._server.bind())
        await self._server.start()

    async def stop(self) -> None:
        if self._server is not None:
            await self._server.stop(0)

    async def Session(
        self, request_iterator: AsyncIterator[agent_pb2.SessionRequest], context: Any
    ) -> AsyncIterator[agent_pb2.SessionResponse]:
        if self.leader is not None:
            raise NotLeaderError("not the leader", metadata={"leader": self.leader})
        first = await anext(request_iterator, None)
        if first is None:
            # The agent died before it registered.
            return
        outbox: asyncio.Queue[agent_pb2.SessionResponse] = asyncio.Queue()
        # Copies, because a test may change the originals while this waits. The changes follow.
        secrets = list(self.secrets.values())
        everything = agent_pb2.AssignmentBatch(
            term=self.term, assignments=self.assignments.values(), complete=True
        )
        self._outboxes.append(outbox)
        welcome = agent_pb2.Welcome(
            term=self.term, cluster_id=self.cluster_id, control_addresses=[self.address]
        )
        welcome.heartbeat_interval.FromNanoseconds(int(self.heartbeat_s * 1e9))
        welcome.lease.FromNanoseconds(int(self.lease_s * 1e9))
        yield agent_pb2.SessionResponse(welcome=welcome)
        for secret in secrets:
            yield agent_pb2.SessionResponse(secret=secret)
        yield agent_pb2.SessionResponse(assignments=everything)
        self.registrations.append(first.register)
        await self._add_reports(first.register.sandboxes)
        reader = asyncio.get_running_loop().create_task(self._read(request_iterator, outbox))
        try:
            while True:
                yield await outbox.get()
        finally:
            reader.cancel()
            self._outboxes.remove(outbox)

    async def RenewLease(
        self, request_iterator: AsyncIterator[agent_pb2.RenewLeaseRequest], context: Any
    ) -> AsyncIterator[agent_pb2.RenewLeaseResponse]:
        async for _ in request_iterator:
            while not self.acknowledges:  # noqa: ASYNC110  # tests assign the attribute
                await asyncio.sleep(0.02)
            yield agent_pb2.RenewLeaseResponse()

    async def _read(
        self,
        requests: AsyncIterator[agent_pb2.SessionRequest],
        outbox: asyncio.Queue[agent_pb2.SessionResponse],
    ) -> None:
        async for request in requests:
            if request.HasField("heartbeat"):
                sequence = request.heartbeat.sequence
                self.heartbeats.append(request.heartbeat)
                if self.acknowledges:
                    ack = agent_pb2.HeartbeatAck(sequence=sequence)
                    outbox.put_nowait(agent_pb2.SessionResponse(heartbeat_ack=ack))
            elif request.HasField("reports"):
                await self._add_reports(request.reports.reports)
                if self.acknowledges:
                    done = agent_pb2.ReportAck(sequence=request.reports.sequence)
                    outbox.put_nowait(agent_pb2.SessionResponse(report_ack=done))

    async def _add_reports(self, reports: Iterable[agent_pb2.SandboxReport]) -> None:
        async with self.changed:
            self.reports.update((each.sandbox_id, each) for each in reports)
            self.changed.notify_all()

    def _broadcast(self, **fields: Any) -> None:
        for outbox in self._outboxes:
            outbox.put_nowait(agent_pb2.SessionResponse(**fields))

    # ── what tests call ──

    def send(self, *assignments: agent_pb2.Assignment, term: int | None = None) -> None:
        """Send assignments to all connected agents, without keeping them."""
        batch = agent_pb2.AssignmentBatch(
            term=self.term if term is None else term, assignments=assignments
        )
        self._broadcast(assignments=batch)

    def send_volumes(self, *volume_ids: str) -> None:
        """Send the complete list of the node's volumes to all connected agents."""
        volumes = agent_pb2.VolumeList(volume_ids=volume_ids)
        self._broadcast(volumes=volumes)

    def put_secret(self, name: str, value: str, header: str = "") -> None:
        """Send a secret to all connected agents, and to later ones."""
        self.secrets[name] = agent_pb2.SecretValue(name=name, value=value, header=header)
        self._broadcast(secret=self.secrets[name])

    def assign(self, sandbox_id: str, ttl_s: float = 0.0, **fields: Any) -> agent_pb2.Assignment:
        """Assign a sandbox that shall run. `fields` are those of the assignment, such as `spec`."""
        usual = {"placed_epoch": 1, "epoch": 1, "name": sandbox_id, "spec": {}}
        assignment = agent_pb2.Assignment(
            sandbox_id=sandbox_id, desired=agent_pb2.DESIRED_STATE_RUNNING, **(usual | fields)
        )
        if ttl_s:
            assignment.expire_time.FromNanoseconds(int((time.time() + ttl_s) * 1e9))
        self.assignments[sandbox_id] = assignment
        self.send(assignment)
        return assignment

    def set_desired(
        self, sandbox_id: str, desired: int, grace_s: float = 1.0, **fields: Any
    ) -> None:
        """Change the desired state of a sandbox, and perhaps its `placed_epoch` or `epoch`."""
        old = self.assignments[sandbox_id]
        assignment = agent_pb2.Assignment(
            sandbox_id=sandbox_id,
            placed_epoch=fields.get("placed_epoch", old.placed_epoch),
            desired=agent_pb2.DesiredState.ValueType(desired),
            name=old.name,
            epoch=fields.get("epoch", old.epoch),
        )
        if old.HasField("expire_time"):  # the leader sends it in each assignment
            assignment.expire_time.CopyFrom(old.expire_time)
        if desired == agent_pb2.DESIRED_STATE_RUNNING:
            assignment.spec.CopyFrom(old.spec)
        assignment.grace_period.FromNanoseconds(int(grace_s * 1e9))
        self.assignments[sandbox_id] = assignment
        self.send(assignment)

    async def wait(self, condition: Callable[[], bool], timeout_s: float = 60.0) -> None:
        """Wait until a condition on the reports or registrations holds."""
        async with asyncio.timeout(timeout_s), self.changed:
            await self.changed.wait_for(condition)

    async def wait_for(
        self, sandbox_id: str, state: int, timeout_s: float = 60.0
    ) -> agent_pb2.SandboxReport:
        """Wait until a sandbox is reported in a state, and return that report."""

        def reached() -> bool:
            report = self.reports.get(sandbox_id)
            return report is not None and report.state == state

        try:
            await self.wait(reached, timeout_s)
        except TimeoutError:
            raise ExpiredWaitError(f"{sandbox_id}: {self.reports.get(sandbox_id)}") from None
        return self.reports[sandbox_id]

    def registered(self) -> dict[str, int]:
        """Return the state of each sandbox in the last registration."""
        return {each.sandbox_id: each.state for each in self.registrations[-1].sandboxes}

    async def wait_for_registrations(self, count: int) -> None:
        """Wait until agents have registered `count` times since the start."""
        await self.wait(lambda: len(self.registrations) >= count)

    async def create(self, sandbox_id: str, **fields: Any) -> None:
        """Assign a sandbox, and wait until it is READY. `fields` are those of `assign`."""
        self.assign(sandbox_id, **fields)
        await self.wait_for(sandbox_id, agent_pb2.OBSERVED_STATE_READY)

    async def halt(self, sandbox_id: str, grace_s: float = 1.0) -> None:
        """Stop a sandbox, and wait until it is STOPPED."""
        self.set_desired(sandbox_id, agent_pb2.DESIRED_STATE_STOPPED, grace_s)
        await self.wait_for(sandbox_id, agent_pb2.OBSERVED_STATE_STOPPED)

    async def start_again(self, sandbox_id: str, epoch: int = 2) -> None:
        """Start a stopped sandbox, and wait until it is READY."""
        self.set_desired(sandbox_id, agent_pb2.DESIRED_STATE_RUNNING, epoch=epoch)
        await self.wait_for(sandbox_id, agent_pb2.OBSERVED_STATE_READY)

    async def delete(self, sandbox_id: str, grace_s: float = 1.0) -> None:
        """Delete a sandbox, and wait until it is DELETED."""
        self.set_desired(sandbox_id, agent_pb2.DESIRED_STATE_DELETED, grace_s)
        await self.wait_for(sandbox_id, agent_pb2.OBSERVED_STATE_DELETED)
