"""Fixtures for a cluster with two nodes. A test file that imports them has one such cluster."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import pytest
import pytest_asyncio

from prism_client import AsyncPrism
from tests import needs
from tests.integration import harness
from tests.integration.agent.conftest import running
from tests.integration.agent.process import AgentProcess
from tests.registry import Registry


@contextlib.asynccontextmanager
async def run_agents(
    control: harness.ControlNode,
    directory: Path,
    *flags: str,
    names: Sequence[str] = ("one", "two"),
    is_labeled: bool = False,
    prelude: str = "",
) -> AsyncIterator[dict[str, AgentProcess]]:
    """Run agents with real sandboxes for the block, and yield them by their names.

    With `is_labeled`, each has the label n=NAME. Each first runs the Python code `prelude`.
    """
    needs.sandboxes.check()
    async with contextlib.AsyncExitStack() as stack:
        found = {}
        for name in names:
            own = (f"--name={name}", "--runtime=namespaces")
            if is_labeled:
                own += (f"--label=n={name}",)
            agent = AgentProcess(directory / name, control.api, *own, *flags)
            agent.program = f"{prelude}\n{agent.program}"
            found[name] = await stack.enter_async_context(running(agent))
        await asyncio.to_thread(control.wait_for_nodes, len(names))
        yield found


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def agents(
    cluster: harness.Cluster, registry: Registry, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[dict[str, AgentProcess]]:
    """The agents by their names. They may use the registry."""
    needs.sandboxes.check()
    directory = tmp_path_factory.mktemp("agents")
    async with run_agents(cluster.nodes[0], directory, "--on-exit=delete") as found:
        yield found


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def prism(
    cluster: harness.Cluster, agents: dict[str, AgentProcess]
) -> AsyncIterator[AsyncPrism]:
    async with AsyncPrism(cluster.nodes[0].api, request_timeout=60) as client:
        yield client
