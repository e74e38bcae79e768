"""The leader's work: places sandboxes, detects lost nodes, enforces deadlines, serves agents."""

import asyncio
import logging
import random
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from prism_contract.addresses import parse_address
from prism_contract.errors import NotLeaderError, PrismError
from prism_contract.rpc.channels import ChannelPool
from prism_control.batching.batcher import Batcher
from prism_control.batching.clock import monotonic_ms
from prism_control.batching.placements import PlacementProposer
from prism_control.batching.request_queue import pause_after
from prism_control.batching.usage_queue import USAGE_INTERVAL_S, UsageQueue
from prism_control.dispatch.dispatcher import Dispatcher
from prism_control.dispatch.session import LeaderContext
from prism_control.driver.driver import Driver
from prism_control.driver.replica import Replica
from prism_control.encoding.secret_cipher import SecretCipher
from prism_control.metrics import LeaderMetrics
from prism_control.node.membership import common_version, most_up_to_date_voter
from prism_control.node.reencryption import keep_encrypted
from prism_control.raft.errors import InvalidRequestError, NotReadyError
from prism_control.raft.errors import NotLeaderError as RaftNotLeaderError
from prism_control.raft.types import Member
from prism_control.regions.exchange import RegionExchange
from prism_control.scaling.driver import NodeGroups
from prism_control.scaling.provider import Providers
from prism_control.scheduler.core import Scheduler
from prism_control.scheduler.deadlines import Deadlines
from prism_control.scheduler.drains import DrainPlanner
from prism_control.scheduler.liveness import Liveness
from prism_control.state.commands import Command, RaiseVersion
from prism_control.state.events import Event, SandboxChanged
from prism_control.state.joining import RemoveJoinTokens
from prism_control.state.model import SandboxState
from prism_control.state.tokens import MACHINE_PREFIX, RemoveToken
from prism_control.state.usage import RecordUsage

logger = logging.getLogger(__name__)

#: How often to check nodes, deadlines, drains and the disk.
_CHECK_INTERVAL_S: Final = 0.25
#: How often to look for tokens of removed control nodes, and to revoke them.
_FORMER_MEMBERS_INTERVAL_S: Final = 2.0
#: Approximate size in the log of a command that the leader proposes itself.
_COMMAND_BYTES: Final = 256
#: A leader transfers leadership when its disk has been full for this time.
_DISK_FULL_MAX_S: Final = 0.5
#: Pause before another transfer, because the disks of the other members may be full too.
_TRANSFER_PAUSE_S: Final = 10.0
#: How long a leader with a full disk waits for one transfer of its leadership.
_TRANSFER_TIMEOUT_S: Final = 5.0


def wall_ms() -> int:
    """Return the wall clock in milliseconds since 1970."""
    return time.time_ns() // 1_000_000


