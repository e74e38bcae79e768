"""The programs of a turn, and which lost agents may resume."""

import asyncio
from pathlib import Path
from typing import Any

import psutil
import pytest

from prism_client import AsyncSandbox, SandboxRestoredError
from tests import needs
from tests.integration.replication import replicated
from tests.rigs.downloads import HOST, STATUS, URL, curl, run, run_world
from tests.rigs.fakes.internet import PRIVATE
from tests.rigs.waiting import until

MODEL = f"http://{PRIVATE}:8080"
_ALLOWED = "--private-models=10.9.0.0/24"


@pytest.mark.parametrize("runtime", ["namespaces", "gvisor"])
async def test_a_turn_lists_only_the_programs_besides_the_agent(
    tmp_path: Path, runtime: str
) -> None:
    if runtime == "gvisor":
        needs.gvisor.check()
    async with run_world(tmp_path) as world:
        await world.add_node("one", runtime, _ALLOWED)
        sandbox = await world.prism.create(model=MODEL, history="1h")
        await sandbox.exec(_agent("child", "daemon", "ask", "ask"), check=True)
        listed = [sorted(it.programs) for it in await sandbox.history() if it.kind == "turn"]
        assert listed == [[], *[["sleep 601", "sleep 602"]] * 2]


_AGENT = f"""
import http.client, subprocess, sys
def ask(path):
    model = http.client.HTTPConnection("{PRIVATE}", 8080)
    model.request("GET", path)
    model.getresponse().read()
quiet = dict(stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
own_part = subprocess.Popen(["sleep", "600"], **quiet)
ask("/made/first")
for action in sys.argv[1:]:
    open("session", "a").write(action + " ")
    if action == "ask":
        ask("/made/next")
    elif action == "child":
        subprocess.Popen(["sleep", "601"], **quiet)
    elif action == "daemon":
        subprocess.Popen(["setsid", "-f", "sleep", "602"], **quiet).wait()
        while subprocess.run(["pgrep", "-xf", "sleep 602"], **quiet).returncode:
            pass
    elif action.startswith("/made/"):
        ask(action + "?hold=1&size=9")
    else:
        subprocess.run(action, shell=True, check=True)
"""


def _agent(*actions: str) -> list[str]:
    """Return an agent that asks the model once, and then carries out some actions."""
    return ["python3", "-c", _AGENT, *actions]


@pytest.mark.parametrize("fault", ["crash", "drain"])
async def test_only_an_agent_that_has_lost_nothing_else_may_resume(
    tmp_path: Path, fault: str
) -> None:
    cached = {"downloads": "cache", "allow_dns": [f"{HOST}:443/tcp"]}
    download = f"curl -sf {URL}/made/package"
    post = f"curl -sfd 1 {URL}/post"
    #: The options, what the agent does before it waits for the model, and whether it may resume.
    cases: dict[str, tuple[dict[str, Any], list[str], bool]] = {
        "waits": ({}, ["ask"], True),
        "download": (cached, [download], True),
        "allowed": (cached | {"repeat_with_network": True}, [post], True),
        "polled": ({}, [], True),
        "changed": ({}, [], False),
        "post": (cached, [post], False),
        "open": ({"allow_dns": [HOST]}, [], False),
        "child": ({}, ["child"], False),
        "daemon": ({}, ["daemon"], False),
        "memory": ({}, ["touch /dev/shm/a"], False),
    }
    async with run_world(tmp_path) as world, asyncio.TaskGroup() as tasks:
        await world.add_node("one", "namespaces", _ALLOWED)

        async def lose(sandbox: AsyncSandbox, *actions: str) -> SandboxRestoredError:
            with pytest.raises(SandboxRestoredError) as raised:
                await sandbox.exec(_agent(*actions))
            return raised.value

        async def create(**options: Any) -> AsyncSandbox:
            return await world.prism.create(model=MODEL, on_node_loss="restore", **options)

        sandboxes = {name: await create(**it[0]) for name, it in cases.items()}
        in_tool = await create()
        await world.add_node("two", "namespaces", _ALLOWED)
        for each in (*sandboxes.values(), in_tool):  # until then, a turn waits for no second copy
            await replicated(world.prism, each)
        errors = {
            name: tasks.create_task(lose(sandboxes[name], *actions, f"/made/wait-{name}"))
            for name, (_, actions, _) in cases.items()
        }
        # The test looks for a process, because a read of the sandbox would add a step.
        marker = f"tool-of-{in_tool.id}"
        tool = f"touch half-done; sh -c 'sleep 600; :' tool-of-$(echo {in_tool.id})"
        tool_error = tasks.create_task(lose(in_tool, "ask", tool))
        await until(lambda: len(world.requests("/made/wait-")) == len(cases))
        await until(lambda: asyncio.to_thread(_runs, marker))
        await run(sandboxes["polled"], "true")
        await run(sandboxes["changed"], "touch later")
        if fault == "crash":
            await world.agents["one"].kill()
        else:
            await world.prismctl("node", "drain", "one", "--deadline=1s", "--wait")

        found = {name: (await it).resumable for name, it in errors.items()}
        assert found == {name: it[2] for name, it in cases.items()}
        assert "sleep 601" in (await errors["child"]).lost_programs
        assert await run(sandboxes["waits"], "cat session") == "ask /made/wait-waits "
        assert (await tool_error).resumable
        assert not await in_tool.files.exists("half-done")
        assert len(world.requests("/made/first")) == len(cases) + 1
        assert await curl(in_tool, *STATUS, f"{MODEL}/made/after") == "200"


def _runs(marker: str) -> bool:
    return any(marker in (it.info["cmdline"] or ()) for it in psutil.process_iter(["cmdline"]))
