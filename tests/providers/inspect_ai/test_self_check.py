"""Inspect's own checks for sandbox providers."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from inspect_ai.util import SandboxEnvironment
from inspect_ai.util._sandbox.self_check import *  # noqa: F403

from prism_client.aio.operations import commands
from prism_client.aio.operations.reference import SandboxRef
from prism_client.integrations.inspect_ai import PrismSandboxEnvironment

#: As root, no file is protected: these expect that permissions are enforced.
NOT_AS_ROOT = {
    "test_read_file_not_allowed",
    "test_write_text_file_without_permissions",
    "test_write_binary_file_without_permissions",
}
COMPOSE = """
services:
  default:
    image: host
    user: nobody
    working_dir: /srv/eval
"""


def write(path: Path, text: str) -> Path:
    path.write_text(text)
    return path


@pytest.fixture(params=["root", "nobody"])
async def sandbox_env(
    request: pytest.FixtureRequest, tmp_path: Path
) -> AsyncIterator[SandboxEnvironment]:
    config = None
    if request.param == "nobody":
        config = str(write(tmp_path / "compose.yaml", COMPOSE))
    elif request.node.originalname in NOT_AS_ROOT:
        pytest.xfail("root may read and write all files")
    environments = await PrismSandboxEnvironment.sample_init("check", config, {})
    yield environments["default"]
    await PrismSandboxEnvironment.sample_cleanup("check", config, environments, False)


async def test_nul_in_a_command_is_an_error_for_the_model(sandbox_env: SandboxEnvironment) -> None:
    with pytest.raises(ValueError, match="embedded null byte"):
        await sandbox_env.exec(["echo", "a\0b"])


async def test_a_service_needs_no_shell(monkeypatch: pytest.MonkeyPatch) -> None:
    run = commands.run

    def run_without_shell(sandbox: SandboxRef, command: list[str], **options: Any) -> Any:
        return run(sandbox, [each.replace("/bin/sh", "/missing") for each in command], **options)

    monkeypatch.setattr(commands, "run", run_without_shell)
    environments = await PrismSandboxEnvironment.sample_init("check", None, {})
    try:
        assert (await environments["default"].exec(["pwd"])).stdout == "/\n"
    finally:
        await PrismSandboxEnvironment.sample_cleanup("check", None, environments, False)
