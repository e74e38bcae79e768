"""Reads and changes single files of a sandbox.

`user` is the user whose permissions apply, and who owns new files.
"""

import io
from collections.abc import AsyncGenerator, AsyncIterable, Awaitable, Callable
from contextlib import ExitStack, aclosing
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.connection import Reconnection
from prism_client.aio.links import Stubs
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.streams.downloads import download
from prism_client.aio.streams.requests import Upload
from prism_client.arguments import check_text
from prism_client.errors import UnreachableError, check_size
from prism_contract.errors import NotFoundError, PrismError, WrongStateError
from prism_contract.limits import CHUNK_BYTES_MAX, MIB
from prism_contract.names import shorten
from prism_contract.reasons import has_trait
from prism_contract.repeats import with_request_id
from prism_contract.rpc.chunks import Chunk
from prism_contract.rpc.status import RemoteError

if TYPE_CHECKING:
    from prism_client.aio.file_watch import FileEventStream

#: Entries in a page of a directory. A node sends no more, and reads all names for each page.
_PAGE_SIZE: Final = 10_000
#: Size of all pages together, which the sandbox chooses. A million usual entries fit.
_LISTING_BYTES_MAX: Final = 256 * MIB


async def stat(
    sandbox: SandboxRef, path: str, *, user: str = "", with_attributes: bool = False
) -> pb.FileInfo:
    """Return the description of a path. A symbolic link is not followed."""
    request = pb.StatFileRequest(
        sandbox=sandbox.id,
        path=check_text("path", path),
        user=user,
        with_attributes=with_attributes,
    )
    return await sandbox.use(lambda stubs: stubs.sandboxes.StatFile, request)


async def find(sandbox: SandboxRef, path: str, *, user: str = "") -> pb.FileInfo | None:
    """Like `stat`, but return None if there is nothing at the path."""
    try:
        return await stat(sandbox, path, user=user)
    except PrismError as error:
        if not has_trait(error.reason, "no_file"):
            raise
        return None


async def protect(sandbox: SandboxRef) -> None:
    """Wait until the present files of a restorable sandbox would outlive its node.

    Commands and file calls do this by themselves. It is for the answer of a program that runs on.
    """
    # Before a node answers any read, it replicates what running programs have changed.
    await stat(sandbox, "/")


async def list_directory(
    sandbox: SandboxRef,
    path: str,
    *,
    user: str = "",
    with_attributes: bool = False,
    bytes_max: int = _LISTING_BYTES_MAX,
) -> list[pb.FileInfo]:
    """Return the entries of a directory, in order of their names."""
    request = pb.ListFilesRequest(
        sandbox=sandbox.id,
        path=check_text("path", path),
        user=user,
        with_attributes=with_attributes,
    )
    call = partial(sandbox.use, lambda stubs: stubs.sandboxes.ListFiles)
    return await join_pages(call, request, bytes_max)


async def join_pages(
    call: Callable[[Any], Awaitable[pb.ListFilesResponse]],
    request: Any,
    bytes_max: int = _LISTING_BYTES_MAX,
) -> list[pb.FileInfo]:
    """Return the entries of all pages of a directory in a sandbox or a snapshot.

    Raises:
        WrongStateError: The entries have more than `bytes_max`; the reason is TOO_MANY_FILES.
    """
    entries: list[pb.FileInfo] = []
    size = 0
    request.page_size = _PAGE_SIZE
    while True:
        page = await call(request)
        size += page.ByteSize()
        if size > bytes_max:
            text = (
                f"{shorten(request.path)} has too many entries to list ({bytes_max} bytes at most)"
            )
            raise WrongStateError(text, field="path", reason="TOO_MANY_FILES")
        entries += page.files
        if not page.next_page_token:
            return entries
        request.page_token = page.next_page_token


async def make_directory(
    sandbox: SandboxRef, path: str, *, parents: bool = True, mode: int = 0, user: str = ""
) -> pb.FileInfo:
    """Create a directory. With `parents`, it may exist already. A `mode` of 0 means 0755."""
    request = pb.MakeDirectoryRequest(
        sandbox=sandbox.id, path=check_text("path", path), parents=parents, mode=mode, user=user
    )
    return await sandbox.use(lambda stubs: stubs.sandboxes.MakeDirectory, request)


