"""Paths, directories and watches of sandboxes and volumes."""

import io
import tarfile
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio import file_watch
from prism_client.aio.models import FileEvent
from prism_client.aio.operations import commands, files
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.streams import archives
from prism_contract.errors import (
    AlreadyExistsError,
    InvalidArgumentError,
    NotFoundError,
    PrismError,
    WrongStateError,
)
from prism_gateway.e2b import users
from prism_gateway.e2b.envd import file_contents, filesystem, owners, watchers
from prism_gateway.e2b.envd.call import SandboxCall
from prism_gateway.e2b.volumes import contents
from prism_gateway.hosts import Headers

DIRECTORY = pb.FileInfo(path="/a", type=pb.FILE_TYPE_DIRECTORY, owner="user", mode=0o555)


def call_with(*responses: object, user: str = "user") -> SandboxCall:
    return SandboxCall(SandboxRef(Mock(call=AsyncMock(side_effect=responses)), "sb-1"), user)


@pytest.mark.parametrize(
    ("user", "path", "expected"),
    [
        ("user", "~", "/home/user"),
        ("user", "~//a", "/home/user/a"),
        ("user", "~a", "/home/user/~a"),
        ("app:staff", "", "/app"),
        ("7", "a", "/app/a"),
        ("8:8", "a", "/a"),
    ],
)
async def test_relative_paths_begin_in_the_home_directory(
    user: str, path: str, expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(files, "read", AsyncMock(return_value=b"app:x:7:8::/app:sh\n"))
    assert await call_with(user=user).resolve(path) == expected


async def test_a_link_to_a_directory_counts_as_an_existing_directory() -> None:
    link = pb.FileInfo(path="/b", type=pb.FILE_TYPE_SYMLINK, link_target="a")
    with pytest.raises(AlreadyExistsError):
        await filesystem.make_directory(call_with(link, DIRECTORY), {"path": "/b"})


async def test_only_root_can_write_to_a_read_only_directory() -> None:
    assert not await owners.prepare_write(call_with(DIRECTORY), "/a/b")


async def test_root_writes_to_a_directory_that_its_owner_cannot_reach(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    denied = PrismError("denied", reason="FILE_EACCES")
    own = pb.FileInfo(path="/root/a", type=pb.FILE_TYPE_DIRECTORY, owner="user", mode=0o755)
    write = AsyncMock(return_value=pb.FileInfo(path="/root/a/b"))
    monkeypatch.setattr(commands, "run", AsyncMock())
    monkeypatch.setattr(files, "write_stream", write)
    call = call_with(denied, denied, own)
    await file_contents.upload(call, "/root/a/b", Headers([]), AsyncMock())
    assert write.call_args.args[1].user == ""


def upload_of(count: int) -> tuple[Headers, AsyncMock]:
    part = b'--x\r\nContent-Disposition: form-data; filename="/a/%d"\r\n\r\n\r\n'
    body = b"".join(part % number for number in range(count)) + b"--x--\r\n"
    headers = Headers([(b"content-type", b"multipart/form-data; boundary=x")])
    return headers, AsyncMock(return_value={"type": "http.request", "body": body})


@pytest.fixture
def single_write(monkeypatch: pytest.MonkeyPatch) -> AsyncMock:
    async def read_all(_: object, __: object, chunks: AsyncIterator[bytes]) -> pb.FileInfo:
        return pb.FileInfo(size_bytes=sum([len(chunk) async for chunk in chunks]))

    write = AsyncMock(side_effect=read_all)
    monkeypatch.setattr(file_contents, "prepare_write", AsyncMock(return_value=True))
    monkeypatch.setattr(files, "write_stream", write)
    return write


async def test_small_files_share_a_call_and_their_number_has_a_limit(
    single_write: AsyncMock, monkeypatch: pytest.MonkeyPatch
) -> None:
    call = call_with(pb.WriteFilesResponse(written=100))
    assert len(await file_contents.upload(call, "", *upload_of(101))) == 101
    assert single_write.call_count == 1
    monkeypatch.setattr(file_contents, "_RESPONSE_BYTES_MAX", 1000)
    with pytest.raises(InvalidArgumentError, match="more than 1000 bytes"):
        await file_contents.upload(call, "", *upload_of(101))


@pytest.mark.usefixtures("single_write")
async def test_a_batch_goes_on_where_the_node_has_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    counts = [(1, 0), (1, 3), (2, 0), (1, 0), (1, 0)]
    responses = [pb.WriteFilesResponse(written=a, left_to_root=b) for a, b in counts]
    write = AsyncMock(side_effect=responses)
    monkeypatch.setattr(files, "write_some", write)
    await file_contents.upload(call_with(), "", *upload_of(7))
    requests = [each.args[1] for each in write.call_args_list]
    assert [("".join(it.name for it in each.files), each.as_root) for each in requests] == [
        ("123456", False),
        ("23456", False),
        ("345", True),
        ("5", True),
        ("6", False),
    ]


async def test_a_node_that_is_not_upgraded_yet_gets_single_writes(
    single_write: AsyncMock, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers = [pb.WriteFilesResponse(written=1), PrismError("no method", reason="UNIMPLEMENTED")]
    monkeypatch.setattr(files, "write_some", AsyncMock(side_effect=answers))
    await file_contents.upload(call_with(), "", *upload_of(4))
    assert [each.args[1].path[-1] for each in single_write.call_args_list] == ["0", "2", "3"]


@pytest.mark.usefixtures("single_write")
async def test_a_node_that_writes_nothing_is_not_asked_forever() -> None:
    with pytest.raises(PrismError, match="has written no file"):
        await file_contents.upload(call_with(pb.WriteFilesResponse()), "", *upload_of(2))


async def test_a_listing_survives_the_removal_of_a_subdirectory() -> None:
    page = pb.ListFilesResponse(files=[DIRECTORY])
    call = call_with(page, NotFoundError("gone", reason="FILE_NOT_FOUND"))
    listed = await filesystem.list_directory(call, {"path": "/", "depth": 2})
    assert [each["path"] for each in listed["entries"]] == ["/a"]


async def test_a_watch_reports_lost_events(monkeypatch: pytest.MonkeyPatch) -> None:
    receive = AsyncMock(side_effect=[[], [FileEvent("overflow", "/a", is_directory=True)], None])
    monkeypatch.setattr(file_watch, "FileEventStream", lambda *_: AsyncMock(receive=receive))
    messages = [each async for each in filesystem.watch(call_with(), {"path": "/a"})]
    assert messages[1:] == [{"filesystem": {"name": ".", "type": "EVENT_TYPE_WRITE"}}]


async def test_a_poll_fails_if_its_watch_has_expired(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_watch, "FileEventStream", lambda *_: AsyncMock())
    monkeypatch.setattr(watchers, "_IDLE_TIMEOUT_S", -1)
    monkeypatch.setattr(watchers, "_POLL_TIMEOUT_S", 0)
    watches = watchers.Watchers()
    created = await watches.create(call_with(), {"path": "/a"})
    with pytest.raises(NotFoundError, match="watch again"):
        await watches.fetch(call_with(), created)


async def test_an_invalid_mode_leaves_the_file_of_a_volume_unchanged(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    write = AsyncMock()
    monkeypatch.setattr(contents, "route", lambda *pair: pair)
    monkeypatch.setattr(files, "write_stream", write)
    monkeypatch.setattr(contents, "project_of", Mock())
    monkeypatch.setattr(contents, "find_volume", AsyncMock())
    monkeypatch.setattr(contents.host, "open_volume", AsyncMock(return_value=pb.Sandbox()))
    routes: Any = contents.VolumeContents(Mock(), AsyncMock()).routes()
    request = Mock(
        headers={"authorization": "Bearer a"},
        path_params={"id": "a"},
        query_params={"path": "a", "force": "true", "mode": "33188"},
    )
    with pytest.raises(InvalidArgumentError, match="mode"):
        await dict(routes)["PUT /volumecontent/{id}/file"](request)
    write.assert_not_called()


@pytest.mark.parametrize("has_home", [False, True])
async def test_the_user_of_an_image_gets_a_missing_home_directory(
    has_home: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(files, "read", AsyncMock(return_value=b"user:x:7:8::/app:sh"))
    monkeypatch.setattr(files, "find", AsyncMock(return_value=DIRECTORY if has_home else None))
    send = AsyncMock(return_value=Mock(problems=[]))
    monkeypatch.setattr(archives, "send", send)
    await users.add_user(SandboxRef(Mock(), "sb-1"))
    written = []
    for call in send.call_args_list:
        with tarfile.open(fileobj=io.BytesIO(call.args[1].data)) as archive:
            written += [(each.name, each.uid, each.gid) for each in archive]
    assert written == ([] if has_home else [("home/user", 7, 8)])


async def test_the_node_resolves_the_parent_directories_in_a_link() -> None:
    link = pb.FileInfo(path="/bin/b", type=pb.FILE_TYPE_SYMLINK, link_target="../share")
    infos = {"/bin/b": link, "/bin/../share": DIRECTORY}  # /bin is a link to /usr/bin
    connection = Mock(call=AsyncMock(side_effect=lambda _, request, __: infos[request.path]))
    call = SandboxCall(SandboxRef(connection, "sb-1"), "user")
    found = await filesystem.get(call, {"path": "/bin/b"})
    assert found["entry"]["type"] == "FILE_TYPE_DIRECTORY"


async def test_a_watch_survives_a_directory_that_a_file_has_replaced(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    receive = AsyncMock(side_effect=[[], [FileEvent("removed", "/a/b/c", False)], None])
    monkeypatch.setattr(file_watch, "FileEventStream", lambda *_: AsyncMock(receive=receive))
    call = call_with(WrongStateError("not a directory", reason="FILE_ENOTDIR"))
    messages = [each async for each in filesystem.watch(call, {"path": "/a", "includeEntry": True})]
    assert messages[1:] == [{"filesystem": {"name": "b/c", "type": "EVENT_TYPE_REMOVE"}}]
