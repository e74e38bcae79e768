"""Sandboxes with images from a registry, on a real agent."""

import tarfile
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from prism.agent.v1 import agent_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.images import skopeo
from tests.image_builder import busybox_image, file, layer, member
from tests.integration.agent.conftest import running, why_no_sandboxes
from tests.integration.agent.control_plane import FakeControlPlane
from tests.integration.agent.process import AgentProcess
from tests.integration.agent.steps import READY
from tests.registry import Registry

pytestmark = pytest.mark.skipif(
    bool(why_no_sandboxes() or skopeo.problem()), reason=why_no_sandboxes() or skopeo.problem()
)
FAILED = agent_pb2.OBSERVED_STATE_FAILED
STOPPED = agent_pb2.OBSERVED_STATE_STOPPED


@pytest.fixture
async def control() -> AsyncIterator[FakeControlPlane]:
    made = FakeControlPlane()
    await made.start()
    yield made
    await made.stop()


@pytest.fixture
async def agent(
    runtime: str, control: FakeControlPlane, tmp_path: Path
) -> AsyncIterator[AgentProcess]:
    made = AgentProcess(tmp_path / "agent", control.address, f"--runtime={runtime}")
    async with running(made):
        yield made


def spec(image: str, *args: str) -> sandbox_pb2.SandboxSpec:
    return sandbox_pb2.SandboxSpec(image=image, main_process=sandbox_pb2.MainProcess(args=args))


async def test_command_of_the_image_runs_again_after_a_restart(
    agent: AgentProcess, control: FakeControlPlane, registry: Registry, tmp_path: Path
) -> None:
    command = "echo $GREETING $PWD; [ $GREETING = bye ] || exec sleep 1000"
    layout = busybox_image(
        tmp_path / "layout", entrypoint=["sh", "-c", command], working_directory="/tmp",
        environment={"GREETING": "hello"},
    )  # fmt: skip
    await control.create("sb-1", spec=spec(registry.push(layout, "agent/main:1")))
    (register,) = control.registrations
    assert register.pulls_images
    main = await agent.stub.GetExec(sandbox_pb2.GetExecRequest(sandbox="sb-1", exec_id="main"))
    assert main.running
    # The image of a stopped sandbox stays the same, also after a restart of the agent.
    await control.halt("sb-1")
    registry.push(busybox_image(tmp_path / "other", command=["true"]), "agent/main:1")
    await agent.end()
    await agent.start()
    await control.start_again("sb-1")
    execs = (await agent.stub.ListExecs(sandbox_pb2.ListExecsRequest(sandbox="sb-1"))).execs
    assert [each.exec_id == "main" for each in execs] == [False, True]
    assert [each.running for each in execs] == [False, True]
    await agent.attach("sb-1", "main").read_until(b"hello /tmp\n")


async def test_arguments_replace_those_of_the_image(
    agent: AgentProcess, control: FakeControlPlane, registry: Registry, tmp_path: Path
) -> None:
    layout = busybox_image(tmp_path / "layout", entrypoint=["echo", "one"], command=["two"])
    image = registry.push(layout, "agent/arguments:1")
    control.assign("sb-1", spec=spec(image))
    control.assign("sb-2", spec=spec(image, "three", "four"))
    for sandbox_id, output in (("sb-1", b"one two\n"), ("sb-2", b"one three four\n")):
        await control.wait_for(sandbox_id, READY)
        result = await agent.attach(sandbox_id, "main").result()
        assert (result.stdout, result.code) == (output, 0)


async def test_command_of_the_image_gets_its_stop_signal(
    agent: AgentProcess, control: FakeControlPlane, registry: Registry, tmp_path: Path
) -> None:
    command = "trap 'echo quit; exit 7' QUIT; trap '' TERM; echo up; while :; do sleep 0.1; done"
    layout = busybox_image(
        tmp_path / "layout", command=["sh", "-c", command], stop_signal="SIGQUIT"
    )
    await control.create("sb-1", spec=spec(registry.push(layout, "agent/signal:1")))
    call = agent.attach("sb-1", "main")
    await call.read_until(b"up\n")
    control.set_desired("sb-1", agent_pb2.DESIRED_STATE_STOPPED, grace_s=20.0)
    result = await call.result()
    assert (result.stdout, result.code) == (b"up\nquit\n", 7)
    await control.wait_for("sb-1", STOPPED)


async def test_sandbox_that_cannot_get_its_image_says_why(
    agent: AgentProcess, control: FakeControlPlane, registry: Registry, tmp_path: Path
) -> None:
    control.assign("sb-1", spec=spec(f"{registry.address}/agent/missing:1"))
    report = await control.wait_for("sb-1", FAILED)
    assert report.reason == "IMAGE_NOT_FOUND"
    assert "check the name" in report.message
    image = registry.push(busybox_image(tmp_path / "layout", command=[]), "agent/silent:1")
    control.assign("sb-2", spec=spec(image))
    report = await control.wait_for("sb-2", FAILED)
    assert "has no command: give one" in report.message


async def test_devices_and_whiteouts_of_an_image(
    agent: AgentProcess, control: FakeControlPlane, registry: Registry, tmp_path: Path
) -> None:
    disk = member("disk", tarfile.BLKTYPE, mode=0o666, device=(254, 0))
    upper = layer([disk, file("bin/.wh.sed"), file("var/.wh..wh..opq"), file("var/new")])
    command = "cat disk; ls bin/sed var"
    layout = busybox_image(
        tmp_path / "layout", layers=[layer([file("var/old")]), upper], command=["sh", "-c", command]
    )
    await control.create("sb-1", spec=spec(registry.push(layout, "agent/devices:1")))
    result = await agent.attach("sb-1", "main").result()
    assert result.stdout == b"var:\nnew\n"
    assert b"can't open 'disk': Permission denied" in result.stderr
    assert b"bin/sed: No such file" in result.stderr
