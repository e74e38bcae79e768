"""The runtime `namespaces` when a start is cancelled or fails, or a leftover cannot be removed."""

import asyncio
import errno
import os
import threading
from pathlib import Path
from typing import Any, cast

import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.errors import StartError
from prism_agent.images.host import load_host_image
from prism_agent.images.image import Image
from prism_agent.runtime.namespaces.runtime import NamespaceRuntime
from prism_agent.storage.directory import DataDirectory
from prism_agent.storage.journal import Journal
from prism_agent.storage.record import Record
from tests.integration.agent.steps import open_files

HOST = Image("host", "", ())


class SlowRuntime(NamespaceRuntime):
    """Launches nothing, and blocks in `_launch` until the test allows it to continue."""

    def __init__(self, data: DataDirectory) -> None:
        super().__init__(data, Journal(data.sandboxes), None)
        self.launching, self.may_continue = threading.Event(), threading.Event()
        self.has_ended = False

    def _launch(self, start: object) -> int:
        self.launching.set()
        self.may_continue.wait(10)
        self.has_ended = True
        return os.getpid()


async def test_cancelled_start_waits_for_its_thread(tmp_path: Path) -> None:
    data = DataDirectory(tmp_path / "data")
    runtime = SlowRuntime(data)
    record = Record.unassigned("sb-1", "sb-1", "namespaces")
    async with asyncio.TaskGroup() as group:
        start = group.create_task(runtime.start(record, sandbox_pb2.SandboxSpec(), HOST))
        await asyncio.to_thread(runtime.launching.wait, 10)
        start.cancel()
        done, _ = await asyncio.wait({start}, timeout=0.05)
        # If the start ended now, its caller would delete the sandbox while it is being created.
        assert not done
        runtime.may_continue.set()
        await asyncio.wait({start}, timeout=10)
    assert start.cancelled()
    assert runtime.has_ended
    data.close()


async def test_start_without_free_descriptors_leaks_none(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = DataDirectory(tmp_path / "data")
    image = load_host_image(data.path / "image")
    journal = Journal(data.sandboxes)
    runtime = NamespaceRuntime(data, journal, None)
    runtime._prepare()
    record = Record.unassigned("sb-1", "sb-1", "namespaces")
    journal.write(record)  # the journal keeps its file open

    def fail(name: str, flags: int) -> int:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(os, "memfd_create", fail)
    before = open_files()
    with pytest.raises(StartError, match="Too many open files"):
        await runtime.start(record, sandbox_pb2.SandboxSpec(), image)
    assert open_files() <= before
    await runtime.delete(record)
    data.close()


class CgroupsWithHangingProcess:
    """Two cgroups. One of them has a process that hangs in the kernel."""

    def __init__(self) -> None:
        self.remaining = {"sb-busy", "sb-idle"}

    def names(self) -> set[str]:
        return self.remaining

    def remove(self, name: str) -> None:
        if name == "sb-busy":
            raise OSError(errno.EBUSY, "processes [7] do not end")
        self.remaining = self.remaining - {name}


async def test_sweep_continues_after_a_leftover_that_cannot_be_removed(tmp_path: Path) -> None:
    data = DataDirectory(tmp_path / "data")
    cgroups = CgroupsWithHangingProcess()
    runtime = NamespaceRuntime(data, Journal(data.sandboxes), cast("Any", cgroups))
    assert await runtime.sweep(set()) == ["cgroup sb-idle"]
    assert cgroups.remaining == {"sb-busy"}
    data.close()
