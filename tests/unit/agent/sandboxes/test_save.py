"""A node saves the programs of a sandbox, and lets them go on only if the leader says so."""

import asyncio
import errno
import threading
import time
from collections.abc import Callable
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from prism.agent.v1 import agent_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.disks.saved_machine import find_saved
from prism_agent.reconciler.model import Desired, WantedSandbox
from prism_agent.runtime.fake import FakeMemory
from prism_agent.sandboxes import save
from prism_contract.errors import SandboxSavedError
from tests.unit.agent.sandboxes.node import SANDBOX, Node

READY = agent_pb2.OBSERVED_STATE_READY
SAVED = agent_pb2.OBSERVED_STATE_SAVED
STOPPED = agent_pb2.OBSERVED_STATE_STOPPED
FAILED = agent_pb2.OBSERVED_STATE_FAILED


async def tell(
    node: Node, desired: Desired, state: int, epoch: int = 1, *, resumes: bool = False
) -> agent_pb2.SandboxReport:
    wanted = WantedSandbox(SANDBOX, 1, desired, epoch, grace_s=0.0, resumes=resumes)
    node.sandboxes.assign(1, [wanted], complete=False)
    return (await node.wait_for_reports(1, state))[SANDBOX]


async def start_and_save(node: Node) -> None:
    assert (await tell(node, Desired.RUNNING, READY)).memory_format == "fake"
    assert (await tell(node, Desired.SAVED, SAVED)).memory_format == "fake"


async def test_saved_programs_survive_a_reboot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Node(tmp_path).running() as node:
        await start_and_save(node)
        with pytest.raises(SandboxSavedError):
            node.sandboxes.access.execs(SANDBOX)
    monkeypatch.setattr("prism_agent.sandboxes.adopt.boot_id", lambda: "another")
    async with Node(tmp_path).running() as node:
        assert node.registered_states() == {SANDBOX: SAVED}
        await tell(node, Desired.RUNNING, READY, 2, resumes=True)
        assert find_saved(node.path / SANDBOX / "disk") is None


async def test_the_agent_starts_although_it_cannot_read_a_saved_disk(tmp_path: Path) -> None:
    async with Node(tmp_path).running() as node:
        await start_and_save(node)
    disk = node.path / SANDBOX / "disk"
    disk.unlink()
    disk.symlink_to(disk)  # not even root can open this
    async with Node(tmp_path).running() as node:
        assert node.registered_states() == {SANDBOX: SAVED}


async def test_a_stop_drops_them_and_a_resume_then_fails(tmp_path: Path) -> None:
    async with Node(tmp_path).running() as node:
        await start_and_save(node)
        await tell(node, Desired.STOPPED, STOPPED)
        assert find_saved(node.path / SANDBOX / "disk") is None
        report = await tell(node, Desired.RUNNING, STOPPED, 2, resumes=True)
        assert "its saved programs are gone" in report.message


@pytest.mark.parametrize("resumes", [True, False])
async def test_they_go_on_only_at_the_leaders_word(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, resumes: bool
) -> None:
    starts: list[bool] = []

    def note(disk: Path, machine: str, *, is_resumed: bool) -> FakeMemory:
        starts.append(is_resumed)
        return FakeMemory(disk, machine, is_resumed)

    monkeypatch.setattr("prism_agent.runtime.fake.FakeMemory", note)
    async with Node(tmp_path).running() as node:
        await start_and_save(node)
        await tell(node, Desired.RUNNING, READY, 2, resumes=resumes)
    assert starts == [False, resumes]


async def test_a_restore_whose_programs_are_gone_does_not_boot_in_their_place(
    tmp_path: Path,
) -> None:
    """The leader would take that for a success, and remove the only copy."""
    async with Node(tmp_path).running() as node:
        report = await tell(node, Desired.RUNNING, FAILED, resumes=True)
        assert "its saved programs are gone" in report.message


async def test_saves_at_one_time_do_not_wait_for_each_other_and_get_time_for_all_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Guests can stall their saves. There are more here than threads in the usual pool."""
    names = [f"sb-{number}" for number in range(40)]
    together = threading.Barrier(len(names), timeout=60)
    save_and_end = FakeMemory.save_and_end

    def slow_disk(self: FakeMemory, on_part: Callable[[], None]) -> None:
        together.wait()
        time.sleep(2.1)  # more than one of them alone may take
        on_part()
        save_and_end(self, on_part)

    monkeypatch.setattr(FakeMemory, "save_and_end", slow_disk)
    monkeypatch.setattr(save, "SAVE_S", 0)
    spec = sandbox_pb2.SandboxSpec(limits={"memory_bytes": 128 << 20}).SerializeToString()
    async with Node(tmp_path).running() as node:
        for desired, state in ((Desired.RUNNING, READY), (Desired.SAVED, SAVED)):
            wanted = [WantedSandbox(name, 1, desired, 1, spec=spec) for name in names]
            node.sandboxes.assign(1, wanted, complete=False)
            await node.wait_for_reports(len(names), state)


def _fail(self: FakeMemory, on_part: Callable[[], None]) -> None:
    raise OSError(errno.ENOSPC, "no space")


def _stall(self: FakeMemory, on_part: Callable[[], None]) -> None:
    end_s = time.monotonic() + 60
    while time.monotonic() < end_s:
        on_part()


@pytest.mark.parametrize(("fault", "text"), [(_fail, "no space"), (_stall, "it took more than")])
async def test_after_a_failed_save_the_sandbox_goes_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: object, text: str
) -> None:
    monkeypatch.setattr(FakeMemory, "save_and_end", fault)
    monkeypatch.setattr(save, "SAVE_S", 0.05)
    async with Node(tmp_path).running() as node:
        await tell(node, Desired.RUNNING, READY)
        report = await tell(node, Desired.SAVED, READY)
        assert report.reason == "PAUSE_FAILED"
        assert text in report.message


async def test_a_save_that_waits_for_its_disk_gets_more_time_when_another_one_begins(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(save, "SAVE_S", 0.01)
    state = Mock()
    handler = save.SaveHandler(state, Mock(), AsyncMock())
    disk = asyncio.Lock()
    async with asyncio.TaskGroup() as group, disk:
        state.batch.run_after_write = group.create_task
        for name, memory_bytes in (("small", 0), ("large", 2**40)):
            handle = Mock(disk=disk, guest_lock=asyncio.Lock())
            handle.record.sandbox_id = name
            handle.spec.limits.memory_bytes = memory_bytes
            state.update_record.return_value = handle
            handler.save(Mock())
        await asyncio.sleep(0)  # both begin to wait
        await asyncio.sleep(2 * save.SAVE_S)  # the time limit of the small one passes
    state.reconciler.save_failed.assert_not_called()
