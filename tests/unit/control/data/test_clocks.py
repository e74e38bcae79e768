"""The leader compares the times in the replicated state with the cluster's clock, not its own."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from prism_control.data import saved_copies
from prism_control.data.histories.episodes import find_history
from tests.rigs.waiting import until

#: The time of the cluster. The wall clock is decades ahead of it.
NOW_MS = 1000


async def test_the_age_of_a_saved_sandbox(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(saved_copies, "_INTERVAL_S", 0)
    monkeypatch.setattr(saved_copies, "needing_copy", search := Mock(return_value=[]))
    api = Mock(clock=Mock(now_ms=lambda: NOW_MS))
    async with asyncio.TaskGroup() as group:
        copies = group.create_task(saved_copies.SavedCopies(api).run())
        await until(lambda: search.called)
        copies.cancel()
    assert search.call_args.args[1] == NOW_MS


async def test_the_expiry_of_an_archived_history() -> None:
    api = Mock(expiry_time_ms=lambda: NOW_MS)
    api.machine().histories.of_owner.return_value = {}
    api.machine().histories.archive.of_owner.return_value = [Mock(create_ms=1)]
    api.index.ask = AsyncMock(return_value=Mock(found=[], parts=[]))
    assert await find_history(api, "", "web") is None
    assert api.index.ask.call_args.args[0].now_ms == NOW_MS
