"""Copying between this machine and a sandbox."""

import asyncio
import dataclasses
import threading
import time
from collections.abc import AsyncIterator, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path, PurePosixPath
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client import AsyncFiles, AsyncPrism, ClientError, NotFoundError, UnreachableError
from prism_client.aio import copying
from prism_client.aio.connection import Connection
from prism_client.aio.copy_paths import LocalDestination, SandboxPaths
from prism_client.aio.copying import Copier, OnProgress
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.snapshot_files import AsyncSnapshotFiles
from prism_client.aio.streams.requests import RequestStream
from prism_client.config import ClientConfig
from prism_client.failures import node_unreachable
from prism_client.sync.event_loop import run
from prism_contract import limits
from prism_formats.archive import portable
from prism_formats.archive.entry import Entry, Kind, encode
from prism_formats.archive.parts import Part
from tests.rigs.fakes.prism import BROKEN, FakePrism

DATA = bytes(3_000_000)


def new_copier(config: ClientConfig, on_progress: OnProgress = lambda _new, _total: None) -> Copier:
    return Copier(Connection(config), run, on_progress)


async def test_more_copies_than_threads_do_not_wait_for_each_other(
    fake: FakePrism, tmp_path: Path
) -> None:
    """Each needs a second thread that reads its files, and the event loop has only a few."""
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
    (tmp_path / "file").write_text("data")
    async with AsyncPrism(fake.address) as prism:
        files = (await prism.create()).files
        copies = (files.upload(tmp_path / "file", f"/workspace/{k}") for k in range(40))
        results = await asyncio.wait_for(asyncio.gather(*copies), 60)
    assert [each.files for each in results] == [1] * 40


