"""Tests of `prism_agent.sandboxes.restore`. Whole restores are in tests/integration."""

import asyncio
import errno
import os
import select
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.images.source import HostImage
from prism_agent.reconciler.model import Desired, Phase, Sandbox, WantedRestore, WantedSandbox
from prism_agent.runtime.fake import FakeRuntime
from prism_agent.sandboxes.restore import close_later
from prism_contract.limits import DISK_BYTES_DEFAULT
from tests.rigs.waiting import until
from tests.unit.agent.sandboxes.node import SANDBOX, Node


async def test_an_old_disk_is_closed_even_while_the_agent_shuts_down() -> None:
    reader, writer = os.pipe()

    async def shut_down() -> None:
        close_later(writer)
        await asyncio.get_running_loop().shutdown_default_executor()

    await asyncio.to_thread(asyncio.run, shut_down())
    assert select.select([reader], [], [], 30)[0], "the descriptor is still open"
    os.close(reader)


async def _restore(node: Node, monkeypatch: pytest.MonkeyPatch, disk_bytes: int = 0) -> Sandbox:
    """Restore SANDBOX from a snapshot whose original had a disk of this size."""
    image = HostImage().find("")
    assert image is not None
    monkeypatch.setattr(HostImage, "find", Mock(return_value=replace(image, disk_bytes=disk_bytes)))
    sandbox = node.reconciler.sandboxes[SANDBOX]
    spec = sandbox_pb2.SandboxSpec(image="snapshot://base").SerializeToString()
    wanted = WantedSandbox(SANDBOX, 1, Desired.RUNNING, 2, restore=WantedRestore("pin", spec))
    node.sandboxes.assign(1, [wanted], complete=False)
    await until(lambda: sandbox.epoch == 2 and sandbox.phase in (Phase.READY, Phase.STOPPED))
    return sandbox


async def test_a_snapshot_with_a_larger_disk_is_refused_before_the_files_are_discarded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Node(tmp_path).running() as node:
        node.assign([SANDBOX])
        await node.wait_for(Phase.READY)
        sandbox = await _restore(node, monkeypatch, 2 * DISK_BYTES_DEFAULT)
    assert sandbox.phase is Phase.READY
    assert "limits.disk_bytes" in sandbox.restore_failure


async def test_a_restore_ends_a_resize_that_waits_for_its_retry(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    resize = AsyncMock(side_effect=OSError(errno.EBUSY, "it uses more memory"))
    monkeypatch.setattr(FakeRuntime, "resize", resize)
    spec = sandbox_pb2.SandboxSpec(limits=sandbox_pb2.Limits(memory_bytes=1)).SerializeToString()
    async with Node(tmp_path).running() as node:
        node.assign([SANDBOX])
        await node.wait_for(Phase.READY)
        resized = WantedSandbox(SANDBOX, 1, Desired.RUNNING, spec=spec)
        node.sandboxes.assign(1, [resized], complete=False)
        await until(lambda: resize.called)
        sandbox = await _restore(node, monkeypatch)
        network = node.sandboxes.access.network_in_force(SANDBOX)
    assert sandbox.restored_epoch == 2
    assert network is not None
