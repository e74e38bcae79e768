"""The sandboxes and the snapshots of a simulated node. They have no processes and no files."""

import asyncio
import contextlib
import random
import secrets
from collections import Counter
from collections.abc import Callable, Iterable
from types import SimpleNamespace
from typing import Final

import grpc.aio
from prism.agent.v1 import agent_pb2
from prism.image.v1 import image_pb2, image_pb2_grpc
from prism.snapshot.v1.snapshot_pb2 import Snapshot

from prism_agent.cluster.registration import NodeData
from prism_agent.reconciler.core import Reconciler
from prism_agent.reconciler.model import Desired, Phase, Sandbox, WantedSandbox
from prism_agent.sandboxes.reports import ReportQueue
from prism_agent.storage.usage_ledger import UsageTotals
from prism_contract.errors import SandboxGoneError
from prism_contract.image_names import SNAPSHOT
from prism_contract.limits import NODE_IMAGES_MAX
from prism_contract.rpc.channels import ChannelPool
from prism_daemon_base.notifier import KeyedNotifier

RUNTIME: Final = "namespaces"
#: The range of the time for a start or a delete. It decides how many reports share a message.
_CHANGE_S: Final = 0.01, 0.08
#: A real node fetches the data of a snapshot this long after its metadata.
_COMPLETION_S: Final = 4.5
#: The pause before a node asks the leader for an image again.
_RETRY_S: Final = 1.0
#: The timeout of a call to the leader, and of the wait for a change of a sandbox.
_WAIT_S: Final = 30.0


class Snapshots:
    """The snapshots of a node. `leader` returns an address; `on_change` triggers a report."""

    def __init__(
        self, node_id: str, leader: Callable[[], str], on_change: Callable[[], None]
    ) -> None:
        self._node_id = node_id
        self._leader = leader
        self._on_change = on_change
        self._channels = ChannelPool()
        self._fetching = asyncio.Lock()
        #: Both by reference.
        self.stored: dict[str, Snapshot] = {}
        self.is_partial: dict[str, bool] = {}

    def put(self, snapshot: Snapshot, is_partial: bool = False) -> Snapshot:
        reference = SNAPSHOT + snapshot.name
        self.stored[reference] = snapshot
        self.is_partial[reference] = is_partial
        self._on_change()
        return snapshot

    def remove(self, reference: str) -> None:
        self.stored.pop(reference, None)
        self.is_partial.pop(reference, None)
        self._on_change()

    async def fetch(self, reference: str) -> None:
        """Ask the leader for a snapshot that this node lacks, until the leader answers."""
        while reference and reference not in self.stored:
            request = image_pb2.FindImageRequest(image=reference, node_id=self._node_id)
            async with self._fetching:
                if reference in self.stored:
                    return
                stub = image_pb2_grpc.ImageTransferServiceStub(self._channels.get(self._leader()))
                try:
                    found = await stub.FindImage(request, timeout=_WAIT_S)
                except grpc.aio.AioRpcError:
                    await asyncio.sleep(_RETRY_S)
                else:
                    snapshot = self.put(Snapshot.FromString(found.config), is_partial=True)
                    asyncio.get_running_loop().call_later(_COMPLETION_S, self.put, snapshot)

    def inventory(self) -> NodeData:
        sizes = {key: (it.data_bytes, "") for key, it in self.stored.items()}
        return NodeData(sorted([*self.stored][-NODE_IMAGES_MAX:]), dict(self.is_partial), 0, sizes)


