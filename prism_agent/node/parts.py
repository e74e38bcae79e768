"""Creates the parts of an agent, and connects them with each other."""

import asyncio
import logging
import time
from collections.abc import Callable, Coroutine, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import TypeAlias, cast

from prism.agent.v1 import agent_pb2, downloads_pb2
from prism.node.v1 import node_pb2
from prometheus_client import CollectorRegistry

from prism_agent.api.commits import Committer
from prism_agent.api.copies import ImageTransferService
from prism_agent.api.direct import DirectService
from prism_agent.api.downloads import DownloadService
from prism_agent.api.execs import AgentService
from prism_agent.api.health import Health
from prism_agent.api.images import ImageService
from prism_agent.api.machine_files import MachineFiles
from prism_agent.api.moves import MoveService
from prism_agent.api.node import NodeService, VolumeService
from prism_agent.api.object_store import ObjectStoreService
from prism_agent.api.resources import Resources
from prism_agent.api.services import add_services
from prism_agent.api.snapshot_files import SnapshotFileService
from prism_agent.api.snapshots import SnapshotService
from prism_agent.api.step_files import StepOpener
from prism_agent.api.step_snapshots import StepSnapshots
from prism_agent.api.steps import SegmentService, StepService
from prism_agent.api.views import Views
from prism_agent.cluster.keeper import LeaseKeeper
from prism_agent.cluster.moves import Moves
from prism_agent.cluster.registration import NodeData
from prism_agent.cluster.session import Session
from prism_agent.data.content.store import ContentStore
from prism_agent.data.disks.network_volumes import NetworkVolumes
from prism_agent.data.disks.rescue import describe_rescued
from prism_agent.data.disks.volumes import Volumes, keep_releasing, release_at_shutdown
from prism_agent.data.images.host import remove_old_copies
from prism_agent.data.images.image import Image
from prism_agent.data.images.manifests import ARCHITECTURE
from prism_agent.data.images.source import NodeImages, names_to_report
from prism_agent.data.images.store import ImageStore
from prism_agent.data.logs.store import LogStore
from prism_agent.data.object_store.bucket import Bucket
from prism_agent.data.replicas.cluster_images import ClusterImages
from prism_agent.data.replicas.inventory import Inventory
from prism_agent.data.snapshots.fetch import SnapshotFetcher
from prism_agent.data.snapshots.layers import SnapshotLayers
from prism_agent.data.snapshots.meter import SnapshotMeter
from prism_agent.data.snapshots.source import ImagesAndSnapshots
from prism_agent.data.snapshots.store import SnapshotStore
from prism_agent.grants import Grants
from prism_agent.guest.ports.direct import DirectPorts
from prism_agent.linux import cgroup_discovery, user_namespace, zram
from prism_agent.linux.capacity import capacity, measure_total, protect_system, usable_memory_bytes
from prism_agent.linux.cgroups import Cgroups
from prism_agent.metrics import AgentMetrics, DataMetrics
from prism_agent.network.downloads.cluster import Cluster
from prism_agent.network.downloads.manager import DownloadManager
from prism_agent.network.downloads.responses import ResponseCache
from prism_agent.node.certificate import AgentCertificate
from prism_agent.node.machine import SandboxPlatform, prepare_machine
from prism_agent.node.settings import Settings
from prism_agent.node.vitals import Vitals, machine_limit_uses
from prism_agent.reconciler.core import Reconciler
from prism_agent.runtime.registry import runs_programs
from prism_agent.sandboxes.manager import SandboxManager
from prism_agent.sandboxes.reports import ReportQueue
from prism_agent.storage.directory import DataDirectory
from prism_agent.storage.record import Record
from prism_contract.addresses import Address
from prism_contract.threads import run_in_thread
from prism_daemon_base.grpc_server.call_guard import Identify
from prism_daemon_base.grpc_server.server import RpcServer
from prism_daemon_base.limit_use import LimitUse
from prism_daemon_base.watchdog import Watchdog

logger = logging.getLogger(__name__)

#: A background task that runs until the agent stops.
Background: TypeAlias = Callable[[], Coroutine[None, None, None]]


