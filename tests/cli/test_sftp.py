"""Files for SFTP clients: requests with offsets become streams."""

import asyncio
from collections.abc import AsyncIterator, Mapping
from types import FunctionType, MappingProxyType
from typing import Any, Final
from unittest.mock import AsyncMock, Mock

import asyncssh
import pytest
from asyncssh.packet import Byte, String, UInt32
from asyncssh.sftp import SFTPServerHandler
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.ssh.file_calls import FileCalls
from prism_cli.ssh.open_files import FileReader, FileWriter
from prism_cli.ssh.session import CommandSession
from prism_cli.ssh.sftp import SandboxFiles, open_files
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.streams import requests

#: The flags with which scp opens its target.
_CREATE: Final = asyncssh.FXF_WRITE | asyncssh.FXF_CREAT


class Calls:
    """A sandbox with one file."""

    def __init__(self, contents: bytes = b"", refused: str = "") -> None:
        #: Path of a file that programs may not change.
        self.refused = refused
        self.contents = contents
        self.offsets: list[int] = []
        self.requests: list[Any] = []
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

    async def run(self, *argv: str, **_options: bool) -> str:
        self.programs.append(argv)
        if argv[-1] == self.refused:
            raise asyncssh.SFTPFailure("not permitted")
        return ""

    async def stat(self, path: str) -> pb.FileInfo:
        return pb.FileInfo(path=path)

    async def call(self, operation: Any, *arguments: object, **named: object) -> None:
        sandbox = Mock(id="sb-1", use=AsyncMock())
        await operation(sandbox, *arguments, **named)
        self.requests.append(sandbox.use.call_args.args[1])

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
    for homes, path in (({"~": "/root"}, "/root/file"), ({}, "./~/file")):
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


async def test_an_append_ignores_its_offset() -> None:
    calls = Calls(b"old")
    server = files(calls)
    flags = asyncssh.FXF_WRITE | asyncssh.FXF_APPEND
    file = await server.open(b"/file", flags, asyncssh.SFTPAttrs())
    await server.write(file, 0, b"new")
    await server.close(file)
    assert calls.written == b"oldnew"


async def test_a_file_that_was_only_opened_is_not_replaced() -> None:
    calls = Calls(b"old")
    server = files(calls)
    await server.close(await server.open(b"/file", asyncssh.FXF_WRITE, asyncssh.SFTPAttrs()))
    assert not calls.requests


async def test_an_upload_does_not_continue_without_its_first_chunk() -> None:
    calls: Any = Calls()
    calls.open_write = AsyncMock(side_effect=[asyncssh.SFTPFailure("away"), calls])
    file = writer(calls)
    with pytest.raises(asyncssh.SFTPFailure, match="away"):
        await file.write(0, bytes(1 << 20))
    with pytest.raises(asyncssh.SFTPFailure, match="away"):
        await file.close()


async def test_a_failed_read_is_not_the_end_of_the_file() -> None:
    async def broken() -> AsyncIterator[pb.ReadFileResponse]:
        yield pb.ReadFileResponse(data=b"01")
        raise asyncssh.SFTPFailure("away")

    file = FileReader(Mock(read=Mock(side_effect=[broken(), Calls(b"0123").read("", 0)])), "/file")
    with pytest.raises(asyncssh.SFTPFailure):
        await file.read(0, 9)
    assert await file.read(0, 9) == b"0123"


async def test_a_client_that_polls_the_end_of_a_file_gets_new_data() -> None:
    calls: Any = Calls(b"01")
    file = FileReader(calls, "/file")
    assert [await file.read(offset, 9) for offset in (0, 2)] == [b"01", b""]
    calls.contents += b"23"
    assert await file.read(2, 9) == b"23"


@pytest.mark.parametrize(
    ("method", "paths", "written"),
    [
        ("posix_rename", [b"/file", b"/new"], ["/new"]),
        ("posix_rename", [b"/fi", b"/new"], ["/file"]),
        ("posix_rename", [b"/file", b"/file"], ["/file"]),
        ("posix_rename", [b"/other", b"/file"], []),
        ("remove", [b"/file"], []),
    ],
)
async def test_an_open_file_does_not_return_to_a_name_that_it_has_lost(
    method: str, paths: list[bytes], written: list[str]
) -> None:
    calls = Calls(b"old")
    server = files(calls)
    file = await server.open(b"/file", asyncssh.FXF_WRITE, asyncssh.SFTPAttrs())
    await server.write(file, 3, b"a")
    await getattr(server, method)(*paths)
    calls.requests.clear()
    await server.write(file, 4, b"b")
    await server.close(file)
    assert [request.path for request in calls.requests] == written


