"""Helpers for cases that share one fault: each prepares a sandbox, awaits it, and checks."""

from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from prism_client import AsyncSandbox, SandboxRestoredError
from tests.rigs.node_loss import Lab, reached

Fault = Callable[[], Awaitable[None]]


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
    await fault()
    await fails(sandbox, sandbox.exec("true"), "are gone: `/dev/shm/cache`")
