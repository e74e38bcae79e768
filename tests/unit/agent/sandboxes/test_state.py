"""Tests of the order of journal writes, actions and reports, and of leases and deadlines."""

import asyncio
import errno
import os
import threading
import time
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace
from prism.agent.v1 import agent_pb2
from prism.node.v1 import node_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_agent import limits
from prism_agent.api.resources import Resources
from prism_agent.linux.mounts import mount_tmpfs, unmount
from prism_agent.reconciler.model import Desired, Phase, WantedSandbox
from prism_agent.runtime.fake import FakeRuntime
from prism_agent.runtime.guest import Guest
from prism_agent.runtime.runtime_state import RuntimeState
from prism_agent.sandboxes.expiry import ExpiryTimer
from prism_agent.storage import journal as journal_module
from prism_agent.storage.record import Record
from prism_control.scheduler.liveness import LivenessConfig
from tests import needs
from tests.rigs.agent.steps import DELETED, FAILED, READY
from tests.rigs.waiting import until
from tests.unit.agent.sandboxes.node import Node
from tests.unit.agent.storage.journals import read_journal

STARTING = agent_pb2.OBSERVED_STATE_STARTING
STOPPING = agent_pb2.OBSERVED_STATE_STOPPING


async def test_ready_is_reported_after_the_journal_is_synced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Node(tmp_path).running() as node:
        sync_called = threading.Event()
        sync_allowed = threading.Event()
        fdatasync = os.fdatasync

        def hang(descriptor: int) -> None:
            sync_called.set()
            assert sync_allowed.wait(10)
            fdatasync(descriptor)

        monkeypatch.setattr(os, "fdatasync", hang)
        node.assign(["sb-1"])
        assert await asyncio.to_thread(sync_called.wait, 10)
        # The sandbox runs, but a new registration must not say so either.
        assert node.sandboxes.reconciler.sandboxes["sb-1"].phase is Phase.READY
        assert node.registered_states() == {"sb-1": STARTING}
        assert (await node.wait_for_reports(1))["sb-1"].state == STARTING
        sync_allowed.set()
        await node.wait_for_reports(1, READY)
        assert node.registered_states() == {"sb-1": READY}


@pytest.mark.parametrize(
    "error", [OSError(errno.EIO, "the disk is broken"), RuntimeError("can't start new thread")]
)
async def test_a_failed_sync_is_repeated_before_ready_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    monkeypatch.setattr("prism_agent.limits.SYNC_RETRY_S", 0.01)
    async with Node(tmp_path).running() as node:
        failures = 3

        def fail(descriptor: int) -> None:
            nonlocal failures
            failures -= 1
            if failures >= 0:
                raise error

        monkeypatch.setattr(os, "fdatasync", fail)
        monkeypatch.setattr(os, "fsync", fail)
        node.assign(["sb-1"])
        await node.wait_for_reports(1, READY)
        assert failures < 0


async def test_the_journal_keeps_the_reason_of_an_unacknowledged_expiry(
    tmp_path: Path,
) -> None:
    async with Node(tmp_path).running() as node:
        node.assign(["sb-deleted", "sb-expired"])
        await node.wait_for_reports(2, READY)
        node.assign(["sb-deleted"], Desired.DELETED)
        expired = WantedSandbox("sb-expired", 1, Desired.RUNNING, grace_s=0.0, expire_time_s=1.0)
        node.sandboxes.assign(1, [expired], complete=False)
        # The leader acknowledges neither report before the agent ends.
        await node.wait_for_reports(2, DELETED, acknowledge=False)
    records, _ = read_journal(node.path)
    assert {key: record.reason for key, record in records.items()} == {"sb-expired": "TTL_EXPIRED"}


async def test_a_new_placement_inherits_nothing_from_an_unacknowledged_deletion(
    tmp_path: Path,
) -> None:
    async with Node(tmp_path).running() as node:
        node.assign(["sb-1"])
        await node.wait_for_reports(1, READY)
        node.assign(["sb-1"], Desired.DELETED)
        await node.wait_for_reports(1, DELETED, acknowledge=False)
        spec = sandbox_pb2.SandboxSpec(env={"EPOCH": "2"})
        again = WantedSandbox("sb-1", 2, Desired.RUNNING, spec=spec.SerializeToString())
        node.sandboxes.assign(1, [again], complete=False)
        await node.wait_for_reports(1, READY)
        assert [each for _, each in node.sandboxes.access.live()] == [spec]
    assert read_journal(node.path)[0]["sb-1"].placed_epoch == 2


async def test_a_stopped_sandbox_has_only_its_disk_allocated(tmp_path: Path) -> None:
    reserved = sandbox_pb2.Limits(reserved_cpu_millicores=500, disk_bytes=4096)
    spec = sandbox_pb2.SandboxSpec(limits=reserved).SerializeToString()
    wanted = WantedSandbox("sb-1", 1, Desired.RUNNING, spec=spec, grace_s=0.0)
    async with Node(tmp_path).running() as node:
        access = node.sandboxes.access
        resources = Resources("id", "name", tmp_path, Mock(), [], access, Mock(), None, Mock())
        node.sandboxes.assign(1, [wanted], complete=False)
        await node.wait_for_reports(1, READY)
        assert resources.allocated().cpu_millicores == 500
        assert resources.used().slots == 1
        node.sandboxes.assign(1, [replace(wanted, desired=Desired.STOPPED)], complete=False)
        await node.wait_for_reports(1, agent_pb2.OBSERVED_STATE_STOPPED)
        assert resources.allocated() == node_pb2.ResourceAmounts(disk_bytes=4096)
        assert resources.used().slots == 0


