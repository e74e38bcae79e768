"""The message streams between members: queues, reconnects and refusals."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from unittest import mock

import grpc
import grpc.aio
import pytest
from prism.raft.v1 import raft_pb2

from prism_control.raft import entry_codec
from prism_control.raft.types import (
    AppendRequest,
    Configuration,
    Entry,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    Member,
)
from prism_control.transport.errors import Cause
from prism_control.transport.peers import PeerLink, Transport
from tests.rigs.waiting import until
from tests.unit.control.transport.peer import Peer

ME = Member(1, "n1", "127.0.0.1:1", "")


class Harness:
    """A transport with one peer; it records the calls of its callbacks."""

    def __init__(self, peer: Peer) -> None:
        self.peer = peer
        self.unreachable: list[int] = []
        self.disconnected: list[int] = []
        self.transport = Transport(
            "cl", ME, self.unreachable.append, self.disconnected.append, lambda *request: None
        )

    @property
    def configuration(self) -> Configuration:
        other = Member(2, "n2", str(self.peer.address), "")
        return Configuration((1, 2), members=(ME, other))

    async def until_connected(self) -> None:
        await until(lambda: self.transport.is_connected(2))


@pytest.fixture
async def harness(tmp_path: Path) -> AsyncIterator[Harness]:
    peer = Peer(tmp_path)
    await peer.start()
    made = Harness(peer)
    task = asyncio.get_running_loop().create_task(made.transport.run(made.configuration))
    await asyncio.sleep(0)
    yield made
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    await peer.stop()


async def test_largest_entry_arrives(harness: Harness) -> None:
    """If a peer refused an entry for its size, replication to it would stop for good."""
    await harness.until_connected()
    entries = tuple(
        Entry(index, 1, EntryKind.NORMAL, bytes(size))
        for index, size in enumerate((10, 12 * 2**20, 10, 3 * 2**20), 1)
    )
    sent = [
        AppendRequest(
            sender=1,
            receiver=2,
            term=3,
            previous_index=entry.index - 1,
            previous_term=1,
            entries=(entry,),
            commit=0,
        )
        for entry in entries
    ]
    harness.transport.send(sent)
    await until(lambda: len(harness.peer.received) == 4)
    assert harness.peer.received == sent


async def test_message_with_a_corrupt_entry_is_dropped_and_ends_the_stream(
    harness: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    await harness.until_connected()
    good = Entry(1, 1, EntryKind.NORMAL, b"good")
    damaged = bytearray(entry_codec.encode(Entry(2, 1, EntryKind.NORMAL, b"bad")))
    damaged[-1] ^= 1
    bad = Entry(2, 1, EntryKind.NORMAL, b"bad", bytes(damaged))
    harness.transport.send(
        [
            AppendRequest(
                sender=1,
                receiver=2,
                term=3,
                previous_index=0,
                previous_term=0,
                entries=(good, bad),
                commit=0,
            )
        ]
    )
    await until(lambda: harness.disconnected == [2])
    assert harness.peer.received == []
    logged = [record for record in caplog.records if "entry 2 is corrupt" in record.getMessage()]
    assert "dropped a message" in logged[0].getMessage()
    assert not any(record.exc_info for record in caplog.records)
    # The stream reconnects, and a resent message arrives.
    await harness.until_connected()
    again = AppendRequest(
        sender=1, receiver=2, term=3, previous_index=0, previous_term=0, entries=(good,), commit=0
    )
    harness.transport.send([again])
    await until(lambda: harness.peer.received == [again])


async def test_link_reconnects_and_reports_lost_messages(harness: Harness) -> None:
    await harness.until_connected()
    harness.unreachable.clear()
    await harness.peer.stop()
    await until(lambda: not harness.transport.is_connected(2))
    # Failed attempts to reconnect are not reported as disconnects.
    await until(lambda: len(harness.unreachable) >= 3)
    assert set(harness.unreachable) == {2}
    assert harness.disconnected == [2]
    harness.unreachable.clear()
    harness.transport.send([HeartbeatReply(1, 2, 3)])
    assert harness.unreachable == [2]
    await harness.peer.start()
    await harness.until_connected()
    harness.transport.send([HeartbeatReply(1, 2, 4)])
    await until(lambda: harness.peer.received == [HeartbeatReply(1, 2, 4)])


async def test_refusal_is_logged_once_and_shown_in_the_status(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("prism_contract.limits.RECONNECT_MIN_S", 0.01)
    peer = Peer(tmp_path)
    peer.cluster_id = "other"
    await peer.start()
    harness = Harness(peer)
    task = asyncio.get_running_loop().create_task(harness.transport.run(harness.configuration))
    await until(lambda: len(harness.unreachable) > 4)
    error = harness.transport.link_error(2)
    assert error is not None
    assert error.cause is Cause.REJECTED
    assert "is not this member's cluster other" in error.text
    assert len([r for r in caplog.records if "refuses this member" in r.getMessage()]) == 1
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    await peer.stop()


async def test_links_follow_the_configuration(harness: Harness) -> None:
    await harness.until_connected()
    harness.transport.update(Configuration((1,), members=(ME,)))
    assert not harness.transport.is_connected(2)
    harness.transport.send([HeartbeatReply(1, 2, 3)])
    harness.transport.update(harness.configuration)
    await harness.until_connected()
    assert harness.peer.received == []


async def test_a_link_queues_a_limited_number_of_messages_and_one_heartbeat() -> None:
    lost: list[int] = []
    link = PeerLink(raft_pb2.Hello(sender=1, receiver=2), "127.0.0.1:1", lost.append, lost.append)
    link.connected = True
    for commit in range(2000):
        link.send(Heartbeat(1, 2, 3, commit))
    assert lost == []
    for _ in range(2000):
        link.send(HeartbeatReply(1, 2, 3))
    assert 0 < len(lost) < 2000


async def test_link_can_be_cancelled_while_its_stream_fails() -> None:
    entered = asyncio.Event()

    class Failing(PeerLink):
        async def _run_stream(self) -> None:
            async def fail() -> None:
                try:
                    await asyncio.Event().wait()
                finally:
                    none = grpc.aio.Metadata()
                    raise grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, none, none)

            try:
                async with asyncio.TaskGroup() as group:
                    group.create_task(fail())
                    await asyncio.sleep(0)
                    entered.set()
            except BaseExceptionGroup as group:
                raise group.exceptions[0] from None

    link = Failing(raft_pb2.Hello(receiver=2), "127.0.0.1:1", lambda _: None, lambda _: None)
    task = asyncio.get_running_loop().create_task(link.run())
    await entered.wait()
    task.cancel()
    done, _ = await asyncio.wait({task}, timeout=30)
    assert done
    assert task.cancelled()


async def test_pause_before_a_reconnect_is_short_again_after_each_connection() -> None:
    """The longest pause is as long as an election timeout."""
    pauses_s: list[float] = []
    timeout = asyncio.timeout

    def record_pause(delay_s: float) -> asyncio.Timeout:
        pauses_s.append(delay_s)
        return timeout(0)

    class Breaking(PeerLink):
        async def _run_stream(self) -> None:
            if len(pauses_s) == 6:
                raise asyncio.CancelledError
            self.connected = len(pauses_s) == 5
            none = grpc.aio.Metadata()
            raise grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, none, none)

    link = Breaking(raft_pb2.Hello(receiver=2), "127.0.0.1:1", lambda _: None, lambda _: None)
    with mock.patch("asyncio.timeout", record_pause), pytest.raises(asyncio.CancelledError):
        await link.run()
    assert pauses_s[4] >= 0.8
    assert pauses_s[5] < 0.2


async def test_new_member_answers_a_leader_whose_address_in_the_old_log_is_outdated(
    harness: Harness,
) -> None:
    """Without the answers, the leader would never send the entry with its new address."""
    harness.transport.update(Configuration())
    harness.transport.peer_connected(Member(2, "n2", str(harness.peer.address), ""))
    await harness.until_connected()
    outdated = Member(2, "n2", "127.0.0.1:2", "")
    harness.transport.update(Configuration((2,), members=(outdated,)))
    assert harness.transport.is_connected(2)
    harness.transport.send([HeartbeatReply(1, 2, 3)])
    await until(lambda: harness.peer.received == [HeartbeatReply(1, 2, 3)])
    # For a member that the configuration lists, the addresses in the configuration count.
    harness.transport.update(Configuration((1, 2), members=(ME, outdated)))
    assert not harness.transport.is_connected(2)
