"""The start of a copy of a saved machine. Its guest is hostile from its first moment."""

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from prism.agent.v1 import agent_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_agent import limits
from prism_agent.data.disks.saved_machine import ticket_of, use_up
from prism_agent.linux.devices.cdi import Edits
from prism_agent.reconciler.model import Desired, Phase, WantedSandbox
from prism_agent.runtime.base import SandboxDisks
from prism_agent.runtime.fake import FakeGuest, FakeRuntime
from prism_agent.runtime.guest import Guest
from prism_agent.sandboxes import start_command
from prism_agent.storage.record import Record
from prism_contract.names import HOST_IMAGE
from prism_daemon_base.capabilities import Capability
from tests.unit.agent.fakes import Supervisor
from tests.unit.agent.sandboxes.node import SANDBOX, Node

READY = agent_pb2.OBSERVED_STATE_READY
FAILED = agent_pb2.OBSERVED_STATE_FAILED


class Machines(FakeRuntime):
    """Uses up the programs of a fork, and then returns `guest`; None: it never returns."""

    capabilities = frozenset({Capability.MEMORY, Capability.OWN_KERNEL})

    def __init__(self, directory: Path, guest: Guest | None = None, starts_max: int = 8) -> None:
        self.node = Node(directory, self, starts_max=starts_max)
        self.guest = guest
        self.has_gone_on = asyncio.Event()

    def add_fork(self, *, without_memory: bool = False) -> Path:
        """Leave a fork that has its disk and waits for its start. Return its link."""
        spec = sandbox_pb2.SandboxSpec(image="snapshot://base", without_memory=without_memory)
        wanted = WantedSandbox(SANDBOX, 1, Desired.RUNNING, spec=spec.SerializeToString())
        self.node.journal.save(Record(wanted, Phase.QUEUED, image=HOST_IMAGE))
        (disk := self.node.path / SANDBOX / "disk").parent.mkdir(exist_ok=True)
        disk.touch()
        ticket_of(disk).touch()
        return ticket_of(disk)

    async def start(
        self, record: Record, spec: sandbox_pb2.SandboxSpec, disks: SandboxDisks, devices: Edits
    ) -> Guest:
        if not ticket_of(disks.writable_disk).exists():
            return FakeGuest()
        self.node.journal.save(record)
        use_up(disks.writable_disk, disks.writable_disk.with_name("memory"))
        self.has_gone_on.set()
        return self.guest or await asyncio.Future[Guest]()


async def test_a_fork_whose_agent_ends_during_its_start_fails_and_does_not_boot(
    tmp_path: Path,
) -> None:
    machines = Machines(tmp_path)
    machines.add_fork()
    async with machines.node.running():
        await machines.has_gone_on.wait()
    async with Machines(tmp_path).node.running() as node:
        report = (await node.wait_for_reports(1, FAILED))[SANDBOX]
    assert "its start was interrupted" in report.message


async def test_a_fork_whose_node_boots_before_its_start_fails_too(tmp_path: Path) -> None:
    machines = Machines(tmp_path)
    link = machines.add_fork()
    link.rename(link.with_name("saved-earlier-boot"))
    async with machines.node.running() as node:
        report = (await node.wait_for_reports(1, FAILED))[SANDBOX]
    assert "its start was interrupted" in report.message


async def test_a_fork_that_has_run_boots_after_a_reboot_if_its_owner_wants_that(
    tmp_path: Path,
) -> None:
    machines = Machines(tmp_path, FakeGuest())
    machines.add_fork()
    async with machines.node.running() as node:
        await node.wait_for_reports(1, READY)
    node = Machines(tmp_path).node
    record = node.journal.load()[0][SANDBOX]
    record.phase = Phase.QUEUED
    node.journal.save(record)
    async with node.running():
        await node.wait_for_reports(1, READY)


async def test_a_copy_without_memory_boots_and_does_not_keep_its_snapshot(tmp_path: Path) -> None:
    machines = Machines(tmp_path, FakeGuest())
    link = machines.add_fork(without_memory=True)
    async with machines.node.running() as node:
        await node.wait_for_reports(1, READY)
    assert not machines.has_gone_on.is_set()
    assert not link.exists()


async def test_a_fork_that_stalls_its_start_gives_way_to_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "SLOW_RESUME_S", 0.0)
    machines = Machines(tmp_path, starts_max=1)
    machines.add_fork()
    async with machines.node.running() as node:
        await machines.has_gone_on.wait()
        node.assign(["sb-2"])
        assert (await node.wait_for_reports(1, READY))["sb-2"].state == READY


async def test_a_guest_cannot_stall_the_file_calls_of_its_start_without_end(
    tmp_path: Path, supervisor: Supervisor, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def stall(*_: object) -> None:
        await asyncio.Future[None]()

    monkeypatch.setattr(limits, "SET_UP_TIMEOUT_S", 0.0)
    monkeypatch.setattr(start_command, "start", AsyncMock(side_effect=stall))
    machines = Machines(tmp_path, supervisor.running.guest)
    machines.add_fork()
    async with machines.node.running() as node:
        report = (await node.wait_for_reports(1, FAILED))[SANDBOX]
    assert "does not answer during its start" in report.message
