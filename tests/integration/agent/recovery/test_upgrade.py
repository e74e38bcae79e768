"""Commands go on through an upgrade and a rollback that change the supervisor's protocol."""

import os
import shutil
from pathlib import Path

import pytest
from prism.agent.v1 import agent_pb2

from deploy.generate_supervisor_protocol import generate
from prism_agent.guest.supervisor import protocol
from tests.rigs.agent.process import MAIN, ROOT, AgentProcess, ExecCall, Result, running
from tests.rigs.agent.steps import READY, STOPPED, failure, pause
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.programs import run_program

_NEXT = protocol.VERSION + 1
#: What the next release changes: a request, a flag, an event and a field of rings are new. With the
#: flag, the output of a command begins with "new ". All rings have the field.
_CHANGES = [
    ("protocol.h", f"#define PRISM_VERSION {protocol.VERSION}", f"#define PRISM_VERSION {_NEXT}"),
    (
        "protocol.h",
        "    REQUEST_HELLO = 1,\n",
        f"{{}}/* Since version {_NEXT}. */ REQUEST_NEW = 99,",
    ),
    ("protocol.h", "    EXEC_STDIN = 1,\n", f"{{}}/* Since version {_NEXT}. */ EXEC_NEW = 32768,"),
    ("protocol.h", "    EVENT_HELLO = 1,\n", "{}EVENT_NEW = 99,"),
    ("protocol.h", "    uint64_t end;\n", "{}uint64_t new_field;"),
    (
        "start.c",
        "    exec->header.magic = PRISM_MAGIC;\n",
        "{}exec->header.new_field = UINT64_MAX;",
    ),
    (
        "start.c",
        "    if (chdir(spec_strings[0]) != 0",
        'if (flags & EXEC_NEW) dprintf(1, "new ");{}',
    ),
    ("requests.c", "    send_event(EVENT_HELLO,", "send_event(EVENT_NEW, 0, 0, 0, -1);{}"),
]
#: The agent of the next release. It asks for the new feature for commands with this time limit.
_NEW_FEATURE_S = 77
_NEXT_AGENT = """
import msgspec, sys
sys.path.insert(0, {tree!r})
from prism_agent.guest.supervisor import client, protocol
send = client.SupervisorClient.send
def send_with_flag(self, message, descriptors=()):
    if message.kind == protocol.Request.EXEC and message.a == {limit_s} * 10**9:
        message = msgspec.structs.replace(message, b=message.b | protocol.EXEC_NEW)
    send(self, message, descriptors)
client.SupervisorClient.send = send_with_flag
{main}
"""
#: Echoes its input until it ends.
_ECHO = ["sh", "-c", "echo started; while read line; do echo $line; done; seq 50000; exit 9"]


@pytest.fixture(scope="module")
def next_agent(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The program of an agent whose protocol has the next version, with its own supervisor."""
    tree = tmp_path_factory.mktemp("next")
    shutil.copytree(ROOT / "prism_agent", tree / "prism_agent")
    supervisor = tree / "prism_agent/guest/supervisor"
    for name, old, new in _CHANGES:
        text = (supervisor / "src" / name).read_text()
        assert text.count(old) == 1, old
        (supervisor / "src" / name).write_text(text.replace(old, new.replace("{}", old)))
    generate(supervisor)
    compiler = [os.environ.get("CC", "cc"), "-std=gnu11", "-static"]
    sources = sorted(supervisor.rglob("*.c"))
    run_program(*compiler, "-o", supervisor / "prism-supervisor", *sources)
    return _NEXT_AGENT.format(tree=str(tree), limit_s=_NEW_FEATURE_S, main=MAIN)


async def test_commands_go_on_when_the_agent_is_upgraded_and_rolled_back(
    runtime: str, next_agent: str, control_plane: FakeControlPlane, tmp_path: Path
) -> None:
    # With a prefix, the agent is a new process that has imported nothing yet.
    agent = AgentProcess(
        tmp_path / "data", control_plane.address, f"--runtime={runtime}", prefix=("env",)
    )
    echoes: dict[str, Result] = {}
    #: They stay open: a command ends if its client leaves.
    calls: list[ExecCall] = []

    async def start_echo(sandbox: str) -> None:
        await control_plane.create(sandbox)
        call = agent.start_exec(sandbox, _ECHO, stdin=True)
        echoes[sandbox] = await call.read_until(b"started\n")
        calls.append(call)

    async def replace_agent(program: str, registrations: int) -> None:
        await agent.kill()
        agent.program = program
        await agent.start()
        await control_plane.wait_for_registrations(registrations)
        assert control_plane.registered() == dict.fromkeys(echoes, READY)

    async with running(agent):
        await start_echo("sb-old")

        await replace_agent(next_agent, 2)
        await start_echo("sb-new")
        for sandbox, echo in echoes.items():
            call = agent.attach(sandbox, echo.exec_id)
            await call.send(stdin=b"upgraded\n")
            await call.read_until(b"started\nupgraded\n")
            calls.append(call)
        assert await agent.sh("sb-new", "echo it", timeout_s=_NEW_FEATURE_S) == "new it"
        refused = await failure(agent.sh("sb-old", "touch ran", timeout_s=_NEW_FEATURE_S))
        assert refused.reason == "SANDBOX_TOO_OLD"
        assert await agent.sh("sb-old", "test -e ran || echo fine") == "fine"

        await replace_agent(MAIN, 3)
        numbers = b"".join(b"%d\n" % number for number in range(1, 50001))
        for sandbox, echo in echoes.items():
            call = agent.attach(sandbox, echo.exec_id)
            await call.send(stdin=b"rolled back\n")
            await call.send(stdin_eof={})
            result = await call.result()
            assert result.stdout == b"started\nupgraded\nrolled back\n" + numbers
            assert result.code == 9
            assert await agent.sh(sandbox, "echo fine") == "fine"


async def test_a_sandbox_with_an_unsupported_supervisor_stops_and_keeps_its_files(
    runtime: str, next_agent: str, control_plane: FakeControlPlane, tmp_path: Path
) -> None:
    agent = AgentProcess(
        tmp_path / "data", control_plane.address, f"--runtime={runtime}", prefix=("env",)
    )
    sandboxes = ("sb-running", "sb-paused")
    async with running(agent):
        for sandbox in sandboxes:
            await control_plane.create(sandbox)
            await agent.sh(sandbox, "echo kept > file")
        await pause(control_plane, "sb-paused")

        await agent.kill()
        agent.program = next_agent.replace(MAIN, f"protocol.VERSION_MIN = {_NEXT}\n{MAIN}")
        await agent.start()
        await control_plane.wait_for_registrations(2)
        control_plane.set_desired("sb-paused", agent_pb2.DESIRED_STATE_RUNNING)
        for sandbox in sandboxes:
            report = await control_plane.wait_for(sandbox, STOPPED)
            assert report.reason == "PROCESS_LOST"
            assert "a release of Prism that this node does not support" in report.message
            await control_plane.start_again(sandbox)
            assert await agent.sh(sandbox, "cat file") == "kept"
