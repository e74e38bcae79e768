"""All clients of a project that demands machines, on a real cluster. `make vm` runs this."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import docker
import pytest
import pytest_asyncio
from docker.errors import APIError

from prism_agent.runtime.vm.kernel import find_kernel
from prism_client import AsyncPrism
from tests import needs
from tests.integration import harness
from tests.integration.agent.process import MAIN, AgentProcess
from tests.integration.agent.runtimes.test_vm import WITHOUT_TEST
from tests.integration.conftest import prismctl
from tests.integration.gateway.conftest import run_gateway
from tests.integration.test_builds import run_build
from tests.integration.test_docker import start_engine

pytestmark = [
    needs.time_for_vms,
    pytest.mark.asyncio(loop_scope="module"),
    # docker-py leaves the sockets of raw streams to the garbage collector.
    pytest.mark.filterwarnings(
        "ignore::pytest.PytestUnraisableExceptionWarning", "ignore::ResourceWarning"
    ),
]
_DOCKERFILE = """
FROM busybox:1 AS base
RUN mkdir /out && uname -r > /out/first && rm /bin/sleep

FROM base AS other
RUN --mount=type=cache,target=/cache uname -r | tee /cache/x > /out/second

FROM base
COPY --from=other --chown=app /out/second /out/
"""


@pytest.fixture(scope="module")
def kernel() -> str:
    """What `uname -r` prints in a machine."""
    needs.vm.check()
    return str(find_kernel()).rpartition("vmlinuz-")[2] + "\n"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(
    kernel: str, cluster: harness.Cluster, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[AgentProcess]:
    """An agent whose default is `namespaces`."""
    del kernel
    data = tmp_path_factory.mktemp("agent") / "data"
    api = cluster.nodes[0].api
    agent = AgentProcess(data, api, f"--vm-kernel={find_kernel()}", "--on-exit=delete")
    agent.program = f"{WITHOUT_TEST}\n{MAIN}"
    await agent.start()
    await asyncio.to_thread(cluster.nodes[0].wait_for_nodes, 1)
    done = await asyncio.to_thread(prismctl, api, "project", "update", "default", "--isolation=vm")
    assert done.returncode == 0, done.stderr
    yield agent
    await agent.end()


async def test_all_steps_of_a_build_run_in_machines(
    kernel: str, prism: AsyncPrism, tmp_path: Path
) -> None:
    await run_build(prism, tmp_path, _DOCKERFILE)
    async with prism.create("built:1") as sandbox:
        script = "uname -r; cat /out/first /out/second; stat -c %u /out/second; ls /bin/sleep"
        assert (await sandbox.exec(script)).stdout == kernel * 3 + "1000\n"


@pytest.mark.usefixtures("prism")
async def test_containers_of_docker_are_machines(
    kernel: str, cluster: harness.Cluster, tmp_path: Path
) -> None:
    def run() -> None:
        with start_engine(cluster, "serve", f"--socket={tmp_path}/socket") as engine:
            try:
                engine.stdout.readline()
                made = docker.DockerClient(f"unix://{tmp_path}/socket", "auto", timeout=300)
                with contextlib.closing(made) as client:
                    output = client.containers.run("busybox:1", ["uname", "-r"], remove=True)
                    assert output.decode() == kernel
                    with pytest.raises(APIError, match="requires the isolation vm"):
                        client.containers.run("busybox:1", ["true"], runtime="runsc")
            finally:
                engine.terminate()

    await asyncio.to_thread(run)


@pytest.mark.usefixtures("node")
async def test_sandboxes_of_e2b_and_those_of_their_snapshots_are_machines(
    kernel: str, cluster: harness.Cluster
) -> None:
    def run() -> None:
        with run_gateway(cluster.nodes[0].api) as gateway:
            first = gateway.create(timeout=900)
            assert first.run("uname -r | tee kept") == (0, kernel)
            snapshot = gateway.api("POST", f"/sandboxes/{first.id}/snapshots", {}).json
            gateway.api("DELETE", f"/sandboxes/{first.id}")
            second = gateway.create(templateID=snapshot["snapshotID"], timeout=900)
            assert second.run("uname -r; cat kept") == (0, kernel * 2)
            gateway.api("DELETE", f"/sandboxes/{second.id}")

    await asyncio.to_thread(run)
