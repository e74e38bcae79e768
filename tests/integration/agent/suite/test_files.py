"""File calls, on a running and on a stopped sandbox."""

import asyncio
import hashlib
import os
from collections.abc import AsyncIterator
from typing import Any

import grpc
import grpc.aio
import psutil
import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_contract.rpc.status import failure_from_metadata
from prism_daemon_base.capabilities import Capability
from tests import needs
from tests.rigs.agent.file_calls import (
    describe,
    make_directory,
    move,
    names,
    read,
    remove,
    write,
)
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.shared_fixtures import SHARED_LOOP, one_runtime
from tests.rigs.agent.steps import failure, limited, open_files, wait_until_removed
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.waiting import WAIT_S, until

pytestmark = SHARED_LOOP


NOT_FOUND = grpc.StatusCode.NOT_FOUND
WRONG = grpc.StatusCode.FAILED_PRECONDITION
INVALID = grpc.StatusCode.INVALID_ARGUMENT
EXISTS = grpc.StatusCode.ALREADY_EXISTS
FULL = grpc.StatusCode.RESOURCE_EXHAUSTED


async def test_written_file_is_readable_by_processes_and_file_calls(
    agent: AgentProcess, sandbox: str
) -> None:
    data = os.urandom(3_000_000)
    pieces = [data[i : i + 999_999] for i in range(0, len(data), 999_999)]
    info = await write(agent, sandbox, "/workspace/f", pieces)
    assert info.path == "/workspace/f"
    assert info.size_bytes == len(data)
    assert info.mode == 0o644
    assert info.type == sandbox_pb2.FILE_TYPE_REGULAR
    inside = await agent.run(sandbox, ["sha256sum", "/workspace/f"])
    assert inside.stdout.split()[0].decode() == hashlib.sha256(data).hexdigest()
    assert await read(agent, sandbox, "/workspace/f") == data
    owner = await agent.run(sandbox, ["stat", "-c", "%u:%g %a", "/workspace/f"])
    assert owner.stdout == b"0:0 644\n"
    assert (await write(agent, sandbox, "~/empty", [])).path == "/root/empty"
    assert await read(agent, sandbox, "/root/empty") == b""


async def test_write_replaces_atomically_and_sets_the_mode(
    agent: AgentProcess, sandbox: str
) -> None:
    await write(agent, sandbox, "/workspace/f", b"old")
    call = agent.start_exec(
        sandbox, ["sh", "-c", "exec 3</workspace/f; echo up; read x; cat <&3"], stdin=True
    )
    await call.read_until(b"up\n")
    await write(agent, sandbox, "/workspace/f", b"#!/bin/sh\necho new\n", mode=0o755)
    await call.send(stdin=b"go\n")
    assert (await call.result()).stdout == b"up\nold"
    assert (await agent.run(sandbox, ["/workspace/f"])).stdout == b"new\n"
    assert await names(agent, sandbox, "/workspace") == ["/workspace/f"]


async def test_existing_file_keeps_owner_permissions_and_links(
    agent: AgentProcess, sandbox: str
) -> None:
    script = (
        "echo old > plain; echo old > first; ln first second; echo old > target;"
        "ln -s target link; ln -s new dangling; chown 7:8 plain first target;"
        "chmod 750 plain first target"
    )
    assert (await agent.run(sandbox, ["sh", "-c", script])).code == 0
    for name in ("plain", "first", "link", "dangling"):
        await write(agent, sandbox, name, b"a longer text\n")
    shown = await agent.run(
        sandbox, ["stat", "-c", "%n %F %a %u:%g %h %s", "plain", "second", "link", "target", "new"]
    )
    assert shown.stdout.decode().splitlines() == [
        "plain regular file 750 7:8 1 14",
        "second regular file 750 7:8 2 14",
        "link symbolic link 777 0:0 1 6",
        "target regular file 750 7:8 1 14",
        "new regular file 644 0:0 1 14",
    ]
    await write(agent, sandbox, "second", b"x", mode=0o600)
    shown = await agent.run(sandbox, ["stat", "-c", "%a %u %s", "first"])
    assert shown.stdout == b"600 7 1\n"


