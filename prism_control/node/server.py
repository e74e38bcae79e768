"""The `prismd` process: starts the servers, brings the node into a cluster, and shuts it down."""

import asyncio
import logging
import signal
from typing import Final

from prism.cluster.v1 import cluster_pb2

from prism_contract.errors import PrismError, StartupError
from prism_contract.rpc.channels import ChannelPool
from prism_contract.rpc.tls import PeerRole
from prism_control.api.access.authority import Authority
from prism_control.api.access.service import AccessServicer
from prism_control.api.access.wrong_tokens import AuthFailureLimiter
from prism_control.api.agent_gateway import GatewayServicer
from prism_control.api.cluster import ClusterView
from prism_control.api.joining import JoinServicer
from prism_control.api.login.service import LoginServicer
from prism_control.api.nodes import NodeServicer
from prism_control.api.regions.calls import RegionCalls
from prism_control.api.regions.placing import RegionPlacer
from prism_control.api.regions.router import RegionRouter, is_elsewhere
from prism_control.api.regions.service import RegionServicer
from prism_control.archive.index import Index
from prism_control.batching.admission import AdmissionControl
from prism_control.batching.batcher import Batcher
from prism_control.batching.rates import CreateRates
from prism_control.calls.context import ApiContext, commit
from prism_control.calls.forward import Forwarder
from prism_control.data.catalogue_keeper import CatalogueKeeper
from prism_control.data.histories.indexer import Indexer
from prism_control.data.mover import Mover
from prism_control.dispatch.dispatcher import Dispatcher
from prism_control.driver.replica import Replica
from prism_control.encoding.secret_cipher import SecretCipher
from prism_control.metrics import ControlMetrics
from prism_control.node.data_format import follow_command_version
from prism_control.node.formation import ClusterFormation, new_cluster_id
from prism_control.node.gauges import Gauges
from prism_control.node.identity import as_member, load_identity
from prism_control.node.local_agent import LocalAgent
from prism_control.node.machine_tokens import MachineTokens
from prism_control.node.member import ClusterMember, load_core
from prism_control.node.monitor import Monitor
from prism_control.node.restore import open_data
from prism_control.node.security import Security
from prism_control.node.services import add_services
from prism_control.node.settings import SOCKET_NAME, NodeSettings
from prism_control.raft.errors import CorruptEntryError, InvariantError
from prism_control.raft.membership.configuration import bootstrap
from prism_control.raft.types import Configuration, Member
from prism_control.regions.directory import OwnRegion
from prism_control.regions.exchange import RegionExchange
from prism_control.scaling.provider import Providers
from prism_control.state.secrets import TICKET_KEY
from prism_control.storage.directory import DataDirectory
from prism_control.storage.errors import StorageError
from prism_control.storage.log import LogStore
from prism_control.storage.snapshots import SnapshotStore, encode_records
from prism_control.transport.peers import RAFT_MESSAGE_BYTES_MAX
from prism_control.transport.service import RaftServicer
from prism_daemon_base import memory, tracing
from prism_daemon_base.grpc_server.server import RpcServer
from prism_daemon_base.grpc_server.workers import Workers
from prism_daemon_base.metrics_server import MetricsServer
from prism_daemon_base.notifier import Notifier
from prism_daemon_base.watchdog import Watchdog

logger = logging.getLogger(__name__)

#: How long calls in progress may take to finish after SIGTERM.
_DRAIN_S: Final = 2.0
#: A control node that hangs still accepts packets. gRPC would wait a minute for its answer to a
#: ping, and clients would give up before they learn which region is silent.
_PING_TIMEOUT: Final = ("grpc.http2.ping_timeout_ms", 8000)
#: Errors after which the member must stop, because it might break promises made to other members.
_FATAL: Final = (StorageError, InvariantError, CorruptEntryError)


