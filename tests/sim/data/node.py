"""An agent with the real stores, fetchers and services for data. Its sandboxes are only files."""

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import Any

import msgspec
from blake3 import blake3
from prism.image.v1 import image_pb2

from prism_agent.api.commits import Committer
from prism_agent.api.copies import ImageTransferService
from prism_agent.api.images import ImageService
from prism_agent.api.object_store import ObjectStoreService
from prism_agent.api.snapshots import SnapshotService
from prism_agent.api.step_files import StepOpener
from prism_agent.api.step_snapshots import StepSnapshots
from prism_agent.api.steps import SegmentService, StepService
from prism_agent.cluster.assignments import to_wanted
from prism_agent.data.content.store import ContentStore
from prism_agent.data.images.image import Image, OwnedName
from prism_agent.data.images.settings import ImageSettings
from prism_agent.data.images.source import NodeImages, names_to_report
from prism_agent.data.images.store import ImageStore
from prism_agent.data.logs.replica import UNSYNCED
from prism_agent.data.logs.store import LogStore
from prism_agent.data.replicas.cluster_images import ClusterImages
from prism_agent.data.replicas.inventory import Inventory as NodeInventory
from prism_agent.data.snapshots.fetch import SnapshotFetcher
from prism_agent.data.snapshots.layers import SnapshotLayers
from prism_agent.data.snapshots.snapshot import SourceDisk
from prism_agent.data.snapshots.source import ImagesAndSnapshots
from prism_agent.data.snapshots.store import SnapshotStore
from prism_agent.reconciler.model import Phase, WantedSandbox
from prism_agent.sandboxes.handle import parse_spec
from prism_agent.sandboxes.mounts import MountedImages
from prism_agent.sandboxes.pull import PullHandler
from prism_contract.errors import (
    NodeUnreachableError,
    PrismError,
    SandboxGoneError,
    WrongStateError,
)
from prism_contract.names import generate_id
from prism_control.state.commands import Report
from prism_control.state.model import (
    DesiredState,
    ObservedState,
    SandboxRow,
    SandboxState,
    image_to_start_from,
)
from prism_control.state.nodes import Inventory, ReportedObject
from prism_daemon_base.objects import object_reference
from tests.sim.data.disk import MemoryPath
from tests.sim.data.mounts import fetch_mounts, read_mounts
from tests.sim.data.outside import Bucket, config_of
from tests.sim.data.processes import Process, delay, running_loop
from tests.sim.data.recording import Exec, Recording, is_machine

#: The only file that a node keeps when it has no data.
LOG_KEY = "/steps/key"
_STARTED = (ObservedState.READY, ObservedState.STOPPED)


@dataclass
class Sandbox:
    """What survives the agent. `image` is a digest; `layers` and `saved` have ids of blobs.

    Its snapshots are layers.
    """

    row: SandboxRow
    wanted: WantedSandbox
    report: Report | None = None
    image: str = ""
    layers: tuple[Any, ...] = ()
    saved: tuple[str, ...] = ()
    disk: bytes = b""
    #: For its history.
    epoch: int = 1
    restored_epoch: int = 0
    is_frozen: bool = False
    restore_failure: str = ""
    is_ending: bool = False
    has_lease: bool = True
    execs: list[Exec] = field(default_factory=list)
    #: What a recorder reads of the reconciler's state.
    reason: str = ""
    phase = Phase.READY
    successor = None
    is_frozen = False

    @property
    def must_be_deleted(self) -> bool:
        """For the fence: the node has given the sandbox up."""
        return self.state is not ObservedState.READY

    @property
    def disk_key(self) -> str:
        return f"{self.row.id}/{self.row.placed_epoch}/{self.restored_epoch}"

    @property
    def placed_epoch(self) -> int:
        return self.row.placed_epoch

    @property
    def state(self) -> ObservedState:
        return self.report.state if self.report else ObservedState.STARTING


@dataclass
class Node:
    """A machine. Its name is also its address."""

    name: str
    bucket: Bucket | None
    id: str = field(default_factory=lambda: generate_id("node"))
    files: dict[str, Any] = field(default_factory=dict)
    sandboxes: dict[str, Sandbox] = field(default_factory=dict)

    def reboot(self) -> None:
        """End all sandboxes, and tear the segments that were not synced."""
        for path in [MemoryPath(it, self.files) for it in self.files if it.endswith(UNSYNCED)]:
            data = path.read_bytes()
            path.write_bytes(data[: running_loop().random.randint(0, len(data))])
        for each in self.sandboxes.values():
            if each.state is ObservedState.READY:
                each.reason = "NODE_REBOOTED"
                each.is_ending = True
                each.report = msgspec.structs.replace(
                    each.report, state=ObservedState.FAILED, reason=each.reason
                )


