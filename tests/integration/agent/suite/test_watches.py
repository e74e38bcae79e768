"""Watches of directories in sandboxes, with each runtime."""

from contextlib import AsyncExitStack
from typing import Final

import grpc
import grpc.aio
import pytest
from prism.agent.v1 import agent_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_agent import limits
from tests.rigs.agent import file_calls
from tests.rigs.agent.file_calls import watching
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.shared_fixtures import SHARED_LOOP
from tests.rigs.agent.steps import failure
from tests.rigs.fakes.control_plane import FakeControlPlane

pytestmark = SHARED_LOOP

CREATED: Final = sandbox_pb2.FILE_EVENT_TYPE_CREATED
MODIFIED: Final = sandbox_pb2.FILE_EVENT_TYPE_MODIFIED
REMOVED: Final = sandbox_pb2.FILE_EVENT_TYPE_REMOVED
MOVED: Final = sandbox_pb2.FILE_EVENT_TYPE_MOVED


async def test_changes_by_programs_and_file_calls_are_reported(
    agent: AgentProcess, sandbox: str
) -> None:
    async with watching(agent, sandbox, "/workspace") as watch:
        script = "echo 1 > f; echo 2 >> f; mv f g; rm g; touch end"
        await agent.run(sandbox, ["sh", "-c", script])
        f, g, end = (f"/workspace/{name}" for name in ("f", "g", "end"))
        events = await watch.until(end)
        assert events[: events.index((CREATED, end))] == [
            (CREATED, f),
            (MODIFIED, f),
            (MOVED, g),
            (REMOVED, g),
        ]
        await agent.run(sandbox, ["sh", "-c", "mkdir -p a/b/c && touch a/b/c/f"])
        events = await watch.until("/workspace/a/b/c/f")
        made = [path for kind, path in events if kind == CREATED]
        assert made == [f"/workspace/{path}" for path in ("a", "a/b", "a/b/c", "a/b/c/f")]
        await file_calls.write(agent, sandbox, "/workspace/a/b/new", b"1")
        assert (CREATED, "/workspace/a/b/new") in await watch.until("/workspace/a/b/new")


async def test_links_do_not_lead_out_of_the_sandbox(
    agent: AgentProcess, sandbox: str, tmp_path_factory: pytest.TempPathFactory
) -> None:
    outside = tmp_path_factory.mktemp("outside")
    script = f"ln -s {outside} out; ln -s / root; ln -s /proc/1/root proc; ln -s /tmp tmp"
    await agent.run(sandbox, ["sh", "-c", script])
    for path, reason in {
        "/workspace/out": "FILE_NOT_FOUND",
        f"/workspace/root/../../..{outside}": "FILE_NOT_FOUND",
        "/workspace/proc": None,
        "workspace": "FILE_NOT_FOUND",  # a relative path
    }.items():
        assert reason in (None, (await failure(watching(agent, sandbox, path).__aenter__())).reason)
    async with watching(agent, sandbox, "/workspace/tmp") as watch:
        await agent.run(sandbox, ["touch", "/tmp/f"])
        assert await watch.until("/workspace/tmp/f")


async def test_watch_ends_with_its_directory_or_its_sandbox(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    await agent.run(sandbox, ["mkdir", "d"])
    async with (
        watching(agent, sandbox, "/workspace/d") as inner,
        watching(agent, sandbox, "/workspace") as watch,
    ):
        await agent.run(sandbox, ["mv", "d", "e"])
        assert await inner.until("/workspace/d") == [(REMOVED, "/workspace/d")]
        await inner.end()
        control_plane.set_desired(sandbox, agent_pb2.DESIRED_STATE_STOPPED)
        assert (await failure(watch.end())).reason == "SANDBOX_GONE"


async def test_watches_have_their_own_limit(agent: AgentProcess, sandbox: str) -> None:
    async with AsyncExitStack() as watches:
        for _ in range(limits.FILE_WATCHES_MAX):
            await watches.enter_async_context(watching(agent, sandbox, "/workspace"))
        error = await failure(watches.enter_async_context(watching(agent, sandbox, "/workspace")))
        assert error.status_code is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert await file_calls.names(agent, sandbox, "/workspace") == []
