"""A fake control plane for the client library."""

from collections.abc import Iterator

import pytest

from prism_client.config import ClientConfig
from tests.rigs.fakes.prism import FakePrism


@pytest.fixture
def fake() -> Iterator[FakePrism]:
    server = FakePrism()
    yield server
    server.stop()


@pytest.fixture
def config(fake: FakePrism) -> ClientConfig:
    return ClientConfig((fake.address,), timeout_s=30.0)
