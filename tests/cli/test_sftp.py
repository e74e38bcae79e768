"""Files for SFTP clients: requests with offsets become streams."""

from collections.abc import AsyncIterator, Mapping
from types import FunctionType, MappingProxyType
from typing import Any
from unittest.mock import AsyncMock, Mock

import asyncssh
import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.ssh.open_files import FileReader, FileWriter
from prism_cli.ssh.sftp import SandboxFiles


class Calls:
    """A sandbox with one file."""

    def __init__(self, contents: bytes = b"", refused: str = "") -> None:
        #: Path of a file that programs may not change.
        self.refused = refused
        self.target = {"sandbox": "sb-1", "user": "app"}
        self.contents = contents
        self.offsets: list[int] = []
        self.requests: list[pb.WriteFileRequest] = []
        self.is_finished = False
        self.programs: list[tuple[str, ...]] = []

    async def read(self, _path: str, offset: int) -> AsyncIterator[pb.ReadFileResponse]:
        self.offsets.append(offset)
        for begin in range(offset, len(self.contents), 4):
            yield pb.ReadFileResponse(data=self.contents[begin : begin + 4])

    async def open_write(self, first: pb.WriteFileRequest) -> "Calls":
        self.requests.append(first)
        return self

    async def write(self, request: pb.WriteFileRequest) -> bool:
        self.requests.append(request)
        return True

    async def finish(self) -> pb.FileInfo:
        self.is_finished = True
        return pb.FileInfo(path="/file", user_id=0, group_id=0)

    async def find(self, path: str) -> pb.FileInfo | None:
        """Return the attributes of the file, which belongs to another user; None if it is new."""
        if path == "/":
            return pb.FileInfo(path=path, type=pb.FILE_TYPE_DIRECTORY)
        size = len(self.contents)
        info = pb.FileInfo(
            path="/file", type=pb.FILE_TYPE_REGULAR, size_bytes=size, mode=0o755, user_id=7
        )
        return info if size else None

    async def run(self, *argv: str) -> str:
        self.programs.append(argv)
        if argv[-1] == self.refused:
            raise asyncssh.SFTPFailure("not permitted")
        return ""

    @property
    def written(self) -> bytes:
        assert self.is_finished
        return b"".join(request.data for request in self.requests)


class Channel:
    """The channel of a client that stays connected."""

    logger = None

    def is_closing(self) -> bool:
        return False


def files(calls: Any, homes: Mapping[str, str] = MappingProxyType({})) -> SandboxFiles:
    channel: Any = Channel()
    return SandboxFiles(channel, calls, "/", homes)


def writer(calls: Any, old_size: int = 0) -> FileWriter:
    return FileWriter(calls, "/file", 0o600, old_size)


async def test_a_file_without_permissions_does_not_become_readable_for_all() -> None:
    calls = Calls()
    file = writer(calls)
    file.mode = 0
    await file.close()
    assert calls.requests[0].mode == 0o400


@pytest.mark.parametrize(
    ("offset", "size", "result"),
    [
        (0, None, b"NEW3456789"),  # a change at the beginning
        (5, None, b"01234NEW89"),  # in the middle
        (10, None, b"0123456789NEW"),  # an append
        (12, None, b"0123456789\0\0NEW"),  # beyond the end
        (0, 3, b"NEW"),  # scp opens files like this
        (0, 12, b"NEW3456789\0\0"),
    ],
)
async def test_what_a_client_does_not_write_stays(
    offset: int, size: int | None, result: bytes
) -> None:
    calls = Calls(b"0123456789")
    file = writer(calls, old_size=10)
    await file.write(offset, b"NEW")
    if size is not None:
        await file.truncate(size)
    assert file.size == len(result)
    await file.close()
    assert calls.written == result


async def test_a_file_cannot_be_written_backwards() -> None:
    file = writer(Calls())
    await file.write(0, b"0123")
    for call in (file.write(2, b"x"), file.truncate(3)):
        with pytest.raises(asyncssh.SFTPOpUnsupported):
            await call


