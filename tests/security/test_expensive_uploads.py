"""32 hostile uploads leave the node to its other projects, and end with their calls.

With `-s`, the tests print the longest command of a neighbour.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Iterable
from pathlib import Path

import grpc.aio
import pytest
from prism.sandbox.v1 import sandbox_pb2, sandbox_pb2_grpc

from prism_client import AsyncPrism, AsyncSandbox
from prism_formats.archive.entry import END, Entry, Kind, encode
from tests import needs
from tests.rigs.agent.process import AgentProcess
from tests.rigs.cluster import Cluster
from tests.rigs.tar_headers import header, pax
from tests.rigs.waiting import until

pytestmark = [needs.sandboxes, needs.root]

UPLOADS = 32
#: How long the neighbour runs commands.
MEASURE_S = 4.0
SKIPPED = header(b"0", name=b"../x")
#: Messages of valid archives, which are sent again and again.
EXPENSIVE = {
    "skipped-entries": lambda: SKIPPED * 2000,
    "pax-records": lambda: pax(*[b"a="] * 90_000) + SKIPPED,
    "deep-paths": lambda: b"".join(
        encode(Entry(name * 3000 + b"x", Kind.FILE)) for name in [b"a/", b"b/"] * 60
    ),
}


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with Cluster(tmp_path, agents=["one"]) as started:
        yield started


@pytest.fixture
async def neighbour(cluster: Cluster) -> AsyncIterator[AsyncSandbox]:
    cluster.control.call("CreateProject", name="neighbour")
    async with AsyncPrism(cluster.control.api, project="neighbour") as prism:
        sandbox = await prism.create()
        await sandbox.exec(["true"])
        yield sandbox


async def upload(cluster: Cluster, sandbox: str, messages: Iterable[bytes]) -> None:
    async def requests() -> AsyncIterator[sandbox_pb2.WriteArchiveRequest]:
        yield sandbox_pb2.WriteArchiveRequest(sandbox=sandbox, path=b"/srv")
        for data in messages:
            yield sandbox_pb2.WriteArchiveRequest(data=data)

    async with grpc.aio.insecure_channel(cluster.control.api) as channel:
        await sandbox_pb2_grpc.SandboxServiceStub(channel).WriteArchive(requests())


def file_calls(agent: AgentProcess) -> int:
    """Count the threads that have become the user of a sandbox."""
    count = 0
    for status in Path(f"/proc/{agent.pid}/task").glob("*/status"):
        with contextlib.suppress(OSError):
            count += "\nUid:\t0\t" not in status.read_text()
    return count


async def run_commands(neighbour: AsyncSandbox, slack: float) -> None:
    times_s: list[float] = []
    while sum(times_s) < MEASURE_S:
        began_s = time.monotonic()
        async with asyncio.timeout(5 * slack):
            await neighbour.exec(["true"])
        times_s.append(time.monotonic() - began_s)
    print(f"the longest of {len(times_s)} commands took {max(times_s):.3f} s")


async def test_negative_sizes_are_refused(
    cluster: Cluster, neighbour: AsyncSandbox, slack: float
) -> None:
    sandbox = await cluster.prism.create()

    async def refused() -> None:
        with pytest.raises(grpc.aio.AioRpcError, match="invalid number"):
            await upload(cluster, sandbox.id, [header(b"-0000000001", name=b"../x") + END])

    async with asyncio.TaskGroup() as group:
        for _ in range(UPLOADS):
            group.create_task(refused())
        await run_commands(neighbour, slack)
        await until(lambda: not file_calls(cluster.agents["one"]))


@pytest.mark.parametrize(
    ("kind", "end"),
    [("skipped-entries", "hang-up"), ("pax-records", "delete"), ("deep-paths", "hang-up")],
)
async def test_expensive_uploads_take_turns_and_end_with_their_calls(
    cluster: Cluster, neighbour: AsyncSandbox, slack: float, kind: str, end: str
) -> None:
    agent = cluster.agents["one"]
    sandboxes = [await cluster.prism.create() for _ in range(4)]
    messages = [EXPENSIVE[kind]()] * 1000
    uploads = asyncio.gather(
        *(upload(cluster, each.id, messages) for each in sandboxes * (UPLOADS // 4)),
        return_exceptions=True,
    )
    try:
        await until(lambda: file_calls(agent) == UPLOADS)
        await run_commands(neighbour, slack)
        began_s = time.monotonic()
        if end == "delete":
            await asyncio.gather(*(each.delete() for each in sandboxes))
        else:
            uploads.cancel()
        await until(lambda: not file_calls(agent), 10 * slack)
        print(f"the threads ended after {time.monotonic() - began_s:.3f} s")
    finally:
        uploads.cancel()
        await asyncio.gather(uploads, return_exceptions=True)
