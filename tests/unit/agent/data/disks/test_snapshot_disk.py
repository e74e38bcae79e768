"""Creates the disk of a new sandbox from a snapshot."""

import asyncio
import threading
from collections.abc import Callable
from pathlib import Path

from prism.sandbox.v1.sandbox_pb2 import SandboxSpec

from prism_agent.data.disks.snapshot_disk import copy_for_sandbox, copy_quickly
from prism_agent.data.images.image import Image


async def test_a_quick_copy_does_not_wait_for_slow_ones(tmp_path: Path) -> None:
    may_end = threading.Event()

    def make_disk(path: Path, _: int, check: Callable[[], None]) -> None:
        path.touch()
        if path.stem != "quick":
            check()

    def wait() -> None:
        may_end.wait()

    source = Image("snapshot", "", (), make_disk=make_disk)
    async with asyncio.TaskGroup() as tasks:
        for name in "abcd":
            tasks.create_task(copy_for_sandbox(source, tmp_path / name, SandboxSpec(), wait))
        quick = tasks.create_task(copy_quickly(source, tmp_path / "quick", SandboxSpec()))
        done, _ = await asyncio.wait([quick], timeout=5)
        may_end.set()
    assert done
