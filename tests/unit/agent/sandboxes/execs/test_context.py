"""Finding the users of execs and file calls while a sandbox delays it."""

import asyncio
import os
import threading
from pathlib import Path
from unittest.mock import Mock

import pytest

from prism_agent.data.images.image import ImageConfig
from prism_agent.guest.files.base import FileAccess
from prism_agent.runtime.guest import User
from prism_agent.runtime.node_files import tree
from prism_agent.runtime.node_files.call import FileCall
from prism_agent.runtime.node_files.tree import SandboxFiles
from prism_agent.runtime.node_files.user_database import find_user
from prism_agent.runtime.process_guest import ProcessGuest
from prism_agent.sandboxes.execs.context import RunningSandbox, find_context


class SlowProcess:
    """A process whose files can be opened only after the event loop has done something else."""

    def __init__(self, root: Path, user: str = "") -> None:
        self.root = root
        self.unlocked = threading.Event()
        guest = ProcessGuest(Mock(), Mock(), Mock(open_root=self.open_root))
        self.running = RunningSandbox(guest, ImageConfig(user=user))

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
    slow = SlowProcess(root, of_image)
    asyncio.get_running_loop().call_soon(slow.unlocked.set)
    context = await find_context(slow.running, user, {})
    assert context.user == User(1000, 1001, (1001,), "/home/node")
    slow.running.guest.close()


async def test_file_call_searches_for_its_user_in_its_own_thread(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    unlocked = threading.Event()

    def find_slowly(descriptor: int, text: str, field: str) -> User:
        assert unlocked.wait(10), "the event loop waits for the sandbox"
        return find_user(descriptor, text, field)

    monkeypatch.setattr(tree, "find_user", find_slowly)
    monkeypatch.setattr("prism_agent.runtime.node_files.call.become_user", lambda *_, **__: None)
    descriptor = os.open(root, os.O_PATH | os.O_DIRECTORY)
    asyncio.get_running_loop().call_soon(unlocked.set)
    call = FileCall(descriptor, 0, FileAccess("node"))
    assert (await call.run(SandboxFiles.find_user, "node")).uid == 1000
    await call.end()


async def test_exec_of_root_does_not_wait_for_files_of_its_sandbox(root: Path) -> None:
    slow = SlowProcess(root)
    async with asyncio.TaskGroup() as group:
        searching = group.create_task(find_context(slow.running, "node", {}))
        await asyncio.sleep(0)  # the search begins
        context = await find_context(slow.running, "", {})
        assert context.user == User(0, 0, (0,), "/root")
        assert not searching.done()
        slow.unlocked.set()
    slow.running.guest.close()