async def make_link(sandbox: SandboxRef, path: str, target: str, *, user: str = "") -> None:
    """Create a symbolic link."""
    request = pb.MakeLinkRequest(
        sandbox=sandbox.id,
        path=check_text("path", path),
        target=check_text("target", target),
        user=user,
    )
    await sandbox.use(lambda stubs: stubs.sandboxes.MakeLink, request)


async def move(sandbox: SandboxRef, source: str, target: str, *, user: str = "") -> pb.FileInfo:
    """Rename a file or a directory. An existing file at the target is replaced."""
    request = pb.MoveFileRequest(
        sandbox=sandbox.id,
        source_path=check_text("source", source),
        target_path=check_text("target", target),
        user=user,
    )
    return await sandbox.use(lambda stubs: stubs.sandboxes.MoveFile, request)


async def remove(
    sandbox: SandboxRef, path: str, *, recursive: bool = False, user: str = ""
) -> None:
    """Delete a file, or a directory, which must be empty unless `recursive` is set."""
    request = pb.RemoveFileRequest(
        sandbox=sandbox.id, path=check_text("path", path), recursive=recursive, user=user
    )
    await sandbox.use(lambda stubs: stubs.sandboxes.RemoveFile, request)


async def read(sandbox: SandboxRef, path: str, limit: int | None) -> bytes:
    """Return the contents of a file that has at most `limit` bytes. A broken read begins anew."""
    connection = sandbox.connection
    request = pb.ReadFileRequest(sandbox=sandbox.id, path=check_text("path", path))
    reconnection = Reconnection(connection, on_sandbox=True)
    with sandbox.checking_recoveries():
        while True:
            contents = io.BytesIO()  # unlike a list of parts, it needs the memory only once
            try:
                async for response in connection.stream(
                    lambda stubs: stubs.sandboxes.ReadFile,
                    request,
                    idle_timeout_s=connection.sandbox_timeout_s,
                    attempts=reconnection.attempts,
                ):
                    contents.write(response.data)
                    check_size(request.path, contents.tell(), limit)
                return contents.getvalue()
            except PrismError as error:
                await reconnection.wait(error)


def read_stream(
    sandbox: SandboxRef, path: str, *, user: str = "", offset: int = 0
) -> AsyncGenerator[pb.ReadFileResponse, None]:
    """Yield the contents of a file from an offset on, for a caller that passes each part on."""
    request = pb.ReadFileRequest(
        sandbox=sandbox.id, path=check_text("path", path), user=user, offset=offset
    )
    return _download(sandbox, lambda stubs: stubs.sandboxes.ReadFile, request)


def read_archive(
    sandbox: SandboxRef, path: str, name: str
) -> AsyncGenerator[pb.ReadArchiveResponse, None]:
    """Yield a tar archive of `path` under `name`, with owners, devices and privileged bits."""
    request = pb.ReadArchiveRequest(
        sandbox=sandbox.id, path=path.encode(), name=name.encode(), with_privileges=True
    )
    return _download(sandbox, lambda stubs: stubs.sandboxes.ReadArchive, request)


async def _download(
    sandbox: SandboxRef, method: Callable[[Stubs], Any], request: Any
) -> AsyncGenerator[Any, None]:
    connection = sandbox.connection
    parts = download(connection, method, request, connection.sandbox_timeout_s)
    async with aclosing(parts):
        # The block must not span a `yield`. Later attempts send what the first one has sent.
        with sandbox.checking_recoveries():
            part = await anext(parts, None)
        while part is not None:
            yield part
            part = await anext(parts, None)


async def write(
    sandbox: SandboxRef,
    path: str,
    data: bytes,
    *,
    mode: int = 0,
    if_sha256: str = "",
    if_missing: bool = False,
) -> None:
    """Write a file whose directory exists. An interrupted write changes nothing, and is retried."""
    first = pb.WriteFileRequest(
        sandbox=sandbox.id,
        path=check_text("path", path),
        mode=mode,
        data=data[:CHUNK_BYTES_MAX],
        if_sha256=if_sha256,
        if_missing=if_missing,
    )
    first = with_request_id(first)
    reconnection = Reconnection(sandbox.connection, on_sandbox=True)
    with sandbox.checking_recoveries():
        while True:
            try:
                with Upload(sandbox.connection, sandbox.id) as upload:
                    await upload.open(_write_file, first, reconnection.attempts)
                    await _send(upload, data, CHUNK_BYTES_MAX)
                    await upload.finish()
                    return
            except (RemoteError, UnreachableError) as error:
                await reconnection.wait(error)


