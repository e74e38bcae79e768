"""The agent process: creates all parts, serves the node's API, and shuts down."""

import asyncio
import logging
import signal
import time
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from typing import Final, TypeAlias, cast

from prism.agent.v1 import agent_pb2, downloads_pb2
from prism.node.v1 import node_pb2
from prometheus_client import CollectorRegistry

from prism_agent import limits
from prism_agent.api.commits import Committer
from prism_agent.api.copies import ImageTransferService
from prism_agent.api.downloads import DownloadService
from prism_agent.api.execs import AgentService
from prism_agent.api.health import Health
from prism_agent.api.images import ImageService, ObjectFetcher
from prism_agent.api.moves import MoveService
from prism_agent.api.node import NodeService, VolumeService
from prism_agent.api.object_store import ObjectStoreService
from prism_agent.api.peers import PeerCheck, ask_leader
from prism_agent.api.resources import Resources
from prism_agent.api.services import CallerCheck, add_services
from prism_agent.api.snapshot_files import SnapshotFileService
from prism_agent.api.snapshots import SnapshotService
from prism_agent.api.steps import StepService
from prism_agent.api.views import Views
from prism_agent.cluster.moves import Moves
from prism_agent.cluster.registration import NodeData
from prism_agent.cluster.session import Session
from prism_agent.data.disks.freeze import thaw_disks
from prism_agent.data.disks.network_volumes import NetworkVolumes, open_directory
from prism_agent.data.disks.rescue import describe_rescued
from prism_agent.data.disks.volumes import Volumes, keep_releasing, release_last
from prism_agent.data.images.host import remove_old_copies
from prism_agent.data.images.image import Image
from prism_agent.data.images.manifests import ARCHITECTURE
from prism_agent.data.images.source import NodeImages, names_to_report
from prism_agent.data.images.store import ImageStore
from prism_agent.data.object_store.bucket import Bucket
from prism_agent.data.replicas.cluster_images import ClusterImages
from prism_agent.data.replicas.inventory import build_inventory
from prism_agent.data.snapshots.fetch import SnapshotFetcher
from prism_agent.data.snapshots.layers import SnapshotLayers
from prism_agent.data.snapshots.source import ImagesAndSnapshots
from prism_agent.data.snapshots.store import SnapshotStore
from prism_agent.guest.ports.direct import DirectPorts
from prism_agent.linux import cgroup_discovery, user_namespace, zram
from prism_agent.linux.capacity import capacity, measure_total, protect_system, usable_memory_bytes
from prism_agent.linux.cgroups import Cgroups
from prism_agent.metrics import AgentMetrics, DataMetrics
from prism_agent.network.connection_log import ConnectionLogs
from prism_agent.network.downloads.cluster import Cluster
from prism_agent.network.downloads.manager import DownloadManager
from prism_agent.network.downloads.store import AnswerStore
from prism_agent.network.egress import NetworkManager
from prism_agent.node.certificate import AgentCertificate
from prism_agent.node.machine import Machine, prepare_machine
from prism_agent.node.settings import PORT, Settings
from prism_agent.reconciler.core import Reconciler
from prism_agent.runtime.registry import runs_programs
from prism_agent.sandboxes.manager import SandboxManager
from prism_agent.sandboxes.reports import ReportQueue
from prism_agent.storage.directory import DataDirectory, NetworkDirectory
from prism_agent.storage.record import Record
from prism_contract.addresses import Address, parse_address
from prism_contract.errors import StartupError
from prism_contract.rpc import tls
from prism_daemon_base import tracing
from prism_daemon_base.grpc_server.call_guard import CallMetrics
from prism_daemon_base.grpc_server.server import RpcServer
from prism_daemon_base.listening import own_host
from prism_daemon_base.metrics_server import MetricsServer
from prism_daemon_base.process import notify_ready

logger = logging.getLogger(__name__)

#: A background task that runs until the agent stops.
Background: TypeAlias = Callable[[], Coroutine[None, None, None]]
#: Time for calls in progress to end at a shutdown. Their execs keep running afterwards.
_DRAIN_S: Final = 1.0
#: Time to delete the sandboxes with --on-exit=delete. The next agent process deletes the rest.
_DELETE_TIMEOUT_S: Final = 30.0
#: After the agent starts, reads of missing data wait up to this time for a session.
_FIRST_SESSION_S: Final = 20.0
_POLL_INTERVAL_S: Final = 0.05


