"""The driver with a real core, log and state machine: proposals, reads, snapshots, disk errors."""

import asyncio
import errno
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from prometheus_client import CollectorRegistry

from prism_contract.errors import (
    NotLeaderError,
    OutcomeUnknownError,
    StoppingError,
)
from prism_control.batching.batcher import Batcher
from prism_control.batching.request_queue import BatchingSettings
from prism_control.driver.compaction import SnapshotPolicy
from prism_control.driver.driver import Driver
from prism_control.driver.interfaces import Disk
from prism_control.driver.replica import Replica
from prism_control.metrics import BatcherMetrics, RaftMetrics
from prism_control.raft.config import CoreConfig
from prism_control.raft.core import Core
from prism_control.raft.membership.change import ConfigurationChange
from prism_control.raft.membership.configuration import bootstrap
from prism_control.raft.types import (
    AppendReply,
    Configuration,
    Heartbeat,
    Member,
    Message,
    Role,
    TimeoutNow,
    VoteReply,
)
from prism_control.state.results import Result
from prism_control.storage.errors import DiskFullError, StorageError
from prism_control.storage.log import LogStore
from prism_control.storage.records import Identity
from prism_control.storage.snapshots import SnapshotStore
from tests.rigs.state_builders import create, with_env
from tests.rigs.waiting import until

SMALL = SnapshotPolicy(entries=20, trailing_entries=5)


class NoPeers:
    def send(self, messages: Iterable[Message]) -> None:
        """Drop the messages."""