async def test_attributes_set_by_path_apply_to_a_file_that_is_being_written() -> None:
    calls = Calls()
    server = files(calls)
    file = await server.open(
        b"/file", asyncssh.FXF_WRITE | asyncssh.FXF_CREAT, asyncssh.SFTPAttrs()
    )
    await server.setstat(b"/file", asyncssh.SFTPAttrs(permissions=0o100750))
    await server.lsetstat(b"file", asyncssh.SFTPAttrs(atime=5, mtime=77))
    await server.setstat(b"/file", asyncssh.SFTPAttrs(uid=8, gid=9))
    seen = await server.stat(b"/file")
    assert seen.permissions == 0o100750
    assert seen.mtime == 77
    assert seen.uid == 8
    assert seen.gid == 9
    await server.close(file)
    (request,) = calls.requests
    assert request.mode == 0o750
    assert request.modify_time.seconds == 77
    assert calls.programs == [("chown", "8:9", "/file")]


@pytest.mark.parametrize("refused", ["", "/file"])
async def test_a_new_version_of_a_file_keeps_its_owner_if_the_user_may_do_that(
    refused: str,
) -> None:
    calls = Calls(b"old", refused)
    server = files(calls)
    flags = asyncssh.FXF_WRITE | asyncssh.FXF_TRUNC
    await server.close(await server.open(b"/file", flags, asyncssh.SFTPAttrs()))
    assert calls.written == b""
    assert calls.programs == [("chown", "7:0", "/file")]


class Homes:
    """A sandbox whose shell knows two home directories."""

    async def run(self, shell: str, flag: str, script: str) -> str:
        assert shell == "sh"
        assert flag == "-c"
        word = script.removeprefix("echo ")
        return {"~": "/root", "~app": "/srv/app"}.get(word, word) + "\n"


@pytest.mark.parametrize(
    ("path", "result"),
    [("~", "/root"), ("~/a/../b", "/root/b"), ("~app/b", "/srv/app/b"), ("a/~", "/a/~"),
     ("~+/b", "/~+/b"), ("~$(id)/b", "/~$(id)/b"), ("~a;id", "/~a;id"), ("", "/")],
)  # fmt: skip
async def test_a_real_path_can_begin_in_a_home_directory(path: str, result: str) -> None:
    assert await files(Homes()).realpath(path.encode()) == result.encode()
    with pytest.raises(asyncssh.SFTPNoSuchFile):
        await files(Homes()).realpath(b"~missing/file")


async def test_only_scp_reaches_the_home_directory_with_other_requests() -> None:
    for homes, path in (({"~": "/root"}, "/root/file"), ({}, "~/file")):
        reader = await files(Calls(), homes).open(
            b"~/file", asyncssh.FXF_READ, asyncssh.SFTPAttrs()
        )
        assert reader.path == path


async def test_reading_in_order_is_one_call() -> None:
    calls: Any = Calls(b"0123456789")
    file = FileReader(calls, "/file")
    assert [await file.read(offset, 3) for offset in (0, 3, 6, 9, 10, 13)] == [
        b"012",
        b"345",
        b"678",
        b"9",
        b"",
        b"",
    ]
    assert calls.offsets == [0]
    assert await file.read(4, 2) == b"45"
    assert calls.offsets == [0, 4]
    await file.close()


def test_no_request_works_on_files_of_this_machine() -> None:
    """The methods of the base class do, so each new one must be looked at."""
    inherited = {
        name
        for name, member in vars(asyncssh.SFTPServer).items()
        if isinstance(member, FunctionType) and name not in vars(SandboxFiles)
    }
    # These change only texts, or belong to versions of the protocol that are not offered.
    harmless = {
        "convert_attrs",
        "_to_sftpname",
        "format_longname",
        "map_path",
        "reverse_map_path",
        "open56",
        "lock",
        "unlock",
    }
    assert inherited == harmless


async def test_an_upload_that_loses_its_client_does_not_replace_the_file() -> None:
    calls: Any = Calls()
    file = writer(calls)
    calls.cancel = Mock()
    await file.write(0, bytes(4 << 20))
    await SandboxFiles(Mock(is_closing=lambda: True), calls, "/", {}).close(file)
    assert calls.cancel.called
    assert not calls.is_finished


def test_a_client_does_not_get_the_free_space_of_this_machine() -> None:
    with pytest.raises(asyncssh.SFTPOpUnsupported):
        files(Calls()).fstatvfs(object())


async def test_only_a_link_has_a_target() -> None:
    link = pb.FileInfo(type=pb.FILE_TYPE_SYMLINK, link_target="../a")
    server = files(Mock(stat=AsyncMock(side_effect=[link, pb.FileInfo()])))
    assert await server.readlink(b"/link") == b"../a"
    with pytest.raises(asyncssh.SFTPFailure, match="not a link"):
        await server.readlink(b"/file")