@needs.agent_rights
async def test_cancelled_write_changes_nothing(agent: AgentProcess, sandbox: str) -> None:
    await write(agent, sandbox, "/workspace/f", b"old")

    async def requests() -> AsyncIterator[sandbox_pb2.WriteFileRequest]:
        yield sandbox_pb2.WriteFileRequest(sandbox=sandbox, path="/workspace/f", data=b"new")
        await asyncio.Event().wait()

    async def is_writing() -> bool:
        # The new file is open in the agent, or has a temporary name.
        inside = await agent.sh(sandbox, "ls -A /workspace")
        return ".prism-" in inside or any("/workspace/" in each for each in open_files(agent.pid))

    async def is_idle() -> bool:
        return not await is_writing()

    await until(is_idle)
    call = agent.stub.WriteFile(requests())
    await until(is_writing)
    call.cancel()
    await until(is_idle)
    assert await read(agent, sandbox, "/workspace/f") == b"old"
    assert await names(agent, sandbox, "/workspace") == ["/workspace/f"]


async def test_listing_contains_files_directories_and_links(
    agent: AgentProcess, sandbox: str
) -> None:
    script = "mkdir d; echo 12345 > f; ln -s /nowhere l; touch .hidden 'ü b'; chmod 600 f"
    await agent.run(sandbox, ["sh", "-c", script])
    request = sandbox_pb2.ListFilesRequest(sandbox=sandbox, path="/workspace/")
    listed = (await agent.stub.ListFiles(request)).files
    assert [(each.path.rpartition("/")[2], each.type) for each in listed] == [
        (".hidden", sandbox_pb2.FILE_TYPE_REGULAR),
        ("d", sandbox_pb2.FILE_TYPE_DIRECTORY),
        ("f", sandbox_pb2.FILE_TYPE_REGULAR),
        ("l", sandbox_pb2.FILE_TYPE_SYMLINK),
        ("ü b", sandbox_pb2.FILE_TYPE_REGULAR),
    ]
    assert listed[2].size_bytes == 6
    assert listed[2].mode == 0o600
    assert "/usr" in await names(agent, sandbox, "/")


async def test_directories_are_created_moved_and_removed(agent: AgentProcess, sandbox: str) -> None:
    made = await make_directory(agent, sandbox, "/workspace/a/b/c", parents=True)
    assert made.path == "/workspace/a/b/c"
    assert made.mode == 0o755
    await make_directory(agent, sandbox, "/workspace/a/b/c", parents=True)
    await write(agent, sandbox, "/workspace/a/b/c/f", b"x")
    await move(agent, sandbox, "/workspace/a/b", "/workspace/moved")
    assert await read(agent, sandbox, "/workspace/moved/c/f") == b"x"
    await agent.run(sandbox, ["sh", "-c", "ln -s /etc moved/etc; mkfifo moved/p"])
    await remove(agent, sandbox, "/workspace/moved", recursive=True)
    await remove(agent, sandbox, "/workspace/a")
    assert await names(agent, sandbox, "/workspace") == []


async def test_relative_paths_begin_where_commands_do(agent: AgentProcess, sandbox: str) -> None:
    await agent.run(sandbox, ["sh", "-c", "echo hi > here"])
    assert await read(agent, sandbox, "here") == b"hi\n"
    assert (await make_directory(agent, sandbox, "a/b", parents=True)).path == "/workspace/a/b"
    result = await agent.run(sandbox, ["pwd"], cwd="a/b")
    assert result.stdout == b"/workspace/a/b\n"
    await write(agent, sandbox, "./a/b/c", b"x")
    await move(agent, sandbox, "a/b/c", "a/moved")
    assert (await describe(agent, sandbox, "a/moved")).path == "/workspace/a/moved"
    assert await names(agent, sandbox, ".") == ["/workspace/a", "/workspace/here"]
    assert await read(agent, sandbox, "../workspace/a/moved") == b"x"
    await remove(agent, sandbox, "a", recursive=True)
    assert await names(agent, sandbox, "/workspace") == ["/workspace/here"]

    await agent.run(sandbox, ["rm", "-r", "/workspace"])
    assert (await write(agent, sandbox, "new", b"x")).path == "/new"


