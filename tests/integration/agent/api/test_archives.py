"""Archives of the agent's API, on a sandbox."""

import asyncio
import os
import struct
from collections.abc import AsyncIterator
from pathlib import Path

import psutil
from prism.sandbox.v1 import sandbox_pb2

from prism_formats.archive.entry import END, Entry, Kind, encode
from prism_formats.archive.unpack import Owners
from tests.rigs.agent import file_calls
from tests.rigs.agent.file_calls import names, read_archive, write_archive
from tests.rigs.agent.process import SPARE_FDS, AgentProcess
from tests.rigs.agent.shared_fixtures import SHARED_LOOP
from tests.rigs.agent.steps import failure
from tests.rigs.file_trees import ACCESS, CAPABILITIES, CAPABILITY, acl, unpack
from tests.rigs.waiting import until

pytestmark = SHARED_LOOP


async def test_owners_are_kept_on_request(
    agent: AgentProcess, sandbox: str, tmp_path: Path
) -> None:
    def entry(path: bytes, kind: Kind, uid: int) -> bytes:
        return encode(Entry(path, kind, 0o4755, uid, uid + 1))

    archive = [entry(b"d", Kind.DIRECTORY, 33), entry(b"d/f", Kind.FILE, 1_234_567), END]
    await write_archive(agent, sandbox, "/srv", archive, keep_owners=True)
    await write_archive(agent, sandbox, "/srv", archive, name=b"plain")
    result = await agent.run(sandbox, ["sh", "-c", "stat -c %u:%g:%a /srv/d /srv/d/f /srv/plain/f"])
    assert result.stdout.split() == [b"33:34:4755", b"1234567:1234568:4755", b"0:0:755"]
    seen: list[tuple[int, int]] = []

    def owner_of(each: Entry) -> tuple[int, int] | None:
        seen.append((each.uid, each.gid))
        return None

    pieces, _ = await read_archive(agent, sandbox, "/srv/d")
    unpack(tmp_path, pieces, b"back", Owners(owner_of))
    assert sorted(seen) == [(33, 34), (1_234_567, 1_234_568)]
    for uid in (2**31, 2**32 - 1, 2**40):
        response = await write_archive(
            agent, sandbox, "/srv", [entry(b"x", Kind.FILE, uid), END], keep_owners=True
        )
        assert "which this sandbox does not have" in response.problems[0].message
    assert await names(agent, sandbox, "/srv") == ["/srv/d", "/srv/plain"]


async def test_acls_and_capabilities_are_kept_on_request(agent: AgentProcess, sandbox: str) -> None:
    script = f"""
import os
def show(path):
    print({{name: os.getxattr(path, name) for name in sorted(os.listxattr(path))}})
if not os.path.exists("/srv/from"):
    os.mkdir("/srv/from")
    open("/srv/from/file", "w").close()
    os.setxattr("/srv/from/file", "user.a", b"1")
    os.setxattr("/srv/from/file", "{ACCESS}", {acl(1000)!r})
    os.setxattr("/srv/from/file", "{CAPABILITY}", {CAPABILITIES!r})
for name in ("from", "exact", "plain"):
    if os.path.exists(f"/srv/{{name}}/file"):
        show(f"/srv/{{name}}/file")
"""
    made = await agent.run(sandbox, ["python3", "-c", script])
    assert made.code == 0
    assert made.stderr == b""
    pieces, problems = await read_archive(agent, sandbox, "/srv/from")
    assert problems == []
    for name, keep in ((b"exact", True), (b"plain", False)):
        response = await write_archive(agent, sandbox, "/srv", pieces, name=name, keep_owners=keep)
        assert list(response.problems) == []
    original, exact, plain = (
        await agent.run(sandbox, ["python3", "-c", script])
    ).stdout.splitlines()
    assert exact == original
    assert CAPABILITY.encode() in exact
    assert plain == b"{'user.a': b'1'}"
    # On the host, the capabilities are valid only in the sandbox.
    root = f"/proc/{agent.traces(sandbox).pid}/root"
    raw = await asyncio.to_thread(os.getxattr, f"{root}/srv/exact/file", CAPABILITY)
    assert struct.unpack("<6I", raw)[5] == agent.traces(sandbox).uid != 0


