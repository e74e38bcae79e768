"""Changes the members of the cluster: add, remove, move, and transfer of leadership."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

import grpc.aio
from cachetools import LRUCache
from prism.raft.v1 import raft_pb2, raft_pb2_grpc

from prism_contract.errors import (
    AlreadyExistsError,
    DeadlineError,
    InvalidArgumentError,
    NotFoundError,
    NotLeaderError,
    PrismError,
    WrongStateError,
)
from prism_contract.names import shorten
from prism_contract.rpc.channels import ChannelPool
from prism_contract.rpc.status import from_rpc_error
from prism_control.calls.retried_removals import newer_than_call
from prism_control.driver.driver import Driver
from prism_control.driver.replica import Replica
from prism_control.raft import errors as raft_errors
from prism_control.raft.core import Core
from prism_control.raft.membership.change import ConfigurationChange
from prism_control.raft.membership.configuration import VOTERS_MAX
from prism_control.raft.types import Member, MemberId
from prism_control.transport import wire
from prism_daemon_base import caller

logger = logging.getLogger(__name__)

#: A change needs two commits and a reachable majority. After this time the caller gets an error,
#: but the change continues.
_CHANGE_TIMEOUT_S: Final = 10.0
#: A control node that does not answer in this time is not added.
_DISCOVER_TIMEOUT_S: Final = 2.0
#: Pause after a failed attempt to save this member's new addresses.
_ADDRESS_RETRY_S: Final = 1.0
_NOT_READY: Final = "NOT_READY"
T = TypeVar("T")


class Membership:
    """Adds and removes members and transfers leadership. Changes work on the leader only.

    Args:
        driver: The Raft driver of this member.
        pool: Channels to other members.
        replica: The replicated state.
        cluster_id: Id of this cluster.
    """

    def __init__(
        self, driver: Driver, pool: ChannelPool, replica: Replica, cluster_id: str
    ) -> None:
        self._replica = replica
        self._cluster_id = cluster_id
        self._driver = driver
        self._pool = pool
        #: By name: the monotonic time at which this member has last begun to add a member.
        self._added_s: LRUCache[str, float] = LRUCache(VOTERS_MAX)

    async def join(self, member: Member, command_version: int) -> None:
        """Add a member that asks to join. Repeating the call has no effect.

        Args:
            member: The new member.
            command_version: Highest command version that it can apply.

        Raises:
            NotLeaderError: This member is not the leader; the metadata has the leader's address.
            AlreadyExistsError: Another member has the same name or address.
            WrongStateError: The cluster is full, or the new member's release is too old.
        """
        members = {known.id: known for known in self._driver.configuration.members}
        core = self._driver.core
        if (
            members.get(member.id) == member
            and core.replication is not None
            and core.is_configuration_final
        ):
            # The member is certainly part of the cluster. On a follower or during a change this
            # would not be certain: the configuration that lists the member could still be replaced.
            return
        for known in members.values():
            if known.id != member.id and known.name == member.name:
                raise AlreadyExistsError(
                    f"--name: the cluster already has a control node {member.name!r}; if its disk "
                    f"was lost, remove it first: prismctl control-node rm {member.name}"
                )
            if known.id != member.id and known.raft_address == member.raft_address:
                raise AlreadyExistsError(
                    f"address {member.raft_address} belongs to control node {known.name!r}; if its "
                    f"disk was lost, remove it first: prismctl control-node rm {known.name}"
                )
        # A known member has changed its addresses.
        exists = member.id in members
        if not exists and len(members) >= VOTERS_MAX:
            raise WrongStateError(
                f"a cluster has at most {VOTERS_MAX} control nodes; remove one first"
            )
        used_version = max(self._replica.machine.command_version, common_version(core))
        if command_version < used_version:
            raise WrongStateError(
                f"{member.name} supports command version {command_version}, but this cluster uses "
                f"version {used_version}: start it with a newer release of prismd",
                reason="VERSION_MISMATCH",
            )
        if not exists:
            self._added_s[member.name] = time.monotonic()
        change = ConfigurationChange(update=(member,)) if exists else ConfigurationChange((member,))
        await self._run_change(lambda: self._driver.change_members(change))
        logger.info("member %s at %s has joined", member.name, member.raft_address)

    async def update_addresses(self, me: Member) -> None:
        """Record this member's current addresses in the configuration, if it is the only member.

        With other members this is not possible: they only know the old addresses, so this member
        must keep them.
        """
        while (known := self._own_entry()) is not None and known != me:
            if len(self._driver.configuration.members) > 1:
                logger.warning(
                    "the cluster knows this control node as --raft %s and --api %s, but it now "
                    "uses %s and %s: the other control nodes cannot reach it; start it with the "
                    "old addresses",
                    known.raft_address,
                    known.api_address,
                    me.raft_address,
                    me.api_address,
                )
                return
            if not self._driver.is_ready_leader:
                await self._driver.changed.wait()
                continue
            try:
                await self._run_change(
                    lambda: self._driver.change_members(ConfigurationChange(update=(me,)))
                )
            except PrismError as error:
                logger.warning("the new addresses are not saved yet: %s", error)
                await asyncio.sleep(_ADDRESS_RETRY_S)
            else:
                logger.info(
                    "saved the new addresses of %s: --raft %s, --api %s",
                    me.name,
                    me.raft_address,
                    me.api_address,
                )

    def _own_entry(self) -> Member | None:
        """Return this member's entry in the configuration, or None if it has none."""
        own = self._driver.core.config.id
        members = self._driver.configuration.members
        return next((member for member in members if member.id == own), None)

    async def add(self, raft_address: str) -> Member:
        """Add the node that waits to join at `raft_address`; return it as a member.

        The request also tells the node this cluster's address, so that it can join by itself.

        Raises:
            WrongStateError: No node answers, or it belongs to another cluster.
        """
        stub = raft_pb2_grpc.RaftServiceStub(self._pool.get(raft_address))
        request = raft_pb2.DiscoverRequest()
        if (own := self._own_entry()) is not None:
            request.member.CopyFrom(wire.encode_member(own))
            request.cluster_id = self._cluster_id
        try:
            answer = await stub.Discover(request, timeout=_DISCOVER_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            raise WrongStateError(
                f"raft_address: no node answers at {raft_address} "
                f"({from_rpc_error(error).message}); start the new node first: "
                "prismd --join=… --name=…"
            ) from None
        member = wire.decode_member(answer.member)
        known = {m.id for m in self._driver.configuration.members}
        if answer.cluster_id and member.id not in known:
            raise WrongStateError(
                f"raft_address: {member.name} at {raft_address} belongs to cluster "
                f"{answer.cluster_id}; start it with an empty --data-dir"
            )
        await self.join(member, answer.command_version)
        return member

    async def remove(self, reference: str) -> None:
        """Remove a member by id or name. This member can remove itself.

        Raises:
            NotFoundError: There is no such member.
            WrongStateError: It is the last voter, or the others would not be a majority. Or the
                call is a retry, and the member has joined after its first attempt.
        """
        member = self.find(reference)
        added_s = self._added_s.get(reference)
        if added_s is not None and caller.is_after_first_attempt(added_s):
            raise newer_than_call(f"control node {member.name}")
        change = ConfigurationChange(remove=(member.id,))
        await self._run_change(lambda: self._driver.change_members(change))
        logger.info("member %s was removed", member.name)

    async def transfer(self, reference: str) -> MemberId:
        """Transfer leadership to another voter and return its id.

        Args:
            reference: Id or name of the voter; empty to choose the most up-to-date one.

        Raises:
            NotFoundError: There is no such member.
            WrongStateError: There is no other voter, or it did not become the leader.
        """
        successor = self.find(reference) if reference else most_up_to_date_voter(self._driver.core)
        if successor is None:
            raise WrongStateError(
                "control_node: there is no other voter that could become the leader"
            )
        if not await self._run_change(lambda: self._driver.transfer_leadership(successor.id)):
            raise WrongStateError(
                f"{successor.name} did not become the leader; `prismctl control-node ls` shows the "
                "current one",
                reason="TRANSFER_FAILED",
                retry_after_s=1.0,
            )
        return successor.id

    def is_me(self, member: Member) -> bool:
        """Return whether a member is this control node."""
        return member.id == self._driver.core.config.id

    def find(self, reference: str) -> Member:
        """Return a member by id or name.

        Raises:
            NotFoundError: There is no such member.
        """
        for member in self._driver.configuration.members:
            if reference in (member.name, f"{member.id:016x}"):
                return member
        names = ", ".join(sorted(m.name for m in self._driver.configuration.members))
        raise NotFoundError(
            f"control_node: no control node {shorten(reference)}; the control nodes are: {names}",
            metadata={"resource": "control_node"},
        )

    async def _run_change(self, change: Callable[[], Awaitable[T]]) -> T:
        """Await `change()` with a timeout, and convert Raft errors to API errors."""
        try:
            async with asyncio.timeout(_CHANGE_TIMEOUT_S):
                return await change()
        except TimeoutError:
            raise DeadlineError(
                "the change has started but is not complete; see `prismctl control-node ls`"
            ) from None
        except raft_errors.NotLeaderError:
            leader = self._driver.leader
            raise NotLeaderError(
                "this control node is not the leader",
                retry_after_s=0.1,
                metadata={"leader": leader.raft_address} if leader else {},
            ) from None
        except raft_errors.InvalidRequestError as error:
            raise InvalidArgumentError(f"control_node: {error}", field="control_node") from None
        except raft_errors.NotReadyError as error:
            raise WrongStateError(
                f"not possible now: {error}", reason=_NOT_READY, retry_after_s=1.0
            ) from None


def common_version(core: Core) -> int:
    """Return the highest command version that all members can apply.

    0 if this member is not the leader, or until all other members have reported their versions.
    """
    if core.replication is None:
        return 0
    progress = core.replication.progress.items()
    others = (each.command_version for member, each in progress if member != core.config.id)
    return min([core.config.command_version, *others])


def most_up_to_date_voter(core: Core) -> Member | None:
    """Return the voter, other than this leader, that has the most log entries.

    Voters that respond come first: without new writes, a voter that is down has all entries too.
    None if this member is not the leader, or if there is no other voter.
    """
    if core.replication is None:
        return None
    progress = core.replication.progress
    voters = [
        member
        for member in core.configuration.members
        if member.id != core.config.id and member.id in core.configuration.voters
    ]

    def rank(member: Member) -> tuple[bool, int, MemberId]:
        known = progress[member.id]
        return known.ticks_since_contact <= core.config.election_ticks, known.match, member.id

    return max(voters, key=rank, default=None)
