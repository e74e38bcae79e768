"""Fixtures of the tests that use a whole cluster: one control node, and one agent with an image."""

import asyncio
import subprocess
from collections.abc import AsyncIterator, Iterator

import pytest
import pytest_asyncio

from prism_client import AsyncPrism
from tests import needs
from tests.image_builder import busybox_image
from tests.integration import harness
from tests.integration.agent.process import AgentProcess


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[harness.Cluster]:
    with harness.cluster(tmp_path_factory.mktemp("cluster"), 1) as made:
        yield made


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(
    cluster: harness.Cluster, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[AgentProcess]:
    """The agent of the cluster."""
    needs.sandboxes.check()
    data = tmp_path_factory.mktemp("agent") / "data"
    api = cluster.nodes[0].api
    agent = AgentProcess(data, api, "--runtime=namespaces", "--on-exit=delete")
    await agent.start()
    await asyncio.to_thread(cluster.nodes[0].wait_for_nodes, 1)
    yield agent
    await agent.end()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def prism(cluster: harness.Cluster, node: AgentProcess) -> AsyncIterator[AsyncPrism]:
    """A cluster with one node, which has the image busybox:1."""
    directory = node.data_dir.parent
    api = cluster.nodes[0].api
    archive = directory / "busybox.tar"
    layout = busybox_image(directory / "layout")
    copy = [
        "skopeo",
        "copy",
        "-q",
        "--insecure-policy",
        f"oci:{layout}:latest",
        f"docker-archive:{archive}:busybox:1",
    ]
    await asyncio.to_thread(subprocess.run, copy, check=True)
    await asyncio.to_thread(prismctl, api, "image", "import", str(archive))
    async with AsyncPrism(api) as prism:
        yield prism


def prismctl(api: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    return harness.run_prismctl(f"--api={api}", *arguments)
