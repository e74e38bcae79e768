"""A control node as a member of its cluster: runs Raft, peer connections and leader duties."""

import asyncio
import logging
import random
import time
from collections.abc import Callable, Sequence
from typing import Final

from prism_contract.rpc.channels import ChannelPool
from prism_contract.threads import run_in_thread
from prism_control.batching.batcher import Batcher
from prism_control.dispatch.dispatcher import Dispatcher
from prism_control.driver.clock import TICK_S
from prism_control.driver.compaction import SnapshotPolicy
from prism_control.driver.driver import Driver
from prism_control.driver.replica import Replica
from prism_control.encoding.secret_cipher import SecretCipher
from prism_control.metrics import ControlMetrics
from prism_control.node.leader import LeaderDuties
from prism_control.node.membership import Membership, common_version
from prism_control.node.peer_health import PeerHealth
from prism_control.node.status import NodeStatus
from prism_control.raft.config import CoreConfig
from prism_control.raft.core import Core
from prism_control.raft.types import Configuration, Member, MemberId, SnapshotRequest
from prism_control.scaling.provider import Providers
from prism_control.state import commands
from prism_control.state.failure_domains import Domain
from prism_control.state.secrets import GENERATED_KEYS_VERSION
from prism_control.storage.log import LogStore
from prism_control.storage.records import Identity
from prism_control.storage.snapshots import SnapshotStore
from prism_control.transport.peers import Transport
from prism_control.transport.service import RaftHandlers
from prism_control.transport.snapshots import send_snapshot
from prism_daemon_base.notifier import Notifier
from prism_daemon_base.settings import machine_id

logger = logging.getLogger(__name__)

#: An election timeout of at least 1 s. Under large batches, an event loop was seen to lag by up to
#: a quarter of that.
_ELECTION_TICKS: Final = round(1.0 / TICK_S)
#: Ticks between two heartbeats of a leader. It must be well below the election timeout.
_HEARTBEAT_TICKS: Final = 2
#: Pause after a failed transfer, because the core requests the snapshot again at once.
_SNAPSHOT_PAUSE_S: Final = 1.0