class HangingDisk(Disk):
    """Writes only while `responds` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.responds = asyncio.Event()
        self.responds.set()

    async def run(self, function: Callable[..., Any], *args: Any) -> Any:
        await self.responds.wait()
        return await super().run(function, *args)


class Node:
    """One member. `open` creates its components from the data on disk, as a restart does."""

    def __init__(self, path: Path, voters: int = 1, policy: SnapshotPolicy | None = None) -> None:
        self.path = path
        path.mkdir(exist_ok=True)
        self.policy = policy
        members = tuple(Member(n, f"n{n}", f"h:{n}", f"a:{n}") for n in range(1, voters + 1))
        self.configuration = Configuration(tuple(range(1, voters + 1)), members=members)
        self.open()

    def open(self) -> None:
        self.store = LogStore(self.path / "log", lambda seconds: None)
        self.snapshots = SnapshotStore(self.path / "snapshots")
        if self.store.identity is None:
            self.store.set_identity(Identity(1, "n1"))
            self.store.bootstrap("cl", *bootstrap(self.configuration))
        stored = self.store.load()
        self.replica = Replica()
        if stored.snapshot.index:
            self.replica.restore(self.snapshots.read(stored.snapshot.index))()
        registry = CollectorRegistry()
        # No election timeout ends, however slow the machine is. A single voter needs none.
        self.core = Core(
            CoreConfig(1, 10_000, 1),
            random.Random(1),
            stored.hard_state,
            stored.snapshot,
            stored.entries,
        )
        self.batcher = Batcher(
            BatchingSettings(enabled=False),
            BatcherMetrics(registry),
            lambda: self.driver.wake(),
            lambda: True,
            lambda _: None,
            lambda: self.replica.machine,
        )
        self.disk = HangingDisk()
        self.driver = Driver(
            core=self.core,
            store=self.store,
            snapshots=self.snapshots,
            machine=self.replica,
            source=self.batcher,
            metrics=RaftMetrics(registry),
            policy=self.policy,
            disk=self.disk,
        )

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Driver]:
        task = asyncio.get_running_loop().create_task(self.driver.run(NoPeers()))
        try:
            async with asyncio.timeout(60):
                yield self.driver
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
            self.store.close()

    async def until_leader(self) -> None:
        while not self.driver.is_ready_leader:
            await self.driver.changed.wait()

    async def elect(self) -> None:
        """Make this member the leader of three: member 2 hands over to it, and follows it."""
        self.driver.receive(
            [Heartbeat(2, 1, 1, 0), TimeoutNow(2, 1, 1), VoteReply(2, 1, 2, False, granted=True)]
        )
        await until(lambda: self.core.role is Role.LEADER)
        self.driver.receive([AppendReply(2, 1, 2, False, self.core.log.last_index)])
        await self.until_leader()

    async def create(self, name: str) -> Result:
        return await self.batcher.submit(create(f"sb-{name}", name=name))


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path / "n1", policy=SMALL)


async def test_snapshots_compact_the_log_and_restarts_load_them(node: Node) -> None:
    async with node.running():
        await node.until_leader()
        for number in range(100):
            await node.create(f"s{number}")
        # Wait until no further snapshot is due, so that the restart finds this one.
        await until(
            lambda: (
                node.core.log.base_index == node.core.snapshot.index - SMALL.trailing_entries
                and node.core.applied_index - node.core.snapshot.index < SMALL.entries
            )
        )
        before = node.replica.machine.snapshot_view()
        snapshot = node.core.snapshot
        assert node.driver.snapshot_bytes > 0
        directory = node.path / "snapshots"
        newest = node.snapshots.file(snapshot.index)
        await until(lambda: list(directory.iterdir()) == [newest])
    node.open()
    assert node.core.snapshot == snapshot
    assert node.core.log.base_index >= snapshot.index - SMALL.trailing_entries
    async with node.running():
        await node.driver.read_barrier()
        assert node.replica.machine.snapshot_view() == before
        assert node.replica.machine.sandbox_count == 100


async def test_trailing_entries_are_limited_in_bytes(tmp_path: Path) -> None:
    policy = SnapshotPolicy(10_000, size_bytes=5000, trailing_entries=2000, trailing_bytes=3000)
    node = Node(tmp_path / "n1", policy=policy)
    async with node.running():
        await node.until_leader()
        for number in range(150):
            await node.create(f"s{number}")
        await until(lambda: node.core.log.base_index > 0)
        kept = node.core.log.slice(node.core.log.base_index + 1, node.core.snapshot.index)
        assert 0 < sum(len(entry.data) for entry in kept) <= 3000


async def test_a_large_state_is_saved_less_often(tmp_path: Path) -> None:
    node = Node(tmp_path / "n1", policy=SnapshotPolicy(size_bytes=1000))
    async with node.running() as driver:
        await node.until_leader()
        await node.batcher.submit(create("large", for_agent=with_env(60_000)))
        await until(lambda: node.core.snapshot.index > 1)
        saved = node.core.snapshot.index
        with mock.patch.object(node.replica, "snapshot", wraps=node.replica.snapshot) as snapshot:
            for number in range(50):
                await node.create(f"s{number}")
            await driver.read_barrier()
        assert not snapshot.called
        await node.batcher.submit(create("half", for_agent=with_env(30_000)))
        await until(lambda: node.core.snapshot.index > saved)


async def test_the_core_gets_input_while_many_entries_are_applied(tmp_path: Path) -> None:
    """Such as ticks: without them, a busy leader sends no heartbeats and loses its role."""
    node = Node(tmp_path / "n1")
    applied = list[int]()
    async with node.running():
        await node.until_leader()
        node.replica.listener = lambda _: applied.append(node.core.applied_index)
        large = with_env(60_000)
        await node.batcher.submit_all([(create(f"s{n}", for_agent=large), 1) for n in range(20)])
    assert max(Counter(applied).values()) <= 5


async def test_entries_get_as_much_time_as_the_calls_of_a_busy_member(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each entry takes 11 ms, and each iteration of the event loop 100 ms."""
    node = Node(tmp_path / "n1")
    async with node.running():
        await node.until_leader()
        for number in range(40):
            await node.batcher.submit(create(f"s{number}"))
    spent_s = Counter[str]()
    clock = mock.Mock(monotonic=time.monotonic, perf_counter=spent_s.total)
    monkeypatch.setattr("prism_control.driver.driver.time", clock)
    node = Node(tmp_path / "n1")
    calls_s = list[float]()

    def apply(_: object) -> None:
        spent_s["entries"] += 0.011
        calls_s.append(spent_s["calls"])

    node.replica.listener = apply
    async with node.running():
        while len(calls_s) < 40:
            spent_s["calls"] += 0.1
            await asyncio.sleep(0)
    assert len(set(calls_s)) <= 8


# ── Disk errors ──────────────────────────────────────────────────────────────────────────────────


class FullDisk:
    """Makes a real store report a full disk while `full` is true."""

    def __init__(self, store: LogStore, monkeypatch: pytest.MonkeyPatch) -> None:
        self.full = False
        self.refused = 0
        persist = store.persist

        def persist_or_refuse(*arguments: object) -> None:
            if self.full:
                self.refused += 1
                raise DiskFullError
            persist(*arguments)  # type: ignore[arg-type]

        monkeypatch.setattr(store, "persist", persist_or_refuse)