async def write_stream(
    sandbox: SandboxRef, first: pb.WriteFileRequest, chunks: AsyncIterable[bytes]
) -> pb.FileInfo:
    """Write a file from a stream, without a retry. `first` has its path and settings."""
    with await open_write(sandbox, first) as upload:
        async for chunk in chunks:
            if not await _send(upload, chunk):
                break
        written: pb.FileInfo = await upload.finish()
        return written


async def open_write(sandbox: SandboxRef, first: pb.WriteFileRequest) -> Upload:
    """Begin a call that writes a file. The file appears when the call is finished."""
    first.sandbox = sandbox.id
    with ExitStack() as on_error, sandbox.checking_recoveries():
        upload = on_error.enter_context(Upload(sandbox.connection, sandbox.id))
        await upload.open(_write_file, first)
        on_error.pop_all()
    return upload


def _write_file(stubs: Stubs) -> Any:
    return stubs.sandboxes.WriteFile


async def _send(upload: Upload, data: bytes, offset: int = 0) -> bool:
    """Send data from an offset on, and return whether the call still takes more."""
    for begin in range(offset, len(data), CHUNK_BYTES_MAX):
        chunk = memoryview(data)[begin : begin + CHUNK_BYTES_MAX]
        if not await upload.write(Chunk(pb.WriteFileRequest(), "data", chunk)):
            return False
    return True


async def write_with_parents(
    sandbox: SandboxRef,
    path: str,
    data: bytes,
    *,
    mode: int = 0,
    if_sha256: str = "",
    if_missing: bool = False,
) -> None:
    """Like `write`, but create missing parent directories."""
    with sandbox.checking_recoveries():
        try:
            await write(sandbox, path, data, mode=mode, if_sha256=if_sha256, if_missing=if_missing)
        except NotFoundError:
            parent = path.rstrip("/").rpartition("/")[0]
            if not parent:
                raise
            await make_directory(sandbox, parent)
            await write(sandbox, path, data, mode=mode, if_sha256=if_sha256, if_missing=if_missing)


async def write_some(sandbox: SandboxRef, request: pb.WriteFilesRequest) -> pb.WriteFilesResponse:
    """Write small files in one call, which may end before the last one."""
    request.sandbox = sandbox.id
    response = await sandbox.use(lambda stubs: stubs.sandboxes.WriteFiles, request)
    counts = response.written, 0 if request.as_root else response.left_to_root
    if min(counts) < 0 or not any(counts):  # the caller would repeat the call forever
        raise PrismError("the node of the sandbox has written no file, and has given no reason")
    return response


async def extract(sandbox: SandboxRef, archive: bytes) -> pb.WriteArchiveResponse:
    """Unpack a tar archive in the root directory. The files keep their owners."""
    from prism_client.aio.streams import archives  # it would slow down the start of `prismctl`
    from prism_formats.archive.parts import Part

    first = pb.WriteArchiveRequest(
        sandbox=sandbox.id, path=b"/", keep_owners=True, data=archive[:CHUNK_BYTES_MAX]
    )
    offsets = range(CHUNK_BYTES_MAX, len(archive), CHUNK_BYTES_MAX)
    rest = (Part(archive[begin : begin + CHUNK_BYTES_MAX]) for begin in offsets)
    with sandbox.checking_recoveries():
        return await archives.send(sandbox.connection, first, rest, lambda _: None)


async def open_watch(sandbox: SandboxRef, path: str, *, recursive: bool) -> "FileEventStream":
    """Watch the directory at an absolute path. Return when the watch is active."""
    from prism_client.aio import file_watch  # it would slow down the start of `prismctl`

    request = pb.WatchFilesRequest(
        sandbox=sandbox.id, path=check_text("path", path), recursive=recursive
    )
    stream = file_watch.FileEventStream(sandbox.connection, request)
    try:
        await stream.receive()
    except BaseException:
        await stream.close()
        raise
    return stream
