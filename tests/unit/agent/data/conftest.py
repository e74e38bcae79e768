"""Closes the databases that tests of stores have opened. Since 3.13, Python warns of open ones."""

import asyncio
from collections.abc import Iterator

import pytest

from prism_agent.data.content.records import Records

#: The records that the current test has opened.
_opened: list[Records] = []


def close_after_test(records: Records) -> None:
    _opened.append(records)


@pytest.fixture(autouse=True)
def _close_records() -> Iterator[None]:
    yield
    while _opened:
        # With a factory, the runner does not replace the event loop of pytest.
        with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
            runner.run(_opened.pop().close())
