"""Helpers for cases that share one fault: each prepares a sandbox, awaits it, and checks."""

import contextlib
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from prism_client import AsyncSandbox, SandboxRestoredError
from tests.rigs.node_loss import Lab, reached

Fault = Callable[[], Awaitable[None]]


def find_process(*argv: str) -> int | None:
    """Return the pid of a program of a sandbox. The sandbox's gate does not notice this look."""
    wanted = "".join(f"{it}\0" for it in argv).encode()
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            if path.read_bytes() == wanted:
                return int(path.parent.name)
    return None


async def held(lab: Lab, sandbox: AsyncSandbox, point: str, call: Awaitable[Any]) -> Any:
    path = lab.hold(sandbox.id, point)
    task = lab.begin(call)
    await reached(path, task)
    return task


async def fails(sandbox: AsyncSandbox, call: Awaitable[Any], text: str) -> SandboxRestoredError:
    """Check that a loss is reported once, and recorded."""
    with pytest.raises(SandboxRestoredError, match=text) as raised:
        await call
    assert raised.value.origin == "cluster"
    await sandbox.exec("true")
    assert [it.kind for it in await sandbox.history()].count("notice") == 1
    return raised.value


async def files_in_memory_are_named(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    await sandbox.exec("touch /dev/shm/cache")
    hardened = await lab.create(read_only=True, tmpfs=["/run"])
    await hardened.exec("touch /run/lock", check=True)
    await fault()
    await fails(sandbox, sandbox.exec("true"), "are gone: `/dev/shm/cache`")
    await fails(hardened, hardened.exec("true"), "are gone: `/run/lock`(?!,)")
    assert "Read-only file system" in (await hardened.exec("touch /new")).stderr
