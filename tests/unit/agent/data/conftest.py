"""Closes the databases that tests of stores have opened. Since 3.13, Python warns of open ones."""

import asyncio
from collections.abc import Iterator

import pytest

from tests.unit.agent.data.open_records import OPENED


@pytest.fixture(autouse=True)
def _close_records() -> Iterator[None]:
    yield
    while OPENED:
        # With a factory, the runner does not replace the event loop of pytest.
        with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
            runner.run(OPENED.pop().close())
