"""Finding the users of execs and file calls while a sandbox delays it."""

import asyncio
import contextlib
import os
import threading
from pathlib import Path

import pytest

from prism_agent.execs.context import ContextFinder
from prism_agent.files import tree
from prism_agent.files.call import FileCall
from prism_agent.files.tree import SandboxFiles
from prism_agent.images.image import ImageConfig
from prism_agent.runtime.base import RunningSandbox
from prism_agent.runtime.users import User, find_user


class SlowSandbox(RunningSandbox):
    """A sandbox whose files can be opened only after the event loop has done something else."""

    def __init__(self, root: Path, user: str = "") -> None:
        super().__init__(config=ImageConfig(user=user))
        self.root = root
        self.unlocked = threading.Event()

    def open_root(self) -> int:
        assert self.unlocked.wait(10), "the event loop waits for the sandbox"
        return os.open(self.root, os.O_PATH | os.O_DIRECTORY)


@pytest.fixture
def root(tmp_path: Path) -> Path:
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc" / "passwd").write_text("node:x:1000:1001::/home/node:/bin/sh\n")
    return tmp_path


@pytest.mark.parametrize(("user", "of_image"), [("node", ""), ("", "node")])
async def test_slow_search_for_a_user_does_not_block_the_event_loop(
    root: Path, user: str, of_image: str
) -> None:
    contexts, running = ContextFinder(), SlowSandbox(root, of_image)
    asyncio.get_running_loop().call_soon(running.unlocked.set)
    context = await contexts.find(running, user, {})
    assert context.user == User(1000, 1001, (), "/home/node")
    contexts.close()


async def test_file_call_searches_for_its_user_in_its_own_thread(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    unlocked = threading.Event()

    def find_slowly(descriptor: int, text: str, field: str) -> User:
        assert unlocked.wait(10), "the event loop waits for the sandbox"
        return find_user(descriptor, text, field)

    monkeypatch.setattr(tree, "find_user", find_slowly)
    monkeypatch.setattr("prism_agent.files.call.become_user", lambda *_, **__: None)
    descriptor = os.open(root, os.O_PATH | os.O_DIRECTORY)
    asyncio.get_running_loop().call_soon(unlocked.set)
    call = FileCall(descriptor, 0, lambda _: None, contextlib.nullcontext(), "node")
    async with call:
        assert (await call.run(SandboxFiles.find_user, "node")).uid == 1000


async def test_exec_of_root_does_not_wait_for_files_of_its_sandbox(root: Path) -> None:
    contexts, running = ContextFinder(), SlowSandbox(root)
    async with asyncio.TaskGroup() as group:
        searching = group.create_task(contexts.find(running, "node", {}))
        await asyncio.sleep(0)  # the search begins
        context = await contexts.find(running, "", {})
        assert context.user == User(0, 0, (), "/root")
        assert not searching.done()
        running.unlocked.set()
    contexts.close()
