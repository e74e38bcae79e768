"""Tests of SandboxManager with a runtime whose sandbox is one real process."""

import asyncio
import errno
import subprocess
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from prism.sandbox.v1 import sandbox_pb2
from prism.sandbox.v1.sandbox_pb2 import ON_IDLE_STOP

from prism_agent import limits
from prism_agent.node.purge import purge
from prism_agent.reconciler.model import Desired, Phase, WantedSandbox
from prism_agent.runtime.base import SandboxDisks
from prism_agent.runtime.fake import FakeRuntime
from prism_agent.storage.directory import DataDirectory
from prism_agent.storage.journal import Journal
from prism_agent.storage.record import Record
from prism_contract.errors import StartupError
from prism_daemon_base.capabilities import Capability
from tests.rigs.waiting import until
from tests.unit.agent.sandboxes.node import SANDBOX, Node, ProcessRuntime


async def test_a_failed_kill_of_a_dead_sandbox_is_repeated(
    tmp_path: Path, child: subprocess.Popen[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "DELETE_RETRY_S", 0.01)
    runtime = ProcessRuntime()
    node = Node(tmp_path, runtime).add_record(child)
    async with node.running():
        runtime.failures = 3
        child.kill()
        await node.wait_for(Phase.STOPPED)
    assert runtime.failures == 0
    assert node.reconciler.sandboxes[SANDBOX].reason == "SUPERVISOR_DIED"


async def test_the_agent_starts_although_an_old_process_cannot_be_killed(
    tmp_path: Path, child: subprocess.Popen[bytes]
) -> None:
    runtime = ProcessRuntime()
    node = Node(tmp_path, runtime).add_record(child)
    child.kill()
    child.wait()
    runtime.failures = 1
    async with node.running():
        await node.wait_for(Phase.STOPPED)
    assert node.reconciler.sandboxes[SANDBOX].reason == "PROCESS_LOST"


async def test_a_half_paused_sandbox_is_not_thawed_after_its_lease(
    tmp_path: Path, child: subprocess.Popen[bytes]
) -> None:
    runtime = ProcessRuntime()
    node = Node(tmp_path, runtime, fenced=True).add_record(child, Phase.PAUSING)
    async with node.running():
        await node.wait_for(Phase.STOPPED)
    assert not runtime.was_thawed


async def test_purge_fails_if_something_is_left(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An agent would only log this, but after a purge no later process tries again."""

    def remove(_journal: Journal, _name: str) -> None:
        raise OSError(errno.EBUSY, "busy")

    monkeypatch.setattr(Journal, "remove", remove)
    data = DataDirectory(tmp_path / "data")
    (data.sandboxes / "sb-unknown").mkdir()
    data.close()
    with pytest.raises(StartupError, match="could not be removed"):
        await purge(data.path)


async def test_a_sandbox_gets_the_first_runtime_that_has_all_that_it_needs(tmp_path: Path) -> None:
    class WithVolumes(FakeRuntime):
        name = "with-volumes"
        capabilities = frozenset({Capability.VOLUMES})

    volumes = [sandbox_pb2.VolumeMount(path="/data", read_only=True)]
    specs = {
        "plain": sandbox_pb2.SandboxSpec(),
        "volume": sandbox_pb2.SandboxSpec(volumes=volumes),
        "named": sandbox_pb2.SandboxSpec(volumes=volumes, runtime="fake"),
    }
    async with Node(tmp_path, FakeRuntime(), WithVolumes()).running() as node:
        for name, spec in specs.items():
            wanted = WantedSandbox(name, 1, Desired.RUNNING, spec=spec.SerializeToString())
            node.sandboxes.assign(1, [wanted], complete=False)
        sandboxes = node.reconciler.sandboxes
        await until(lambda: all(each.runtime or each.reason for each in sandboxes.values()))
    assert sandboxes["plain"].runtime == "fake"
    assert sandboxes["volume"].runtime == "with-volumes"
    assert sandboxes["named"].message == "the runtime fake does not support volumes"


async def test_commands_get_the_network_that_a_stopped_sandbox_was_given(tmp_path: Path) -> None:
    """The network decides whether commands get the variables that make them trust the proxy."""
    spec = sandbox_pb2.SandboxSpec(downloads="cache")

    async def assign(desired: Desired, epoch: int, phase: Phase) -> None:
        wanted = WantedSandbox(SANDBOX, 1, desired, epoch, spec=spec.SerializeToString())
        node.sandboxes.assign(1, [wanted], complete=False)
        await node.wait_for(phase)

    async with Node(tmp_path, ProcessRuntime()).running() as node:
        await assign(Desired.RUNNING, 1, Phase.READY)
        await assign(Desired.STOPPED, 1, Phase.STOPPED)
        spec.network.mode = sandbox_pb2.NETWORK_MODE_EGRESS
        await assign(Desired.RUNNING, 2, Phase.READY)
        assert node.sandboxes.access.execs(SANDBOX).spec == spec


async def test_a_timeout_while_volumes_are_filled_is_not_reported_as_a_delete(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    error = OSError(errno.ETIMEDOUT, "the volume does not answer")
    monkeypatch.setattr(SandboxDisks, "may_populate_mounts", True)
    monkeypatch.setattr(FakeRuntime, "start", AsyncMock(side_effect=error))
    async with Node(tmp_path).running() as node:
        node.assign([SANDBOX])
        await node.wait_for(Phase.FAILED)
    assert "the volume does not answer" in node.reconciler.sandboxes[SANDBOX].message


async def test_launches_that_hang_block_neither_other_starts_nor_a_delete(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hanging = set()

    async def hang(_runtime: object, record: Record, *_: object) -> None:
        hanging.add(record.sandbox_id)
        try:
            await asyncio.Event().wait()
        finally:
            hanging.remove(record.sandbox_id)

    monkeypatch.setattr(FakeRuntime, "start", hang)
    monkeypatch.setattr(FakeRuntime, "slow_launch_s", 0.01)
    monkeypatch.setattr(limits, "SLOW_START_S", 0.01)
    names = [f"sb-{number}" for number in range(3)]
    async with Node(tmp_path, starts_max=1).running() as node:
        node.assign(names)
        await until(lambda: len(hanging) == len(names))
        node.sandboxes.assign(2, [], complete=True)
        await until(lambda: not hanging)


async def test_a_restart_of_the_agent_does_not_make_a_sandbox_idle(
    tmp_path: Path, child: subprocess.Popen[bytes]
) -> None:
    """Its record is from 1970, and does not tell of file calls or port connections since then."""
    async with Node(tmp_path, ProcessRuntime()).add_record(child).running() as node:
        assert node.sandboxes.access.execs(SANDBOX).idle_s() < 60


async def test_an_idle_stop_waits_for_a_copy_of_the_disk(
    tmp_path: Path, child: subprocess.Popen[bytes]
) -> None:
    async with Node(tmp_path, ProcessRuntime()).add_record(child).running() as node:
        execs = node.sandboxes.access.execs(SANDBOX)
        execs.spec.on_idle = ON_IDLE_STOP
        (tmp_path / "sandboxes" / SANDBOX / "disk").touch()
        async with node.sandboxes.access.hold_disk(SANDBOX):
            assert execs.busy
        assert not execs.busy
