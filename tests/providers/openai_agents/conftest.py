"""Sessions of the Agents SDK in sandboxes of the cluster."""

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest
from agents.sandbox import Manifest
from agents.sandbox.session import SandboxSession

from prism_client import AsyncPrism
from prism_client.integrations.openai_agents import (
    PrismSandboxClient,
    PrismSandboxClientOptions,
)

StartSession = Callable[..., Awaitable[SandboxSession]]


@pytest.fixture
async def prism() -> AsyncIterator[AsyncPrism]:
    """A connection to the cluster."""
    async with AsyncPrism() as prism:
        yield prism


@pytest.fixture
async def client(prism: AsyncPrism) -> AsyncIterator[PrismSandboxClient]:
    """The client that is tested. At the end of the test, all its sandboxes must be deleted."""
    before = {each.id for each in await prism.sandboxes()}
    yield PrismSandboxClient(prism)
    assert {each.id for each in await prism.sandboxes() if each.state != "DELETING"} <= before


@pytest.fixture
async def start_session(client: PrismSandboxClient) -> AsyncIterator[StartSession]:
    """A function that starts a session, which ends with the test."""
    sessions = []

    async def start(manifest: Manifest | None = None, **options: Any) -> SandboxSession:
        settings = PrismSandboxClientOptions(**options)
        sessions.append(await client.create(manifest=manifest, options=settings))
        await sessions[-1].start()
        return sessions[-1]

    yield start
    for session in sessions:
        await client.delete(session)


@pytest.fixture
async def session(start_session: StartSession) -> SandboxSession:
    """A session with an empty workspace."""
    return await start_session()