class _Committer(Committer):
    def _archive_from_layers(self, blobs: list[str], *_: object) -> Iterator[bytes]:
        yield b" ".join(map(self.read_layer, blobs))


class _ImageService(ImageService):
    async def ImportImage(self, requests: Any, context: object) -> image_pb2.ImportImageResponse:
        """Do what `import_rootfs` does, without a tar file."""
        first = await anext(requests)
        store = self._store
        async with store.begin(OwnedName.parse(object_reference("", first.lease)), 0) as transfer:
            layer = await store.transfers.store(transfer, lambda: [first.data])
            stored = await store.save(transfer, config_of(first.data), [layer])
        image = self._to_proto(replace(stored, references=(first.image,)))
        return image_pb2.ImportImageResponse(images=[image])


class Agent(Process):
    """One process of a node's agent. For the services, it is also the `SandboxAccess`."""

    def __init__(self, node: Node) -> None:
        super().__init__(node.name)
        self.node = node
        self.incarnation = generate_id("run")
        #: The address of the leader; empty: there is no session.
        self.leader = ""
        self.is_cut_off = False
        self.serves, self.has_reports, self.has_images = (asyncio.Event() for _ in range(3))
        self._starts: dict[str, asyncio.Task[None]] = {}
        self._ends: dict[str, asyncio.Task[None]] = {}
        self._assigned: list[tuple[SandboxRow, Any]] = []
        self._disks: dict[str, asyncio.Lock] = {}
        root: Any = MemoryPath("", node.files)
        content = ContentStore(root / "store")
        content.on_change = self.has_images.set
        content.collector.is_enabled = True
        self.store = ImageStore(content, ImageSettings(), self._images_in_use)
        self.snapshots = SnapshotStore(layers := SnapshotLayers(content, root, root))
        self._inventory = NodeInventory(self.store, self.snapshots)
        own = NodeImages(Image("host", "", ()), self.store)
        others = ClusterImages(own, self.store, node.id, lambda: self.leader, node.bucket)
        fetcher = SnapshotFetcher(self.snapshots, others.locate, others.through_leader)
        self._images = ImagesAndSnapshots(others, self.snapshots, fetcher.fetch, self.store)
        if LOG_KEY not in node.files:
            node.files[LOG_KEY] = blake3(node.id.encode()).digest()
        self.logs = LogStore(root / "steps", node.bucket)
        running_loop().servers[node.name] = self
        self._mounted = MountedImages(self._images)
        self._mounted.wait_for_pin = others.wait_for_pin
        self.recording = Recording(root, node.sandboxes, layers, self.logs, self._images)
        opener = StepOpener(self.recording.histories, self.snapshots, self._images)
        self._steps = StepSnapshots(self.logs, opener, self.snapshots, others.find_from_thread)
        fetcher.steps = self._steps
        self.start(self._run())

    async def _run(self) -> None:
        node = self.node
        snapshots = self.snapshots
        me = (self.node.id, self.name)
        histories = self.histories = self.recording.histories
        snapshots.users = lambda: (
            {
                it.disk_key: it.saved
                for it in node.sandboxes.values()
                if it.saved or it.state is ObservedState.READY
            }
        )
        async with self.store.content, self.store as store:
            transfers = ImageTransferService(store, snapshots, node.bucket, node.name)
            committer = _Committer(store, snapshots, self)
            committer.read_layer = self._read_layer
            self.services = {
                "ImageService": _ImageService(store, me, committer, self._images),
                "SnapshotService": SnapshotService(snapshots, self, self._images, me),
                "StepService": StepService(histories, self._steps, self._images, int),
                "AgentService": self,
                "SegmentService": SegmentService(self.logs),
                "ObjectStoreService": ObjectStoreService(node.bucket, store, snapshots),
                "ImageTransferService": transfers,
                "ChunkService": transfers,
            }
            for each in node.sandboxes.values():
                if each.row.spec.history_ms and each.state in _STARTED:
                    if not each.has_lease:
                        each.reason = "LEASE_EXPIRED"
                        each.is_ending = True
                    self.recording.add(each, is_new=False)
            self.serves.set()
            self.start(histories.run())
            await store.content.run()

    def _images_in_use(self) -> set[str]:
        used = {each.image for each in self.node.sandboxes.values()} - {""}
        return used | self.snapshots.images_in_use()

    def _read_layer(self, blob_id: str) -> bytes:
        layers = self.snapshots.layers
        return b" ".join(layers.loader.fetcher.read_content(layers.chunks.open(blob_id)))

    async def answer(self, work: asyncio.Future[Any]) -> Any:
        """Wait for work that runs in this process."""
        killed = running_loop().create_future()
        self.on_kill[killed.cancel] = None
        await asyncio.wait([work, killed], return_when=asyncio.FIRST_COMPLETED)
        if not work.done():
            raise NodeUnreachableError("the agent was killed")
        return work.result()

    # ── the session ──

    def images(self) -> tuple[tuple[str, ...], Inventory]:
        listed = self._inventory.build().objects
        names = tuple(sorted(names_to_report(self.store, self.snapshots.references)))
        return names, Inventory(tuple(ReportedObject(*each) for each in sorted(listed.items())))

    def reports(self) -> tuple[Report, ...]:
        return tuple(each.report for each in self.node.sandboxes.values() if each.report)

    def assign(self, rows: list[tuple[SandboxRow, Any]]) -> None:
        """Take all sandboxes that the leader has here, with their messages. End the others."""
        sandboxes = self.node.sandboxes
        assigned = {}
        self._assigned = rows
        for row, sent in rows:
            known = sandboxes.setdefault(
                row.id, Sandbox(row, to_wanted(sent), epoch=row.placed_epoch)
            )
            if known.row.placed_epoch != row.placed_epoch and known.state is ObservedState.DELETED:
                known = sandboxes[row.id] = Sandbox(row, to_wanted(sent), epoch=row.placed_epoch)
            if known.row.placed_epoch == row.placed_epoch:
                assigned[row.id] = row
                known.wanted = to_wanted(sent)
        for key, sandbox in list(sandboxes.items()):
            row = assigned.get(key)
            if row is None:
                sandbox.reason = "NOT_ASSIGNED"
            is_over = row is None or row.desired is DesiredState.DELETED
            must_end = is_over or row.state is SandboxState.STOPPING_TO_RESCHEDULE
            if key in self._starts and (
                must_end or image_to_start_from(row) != image_to_start_from(sandbox.row)
            ):
                self._starts.pop(key).cancel()
            before = sandbox.row.desired
            sandbox.row = row or sandbox.row
            if sandbox.state is ObservedState.DELETED:
                if row is None:
                    del sandboxes[key]
                elif row.desired is not before or row.desired is DesiredState.RUNNING:
                    # A restored state has placed it here again.
                    self._report(sandbox, ObservedState.DELETED, "NODE_FORGOT")
            elif is_over or (must_end and sandbox.state is not ObservedState.STOPPED):
                if key not in self._ends:
                    sandbox.is_ending = True
                    self._ends[key] = self.start(self._end(sandbox, is_deleted=is_over))
            elif sandbox.state is ObservedState.STARTING and key not in self._starts:
                self._starts[key] = self.start(self._start(sandbox))
            elif row.restore and not must_end:
                is_busy = key in self._starts and not self._starts[key].done()
                if row.epoch > sandbox.epoch and not is_busy:
                    self._starts[key] = self.start(self._restore(sandbox, row))

    # ── sandboxes ──

    def _report(self, sandbox: Sandbox, state: ObservedState, *why: str) -> None:
        row = sandbox.row
        sandbox.report = Report(
            row.id,
            row.placed_epoch,
            state,
            *why,
            image_digest=sandbox.image,
            epoch=sandbox.epoch,
            restored_epoch=sandbox.restored_epoch,
            restore_failure=sandbox.restore_failure,
        )
        self.has_reports.set()
        self.recording.histories.state.fence.changed.notify()

    async def _start(self, sandbox: Sandbox) -> None:
        reference = image_to_start_from(sandbox.row)
        try:
            if sandbox.wanted.is_recovering and (failure := await self._pull_step(sandbox)):
                self._report(sandbox, ObservedState.FAILED, *failure)
                return
            await fetch_mounts(self._mounted, sandbox)
            while (image := self._images.find(reference)) is None:
                await self._images.pull(reference, lambda _: None)
                await delay()
            sandbox.image = image.digest
            sandbox.layers = image.layers
            sandbox.saved = tuple(each.blob for each in reversed(image.saved))
            await delay()
            sandbox.disk = b""
        except (PrismError, OSError) as error:
            reason = getattr(error, "reason", "START_FAILED")
            self._report(sandbox, ObservedState.FAILED, reason, str(error))
        else:
            if sandbox.row.spec.history_ms:
                self.recording.add(sandbox, is_new=True)
            self._report(sandbox, ObservedState.READY)

    async def _pull_step(self, sandbox: Sandbox) -> tuple[str, ...]:
        """Run the real pull of a recovery. Return the reason and the message of its failure."""
        key = sandbox.row.id
        failure = list[str]()
        fake = SimpleNamespace
        reconciler = fake(
            pull_failed=lambda _, *why: why, pulled=lambda _: (), pull_progressed=lambda *_: ()
        )
        async with asyncio.TaskGroup() as group:
            handle = fake(record=sandbox, spec=parse_spec(sandbox.wanted.spec), wants_memory=False)
            state: Any = fake(
                handles={key: handle},
                batch=fake(group=group),
                journal=fake(directory=lambda _: MemoryPath("", {})),
                reconciler=reconciler,
                perform=failure.extend,
                is_machine=is_machine,
            )
            mounted = fake(pull=lambda *_: fetch_mounts(self._mounted, sandbox))
            PullHandler(state, fake(images=self._images, mounted=mounted)).pull(key)
        return tuple(failure)

    async def _restore(self, sandbox: Sandbox, row: SandboxRow) -> None:
        """Replace the files of a sandbox. After a failure, it keeps its files."""
        pin = row.restore.pin
        try:
            image = self._images.find(pin) or await self._images.pull(pin, lambda _: None)
        except (PrismError, OSError) as error:
            sandbox.epoch = row.epoch
            sandbox.restore_failure = str(error)
        else:
            await self.recording.histories.find(row.id).writer.is_idle.wait()
            sandbox.epoch = sandbox.restored_epoch = row.epoch
            sandbox.image = image.digest
            sandbox.layers = image.layers
            sandbox.saved = tuple(each.blob for each in reversed(image.saved))
            sandbox.disk = b""
            sandbox.restore_failure = ""
            self.recording.add(sandbox, is_new=True)
        self._report(sandbox, ObservedState.READY)

    async def _end(self, sandbox: Sandbox, *, is_deleted: bool) -> None:
        await self.recording.end(sandbox, is_deleted=is_deleted)
        async with self._disks.setdefault(sandbox.row.id, asyncio.Lock()):
            if is_deleted:
                sandbox.image = ""
                sandbox.saved = ()
            self._report(sandbox, ObservedState.DELETED if is_deleted else ObservedState.STOPPED)
        del self._ends[sandbox.row.id]
        if sandbox.row.spec.history_ms:  # its deletion or its next placement may wait for this
            self.assign(self._assigned)

    def running(self, sandbox_id: str) -> Sandbox:
        sandbox = self.node.sandboxes.get(sandbox_id)
        if sandbox is None or sandbox.state is not ObservedState.READY:
            raise SandboxGoneError("the sandbox does not run")
        return sandbox

    async def MeasureSandboxes(self, *_: object) -> bytes:
        """Answer the probes of the gate."""
        return b""

    def require(self, *_: object) -> None:
        pass

    @contextlib.asynccontextmanager
    async def hold_disk(self, sandbox_id: str, **_: object) -> AsyncIterator[Any]:
        async with self._disks.setdefault(sandbox_id, asyncio.Lock()):
            sandbox = self.running(sandbox_id)
            wanted = sandbox.wanted
            record = SimpleNamespace(
                sandbox_id=sandbox_id, image=sandbox.image, wanted=wanted, layers=sandbox.saved
            )
            disk = MemoryPath("", {"": sandbox.disk})
            stop = threading.Event()
            yield (
                record,
                SourceDisk(disk, None, stop, False, sandbox.saved, sandbox.disk_key),
            )

    async def needs_memory(self, _sandbox_id: str) -> bool:
        return True

    async def find_programs(self, _sandbox_id: str) -> list[str]:
        return []

    def files(self, sandbox_id: str, *, with_data: bool) -> frozenset[str]:
        """Return the files of a sandbox. With their data, this blocks until that has come."""
        sandbox = self.running(sandbox_id)
        read = self.store.fetcher.read_content
        try:
            blobs = map(self.store.chunks.open, sandbox.layers)
            parts = [b"".join(read(each)) if with_data else each.index.data for each in blobs]
            for each in map(self.snapshots.layers.chunks.open, sandbox.saved):
                parts.append(self._read_layer(each.id) if with_data else each.index.data)
            if with_data:
                read_mounts(self._mounted, sandbox.row, self.store)
        except OSError as error:
            raise WrongStateError(f"a mounted layer was deleted: {error}") from None
        return frozenset(b" ".join((*parts, sandbox.disk)).decode().split())
