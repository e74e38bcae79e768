"""A content store for the tests of downloads."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from prism_agent.data.content.store import ContentStore
from tests.unit.agent.network.downloads.sizes import STORE_BYTES


@pytest.fixture
async def content(tmp_path: Path) -> AsyncIterator[ContentStore]:
    async with ContentStore(tmp_path, STORE_BYTES) as store:
        store.collector.is_enabled = True
        yield store
