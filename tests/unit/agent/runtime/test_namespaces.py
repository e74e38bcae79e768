"""The runtime `namespaces` when a start fails or is cancelled."""

import asyncio
import errno
import os
import threading
from collections.abc import AsyncIterator, Callable, Coroutine
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.disks.disk import DISK
from prism_agent.data.images.host import load_host_image
from prism_agent.errors import StartError
from prism_agent.linux.devices.pool import NO_EDITS
from prism_agent.runtime import cgroup_runtime
from prism_agent.runtime.base import SandboxDisks
from prism_agent.runtime.namespaces import runtime as namespaces
from prism_agent.runtime.namespaces.preallocated import DEFAULT_DISK_BYTES, PreallocatedResources
from prism_agent.runtime.namespaces.runtime import NamespaceRuntime
from prism_agent.storage.directory import DataDirectory
from prism_agent.storage.journal import Journal
from prism_agent.storage.record import Record
from tests import needs
from tests.rigs.agent.steps import open_files

pytestmark = needs.root

Start = Callable[[], Coroutine[None, None, object]]


@pytest.fixture
async def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Start]:
    """Starts a sandbox, which fails because no descriptor is free."""
    data = DataDirectory(tmp_path / "data")
    image = load_host_image(data.path / "image")
    journal = Journal(data.sandboxes)
    runtime = NamespaceRuntime(data, journal, None)
    fail = Mock(side_effect=OSError(errno.EMFILE, "none is free"))
    with monkeypatch.context() as probing:  # it prepares the runtime, and needs no sandbox
        probing.setattr(cgroup_runtime, "run_smoke_test", AsyncMock())
        assert (await runtime.probe(image)).ready
    monkeypatch.setattr(os, "memfd_create", fail)
    record = Record.unassigned("sb-1", "sb-1", "namespaces")
    journal.write(record)  # the journal keeps its file open
    disks = SandboxDisks(image, journal.directory("sb-1") / DISK)
    yield lambda: runtime.start(record, sandbox_pb2.SandboxSpec(), disks, NO_EDITS)
    await runtime.delete(record)
    await runtime.close()
    journal.close()
    data.close()


async def test_a_start_that_fails_leaks_no_descriptors(start: Start) -> None:
    before = open_files()
    with pytest.raises(StartError, match="none is free"):
        await start()
    assert open_files() <= before


async def test_a_cancelled_start_waits_for_its_thread(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise its caller would delete the sandbox while it is being created."""
    launching = threading.Event()
    may_continue = threading.Event()

    def block(*_: object) -> None:
        launching.set()
        may_continue.wait(60)
        raise OSError(errno.EMFILE, "none is free")

    monkeypatch.setattr(os, "memfd_create", block)
    async with asyncio.TaskGroup() as tasks:
        starting = tasks.create_task(start())
        assert await asyncio.to_thread(launching.wait, 60)
        starting.cancel()
        ended_early, _ = await asyncio.wait({starting}, timeout=0.05)
        may_continue.set()
    assert not ended_early
    assert starting.cancelled()


async def test_a_start_without_a_log_closes_its_control_socket(
    start: Start, tmp_path: Path
) -> None:
    (tmp_path / "data/sandboxes/sb-1" / cgroup_runtime.START_LOG).mkdir(parents=True)
    before = open_files()
    with pytest.raises(StartError, match="Is a directory"):
        await start()
    assert open_files() <= before


def test_a_sandbox_never_has_a_ready_disk_of_another_size(tmp_path: Path) -> None:
    """It would keep that disk if the agent were killed during its start."""
    disks = Mock(create=lambda path, _: path.touch(), mount=lambda path: os.open(path, os.O_RDONLY))
    resources = PreallocatedResources(Path(), None, tmp_path / "ready", Mock(), disks)
    vars(resources)["_launchers"].append(Mock())
    for name, size_bytes in (("same", DEFAULT_DISK_BYTES), ("smaller", DEFAULT_DISK_BYTES // 2)):
        resources._create_missing()  # noqa: SLF001
        listener, disk = resources.take_directory(tmp_path / name, size_bytes)
        assert (tmp_path / name / DISK).exists() == (disk >= 0) == (name == "same")
        for each in {listener, disk} - {-1}:
            os.close(each)


@pytest.mark.parametrize("hangs", [False, True])
async def test_a_kill_ends_a_launcher_that_is_not_in_its_cgroup_yet(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hangs: bool
) -> None:
    """Otherwise it would start the sandbox after the kill, with ids that are free again."""
    launcher = Mock(first_id=0, has_ended=Mock(return_value=False))
    held = []
    if hangs:
        launcher.launch = lambda _, descriptors: held.extend(map(os.dup, descriptors.all))
        monkeypatch.setattr("prism_agent.runtime.base.LAUNCH_TIMEOUT_S", 0.01)
    resources = Mock(
        take_launcher=Mock(return_value=launcher),
        take_cgroup=Mock(return_value=""),
        take_directory=lambda *_: os.pipe(),
    )
    monkeypatch.setattr(namespaces, "PreallocatedResources", Mock(return_value=resources))
    monkeypatch.setattr(namespaces, "SystemView", MagicMock())
    monkeypatch.setattr(cgroup_runtime, "run_smoke_test", AsyncMock())
    data = DataDirectory(tmp_path)
    journal = Journal(data.sandboxes)
    journal.directory("sb-1").mkdir(parents=True)
    record = Record.unassigned("sb-1", "sb-1", "namespaces")
    disks = SandboxDisks(MagicMock(), journal.directory("sb-1") / DISK)
    runtime = NamespaceRuntime(data, journal, MagicMock())
    assert (await runtime.probe(disks.image)).ready
    with pytest.raises(
        StartError, match="within 0.01 s" if hangs else "was not created: "
    ) as raised:
        await runtime.start(record, sandbox_pb2.SandboxSpec(), disks, NO_EDITS)
    assert raised.value.reason == ("START_TIMEOUT" if hangs else "START_FAILED")
    await runtime.kill(record)
    journal.close()
    data.close()
    for each in held:
        os.close(each)
    launcher.kill.assert_called_once()