async def test_a_directory_that_cannot_be_removed_does_not_stop_the_agent(tmp_path: Path) -> None:
    needs.agent_rights.check()
    busy = [tmp_path / "sandboxes" / name for name in ("sb-1", "sb-unknown")]
    try:
        async with Node(tmp_path).running() as node:
            for path in busy:
                path.mkdir()
                mount_tmpfs(path, 4096, 0)
            node.assign(["sb-1"])
            await node.wait_for_reports(1, READY)
            node.assign(["sb-1"], Desired.DELETED)
            await node.wait_for_reports(1, DELETED)
            node.assign(["sb-2"])
            await node.wait_for_reports(1, READY)
        # The next agent process starts, too.
        async with Node(tmp_path).running() as node:
            assert node.registered_states() == {"sb-1": STOPPING, "sb-2": READY}
            await node.wait_for_reports(1, DELETED)
    finally:
        for path in busy:
            unmount(path)


@pytest.mark.parametrize("good_writes", [0, 1])
async def test_a_full_disk_only_fails_sandboxes_that_are_starting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, good_writes: int
) -> None:
    async with Node(tmp_path).running() as node:
        node.assign(["sb-1"])
        await node.wait_for_reports(1, READY)
        commit = journal_module.commit
        left = good_writes

        def fill(*arguments: Any) -> None:
            nonlocal left
            left -= 1
            if left < 0:
                raise OSError(errno.ENOSPC, "No space left on device")
            commit(*arguments)

        monkeypatch.setattr(journal_module, "commit", fill)
        node.assign(["sb-2", "sb-3"])
        reports = await node.wait_for_reports(2, FAILED)
        assert reports["sb-2"].reason == "START_FAILED"
        assert "No space left" in reports["sb-2"].message
        assert node.registered_states()["sb-1"] == READY
        monkeypatch.setattr(journal_module, "commit", commit)
        node.assign(["sb-4"])
        await node.wait_for_reports(1, READY)
    # The records that could not be written are written now.
    phases = {key: each.phase for key, each in read_journal(node.path)[0].items()}
    assert phases == {"sb-1": "ready", "sb-2": "failed", "sb-3": "failed", "sb-4": "ready"}


@pytest.mark.parametrize("agents", [1, 100, 1000, 100_000])
def test_supervisors_end_sandboxes_before_the_leader_restarts_them(agents: int) -> None:
    config = LivenessConfig()
    lease_ms = config.lease_ms(config.heartbeat_ms(agents))
    lost_after_ms = lease_ms + lease_ms // 10 + config.margin_ms
    assert lost_after_ms - (lease_ms + 1000 * limits.LEASE_GRACE_S) >= 2500


async def test_a_record_that_cannot_be_removed_has_no_user_id(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another sandbox may have that user ID when the next agent process reads the record."""

    class RuntimeWithUserIds(FakeRuntime):
        async def start(self, record: Record, *others: Any) -> Guest:
            RuntimeState(record).uid = 70_001
            return await super().start(record, *others)

        async def delete(self, record: Record) -> None:
            RuntimeState(record).uid = 0

    def fail(sandbox_id: str) -> None:
        raise OSError(errno.EIO, "its directory cannot be removed")

    async with Node(tmp_path, RuntimeWithUserIds()).running() as node:
        node.assign(["sb-1"])
        await node.wait_for_reports(1, READY)
        monkeypatch.setattr(node.journal, "forget", fail)
        node.assign(["sb-1"], Desired.DELETED)
        await node.wait_for_reports(1, DELETED)
    assert RuntimeState(read_journal(node.path)[0]["sb-1"]).uid == 0


async def test_a_sandbox_expires_by_the_time_of_the_cluster(tmp_path: Path) -> None:
    async with Node(tmp_path).running() as node:
        expiry = node.sandboxes.expiry
        node_time_s = time.time()
        # The clock of this node is a day ahead.
        expiry.set_time(int((node_time_s - 86_400) * 1000))
        wanted = WantedSandbox("sb-1", 1, Desired.RUNNING, expire_time_s=node_time_s - 3600)
        node.sandboxes.assign(1, [wanted], complete=False)
        await node.wait_for_reports(1, READY)
        assert node.registered_states() == {"sb-1": READY}
        expiry.set_time(int(node_time_s * 1000))
        node.sandboxes.assign(1, [replace(wanted, expire_time_s=node_time_s - 1)], complete=False)
        reports = await node.wait_for_reports(1, DELETED)
        assert reports["sb-1"].reason == "TTL_EXPIRED"


@pytest.mark.parametrize("phase", sorted(set(Phase) - {Phase.READY}))
async def test_only_a_ready_sandbox_has_an_idle_timeout(phase: Phase) -> None:
    """A pause or a stop can take minutes, and its caller wants to keep the files."""
    handles: dict[str, Any] = {}
    expire = Mock()
    timer = ExpiryTimer(handles, expire)
    timer.open()
    for each in (phase, Phase.READY):
        handle = handles[each] = Mock(record=Record(WantedSandbox(each, 1, Desired.RUNNING), each))
        handle.spec = sandbox_pb2.SandboxSpec(idle_timeout={"seconds": 60})
        handle.execs.idle_s.return_value = 100
        timer.update(handle)
    await until(lambda: expire.called)
    expire.assert_called_once_with(Phase.READY, "IDLE_TIMEOUT", "it was not used for 60 s")