async def test_a_directory_without_permissions_does_not_become_readable_for_all() -> None:
    calls = Calls()
    await files(calls).mkdir(b"/new", asyncssh.SFTPAttrs(permissions=0))
    assert calls.requests[0].mode == 0o400


async def test_a_directory_is_created_without_its_parents() -> None:
    calls = Calls()
    await files(calls).mkdir(b"/new", asyncssh.SFTPAttrs())
    assert not calls.requests[0].parents


async def converse(server: SandboxFiles, *packets: bytes) -> bytes:
    """Send packets and then end of file through asyncssh, and return all responses."""
    reader: Any = asyncio.StreamReader()
    reader.logger = Mock()
    reader.get_extra_info = lambda *_: ""
    reader.feed_data(b"".join(map(String, (Byte(1) + UInt32(3), *packets))))
    reader.feed_eof()
    sent: list[bytes] = []
    output = Mock(write=sent.append, channel=Channel(), drain=AsyncMock())
    await SFTPServerHandler(server, reader, output, 3).run()
    return b"".join(sent)


@pytest.mark.parametrize("is_closed", [False, True])
async def test_an_upload_is_complete_only_if_the_client_closes_it(is_closed: bool) -> None:
    calls: Any = Calls(b"old")
    flags = asyncssh.FXF_WRITE | asyncssh.FXF_TRUNC
    packets = [Byte(3) + UInt32(1) + String("/file") + UInt32(flags) + UInt32(0)]
    if is_closed:
        packets.append(Byte(4) + UInt32(2) + String(bytes(4)))
    await converse(SandboxFiles(Mock(is_closing=lambda: False), calls, "/", {}), *packets)
    assert calls.is_finished is is_closed


async def test_the_extension_that_needs_local_files_is_not_offered() -> None:
    offer = await converse(await open_files(AsyncMock(id="sb-1"), "app", Mock(get_command=str)))
    assert b"expand-path@" in offer
    assert b"ranges@" not in offer


@pytest.mark.parametrize(("seconds", "shown"), [(-1, 0), (2**33, 2**32 - 1)])
async def test_a_time_that_sftp_cannot_express_becomes_the_nearest_one(
    seconds: int, shown: int
) -> None:
    info = pb.FileInfo(modify_time={"seconds": seconds}, access_time={"seconds": seconds})
    seen = await files(Mock(stat=AsyncMock(return_value=info))).lstat(b"/file")
    assert seen.encode(3)
    assert seen.mtime == shown


async def test_the_parent_of_a_link_is_found_by_the_sandbox() -> None:
    calls: Any = Calls()
    calls.find = AsyncMock(side_effect=[None, pb.FileInfo(type=pb.FILE_TYPE_DIRECTORY)])
    server = files(calls)
    await server.close(await server.open(b"//link/./../file", _CREATE, asyncssh.SFTPAttrs()))
    assert calls.requests[0].path == "/link/../file"


@pytest.mark.parametrize("contents", [b"", b"old"])
async def test_a_path_that_ends_with_a_slash_is_not_written_as_a_file(contents: bytes) -> None:
    with pytest.raises(asyncssh.SFTPFailure, match="directory"):
        await files(Calls(contents)).open(b"/file/", _CREATE, asyncssh.SFTPAttrs())


@pytest.mark.parametrize(("permissions", "sent"), [(None, 0), (0o600, 0o600)])
async def test_the_mode_of_an_existing_file_is_set_only_if_the_client_asks(
    permissions: int | None, sent: int
) -> None:
    """Only the owner may set it, and the API cannot set bits such as setgid."""
    calls = Calls(b"old")
    server = files(calls)
    file = await server.open(b"/file", _CREATE, asyncssh.SFTPAttrs())
    await server.fsetstat(file, asyncssh.SFTPAttrs(size=0, permissions=permissions))
    await server.close(file)
    assert calls.requests[0].mode == sent


