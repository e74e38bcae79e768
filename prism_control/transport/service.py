"""RaftService: the gRPC service that the other members call on the --raft port."""

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any

import grpc.aio
from prism.raft.v1 import raft_pb2, raft_pb2_grpc

from prism_contract.errors import InvalidArgumentError, WrongStateError
from prism_control.raft.errors import CorruptEntryError
from prism_control.raft.types import Member, MemberId, Message
from prism_control.storage.snapshots import SnapshotStore
from prism_control.transport import wire
from prism_control.transport.peers import PROTOCOL_VERSION
from prism_control.transport.snapshots import receive_snapshot, received_bytes

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class RaftHandlers:
    """Identity and callbacks of a member, for `RaftServicer`.

    Attributes:
        cluster_id: Cluster that this member belongs to.
        me: Id of this member.
        receive: Takes the Raft messages of a peer.
        peer_connected: Called when a peer has opened a stream.
        peer_disconnected: Called when that stream has ended.
        join: Adds a new member that knows commands up to the given version; on the leader.
        record_contact: Called with the sender of each message.
        record_clock: Called with the sender of each message, and with its wall clock.
        record_secrets_keys: Called with the sender of each stream, and with the ids of its keys for
            secrets.
        add_generated_keys: Called with keys for secrets, before the messages that need them.
        record_errors: Called with the sender of each message, and with its errors about its peers.
        record_domain: Called with the sender of each stream, and with its machine and its zone.
        snapshots: Where received snapshots are written.
        given_up: Members that were lost when this cluster was recovered. They are refused.
    """

    cluster_id: str
    me: MemberId
    receive: Callable[[Sequence[Message]], None]
    peer_connected: Callable[[Member], None]
    peer_disconnected: Callable[[MemberId], None]
    join: Callable[[Member, int], Awaitable[None]]
    record_contact: Callable[[MemberId], None]
    record_clock: Callable[[MemberId, int], None]
    snapshots: SnapshotStore
    given_up: frozenset[MemberId] = frozenset()
    record_secrets_keys: Callable[[MemberId, Sequence[str]], None] = lambda _, _ids: None
    add_generated_keys: Callable[[Sequence[bytes]], None] = lambda _: None
    record_errors: Callable[[MemberId, Sequence[raft_pb2.PeerError]], None] = lambda _, _all: None
    record_domain: Callable[[MemberId, str, str], None] = lambda *_: None


