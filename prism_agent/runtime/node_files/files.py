"""Implements `Files` with system calls, in the thread of a `FileCall`.

These are system calls of the node, unless the thread redirects them to a virtual machine
(`runtime/vm/guest.py`).
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial

from prism.sandbox.v1 import sandbox_pb2

from prism_agent import limits
from prism_agent.guest.files.base import Files, NewFile, NewTree
from prism_agent.guest.files.errors import translate_os_errors
from prism_agent.runtime.node_files import archives
from prism_agent.runtime.node_files.batch import FileBatch
from prism_agent.runtime.node_files.call import FileCall
from prism_agent.runtime.node_files.tree import SandboxFiles
from prism_agent.runtime.node_files.watch import DirectoryWatch
from prism_agent.runtime.node_files.writing import PendingFile
from prism_contract.limits import CHUNK_BYTES_MAX
from prism_contract.rpc.chunks import Chunk
from prism_formats.archive.problems import Problem
from prism_formats.archive.reader import ArchiveError
from prism_formats.archive.system import system
from prism_formats.archive.unpack import Unpacker


class NodeFiles(FileCall, Files):
    """A file call on a sandbox whose root directory the node can open."""

    async def read(self, path: str, offset: int = 0) -> AsyncIterator[bytes]:
        """Yield a regular file. Data that is appended after the file was opened is left out."""
        descriptor, remaining_bytes = await self.run(SandboxFiles.open_read, path, offset)
        while remaining_bytes > 0:
            data = await self.run(_read, descriptor, min(remaining_bytes, CHUNK_BYTES_MAX), path)
            if not data:
                return
            remaining_bytes -= len(data)
            yield data

    async def create(self, path: str) -> NewFile:
        """Begin to write a file."""
        return _NewFile(self, await self.run(PendingFile, path))

    async def write_many(
        self, request: sandbox_pb2.WriteFilesRequest
    ) -> sandbox_pb2.WriteFilesResponse:
        """Write small files, as `SandboxService.WriteFiles` describes."""
        return await self.run(lambda tree: FileBatch(tree, self.ids, request).write())

    async def describe(self, path: str, with_attributes: bool) -> sandbox_pb2.FileInfo:
        """Return the type, size, mode and times of a path."""
        return await self.run(SandboxFiles.describe, path, with_attributes)

    async def list_directory(
        self, path: str, with_attributes: bool, page_size: int = 0, page_token: str = ""
    ) -> sandbox_pb2.ListFilesResponse:
        """Return a page of the entries of a directory; see `list_page`."""
        return await self.run(
            SandboxFiles.list_directory, path, with_attributes, page_size, page_token
        )

    async def make_directory(self, path: str, parents: bool, mode: int) -> sandbox_pb2.FileInfo:
        """Create a directory."""
        return await self.run(SandboxFiles.make_directory, path, parents, mode)

    async def make_link(self, path: str, target: str) -> sandbox_pb2.FileInfo:
        """Create a symbolic link."""
        return await self.run(SandboxFiles.make_link, path, target)

    async def move(self, source: str, target: str) -> sandbox_pb2.FileInfo:
        """Rename or move a path."""
        return await self.run(SandboxFiles.move, source, target)

    async def remove(self, path: str, recursive: bool) -> None:
        """Remove a file or a directory."""
        await self.run(SandboxFiles.remove, path, recursive)

    async def watch(
        self, path: str, recursive: bool, count: Callable[[int], None]
    ) -> AsyncIterator[sandbox_pb2.WatchFilesResponse]:
        """Yield the changes in a directory, with pauses that limit the CPU time for them."""
        watch = await self.run(DirectoryWatch, path, recursive, count)
        yield sandbox_pb2.WatchFilesResponse()
        while not watch.is_over:
            await self.wait_readable(watch.descriptor)
            pause_s = watch.busy_s * limits.WATCH_PAUSE_FACTOR
            await asyncio.sleep(min(max(pause_s, limits.WATCH_BATCH_S), limits.WATCH_PAUSE_MAX_S))
            if events := await self.run(lambda _: watch.read()):
                yield sandbox_pb2.WatchFilesResponse(events=events)

    async def read_archive(self, request: sandbox_pb2.ReadArchiveRequest) -> AsyncIterator[Chunk]:
        """Yield an archive of a file or a directory."""
        path = request.path
        name = request.name
        with_privileges = request.with_privileges
        parts = await self.run(archives.start_reading, path, name, self.ids, with_privileges)
        while (part := await self.run(archives.next_part, parts, path)) is not None:
            response = sandbox_pb2.ReadArchiveResponse(
                problems=_to_protos(part.problems), is_damaged=part.is_damaged
            )
            yield Chunk(response, "data", part.data)

    async def write_archive(
        self, path: bytes, name: bytes, owner: str, *, keep_owners: bool, as_edits: bool
    ) -> NewTree:
        """Begin to unpack an archive into a directory."""
        self.sets_capabilities = keep_owners
        user = await self.run(SandboxFiles.find_user, owner)
        owners = self.ids.owners((user.uid, user.gid), keep=keep_owners)
        make = partial(archives.Editor, self.ids) if as_edits else archives.SandboxUnpacker
        unpacker = await self.run(archives.start_writing, path, name, owners, make)
        return _NewTree(self, unpacker, path)


@dataclass(slots=True)
class _NewFile:
    """The thread writes one chunk while the event loop receives the next one."""

    call: FileCall
    pending: PendingFile
    #: The last write, or the one that has failed.
    writing: asyncio.Future[None] | None = None

    async def write(self, data: bytes | memoryview) -> None:
        writing = self.call.start(lambda _: self.pending.write(data))
        # The call can end before anybody reads the error, and asyncio would log it.
        writing.add_done_callback(lambda it: it.cancelled() or it.exception())
        if self.writing is not None:
            await self.writing
        self.writing = writing

    async def finish(
        self, mode: int, modified_ns: int | None, attributes: Mapping[str, str]
    ) -> sandbox_pb2.FileInfo:
        if self.writing is not None:
            await self.writing
        return await self.call.run(lambda _: self.pending.finish(mode, modified_ns, attributes))


@dataclass(frozen=True, slots=True)
class _NewTree:
    call: FileCall
    unpacker: Unpacker
    path: bytes

    async def write(self, data: bytes | memoryview, is_damaged: bool) -> None:
        await self.call.run(archives.write_part, self.unpacker, data, is_damaged, self.path)

    async def finish(self) -> sandbox_pb2.WriteArchiveResponse:
        if not self.unpacker.is_complete:
            raise ArchiveError("the archive is incomplete; the files before its end were written")
        # This sets the attributes of the last directories. The results are final then.
        await self.call.run(lambda _: self.unpacker.close())
        return _to_response(self.unpacker)


def _read(_tree: SandboxFiles, descriptor: int, size: int, path: str) -> bytes:
    with translate_os_errors(path):
        return system.read(descriptor, size)


def _to_response(unpacker: Unpacker) -> sandbox_pb2.WriteArchiveResponse:
    return sandbox_pb2.WriteArchiveResponse(
        files=unpacker.files,
        size_bytes=unpacker.data_bytes,
        failures=unpacker.failures,
        problems=_to_protos(unpacker.problems),
    )


def _to_protos(problems: Iterable[Problem]) -> list[sandbox_pb2.CopyProblem]:
    return [
        sandbox_pb2.CopyProblem(path=each.path, message=each.message, is_warning=each.is_warning)
        for each in problems
    ]
