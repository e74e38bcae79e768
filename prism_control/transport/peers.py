"""Sends Raft messages to the other members, over one long-lived gRPC stream to each."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final

import grpc.aio
from prism.raft.v1 import raft_pb2

from prism_contract import limits
from prism_contract.backoff import Backoff
from prism_contract.rpc.status import from_rpc_error
from prism_control.raft import entry_codec
from prism_control.raft.types import (
    AppendRequest,
    Configuration,
    Heartbeat,
    Member,
    MemberId,
    Message,
    SnapshotRequest,
)
from prism_control.transport import wire
from prism_control.transport.errors import Cause, PeerError, explain
from prism_daemon_base.cancellation import raise_if_cancelled
from prism_daemon_base.grpc_server.outgoing_stream import OutgoingStream, open_stream
from prism_daemon_base.notifier import Notifier

logger = logging.getLogger(__name__)

#: Sent in each `Hello`. A member refuses a peer with another version.
PROTOCOL_VERSION: Final = 1
#: Errors of a peer that an operator must fix. Retrying does not help.
_REFUSALS: Final = frozenset(
    {"CLUSTER_MISMATCH", "MEMBER_MISMATCH", "VERSION_MISMATCH", "GIVEN_UP"}
)

#: Twice the maximum number of members in a cluster.
_INCOMING_MAX: Final = 18
#: More than the core keeps in flight to one follower, so only a dead stream fills the queue.
_QUEUE_LENGTH_MAX: Final = 1024
#: More than the largest log entry. That is the registration of an agent with all its sandboxes,
#: plus the commands batched with it. If a peer refused a message for its size, replication to that
#: peer would stop for good.
RAFT_MESSAGE_BYTES_MAX: Final = 32 * 2**20
#: Much less than the maximum, so that heartbeats and votes do not wait long for their turn.
_BATCH_BYTES_MAX: Final = 2 * 2**20
#: At most an election timeout, because a member that comes back may be needed for a quorum.
_RECONNECT_MAX_S: Final = 1.0
_EXCHANGE: Final = "/prism.raft.v1.RaftService/Exchange"


class PeerLink:
    """The outgoing stream to one peer, with its send queue. It reconnects by itself.

    Args:
        hello: The first message on each stream; it identifies sender and receiver.
        address: host:port of the peer's --raft.
        unreachable: Called when messages to the peer were lost.
        disconnected: Called when an established stream has ended.
        peer_errors: Returns what each request reports about the peers of this member.
        generated_keys: Returns the keys for secrets that the peer needs before further messages.
    """

    def __init__(
        self,
        hello: raft_pb2.Hello,
        address: str,
        unreachable: Callable[[MemberId], None],
        disconnected: Callable[[MemberId], None],
        peer_errors: Callable[[], Sequence[raft_pb2.PeerError]] = tuple,
        generated_keys: Callable[[], tuple[bytes, ...]] = tuple,
    ) -> None:
        self._generated_keys = generated_keys
        #: The keys that the current stream has carried.
        self._sent_keys: tuple[bytes, ...] = ()
        self._peer_errors = peer_errors
        self._hello = hello
        self.address = address
        self._unreachable = unreachable
        self._disconnected = disconnected
        self._queue: deque[Message] = deque()
        self._heartbeat: Heartbeat | None = None
        self._wake = Notifier()
        self._stream: OutgoingStream | None = None
        self.connected = False
        self._reconnect = asyncio.Event()
        #: The error message if the peer refuses this member; else None.
        self._refusal: str | None = None
        #: Why the last attempt has failed, or the last stream has ended. Old while `connected`.
        self.error = PeerError(Cause.TIMEOUT, "the first attempt to connect has not ended")
        #: Monotonic time at which the last stream ended, or at which the link was created.
        self.ended_s = time.monotonic()
        #: The same for the streams that the peer opens to this member.
        self.incoming_ended_s = self.ended_s

    def send(self, message: Message) -> None:
        """Queue a message. A heartbeat replaces an older one that is still queued."""
        if isinstance(message, Heartbeat):
            self._heartbeat = message
        elif self.connected and len(self._queue) < _QUEUE_LENGTH_MAX:
            self._queue.append(message)
        else:
            self._unreachable(self._hello.receiver)

    def flush(self) -> None:
        """Send the queued messages now, or when the peer has read the earlier ones."""
        if self._stream is None:
            return
        while self._has_messages:
            if not self._stream.is_ready:
                self._wake.notify()
                return
            request = raft_pb2.ExchangeRequest(
                messages=self._take_batch(), time_ms=time.time_ns() // 1_000_000
            )
            if errors := self._peer_errors():
                request.peer_errors.extend(errors)
            if (keys := self._generated_keys()) != self._sent_keys:
                request.generated_keys.extend(keys)
                self._sent_keys = keys
            self._stream.write_now(request.SerializeToString())

    @property
    def _has_messages(self) -> bool:
        return bool(self._queue) or self._heartbeat is not None

    def reconnect_now(self) -> None:
        """Skip the pause before the next attempt to connect.

        Called when the peer has connected to this member, so it is reachable again. The peer may
        request a vote at once, and the reply needs this stream.
        """
        self._reconnect.set()

    async def run(self) -> None:
        """Connect, send messages, and reconnect after failures, until cancelled."""
        backoff = Backoff(longest_s=_RECONNECT_MAX_S)
        while True:
            self._reconnect.clear()
            try:
                await self._run_stream()
            except grpc.aio.AioRpcError as error:
                self._record_failure(error)
            except TimeoutError:
                self.error = PeerError(Cause.TIMEOUT, "it accepts connections, but does not answer")
            else:
                self.error = PeerError(Cause.CONNECTION, "it has ended the stream")
            finally:
                was_connected = self.connected
                self._reset()
            raise_if_cancelled()
            if was_connected:
                backoff.reset()
                self._disconnected(self._hello.receiver)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(backoff.next_s()):
                    await self._reconnect.wait()

    async def _run_stream(self) -> None:
        stream = await open_stream(self.address, _EXCHANGE, RAFT_MESSAGE_BYTES_MAX)
        try:
            await stream.write(raft_pb2.ExchangeRequest(hello=self._hello).SerializeToString())
            async with asyncio.timeout(limits.CONNECT_TIMEOUT_S):
                if await stream.read() is None:
                    return
            self._stream = stream
            self.connected = True
            self._refusal = None
            logger.info("connected to peer %016x at %s", self._hello.receiver, self.address)
            async with asyncio.TaskGroup() as tasks:
                writer = tasks.create_task(self._write(stream))
                # The peer sends nothing more, so this read returns when the stream ends.
                await stream.read()
                writer.cancel()
        except BaseExceptionGroup as group:
            raise group.exceptions[0] from None
        finally:
            stream.abort()

    async def _write(self, stream: OutgoingStream) -> None:
        """Send what `flush` could not send at once."""
        while True:
            if self._has_messages:
                await stream.wait_ready()
                self.flush()
            else:
                await self._wake.wait()

    def _take_batch(self) -> list[raft_pb2.RaftMessage]:
        """Remove the next messages from the queue and return them, the heartbeat first."""
        messages: list[raft_pb2.RaftMessage] = []
        if self._heartbeat is not None:
            messages.append(wire.encode_message(self._heartbeat))
            self._heartbeat = None
        size = 0
        while self._queue and size < _BATCH_BYTES_MAX:
            message = self._queue[0]
            if isinstance(message, AppendRequest):
                size += sum(len(entry_codec.encode(entry)) for entry in message.entries)
                if messages and size > _BATCH_BYTES_MAX:
                    break
            messages.append(wire.encode_message(self._queue.popleft()))
        return messages

    def _reset(self) -> None:
        if self.connected:
            self.ended_s = time.monotonic()
        self._stream = None
        self.connected = False
        self._sent_keys = ()
        self._heartbeat = None
        self._queue.clear()
        self._unreachable(self._hello.receiver)

    def _record_failure(self, error: grpc.aio.AioRpcError) -> None:
        self.error = explain(error)
        remote = from_rpc_error(error)
        if remote.reason in _REFUSALS:
            self.error = self.error._replace(cause=Cause.REJECTED)
            # Logged once, not at each attempt.
            if remote.message != self._refusal:
                logger.error("peer at %s refuses this member: %s", self.address, remote.message)
            self._refusal = remote.message
        elif self.connected:
            logger.warning(
                "connection to peer %016x at %s failed: %s",
                self._hello.receiver,
                self.address,
                error.details(),
            )


class Transport:
    """Keeps a `PeerLink` to each member of the cluster and sends the core's messages over them.

    Args:
        cluster_id: Sent in every hello.
        me: This member, with the addresses at which the others reach it.
        unreachable: Called with a peer's id when messages to it were lost.
        disconnected: Called with a peer's id when an established stream to it has ended.
        send_snapshot: Called when the core requests the transfer of a snapshot, with the peer's
            address; the address is empty if it is not known.
        secrets_key_ids: Sent in every hello.
        domain: The machine and the zone of this member. Sent in every hello.
        generated_keys: Returns the cluster's own keys for secrets. Only members get them.
    """

    def __init__(
        self,
        cluster_id: str,
        me: Member,
        unreachable: Callable[[MemberId], None],
        disconnected: Callable[[MemberId], None],
        send_snapshot: Callable[[SnapshotRequest, str], None],
        secrets_key_ids: Sequence[str] = (),
        domain: tuple[str, str] = ("", ""),
        generated_keys: Callable[[], tuple[bytes, ...]] = tuple,
    ) -> None:
        self._generated_keys = generated_keys
        self._machine, self._zone = domain
        self._secrets_key_ids = secrets_key_ids
        self._cluster_id = cluster_id
        self._me = me
        self._unreachable = unreachable
        self._disconnected = disconnected
        self._send_snapshot = send_snapshot
        self._links: dict[MemberId, tuple[PeerLink, asyncio.Task[None]]] = {}
        self._tasks: asyncio.TaskGroup | None = None
        self._members: dict[MemberId, Member] = {}
        #: Whether the configuration lists this member.
        self._is_member = False
        #: Peers that have a stream to this member. They may be missing from this member's
        #: configuration, if that is outdated. They still need replies, because only they can
        #: bring this member up to date.
        self._incoming: dict[MemberId, Member] = {}
        #: Number of streams from each of these peers. A peer that reconnects has two for a moment.
        self._incoming_streams: Counter[MemberId] = Counter()
        #: Monotonic time of the last message from each peer.
        self.last_contact: dict[MemberId, float] = {}
        #: What each request reports about the peers of this member.
        self.own_errors: Sequence[raft_pb2.PeerError] = ()
        #: For each peer with a stream to this member, what its last request has reported.
        self.reported_errors: dict[MemberId, dict[MemberId, str]] = {}

    async def run(self, configuration: Configuration) -> None:
        """Keep the streams open until cancelled."""
        try:
            async with asyncio.TaskGroup() as self._tasks:
                self.update(configuration)
                await asyncio.get_running_loop().create_future()
        finally:
            self._tasks = None

    def update(self, configuration: Configuration) -> None:
        """Open streams to new members, and close the streams to removed members."""
        self._members = {m.id: m for m in configuration.members if m.id != self._me.id}
        self._is_member = any(m.id == self._me.id for m in configuration.members)
        self._update_links()

    def peer_connected(self, member: Member) -> None:
        """Open a stream to a peer that has connected to this member, even a non-member."""
        if member.id in self._links:
            self._links[member.id][0].reconnect_now()
        if member.id not in self._incoming and len(self._incoming) >= _INCOMING_MAX:
            return
        self._incoming[member.id] = member
        self._incoming_streams[member.id] += 1
        self._update_links()

    def peer_disconnected(self, member_id: MemberId) -> None:
        """Record that a stream from a peer has ended; the peer may have opened a newer one."""
        self._incoming_streams[member_id] -= 1
        if self._incoming_streams[member_id] <= 0:
            del self._incoming_streams[member_id]
            self._incoming.pop(member_id, None)
            self.reported_errors.pop(member_id, None)
            if member_id in self._links:
                self._links[member_id][0].incoming_ended_s = time.monotonic()
            self._update_links()

    def _update_links(self) -> None:
        """Open and close links, so that there is one to each member and each incoming peer."""
        if self._tasks is None:
            return
        # A new member first receives configurations from before it joined. The leader may have had
        # another address then, so the address in its hello counts.
        wanted = self._incoming | self._members
        if not self._is_member:
            wanted |= self._incoming
        wanted.pop(self._me.id, None)
        for member_id, (link, task) in list(self._links.items()):
            member = wanted.get(member_id)
            if member is None or member.raft_address != link.address:
                task.cancel()
                del self._links[member_id]
        for member_id, member in wanted.items():
            if member_id not in self._links:
                link = PeerLink(
                    self.hello(member_id),
                    member.raft_address,
                    self._unreachable,
                    self._link_disconnected,
                    lambda: self.own_errors,
                    partial(self._keys_for, member_id),
                )
                self._links[member_id] = (link, self._tasks.create_task(link.run()))

    def _keys_for(self, member_id: MemberId) -> tuple[bytes, ...]:
        return self._generated_keys() if member_id in self._members else ()

    def hello(self, receiver: MemberId) -> raft_pb2.Hello:
        """Return the message that identifies this member to `receiver`."""
        return raft_pb2.Hello(
            version=PROTOCOL_VERSION,
            cluster_id=self._cluster_id,
            sender=self._me.id,
            receiver=receiver,
            member=wire.encode_member(self._me),
            secrets_key_ids=self._secrets_key_ids,
            machine=self._machine,
            zone=self._zone,
        )

    def send(self, messages: Iterable[Message]) -> None:
        """Send messages. Delivery is not guaranteed, which Raft allows."""
        links = set()
        for message in messages:
            entry = self._links.get(message.receiver)
            if isinstance(message, SnapshotRequest):
                # Called without an address too, so that the core gets a report of the failure.
                self._send_snapshot(message, entry[0].address if entry is not None else "")
            elif entry is not None:
                entry[0].send(message)
                links.add(entry[0])
        for link in links:
            link.flush()

    def is_connected(self, peer: MemberId) -> bool:
        """Whether the stream to a peer is established."""
        entry = self._links.get(peer)
        return entry is not None and entry[0].connected

    def broken_since_s(self, peer: MemberId) -> float | None:
        """Return the monotonic time since which a stream to or from a peer is missing, or None.

        A request and its reply use different streams, so two members need both.
        """
        entry = self._links.get(peer)
        if entry is None:
            return None
        link = entry[0]
        ends_s = [] if link.connected else [link.ended_s]
        if peer not in self._incoming_streams:
            ends_s.append(link.incoming_ended_s)
        return min(ends_s, default=None)

    def link_error(self, peer: MemberId) -> PeerError | None:
        """Return why there is no stream to a peer; None if there is one."""
        entry = self._links.get(peer)
        return None if entry is None or entry[0].connected else entry[0].error

    def record_errors(self, peer: MemberId, errors: Sequence[raft_pb2.PeerError]) -> None:
        """Record what a request of a peer reports about the other members."""
        # Each request calls this, and a loop over a repeated field is slow even if it is empty.
        self.reported_errors[peer] = {it.member_id: it.text for it in errors} if errors else {}

    def record_contact(self, peer: MemberId) -> None:
        """Record that a message from a peer has just arrived."""
        self.last_contact[peer] = time.monotonic()

    def _link_disconnected(self, peer: MemberId) -> None:
        # The peer was reachable until now. Without this, two followers, which send each other no
        # messages, would have no recent contact.
        self.record_contact(peer)
        self._disconnected(peer)