@pytest.mark.parametrize("flags", [asyncssh.FXF_READ, _CREATE, _CREATE | asyncssh.FXF_EXCL])
async def test_a_second_open_finds_what_the_first_has_written(flags: int) -> None:
    calls = Calls()
    server = files(calls)
    first = await server.open(b"/file", _CREATE, asyncssh.SFTPAttrs())
    await server.write(first, 0, b"new")
    await server.open(b"/file", flags, asyncssh.SFTPAttrs())
    assert calls.written == b"new"
    await server.close(first)
    assert len(calls.requests) == 1  # another commit would undo the writes of the second


async def test_an_open_file_can_get_a_second_name() -> None:
    calls: Any = Calls()
    calls.stat = AsyncMock(side_effect=asyncssh.SFTPNoSuchFile("free"))
    server = files(calls)
    await server.write(await server.open(b"/file", _CREATE, asyncssh.SFTPAttrs()), 0, b"new")
    await server.link(b"/file", b"/second")
    assert calls.written == b"new"


async def test_a_resumed_upload_does_not_continue_after_a_lost_write() -> None:
    async def broken() -> AsyncIterator[pb.ReadFileResponse]:
        yield pb.ReadFileResponse(data=b"o")
        raise asyncssh.SFTPFailure("away")

    calls: Any = Calls(b"old")
    calls.read = Mock(side_effect=[broken(), calls.read("", 1)])
    file = writer(calls, old_size=3)
    for call in (file.write(3, b"a"), file.write(4, b"b"), file.close()):
        with pytest.raises(asyncssh.SFTPFailure, match="away"):
            await call
    assert not calls.is_finished


async def test_a_client_can_set_the_size_before_it_writes() -> None:
    calls = Calls()
    file = writer(calls)
    await file.truncate(5)
    await file.write(0, b"new")
    await file.close()
    assert calls.written == b"new\0\0"


async def test_a_client_can_change_only_the_user_or_only_the_group() -> None:
    calls = Calls(b"old")
    server = files(calls)
    only_group = asyncssh.SFTPAttrs(uid=2**32 - 1, gid=9)
    await server.setstat(b"/file", asyncssh.SFTPAttrs(uid=8, gid=2**32 - 1))
    await server.setstat(b"/file", only_group)
    file = await server.open(b"/file", _CREATE, asyncssh.SFTPAttrs())
    await server.fsetstat(file, only_group)
    await server.close(file)
    assert [argv[1] for argv in calls.programs] == ["8", ":9", "7:9"]


@pytest.mark.parametrize(
    ("sent", "mode"),
    [
        (b"C0600 6 key\nC0777\n\0", 0o600),
        (b"C4777 0 tool\n\0", 0o755),
        (b"D0550 0 directory\nE\n", 0o750),
    ],
)
async def test_the_old_protocol_of_scp_keeps_the_mode_of_a_new_file(
    monkeypatch: pytest.MonkeyPatch, sent: bytes, mode: int
) -> None:
    monkeypatch.setattr("prism_cli.ssh.session.get_latest", AsyncMock(return_value=pb.Sandbox()))
    monkeypatch.setattr("prism_cli.ssh.session.ensure_running", AsyncMock())
    calls: Any = Calls()
    channel = Mock(is_closing=lambda: False, wait_closed=AsyncMock())
    channel.get_loop.return_value = asyncio.get_running_loop()
    channel.get_encoding.return_value = None, "strict"
    channel.get_recv_window.return_value = 1000
    channel.get_read_datatypes.return_value = channel.get_write_datatypes.return_value = ()
    channel.get_command.return_value = "scp -r -t /"
    served = AsyncMock(return_value=SandboxFiles(channel, calls, "/", {}))
    session = CommandSession(Mock(), pb.Sandbox(), "", served, Mock())
    session.connection_made(channel)
    session.exec_requested(channel.get_command())
    session.session_started()
    session.data_received(sent, None)
    session.eof_received()
    await channel.get_connection().create_task.call_args.args[0]
    assert calls.requests[0].mode == mode


async def test_an_upload_that_stalls_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    stream = Mock(finish=asyncio.Event().wait)
    monkeypatch.setattr(requests.RequestStream, "open", AsyncMock(return_value=stream))
    monkeypatch.setattr(requests, "wait_for_steps", AsyncMock(return_value=False))
    sandbox = SandboxRef(Mock(sandbox_timeout_s=0.01), "sb-1")
    writer = FileWriter(FileCalls(sandbox, ""), "/file", 0o644, 0)
    for _ in range(2):
        with pytest.raises(asyncssh.SFTPFailure, match="no data was transferred"):
            await asyncio.wait_for(writer.close(), 30)