async def test_full_disk_fails_waiting_callers_and_loses_no_entry(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = FullDisk(node.store, monkeypatch)
    async with node.running():
        await node.until_leader()
        await node.create("before")
        disk.full = True
        with pytest.raises(OutcomeUnknownError) as caught:
            await node.create("meanwhile")
        assert caught.value.retry_after_s
        assert node.driver.disk_full
        await until(lambda: disk.refused >= 2)
        disk.full = False
        await node.create("after")
        assert not node.driver.disk_full
        # The write with the unknown outcome has been committed after all.
        assert node.replica.machine.sandbox("meanwhile") is not None
    node.open()
    async with node.running():
        await node.driver.read_barrier()
        assert node.replica.machine.sandbox_count == 3


async def test_no_entry_is_written_before_the_keys_that_it_needs(node: Node) -> None:
    async with node.running():
        await node.until_leader()
        node.driver.before_write = mock.Mock(side_effect=OSError(errno.ENOSPC, "full"))
        with pytest.raises(OutcomeUnknownError):
            await node.create("meanwhile")
        assert node.replica.machine.sandbox_count == 0
        node.driver.before_write = mock.Mock()
        await node.create("after")
        assert node.replica.machine.sandbox_count == 2


async def test_member_goes_on_after_a_failed_snapshot(node: Node) -> None:
    (node.path / "snapshots").rmdir()
    async with node.running():
        await node.until_leader()
        for number in range(3 * SMALL.entries):
            await node.create(f"s{number}")
        assert node.core.snapshot.index == 0


async def test_disk_error_stops_the_member_and_fails_all_callers(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*arguments: object) -> None:
        raise StorageError("input/output error")

    run = asyncio.get_running_loop().create_task(node.driver.run(NoPeers()))
    async with asyncio.timeout(60):
        await node.until_leader()
        monkeypatch.setattr(node.store, "persist", fail)
        waiting = asyncio.get_running_loop().create_task(node.create("a"))
        read = asyncio.get_running_loop().create_task(node.driver.read_barrier())
        with pytest.raises(BaseExceptionGroup) as caught:
            await run
        assert caught.group_contains(StorageError)
        with pytest.raises(OutcomeUnknownError):
            await waiting
        await asyncio.gather(read, return_exceptions=True)
        with pytest.raises(StoppingError):
            await node.driver.read_barrier()
    node.store.close()


# ── Changes of leader ────────────────────────────────────────────────────────────────────────────


async def test_losing_leadership_fails_pending_writes_as_unknown(tmp_path: Path) -> None:
    node = Node(tmp_path / "n1", voters=3)
    async with node.running() as driver:
        await node.elect()
        waiting = asyncio.get_running_loop().create_task(node.create("a"))
        await until(lambda: node.core.log.last_index > node.core.commit)
        driver.receive([Heartbeat(3, 1, 3, 0)])
        with pytest.raises(OutcomeUnknownError) as caught:
            await waiting
        assert caught.value.retry_after_s
        assert not driver.is_ready_leader
        with pytest.raises(NotLeaderError):
            await node.create("b")


async def test_leader_with_a_hanging_disk_stops_serving(tmp_path: Path) -> None:
    """Its core cannot notice that the others elected a new leader, because it gets no ticks."""
    node = Node(tmp_path / "n1", voters=3)
    async with node.running() as driver:
        await node.elect()
        node.disk.responds.clear()
        with pytest.raises(OutcomeUnknownError, match="disk does not respond"):
            await node.create("a")
        assert not driver.is_ready_leader
        node.disk.responds.set()
        await until(lambda: not driver.stalled)


async def test_a_change_of_members_that_leaves_the_configuration_equal_is_answered(
    node: Node,
) -> None:
    # A node that is being added asks to join too, which gives such a change.
    second = Member(2, "n2", "h:2", "a:2")
    async with node.running() as driver:
        await node.until_leader()
        await driver.change_members(ConfigurationChange(add=(second,)))
        node.disk.responds.clear()
        async with asyncio.timeout(20), asyncio.TaskGroup() as tasks:
            tasks.create_task(driver.change_members(ConfigurationChange(update=(second,))))
            await until(lambda: not node.core.is_configuration_final)
            node.disk.responds.set()


async def test_a_stopped_member_fails_changes_of_members_at_once(tmp_path: Path) -> None:
    node = Node(tmp_path / "n1", voters=3)
    change = ConfigurationChange(remove=(3,))
    async with node.running() as driver:
        await node.elect()
        waiting = asyncio.get_running_loop().create_task(driver.change_members(change))
        await until(lambda: not node.core.is_configuration_final)
    async with asyncio.timeout(5):
        with pytest.raises(OutcomeUnknownError, match="stopping"):
            await waiting
        with pytest.raises(StoppingError):
            await driver.change_members(change)


async def test_snapshot_is_deleted_if_the_disk_is_too_full_to_use_it(tmp_path: Path) -> None:
    """Otherwise it would keep the last free space from the log."""
    node = Node(tmp_path / "n1", policy=SnapshotPolicy(entries=2))
    with mock.patch.object(node.store, "compact", side_effect=DiskFullError) as compact:
        async with node.running():
            await until(lambda: compact.called)
            await node.create("a")
    assert list((node.path / "snapshots").iterdir()) == []