async def test_errors_name_the_path_and_the_reason(agent: AgentProcess, sandbox: str) -> None:
    await agent.run(sandbox, ["sh", "-c", "mkdir d; touch d/f f; ln -s loop loop"])
    cases = [
        (read(agent, sandbox, "none"), NOT_FOUND, "none"),
        (read(agent, sandbox, "d"), WRONG, "a directory"),
        (read(agent, sandbox, "loop"), WRONG, "links"),
        (read(agent, sandbox, "f/g"), WRONG, "not a directory"),
        (read(agent, sandbox, ""), INVALID, "is not a path"),
        (read(agent, sandbox, "/" + "n" * 300), INVALID, "too long"),
        (read(agent, sandbox, "/n" * 2500), INVALID, "longer"),
        (write(agent, sandbox, "/proc/x", b""), WRONG, "interface of the kernel"),
        (write(agent, sandbox, "d", b""), WRONG, "a directory"),
        (write(agent, sandbox, "none/f", b""), NOT_FOUND, "none/f"),
        (write(agent, sandbox, "/", b""), INVALID, "file name"),
        (write(agent, sandbox, "..", b""), INVALID, "file name"),
        (write(agent, sandbox, "x", b"", mode=0o4755), INVALID, "mode"),
        (make_directory(agent, sandbox, "d"), EXISTS, "exists"),
        (make_directory(agent, sandbox, "x/y"), NOT_FOUND, "x/y"),
        (make_directory(agent, sandbox, "f", parents=True), WRONG, "not a directory"),
        (move(agent, sandbox, "none", "x"), NOT_FOUND, "none"),
        (remove(agent, sandbox, "d"), WRONG, "not empty"),
        (remove(agent, sandbox, "none"), NOT_FOUND, "none"),
        (remove(agent, sandbox, "/proc", recursive=True), WRONG, "mounted there"),
        (read(agent, "sb-none", "/etc/passwd"), NOT_FOUND, "sb-none"),
    ]
    for call, code, text in cases:
        error = await failure(call)
        assert error.status_code == code, error
        assert text in error.message, error


@needs.capabilities(Capability.SPECIAL_FILES)
async def test_special_files_are_listed_but_not_opened(agent: AgentProcess, sandbox: str) -> None:
    await agent.run(sandbox, ["sh", "-c", "touch f; mkfifo p; ln -s /dev/null device"])
    assert (await describe(agent, sandbox, "p")).type == sandbox_pb2.FILE_TYPE_OTHER
    assert "/workspace/p" in await names(agent, sandbox, "/workspace")
    await agent.python(sandbox, "for i in range(10001): open(f'/dev/shm/{i}', 'w').close()")
    cases = [
        (names(agent, sandbox, "/dev/shm"), WRONG, "10000"),
        (read(agent, sandbox, "p"), WRONG, "regular"),
        (write(agent, sandbox, "p", b""), WRONG, "regular"),
        (move(agent, sandbox, "f", "/dev/shm/f"), WRONG, "file systems"),
        (write(agent, sandbox, "device", b"x"), WRONG, "not a regular file"),
    ]
    for call, code, text in cases:
        error = await failure(call)
        assert error.status_code == code, error
        assert text in error.message, error


