"""Histories tell hidden, resumed and repeated episodes apart (docs/guides/episodes.md)."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import pytest

from prism_client import AsyncSandbox, SandboxRestoredError
from prism_client.aio.operations import commands
from prism_client.aio.sandbox import reference_of
from tests.rigs.downloads import World, run_world
from tests.rigs.fakes.internet import PRIVATE
from tests.rigs.waiting import until

MODEL = f"http://{PRIVATE}:8080"
_AGENT = """
import os, sys, urllib.request
for action in sys.argv[2:]:
    if action.startswith("/"):
        urllib.request.urlopen(sys.argv[1] + action).read()
    else:
        os.system(action)
"""
_ASK = "/made/responses"
#: Only the first request for a path gets no answer.
_WAIT = "/made/wait-{}?hold=1&size=9"
_EDIT = "mkdir __pycache__; touch __pycache__/a.pyc __pycache__/b.pyc main.py"


async def _run_agent(sandbox: AsyncSandbox, *actions: str, resumes: bool = False) -> None:
    await sandbox.files.write("agent.py", _AGENT)
    await commands.run(
        reference_of(sandbox), ["python3", "agent.py", MODEL, *actions], check=True, resumes=resumes
    )


async def _resumed(sandbox: AsyncSandbox) -> float:
    with pytest.raises(SandboxRestoredError):
        await _run_agent(sandbox, _ASK, _EDIT, _ASK, _WAIT.format("resumed"))
    await _run_agent(sandbox, _ASK, "echo fixed > main.py", _ASK, resumes=True)
    return 1


async def play(world: World) -> None:
    """Run three episodes with the label run=7, and kill their node."""
    await world.add_node("one", "namespaces", "--private-models=10.9.0.0/24")
    await world.prismctl("project", "update", "default", "--on-node-loss=restore")
    has_crashed = asyncio.Event()
    has_begun = asyncio.Event()
    has_second_node = asyncio.Event()
    created: list[AsyncSandbox] = []

    async def hidden(sandbox: AsyncSandbox) -> float:
        await sandbox.exec("true")
        has_begun.set()
        await has_crashed.wait()
        await sandbox.exec("true")
        return 1

    async def repeated(sandbox: AsyncSandbox) -> float:
        await _run_agent(sandbox, _ASK, "sleep 600 >/dev/null 2>&1 &", _WAIT.format("repeated"))
        return 0

    async def begin(work: Callable[..., Awaitable[float]], sandbox: AsyncSandbox) -> float:
        created.append(sandbox)
        await has_second_node.wait()
        return await work(sandbox)

    async def are_protected() -> bool:
        return all(it.is_replicated for it in await world.prism.histories.list())

    async with asyncio.TaskGroup() as tasks:
        for name, work in {"hidden": hidden, "resumed": _resumed, "repeated": repeated}.items():
            metadata = {"task": name, "agent": "scripted"}
            rollout = world.prism.rollout(
                partial(begin, work), model=MODEL, labels={"run": "7"}, metadata=metadata
            )
            tasks.create_task(rollout)
        await until(lambda: len(created) == 3)
        await world.add_node("two", "namespaces", "--private-models=10.9.0.0/24")
        await until(are_protected)
        has_second_node.set()
        await until(lambda: has_begun.is_set() and len(world.requests("/made/wait")) == 2)
        await world.agents["one"].kill()
        has_crashed.set()


async def test_lists_steps_and_the_export_say_what_has_happened(tmp_path: Path) -> None:
    async with run_world(tmp_path) as world:
        await play(world)
        listed = await world.prismctl("history", "ls", "-l", "run=7")
        words = [line.split() for line in listed.stdout.splitlines()[1:]]
        # The name of each task is the word that the column FAULT should have.
        for outcome in ("hidden", "resumed", "repeated"):
            assert sum(line.count(outcome) == 2 for line in words) == 1

        (resumed,) = await world.prism.histories.list(filter="resumed_recoveries > 0")
        assert resumed.noticed_recoveries == 0
        assert resumed.turns == 5
        (last,) = await world.prism.histories.list(filter="metadata.attempt > 1")
        (first,) = await world.prism.histories.list(filter="metadata.repeated_as:*")
        assert first.metadata["repeated_as"] == last.sandbox_id
        assert first.noticed_recoveries == 1

        exported = await world.prismctl("history", "export", resumed.sandbox_id)
        steps = [*map(json.loads, exported.stdout.splitlines())]
        assert steps[0]["resumed_recoveries"] == 1
        (notice,) = (it for it in steps if it["kind"] == "notice")
        assert notice["command"].startswith("python3 agent.py")
        assert "wait-resumed" in notice["command"]  # after more than 100 characters
        turns = [it for it in steps if it["kind"] == "turn"]
        assert [it["resumes"] for it in turns] == [False, False, False, True, True]
        assert turns[1]["changed_paths"][0] == "/workspace/main.py"
        assert turns[1]["generated_count"] == 3
