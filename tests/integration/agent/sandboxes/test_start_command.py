"""Sandboxes run the command of their image as the image wants it, on a real agent."""

from pathlib import Path
from typing import Any

import pytest
from prism.sandbox.v1 import sandbox_pb2

from tests import needs
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.shared_fixtures import SHARED_LOOP
from tests.rigs.agent.steps import FAILED, kill_and_restart
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.image_builder import busybox_image, file, layer
from tests.rigs.registry import Registry

pytestmark = [
    SHARED_LOOP,
    needs.sandboxes,
]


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
    return sandbox_pb2.SandboxSpec(image=image, start_command=sandbox_pb2.StartCommand(args=args))


async def get_main(agent: AgentProcess, sandbox: str) -> sandbox_pb2.ExecInfo:
    return await agent.stub.GetExec(sandbox_pb2.GetExecRequest(sandbox=sandbox, exec_id="main"))


async def test_settings_of_the_image_count(
    agent: AgentProcess, control_plane: FakeControlPlane, images: Images
) -> None:
    show = 'echo "$(id -u):$(id -g):$(id -G):$HOME:$PWD:$A:$PATH"; stat -c %u:%a "$PWD" /data/a'
    image = images.push(
        "sh",
        "-c",
        show,
        user="app",
        environment={"A": "1"},
        working_directory="/srv/new/app",
        volumes=["/data/a", "/data/b"],
    )
    await control_plane.create("sb-set", spec=spec(image))
    result = await agent.attach("sb-set", "main").result()
    expected = "1000:1000:1000 50:/home/app:/srv/new/app:1:/bin\n0:755\n0:755\n"
    assert result.stdout.decode() == expected
    assert result.code == 0
    # An exec gets the same settings, and can replace them.
    result = await agent.run("sb-set", ["sh", "-c", "id -u; pwd; echo $A; ls /data"])
    assert result.stdout == b"1000\n/srv/new/app\n1\na\nb\n"
    result = await agent.run("sb-set", ["sh", "-c", "id -u; pwd; echo $HOME"], user="0", cwd="/tmp")
    assert result.stdout == b"0\n/tmp\n/root\n"
    assert await agent.sh("sb-set", "echo $A", env={"A": "2"}) == "2"


async def test_command_that_cannot_run_fails_the_first_start(
    agent: AgentProcess, control_plane: FakeControlPlane, images: Images
) -> None:
    empty = images.push()
    cases = [
        (spec(empty, "serve", "-p"), "cannot run 'serve -p': No such file or directory", [127]),
        (spec("host", "/etc/passwd"), "cannot run '/etc/passwd': Permission denied", [126]),
        (spec(images.push("true", user="nobody-here")), "user 'nobody-here' is not in", []),
        (spec(empty), "has no command: give one", []),
    ]
    for number, (wanted, message, codes) in enumerate(cases):
        name = f"sb-fails-{number}"
        control_plane.assign(name, spec=wanted)
        report = await control_plane.wait_for(name, FAILED)
        assert report.reason == "START_FAILED", report.message
        assert message in report.message, report.message
        execs = (await agent.stub.ListExecs(sandbox_pb2.ListExecsRequest(sandbox=name))).execs
        assert [each.exit.exit_code for each in execs] == codes


