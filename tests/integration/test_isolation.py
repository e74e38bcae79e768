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
from tests import needs
from tests.integration.building import run_build
from tests.integration.docker_engine import start_engine
from tests.rigs.agent.vm import WITHOUT_TEST
from tests.rigs.cluster import Cluster
from tests.rigs.gateway import run_gateway
from tests.rigs.saved_images import archive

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
async def cluster(kernel: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """A cluster with busybox:1, whose node prefers the runtime `namespaces`."""
    del kernel
    directory = tmp_path_factory.mktemp("cluster")
    flags = ("--runtime=auto", f"--vm-kernel={find_kernel()}", "--on-exit=delete")
    async with Cluster(
        directory, agents=["one"], agent_flags=flags, agent_prelude=WITHOUT_TEST
    ) as made:
        made.run("project update default --isolation=vm")
        made.run(f"image import {archive(directory, 'busybox')} busybox:1")
        yield made


async def test_all_steps_of_a_build_run_in_machines(
    kernel: str, cluster: Cluster, tmp_path: Path
) -> None:
    await run_build(cluster.prism, tmp_path, _DOCKERFILE)
    async with cluster.prism.create("built:1") as sandbox:
        script = "uname -r; cat /out/first /out/second; stat -c %u /out/second; ls /bin/sleep"
        assert (await sandbox.exec(script)).stdout == kernel * 3 + "1000\n"


async def test_containers_of_docker_are_machines(
    kernel: str, cluster: Cluster, tmp_path: Path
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


async def test_sandboxes_of_e2b_and_those_of_their_snapshots_are_machines(
    kernel: str, cluster: Cluster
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
