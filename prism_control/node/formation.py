"""Forms a new cluster with other nodes, or joins a running one.

`raft.membership.formation` makes the decisions. This module does the I/O for it: it asks the peers
and saves the configuration that this node has accepted.
"""

import asyncio
import logging
import secrets
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final

import grpc.aio
import msgspec
from prism.raft.v1 import raft_pb2, raft_pb2_grpc

from prism_contract.errors import AlreadyExistsError, StartupError
from prism_contract.rpc import channels
from prism_contract.rpc.status import from_rpc_error
from prism_control.raft.membership import formation
from prism_control.raft.membership.configuration import bootstrap
from prism_control.raft.membership.formation import PeerView
from prism_control.raft.types import Configuration, Member
from prism_control.state import commands
from prism_control.storage.log import LogStore
from prism_control.storage.records import Formation
from prism_control.transport import wire

logger = logging.getLogger(__name__)

#: Pause between two attempts to form or join a cluster.
_RETRY_INTERVAL_S: Final = 0.2
#: A peer that needs longer counts as not answering in this attempt.
_CALL_TIMEOUT_S: Final = 1.0
#: Longer than the other calls: the leader answers Join when the change of members is committed.
_JOIN_TIMEOUT_S: Final = 12.0


def new_cluster_id() -> str:
    """Return a random cluster id."""
    return f"cl-{secrets.token_hex(8)}"


