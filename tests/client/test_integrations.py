"""The parts that the integrations with agent frameworks share: leases, images and volumes."""

import asyncio
import runpy
import signal
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client import PrismError, integrations
from prism_client.aio.composing.start import start_project
from prism_client.aio.connection import Connection
from prism_client.compose.model import Project, Service
from prism_client.compose.reader import parse_project
from prism_client.config import ClientConfig
from prism_client.integrations import task_images
from prism_client.integrations.leases import Leases
from prism_client.integrations.task_volumes import own_volumes
from prism_client.sync import event_loop
from tests.rigs.fakes.prism import FakePrism


def test_renewals_that_hang_or_fail_delay_no_other_renewal() -> None:
    attempts = []
    renewed = asyncio.Event()

    async def call(_method: object, request: pb.UpdateSandboxRequest) -> None:
        if request.sandbox == "healthy":
            attempts.append(request)
            if len(attempts) == 1:
                raise PrismError("no leader")
            renewed.set()
        await asyncio.Event().wait()

    connection = Mock(call=call)
    leases = Leases(lambda: connection, interval_s=0)
    for name in [*map(str, range(34)), "healthy"]:
        leases.add(name)
    event_loop.current().submit(renewed.wait()).result(60)
    assert len(leases.clear()) == 35


async def test_a_sandbox_gets_its_lease_before_it_has_a_node(
    fake: FakePrism, config: ClientConfig
) -> None:
    fake.states_after_create = [pb.SANDBOX_STATE_FAILED]
    created: list[str] = []
    connection = Connection(config)
    project = Project("task", (Service("main", "host"),))
    with pytest.raises(PrismError):
        await start_project(connection, project, {}, on_create=created.append)
    await connection.close()
    assert created == ["sb-task-main"]


def test_tasks_wait_for_a_build_in_a_second_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    async def build(*_: object) -> None:
        await asyncio.sleep(0)  # lets the other task reach the lock
        raise PrismError("the build failed")

    async def ensure() -> None:
        with pytest.raises(PrismError):
            await task_images.ensure_image("task", ".", {}, {"allow": []}, use_earlier=False)

    async def evaluate() -> None:
        await asyncio.gather(ensure(), ensure())

    monkeypatch.setattr(task_images, "build_image", build)
    monkeypatch.setattr(task_images, "Connection", Mock())
    for _ in range(2):
        loop = asyncio.new_event_loop()
        loop.run_until_complete(evaluate())
        loop.close()


def test_an_external_volume_can_have_the_prefix_of_the_project(tmp_path: Path) -> None:
    text = """
services: {main: {image: host, volumes: ["task-data:/data", "work:/work"]}}
volumes: {task-data: {external: true}, work: null}
"""
    project, names = own_volumes(parse_project([text], tmp_path, {}, name="task"), "own")
    assert names == ["own-1"]
    assert set(project.services[0].options["volumes"]) == {"task-data", "own-1"}


def test_annotations_in_the_code_of_an_agent_are_evaluated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "__main__", sys.modules["__main__"])
    monkeypatch.setattr(signal, "signal", Mock())
    program = runpy.run_path(f"{integrations.__path__[0]}/smolagents/program.py")
    result = program["Interpreter"]().run("def f(x: int): pass\nf.__annotations__['x'] is int")
    assert result["text"] == "True"
