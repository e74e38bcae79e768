"""Preallocated resources that fail are not used, and all are removed at the end."""

import asyncio
import contextlib
import os
import signal
import threading
from pathlib import Path
from typing import Any, cast

import pytest

from prism_agent.linux.cgroups import CgroupLimits
from prism_agent.paths import SUPERVISOR
from prism_agent.runtime.id_ranges import OnlyRange
from prism_agent.runtime.namespaces.preallocated import PreallocatedResources
from tests.integration.agent.steps import wait_until
from tests.unit.agent.runtime.test_launcher import wait_until_ended


class FakeCgroups:
    """Cgroups that exist only in a dictionary."""

    def __init__(self) -> None:
        self.existing: dict[str, CgroupLimits] = {}
        self.may_create = threading.Event()
        self.may_create.set()

    def create(self, name: str, limits: CgroupLimits) -> None:
        self.may_create.wait(10)
        self.existing[name] = limits

    def remove(self, name: str) -> None:
        del self.existing[name]


async def test_failed_cgroup_is_removed_and_not_offered(tmp_path: Path) -> None:
    class FailingCgroups(FakeCgroups):
        def create(self, name: str, limits: CgroupLimits) -> None:
            super().create(name, limits)
            raise OSError(28, "No space left on device")

    groups = FailingCgroups()
    preallocated = PreallocatedResources(
        SUPERVISOR, cast("Any", groups), tmp_path / "next", OnlyRange()
    )
    preallocated.refill()
    await wait_until(lambda: preallocated._refilling is not None and preallocated._refilling.done())
    assert groups.existing == {}
    assert preallocated.take_cgroup() == ""
    await preallocated.close()


async def test_killed_launcher_is_not_used(tmp_path: Path) -> None:
    preallocated = PreallocatedResources(SUPERVISOR, None, tmp_path / "next", OnlyRange())
    preallocated.refill()
    await wait_until(lambda: preallocated._launchers)
    dead = preallocated._launchers[0]
    os.kill(dead.pid, signal.SIGKILL)
    await asyncio.to_thread(os.waitid, os.P_PID, dead.pid, os.WEXITED | os.WNOWAIT)
    launcher = preallocated.take_launcher()
    assert launcher is not dead
    launcher.stop()
    wait_until_ended(launcher)


async def test_close_waits_for_a_refill_and_removes_everything(tmp_path: Path) -> None:
    groups = FakeCgroups()
    groups.may_create.clear()
    preallocated = PreallocatedResources(
        SUPERVISOR, cast("Any", groups), tmp_path / "next", OnlyRange()
    )
    preallocated.refill()
    await wait_until(lambda: preallocated._launchers)
    waiting = preallocated._launchers[0]
    async with asyncio.TaskGroup() as group:
        group.create_task(preallocated.close())
        await asyncio.sleep(0.01)
        groups.may_create.set()
    assert groups.existing == {}
    assert os.listdir(tmp_path) == []
    waiting.stop()
    wait_until_ended(waiting)


async def test_unused_launchers_are_reaped(tmp_path: Path) -> None:
    preallocated = PreallocatedResources(SUPERVISOR, None, tmp_path / "next", OnlyRange())
    launchers = [preallocated.take_launcher() for _ in range(3)]
    for each in launchers:
        preallocated.stop_launcher(each)
        # The launcher is reaped already, or will be by the next call of `stop_launcher`.
        with contextlib.suppress(ChildProcessError):
            await asyncio.to_thread(os.waitid, os.P_PID, each.pid, os.WEXITED | os.WNOWAIT)
    preallocated.stop_launcher(preallocated.take_launcher())
    for each in launchers:
        with pytest.raises(ProcessLookupError):
            os.kill(each.pid, 0)
    await preallocated.close()