def test_other_systems_than_linux_copy_in_both_directions(
    config: ClientConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(copying, "local", portable)
    (tmp_path / "tree" / "empty").mkdir(parents=True)
    (tmp_path / "tree" / "big").write_bytes(DATA)
    uploaded = new_copier(config).upload(str(tmp_path / "tree"), "web", "/workspace")
    assert uploaded.files == 1
    assert uploaded.failures == []
    downloaded = new_copier(config).download("web", "/workspace/tree", str(tmp_path / "copy"))
    assert downloaded.files == 1
    assert downloaded.failures == []
    assert sorted(path.name for path in (tmp_path / "copy").iterdir()) == ["big", "empty"]
    assert (tmp_path / "copy" / "big").read_bytes() == DATA


def test_a_copy_does_not_stall_while_this_machine_is_slow(
    fake: FakePrism, config: ClientConfig, slack: int
) -> None:
    fake.inside("big").write_bytes(DATA)
    fake.inside("to").mkdir()
    copier = new_copier(dataclasses.replace(config, timeout_s=0.5 * slack))
    archive: list[bytes] = []

    def write(data: bytes) -> None:
        if not archive:
            time.sleep(0.75 * slack)  # longer than the timeout
        archive.append(data)

    def read() -> Generator[Part, None, None]:
        time.sleep(0.75 * slack)  # a slow source
        yield from map(Part, archive)

    copier.download_archive("web", "big", write)
    copier.upload_parts(read, "web", "to")
    assert fake.inside("to/big").read_bytes() == DATA


def test_progress_adds_up_also_if_a_copy_starts_again(
    fake: FakePrism, config: ClientConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "RECONNECT_MAX_S", 0.01)
    (tmp_path / "big").write_bytes(DATA)
    progress: list[tuple[int, int | None]] = []
    copier = new_copier(config, lambda count, total: progress.append((count, total)))
    fake.file_breaks.append((2_000_000, BROKEN))
    assert copier.upload(str(tmp_path / "big"), "web", "/workspace/").bytes == len(DATA)
    assert {total for _, total in progress if total} == {len(DATA)}

    # An agent that restarts refuses several attempts.
    fake.file_breaks += [(2_000_000, BROKEN)] + [(0, BROKEN)] * 5
    copier.download("web", "/workspace/big", str(tmp_path / "back"))
    assert (tmp_path / "back").read_bytes() == DATA
    assert sum(count for count, _ in progress) == 2 * len(DATA)


class SlowSource:
    """A connection whose archive stalls in the middle of its first file."""

    timeout_s = sandbox_timeout_s = 60
    note_durable_step = Mock()
    reporting_if_raised = nullcontext

    def __init__(self) -> None:
        self.stalled = asyncio.Event()
        self.closed = asyncio.Event()

    async def call(self, *_: object) -> pb.FileInfo:
        return pb.FileInfo(type=pb.FILE_TYPE_DIRECTORY)

    async def stream(self, *_: object, **_options: object) -> AsyncIterator[pb.ReadArchiveResponse]:
        try:
            yield pb.ReadArchiveResponse(data=encode(Entry(b"a", Kind.FILE, size=9)))
            yield pb.ReadArchiveResponse(data=b"new")
            self.stalled.set()
            await asyncio.Event().wait()
        finally:
            self.closed.set()


@pytest.fixture
def upload(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """The call that each upload gets."""
    call = Mock(write=AsyncMock(), finish=AsyncMock(return_value=pb.WriteArchiveResponse()))
    monkeypatch.setattr(RequestStream, "open", AsyncMock(return_value=call))
    return call


@pytest.mark.usefixtures("upload")
@pytest.mark.parametrize("is_download", [True, False])
async def test_a_cancelled_copy_ends_before_its_caller(tmp_path: Path, is_download: bool) -> None:
    source: Any = SlowSource()
    ended = threading.Event()

    def copy(copier: Copier) -> copying.CopyResult:
        try:
            if is_download:
                return copier.download("web", "a", str(tmp_path))
            return copier.copy_between("web", "a", "db", "/")
        finally:
            ended.set()

    async with asyncio.TaskGroup() as group:
        task = group.create_task(copying.run_copy(source, copy))
        await source.stalled.wait()
        task.cancel()
    assert ended.is_set()
    assert not (tmp_path / "a").exists()
    await asyncio.wait_for(source.closed.wait(), 60)


async def test_a_failed_upload_closes_the_stream_that_it_reads(upload: Mock) -> None:
    source: Any = SlowSource()
    upload.write.side_effect = ClientError("the disk is full")
    with pytest.raises(ClientError, match="is full"):
        await copying.run_copy(source, lambda it: it.copy_between("web", "a", "db", "/"))
    await asyncio.wait_for(source.closed.wait(), 60)


async def test_writes_and_copies_outlast_an_outage(
    upload: Mock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "RECONNECT_MIN_S", 0.0001)
    source: Any = SlowSource()
    outcomes = [node_unreachable("broken"), UnreachableError("outage"), pb.WriteArchiveResponse()]
    upload.finish.side_effect = outcomes * 2
    await AsyncFiles(SandboxRef(source, "web")).write("a", "data")
    await AsyncFiles(SandboxRef(source, "web")).upload(tmp_path, "a")
    assert upload.finish.call_count == 6


async def test_the_upload_of_a_missing_file_creates_no_directory(tmp_path: Path) -> None:
    connection = AsyncMock(reporting_if_raised=nullcontext)
    with pytest.raises(NotFoundError):
        await AsyncFiles(SandboxRef(connection, "web")).upload(tmp_path / "missing", "/new/file")
    connection.call.assert_not_called()


async def test_nothing_exists_below_a_file() -> None:
    connection = Mock(call=AsyncMock(side_effect=ClientError("a", reason="FILE_ENOTDIR")))
    connection.timeout_s = 30.0
    assert not await AsyncFiles(SandboxRef(connection, "web")).exists("/etc/passwd/a")
    assert not await AsyncSnapshotFiles(connection, "task").exists("/etc/passwd/a")


def test_an_empty_destination_does_not_open_the_working_directory_to_a_sandbox() -> None:
    with pytest.raises(ClientError, match="empty"):
        LocalDestination("", "report.txt")


@pytest.mark.parametrize("path", ["/bin", "/bin/", "/bin/.", "/bin/./", "."])
def test_a_copy_goes_through_a_relative_link_however_the_link_is_written(path: str) -> None:
    files = {
        "/bin": pb.FileInfo(path="/bin", type=pb.FILE_TYPE_SYMLINK, link_target="usr/bin"),
        "/usr/bin": pb.FileInfo(path="/usr/bin", type=pb.FILE_TYPE_DIRECTORY),
    }

    def stat(_method: object, request: pb.StatFileRequest) -> pb.FileInfo:
        """Like a node, drop `.` from the path. The working directory is /bin."""
        return files[str(PurePosixPath("/bin", request.path))]

    paths = SandboxPaths(lambda result: result, Mock(call=stat), "web")
    assert paths.destination(path, "tool", is_directory=False) == ("/usr/bin", "tool")
