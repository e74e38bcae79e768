"""Inspect's own checks, for its sandbox `docker` behind `prismctl docker`."""

import asyncio
from collections.abc import Iterator

import pytest
from docker_engine import serve
from inspect_ai.util import SandboxEnvironment
from inspect_ai.util._sandbox.docker.docker import DockerSandboxEnvironment
from inspect_ai.util._sandbox.self_check import *  # noqa: F403

from tests import needs

COMPOSE = """
services:
  default:
    image: {}
    command: sleep infinity
    user: nobody
    working_dir: /tmp
    network_mode: none
"""


@pytest.fixture(scope="module")
def sandbox_env(
    debian: str, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[SandboxEnvironment]:
    needs.Need(
        "Docker's CLI with Compose",
        lambda: needs.succeeds("docker", "compose", "version"),
        "install both",
    ).check()
    directory = tmp_path_factory.mktemp("docker")
    (config := directory / "compose.yaml").write_text(COMPOSE.format(debian))

    async def start() -> SandboxEnvironment:
        await DockerSandboxEnvironment.task_init("check", str(config))
        return (await DockerSandboxEnvironment.sample_init("check", str(config), {}))["default"]

    with serve(directory):
        yield asyncio.run(start())