class ControlNode:
    """One control node, from the start of the process to its end.

    Args:
        settings: The command-line settings.
    """

    def __init__(self, settings: NodeSettings) -> None:
        self._settings = settings
        self._metrics = ControlMetrics()
        self._replica = Replica()
        self._admission = AdmissionControl(lambda project: self._replica.machine.weight(project))
        self._create_rates = CreateRates(lambda: self._replica.machine)
        self._cipher = SecretCipher(settings.secrets_keys)
        self._agents = ChannelPool(PeerRole.AGENT)
        self._peers = ChannelPool(options=[_PING_TIMEOUT])
        self._region_calls = RegionCalls(self._peers)
        #: Notified when the leader, this member's role or the configuration may have changed.
        self.changed = Notifier()
        self._forwarder = Forwarder(self, self._peers)
        self._formation: ClusterFormation | None = None
        #: None until this node belongs to a cluster.
        self._member: ClusterMember | None = None
        self._watchdog = Watchdog()
        self._stopping = asyncio.Event()
        self._me = Member(0, "", "", "")
        self._security: Security | None = None
        self._machine_tokens: MachineTokens | None = None

    # ── LeaderView, for forwarding calls ─────────────────────────────────────────────────────

    @property
    def leads(self) -> bool:
        """Whether this member is the leader and can serve writes."""
        return self._member is not None and self._member.driver.is_ready_leader

    @property
    def leader_api_address(self) -> str:
        """host:port of the leader's API; empty if it is not known or is this member."""
        leader = self._other_leader()
        return leader.api_address if leader else ""

    @property
    def leader_raft_address(self) -> str:
        """The same for the leader's Raft port."""
        leader = self._other_leader()
        return leader.raft_address if leader else ""

    def _other_leader(self) -> Member | None:
        leader = self._member.driver.leader if self._member is not None else None
        return leader if leader is not None and leader.id != self._me.id else None

    # ── Startup and shutdown ─────────────────────────────────────────────────────────────────

    async def run(self) -> int:
        """Serve until SIGTERM or SIGINT; return the exit code of the process.

        Raises:
            StartupError: The node cannot start with these settings or this data directory.
        """
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._stopping.set)
        record_fsync = self._metrics.raft.fsync_seconds.observe
        with open_data(self._settings.data_dir, record_fsync) as (directory, store):
            return await self._serve(directory, store)

    async def _serve(self, directory: DataDirectory, store: LogStore) -> int:
        settings = self._settings
        batcher = Batcher(
            settings=settings.batching,
            metrics=self._metrics.batcher,
            wake=self._wake_driver,
            has_free_space=directory.has_free_space,
            check=self._create_rates.check,
            machine=lambda: self._replica.machine,
            are_more_coming=self._admission.has_waiting_creates,
        )
        dispatcher = Dispatcher(self._metrics.leader, self._cipher, self._admission)
        authority = self._create_authority(directory)
        identity = load_identity(settings, store)
        self._security = security = Security(
            settings, identity, store, self._replica, authority.confirmed
        )
        api_server = self._create_api_server(authority)
        workers = Workers(api_server, settings.api_workers, self._metrics.registry)
        raft_server = RpcServer(
            settings.raft,
            "--raft",
            self._metrics.calls,
            RAFT_MESSAGE_BYTES_MAX,
            identify=security.identify_peer,
        )
        metrics_server = MetricsServer(
            settings.metrics,
            "--metrics",
            self._metrics.registry,
            self._readiness,
            self._watchdog.problem,
        )
        try:
            self._me = as_member(settings, identity, raft_server.bind(), api_server.bind())
            tracing.name_instance(self._me.name)
            api_server.bind_socket(directory.path / SOCKET_NAME)
            authority.address = api_server.address
            self._formation = formation = ClusterFormation(
                self._me, settings.bootstrap_expect, settings.join, store
            )
            raft_service = RaftServicer(formation.handle_discover, formation.handle_form)
            security.add_services(raft_server, raft_service, api_server)
            await raft_server.start()
            duties = await self._start_api(api_server, batcher, dispatcher, authority, security)
            metrics_server.start()
            logger.info(
                "%s: Raft on %s, API on %s, metrics on %s",
                self._me.name,
                raft_server.address,
                api_server.address,
                metrics_server.address,
            )
            self._watchdog.notify_ready()
            entering = security.during(self._enter_cluster(store, formation), self._me)
            if not await self._run_unless_stopped(entering):
                return 0
            member = await self._create_member(
                directory, store, batcher, dispatcher, formation, security
            )
            raft_service.start(member.raft_handlers())
            return await self._run_member(
                member=member,
                batcher=batcher,
                dispatcher=dispatcher,
                api_server=api_server,
                workers=workers,
                authority=authority,
                security=security,
                duties=duties,
            )
        finally:
            batcher.close()
            dispatcher.close()
            await asyncio.gather(api_server.stop(_DRAIN_S), raft_server.stop(0))
            await self._forwarder.close()
            await self._agents.close()
            await self._peers.close()
            metrics_server.stop()

    def _create_authority(self, directory: DataDirectory) -> Authority:
        """Create the check of callers' tokens."""
        return Authority(
            table=lambda: self._replica.machine.tokens if self._member is not None else None,
            confirm=self._read_barrier,
            directory=directory.path,
            ticket_key=lambda: self._cipher.ticket_key(self._replica.machine.secret(TICKET_KEY)),
            wrong_tokens=AuthFailureLimiter(self._metrics.access),
            is_elsewhere=lambda sandbox_id: is_elsewhere(
                self._replica.machine, self._region(), sandbox_id
            ),
            admits=lambda name, admission: self._replica.machine.admits(name, admission),
            insecure=self._settings.insecure,
        )

    def _create_api_server(self, authority: Authority) -> RpcServer:
        """Create the server of the API port, which forwards calls for other regions."""
        router = RegionRouter(
            lambda: self._replica.machine, self._read_barrier, self._region, self._region_calls
        )
        server = RpcServer(
            self._settings.api,
            "--api",
            self._metrics.calls,
            identify=authority.identify,
            audit=self._settings.audit,
            route=router.route,
            is_metered=True,
        )
        server.groups.identify = authority.identify_group
        server.groups.updating = authority.updating
        return server

    async def _create_member(
        self,
        directory: DataDirectory,
        store: LogStore,
        batcher: Batcher,
        dispatcher: Dispatcher,
        formation: ClusterFormation,
        security: Security,
    ) -> ClusterMember:
        """Load the state from disk, and create the components of a cluster member."""
        identity = store.identity
        if identity is None:
            raise StorageError("the node's identity is missing")
        snapshots = SnapshotStore(directory.path / "snapshots")
        core = await load_core(self._me, store, snapshots, self._replica)
        self._member = member = ClusterMember(
            me=self._me,
            identity=identity,
            core=core,
            store=store,
            snapshots=snapshots,
            replica=self._replica,
            batcher=batcher,
            dispatcher=dispatcher,
            peers=self._peers,
            metrics=self._metrics,
            policy=self._settings.snapshots,
            has_free_space=directory.has_free_space,
            changed=self.changed,
            cipher=self._cipher,
            providers=Providers(self._settings.providers, security.signer, self._settings.cost_max),
            zone=self._settings.zone,
            region_api=self._settings.region_api,
        )
        self.changed.notify()
        formation.cluster_started(identity.cluster_id, lambda: member.driver.configuration)
        self._metrics.registry.register(
            Gauges(member.driver, member.status, self._replica, batcher)
        )
        return member

    async def _run_member(
        self,
        member: ClusterMember,
        batcher: Batcher,
        dispatcher: Dispatcher,
        api_server: RpcServer,
        workers: Workers,
        authority: Authority,
        security: Security,
        duties: tuple[CatalogueKeeper, Mover, Indexer, Monitor],
    ) -> int:
        """Run the member until SIGTERM or a fatal error; return the exit code."""
        self._machine_tokens = tokens = MachineTokens(
            self._settings, self._me, authority.confirmed, self._api_addresses
        )
        agent = None if self._settings.agent_flags is None else LocalAgent(self._settings, self._me)
        try:
            async with asyncio.TaskGroup() as tasks:
                running = (
                    tasks.create_task(member.run()),
                    tasks.create_task(self._report_serving(api_server)),
                    tasks.create_task(workers.run()),
                    tasks.create_task(authority.run()),
                    tasks.create_task(authority.last_uses.save_periodically()),
                    tasks.create_task(security.run(member.cluster_id)),
                    tasks.create_task(tokens.run()),
                    tasks.create_task(
                        follow_command_version(self._settings.data_dir, self._replica)
                    ),
                    tasks.create_task(memory.release_periodically()),
                    *(tasks.create_task(each.run()) for each in duties),
                )
                agent_task = agent and tasks.create_task(agent.run(tokens.are_stored))
                with self._watchdog.watching():
                    await self._stopping.wait()
                logger.info("stopping")
                if agent and agent_task:
                    # Stop the agent first, so that it can still report to this control node.
                    agent_task.cancel()
                    await agent.stop()
                # The member keeps running while the calls in progress finish: they may need it.
                batcher.close()
                dispatcher.close()
                await workers.stop_server(_DRAIN_S)
                for task in running:
                    task.cancel()
        except BaseExceptionGroup as group:
            return _log_fatal(group)
        return 0

    async def _run_unless_stopped(self, work: "asyncio._CoroutineLike[None]") -> bool:
        """Run `work`, and cancel it at SIGTERM; return whether it has finished."""
        try:
            async with asyncio.TaskGroup() as tasks:
                task = tasks.create_task(work)
                stop = tasks.create_task(self._stopping.wait())
                await asyncio.wait((task, stop), return_when=asyncio.FIRST_COMPLETED)
                done = task.done()
                task.cancel()
                stop.cancel()
        except BaseExceptionGroup as group:
            raise _first_error(group) from None
        return done

    async def _report_serving(self, api_server: RpcServer) -> None:
        """Keep the status of the gRPC health service up to date."""
        serving = False
        await api_server.set_serving(False)
        while True:
            ready = self._readiness()[0]
            if ready != serving:
                serving = ready
                await api_server.set_serving(serving)
            try:
                async with asyncio.timeout(1.0):
                    await self.changed.wait()
            except TimeoutError:
                continue

    # ── Entering a cluster ───────────────────────────────────────────────────────────────────

    async def _enter_cluster(self, store: LogStore, formation: ClusterFormation) -> None:
        """Form or join a cluster, unless this node already belongs to one.

        Raises:
            StartupError: The flags do not allow it, or the other members refuse this node.
        """
        settings = self._settings
        identity = store.identity
        if identity is not None and identity.cluster_id:
            if settings.join:
                await formation.check_cluster(identity.cluster_id)
            if settings.bootstrap or settings.join:
                logger.info(
                    "this node already belongs to cluster %s: --bootstrap and --join are not "
                    "needed any more",
                    identity.cluster_id,
                )
            return
        if settings.bootstrap:
            cluster_id = new_cluster_id()
            hard_state, entry = bootstrap(Configuration(voters=(self._me.id,), members=(self._me,)))
            store.bootstrap(cluster_id, hard_state, entry)
            logger.info(
                "formed cluster %s with %s as its only control node", cluster_id, self._me.name
            )
        elif settings.bootstrap_expect:
            await formation.form_cluster()
        elif settings.join:
            await formation.join_cluster()
        else:
            raise StartupError(
                f"--data-dir {settings.data_dir} is new: use --bootstrap to start a single node, "
                "or --bootstrap-expect=N --join=A,B,C to form a cluster"
            )

    # ── The API ──────────────────────────────────────────────────────────────────────────────

    async def _start_api(
        self,
        server: RpcServer,
        batcher: Batcher,
        dispatcher: Dispatcher,
        authority: Authority,
        security: Security,
    ) -> tuple[CatalogueKeeper, Mover, Indexer, Monitor]:
        """Start to serve the API. Return the background tasks that belong to its services."""
        context = ApiContext(
            machine=lambda: self._replica.machine,
            changed=self._replica.changed,
            sandbox_changed=self._replica.sandbox_changed,
            submit=batcher.submit,
            submit_all=batcher.submit_all,
            read_barrier=self._read_barrier,
            forwarder=self._forwarder,
            agents=self._agents,
            last_seen_ms=self._last_seen_ms,
            expect_image=self._expect_image,
            cipher=self._cipher,
            index=Index(self._settings.data_dir / "history-index"),
            region=self._region,
            leader_term=self._leader_term,
            admission=self._admission,
            clock=batcher.clock,
            copies_wanted=self._settings.copies,
        )
        joining = JoinServicer(context, security.signer, authority.confirmed, self._cluster_id)
        own = OwnRegion(context.machine, self._cluster_id)
        regions = RegionServicer(context, own, self._cluster_id, self._regions, self._peers)
        data_dir = self._settings.data_dir
        batching = batcher if self._settings.batching.enabled else None
        monitor = Monitor(
            context,
            data_dir,
            server.limiter,
            dispatcher.vitals,
            self._metrics,
            batching,
            dispatcher.short_nodes,
            voters=lambda: self._member.voter_domains() if self._member is not None else {},
        )
        view = ClusterView(
            cluster=self._cluster,
            control_nodes=self._control_node_protos,
            members=lambda: self._member.membership if self._member is not None else None,
            forwarder=context.forwarder,
            read_barrier=self._read_barrier,
            backup=lambda: encode_records(self._replica.backup()),
            machine=context.machine,
            share_authority=joining.share_authority,
            is_region=lambda: bool(self._region()),
            list_regions=regions.ListRegions,
            findings=monitor.findings,
            commit=lambda command: commit(context, command, 256),
        )
        copies = add_services(
            server=server,
            context=context,
            view=view,
            access=AccessServicer(context, authority, self._peers, self._other_api_addresses),
            login=LoginServicer(context, self._settings.login),
            joining=joining,
            nodes=NodeServicer(context, dispatcher.add_reported),
            gateway=GatewayServicer(
                self, dispatcher, context.machine, self._read_barrier, security.signer
            ),
            regions=regions,
            placer=RegionPlacer(context, own, self._regions, self._region_calls),
            peers=self._peers,
            submit_each=batcher.submit_each,
        )
        await server.start()
        short = dispatcher.short_nodes
        metrics = self._metrics.leader
        keeper = CatalogueKeeper(context, copies, short, metrics, self._settings.archive_delays)
        return keeper, Mover(context, short, metrics), Indexer(context), monitor

    def _cluster_id(self) -> str:
        return self._member.cluster_id if self._member is not None else ""

    def _region(self) -> str:
        row = self._replica.machine.region_of(self._cluster_id()) if self._member else None
        return "" if row is None else row.name

    def _regions(self) -> RegionExchange | None:
        return self._member.leader_duties.regions if self._member is not None else None

    def _other_api_addresses(self) -> list[str]:
        return [each for each in self._api_addresses() if each != self._me.api_address]

    def _api_addresses(self) -> list[str]:
        members = self._member.driver.configuration.members if self._member is not None else ()
        return [each.api_address for each in members]

    async def _read_barrier(self) -> None:
        while self._member is None:
            await self.changed.wait()
        await self._member.driver.read_barrier()

    def _last_seen_ms(self, node_id: str) -> int:
        return self._member.leader_duties.last_seen_ms(node_id) if self._member is not None else 0

    def _expect_image(self, node_id: str, reference: str) -> None:
        if self._member is not None:
            self._member.leader_duties.expect_image(node_id, reference)

    def _leader_term(self) -> int:
        member = self._member
        return member.driver.core.term if member and member.driver.is_ready_leader else 0

    def _wake_driver(self) -> None:
        if self._member is not None:
            self._member.driver.wake()

    def _cluster(self) -> cluster_pb2.Cluster:
        if self._member is not None:
            return self._member.status.cluster()
        return cluster_pb2.Cluster(
            control_node_id=f"{self._me.id:016x}",
            control_node_name=self._me.name,
            warnings=[self._readiness()[1]],
        )

    def _control_node_protos(self) -> list[cluster_pb2.ControlNode]:
        return self._member.status.control_nodes() if self._member is not None else []

    def _readiness(self) -> tuple[bool, str]:
        """Return whether this node can serve, and a message for /readyz."""
        if self._stopping.is_set():
            return False, "stopping"
        if self._member is not None:
            is_ready, text = self._member.status.readiness()
            if is_ready and not (self._machine_tokens and self._machine_tokens.are_stored.is_set()):
                return False, "the tokens for this machine are not stored yet"
            return is_ready, text
        waiting_for = self._security.problem if self._security is not None else ""
        if not waiting_for and self._formation is not None:
            waiting_for = self._formation.waiting_for
        return False, f"no cluster yet: {waiting_for or 'starting'}"


def _log_fatal(group: BaseExceptionGroup[BaseException]) -> int:
    """Log a known error in one line and return exit code 1; raise any other error."""
    known = group.subgroup((*_FATAL, PrismError))
    if known is None:
        raise group
    logger.critical("this control node stops: %s", _first_error(known))
    return 1


def _first_error(error: BaseException) -> BaseException:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error
