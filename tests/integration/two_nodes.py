"""Fixtures for a cluster with two nodes. A test file that imports them has one such cluster."""

import contextlib
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from prism_agent.images import skopeo
from prism_client import AsyncPrism
from tests.integration import harness
from tests.integration.agent.conftest import running, why_no_sandboxes
from tests.integration.agent.process import AgentProcess
from tests.registry import Registry


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def agents(
    cluster: harness.Cluster, registry: Registry, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[dict[str, AgentProcess]]:
    """The agents by their names. They may use the registry."""
    if reason := why_no_sandboxes() or skopeo.problem():
        pytest.skip(reason)
    directory, found = tmp_path_factory.mktemp("agents"), {}
    async with contextlib.AsyncExitStack() as stack:
        for name in ("one", "two"):
            flags = (f"--name={name}", "--runtime=namespaces", "--on-exit=delete")
            agent = AgentProcess(directory / name, cluster.nodes[0].api, *flags)
            found[name] = await stack.enter_async_context(running(agent))
        yield found


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def prism(
    cluster: harness.Cluster, agents: dict[str, AgentProcess]
) -> AsyncIterator[AsyncPrism]:
    async with AsyncPrism(cluster.nodes[0].api, timeout=60) as client:
        yield client