class ClusterFormation:
    """Brings a node without a cluster into one, and answers the Discover and Form calls of peers.

    Args:
        me: This member.
        expected: The number of members from --bootstrap-expect; 0 if this node forms no cluster.
        join: Raft addresses from --join.
        store: Saves the configuration that this node has accepted.
    """

    def __init__(self, me: Member, expected: int, join: Sequence[str], store: LogStore) -> None:
        self._me = me
        self._expected = expected
        self._join = join
        #: Raft address of a cluster member that contacted this node while it waited to join.
        self._inviter: list[str] = []
        self._store = store
        self._configuration: Callable[[], Configuration] = Configuration
        self._cluster_id = ""
        #: Why there is no cluster yet, as a message for operators.
        self.waiting_for = ""

    def cluster_started(self, cluster_id: str, configuration: Callable[[], Configuration]) -> None:
        """Tell peers from now on the current configuration of this member's cluster."""
        self._cluster_id = cluster_id
        self._configuration = configuration

    def handle_discover(self, request: raft_pb2.DiscoverRequest) -> raft_pb2.DiscoverResponse:
        """Return who this member is, and its cluster if it has one.

        A member of a cluster calls this for `prismctl control-node add`. If this node is waiting to
        join, it then sends its Join requests to that member too.
        """
        cluster_id = self._cluster_id
        if not cluster_id and (identity := self._store.identity) is not None:
            # A member that still loads its state must not look like a new one.
            cluster_id = identity.cluster_id
        if request.cluster_id and not cluster_id:
            self._inviter = [request.member.raft_address]
        return raft_pb2.DiscoverResponse(
            member=wire.encode_member(self._me),
            cluster_id=cluster_id,
            bootstrap_expect=self._expected,
            configuration=wire.encode_configuration(self._configuration()),
            command_version=commands.VERSION,
        )

    def handle_form(self, request: raft_pb2.FormRequest) -> raft_pb2.FormResponse:
        """Accept a proposed first configuration and save it, or return the reason for refusing."""
        identity = self._store.identity
        if identity is not None and identity.cluster_id:
            return raft_pb2.FormResponse(
                reason=f"it already belongs to cluster {identity.cluster_id}"
            )
        configuration = wire.decode_configuration(request.configuration)
        reason = formation.refusal_reason(
            self._me.id, self._expected, configuration, request.proposer, self._accepted()
        )
        if not reason:
            self._accept(request.cluster_id, configuration)
        return raft_pb2.FormResponse(accepted=not reason, reason=reason or "")

    async def form_cluster(self) -> None:
        """Form a cluster with the expected number of members; return once it is formed."""
        await self._repeat(self._try_to_form)

    async def join_cluster(self) -> None:
        """Join a running cluster; return once it has added this member, at first as a learner.

        Raises:
            StartupError: The cluster has a member with the same name or address.
        """
        await self._repeat(self._try_to_join)

    async def _repeat(self, attempt: Callable[[channels.ChannelPool], Awaitable[bool]]) -> None:
        pool = channels.ChannelPool()
        try:
            while not await attempt(pool):  # noqa: ASYNC110 - it polls the peers
                await asyncio.sleep(_RETRY_INTERVAL_S)
        finally:
            await pool.close()

    async def _try_to_join(self, pool: channels.ChannelPool) -> bool:
        """Send a Join request to each known address, until one succeeds."""
        request = raft_pb2.JoinRequest(
            member=wire.encode_member(self._me), command_version=commands.VERSION
        )
        addresses = [a for a in (*self._join, *self._inviter) if a != self._me.raft_address]
        problem = "--join names no other control node"
        for address in addresses:
            stub = raft_pb2_grpc.RaftServiceStub(pool.get(address))
            try:
                answer = await stub.Join(request, timeout=_JOIN_TIMEOUT_S)
            except grpc.aio.AioRpcError as error:
                remote = from_rpc_error(error)
                if remote.reason == AlreadyExistsError.reason:
                    raise StartupError(f"--join: {address}: {remote.message}") from None
                leader = remote.metadata.get("leader", "")
                if leader and leader not in addresses:
                    addresses.append(leader)
                problem = f"{address}: {remote.message}"
                continue
            self._store.join(answer.cluster_id)
            logger.info("joined cluster %s through %s", answer.cluster_id, address)
            return True
        self._report_waiting(problem)
        return False

    async def check_cluster(self, cluster_id: str) -> None:
        """Check that the peers of --join belong to the same cluster as this data directory.

        Peers that do not answer are ignored, because the whole cluster may be starting.

        Args:
            cluster_id: Cluster of this data directory.

        Raises:
            StartupError: A peer belongs to another cluster.
        """
        pool = channels.ChannelPool()
        try:
            peers = await self._discover_peers(pool)
        finally:
            await pool.close()
        for peer in peers:
            if peer.cluster_id not in ("", cluster_id) and peer.member.id != self._me.id:
                raise StartupError(
                    f"--data-dir belongs to cluster {cluster_id}, but the --join peer "
                    f"{peer.member.name} at {peer.member.raft_address} belongs to cluster "
                    f"{peer.cluster_id}: use the data directory of that cluster, or correct --join"
                )
        members = [peer.configuration.ids() for peer in peers if peer.member.id != self._me.id]
        if any(members) and not any(self._me.id in each for each in members):
            logger.warning(
                "the others do not know this control node; if it was removed, it can "
                "only join again with an empty --data-dir"
            )

    async def _try_to_form(self, pool: channels.ChannelPool) -> bool:
        """Ask all peers once and take the next step; return whether the cluster is formed."""
        peers = await self._discover_peers(pool)
        if self._store.formation is not None:
            # A peer that still loads its state cannot tell whether this node is a member.
            peers = [peer for peer in peers if peer.configuration.members or not peer.cluster_id]
        decision = formation.decide(self._me, self._expected, peers, self._accepted())
        match decision:
            case formation.Start():
                accepted = self._store.formation
                known = accepted is not None and accepted.cluster_id == decision.cluster_id
                # All members must write the same first entry. The peers may have changed their
                # configuration since then, so use the configuration that this node has accepted.
                first = self._accepted() if known else decision.configuration
                self._start(decision.cluster_id, first)
                return True
            case formation.Propose():
                return await self._propose(pool, decision.configuration)
            case formation.Join():
                try:
                    return await self._try_to_join(pool)
                except StartupError as error:
                    # This node has lost its disk. It joins as soon as its old member is removed.
                    self._report_waiting(error.message)
            case formation.Wait():
                self._report_waiting(decision.reason)
        return False

    def _report_waiting(self, reason: str) -> None:
        if reason != self.waiting_for:
            logger.info("no cluster yet: %s", reason)
        self.waiting_for = reason

    async def _discover_peers(self, pool: channels.ChannelPool) -> Iterable[PeerView]:
        """Return the answers of the --join peers that can be reached."""
        request = raft_pb2.DiscoverRequest(
            member=wire.encode_member(self._me), cluster_id=self._cluster_id
        )

        async def ask(address: str) -> PeerView | None:
            stub = raft_pb2_grpc.RaftServiceStub(pool.get(address))
            try:
                answer = await stub.Discover(request, timeout=_CALL_TIMEOUT_S)
            except grpc.aio.AioRpcError as error:
                logger.debug("peer at %s does not answer: %s", address, error.details())
                return None
            return PeerView(
                wire.decode_member(answer.member),
                answer.cluster_id,
                answer.bootstrap_expect,
                wire.decode_configuration(answer.configuration),
            )

        answers = await asyncio.gather(*(ask(address) for address in self._join))
        return [answer for answer in answers if answer is not None]

    def _accepted(self) -> Configuration:
        """Return the first configuration that this member has accepted; empty if there is none."""
        accepted = self._store.formation
        if accepted is None:
            return Configuration()
        return msgspec.msgpack.decode(accepted.configuration, type=Configuration)

    async def _propose(self, pool: channels.ChannelPool, configuration: Configuration) -> bool:
        """Propose a first configuration to its members, and start it if all of them accept."""
        accepted = self._store.formation
        encoded = msgspec.msgpack.encode(configuration)
        # An interrupted proposal continues with the same cluster id.
        is_same_proposal = accepted is not None and accepted.configuration == encoded
        cluster_id = accepted.cluster_id if accepted and is_same_proposal else new_cluster_id()
        self._accept(cluster_id, configuration)
        request = raft_pb2.FormRequest(
            cluster_id=cluster_id,
            configuration=wire.encode_configuration(configuration),
            proposer=self._me.id,
        )
        for member in configuration.members:
            if member.id == self._me.id:
                continue
            stub = raft_pb2_grpc.RaftServiceStub(pool.get(member.raft_address))
            try:
                answer = await stub.Form(request, timeout=_CALL_TIMEOUT_S)
            except grpc.aio.AioRpcError as error:
                self._report_waiting(f"{member.name} does not answer: {error.details()}")
                return False
            if not answer.accepted:
                self._report_waiting(f"{member.name} refuses: {answer.reason}")
                return False
        current = self._store.formation
        if current is None or current.cluster_id != cluster_id:
            # Meanwhile this member has accepted another member's proposal.
            return False
        self._start(cluster_id, configuration)
        return True

    def _accept(self, cluster_id: str, configuration: Configuration) -> None:
        encoded = msgspec.msgpack.encode(configuration)
        wanted = Formation(cluster_id, encoded)
        if self._store.formation != wanted:
            self._store.set_formation(wanted)

    def _start(self, cluster_id: str, configuration: Configuration) -> None:
        hard_state, entry = bootstrap(configuration)
        self._store.bootstrap(cluster_id, hard_state, entry)
        self._cluster_id = cluster_id
        self._configuration = lambda: configuration
        logger.info(
            "formed cluster %s with %s",
            cluster_id,
            ", ".join(member.name for member in configuration.members),
        )
