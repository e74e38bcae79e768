"""Machines that end while they tell their changes, and new disks for the files of their steps."""

# ruff: noqa: SLF001

import contextlib
import errno
import stat
import subprocess
import threading
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from prism.history.v1 import history_pb2

from prism_agent.data.disks.disk import Disks, create_empty
from prism_agent.data.disks.snapshot_disk import FilesExceedDiskError
from prism_agent.data.snapshots.filling import NewDisk, new_disk, new_guest_disk
from prism_agent.data.snapshots.guest_disk import ChangesRefusedError
from prism_agent.data.snapshots.levels import Levels
from prism_agent.data.snapshots.tree import Directory, File, Piece
from prism_agent.data.workers.grants import Progress
from prism_agent.sandboxes.history import disk
from prism_agent.sandboxes.history.appender import PendingStep
from prism_agent.sandboxes.history.writer import StepWriter
from prism_agent.sandboxes.pull import PullHandler
from prism_contract.errors import SandboxGoneError, WrongStateError
from prism_contract.limits import MIB
from tests import needs
from tests.rigs.waiting import until
from tests.unit.agent.data.snapshots.builders import mounted
from tests.unit.agent.sandboxes.node import SANDBOX, Node, ProcessRuntime


async def test_a_machine_that_its_node_kills_is_not_blamed_for_its_answer(
    tmp_path: Path, child: subprocess.Popen[bytes]
) -> None:
    error = ChangesRefusedError("its answer breaks off")
    async with Node(tmp_path, ProcessRuntime()).add_record(child).running() as node:
        (node.path / SANDBOX).mkdir(exist_ok=True)
        (node.path / SANDBOX / "disk").touch()
        handle = node.sandboxes._state.handles[SANDBOX]
        with contextlib.suppress(ChangesRefusedError):
            async with node.sandboxes.access.hold_disk(SANDBOX):
                handle.end_reason = "NODE_MEMORY_PRESSURE", "the node lacks memory"
                child.kill()
                await until(lambda: bool(handle.disk._waiters))  # the monitor has noticed
                raise error
    assert error.origin == "cluster"
    assert error.retry == "recreate"


@pytest.mark.parametrize(("limit_s", "error"), [(300, SandboxGoneError), (0, WrongStateError)])
async def test_a_read_of_an_ended_machine_is_repeated_after_a_delete_but_not_after_its_timeout(
    monkeypatch: pytest.MonkeyPatch, limit_s: int, error: type[Exception]
) -> None:
    monkeypatch.setattr(disk, "_BOOTED_S", limit_s)
    recorded = disk.RecordedDisk(Mock(), MagicMock(), Mock(), Mock(), MagicMock())
    (stop := threading.Event()).set()
    with pytest.raises(error) as raised:
        async with recorded._machine(None, stop):
            raise SandboxGoneError("stopped")
    assert raised.type is error


async def test_a_machine_that_does_not_boot_is_tried_once_for_all_its_steps() -> None:
    steps = [PendingStep(history_pb2.Step(), "disk", None, None) for _ in range(3)]
    writer = Mock(unread=steps, losses=AsyncMock(), _learn_secrets=AsyncMock(), listener=None)
    writer.is_restorable = False
    writer.is_abandoned = False
    writer.open_log().last_entry.return_value = None
    writer._run_to_end = AsyncMock()
    writer._disk.hold.side_effect = WrongStateError("it does not boot")
    writer._disk.load_after = AsyncMock(return_value=False)
    writer._outlast_outage = AsyncMock(return_value=False)
    assert await StepWriter._store(writer) == steps


@needs.root
def test_a_filled_disk_has_the_journal_of_an_empty_one(tmp_path: Path) -> None:
    with new_guest_disk(Disks(tmp_path), tmp_path / "disk", 64 * MIB, lambda: None):
        pass
    assert b"has_journal" in subprocess.check_output(
        ["dumpe2fs", "-h", f"{tmp_path}/disk?offset=4096"]
    )


@needs.root
@pytest.mark.parametrize("is_node_full", [False, True])
def test_files_that_exceed_a_new_disk_are_no_fault_of_the_node(
    tmp_path: Path, is_node_full: bool
) -> None:
    pieces = tuple(Piece(at * MIB, MIB, b"", MIB) for at in range(16))
    files = {b"f": File(stat.S_IFREG, size=16 * MIB, pieces=pieces)}
    tree = {b"0/upper": Directory(File(stat.S_IFDIR), b"", files)}
    levels = Mock(tree=lambda _: tree, read=lambda *_: bytes(MIB))
    check = Mock(side_effect=OSError(errno.ENOSPC, "full") if is_node_full else None)
    with (
        pytest.raises(OSError if is_node_full else FilesExceedDiskError),
        new_guest_disk(Disks(tmp_path), tmp_path / "disk", 16 * MIB, lambda: None) as top,
    ):
        Levels.fill_disk(levels, (), True, NewDisk(top), Progress(check))


@needs.root
def test_a_new_disk_fails_if_the_node_has_no_space_for_its_files(tmp_path: Path) -> None:
    """The writes succeed. They fail only later, when the kernel writes their data back."""
    create_empty(tmp_path / "node", 2 * MIB)
    with (
        mounted(tmp_path / "node") as node,
        pytest.raises(OSError, match="write the new disk"),
        new_disk(Disks(tmp_path), node / "disk", 8 * MIB) as top,
    ):
        Path(f"/proc/self/fd/{top}/file").write_bytes(b"x" * 3 * MIB)


async def test_a_recovery_is_not_repeated_if_its_files_exceed_the_disk() -> None:
    state = MagicMock(is_machine=AsyncMock())
    dependencies = Mock()
    dependencies.images.pull = AsyncMock(return_value=Mock())
    state.handles[SANDBOX].record.wanted.mounted = ()
    dependencies.images.complete.side_effect = FilesExceedDiskError("too large")
    await PullHandler(state, dependencies)._pull(SANDBOX, "image", "pin")
    state.reconciler.pull_failed.assert_called_once_with(SANDBOX, "FILES_EXCEED_DISK", "too large")


async def test_an_unread_step_of_a_sandbox_that_was_cut_off_leaves_no_gap() -> None:
    steps = [PendingStep(history_pb2.Step(), "disk") for _ in range(2)]
    writer = Mock(unread=steps, losses=AsyncMock(), _learn_secrets=AsyncMock(), listener=None)
    writer.is_abandoned = True
    writer.open_log().last_entry.return_value = None
    writer._disk.hold.side_effect = WrongStateError("the sandbox was stopped")
    assert await StepWriter._store(writer) == steps
    assert not writer.appender.mock_calls


async def test_a_step_does_not_get_lists_of_losses_from_before_its_end() -> None:
    steps = [PendingStep(history_pb2.Step(), "disk")]
    writer = Mock(unread=steps[:], _learn_secrets=AsyncMock(), listener=None, _required_number=0)
    late = PendingStep(history_pb2.Step(number=1), "disk")
    writer.losses.update = AsyncMock(side_effect=lambda *_: writer.unread.append(late))
    writer._disk = MagicMock()
    writer._store_with_files = AsyncMock()
    writer.open_log().last_entry.return_value = None
    assert await StepWriter._store(writer) == steps
