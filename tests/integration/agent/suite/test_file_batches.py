"""WriteFiles, which writes many small files in one call."""

from typing import Any

import grpc
from prism.sandbox.v1 import sandbox_pb2

from prism_daemon_base.capabilities import Capability
from tests import needs
from tests.rigs.agent.file_calls import names, read
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.shared_fixtures import SHARED_LOOP, one_runtime
from tests.rigs.agent.steps import failure, limited
from tests.rigs.fakes.control_plane import FakeControlPlane

pytestmark = SHARED_LOOP


async def write_all(
    agent: AgentProcess, sandbox: str, paths: list[str], data: bytes = b"new", **fields: Any
) -> list[str]:
    """Write files below /workspace until one is left to root, and return those that are left."""
    while paths:
        files = [sandbox_pb2.SmallFile(name=each, data=data) for each in paths]
        request = sandbox_pb2.WriteFilesRequest(
            sandbox=sandbox, path="/workspace", files=files, **fields
        )
        response = await agent.stub.WriteFiles(request)
        paths = paths[response.written :]
        if response.left_to_root:
            return paths[: response.left_to_root]
    return []


@needs.agent_rights
async def test_root_writes_where_the_user_cannot(agent: AgentProcess, sandbox: str) -> None:
    await agent.sh(sandbox, "mkdir own; touch own/a old; ln own/a own/b; chown -R 4321:8 own")
    await agent.sh(
        sandbox, "echo app:x:4321:8::/:/bin/sh >>/etc/passwd; chmod 755 .; ln -s old link"
    )
    paths = ["own/a", "own/new/a", "link", "new/a", "own/c"]
    left = await write_all(agent, sandbox, paths, user="app")
    assert left in (paths[2:4], paths[2:3])  # a slow call ends early
    assert await names(agent, sandbox, "own") == [
        f"/workspace/own/{name}" for name in ("a", "b", "new")
    ]
    assert not await write_all(agent, sandbox, paths[2:4], user="app", as_root=True)
    owners = await agent.sh(sandbox, "stat -c %u:%g own/new own/new/a link new new/a old")
    assert owners.split() == [*["4321:8"] * 5, "0:0"]
    assert await agent.sh(sandbox, "cat own/b old new/a") == "new" * 3


@needs.agent_rights
async def test_root_creates_no_directory_that_a_numeric_user_could(
    agent: AgentProcess, sandbox: str
) -> None:
    await agent.sh(sandbox, "echo app:x:4321:8::/:/bin/sh >>/etc/passwd")
    await agent.sh(sandbox, "chmod 755 .")
    assert await write_all(agent, sandbox, ["new/a", "new/sub/b"], user="4321") == ["new/a"]


async def test_a_batch_ends_at_the_file_that_fails(agent: AgentProcess, sandbox: str) -> None:
    error = await failure(write_all(agent, sandbox, ["d/a", "d/", "b"]))
    assert error.message == "'/workspace/d': this is a directory"
    assert await names(agent, sandbox, "/workspace") == ["/workspace/d"]
    assert await names(agent, sandbox, "d") == ["/workspace/d/a"]
    assert await read(agent, sandbox, "d/a") == b"new"


@needs.capabilities(Capability.DISK)
async def test_a_full_disk_leaves_only_whole_files(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    await control_plane.create("sb-batch", spec=limited(disk_bytes=8 << 20))
    fill = "echo old >b; head -c 400000 /dev/zero >gap; cat /dev/zero >filler; sync; rm gap; sync"
    await agent.sh("sb-batch", fill)
    error = await failure(write_all(agent, "sb-batch", ["a", "b", "c"], bytes(300_000)))
    assert error.status_code is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert "/workspace/b" in error.message
    sizes = await agent.sh("sb-batch", "rm filler; stat -c %n:%s $(ls -A)")
    assert sizes.split() == ["a:300000", "b:4"]


@one_runtime
async def test_invalid_batches_are_refused(agent: AgentProcess, sandbox: str) -> None:
    for paths in (["a", "../b"], ["a/."], ["a"] * 1001):
        assert (await failure(write_all(agent, sandbox, paths))).field == "files"
    assert await names(agent, sandbox, "/workspace") == []