class Sandboxes:
    """Takes the place of `SandboxManager` and `SandboxAccess` for the real parts of a node."""

    def __init__(self, reports: ReportQueue, snapshots: Snapshots) -> None:
        self._queue = reports
        self._snapshots = snapshots
        self.acknowledge = reports.acknowledge
        self.reconciler = Reconciler(1, 0)
        self.started = asyncio.Event()
        self.started.set()
        self.ledger = SimpleNamespace(id=secrets.token_hex(8), projects={"": UsageTotals()})
        self.expiry = SimpleNamespace(set_time=lambda _: None)
        self.by_id = self.reconciler.sandboxes
        #: By the id of a log: how many sandboxes write to it now.
        self.writers = Counter[str]()
        #: By the id of a log: how many sandboxes have ever written to it.
        self.streams = Counter[str]()
        #: By the id of a stream that continues another stream: the number of its first step.
        self.first_steps: dict[str, int] = {}
        self._reports: dict[str, agent_pb2.SandboxReport] = {}
        self._starting: dict[str, asyncio.Task[None]] = {}
        self._changed = KeyedNotifier()

    def reports(self) -> Iterable[agent_pb2.SandboxReport]:
        return self._reports.values()

    def renew_lease(self, until_s: float) -> None:
        pass

    def lease_expired(self) -> None:
        raise AssertionError("a lease has expired, so a real node would freeze its sandboxes")

    def lease_regained(self) -> None:
        pass

    def assign(self, term: int, assignments: list[WantedSandbox], is_complete: bool) -> None:
        loop = asyncio.get_running_loop()
        for each in assignments:
            if each.desired is Desired.DELETED:
                loop.call_later(random.uniform(*_CHANGE_S), self._delete, each)
            elif each.sandbox_id not in self.by_id:
                self._add(each)
                self._starting[each.sandbox_id] = loop.create_task(self._start(each))

    def _add(self, wanted: WantedSandbox) -> None:
        self.by_id[wanted.sandbox_id] = Sandbox(wanted=wanted, phase=Phase.READY)
        self._changed.notify(wanted.sandbox_id)
        self.ledger.projects[""].starts += 1
        self._report(wanted, agent_pb2.OBSERVED_STATE_STARTING)
        if wanted.stream:
            self.writers[wanted.stream.log] += 1
            self.streams[wanted.stream.log] += 1
            if wanted.recovery:
                self.first_steps[wanted.stream.id] = wanted.next_step

    async def _start(self, wanted: WantedSandbox) -> None:
        await self._snapshots.fetch(wanted.pin)
        await asyncio.sleep(random.uniform(*_CHANGE_S))
        self._report(wanted, agent_pb2.OBSERVED_STATE_READY)
        del self._starting[wanted.sandbox_id]
        self._changed.notify(wanted.sandbox_id)

    def _delete(self, wanted: WantedSandbox) -> None:
        if starting := self._starting.pop(wanted.sandbox_id, None):
            starting.cancel()
        if (old := self.by_id.pop(wanted.sandbox_id, None)) and old.wanted.stream:
            self.writers[old.wanted.stream.log] -= 1
        self._report(wanted, agent_pb2.OBSERVED_STATE_DELETED)
        del self._reports[wanted.sandbox_id]

    def _report(self, wanted: WantedSandbox, state: agent_pb2.ObservedState.ValueType) -> None:
        report = self._reports[wanted.sandbox_id] = agent_pb2.SandboxReport(
            sandbox_id=wanted.sandbox_id,
            placed_epoch=wanted.placed_epoch,
            state=state,
            runtime=RUNTIME,
            epoch=wanted.epoch,
        )
        self._queue.put(report)

    def is_up(self, sandbox_id: str) -> bool:
        return sandbox_id in self.by_id and sandbox_id not in self._starting

    def keep_awake(self, _sandbox_id: str) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext()

    async def wait_until(self, sandbox_id: str, holds: Callable[[], bool]) -> None:
        while not holds():
            await self._changed.wait(sandbox_id)

    async def find(self, sandbox_id: str) -> WantedSandbox:
        """Return a sandbox when it runs."""
        while not self.is_up(sandbox_id):
            try:
                async with asyncio.timeout(_WAIT_S):
                    await self._changed.wait(sandbox_id)
            except TimeoutError:
                raise SandboxGoneError(f"sandbox {sandbox_id} is not on this node") from None
        return self.by_id[sandbox_id].wanted