async def test_links_do_not_lead_out_of_the_directory_or_the_sandbox(
    agent: AgentProcess, sandbox: str, tmp_path: Path
) -> None:
    (tmp_path / "host").mkdir()
    script = f"""
        mkdir -p /srv/to /srv/other; cd /srv/to
        ln -s /srv/other other; ln -s {tmp_path}/host host; ln -s /proc/1/root proc; ln -s /proc p
    """
    await agent.run(sandbox, ["sh", "-c", script])
    links = (b"other", b"host", b"proc", b"p")
    files = [encode(Entry(link + b"/new", Kind.FILE)) for link in links]
    response = await write_archive(agent, sandbox, "/srv/to", [*files, END])
    assert [each.path for each in response.problems] == [*links]
    assert await names(agent, sandbox, "/srv/other") == []
    assert os.listdir(tmp_path / "host") == []
    for path in ("/srv/to/host", "/srv/to/proc", "/proc/self/root", "/proc"):
        await failure(write_archive(agent, sandbox, path, files))
        await failure(read_archive(agent, sandbox, path))
    _, problems = await read_archive(agent, sandbox, "/srv/to")
    assert problems == []


async def test_cancelled_archive_leaves_no_incomplete_file(
    agent: AgentProcess, sandbox: str
) -> None:
    size = 3 << 20
    data = encode(Entry(b"first", Kind.FILE)) + encode(Entry(b"last", Kind.FILE, size=size))

    async def requests() -> AsyncIterator[sandbox_pb2.WriteArchiveRequest]:
        yield sandbox_pb2.WriteArchiveRequest(sandbox=sandbox, path=b"/srv", data=data)
        yield sandbox_pb2.WriteArchiveRequest(data=bytes(1 << 20))
        await asyncio.Event().wait()

    call = agent.stub.WriteArchive(requests())

    async def wait_for_files(number: int) -> list[str]:
        async with asyncio.timeout(20):
            while True:
                files = await names(agent, sandbox, "/srv")
                if len(files) == number:
                    return files

    await wait_for_files(2)  # the second has a temporary name
    call.cancel()
    assert await wait_for_files(1) == ["/srv/first"]


async def test_archive_of_a_whole_system_may_have_directories_for_the_kernel(
    agent: AgentProcess, sandbox: str
) -> None:
    paths = [b"proc", b"dev", b"dev/pts", b"sys", b"srv", b"srv/system"]
    entries = [encode(Entry(path, Kind.DIRECTORY, 0o755)) for path in paths]
    response = await write_archive(agent, sandbox, "/", [*entries, END])
    assert response.failures == 0
    assert all(each.is_warning for each in response.problems)
    assert "/srv/system" in await names(agent, sandbox, "/srv")


async def test_file_and_archive_calls_leak_no_descriptors(
    agent: AgentProcess, sandbox: str
) -> None:
    await agent.run(sandbox, ["sh", "-c", "mkdir -p /srv/d/d/d && echo x > /srv/d/f"])
    process = psutil.Process(agent.pid)
    before = process.num_fds()
    for _ in range(2 * SPARE_FDS):
        await file_calls.read(agent, sandbox, "/srv/d/f")
        await failure(file_calls.read(agent, sandbox, "/srv/d/none"))
        data, _ = await read_archive(agent, sandbox, "/srv")
        await write_archive(agent, sandbox, "/workspace", data)
        call = agent.stub.ReadArchive(sandbox_pb2.ReadArchiveRequest(sandbox=sandbox, path=b"/usr"))
        await call.read()
        call.cancel()
    await until(lambda: process.num_fds() <= before + SPARE_FDS)
