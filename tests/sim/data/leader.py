"""A leader with the real state machine, and the real services and duties for saved data.

A queue stands for Raft, and a few lines for the scheduler and the sessions of the agents.
`tests.sim.plane` simulates the real ones.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

from prism.sandbox.v1 import sandbox_pb2 as pb
from prometheus_client import CollectorRegistry

from prism_contract.errors import NotLeaderError, OutcomeUnknownError
from prism_control.api.histories import HistoryServicer
from prism_control.api.images.service import ImageServicer
from prism_control.api.images.transfers import ImageTransferServicer
from prism_control.api.sandboxes.forks import ForkHandler, check_fork
from prism_control.api.sandboxes.requests import create_command
from prism_control.api.sandboxes.restores import restore
from prism_control.api.snapshots.service import SnapshotServicer
from prism_control.archive.index import Index
from prism_control.archive.parts import decode_episode, split_part
from prism_control.archive.protocol import Query, Reply, Update
from prism_control.calls.context import ApiContext, commit
from prism_control.calls.forward import Forwarder
from prism_control.calls.waiter import SandboxWaiter
from prism_control.data.catalogue_keeper import CatalogueKeeper
from prism_control.data.copies.regions import OtherRegions
from prism_control.data.copies.table import CopyTable
from prism_control.data.histories.archiver import ArchiveDelays
from prism_control.data.histories.first_files import protect_creates
from prism_control.data.histories.indexer import Indexer
from prism_control.data.quota import StoredQuota
from prism_control.driver.replica import Replica
from prism_control.encoding.logs import set_stream
from prism_control.encoding.rows import assignment_proto
from prism_control.encoding.secret_cipher import SecretCipher
from prism_control.metrics import LeaderMetrics
from prism_control.state import commands
from prism_control.state.commands import Command
from prism_control.state.events import Event, SandboxChanged
from prism_control.state.machine import Machine
from prism_control.state.model import SandboxRow
from prism_control.state.nodes import (
    IMAGE_LABEL,
    OBJECT_STORE_LABEL,
    PULLS_IMAGES_LABEL,
    SNAPSHOTS_LABEL,
    NodeState,
)
from prism_control.state.specs import ResourceAmounts
from prism_daemon_base.bitmaps import has_bit
from prism_daemon_base.notifier import Notifier
from tests.sim.data.channels import Channels
from tests.sim.data.node import Agent
from tests.sim.data.processes import Process, delay, running_loop
from tests.sim.plane.loop import EPOCH_S

LEADER = "leader"
_METRICS = LeaderMetrics(CollectorRegistry())
_CAPACITY = ResourceAmounts(10**7, 1 << 50, 1 << 50, 1000)


def registration(
    node_id: str, name: str, incarnation: str, labels: Iterable[tuple[str, str]], *state: Any
) -> Command:
    return commands.RegisterNode(
        node_id,
        name,
        incarnation,
        name,
        _CAPACITY,
        (),
        tuple(sorted(labels)),
        "",
        60_000,
        1000,
        *state,
    )


class MemoryIndex(Index):
    """Finds episodes by their ids, without a database."""

    def __init__(self) -> None:
        super().__init__(Path("/nonexistent"))
        self._episodes: dict[str, Sequence[bytes]] = {}

    async def serve(self, request: Update | Query) -> Reply:
        await delay()
        if isinstance(request, Update):
            self._episodes.update((row.id, split_part(data)) for row, data in request.added)
            self.parts = self.parts.union(it.id for it, _ in request.added) - {*request.dropped}
            self.changed.notify()
            return Reply()
        found = [
            (part.id, position, data)
            for part in request.parts or ()
            for position, data in enumerate(
                self._episodes[part.id] if part.id in self.parts else ()
            )
            if decode_episode(data).row.id == request.request.decode()
            if not has_bit(part.removed, position)
        ]
        return Reply([it.id for it in request.parts or () if it.id not in self.parts], found)


class Leader(Process):
    """One process of a control node. `on_apply` is called after each command."""

    leader_api_address = ""
    leader_raft_address = ""

    def __init__(
        self, machine: Machine, copies: int, delays: ArchiveDelays, on_apply: Callable[[Any], None]
    ) -> None:
        super().__init__(LEADER)
        self.machine = machine
        self._on_apply = on_apply
        self.leads = True
        self.changed = Notifier()
        self._proposed = deque[tuple[Command, asyncio.Future[Any]]]()
        #: By node id: the agent, the task of its session, and whether it has new assignments.
        self._sessions: dict[str, tuple[Agent, asyncio.Task[None], asyncio.Event]] = {}
        self._must_place = asyncio.Event()
        replica = self._replica = Replica()
        replica.machine = machine
        replica.listener = self._observe
        self.index = MemoryIndex()
        pool: Any = Channels()
        api = self._api = ApiContext(
            machine=lambda: machine,
            changed=replica.changed,
            sandbox_changed=replica.sandbox_changed,
            submit=self.submit,
            submit_all=self._submit_all,
            read_barrier=self._read_barrier,
            forwarder=Forwarder(self, pool),
            agents=pool,
            last_seen_ms=lambda _: 0,
            expect_image=lambda *_: None,
            cipher=SecretCipher(),
            index=self.index,
            copies_wanted=copies,
        )
        quota = StoredQuota(api)
        table = self._copies = CopyTable(api, quota, OtherRegions(api, pool))
        transfers = ImageTransferServicer(api, table)
        self._forks = ForkHandler(api, SandboxWaiter(api), quota)
        self.services = {
            "ImageService": ImageServicer(api, quota, table),
            "SnapshotService": SnapshotServicer(api, quota, table.regions),
            "HistoryService": HistoryServicer(api),
            "ImageTransferService": transfers,
            "ChunkService": transfers,
            "SandboxService": self,
        }
        running_loop().servers[LEADER] = self
        self.start(CatalogueKeeper(api, table, tuple, _METRICS, delays).run())
        self.start(Indexer(api).run())
        self.start(self._place())

    async def CreateSandbox(self, request: pb.CreateSandboxRequest, context: Any) -> bytes:
        created = await commit(self._api, *create_command(request, self.machine, ""))
        deadline_s = running_loop().time() + context.time_remaining()
        await protect_creates(self._api, [created.sandbox], deadline_s)
        return b""

    async def ForkSandbox(self, request: pb.ForkSandboxRequest, context: Any) -> Any:
        check_fork(request)
        forward = self._api.forwarder.call
        return await forward(request, context, lambda it, _: self._forks.fork(it, context))

    async def RestoreSandbox(self, request: pb.RestoreSandboxRequest, context: Any) -> Any:
        return await restore(self._api, self._copies, request, context)

    # ── the log ──

    def submit(self, command: Command, size: int = 0) -> asyncio.Future[Any]:
        """Propose a command. It is committed also if its caller is cancelled."""
        if not self.leads:
            raise NotLeaderError("this control node does not lead")
        loop = running_loop()
        self._proposed.append((command, result := loop.create_future()))
        loop.call_later(loop.delay_s(), self._commit_next, context=self.context)
        return result

    async def _submit_all(self, sized: Iterable[tuple[Command, int]]) -> list[Any]:
        return await asyncio.gather(*(self.submit(*each) for each in sized))

    def _commit_next(self) -> None:
        if self._proposed:
            command, future = self._proposed.popleft()
            result = self.apply(command)
            if not future.done():
                future.set_result(result)

    def apply(self, command: Command) -> Any:
        loop = running_loop()
        data = commands.encode(commands.Proposal(int((EPOCH_S + loop.time()) * 1000), (command,)))
        (result,) = self._replica.apply(self.machine.applied_index + 1, data)
        if loop.trace:
            loop.trace(f"  log: {command} → {type(result).__name__}")
        self._on_apply(command)
        return result

    async def _read_barrier(self) -> None:
        await delay()
        while not self.leads:
            await self.changed.wait()

    def step_down(self) -> None:
        """Stop leading. Some of the open proposals are committed, but no caller learns which."""
        self.leads = False
        self.changed.notify()
        for agent, _, _ in list(self._sessions.values()):
            self.disconnect(agent)
        committed = running_loop().random.randint(0, len(self._proposed))
        for number, (command, future) in enumerate(self._proposed):
            if number < committed:
                self.apply(command)
            if not future.done():
                future.set_exception(OutcomeUnknownError("the leader has changed"))
                future.exception()  # the caller may be killed before it looks
        self._proposed.clear()

    # ── the scheduler ──

    def _observe(self, events: list[Event]) -> None:
        for event in events:
            for node_id, (_, _, changed) in self._sessions.items():
                # A sandbox that has gone back to a step has left some node.
                if isinstance(event, SandboxChanged) and (
                    event.row.node_id == node_id or event.row.recovery
                ):
                    changed.set()
        if self.machine.waiting_count:
            self._must_place.set()

    async def _place(self) -> None:
        """Place each sandbox on the node in its label, or else on any other one."""
        while await self._must_place.wait():
            await self._read_barrier()
            self._must_place.clear()
            ready = (it for it in self.machine.nodes() if it.state is NodeState.READY)
            nodes = {it.name: it.id for it in ready if not it.cordoned}
            for row in self.machine.pending() if nodes else ():
                node_id = nodes.get(dict(row.spec.labels)["node"], nodes[min(nodes)])
                placement = commands.Placement(row.id, row.epoch, node_id)
                self.apply(commands.AssignSandboxes((placement,)))

    # ── sessions ──

    def connect(self, agent: Agent) -> None:
        if self.leads and agent.is_alive and not agent.is_cut_off:
            changed = asyncio.Event()
            self._sessions[agent.node.id] = agent, self.start(self._serve(agent, changed)), changed

    def disconnect(self, agent: Agent) -> None:
        agent.leader = ""
        if session := self._sessions.pop(agent.node.id, None):
            session[1].cancel()

    async def _serve(self, agent: Agent, changed: asyncio.Event) -> None:
        await agent.serves.wait()
        node = agent.node
        (names, inventory) = agent.images()
        reports = agent.reports()
        labels = [(PULLS_IMAGES_LABEL, ""), (SNAPSHOTS_LABEL, "")]
        labels += ((IMAGE_LABEL + each, "") for each in names)
        labels += [(OBJECT_STORE_LABEL, node.bucket.name)] if node.bucket else []
        await delay()
        await self.submit(
            registration(
                node.id,
                node.name,
                agent.incarnation,
                labels,
                reports,
                inventory,
                agent.logs.public_key,
            )
        )
        agent.leader = LEADER
        who = (node.id, agent.incarnation)
        changed.set()
        self._on_apply(None)

        async def forward(news: asyncio.Event, read: Any, deliver: Any) -> None:
            last = None
            while await news.wait():
                news.clear()
                if (message := read()) != last:
                    await delay()
                    if self.leads:
                        deliver(last := message)

        def report(now: tuple[commands.Report, ...]) -> None:
            nonlocal reports
            new = tuple(each for each in now if each not in reports)
            reports = now
            self.submit(commands.ReportSandboxes(*who, new))

        def report_images(images: Any) -> None:
            self.submit(commands.SetNodeImages(*who, *images))

        def assignments() -> list[tuple[SandboxRow, Any]]:
            rows = self.machine.sandboxes_on(node.id)
            return [
                (it, self._assignment(it))
                for it in rows
                if it.id not in self.machine.histories.awaited
            ]

        await asyncio.gather(
            forward(changed, assignments, agent.assign),
            forward(agent.has_reports, agent.reports, report),
            forward(agent.has_images, agent.images, report_images),
        )

    def _assignment(self, row: SandboxRow) -> Any:
        sent = assignment_proto(row, with_spec=True)
        set_stream(sent, self.machine, row)
        return sent
