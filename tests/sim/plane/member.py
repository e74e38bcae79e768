"""A simulated control node: the real driver, batcher and dispatcher on a simulated disk."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Any, TypeVar, cast

from prometheus_client import CollectorRegistry

from prism_contract.errors import NotLeaderError
from prism_contract.rpc.channels import ChannelPool
from prism_control.batching.admission import AdmissionControl
from prism_control.batching.batcher import Batcher
from prism_control.batching.request_queue import BatchingSettings
from prism_control.dispatch.dispatcher import Dispatcher
from prism_control.driver.compaction import SnapshotPolicy
from prism_control.driver.driver import Driver
from prism_control.driver.interfaces import Disk
from prism_control.driver.replica import Replica
from prism_control.encoding.secret_cipher import SecretCipher
from prism_control.metrics import BatcherMetrics, LeaderMetrics, RaftMetrics
from prism_control.node.leader import LeaderDuties
from prism_control.raft.config import CoreConfig
from prism_control.raft.core import Core
from prism_control.raft.types import Entry, HardState, Member, Message, SnapshotRequest
from prism_control.scaling.provider import Providers
from prism_control.state.commands import (
    VERSION,
    Command,
    Proposal,
    RaiseVersion,
    UnknownCommandError,
    decode,
)
from prism_control.state.events import NodeChanged, SandboxChanged
from prism_control.state.machine import Machine
from prism_control.state.model import SandboxRow, SandboxState
from prism_control.state.nodes import NodeRow
from prism_control.state.results import Result
from tests.sim.plane.loop import wall_clock_offset_s
from tests.sim.plane.storage import MemoryLog, MemorySnapshots

if TYPE_CHECKING:
    from tests.sim.plane.plane import Plane

T = TypeVar("T")

CLUSTER_ID = "cl-sim"
#: Version of the commands in the next release, to which the members are upgraded during a run.
NEXT_VERSION = VERSION + 1
#: The values used in `prism_control.node.member`.
ELECTION_TICKS = 20
HEARTBEAT_TICKS = 2


class SimMember:
    """One control node. The object survives restarts of its process."""

    def __init__(
        self, plane: Plane, me: Member, hard_state: HardState, first: Entry, random: Random
    ) -> None:
        self._plane = plane
        self.me = me
        self.name = me.name
        self._random = random
        self.store = MemoryLog(hard_state, [first])
        self.snapshots = MemorySnapshots()
        self.policy = SnapshotPolicy(
            entries=random.choice((20, 200, 10_000)), trailing_entries=random.choice((0, 10))
        )
        self.batching = BatchingSettings(
            enabled=random.random() < 0.9,
            create_queue_size=random.choice((10, 12_000)),
            threshold=random.choice((0, 15)),
            interval_ms=random.choice((0, 250)),
        )
        self.wall_clock_offset_s = 0.0
        #: The newest command version that the member's release can apply. An upgrade takes effect
        #: at the next start.
        self.version = random.choice((NEXT_VERSION, NEXT_VERSION, VERSION))
        self.has_free_space = True
        #: Loop times until which the disk hangs or is slow.
        self._hang_until_s = self._slow_until_s = 0.0
        self._write_s = 0.0
        #: Changes at each start and crash. Messages of an earlier epoch are dropped.
        self.epoch = 0
        self.task: asyncio.Task[None] | None = None
        self.replica: Replica = _CheckedReplica(plane.check_placement, self.version)
        self.batcher: Batcher | None = None
        self.dispatcher: Dispatcher | None = None
        self.driver: Driver | None = None

    @property
    def is_running(self) -> bool:
        """Whether the process is running."""
        return self.task is not None

    @property
    def is_upgraded(self) -> bool:
        """Whether the member runs the next release."""
        return self.version == NEXT_VERSION

    def upgrade(self) -> None:
        """Stop the process, and use the next release from its next start."""
        self.crash()
        self.version = NEXT_VERSION

    @property
    def is_leader(self) -> bool:
        """Whether the member is the leader and serves requests."""
        return self.is_running and self.driver is not None and self.driver.is_ready_leader

    # ── Start and stop ───────────────────────────────────────────────────────────────────────

    def start(self) -> None:
        """Start the process from the content of the disk."""
        self.epoch += 1
        self._hang_until_s = self._slow_until_s = 0.0
        self._plane.trace("start", self.name)
        wall_clock_offset_s.set(self.wall_clock_offset_s)
        self.task = self._plane.loop.create_task(self._run(self.epoch))
        wall_clock_offset_s.set(0.0)

    def hang_disk(self, time_s: float) -> None:
        """Let the disk hang for `time_s` seconds, or until the process restarts."""
        self._hang_until_s = self._plane.loop.time() + time_s

    def slow_disk(self, write_s: float, time_s: float) -> None:
        """Let each write take `write_s` seconds for the next `time_s` seconds."""
        self._write_s = write_s
        self._slow_until_s = self._plane.loop.time() + time_s

    async def wait_for_disk(self) -> None:
        """Wait while the disk hangs or is slow."""
        now_s = self._plane.loop.time()
        left_s = self._hang_until_s - now_s
        if now_s < self._slow_until_s:
            left_s = max(left_s, self._write_s)
        if left_s > 0:
            await asyncio.sleep(left_s)

    def ensure_running(self) -> None:
        """Start the process, unless it is running."""
        if not self.is_running:
            self.start()

    def crash(self) -> None:
        """Kill the process."""
        if self.task is None:
            return
        self._plane.trace("crash", self.name)
        self.epoch += 1
        self.task.cancel()
        self.task = None
        self.driver = self.batcher = self.dispatcher = None

    async def _run(self, epoch: int) -> None:
        registry = CollectorRegistry()
        replica = self.replica = _CheckedReplica(self._plane.check_placement, self.version)
        if self.store.snapshot.index:
            replica.restore(self.snapshots.read(self.store.snapshot.index))()
        self.snapshots.prune(self.store.snapshot.index, newer=True)
        core = Core(
            CoreConfig(
                self.me.id,
                ELECTION_TICKS,
                HEARTBEAT_TICKS,
                command_version=self.version,
            ),
            Random(self._random.getrandbits(64)),
            self.store.hard_state,
            self.store.snapshot,
            self.store.in_order(),
        )
        cipher = SecretCipher()
        dispatcher = Dispatcher(LeaderMetrics(registry), cipher, AdmissionControl())
        batcher = Batcher(
            self.batching,
            BatcherMetrics(registry),
            lambda: driver.wake(),
            lambda: self.has_free_space,
            lambda command: None,
            lambda: replica.machine,
        )
        driver = Driver(
            core=core,
            store=cast("Any", self.store),
            snapshots=cast("Any", self.snapshots),
            machine=replica,
            source=batcher,
            metrics=RaftMetrics(registry),
            policy=self.policy,
            disk=_Disk(self),
        )
        leadership = LeaderDuties(
            cluster_id=CLUSTER_ID,
            me=self.me,
            driver=driver,
            replica=replica,
            batcher=batcher,
            dispatcher=dispatcher,
            metrics=LeaderMetrics(CollectorRegistry()),
            has_free_space=lambda: self.has_free_space,
            cipher=cipher,
            providers=Providers(Path("none")),
            peers=ChannelPool(),
        )
        self.driver = driver
        self.batcher = batcher
        self.dispatcher = dispatcher
        self._plane.check_calls()  # ends the streams to its earlier process
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(driver.run(_Transport(self, epoch)))
            tasks.create_task(leadership.run())

    # ── Called by clients and other members ──────────────────────────────────────────────────

    async def submit(self, command: Command, size: int) -> Result:
        """Propose a command, as the API does on a leader.

        Raises:
            NotLeaderError: This member is not the leader.
            PrismError: The batcher has refused the command.
        """
        if not self.is_leader or self.batcher is None:
            raise NotLeaderError(f"{self.name} does not lead", retry_after_s=0.05)
        return await self.batcher.submit(command, size)

    def send(self, messages: Iterable[Message], epoch: int) -> None:
        """Send Raft messages over the simulated network.

        Messages of an earlier process are dropped.
        """
        if epoch != self.epoch:
            return
        for message in messages:
            receiver = self._plane.member_of(message.receiver)
            delay_s = self._plane.links.delay_s(self.name, receiver.name)
            if isinstance(message, SnapshotRequest):
                self._stream(message, receiver, delay_s, epoch)
            elif delay_s is not None:
                self._plane.loop.call_later(delay_s, receiver.receive, message)

    def receive(self, message: Message) -> None:
        """Receive a Raft message."""
        if self.driver is not None:
            self.driver.receive([message])

    def connection_closed(self, other: SimMember) -> None:
        """Report to the driver that the connection to another member is closed."""
        if self.driver is not None:
            self.driver.report_disconnected(other.me.id)

    def _stream(
        self, message: SnapshotRequest, receiver: SimMember, delay_s: float | None, epoch: int
    ) -> None:
        """Send the newest snapshot, and report the result to the driver."""
        driver = self.driver
        if driver is None:
            return
        meta = driver.core.snapshot
        chunks = self.snapshots.files.get(meta.index)
        arrives = delay_s is not None and chunks is not None
        request = SnapshotRequest(message.sender, message.receiver, message.term, meta)

        def arrive() -> None:
            if chunks is not None and receiver.is_running:
                receiver.snapshots.files[meta.index] = list(chunks)
                receiver.receive(request)

        def report() -> None:
            if epoch == self.epoch and self.driver is not None:
                self.driver.report_snapshot(message.receiver, arrives)

        if arrives:
            self._plane.loop.call_later(delay_s or 0.0, arrive)
        self._plane.loop.call_later(2 * (delay_s or 0.05), report)


class _CheckedReplica(Replica):
    """A replica that reports each committed placement, with the node's row at that time.

    It refuses a command version that the member's release does not know.
    """

    def __init__(self, placed: Callable[[SandboxRow, NodeRow], None], version: int) -> None:
        super().__init__()
        self._placed = placed
        self._version = version

    def restore(self, chunks: Iterable[bytes]) -> Callable[[], None]:
        """Restore a snapshot."""
        machine = Machine.from_snapshot(chunks := list(chunks))
        self._check_version(machine.command_version)
        return super().restore(chunks)

    def _check_version(self, version: int) -> None:
        if version > self._version:
            raise UnknownCommandError(f"this member knows version {self._version}, not {version}")

    def apply(self, index: int, data: bytes, proposal: Proposal | None = None) -> object:
        """Apply one entry, and report the placements in it."""
        decoded = decode(data)
        for item in decoded.items:
            if isinstance(item, RaiseVersion):
                self._check_version(item.version)
        if proposal is not None and repr(proposal) != repr(decoded):
            raise AssertionError(f"the leader applies {proposal}, and the others {decoded}")
        nodes = {node.id: node for node in self.machine.nodes()}
        revision = self.machine.revision
        results = super().apply(index, data, proposal)
        changes = self.machine.changes_since(revision, self.machine.revision - revision)
        for event in changes:
            if isinstance(event, NodeChanged):
                nodes[event.row.id] = event.row
            elif isinstance(event, SandboxChanged):
                row = event.row
                is_placed = row.state is SandboxState.SCHEDULED
                if is_placed and event.previous_state is SandboxState.PENDING:
                    self._placed(row, nodes[row.node_id])
        return results


class _Disk(Disk):
    """Replaces the disk thread. The event loop decides how long each call takes."""

    def __init__(self, member: SimMember) -> None:
        self._member = member

    async def run(self, function: Callable[..., T], *args: Any) -> T:
        """Call `function` after a delay. It is never called if the process crashes before."""
        await self._member.wait_for_disk()
        return await asyncio.get_running_loop().run_in_executor(None, function, *args)

    def close(self) -> None:
        """Do nothing: there is no thread."""


class _Transport:
    """Sends the driver's messages until the member restarts."""

    def __init__(self, member: SimMember, epoch: int) -> None:
        self.send = partial(member.send, epoch=epoch)