class RaftServicer(raft_pb2_grpc.RaftServiceServicer):
    """Checks the sender of each call and forwards the messages.

    Until `start`, only Discover and Form work, because this member belongs to no cluster yet.

    Args:
        discover: Handles Discover.
        form: Handles Form.
    """

    def __init__(
        self,
        discover: Callable[[raft_pb2.DiscoverRequest], raft_pb2.DiscoverResponse],
        form: Callable[[raft_pb2.FormRequest], raft_pb2.FormResponse],
    ) -> None:
        self._discover = discover
        self._form = form
        self._handlers: RaftHandlers | None = None

    def start(self, handlers: RaftHandlers) -> None:
        """Start to accept Raft messages; called once this member belongs to a cluster."""
        self._handlers = handlers

    async def Exchange(
        self,
        request_iterator: AsyncIterator[raft_pb2.ExchangeRequest],
        context: grpc.aio.ServicerContext[Any, Any],
    ) -> AsyncIterator[raft_pb2.ExchangeResponse]:
        """Receive messages from one peer until its stream ends."""
        first = await anext(request_iterator, None)
        if first is None:
            return
        handlers, sender = self._check_hello(first.hello)
        handlers.record_secrets_keys(sender, first.hello.secrets_key_ids)
        handlers.record_domain(sender, first.hello.machine, first.hello.zone)
        handlers.peer_connected(wire.decode_member(first.hello.member))
        try:
            yield raft_pb2.ExchangeResponse(member_id=handlers.me)
            async for request in request_iterator:
                handlers.record_contact(sender)
                handlers.record_clock(sender, request.time_ms)
                handlers.record_errors(sender, request.peer_errors)
                if request.generated_keys:
                    handlers.add_generated_keys(request.generated_keys)
                handlers.receive(_decode(request, sender, handlers.me))
        finally:
            handlers.peer_disconnected(sender)

    async def InstallSnapshot(
        self,
        request_iterator: AsyncIterator[raft_pb2.InstallSnapshotRequest],
        context: grpc.aio.ServicerContext[Any, Any],
    ) -> raft_pb2.InstallSnapshotResponse:
        """Receive a snapshot from the leader."""
        handlers = self._require_handlers()
        request = await receive_snapshot(
            request_iterator,
            handlers.snapshots,
            lambda hello: self._check_hello(hello)[1],
            handlers.me,
        )
        handlers.record_contact(request.sender)
        handlers.receive([request])
        return raft_pb2.InstallSnapshotResponse(index=request.meta.index)

    async def GetSnapshotOffset(
        self,
        request: raft_pb2.GetSnapshotOffsetRequest,
        context: grpc.aio.ServicerContext[Any, Any],
    ) -> raft_pb2.GetSnapshotOffsetResponse:
        """Return how many bytes of a snapshot this member has already received."""
        handlers, _ = self._check_hello(request.hello)
        offset = received_bytes(request, handlers.snapshots)
        return raft_pb2.GetSnapshotOffsetResponse(offset=offset)

    async def Discover(
        self, request: raft_pb2.DiscoverRequest, context: grpc.aio.ServicerContext[Any, Any]
    ) -> raft_pb2.DiscoverResponse:
        """Return this member's identity, its cluster and its configuration."""
        return self._discover(request)

    async def Form(
        self, request: raft_pb2.FormRequest, context: grpc.aio.ServicerContext[Any, Any]
    ) -> raft_pb2.FormResponse:
        """Accept or refuse the first configuration of a new cluster."""
        return self._form(request)

    async def Join(
        self, request: raft_pb2.JoinRequest, context: grpc.aio.ServicerContext[Any, Any]
    ) -> raft_pb2.JoinResponse:
        """Add a new member to the cluster."""
        handlers = self._require_handlers()
        member = wire.decode_member(request.member)
        if not member.id or not member.name or not member.raft_address:
            raise InvalidArgumentError("member: needs an id, a name and addresses", field="member")
        await handlers.join(member, request.command_version)
        return raft_pb2.JoinResponse(cluster_id=handlers.cluster_id)

    def _require_handlers(self) -> RaftHandlers:
        if self._handlers is None:
            raise WrongStateError("this member does not belong to a cluster yet")
        return self._handlers

    def _check_hello(self, hello: raft_pb2.Hello) -> tuple[RaftHandlers, MemberId]:
        """Check that the sender may send Raft messages to this member; return the sender's id.

        Raises:
            WrongStateError: The cluster, the receiver or the protocol version is wrong, or the
                sender was given up.
        """
        handlers = self._require_handlers()
        if hello.version != PROTOCOL_VERSION:
            raise WrongStateError(
                f"Raft protocol version {hello.version} is not supported; this member uses version "
                f"{PROTOCOL_VERSION}: run compatible releases of prismd",
                reason="VERSION_MISMATCH",
            )
        if hello.cluster_id != handlers.cluster_id:
            raise WrongStateError(
                f"cluster {hello.cluster_id or '(none)'} is not this member's cluster "
                f"{handlers.cluster_id}: check that --data-dir is not that of another cluster",
                reason="CLUSTER_MISMATCH",
            )
        if hello.member.id != hello.sender or not hello.member.raft_address:
            raise InvalidArgumentError("hello.member: needs the sender's id and address")
        if hello.receiver != handlers.me:
            raise WrongStateError(
                f"the message is for member {hello.receiver:016x}, but this is member "
                f"{handlers.me:016x}: check whether its --data-dir was replaced",
                reason="MEMBER_MISMATCH",
            )
        if hello.sender in handlers.given_up:
            raise WrongStateError(
                f"member {hello.member.name} was given up when this cluster was recovered: start "
                "it with an empty --data-dir and --join to add it again",
                reason="GIVEN_UP",
            )
        # The sender need not be in this member's configuration: that may be outdated, and then only
        # the sender can update it. Pre-vote and the leader lease keep a removed member from causing
        # elections.
        return handlers, hello.sender


def _decode(request: raft_pb2.ExchangeRequest, sender: MemberId, me: MemberId) -> list[Message]:
    """Return the messages of a request, without those of types that this version does not know.

    Raises:
        InvalidArgumentError: A log entry is corrupt. The whole request is dropped and the stream
            ends; the sender sends the missing entries again on a new stream.
    """
    try:
        decoded = [wire.decode_message(message, sender, me) for message in request.messages]
    except CorruptEntryError as error:
        logger.error("dropped a message from member %016x: %s", sender, error)
        raise InvalidArgumentError(str(error), reason="CORRUPT_ENTRY") from None
    return [message for message in decoded if message is not None]
