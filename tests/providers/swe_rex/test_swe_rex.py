"""The server of SWE-ReX in a sandbox."""

import asyncio
import sys
import sysconfig
from collections.abc import Callable, Iterator

import pytest
from swerex.exceptions import DeploymentNotStartedError
from swerex.runtime.abstract import (
    BashAction,
    BashObservation,
    CreateBashSessionRequest,
    ReadFileRequest,
    WriteFileRequest,
)

from prism_client import NotFoundError, Sandbox
from prism_client.integrations.swe_rex import PrismDeployment, PrismDeploymentConfig
from tests.rigs.programs import run_program

#: This environment has the same version of Python as the image "host".
SERVER = sysconfig.get_path("purelib")


@pytest.fixture(scope="module")
def deployment() -> Iterator[PrismDeployment]:
    """A started deployment. As in SWE-agent, each call has its own event loop."""
    config = PrismDeploymentConfig(
        image="host",
        server_directory=SERVER,
        startup_timeout="3m",
        sandbox={"labels": {"from": "swe-rex"}},
    )
    deployment = config.get_deployment()
    asyncio.run(deployment.start())
    yield deployment
    sandbox = deployment.sandbox
    asyncio.run(deployment.stop())
    assert sandbox.info().state in ("DELETING", "DELETED")


def test_session_keeps_its_state(deployment: PrismDeployment) -> None:
    def run(command: str) -> BashObservation:
        action = BashAction(command=command, check="raise")
        return asyncio.run(deployment.runtime.run_in_session(action))

    assert asyncio.run(deployment.is_alive())
    asyncio.run(deployment.runtime.create_session(CreateBashSessionRequest()))
    run("cd /srv && export COLOR=red")
    assert run("echo $COLOR $PWD $(uname -n)").output.split() == [
        *("red", "/srv", deployment.sandbox.name)
    ]
    # The agent's programs do not see the packages of the server.
    assert "swe-rex" not in run("python3 -c 'import sys; print(sys.path)'").output


def test_files_are_written_and_read(deployment: PrismDeployment) -> None:
    runtime = deployment.runtime
    asyncio.run(runtime.write_file(WriteFileRequest(path="/srv/a/b.txt", content="é")))
    assert asyncio.run(runtime.read_file(ReadFileRequest(path="/srv/a/b.txt"))).content == "é"
    assert deployment.sandbox.files.read("/srv/a/b.txt") == "é"
    assert deployment.sandbox.info().labels == {"from": "swe-rex"}


async def test_deployment_must_be_started() -> None:
    deployment = PrismDeployment()
    with pytest.raises(DeploymentNotStartedError):
        await deployment.is_alive()
    await deployment.stop()


async def test_output_of_a_server_that_cannot_start_is_reported() -> None:
    deployment = PrismDeployment(image="host", server_directory="/usr/share/base-files")
    with pytest.raises(RuntimeError, match="No module named 'swerex'"):
        await deployment.start()
    with pytest.raises(DeploymentNotStartedError):
        _ = deployment.sandbox


async def test_server_is_started_by_the_entrypoint(with_entrypoint: Callable[[str], str]) -> None:
    # The image lacks most of Python's library, so its `python3` shows what the server would get.
    python = "printf '#!/bin/sh\\necho COLOR is $COLOR; exit 1' > /usr/local/bin/python3"
    script = f'{python}; chmod +x /usr/local/bin/python3; export COLOR=red; exec "$@"'
    deployment = PrismDeployment(
        image=with_entrypoint(script), server_directory="/usr/share/base-files"
    )
    with pytest.raises(RuntimeError, match="COLOR is red"):
        await deployment.start()


def test_sandbox_is_deleted_when_the_program_ends() -> None:
    program = f"""
import asyncio
from prism_client.integrations.swe_rex import PrismDeployment
deployment = PrismDeployment(image="host", server_directory={SERVER!r})
asyncio.run(deployment.start())
print("ID", deployment.sandbox.id)
"""
    ended = run_program(sys.executable, "-c", program, timeout_s=90)
    with pytest.raises(NotFoundError, match="was deleted"):
        Sandbox.connect(ended.stdout.split("ID ")[1].split()[0])
    assert "Traceback" not in ended.stderr
