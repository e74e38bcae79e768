"""The parts that the integrations with agent frameworks share: leases, images and volumes."""

import asyncio
import base64
import json
import runpy
import signal
import subprocess
import sys
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any, BinaryIO
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client import (
    AsyncSandbox,
    ClusterFaultError,
    DataUnavailableError,
    PrismError,
    Result,
    integrations,
)
from prism_client.aio.composing.start import start_project
from prism_client.aio.connection import Connection
from prism_client.compose.model import ComposeError, Project, Service
from prism_client.compose.reader import parse_project
from prism_client.config import ClientConfig
from prism_client.integrations import task_images
from prism_client.integrations.faults import FaultLatch
from prism_client.integrations.leases import Leases
from prism_client.integrations.task_volumes import own_volumes
from prism_client.sync import event_loop
from tests.rigs.fakes.frameworks import create_executor, load
from tests.rigs.fakes.prism import FakePrism

#: The end of a command that could not read the files of its image.
UNREADABLE = DataUnavailableError(Result(exit_code=135, reason="DATA_UNAVAILABLE"))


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


def _executor_with(process: Mock, framework: Mock, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return an executor of smolagents whose Python process is a stand-in."""
    monkeypatch.setattr("prism_client.aio.operations.commands.start", AsyncMock())
    monkeypatch.setattr("prism_client.Exec", Mock(return_value=process))
    return create_executor(Mock(), framework)


@pytest.mark.parametrize("data", [b"\x89PNG", b"%!PS-Adobe-3.0 EPSF-3.0"])
def test_a_final_answer_may_contain_no_other_image_than_png(
    data: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    def open_image(file: BinaryIO, formats: list[str]) -> None:
        assert formats == ["PNG"]
        if file.read() != b"\x89PNG":
            raise OSError("cannot identify image file")

    def answer(request: str) -> None:
        image = {"__type__": "PIL.Image", "data": base64.b64encode(data).decode()}
        message = "safe:" + json.dumps({"charts": [image]})
        result = {"error": "FinalAnswerException", "message": message, "traceback": ""}
        process.__iter__.return_value = [
            Mock(stream="stderr", data=json.loads(request)["end"].encode()),
            Mock(stream="stdout", data=f"{json.dumps(result)}\n".encode()),
        ]

    process = MagicMock(write=answer)
    framework = Mock()
    framework.Image.open = open_image
    executor = _executor_with(process, framework, monkeypatch)
    with suppress(OSError):
        executor.run_code_raise_errors("final_answer(image)")
    assert framework.deserialize.called == (data == b"\x89PNG")


def test_python_that_cannot_read_its_image_ends_the_run_of_smolagents(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    process = MagicMock(wait=Mock(side_effect=UNREADABLE))
    executor = _executor_with(process, Mock(), monkeypatch)
    with pytest.raises(ClusterFaultError):
        executor.run_code_raise_errors("import numpy")


async def test_a_shell_tool_that_cannot_read_its_image_ends_the_run_of_openai_agents() -> None:
    modules = "agents.sandbox.errors agents.sandbox.session.pty_types"
    running = load("openai_agents/commands.py", Mock(), modules)["RunningCommand"]
    process = MagicMock(wait=AsyncMock(side_effect=UNREADABLE))
    with pytest.raises(ClusterFaultError):
        await running(process, Mock(), FaultLatch(), has_terminal=False).collect(60_000)


def test_each_kind_of_compose_file_can_use_the_metadata_of_a_sample(tmp_path: Path) -> None:
    text = "services: {default: {image: '${SAMPLE_METADATA_IMAGE}'}}"

    class Config:
        def model_dump_json(self, **_: object) -> str:
            return text

    framework = Mock(ComposeConfig=Config, PrerequisiteError=RuntimeError)
    framework.is_dockerfile.return_value = False
    compose = load("inspect_ai/compose.py", framework, "inspect_ai._util.error inspect_ai.util")
    file = tmp_path / "services.yml"
    file.write_text(text)
    for config in (str(file), Config()):
        assert compose["read_services"](config, {"image": "a"}).services[0].image == "a"
        with pytest.raises(RuntimeError):
            compose["read_services"](config, {})
        assert compose["uses_metadata"](config)
    assert not compose["uses_metadata"]("python:3.12")


def share(directory: Path, first: str, second: str) -> Project:
    """Return a project of two services with these `volumes`, as one attempt gets it."""
    (directory / "app").mkdir()
    for name in ("a", "b", "app/old"):
        (directory / name).write_text(name)
    text = (
        f"services: {{a: {{image: x, volumes: [{first}]}}, b: {{image: x, volumes: [{second}]}}}}"
    )
    return own_volumes(parse_project([text], directory, {}), "own")[0]


@pytest.mark.parametrize(
    ("first", "second", "is_refused"),
    [
        ("./a:/one/new", "./b:/two/new", True),
        ("./a:/one/old", "", True),
        ("./a:/one/old", "./a:/two/old", False),
        ("./app/old:/one/old", "", False),
        ("./a:/one/new", "", False),
    ],
)
def test_a_mounted_file_does_not_replace_the_file_of_another_service(
    tmp_path: Path, first: str, second: str, is_refused: bool
) -> None:
    with pytest.raises(ComposeError, match="different files") if is_refused else nullcontext():
        share(tmp_path, f"./app:/one, {first}", f"./app:/two, {second}")


def test_a_service_that_mounts_a_directory_twice_shares_its_changes(tmp_path: Path) -> None:
    project = share(tmp_path, "./app:/write, ./app:/read:ro", "./app:/app:ro")
    volumes = [each.options.get("volumes") for each in project.services]
    assert volumes == [{"own-1": "/write:nocopy"}, {"own-1": "/app:nocopy,ro"}]


def test_a_service_can_use_a_built_image_by_its_full_name(tmp_path: Path) -> None:
    text = "services: {a: {image: app, build: .}, b: {image: 'app:latest'}, c: {image: 'app:1'}}"
    project = task_images.with_built_images(parse_project([text], tmp_path, {}), {"a": "built"})
    assert [each.image for each in project.services] == ["built", "built", "app:1"]


async def test_a_command_that_cannot_be_sent_does_not_end_the_run_of_deepagents() -> None:
    framework = Mock(BaseSandbox=object, ExecuteResponse=Mock)
    modules = "deepagents.backends.protocol deepagents.backends.sandbox"
    sandbox = Mock(_async=AsyncSandbox(Mock(), pb.Sandbox()))
    backend = load("deepagents.py", framework, modules)["PrismSandbox"](sandbox)
    response = await backend.aexecute("echo \ud83d")
    assert response.exit_code == 126
    assert "UTF-8" in response.output


@pytest.mark.parametrize(
    ("code", "output"),
    [
        ("import os; os.dup2(os.open(os.devnull, os.O_WRONLY), 2)", ""),
        ("import io, sys; sys.stdout = io.TextIOWrapper(sys.stdout.buffer); print(1)", "1\n"),
        ("import os, sys\nif not os.fork(): sys.exit(3)\nprint(os.wait()[1] >> 8)", "3\n"),
        ("import os\nif os.fork(): os.wait()", ""),
        ("class Broken(Exception): __str__ = None\nraise Broken", ""),
    ],
    ids=["redirection", "buffer", "child exits", "child returns", "broken exception"],
)
def test_code_of_smolagents_does_not_disturb_the_protocol(code: str, output: str) -> None:
    program = f"{integrations.__path__[0]}/smolagents/program.py"
    request = json.dumps({"code": code, "end": "END"})
    command = [sys.executable, "-ISu", program]
    ended = subprocess.run(command, input=request, capture_output=True, text=True, check=True)
    assert ended.stderr == f"{output}END"
    assert len(ended.stdout.splitlines()) == 1


def test_a_restart_of_the_node_is_a_fault_for_a_trial_with_only_a_model() -> None:
    found = load("harbor/faults.py", Mock(), "harbor")
    before = pb.Sandbox(state=pb.SANDBOX_STATE_READY, spec=pb.SandboxSpec(model="http://a.b"))
    now = pb.Sandbox(state=before.state, spec=before.spec)
    now.usage.agent_start_time.seconds = 1
    connection = Mock()
    connection.to.return_value.call = AsyncMock(return_value=pb.ListExecsResponse())
    faults = found["Faults"](connection, "trial")
    faults.watch.__globals__["get_with_usage"] = AsyncMock(side_effect=[before, now])
    asyncio.run(faults.watch("main", AsyncMock()))
    with pytest.raises(RuntimeError, match="requests to the model"):
        asyncio.run(faults.check())


def test_a_sandbox_that_has_stopped_after_a_recovery_is_a_fault_for_a_trial() -> None:
    found = load("harbor/faults.py", Mock(), "harbor")
    before = pb.Sandbox(state=pb.SANDBOX_STATE_READY)
    now = pb.Sandbox(state=pb.SANDBOX_STATE_STOPPED, reason="NODE_MEMORY_PRESSURE", recoveries=1)
    connection = Mock()
    connection.to.return_value.call = AsyncMock(return_value=pb.ListExecsResponse())
    faults = found["Faults"](connection, "trial")
    faults.watch.__globals__["get_with_usage"] = AsyncMock(side_effect=[before, now, now])
    faults.watch.__globals__["AsyncSandbox"] = Mock(return_value=AsyncMock())  # it has its files
    asyncio.run(faults.watch("main", AsyncMock()))
    with pytest.raises(RuntimeError, match="NODE_MEMORY_PRESSURE"):
        asyncio.run(faults.check())
