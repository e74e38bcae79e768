"""Archives of directory trees, on each runtime."""

import grpc

from prism_daemon_base.capabilities import Capability
from prism_formats.archive.entry import END, Entry, Kind, encode, padding
from tests import needs
from tests.rigs.agent.file_calls import names, read_archive, write_archive
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.shared_fixtures import SHARED_LOOP
from tests.rigs.agent.steps import failure, limited
from tests.rigs.fakes.control_plane import FakeControlPlane

pytestmark = SHARED_LOOP


def file(path: bytes, data: bytes, mode: int = 0o644) -> bytes:
    return encode(Entry(path, Kind.FILE, mode, size=len(data))) + data + padding(len(data))


async def test_programs_see_the_files_of_a_new_directory(agent: AgentProcess, sandbox: str) -> None:
    large = b"large" * 50_000
    link = encode(Entry(b"d/link", Kind.HARD_LINK, target=b"d/a"))
    archive = file(b"d/a", b"old") + file(b"d/a", b"new", 0o400) + link + file(b"d/e/b", large)
    written = await write_archive(agent, sandbox, "/workspace", [archive + END])
    assert not written.problems
    seen = await agent.sh(sandbox, "cd /workspace/d; ls -A; stat -c '%a %h' a; cat link")
    assert seen.split() == ["a", "e", "link", "400", "2", "new"]
    parts, problems = await read_archive(agent, sandbox, "/workspace/d")
    assert not problems
    assert large in b"".join(parts)


@needs.capabilities(Capability.DISK)
async def test_a_full_disk_leaves_only_complete_files(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    await control_plane.create("sb-small", spec=limited(disk_bytes=8 << 20))
    first = file(b"d/first", b"a") + encode(Entry(b"d/last", Kind.FILE, 0o644, size=20 << 20))
    parts = [first, *[bytes(1 << 20)] * 20, END]
    error = await failure(write_archive(agent, "sb-small", "/workspace", parts))
    assert error.status_code == grpc.StatusCode.RESOURCE_EXHAUSTED, error
    assert await names(agent, "sb-small", "/workspace/d") == ["/workspace/d/first"]