@dataclass(frozen=True, slots=True)
class BuiltParts:
    """The parts that the agent runs while it serves.

    Attributes:
        machine: The journal, the networks and the runtimes.
        sandboxes: Has adopted the sandboxes of an earlier agent process.
        volumes: The volumes of this node.
        node: The description of this node for its registration.
        background: The tasks to run until the agent stops.
    """

    machine: SandboxPlatform
    sandboxes: SandboxManager
    volumes: Volumes
    node: agent_pb2.Register
    background: list[Background]

    async def close(self, *, releases_volumes: bool) -> None:
        """Close the runtimes and the journal, after an orderly shutdown."""
        await self.machine.close()
        if self.volumes.network is not None and releases_volumes:
            await release_at_shutdown(self.volumes.network)
        self.machine.journal.close()


@dataclass(frozen=True, slots=True)
class _LocalParts:
    """The parts that run sandboxes on this machine."""

    machine: SandboxPlatform
    metrics: AgentMetrics
    snapshots: SnapshotStore
    images: ImagesAndSnapshots
    reports: ReportQueue
    sandboxes: SandboxManager
    downloads: DownloadManager
    steps: StepSnapshots


class AgentParts:
    """Creates the parts of one agent. Open `content` and `store`, `build`, and always `close`.

    Args:
        settings: The agent's settings, with its final name and address.
        data: The data directory.
        bucket: The object store; None: there is none.
        wait_for_session: Blocks a read of missing data while the agent has just started, or has
            just lost its session if the time of that is given.
        watchdog: Watches the event loop.
    """

    def __init__(
        self,
        settings: Settings,
        data: DataDirectory,
        bucket: Bucket | None,
        wait_for_session: Callable[..., None],
        watchdog: Watchdog,
    ) -> None:
        self._watchdog = watchdog
        self._settings = settings
        self._data = data
        self._node_id = data.state.node_id
        self._bucket = bucket
        self._wait_for_session = wait_for_session
        # These parts are None until `build` has created them. Callbacks of earlier parts use them,
        # and so does `close` after a failed start.
        self.session: Session | None = None
        self._cgroups: Cgroups | None = None
        self._sandboxes: SandboxManager | None = None
        self._cluster_images: ClusterImages | None = None
        self._downloads: DownloadManager | None = None
        self.content = content = ContentStore(data.store, settings.store_disk_bytes)
        content.fetcher.wait_for_sources = wait_for_session
        content.on_change = self._report_images
        self.store = ImageStore(content, settings.images, self._images_in_use)
        self._snapshots = SnapshotStore(SnapshotLayers(content, data.path / "image", data.frozen))

    async def build(
        self, registry: CollectorRegistry, server: RpcServer, identify: Identify
    ) -> BuiltParts:
        """Create all parts, and add the services of the node's API to a server.

        `identify` is the server's check of callers.
        """
        settings = self._settings
        data = self._data
        node_id = self._node_id
        self.store.retention.uses = self._image_uses
        cgroup_status = self._open_cgroups()
        local = await self._build_local_parts(registry)
        machine = local.machine
        sandboxes = local.sandboxes

        # The parts that the leader and its clients talk to.
        node = self._describe_node(machine)
        node.log_key = sandboxes.histories.logs.public_key
        _offer_devices(node.capacity, machine.devices.counts())
        statuses = machine.runtimes.statuses
        resources = Resources(
            node_id=node_id,
            name=settings.name,
            data_dir=settings.data_dir,
            offered=node.capacity,
            runtimes=statuses,
            sandboxes=sandboxes.access,
            disk=machine.journal.disk,
            cgroups=machine.cgroups,
            images=self.store,
        )
        volumes = Volumes(data.path, NetworkVolumes.of(data))
        moves = await self._open_moves(local, volumes)
        vitals = self._create_vitals(registry, local, server)
        keeper = LeaseKeeper(data.held_lease) if settings.control else None
        if settings.control:
            self.session = Session(
                control=settings.control,
                data=data,
                sandboxes=sandboxes,
                reports=local.reports,
                load=lambda: resources.load(vitals.latest),
                metrics=local.metrics,
                credentials=self.store.credentials,
                volumes=volumes,
                moves=moves,
                keeper=keeper,
            )
        health = Health(
            node_id=node_id,
            data_dir=settings.data_dir,
            runtimes=statuses,
            cgroup=cgroup_status,
            cgroups=machine.cgroups,
            journal=machine.journal,
            egress=machine.networks.status,
            isolated=machine.networks.private_networks.problem,
            session=self.session,
        )
        grants = self.session.grants if self.session else Grants()
        listen = Address(server.address.host, settings.direct_port)
        direct = DirectPorts(listen, grants, sandboxes.access.open_forward)
        clients = DirectService(grants, sandboxes.access, direct.port, settings.audit)
        service = NodeService(resources, health, partial(self._crash, sandboxes, keeper))
        self._add_services(server, identify, local, service, clients, volumes, moves)

        await self._adopt_sandboxes(local)
        background = [vitals.run, *self._background_tasks(local, node, direct, volumes.network)]
        return BuiltParts(machine, sandboxes, volumes, node, background)

    async def close(self) -> None:
        """Close the channels to other nodes, and remove the agent's cgroup if it is empty."""
        if self._cluster_images is not None:
            self._cluster_images.close()
        if self._cgroups is not None and self._cgroups.close() and self._settings.zram:
            zram.remove_swap()

    def _crash(
        self, sandboxes: SandboxManager, keeper: LeaseKeeper | None, silence_s: float
    ) -> None:
        """Rehearse the loss of this node. The lease must expire, without a restart."""
        if keeper is not None:
            keeper.suspend()
        with self._watchdog.excusing(silence_s):
            sandboxes.crash(silence_s)

    # ── the parts that run sandboxes on this machine ──

    def _open_cgroups(self) -> tuple[str, str | None]:
        """Find the cgroups for sandboxes. Return their description and any missing features."""
        self._cgroups, problem = cgroup_discovery.find_on_this_machine(self._node_id)
        if self._cgroups is None:
            return "", problem
        protect_system(self._cgroups)
        if self._settings.zram and runs_programs(self._settings.runtime):
            zram.add_swap(usable_memory_bytes())
        return self._cgroups.description, problem

    async def _build_local_parts(self, registry: CollectorRegistry) -> _LocalParts:
        store = self.store
        snapshots = self._snapshots
        machine = await prepare_machine(self._settings, self._data, self._cgroups)
        metrics = machine.create_metrics(registry)
        DataMetrics(registry, store.chunks, store.fetcher)
        node_images = NodeImages(machine.image, store)
        cluster_images = self._cluster_images = ClusterImages(
            node_images,
            store,
            self._node_id,
            self.leader_address,
            self._bucket,
            is_standalone=not self._settings.control,
        )
        cluster_images.wait_for_leader = self._wait_for_leader
        fetcher = SnapshotFetcher(snapshots, cluster_images.locate, cluster_images.through_leader)
        images = ImagesAndSnapshots(cluster_images, snapshots, fetcher.fetch, store)
        reports = ReportQueue()
        sandboxes = self._create_sandboxes(machine, images, snapshots, reports, metrics)
        _forward_failed_reads(store, snapshots.layers, sandboxes)
        sandboxes.mounted.wait_for_pin = cluster_images.wait_for_pin
        store.forgeries.stop_users = sandboxes.stop_users_of_forged
        downloads = self._open_downloads(machine, cluster_images)
        histories = sandboxes.access.histories
        machine.secret_proxy.before_sending = histories.before_sending
        machine.secret_proxy.begin_turn = histories.begin_turn
        opener = StepOpener(histories, snapshots, images)
        steps = StepSnapshots(histories.logs, opener, snapshots, cluster_images.find_from_thread)
        fetcher.steps = steps
        return _LocalParts(
            machine=machine,
            metrics=metrics,
            snapshots=snapshots,
            images=images,
            reports=reports,
            sandboxes=sandboxes,
            downloads=downloads,
            steps=steps,
        )

    def _create_sandboxes(
        self,
        machine: SandboxPlatform,
        images: ImagesAndSnapshots,
        snapshots: SnapshotStore,
        reports: ReportQueue,
        metrics: AgentMetrics,
    ) -> SandboxManager:
        """Create the manager that starts and stops sandboxes for the leader."""
        state = self._data.state
        is_fenced = state.lease_is_over(time.time())
        self._sandboxes = SandboxManager(
            journal=machine.journal,
            working=machine.runtimes.working,
            known=machine.runtimes.known,
            reconciler=Reconciler(self._settings.starts_max, state.term, fenced=is_fenced),
            reports=reports,
            metrics=metrics,
            images=images,
            secrets=machine.secrets,
            devices=machine.devices,
            shared_memory=None if machine.cgroups is None else machine.cgroups.shared_memory,
            layers=snapshots.layers,
            logs=LogStore(self._data.path / "steps", self._bucket),
        )
        return self._sandboxes

    def _open_downloads(
        self, machine: SandboxPlatform, cluster_images: ClusterImages
    ) -> DownloadManager:
        async def fetch(version: downloads_pb2.RecordingVersion) -> Image:
            return await cluster_images.pull(version.reference, lambda _: None)

        networks = machine.networks
        self._downloads = networks.proxied_hosts.store = DownloadManager(
            ResponseCache(self.content),
            self.store,
            fetch,
            Cluster(self._node_id, self.leader_address),
            machine.secrets,
            networks.connections,
        )
        self._downloads.on_unsaved = self._report_images
        return self._downloads

    # ── the parts that the leader and its clients talk to ──

    def _describe_node(self, machine: SandboxPlatform) -> agent_pb2.Register:
        """Return the description of this node for its registration."""
        settings = self._settings
        data = self._data
        networks = machine.networks
        return agent_pb2.Register(
            name=settings.name,
            address=settings.advertise,
            control_node=settings.started_by,
            capacity=capacity(settings.capacity, settings.data_dir),
            total=measure_total(settings.data_dir),
            architecture=ARCHITECTURE,
            runtimes=machine.runtimes.statuses,
            labels=settings.labels,
            egress=networks.status,
            pulls_images=not self.store.problem,
            fetches_snapshots=user_namespace.has_root(),
            has_private_networks=not networks.private_networks.problem,
            object_store="" if self._bucket is None else self._bucket.name,
            network_volumes=data.network_volumes.id if data.network_volumes else "",
        )

    def _create_vitals(
        self, registry: CollectorRegistry, local: _LocalParts, server: RpcServer
    ) -> Vitals:
        histories = local.sandboxes.histories

        def totals() -> dict[str, float]:
            return {
                "command_seconds": local.metrics.command_s,
                "cpu_wait_seconds": local.metrics.cpu_wait_s,
                "cpu_limited_seconds": local.metrics.cpu_limited_s,
                "files_wait_seconds": histories.files_wait_s,
                "data_wait_seconds": self.content.fetcher.waited_s,
                "steps": histories.steps,
                "step_gaps": histories.gaps,
                "segment_writes": histories.logs.traffic.writes,
                "segment_write_seconds": histories.logs.traffic.write_s,
            }

        def limit_uses() -> Iterator[LimitUse]:
            yield from machine_limit_uses(self._cgroups)
            yield from local.sandboxes.access.limit_uses()
            yield self.content.accounts.limit_use()
            yield from (histories.logs.limit_use(), server.limiter.limit_use("calls"))

        return Vitals(registry, self._settings.data_dir, totals, limit_uses)

    async def _open_moves(self, local: _LocalParts, volumes: Volumes) -> Moves:
        moves = Moves(
            data=self._data,
            sandboxes=local.sandboxes,
            volumes=volumes,
            store=self.store,
            layers=local.snapshots.layers,
            cluster=cast("ClusterImages", self._cluster_images),
            connections=local.machine.networks.connections,
        )
        await run_in_thread(moves.recover)
        return moves

    def _add_services(
        self,
        server: RpcServer,
        identify: Identify,
        local: _LocalParts,
        node_service: NodeService,
        direct: DirectService,
        volumes: Volumes,
        moves: Moves,
    ) -> None:
        store = self.store
        snapshots = local.snapshots
        images = local.images
        sandboxes = local.sandboxes.access
        id_and_name = (self._node_id, self._settings.name)
        transfers = ImageTransferService(store, snapshots, self._bucket, self._settings.name)
        transfers.find_moving = moves.find_disk
        committer = Committer(store, snapshots, sandboxes)
        steps = local.steps
        runtimes = local.sandboxes.working_runtimes
        machines = MachineFiles(snapshots.layers, local.machine.journal, runtimes)
        add_services(
            server=server,
            identify=identify,
            direct=direct,
            sandboxes=AgentService(sandboxes, local.machine.networks.connections),
            node=node_service,
            images=ImageService(store, id_and_name, committer, images),
            snapshots=SnapshotService(snapshots, sandboxes, images, id_and_name),
            saved_files=SnapshotFileService(
                Views(snapshots, sandboxes, images, store, steps.opener, machines)
            ),
            steps=StepService(
                sandboxes.histories, steps, images, lambda: sandboxes.reconciler.term
            ),
            segments=SegmentService(sandboxes.histories.logs),
            image_transfers=transfers,
            object_store=ObjectStoreService(self._bucket, store, snapshots),
            volumes=VolumeService(volumes),  # type: ignore[abstract]  # it has no other calls
            moves=MoveService(moves),
            downloads=DownloadService(local.downloads),
        )

    # ── the last steps before the first call is served ──

    async def _adopt_sandboxes(self, local: _LocalParts) -> None:
        """Take over the sandboxes of an earlier agent process."""
        await local.sandboxes.adopt()
        local.snapshots.users = local.sandboxes.layers_in_use
        self.content.collector.is_enabled = True
        if not local.sandboxes.has_processes():
            directory = self._data.path / "image"
            await run_in_thread(remove_old_copies, local.machine.image, directory)

    def _background_tasks(
        self,
        local: _LocalParts,
        node: agent_pb2.Register,
        direct: DirectPorts,
        network_volumes: NetworkVolumes | None,
    ) -> Iterator[Background]:
        """Yield the background tasks, which run until the agent stops."""
        machine = local.machine
        yield machine.networks.watch
        yield machine.networks.connections.run
        yield partial(machine.devices.watch, partial(_offer_devices, node.capacity))
        yield machine.secret_proxy.run
        yield from (self.content.run, self.content.keep_scrubbing)
        if self.session is not None:
            meter = SnapshotMeter(local.snapshots, local.sandboxes.access.layers_with_owners)
            inventory = Inventory(self.store, local.snapshots, meter.take_changes)
            report = partial(self._images_to_report, local.snapshots, inventory)
            yield meter.run
            yield partial(self.session.run, node, report)
            yield partial(AgentCertificate(self._settings, self._data).keep, self.session)
        if network_volumes is not None:
            yield partial(keep_releasing, network_volumes)
        yield direct.run
        yield local.downloads.run
        yield local.sandboxes.watch_reads

    # ── callbacks, through which a part reaches parts that are created later ──

    def _wait_for_leader(self) -> None:
        if self.session is not None:
            self._wait_for_session(self.session.lost_s)

    def leader_address(self) -> str:
        """Return the address of the leader; empty if there is no session."""
        return "" if self.session is None else self.session.connected_to

    def _images_in_use(self) -> set[str]:
        parts = self._sandboxes, self._snapshots, self._downloads
        users = (each for each in parts if each is not None)
        return {digest for user in users for digest in user.images_in_use()}

    def _image_uses(self) -> set[tuple[str, str]]:
        users = (each for each in (self._sandboxes, self._snapshots) if each is not None)
        return {use for user in users for use in user.image_uses()}

    def _images_to_report(self, snapshots: SnapshotStore, inventory: Inventory) -> NodeData:
        others = describe_rescued(self._settings.data_dir)
        if self._downloads is not None:
            others += self._downloads.describe_unsaved()
        names = sorted(names_to_report(self.store, snapshots.references))
        return NodeData(names, *inventory.build(others))

    def _report_images(self) -> None:
        if self.session is not None:
            self.session.report_images()


def _forward_failed_reads(
    store: ImageStore, layers: SnapshotLayers, sandboxes: SandboxManager
) -> None:
    def find(record: Record, since_s: float | None) -> str | None:
        for digest, blobs in ((record.image, record.layers), *record.mounted):
            image_reason = store.read_failure_reason(digest, record.mounted_s, since_s)
            if reason := image_reason or layers.read_failure_reason(
                blobs, record.mounted_s, since_s
            ):
                return reason
        return None

    sandboxes.failed_reads.find = find
    loop = asyncio.get_running_loop()

    def on_failed_read(_blob_id: str, reason: str) -> None:
        if not sandboxes.read_has_failed.is_set():
            logger.warning("a read of an image fails", extra={"error": reason})
            loop.call_soon_threadsafe(sandboxes.read_has_failed.set)

    store.fetcher.on_failure = on_failed_read


def _offer_devices(offered: node_pb2.ResourceAmounts, counts: Mapping[str, int]) -> None:
    """Update the devices that the node offers. The session then registers again."""
    offered.devices.clear()
    offered.devices.update(counts)
