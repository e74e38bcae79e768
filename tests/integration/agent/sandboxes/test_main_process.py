"""Sandboxes run the command of their image as the image wants it, on a real agent."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.images import skopeo
from tests.image_builder import busybox_image, file, layer
from tests.integration.agent.conftest import running, why_no_sandboxes
from tests.integration.agent.control_plane import FakeControlPlane
from tests.integration.agent.process import AgentProcess
from tests.integration.agent.steps import FAILED, kill_and_restart
from tests.registry import Registry

pytestmark = pytest.mark.skipif(
    bool(why_no_sandboxes() or skopeo.problem()), reason=why_no_sandboxes() or skopeo.problem()
)


@pytest.fixture
async def control() -> AsyncIterator[FakeControlPlane]:
    made = FakeControlPlane()
    await made.start()
    yield made
    await made.stop()


@pytest.fixture
async def agent(control: FakeControlPlane, tmp_path: Path) -> AsyncIterator[AgentProcess]:
    made = AgentProcess(tmp_path / "agent", control.address, "--runtime=namespaces")
    async with running(made):
        yield made


class Images:
    """Builds images with busybox, and pushes them to a registry."""

    def __init__(self, registry: Registry, directory: Path) -> None:
        self._registry = registry
        self._directory = directory
        self._count = 0

    def push(self, *command: str, **config: Any) -> str:
        """Return the reference of a new image."""
        self._count += 1
        path = self._directory / f"image-{self._count}"
        layout = busybox_image(path, command=command, **config)
        return self._registry.push(layout, f"{self._directory.name.lower()}/main:{self._count}")


@pytest.fixture
def images(registry: Registry, tmp_path: Path) -> Images:
    return Images(registry, tmp_path)


def spec(image: str, *args: str) -> sandbox_pb2.SandboxSpec:
    return sandbox_pb2.SandboxSpec(image=image, main_process=sandbox_pb2.MainProcess(args=args))


async def get_main(agent: AgentProcess) -> sandbox_pb2.ExecInfo:
    return await agent.stub.GetExec(sandbox_pb2.GetExecRequest(sandbox="sb-1", exec_id="main"))


async def start_again(control: FakeControlPlane, start_count: int) -> None:
    await control.halt("sb-1")
    await control.start_again("sb-1", start_count=start_count)


async def test_settings_of_the_image_count(
    agent: AgentProcess, control: FakeControlPlane, images: Images
) -> None:
    show = 'echo "$(id -u):$(id -g):$(id -G):$HOME:$PWD:$A:$PATH"; stat -c %u:%a "$PWD" /data/a'
    image = images.push(
        "sh", "-c", show, user="app", environment={"A": "1"}, working_directory="/srv/new/app",
        volumes=["/data/a", "/data/b"],
    )  # fmt: skip
    await control.create("sb-1", spec=spec(image))
    result = await agent.attach("sb-1", "main").result()
    expected = "1000:1000:1000 50:/home/app:/srv/new/app:1:/bin\n0:755\n0:755\n"
    assert (result.stdout.decode(), result.code) == (expected, 0)
    # An exec gets the same settings, and can replace them.
    result = await agent.run("sb-1", ["sh", "-c", "id -u; pwd; echo $A; ls /data"])
    assert result.stdout == b"1000\n/srv/new/app\n1\na\nb\n"
    result = await agent.run("sb-1", ["sh", "-c", "id -u; pwd; echo $HOME"], user="0", cwd="/tmp")
    assert result.stdout == b"0\n/tmp\n/root\n"


async def test_node_itself_as_the_image_runs_a_given_command(
    agent: AgentProcess, control: FakeControlPlane
) -> None:
    await control.create("sb-1", spec=spec("host", "sh", "-c", "echo hello"))
    result = await agent.attach("sb-1", "main").result()
    assert (result.stdout, result.code) == (b"hello\n", 0)


@pytest.mark.parametrize(
    ("command", "config", "message", "codes"),
    [
        (
            ["serve", "--port", "1"],
            {},
            "cannot run 'serve --port 1': No such file or directory",
            [127],
        ),
        (["/etc/passwd"], {}, "cannot run '/etc/passwd': Permission denied", [126]),
        (["true"], {"user": "nobody-here"}, "the image's user 'nobody-here' is not in", []),
        ([], {}, "has no command: give one", []),
    ],
)
async def test_command_that_cannot_run_fails_the_first_start(
    agent: AgentProcess,
    control: FakeControlPlane,
    images: Images,
    command: list[str],
    config: dict[str, str],
    message: str,
    codes: list[int],
) -> None:
    control.assign("sb-1", spec=spec(images.push(*command, **config)))
    report = await control.wait_for("sb-1", FAILED)
    assert (report.reason, message in report.message) == ("START_FAILED", True), report.message
    execs = (await agent.stub.ListExecs(sandbox_pb2.ListExecsRequest(sandbox="sb-1"))).execs
    assert [each.exit.exit_code for each in execs] == codes


async def test_sandbox_whose_command_was_deleted_starts_again(
    agent: AgentProcess, control: FakeControlPlane, images: Images
) -> None:
    script = layer([file("serve", "#!/bin/sh\nexec sleep 1000\n", 0o755)])
    await control.create("sb-1", spec=spec(images.push("/serve", layers=[script])))
    assert (await get_main(agent)).running
    assert (await agent.run("sb-1", ["rm", "/serve"])).code == 0
    await start_again(control, 2)
    # The sandbox has files that its user needs, and can repair.
    await agent.attach("sb-1", "main").result()
    assert (await get_main(agent)).exit.reason == "NOT_FOUND"
    assert (await agent.run("sb-1", ["ls", "/serve"])).code != 0


async def test_stop_signal_goes_to_the_command_before_its_children_end(
    agent: AgentProcess, control: FakeControlPlane, images: Images
) -> None:
    # Like a database: it needs its worker until it has ended in order.
    worker = "trap 'echo killed >> /log; exit' INT TERM; mkfifo /wait; read < /wait"
    serve = (
        f'sh -c "{worker}" & while ! [ -e /wait ]; do :; done; '
        "trap 'kill -0 $! && echo ended in order >> /log; exit' INT; echo ready; wait"
    )
    await control.create("sb-1", spec=spec(images.push("sh", "-c", serve, stop_signal="SIGINT")))
    await agent.attach("sb-1", "main").read_until(b"ready\n")
    await start_again(control, 2)
    result = await agent.run("sb-1", ["head", "-n", "1", "/log"])
    assert result.stdout == b"ended in order\n"


async def test_agent_adopts_the_command_and_does_not_start_it_twice(
    agent: AgentProcess, control: FakeControlPlane, images: Images
) -> None:
    image = images.push("sh", "-c", "echo started >> /log; exec sleep 1000")
    await control.create("sb-1", spec=spec(image))
    before = await get_main(agent)
    await kill_and_restart(agent, control)
    after = await get_main(agent)
    assert after.running
    assert after.start_time == before.start_time
    assert (await agent.run("sb-1", ["cat", "/log"])).stdout == b"started\n"
