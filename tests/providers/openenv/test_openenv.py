"""OpenEnv builds and runs the environment of its own template through `prismctl docker`."""

import asyncio
import importlib
import subprocess
from collections.abc import Iterator
from types import ModuleType

import pytest
from docker_engine import BASE, docker, start_engine
from openenv.core.containers.runtime import LocalDockerProvider

pytestmark = pytest.mark.timeout(900)  # the first test installs Debian
IMAGE = "echo-env:latest"
#: That of the template downloads its packages.
DOCKERFILE = f"""FROM {BASE}
COPY . /app/env
WORKDIR /app/env
HEALTHCHECK --interval=1s CMD curl -f http://localhost:8000/health
CMD ["sh", "-c", "python3 -m uvicorn server.app:app --host 0.0.0.0 --port 8000"]
"""


class PatientProvider(LocalDockerProvider):
    """OpenEnv waits only 30 s, and the imports of its server are slow on a busy machine."""

    def wait_for_ready(self, base_url: str, timeout_s: float = 300.0) -> None:
        super().wait_for_ready(base_url, timeout_s)


@pytest.fixture(scope="module")
def echo(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ModuleType]:
    """The package of a new environment, whose image is in the cluster."""
    directory = tmp_path_factory.mktemp("openenv")
    with start_engine(directory), pytest.MonkeyPatch.context() as patch:
        subprocess.run(["openenv", "init", "echo_env"], cwd=directory, check=True)
        (directory / "echo_env/server/Dockerfile").write_text(DOCKERFILE)
        subprocess.run(["openenv", "build", "-t", IMAGE], cwd=directory / "echo_env", check=True)
        patch.syspath_prepend(directory)
        yield importlib.import_module("echo_env")


async def test_each_episode_has_its_own_sandbox(echo: ModuleType) -> None:
    environments = []
    try:
        for _ in range(2):
            environments.append(await echo.EchoEnv.from_docker_image(IMAGE, PatientProvider()))
        for steps, each in enumerate(environments, 1):
            await each.reset()
            for _ in range(steps):
                result = await each.step(echo.EchoAction(message="hello"))
                assert result.observation.echoed_message == "hello"
                assert result.reward == 0.5
        assert [(await each.state()).step_count for each in environments] == [1, 2]
        containers = (await asyncio.to_thread(docker, "ps", "-q")).split()
        listed = await asyncio.to_thread(subprocess.check_output, ["prismctl", "ls"], text=True)
        assert [each in listed for each in containers] == [True, True]
    finally:
        for each in environments:
            await each.close()
    assert await asyncio.to_thread(docker, "ps", "-aq") == ""