class ClusterMember:
    """Creates and runs the components that a control node needs once it belongs to a cluster.

    Args:
        me: This member's name and addresses.
        identity: This member's identity on disk.
        core: The Raft core, from `load_core`.
        store: The log on disk.
        snapshots: The snapshot files.
        replica: The replicated state.
        batcher: The queue of proposals.
        dispatcher: The sessions of the agents.
        peers: Channels to other members.
        metrics: Metrics of this node.
        policy: When to take snapshots.
        has_free_space: Whether the disk has space for more commands.
        changed: Notified when role, leader, term or configuration change.
        cipher: Encrypts secrets.
        providers: Start and stop nodes.
        zone: The zone of this member; empty if it is not known.
        region_api: Where other regions reach this cluster; if empty, at its control nodes.
    """

    def __init__(
        self,
        me: Member,
        identity: Identity,
        core: Core,
        store: LogStore,
        snapshots: SnapshotStore,
        replica: Replica,
        batcher: Batcher,
        dispatcher: Dispatcher,
        peers: ChannelPool,
        metrics: ControlMetrics,
        policy: SnapshotPolicy,
        has_free_space: Callable[[], bool],
        changed: Notifier,
        cipher: SecretCipher,
        providers: Providers,
        zone: str,
        region_api: Sequence[str] = (),
    ) -> None:
        self._cipher = cipher
        self._me = me
        self._identity = identity
        #: Where the members run, as they have last said.
        self._domains = {me.id: Domain(machine_id(), zone)}
        self.cluster_id = identity.cluster_id
        self._snapshots = snapshots
        self._metrics = metrics
        self._clock = batcher.clock
        self._tasks = asyncio.TaskGroup()
        self.driver = driver = Driver(
            core=core,
            store=store,
            snapshots=snapshots,
            machine=replica,
            source=batcher,
            metrics=metrics.raft,
            policy=policy,
        )
        driver.changed = changed
        driver.before_write = cipher.store_generated_keys
        cipher.members = lambda: (m for m in driver.configuration.members if m.id != me.id)
        cipher.may_generate = lambda: (
            max(replica.machine.command_version, common_version(core)) >= GENERATED_KEYS_VERSION
        )
        self._transport = Transport(
            identity.cluster_id,
            me,
            driver.report_unreachable,
            driver.report_disconnected,
            self._start_snapshot_transfer,
            cipher.key_ids,
            self._domains[me.id],
            cipher.generated_keys,
        )
        driver.on_configuration = self._update_members
        self.membership = Membership(driver, peers, replica, identity.cluster_id)
        self._health = PeerHealth(me, driver, self._transport)
        self.status = NodeStatus(
            me=me,
            cluster_id=identity.cluster_id,
            driver=driver,
            transport=self._transport,
            health=self._health,
            replica=replica,
            has_free_space=has_free_space,
            cipher=cipher,
        )
        self.leader_duties = LeaderDuties(
            cluster_id=identity.cluster_id,
            me=me,
            driver=driver,
            replica=replica,
            batcher=batcher,
            dispatcher=dispatcher,
            metrics=metrics.leader,
            has_free_space=has_free_space,
            cipher=cipher,
            providers=providers,
            peers=peers,
            region_api=region_api,
        )

    def _update_members(self, configuration: Configuration) -> None:
        self._transport.update(configuration)
        self._clock.keep(configuration.ids())

    def _record_domain(self, member_id: MemberId, machine: str, zone: str) -> None:
        self._domains[member_id] = Domain(machine, zone)

    def voter_domains(self) -> dict[str, Domain]:
        """Return by name where the voters run. One that was never heard has its own machine."""
        configuration = self.driver.configuration
        return {
            it.name: self._domains.get(it.id, Domain(it.name))
            for it in configuration.members
            if configuration.is_voter(it.id)
        }

    def raft_handlers(self) -> RaftHandlers:
        """Return the callbacks for this member's Raft service."""
        return RaftHandlers(
            cluster_id=self._identity.cluster_id,
            me=self._me.id,
            receive=self.driver.receive,
            peer_connected=self._transport.peer_connected,
            peer_disconnected=self._transport.peer_disconnected,
            join=self.membership.join,
            record_contact=self._transport.record_contact,
            record_clock=self._clock.record,
            snapshots=self._snapshots,
            given_up=frozenset(self._identity.given_up),
            record_secrets_keys=self._cipher.record_keys,
            add_generated_keys=self._cipher.add_generated_keys,
            record_errors=self._transport.record_errors,
            record_domain=self._record_domain,
        )

    async def run(self) -> None:
        """Take part in the cluster until cancelled.

        Raises:
            BaseExceptionGroup: With the error that stopped one of the components.
        """
        async with self._tasks as tasks:
            tasks.create_task(self.driver.run(self._transport))
            tasks.create_task(self._transport.run(self.driver.configuration))
            tasks.create_task(self._health.run())
            tasks.create_task(self.leader_duties.run())
            tasks.create_task(self.membership.update_addresses(self._me))

    def _start_snapshot_transfer(self, request: SnapshotRequest, address: str) -> None:
        self._tasks.create_task(self._send_snapshot(request, address))

    async def _send_snapshot(self, request: SnapshotRequest, address: str) -> None:
        """Send the newest snapshot, and report the outcome to the core, which waits for it."""
        ok = False
        try:
            meta = self.driver.core.snapshot
            ok = await send_snapshot(
                request.term,
                meta,
                self._snapshots.file(meta.index),
                self._transport.hello(request.receiver),
                address,
                self._metrics.snapshots,
            )
            if not ok:
                await asyncio.sleep(_SNAPSHOT_PAUSE_S)
        finally:
            self.driver.report_snapshot(request.receiver, ok)


async def load_core(
    me: Member, store: LogStore, snapshots: SnapshotStore, replica: Replica
) -> Core:
    """Create the Raft core from the log on disk, and load the last snapshot into `replica`.

    Raises:
        CorruptStoreError: The log or the snapshot is damaged.
    """
    started = time.perf_counter()
    stored = await run_in_thread(store.load)
    if stored.snapshot.index:
        chunks = snapshots.read(stored.snapshot.index)
        activate = await run_in_thread(replica.restore, chunks)
        activate()
    snapshots.prune(stored.snapshot.index, newer=True)
    core = Core(
        CoreConfig(me.id, _ELECTION_TICKS, _HEARTBEAT_TICKS, command_version=commands.VERSION),
        random.Random(),  # noqa: S311 - election timeouts are no secret
        stored.hard_state,
        stored.snapshot,
        stored.entries,
    )
    logger.info(
        "restored term %d, %d entries after snapshot %d in %.2f s",
        stored.hard_state.term,
        core.log.last_index - stored.snapshot.index,
        stored.snapshot.index,
        time.perf_counter() - started,
    )
    return core
