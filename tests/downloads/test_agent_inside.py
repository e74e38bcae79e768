"""Runs the programs of docs/examples/coding_agents with the real Claude Code."""

import asyncio
import json
import os
import re
import sys
from pathlib import Path

import pytest

from tests import needs
from tests.downloads.coding_agents import models, packages
from tests.integration.replication import replicated
from tests.rigs.cluster import Cluster
from tests.rigs.downloads import run_world
from tests.rigs.programs import environment, run_program
from tests.rigs.waiting import until

pytestmark = needs.sandboxes

_INSTALL = """
tar -xzf /claude.tgz -C /usr/local/bin --strip-components 1 package/claude && rm /claude.tgz &&
mkdir -p ~/.claude &&
echo '{"permissions": {"allow": ["Edit", "Bash"], "defaultMode": "default"}}' \\
  > ~/.claude/settings.json
"""


async def _model(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    size = re.search(rb"(?i)content-length: (\d+)", await reader.readuntil(b"\r\n\r\n"))
    writer.write(b"HTTP/1.0 200 OK\r\nContent-Type: text/event-stream\r\n\r\n")
    if size and (body := await reader.readexactly(int(size[1]))):
        for it in models.claude(json.loads(body), "echo failed > log; exit 3"):
            writer.write(f"event: {it['type']}\ndata: {json.dumps(it)}\n\n".encode())
    writer.close()


@pytest.mark.timeout(600)
async def test_claude_code_reaches_a_model_here_and_marks_each_tool_call(tmp_path: Path) -> None:
    archive = packages.claude_program().read_bytes()
    async with (
        Cluster(tmp_path, 1, "--copies=1", agents=["one"]) as cluster,
        await asyncio.start_server(_model, "127.0.0.1", 0) as server,
    ):
        env = {"CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1"}
        async with cluster.prism.create(env=env) as sandbox:
            await sandbox.files.write("/claude.tgz", archive)
            await sandbox.exec(_INSTALL, check=True)
            await sandbox.snapshot("claude")
        program = packages.DOCKERFILE.with_name("inside.py").read_text()
        program = program.replace('"coding-agents"', 'snapshot="claude"')
        program = program.replace("(8000)", f"(8000, to={server.sockets[0].getsockname()[1]})")
        env = {**environment(), "PRISM_API": cluster.control.api}
        output = await asyncio.to_thread(
            lambda: run_program(sys.executable, "-c", program, env=env).stdout
        )
    read, edit, bash = re.split(r"^(?:Read|Edit|Bash) ", output, flags=re.MULTILINE)[1:]
    assert re.findall(r"^\+\w.*", read, re.MULTILINE) == []
    assert re.findall(r"^\+\w.*", edit, re.MULTILINE) == ["+exports.add = (a, b) => a + b;"]
    assert re.findall(r"^\+\w.*", bash, re.MULTILINE) == ["+failed"]


@pytest.mark.timeout(600)
async def test_the_agent_of_the_guide_goes_on_after_a_crash(tmp_path: Path) -> None:
    program = packages.DOCKERFILE.with_name("turns.py").read_text()
    program = program.replace('"coding-agents"', 'snapshot="claude"')
    host = "api.anthropic.com"
    async with (
        run_world(tmp_path, hosts=[host], module=models.__name__) as world,
        asyncio.TaskGroup() as tasks,
    ):
        await world.add_node("one")
        await world.add_node("two")
        await world.prism.secrets.create("ANTHROPIC_API_KEY", "sk-of-the-owner", hosts=[host])
        env = {"CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1"}
        async with world.prism.create(env=env) as sandbox:
            await sandbox.files.write("/claude.tgz", packages.claude_program().read_bytes())
            await sandbox.files.write("calc.js", "exports.add = (a, b) => a - b;\n")
            await sandbox.exec(_INSTALL, check=True)
            await sandbox.snapshot("claude")
        os.mkfifo(gate := world.directory / "gate")
        env = {**environment(), "PRISM_API": world.api}
        running = tasks.create_task(
            asyncio.to_thread(run_program, sys.executable, "-c", program, env=env, timeout_s=400)
        )
        # The answer to the third request waits at the gate.
        await until(lambda: running.done() or len(world.requests("/v1/")) == 3, timeout_s=300)
        (info,) = await world.prism.sandboxes()
        await replicated(world.prism, await world.prism.connect(info.id))
        await world.agents[info.node].kill()
        gate.unlink()
        await running
        (history,) = await world.prism.histories.list()
        assert history.resumed_recoveries == 1
        # Three tool calls, the last answer, and one repeated request.
        assert len(world.requests("/v1/messages")) == 5


@pytest.mark.timeout(600)
async def test_a_subagent_goes_on_from_its_last_turn_after_a_crash(tmp_path: Path) -> None:
    host = "api.anthropic.com"
    env = {"CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1"}
    async with (
        run_world(tmp_path, hosts=[host], module=models.__name__) as world,
        asyncio.TaskGroup() as tasks,
    ):
        await world.add_node("one")
        await world.add_node("two")
        await world.prism.secrets.create("ANTHROPIC_API_KEY", "sk-of-the-owner", hosts=[host])
        sandbox = await world.prism.create(
            env=env, model=f"https://{host}", secrets=["ANTHROPIC_API_KEY"], on_node_loss="restore"
        )
        await sandbox.files.write("/claude.tgz", packages.claude_program().read_bytes())
        await sandbox.exec(_INSTALL, check=True)
        os.mkfifo(gate := world.directory / "gate")
        command = ["claude", "--allowedTools=Bash", "-p"]
        running = tasks.create_task(sandbox.run_agent(command, models.DELEGATE))
        # One request of the session, and three of the subagent.
        await until(lambda: running.done() or len(world.requests("/v1/")) == 4, timeout_s=300)
        await replicated(world.prism, sandbox)
        await world.agents[(await sandbox.info()).node].kill()
        gate.unlink()
        assert (await running).exit_code == 0
        assert (await sandbox.exec("cat log")).stdout == "1\n2\n3\n4\n"
        (history,) = await world.prism.histories.list()
        assert history.resumed_recoveries == 1
