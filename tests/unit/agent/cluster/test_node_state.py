"""A session stores the node's state without blocking the event loop."""

import asyncio
import contextlib
import os
import threading
from pathlib import Path

import pytest

from prism_agent.cluster.node_state import save_state
from prism_agent.storage.directory import DataDirectory


async def test_a_hanging_sync_blocks_only_its_caller_and_changes_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers = threading.Event()
    with contextlib.closing(DataDirectory(tmp_path)) as data:
        data.choose_name("one")
        monkeypatch.setattr(os, "fsync", lambda _: answers.wait(5))
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(save_state(data, term=7), 0.05)
        assert data.state.term == 0
        answers.set()
        await save_state(data, term=8)
    with contextlib.closing(DataDirectory(tmp_path)) as data:
        assert data.state.term == 8
