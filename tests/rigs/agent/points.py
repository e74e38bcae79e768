"""Runs in agents: holds the calls of a sandbox at a point between a request and its answer.

While the agent's directory has the file `hold-POINT-SANDBOX`, a call that reaches the point adds
a byte to that file, and waits.
"""

import asyncio
import contextlib
import errno
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest import mock

from prism_agent.sandboxes.fence import Fence
from prism_agent.sandboxes.history.commands import GatedCommand
from prism_agent.sandboxes.history.gate import OutputGate
from prism_agent.sandboxes.history.writer import StepWriter
from tests.rigs.waiting import until

#: The request has arrived; a stream has begun; the call has run; its step is in the node's own log;
#: that step has its second copy; the answer may leave.
POINTS = ("arrived", "running", "ran", "stored", "copied", "released")


async def _hold(writer: StepWriter, point: str) -> None:
    directory: Path = vars(writer)["_directory"]
    path = directory.parents[1] / f"hold-{point}-{writer.handle.record.sandbox_id}"
    with contextlib.suppress(FileNotFoundError):
        os.truncate(path, 1)  # a write would create the file again if the test has just removed it
    while path.exists():  # noqa: ASYNC110
        await asyncio.sleep(0.1)


def _wrap(owner: type, name: str, before: str = "", after: str = "") -> None:
    original = getattr(owner, name)

    async def held(self: Any, *arguments: Any, **options: Any) -> Any:
        gate = vars(self).get("_gate", self)
        writer = getattr(gate, "writer", gate)
        await _hold(writer, before)
        result = await original(self, *arguments, **options)
        await _hold(writer, after)
        return result

    setattr(owner, name, held)


def install() -> None:
    """Add the points."""
    _wrap(OutputGate, "admit", before="arrived")
    _wrap(OutputGate, "_enter", before="looked_up")
    _wrap(GatedCommand, "start", before="requested")
    _wrap(GatedCommand, "release_start", before="launched", after="running")
    _wrap(StepWriter, "_store", before="ran")
    _wrap(StepWriter, "_store_with_files", after="stored")
    _wrap(StepWriter, "wait_for_copies", after="copied")
    _wrap(OutputGate, "release", after="released")
    _wrap(OutputGate, "release_read", after="released")
    streaming = OutputGate.streaming

    async def hold_parts(self: OutputGate, *arguments: Any) -> AsyncIterator[Any]:
        async with contextlib.aclosing(streaming(self, *arguments)) as released:
            async for part in released:
                yield part
                await _hold(self.writer, "running")

    mock.patch.object(OutputGate, "streaming", hold_parts).start()


def keep_few_keys() -> None:
    """Let a few calls evict a key."""
    mock.patch("prism_agent.gate.ledger.CALLS_KEPT_MAX", 3).start()


def fail_a_read_without_lease() -> None:
    """If the agent's directory has the file `fail-read`, a read lasts until the lease ends.

    Then it removes that file, and fails.
    """
    store = vars(StepWriter)["_store_with_files"]

    async def failing(self: StepWriter, *arguments: Any) -> Any:
        path: Path = vars(self)["_directory"].parents[1] / "fail-read"
        if not path.exists():  # noqa: ASYNC240
            return await store(self, *arguments)
        await until(lambda: vars(self)["_node"].state.reconciler.fenced)
        path.unlink()  # noqa: ASYNC240
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    mock.patch.object(StepWriter, "_store_with_files", failing).start()


def plant_early_answer() -> None:
    """A bug: a result does not wait for its second copy."""
    mock.patch.object(OutputGate, "release", mock.AsyncMock()).start()


def plant_late_answer() -> None:
    """A bug: a node that has stood still answers without a look at its lease."""
    mock.patch.object(Fence, "confirm", mock.AsyncMock()).start()
    mock.patch.object(StepWriter, "is_abandoned", False).start()
    mock.patch("prism_agent.api.direct._interrupt").start()