@needs.capabilities(Capability.DISK)
async def test_write_to_a_full_disk_fails_and_leaves_no_file(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    await control_plane.create("sb-small", spec=limited(disk_bytes=8 << 20))
    error = await failure(write(agent, "sb-small", "f", [bytes(1 << 20)] * 20))
    assert error.status_code == FULL, error
    assert "no space" in error.message, error
    assert await names(agent, "sb-small", "/workspace") == []
    await write(agent, "sb-small", "f", [bytes(1 << 20)] * 7)


@needs.agent_rights
async def test_file_calls_end_when_the_sandbox_is_deleted(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str, narrow_stub: Any
) -> None:
    await write(agent, sandbox, "/workspace/f", (bytes(1 << 20) for _ in range(30)))
    call = narrow_stub.ReadFile(sandbox_pb2.ReadFileRequest(sandbox=sandbox, path="/workspace/f"))
    await call.read()
    await control_plane.delete(sandbox, grace_s=0.0)
    await until(lambda: not [each for each in open_files(agent.pid) if "workspace" in each])

    async def read_on() -> None:
        while await call.read() is not grpc.aio.EOF:
            pass

    assert (await failure(read_on())).status_code is grpc.StatusCode.UNAVAILABLE


async def test_time_of_a_file_and_mode_of_a_directory_are_set(
    agent: AgentProcess, sandbox: str
) -> None:
    first = sandbox_pb2.WriteFileRequest(sandbox=sandbox, path="/workspace/f", data=b"x")
    first.modify_time.FromNanoseconds(1_500_000_000_123_456_789)

    async def requests() -> AsyncIterator[sandbox_pb2.WriteFileRequest]:
        yield first

    info = await agent.stub.WriteFile(requests())
    assert info.modify_time.ToNanoseconds() == 1_500_000_000_123_456_789
    request = sandbox_pb2.MakeDirectoryRequest(
        sandbox=sandbox, path="/workspace/a/b", parents=True, mode=0o770
    )
    assert (await agent.stub.MakeDirectory(request)).mode == 0o770
    assert (await describe(agent, sandbox, "/workspace/a")).mode == 0o755
    request.mode = 0o700  # the mode of an existing directory stays
    assert (await agent.stub.MakeDirectory(request)).mode == 0o770
    first.modify_time.seconds = 2**60
    assert (await failure(agent.stub.WriteFile(requests()))).field == "modify_time"


async def test_a_file_is_read_from_an_offset(agent: AgentProcess, sandbox: str) -> None:
    await write(agent, sandbox, "/workspace/f", b"0123456789")

    async def read_from(offset: int) -> bytes:
        request = sandbox_pb2.ReadFileRequest(sandbox=sandbox, path="/workspace/f", offset=offset)
        return b"".join([each.data async for each in agent.stub.ReadFile(request)])

    assert [await read_from(offset) for offset in (0, 7, 10, 2**62)] == [
        b"0123456789",
        b"789",
        b"",
        b"",
    ]
    with pytest.raises(grpc.aio.AioRpcError, match="offset: must not be negative"):
        await read_from(-1)


async def test_symlinks_are_created_and_listed_but_not_followed(
    agent: AgentProcess, sandbox: str
) -> None:
    async def link(path: str, target: str) -> sandbox_pb2.FileInfo:
        request = sandbox_pb2.MakeLinkRequest(sandbox=sandbox, path=path, target=target)
        return await agent.stub.MakeLink(request)

    info = await link("/workspace/x", "/etc/shadow")
    assert info.type == sandbox_pb2.FILE_TYPE_SYMLINK
    assert info.link_target == "/etc/shadow"
    assert (await describe(agent, sandbox, "/workspace/x")).link_target == "/etc/shadow"
    await write(agent, sandbox, "/workspace/f", b"old")
    assert (await link("/workspace/f", "x/../y")).link_target == "x/../y"  # replaces the file
    request = sandbox_pb2.ListFilesRequest(sandbox=sandbox, path="/workspace")
    listed = (await agent.stub.ListFiles(request)).files
    assert {each.path: each.link_target for each in listed} == {
        "/workspace/f": "x/../y",
        "/workspace/x": "/etc/shadow",
    }
    owner = await agent.run(sandbox, ["stat", "-c", "%u", "/workspace/x"])
    assert owner.stdout == b"0\n"
    assert (await failure(link("/workspace", "x"))).status_code is WRONG
    assert (await failure(link("/sys/x", "x"))).status_code is WRONG
    for target in ("", "a\0b", "a" * 4096):
        assert (await failure(link("/workspace/z", target))).status_code is INVALID
    assert await names(agent, sandbox, "/workspace") == ["/workspace/f", "/workspace/x"]


async def test_write_error_is_reported_before_all_data_is_sent(
    agent: AgentProcess, sandbox: str
) -> None:
    """The error is in the initial metadata, so that a proxy can stop the client's upload."""
    error_received = asyncio.Event()

    async def requests() -> AsyncIterator[sandbox_pb2.WriteFileRequest]:
        yield sandbox_pb2.WriteFileRequest(sandbox=sandbox, path="/none/f")
        await error_received.wait()

    call = agent.stub.WriteFile(requests())
    async with asyncio.timeout(WAIT_S):
        found = failure_from_metadata(await call.initial_metadata())
    assert found is not None
    assert found.reason == "FILE_NOT_FOUND"
    assert found.message == "'/none/f': no such file"
    error_received.set()
    assert (await failure(call)).status_code is NOT_FOUND


_LARGE_BYTES = 64 << 20


async def _read_slowly(agent: AgentProcess, stub: Any, sandbox: str) -> Any:
    """Begin to read a file that is too large for the buffers of the connection; fill them."""
    call = stub.ReadFile(sandbox_pb2.ReadFileRequest(sandbox=sandbox, path="large"))
    assert (await call.read()).data
    process = psutil.Process(agent.pid)
    counts = []

    def has_stalled() -> bool:
        counts.append(process.io_counters().read_chars >> 20)
        return counts[-10:] == counts[-1:] * 10

    await until(has_stalled)
    return call


async def _read_rest(call: Any) -> None:
    while await call.read() is not grpc.aio.EOF:
        pass


@needs.agent_rights
async def test_files_of_a_stopped_sandbox_are_read_and_a_slow_reader_delays_nothing(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str, narrow_stub: Any
) -> None:
    await agent.sh(
        sandbox, f"echo kept > f; mkdir d; echo other > d/g; truncate -s {_LARGE_BYTES} large"
    )
    await control_plane.halt(sandbox)
    slow = await _read_slowly(agent, narrow_stub, sandbox)
    async with asyncio.TaskGroup() as group:
        first = group.create_task(read(agent, sandbox, "f"))
        second = group.create_task(read(agent, sandbox, "d/g"))
    assert first.result() == b"kept\n"
    assert second.result() == b"other\n"
    assert "/workspace/d/g" in await names(agent, sandbox, "/workspace/d")
    request = sandbox_pb2.ReadArchiveRequest(sandbox=sandbox, path=b"d")
    archive: Any = agent.stub.ReadArchive(request)
    assert b"other\n" in b"".join([part.data async for part in archive])
    with pytest.raises(grpc.aio.AioRpcError, match="not ready"):
        await write(agent, sandbox, "new", b"data")
    assert (
        await failure(agent.run(sandbox, ["true"]))
    ).status_code is grpc.StatusCode.FAILED_PRECONDITION
    slow.cancel()
    await until(lambda: not agent.supervised(sandbox))

    slow = await _read_slowly(agent, narrow_stub, sandbox)
    await control_plane.start_again(sandbox)
    assert await agent.sh(sandbox, "cat f") == "kept"
    assert "was started during the call" in (await failure(_read_rest(slow))).message

    await control_plane.halt(sandbox)
    slow = await _read_slowly(agent, narrow_stub, sandbox)
    await control_plane.delete(sandbox)
    await wait_until_removed(agent, sandbox)
    slow.cancel()


@one_runtime
async def test_large_file_needs_constant_memory(agent: AgentProcess, sandbox: str) -> None:
    process = psutil.Process(agent.pid)
    before = process.memory_info().rss
    piece = os.urandom(1 << 20)
    await write(agent, sandbox, "/workspace/f", (piece for _ in range(150)))
    request = sandbox_pb2.ReadFileRequest(sandbox=sandbox, path="/workspace/f")
    total = peak = 0
    async for response in agent.stub.ReadFile(request):
        total += len(response.data)
        peak = max(peak, process.memory_info().rss)
    assert total == 150 << 20
    assert peak - before < 48 << 20


@one_runtime
async def test_a_repeated_large_upload_gets_its_first_reply(
    agent: AgentProcess, sandbox: str
) -> None:
    first = sandbox_pb2.WriteFileRequest(sandbox=sandbox, path="/workspace/f", request_id="rq-1")
    requests = [first, *[sandbox_pb2.WriteFileRequest(data=bytes(1 << 20))] * 8]
    reply = await agent.stub.WriteFile(iter(requests))
    await write(agent, sandbox, "/workspace/f", b"newer")
    assert await agent.stub.WriteFile(iter(requests)) == reply
    assert await read(agent, sandbox, "/workspace/f") == b"newer"


async def hold_all_places(agent: AgentProcess, sandbox: str, narrow_stub: Any) -> list[Any]:
    """Return downloads that take all places of a sandbox, because nobody reads them."""
    await write(agent, sandbox, "/workspace/f", (bytes(1 << 20) for _ in range(30)))
    request = sandbox_pb2.ReadFileRequest(sandbox=sandbox, path="/workspace/f")
    calls = [narrow_stub.ReadFile(request) for _ in range(32)]
    for each in calls:
        await each.read()
    return calls


async def wait_in_vain(agent: AgentProcess, sandbox: str) -> None:
    """Make a call that finds no place within its timeout, so that earlier ones wait by now."""
    request = sandbox_pb2.MakeDirectoryRequest(sandbox=sandbox, path="/workspace/late")
    # On a loaded machine, the deadline can pass before the agent has seen any of the calls.
    for timeout_s in (1, 2, 4, 8, 16):
        error = await failure(agent.stub.MakeDirectory(request, timeout=timeout_s))
        if error.status_code is not grpc.StatusCode.DEADLINE_EXCEEDED:
            break
    assert error.status_code is FULL


@one_runtime
async def test_file_calls_wait_for_a_place_within_their_timeout(
    agent: AgentProcess, sandbox: str, narrow_stub: Any
) -> None:
    downloads = await hold_all_places(agent, sandbox, narrow_stub)
    paths = [f"/workspace/{number}" for number in range(40)]
    writes = asyncio.gather(*(write(agent, sandbox, it, b"x") for it in paths))
    await wait_in_vain(agent, sandbox)
    assert not writes.done()
    downloads.pop().cancel()  # one place is enough for all
    await writes
    assert {*await names(agent, sandbox, "/workspace")} == {"/workspace/f", *paths}
    for each in downloads:
        each.cancel()


@one_runtime
async def test_waiting_file_calls_end_with_their_sandbox(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str, narrow_stub: Any
) -> None:
    downloads = await hold_all_places(agent, sandbox, narrow_stub)
    async with asyncio.TaskGroup() as tasks:
        waiting = tasks.create_task(failure(write(agent, sandbox, "/workspace/new", b"x")))
        await wait_in_vain(agent, sandbox)
        await control_plane.delete(sandbox, grace_s=0.0)
    assert waiting.result().reason == "SANDBOX_GONE"
    for each in downloads:
        each.cancel()