async def test_script_that_cannot_run_names_the_cause(
    agent: AgentProcess, control_plane: FakeControlPlane, images: Images
) -> None:
    scripts = {
        "crlf": (b"#!/bin/sh\r\ntrue\r\n", b"CRLF line ends"),
        "env.sh": (b"#!/bin/env sh\r\ntrue\r\n", b"CRLF line ends"),
        "option.sh": (b"#!/bin/sh -e\r\ntrue\r\n", b"CRLF line ends"),
        "mark": (b"\xef\xbb\xbf#!/bin/sh\ntrue\n", b"begins with a byte order mark"),
        "wide": ("#!/bin/sh\ntrue\n".encode("utf-16"), b"is UTF-16"),
        "other": (b"#! /no/\x1bsh -e\n", b"the interpreter '/no/?sh'"),
        "bare": (b"true\n", b"must begin with a #! line"),
    }
    files = [file(name, content, 0o755) for name, (content, _) in scripts.items()]
    files.append(file("good.sh", b"#!/bin/sh -e\ntrue\n", 0o755))
    image = images.push("/crlf", layers=[layer(files)])
    await control_plane.create("sb-scripts", spec=sandbox_pb2.SandboxSpec(image=image))
    for name, (_, cause) in scripts.items():
        for program in (f"/{name}", name):
            result = await agent.run("sb-scripts", [program], env={"PATH": "/bin:/"})
            assert result.code != 0
            assert cause in result.stderr, program
    for command in ("/crlf", "/option.sh a; true", "/env.sh|true"):
        result = await agent.run("sb-scripts", ["sh", "-c", command])
        assert result.stderr.count(b"CRLF line ends") == 1, command
    for argv in (["/good.sh"], ["sh", "-c", "/good.sh /crlf"]):
        assert (await agent.run("sb-scripts", argv)).stderr == b""
    missing = await agent.run("sb-scripts", ["/none.sh"])
    assert missing.stderr == b"prism: /none.sh: No such file or directory\n"

    control_plane.assign("sb-crlf", spec=spec(image))
    assert "CRLF line ends" in (await control_plane.wait_for("sb-crlf", FAILED)).message


async def test_sandbox_whose_command_was_deleted_starts_again(
    agent: AgentProcess, control_plane: FakeControlPlane, images: Images
) -> None:
    script = layer([file("serve", "#!/bin/sh\nexec sleep 1000\n", 0o755)])
    await control_plane.create("sb-gone", spec=spec(images.push("/serve", layers=[script])))
    assert (await get_main(agent, "sb-gone")).running
    assert (await agent.run("sb-gone", ["rm", "/serve"])).code == 0
    await control_plane.halt("sb-gone", grace_s=30)
    await control_plane.start_again("sb-gone")
    # The sandbox has files that its user needs, and can repair.
    await agent.attach("sb-gone", "main").result()
    assert (await get_main(agent, "sb-gone")).exit.reason == "NOT_FOUND"
    assert (await agent.run("sb-gone", ["ls", "/serve"])).code != 0


async def test_stop_signal_goes_to_the_command_before_its_children_end(
    agent: AgentProcess, control_plane: FakeControlPlane, images: Images
) -> None:
    # Like a database: it needs its worker until it has ended in order.
    worker = "trap 'echo killed >> /log; exit' INT TERM; mkfifo /wait; read < /wait"
    serve = (
        f'sh -c "{worker}" & while ! [ -e /wait ]; do :; done; '
        "trap 'kill -0 $! && echo ended in order >> /log; exit' INT; echo ready; wait"
    )
    await control_plane.create(
        "sb-stop", spec=spec(images.push("sh", "-c", serve, stop_signal="SIGINT"))
    )
    await agent.attach("sb-stop", "main").read_until(b"ready\n")
    await control_plane.halt("sb-stop", grace_s=30)
    await control_plane.start_again("sb-stop")
    result = await agent.run("sb-stop", ["head", "-n", "1", "/log"])
    assert result.stdout == b"ended in order\n"


async def test_agent_adopts_the_command_and_does_not_start_it_twice(
    agent: AgentProcess, control_plane: FakeControlPlane, images: Images
) -> None:
    image = images.push("sh", "-c", "echo started >> /log; exec sleep 1000")
    await control_plane.create("sb-once", spec=spec(image))
    before = await get_main(agent, "sb-once")
    await kill_and_restart(agent, control_plane)
    after = await get_main(agent, "sb-once")
    assert after.running
    assert after.start_time == before.start_time
    assert (await agent.sh("sb-once", "until [ -s /log ]; do :; done; cat /log")) == "started"
