"""Fixtures: a fake clock for the batcher, and a leader that serves agents' sessions."""

import pytest

from prism_control.batching import batcher
from prism_control.batching import clock as cluster_clock
from tests.unit.control.batching.harness import Clock
from tests.unit.control.sessions import Control


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    made = Clock()
    monkeypatch.setattr(batcher, "time", made)
    monkeypatch.setattr(cluster_clock, "time", made)
    return made


@pytest.fixture
async def control() -> Control:
    return Control()
