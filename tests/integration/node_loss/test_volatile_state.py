"""What a recovery keeps and reports besides ordinary files (docs/sandboxes/workspaces.md)."""

import asyncio
from functools import partial
from pathlib import Path

import pytest

from prism_client import AsyncSandbox
from tests import needs
from tests.integration.node_loss.cases import Fault, fails
from tests.rigs.node_loss import Lab, run_lab

pytestmark = needs.sandboxes

_needs_ipcmk = needs.programs("ipcmk")
_EDIT = "echo '10.9.9.9 db' > /etc/hosts; echo other > /etc/hostname; rm /etc/resolv.conf"


async def _check_edits(sandbox: AsyncSandbox) -> None:
    result = await sandbox.exec("cat /etc/hosts /etc/hostname; ls /etc/resolv.conf")
    assert result.stdout == "10.9.9.9 db\nother\n"


async def _check_own_names(sandbox: AsyncSandbox) -> None:
    assert await sandbox.files.read("/etc/hostname") == f"{sandbox.name}\n"
    assert f"127.0.0.1 {sandbox.name}\n" in await sandbox.files.read("/etc/hosts")
    assert await sandbox.files.exists("/etc/resolv.conf")


async def _edited_names_stay(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    await sandbox.exec(_EDIT, user="root", check=True)
    await fault()
    await _check_edits(sandbox)
    assert not (await sandbox.diff()).added


async def _a_fork_without_a_command_has_its_own_names(lab: Lab, fault: Fault) -> None:
    original = await lab.create()
    await original.exec(_EDIT, user="root", check=True)
    (fork,) = await original.fork()
    await _check_own_names(fork)
    await fault()
    await _check_own_names(fork)


async def _an_object_is_named(command: str, name: str, lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    await sandbox.exec(command, user="root", check=True)
    await fault()
    await fails(sandbox, sandbox.exec("true"), f"are gone: `{name}`[.]")


async def _removed_objects_are_no_loss(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    await sandbox.exec("touch /dev/a; ipcmk -S 1", user="root", check=True)
    await sandbox.exec("rm /dev/a; ipcrm -s 0 || ipcrm -s 1", user="root", check=True)
    await fault()
    await sandbox.exec("true")


async def _share_a_fault(directory: Path, slack: int, runtime: str, kind: str) -> None:
    cases = [
        _edited_names_stay,
        _a_fork_without_a_command_has_its_own_names,
        _removed_objects_are_no_loss,
        partial(_an_object_is_named, "touch /dev/a", "/dev/a"),
        partial(_an_object_is_named, "ipcmk -M 4096", "System V shared memory"),
        partial(_an_object_is_named, "ipcmk -S 1", "System V semaphores"),
        partial(_an_object_is_named, "ipcmk -Q", "System V message queues"),
    ]
    barrier = asyncio.Barrier(len(cases))

    async def fault() -> None:
        if await barrier.wait() == 0:
            await lab.strike(kind)
        await barrier.wait()

    flags = [f"--runtime={runtime}"]
    async with run_lab(directory, slack, flags=flags) as lab, asyncio.TaskGroup() as group:
        for case in cases:
            group.create_task(case(lab, fault))


@_needs_ipcmk
@pytest.mark.parametrize("kind", ["kill", "drain"])
async def test_name_files_are_kept_and_objects_in_memory_are_named(
    tmp_path: Path, slack: int, kind: str
) -> None:
    await _share_a_fault(tmp_path, slack, "namespaces", kind)


@_needs_ipcmk
@needs.gvisor
async def test_gvisor_keeps_name_files_and_names_objects(tmp_path: Path, slack: int) -> None:
    await _share_a_fault(tmp_path, slack, "gvisor", "kill")


@_needs_ipcmk
@needs.vm
async def test_a_virtual_machine_keeps_its_name_files(tmp_path: Path, slack: int) -> None:
    async with run_lab(tmp_path, 3 * slack, flags=["--runtime=vm"]) as lab:
        sandbox = await lab.create()
        await sandbox.exec(f"{_EDIT}; ipcmk -Q", user="root", check=True)
        await lab.strike("kill")
        await fails(sandbox, sandbox.exec("true"), "are gone: `System V message queues`[.]")
        await _check_edits(sandbox)