class LeaderDuties:
    """Runs the scheduler, the checks and the agent sessions while this member is the leader.

    They start once this member has applied all entries of earlier leaders (`is_ready_leader`), and
    end when it loses leadership.

    Args:
        cluster_id: Id of this cluster.
        me: This member.
        driver: The Raft driver.
        replica: The replicated state.
        batcher: The queue of proposals.
        dispatcher: The sessions of the agents.
        metrics: Metrics of the leader.
        has_free_space: Whether the disk has space for more commands.
        cipher: Encrypts secrets.
        providers: Start and stop nodes.
        peers: Channels to control nodes of other regions.
        region_api: The addresses at which other regions reach this cluster; if empty, they use the
            addresses of its control nodes.
    """

    def __init__(
        self,
        cluster_id: str,
        me: Member,
        driver: Driver,
        replica: Replica,
        batcher: Batcher,
        dispatcher: Dispatcher,
        metrics: LeaderMetrics,
        has_free_space: Callable[[], bool],
        cipher: SecretCipher,
        providers: Providers,
        peers: ChannelPool,
        region_api: Sequence[str] = (),
    ) -> None:
        self._region_api = region_api
        self._providers = providers
        self._peers = peers
        #: Asks the other regions; None on a follower.
        self.regions: RegionExchange | None = None
        self._cipher = cipher
        self._has_free_space = has_free_space
        self._cluster_id = cluster_id
        self._me = me
        self._driver = driver
        self._replica = replica
        self._batcher = batcher
        self._dispatcher = dispatcher
        self._metrics = metrics
        self._scheduler: Scheduler | None = None
        self._liveness: Liveness | None = None
        self._deadlines: Deadlines | None = None

    def last_seen_ms(self, node_id: str) -> int:
        """Return the time of a node's last heartbeat, in ms since 1970; 0 if it is not known."""
        silence_ms = self._liveness.silence_ms(node_id, monotonic_ms()) if self._liveness else None
        return 0 if silence_ms is None else wall_ms() - silence_ms

    def expect_image(self, node_id: str, reference: str) -> None:
        """Place sandboxes as if a node had reported an image. Does nothing on a follower."""
        if self._scheduler is not None:
            self._scheduler.cluster.expect_image(node_id, reference)

    async def run(self) -> None:
        """Do the leader's work whenever this member is the leader, until cancelled."""
        while True:
            if not self._driver.is_ready_leader:
                await self._driver.changed.wait()
                continue
            await self._lead(self._driver.core.term)

    async def _lead(self, term: int) -> None:
        """Do the leader's work until this member loses leadership of `term`."""
        machine = self._replica.machine
        host = parse_address(self._me.api_address, "api").host
        self._scheduler = Scheduler(
            machine,
            random.Random().random,  # noqa: S311 - it only spreads the load
            now_ms=monotonic_ms(),
            leader_host=host,
        )
        self._liveness = Liveness(machine.nodes(), monotonic_ms())
        self._deadlines = Deadlines(machine.sandboxes())
        usage = UsageQueue()
        placements = PlacementProposer(self._scheduler, self._batcher.submit, self._metrics)
        self._batcher.placements = placements
        self._replica.listener = partial(self._observe, placements)
        self._dispatcher.open(
            LeaderContext(
                cluster_id=self._cluster_id,
                term=term,
                machine=machine,
                liveness=self._liveness,
                submit=self._batcher.submit,
                record_usage=usage.put,
                record_load=self._scheduler.cluster.record_load,
                control_addresses=self._api_addresses,
                now_ms=self._batcher.clock.now_ms,
            )
        )
        logger.info(
            "this control node is the leader now: %d nodes, %d pending sandboxes",
            len(machine.nodes()),
            self._scheduler.pending_count,
        )
        self.regions = self._region_exchange()
        try:
            async with asyncio.TaskGroup() as duties:
                tasks = [
                    duties.create_task(placements.place_pending()),
                    duties.create_task(self._check_regularly(self._liveness, self._deadlines)),
                    duties.create_task(self._transfer_when_disk_full()),
                    duties.create_task(self._record_usage(usage)),
                    duties.create_task(self._revoke_for_former_members()),
                    duties.create_task(keep_encrypted(self._cipher, self._replica, self._batcher)),
                    duties.create_task(self._node_groups(self._scheduler).run()),
                    duties.create_task(self.regions.run()),
                ]
                while self._driver.is_ready_leader and self._driver.core.term == term:
                    await self._driver.changed.wait()
                for task in tasks:
                    task.cancel()
        finally:
            self._step_down()

    def _step_down(self) -> None:
        """Drop the leader's state, and send waiting callers and the agents to the next leader."""
        self._replica.listener = None
        self._batcher.placements = None
        self._scheduler = self._liveness = self._deadlines = self.regions = None
        error = NotLeaderError("this control node no longer leads", retry_after_s=0.5)
        self._batcher.fail_all(error)
        leader = self._driver.leader
        if leader is not None and leader.id != self._me.id:
            error.metadata["leader"] = leader.api_address
        self._dispatcher.step_down(error)
        # Wake the creates that wait for a quota, so that they go to the next leader.
        self._replica.changed.notify()

    def _region_exchange(self) -> RegionExchange:
        return RegionExchange(
            cluster_id=self._cluster_id,
            machine=lambda: self._replica.machine,
            submit=self._batcher.submit,
            now_ms=self._batcher.clock.now_ms,
            cipher=self._cipher,
            peers=self._peers,
            addresses=lambda: self._region_api or self._api_addresses(),
        )

    def _api_addresses(self) -> list[str]:
        return [member.api_address for member in self._driver.configuration.members]

    def _node_groups(self, scheduler: Scheduler) -> NodeGroups:
        self._providers.cluster = self._cluster_id
        self._providers.control = self._api_addresses
        groups = NodeGroups(
            lambda: self._replica.machine,
            scheduler.waiting,
            self._batcher.submit,
            self._batcher.clock.now_ms,
            self._providers,
        )
        scheduler.explainer.forecast = groups.forecast
        return groups

    def _observe(self, placements: PlacementProposer, events: list[Event]) -> None:
        """Pass the changes of an applied entry to everything that follows the state."""
        if self._scheduler is None or self._liveness is None or self._deadlines is None:
            return
        self._scheduler.observe(events)
        self._liveness.observe(events, monotonic_ms())
        self._deadlines.observe(events)
        self._dispatcher.observe(events)
        self._record_starts(events)
        # Defer the placement, so that the callers that wait for this entry are answered first.
        asyncio.get_running_loop().call_soon(placements.wake)

    def _record_starts(self, events: list[Event]) -> None:
        """Measure how long starts took, and tell the followers, whose clients may wait for them."""
        ready = SandboxState.READY
        starts = [it for it in events if type(it) is SandboxChanged and it.row.state is ready]
        if starts:
            self._driver.announce_commits()
        for event in starts:
            row = event.row
            # After a resume, the difference would be the age of the sandbox.
            was_ready = event.previous is not None and event.previous.ready_ms > 0
            if row.is_first_start and not (was_ready or event.previous_state is SandboxState.LOST):
                self._metrics.ready_seconds.observe((row.ready_ms - row.create_ms) / 1000)

    # ── Regular checks ───────────────────────────────────────────────────────────────────────

    async def _check_regularly(self, liveness: Liveness, deadlines: Deadlines) -> None:
        """Propose the commands that silent nodes, deadlines, drains and upgrades need."""
        drains = DrainPlanner()
        while True:
            due: list[Command | None] = [
                *liveness.tick(monotonic_ms(), wall_ms()),
                deadlines.due(self._batcher.clock.now_ms()),
                drains.due(self._replica.machine, self._batcher.clock.now_ms()),
                self._next_version(),
                self._dispatcher.due_generations(),
            ]
            # Propose all of them at once. If the loss of a node had to wait for another proposal,
            # a heartbeat of that node could arrive in between.
            await self._propose([command for command in due if command is not None])
            await asyncio.sleep(_CHECK_INTERVAL_S)

    def _next_version(self) -> RaiseVersion | None:
        """Return the command that allows newer commands, if all members know them now."""
        version = common_version(self._driver.core)
        return RaiseVersion(version) if version > self._replica.machine.command_version else None

    async def _propose(self, commands: list[Command]) -> None:
        """Propose commands. The next check repeats those that were not committed."""
        try:
            outcomes = await self._batcher.submit_all([(each, _COMMAND_BYTES) for each in commands])
        except PrismError as error:
            outcomes = [error for _ in commands]
        for command, outcome in zip(commands, outcomes, strict=True):
            if isinstance(outcome, PrismError):
                logger.warning("%s was not committed: %s", type(command).__name__, outcome)
        failed = [outcome for outcome in outcomes if isinstance(outcome, PrismError)]
        if failed:
            await pause_after(failed[0])

    async def _revoke_for_former_members(self) -> None:
        """Revoke the tokens that removed control nodes have made for their machines."""
        while True:
            await asyncio.sleep(_FORMER_MEMBERS_INTERVAL_S)
            machine = self._replica.machine
            names = {member.name for member in self._driver.configuration.members}
            due: list[Command] = [
                RemoveToken(row.id)
                for row in machine.tokens.rows.values()
                if row.name.startswith(MACHINE_PREFIX)
                and not row.is_login
                and row.name.removeprefix(MACHINE_PREFIX) not in names
            ]
            due += (
                RemoveJoinTokens((token.digest,))
                for token in machine.joining.tokens.values()
                if token.member and token.member not in names
            )
            await self._propose(due)

    async def _record_usage(self, usage: UsageQueue) -> None:
        """Propose the resource usage of sandboxes, once a minute."""
        while True:
            await asyncio.sleep(USAGE_INTERVAL_S)
            while totals := usage.take():
                try:
                    await self._batcher.submit(RecordUsage(totals), 64 * len(totals))
                except PrismError as error:
                    usage.put_back(totals)
                    logger.warning("the usage was not recorded yet: %s", error)
                    break

    async def _transfer_when_disk_full(self) -> None:
        """Transfer leadership if this disk stays full: another member may have free space."""
        full_s = 0.0
        while True:
            await asyncio.sleep(_CHECK_INTERVAL_S)
            full_s = 0.0 if self._has_free_space() else full_s + _CHECK_INTERVAL_S
            if full_s <= _DISK_FULL_MAX_S:
                continue
            successor = most_up_to_date_voter(self._driver.core)
            if successor is None:
                continue
            logger.warning("the disk is full: transferring leadership to %s", successor.name)
            try:
                async with asyncio.timeout(_TRANSFER_TIMEOUT_S):
                    await self._driver.transfer_leadership(successor.id)
            except (RaftNotLeaderError, InvalidRequestError, NotReadyError, TimeoutError) as error:
                logger.warning("leadership was not transferred: %s", error)
            await asyncio.sleep(_TRANSFER_PAUSE_S)