class Agent:
    """One agent. `run` serves until SIGTERM, SIGINT or a call of `stop`."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._stop = asyncio.Event()
        self._started_s = time.monotonic()
        self.listening: Address | None = None
        #: Closed on exit, also after a failed start. Closing removes the agent's cgroup if it is
        #: empty.
        self._cgroups: Cgroups | None = None
        self.session: Session | None = None
        self._sandboxes: SandboxManager | None = None
        self._snapshots: SnapshotStore | None = None
        self._bucket: Bucket | None = None
        self._cluster_images: ClusterImages | None = None
        self._downloads: DownloadManager | None = None

    def stop(self) -> None:
        """End `run`. The setting `on_exit` says what happens to the sandboxes."""
        self._stop.set()

    async def run(self) -> None:
        """Serve until asked to stop.

        Raises:
            StartupError: The agent cannot start.
        """
        settings = self._settings
        threads = ThreadPoolExecutor(limits.THREADS_MAX, "agent")
        asyncio.get_running_loop().set_default_executor(threads)
        if settings.object_store is not None:
            self._bucket = Bucket(settings.object_store)
        network_volumes = settings.network_volumes
        directory_id = (
            await asyncio.to_thread(open_directory, network_volumes) if network_volumes else ""
        )
        data = DataDirectory(settings.data_dir)
        try:
            name = data.choose_name(settings.name)
            self._settings = replace(
                settings, name=name, control=settings.control or data.read_members()
            )
            tracing.name_instance(name)
            if network_volumes:
                data.network_volumes = NetworkDirectory(network_volumes, directory_id, name)
            await AgentCertificate(self._settings, data).obtain()
            await self._run(data)
        finally:
            data.close()

    async def _run(self, data: DataDirectory) -> None:
        settings = self._settings
        registry = CollectorRegistry()
        check = CallerCheck(settings.control, PeerCheck(partial(ask_leader, self._leader_address)))
        server = RpcServer(
            _listen_address(settings),
            "--listen",
            CallMetrics(registry),
            identify=check.identify,
            audit=settings.audit,
        )
        # Bind first, so that a port that is in use is reported before anything else happens.
        self.listening = check.address = server.bind()
        self._settings = replace(settings, advertise=_advertised(settings, self.listening))
        try:
            metrics_server = MetricsServer(settings.metrics, "--metrics", registry, self._ready)
            try:
                store = ImageStore(data.path / "images", self._settings.images, self._images_in_use)
                store.fetcher.wait_for_sources = self._wait_for_session
                async with store:
                    store.cache.uses = self._image_uses
                    await self._build_and_serve(data, registry, server, metrics_server, store)
            finally:
                metrics_server.stop()
                if self._snapshots is not None:
                    self._snapshots.indexes.close()
                    users = self._snapshots.users
                    is_needed = users is None or any(users().values())
                    await self._snapshots.layers.close(is_needed=is_needed)
                if self._cluster_images is not None:
                    self._cluster_images.close()
                if self._cgroups is not None and self._cgroups.close() and self._settings.zram:
                    zram.remove_swap()
        finally:
            await server.stop(0)

    async def _build_and_serve(
        self,
        data: DataDirectory,
        registry: CollectorRegistry,
        server: RpcServer,
        metrics_server: MetricsServer,
        store: ImageStore,
    ) -> None:
        """Create all parts, serve until `stop`, and close them."""
        settings, node_id = self._settings, data.state.node_id
        # The parts that run sandboxes on this machine.
        cgroup_status = self._open_cgroups(node_id)
        snapshots = await self._open_snapshots(data)
        machine = await prepare_machine(settings, data, self._cgroups)
        metrics = machine.create_metrics(registry)
        DataMetrics(registry, *((it.chunks, it.fetcher) for it in (store, snapshots.layers)))
        node_images = NodeImages(machine.image, store)
        images, fetcher = self._image_source(node_id, node_images, store, snapshots)
        reports = ReportQueue()
        sandboxes = self._create_sandboxes(data, machine, images, snapshots, reports, metrics)
        _forward_failed_reads(store, snapshots.layers, sandboxes)
        if self._cluster_images is not None:
            sandboxes.mounted.wait_for_pin = self._cluster_images.wait_for_pin
        store.forgeries.stop_users = sandboxes.stop_users_of_forged
        downloads = self._open_downloads(data, machine, store)

        # The parts that the leader and its clients talk to.
        node = self._describe_node(data, machine, store)
        _offer_devices(node.capacity, machine.devices.counts())
        statuses = machine.runtimes.statuses
        resources = Resources(
            node_id, settings.name, settings.data_dir, node.capacity, statuses, sandboxes,
            machine.journal.disk, machine.cgroups, store,
        )  # fmt: skip
        volumes = Volumes(data.path, NetworkVolumes.of(data))
        moves = await self._open_moves(
            data, sandboxes, volumes, store, snapshots.layers, machine.networks.connections
        )
        if settings.control:
            self.session = Session(
                settings.control, data, sandboxes, reports, resources.load, metrics,
                store.credentials, volumes, moves,
            )  # fmt: skip
        health = Health(
            node_id, settings.data_dir, statuses, cgroup_status, machine.cgroups, machine.journal,
            machine.networks.status, machine.networks.private_networks.problem, self.session,
        )  # fmt: skip
        direct = self._listen_for_gateways(server.address, sandboxes)
        transfers = ImageTransferService(store, snapshots, self._bucket, settings.name)
        transfers.find_moving = moves.find_disk
        add_services(
            server,
            AgentService(sandboxes, direct, machine.networks.connections),
            NodeService(resources, health),
            self._image_service(data, store, snapshots, sandboxes, images),
            SnapshotService(snapshots, sandboxes, images, (node_id, settings.name)),
            SnapshotFileService(Views(snapshots, sandboxes, images, store)),
            StepService(sandboxes.histories, snapshots, images),
            transfers,
            ObjectStoreService(self._bucket, store, snapshots),
            VolumeService(volumes),  # type: ignore[abstract]  # it has no other calls
            MoveService(moves),
            DownloadService(downloads),
        )

        # Adopt the sandboxes of an earlier agent process before the first call is served.
        await sandboxes.adopt()
        snapshots.users = sandboxes.layers_in_use
        if not sandboxes.has_processes():
            await asyncio.to_thread(remove_old_copies, machine.image, data.path / "image")
        background = [
            *self._background_tasks(
                data, machine, sandboxes, snapshots, store, node, volumes.network
            ),
            snapshots.keep_collecting,
            fetcher.complete_in_background,
            direct.run,
            downloads.run,
            sandboxes.watch_reads,
        ]
        await self._serve(server, metrics_server, sandboxes, node, machine.networks, background)
        await machine.close()
        if volumes.network is not None and settings.on_exit == "delete":
            await release_last(volumes.network)
        machine.journal.close()

    def _open_cgroups(self, node_id: str) -> tuple[str, str]:
        """Find the cgroups for sandboxes. Return their description and any missing features."""
        self._cgroups, problem = cgroup_discovery.find_on_this_machine(node_id)
        if self._cgroups is None:
            return "", problem
        protect_system(self._cgroups)
        if self._settings.zram and runs_programs(self._settings.runtime):
            zram.add_swap(usable_memory_bytes())
        return self._cgroups.description, problem

    async def _open_snapshots(self, data: DataDirectory) -> SnapshotStore:
        # First, because an earlier agent process may have left the disk of a sandbox frozen.
        await asyncio.to_thread(thaw_disks, data.frozen)
        layers = SnapshotLayers(data.layers, data.path / "image", data.frozen)
        layers.fetcher.wait_for_sources = self._wait_for_session
        await asyncio.to_thread(layers.open)
        self._snapshots = SnapshotStore(data.snapshots, layers, data.frozen, self._report_images)
        await asyncio.to_thread(self._snapshots.recover)
        return self._snapshots

    async def _open_moves(
        self,
        data: DataDirectory,
        sandboxes: SandboxManager,
        volumes: Volumes,
        store: ImageStore,
        layers: SnapshotLayers,
        connections: ConnectionLogs,
    ) -> Moves:
        cluster = cast("ClusterImages", self._cluster_images)
        moves = Moves(data, sandboxes, volumes, store, layers, cluster, connections)
        await asyncio.to_thread(moves.recover)
        return moves

    def _open_downloads(
        self, data: DataDirectory, machine: Machine, store: ImageStore
    ) -> DownloadManager:
        async def fetch(version: downloads_pb2.RecordingVersion) -> Image:
            return await cast("ClusterImages", self._cluster_images).pull(
                version.reference, lambda _: None
            )

        networks = machine.networks
        self._downloads = networks.proxied_hosts.store = DownloadManager(
            AnswerStore(data.path / "downloads", self._settings.download_disk_bytes),
            store,
            fetch,
            Cluster(data.state.node_id, self._leader_address),
            machine.secrets,
            networks.connections,
        )
        self._downloads.on_unsaved = self._report_images
        return self._downloads

    def _create_sandboxes(
        self,
        data: DataDirectory,
        machine: Machine,
        images: ImagesAndSnapshots,
        snapshots: SnapshotStore,
        reports: ReportQueue,
        metrics: AgentMetrics,
    ) -> SandboxManager:
        """Create the manager that starts and stops sandboxes for the leader."""
        is_fenced = data.state.lease_is_over(time.time())
        self._sandboxes = SandboxManager(
            machine.journal,
            machine.runtimes.working,
            machine.runtimes.known,
            Reconciler(self._settings.starts_max, data.state.term, is_fenced),
            reports,
            metrics,
            images,
            machine.secrets,
            machine.devices,
            None if machine.cgroups is None else machine.cgroups.shared_memory,
            snapshots.layers,
        )
        return self._sandboxes

    def _image_service(
        self,
        data: DataDirectory,
        store: ImageStore,
        snapshots: SnapshotStore,
        sandboxes: SandboxManager,
        objects: ObjectFetcher,
    ) -> ImageService:
        return ImageService(
            store,
            (data.state.node_id, self._settings.name),
            Committer(store, snapshots, sandboxes, data.frozen),
            objects,
        )

    def _background_tasks(
        self,
        data: DataDirectory,
        machine: Machine,
        sandboxes: SandboxManager,
        snapshots: SnapshotStore,
        store: ImageStore,
        node: agent_pb2.Register,
        network_volumes: NetworkVolumes | None,
    ) -> Iterator[Background]:
        """Yield the background tasks, which run until the agent stops."""
        yield machine.networks.watch
        yield machine.networks.connections.run
        yield partial(machine.devices.watch, partial(_offer_devices, node.capacity))
        yield machine.secret_proxy.run
        yield store.delete_unused
        if self.session is not None:
            yield partial(self.session.run, node, partial(self._images_to_report, store, snapshots))
            yield partial(AgentCertificate(self._settings, data).keep, self.session)
        if network_volumes is not None:
            yield partial(keep_releasing, network_volumes)

    def _image_source(
        self, node_id: str, node_images: NodeImages, store: ImageStore, snapshots: SnapshotStore
    ) -> tuple[ImagesAndSnapshots, SnapshotFetcher]:
        """Create the source of images and snapshots, and the fetcher of snapshots."""
        store.on_change = self._report_images
        cluster_images = self._cluster_images = ClusterImages(
            node_images, store, node_id, self._leader_address, self._bucket
        )
        fetcher = SnapshotFetcher(snapshots, cluster_images.locate, cluster_images.through_leader)
        return ImagesAndSnapshots(cluster_images, snapshots, fetcher.fetch, store), fetcher

    def _describe_node(
        self, data: DataDirectory, machine: Machine, store: ImageStore
    ) -> agent_pb2.Register:
        """Return the description of this node for its registration."""
        settings, networks = self._settings, machine.networks
        return agent_pb2.Register(
            name=settings.name,
            address=settings.advertise,
            capacity=capacity(settings.capacity, settings.data_dir),
            total=measure_total(settings.data_dir),
            architecture=ARCHITECTURE,
            runtimes=machine.runtimes.statuses,
            labels=settings.labels,
            egress=networks.status,
            pulls_images=not store.problem,
            fetches_snapshots=user_namespace.has_root(),
            has_private_networks=not networks.private_networks.problem,
            object_store="" if self._bucket is None else self._bucket.name,
            network_volumes=data.network_volumes.id if data.network_volumes else "",
        )

    async def _serve(
        self,
        server: RpcServer,
        metrics_server: MetricsServer,
        sandboxes: SandboxManager,
        node: agent_pb2.Register,
        networks: NetworkManager,
        background: Iterable[Background],
    ) -> None:
        await server.start()
        metrics_server.start()
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self.stop)
        settings = self._settings
        logger.info(
            "serving",
            extra={
                "node": settings.name,
                "listen": str(self.listening),
                "metrics": str(metrics_server.address),
                "runtimes": ",".join(each.name for each in node.runtimes if each.ready),
            },
        )
        async with asyncio.TaskGroup() as group:
            group.create_task(networks.dns_servers.run())
            group.create_task(sandboxes.run())
            await sandboxes.started.wait()
            await server.set_serving(True)
            notify_ready()
            tasks = [group.create_task(run()) for run in background]
            await self._stop.wait()
            logger.info("stopping", extra={"sandboxes": settings.on_exit})
            for task in tasks:
                task.cancel()
            await server.stop(_DRAIN_S)
            if settings.on_exit == "delete" and not await sandboxes.delete_all(_DELETE_TIMEOUT_S):
                logger.warning(
                    "some sandboxes are not deleted; prism-agent deletes them at its next start"
                )
            sandboxes.close()
            networks.dns_servers.stop()

    def _listen_for_gateways(self, listening: Address, sandboxes: SandboxManager) -> DirectPorts:
        settings = self._settings
        advertised = parse_address(settings.advertise, "--advertise")
        listen = Address(listening.host, settings.direct_port)
        return DirectPorts(settings.name, listen, advertised.host, sandboxes.open_forward)

    def _images_in_use(self) -> set[str]:
        parts = self._sandboxes, self._snapshots, self._downloads
        users = (each for each in parts if each is not None)
        return {digest for user in users for digest in user.images_in_use()}

    def _image_uses(self) -> set[tuple[str, str]]:
        users = (each for each in (self._sandboxes, self._snapshots) if each is not None)
        return {use for user in users for use in user.image_uses()}

    def _images_to_report(self, store: ImageStore, snapshots: SnapshotStore) -> NodeData:
        others = describe_rescued(self._settings.data_dir)
        if self._downloads is not None:
            others += self._downloads.describe_unsaved()
        names = sorted(names_to_report(store, snapshots.references))
        return NodeData(names, *build_inventory(store, snapshots, others))

    def _report_images(self) -> None:
        if self.session is not None:
            self.session.report_images()

    def _leader_address(self) -> str:
        return "" if self.session is None else self.session.connected_to

    def _wait_for_session(self) -> None:
        """After a restart, block a read of missing data until there is a session, or a timeout."""
        while self._settings.control and not self._leader_address() and not self._stop.is_set():
            if time.monotonic() > self._started_s + _FIRST_SESSION_S:
                return
            time.sleep(_POLL_INTERVAL_S)

    def _ready(self) -> tuple[bool, str]:
        if self._stop.is_set():
            return False, "stopping"
        if self.session is not None and not self.session.connected_to:
            return False, f"no control session: {self.session.last_error}"
        return True, "ok"


def _listen_address(settings: Settings) -> Address:
    """Return the address of the node's API.

    Raises:
        StartupError: Other machines would have to connect, without TLS or --insecure.
    """
    is_remote = any(not parse_address(each, "--control").is_loopback for each in settings.control)
    is_public = tls.is_enabled() or is_remote
    listen = settings.listen or Address("0.0.0.0" if is_public else "127.0.0.1", PORT)  # noqa: S104
    if tls.is_enabled():
        return listen
    if settings.insecure:
        logger.warning("--insecure: anyone who reaches %s can run code in sandboxes", listen)
    elif not listen.is_loopback:
        raise StartupError(
            f"other machines could connect to {listen}, and this node has no certificate: add the "
            "PRISM_JOIN_TOKEN that `prismctl invite agent` prints, or listen on 127.0.0.1, or give "
            "--insecure if you trust the network"
        )
    return listen


def _advertised(settings: Settings, listening: Address) -> str:
    """Return the address at which control nodes reach this node."""
    if settings.advertise:
        given = parse_address(settings.advertise, "--advertise")
        return str(Address(given.host, given.port or listening.port))
    if not listening.is_wildcard:
        return str(listening)
    control = (parse_address(each, "--control") for each in settings.control)
    return str(Address(own_host(control), listening.port))


def _forward_failed_reads(
    store: ImageStore, layers: SnapshotLayers, sandboxes: SandboxManager
) -> None:
    def find(record: Record, since_s: float | None) -> str:
        for digest, blobs in ((record.image, record.layers), *record.mounted):
            image_reason = store.failed_read(digest, record.mounted_s, since_s)
            if reason := image_reason or layers.failed_read(blobs, record.mounted_s, since_s):
                return reason
        return ""

    sandboxes.failed_reads.find = find
    loop = asyncio.get_running_loop()

    def on_failed_read(_blob_id: str, reason: str) -> None:
        if not sandboxes.read_has_failed.is_set():
            logger.warning("a read of an image fails", extra={"error": reason})
            loop.call_soon_threadsafe(sandboxes.read_has_failed.set)

    store.fetcher.on_failure = layers.fetcher.on_failure = on_failed_read


def _offer_devices(offered: node_pb2.ResourceAmounts, counts: Mapping[str, int]) -> None:
    """Update the devices that the node offers. The session then registers again."""
    offered.devices.clear()
    offered.devices.update(counts)
