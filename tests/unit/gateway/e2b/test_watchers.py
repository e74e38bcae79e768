"""Watches whose events the client fetches."""

import asyncio
import gc
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import pytest

from prism_gateway.e2b.envd import filesystem
from prism_gateway.e2b.envd.watchers import Watchers


async def test_a_removed_watch_leaves_no_error_in_the_log(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def watch(*_: Any) -> AsyncIterator[Any]:
        yield {"start": {}}
        yield {"filesystem": {"name": "a"}}
        await asyncio.Event().wait()

    monkeypatch.setattr(filesystem, "watch", watch)
    config = SimpleNamespace(project="team")
    call: Any = SimpleNamespace(sandbox="sb-1", connection=SimpleNamespace(config=config))
    gc.collect()  # garbage of earlier tests may log, too
    caplog.clear()
    watchers = Watchers()
    made = await watchers.create(call, {})
    assert (await watchers.fetch(call, made))["events"] == [{"name": "a"}]
    assert await watchers.remove(call, made) == {}
    await asyncio.sleep(0)
    gc.collect()
    assert not caplog.records
