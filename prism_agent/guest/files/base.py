"""The interface of a file call, which each guest implements."""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Protocol

from prism.sandbox.v1 import sandbox_pb2

from prism_contract.rpc.chunks import Chunk


@dataclass(frozen=True, slots=True)
class FileAccess:
    """The user and directories of a file call. Users have the format of `Guest.find_user`.

    Attributes:
        user: The user whose permissions count; empty means root.
        directory: The base directory of relative paths.
        home_user: The user whose home directory `~` means.
    """

    user: str = ""
    directory: str = "/"
    home_user: str = ""


class NewFile(Protocol):
    """A file that is being written. It is discarded if the call ends before `finish`."""

    async def write(self, data: bytes | memoryview) -> None:
        """Append data, which must not change. The next method may raise the error of this one."""

    async def finish(
        self, mode: int, modified_ns: int | None, attributes: Mapping[str, str]
    ) -> sandbox_pb2.FileInfo:
        """Move the file to its final path. Mode 0 and time None mean the defaults."""


class NewTree(Protocol):
    """An archive that is being unpacked."""

    async def write(self, data: bytes | memoryview, is_damaged: bool) -> None:
        """Unpack the next part. With `is_damaged`, the sender could not read the current file."""

    async def finish(self) -> sandbox_pb2.WriteArchiveResponse:
        """Check that the archive is complete, and return what was written."""


class Files(Protocol):
    """One call on the files of a sandbox. Its methods run one after the other; call `end` last.

    Paths are untrusted input, and never resolve to a file outside the sandbox. Each method can
    raise a `PrismError`. After `end`, each method raises `SandboxGoneError`.
    """

    #: Closed when the call ends.
    at_end: ExitStack

    def read(self, path: str, offset: int = 0) -> AsyncIterator[bytes]:
        """Yield the content that a regular file has now."""

    async def create(self, path: str) -> NewFile:
        """Begin to write a file."""

    async def write_many(
        self, request: sandbox_pb2.WriteFilesRequest
    ) -> sandbox_pb2.WriteFilesResponse:
        """Write small files, as `SandboxService.WriteFiles` describes."""

    async def describe(self, path: str, with_attributes: bool) -> sandbox_pb2.FileInfo:
        """Return the type, size, mode and times of a path."""

    async def list_directory(
        self, path: str, with_attributes: bool, page_size: int = 0, page_token: str = ""
    ) -> sandbox_pb2.ListFilesResponse:
        """Return a page of the entries of a directory; see `list_page`."""

    async def make_directory(self, path: str, parents: bool, mode: int) -> sandbox_pb2.FileInfo:
        """Create a directory. Mode 0 means the default."""

    async def make_link(self, path: str, target: str) -> sandbox_pb2.FileInfo:
        """Create a symbolic link."""

    async def move(self, source: str, target: str) -> sandbox_pb2.FileInfo:
        """Rename or move a path."""

    async def remove(self, path: str, recursive: bool) -> None:
        """Remove a file or a directory."""

    def watch(
        self, path: str, recursive: bool, count: Callable[[int], None]
    ) -> AsyncIterator[sandbox_pb2.WatchFilesResponse]:
        """Yield an empty response once a directory is watched, and then its changes.

        `count` is called with each change of the number of watched directories. It raises an error
        at the limit.
        """

    def read_archive(self, request: sandbox_pb2.ReadArchiveRequest) -> AsyncIterator[Chunk]:
        """Yield an archive of a file or a directory. Each chunk is a `ReadArchiveResponse`."""

    async def write_archive(
        self, path: bytes, name: bytes, owner: str, *, keep_owners: bool, as_edits: bool
    ) -> NewTree:
        """Begin to unpack an archive into a directory. This must be the first step of the call."""

    def end(self, why: str = "") -> "asyncio.Future[None]":
        """End the call; its caller gets `why` as an error.

        The future is done when all files are closed.
        """
