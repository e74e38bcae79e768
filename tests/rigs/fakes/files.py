"""Serves the files of a fake sandbox from a directory."""

import os
import stat
import tempfile
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Any

import grpc
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract import errors
from prism_formats.archive.pack import Packer
from prism_formats.archive.reader import ArchiveError
from prism_formats.archive.unpack import Unpacker

_TYPES = {stat.S_IFDIR: pb.FILE_TYPE_DIRECTORY, stat.S_IFLNK: pb.FILE_TYPE_SYMLINK}


class FakeFiles:
    """Serves the file calls. All sandboxes share one directory. FakePrism is the subclass."""

    def __init__(self) -> None:
        self._directory = tempfile.TemporaryDirectory(prefix="fake-files-")
        self.inside("/workspace").mkdir()
        self.changed = threading.Condition()
        #: If set, this archive is the answer to each read.
        self.hostile: bytes | None = None
        #: For each coming read or write: the number of bytes after which it fails, and the error.
        self.file_breaks: deque[tuple[int, errors.PrismError]] = deque()
        #: For each coming watch: its events, and the error at its end; None: it ends normally.
        self.watches: deque[tuple[list[pb.FileEvent], errors.PrismError | None]] = deque()
        #: Whether writes take no more data after the first, until their client cancels them.
        self.writes_stall = False
        #: Watches wait while this event is cleared.
        self.file_gate = threading.Event()
        self.file_gate.set()
        self.write_cancelled = threading.Event()

    def close_files(self) -> None:
        self.file_gate.set()
        self._directory.cleanup()

    def _wait_until_cancelled(self) -> None:
        raise NotImplementedError

    def inside(self, path: str) -> Path:
        return Path(self._directory.name + os.path.join("/workspace", path))

    @contextmanager
    def _open(self, path: str | bytes, flags: int = 0) -> Iterator[int]:
        try:
            descriptor = os.open(self.inside(os.fsdecode(path)), os.O_PATH | flags)
        except FileNotFoundError:
            raise errors.NotFoundError(f"{path!r}: no such file", reason="FILE_NOT_FOUND") from None
        except OSError as error:
            raise errors.WrongStateError(f"{path!r}: {error.strerror}") from None
        try:
            yield descriptor
        finally:
            os.close(descriptor)

    def StatFile(self, request: Any) -> pb.FileInfo:
        with self._open(request.path, os.O_NOFOLLOW) as file:
            kind = _TYPES.get(stat.S_IFMT(os.fstat(file).st_mode), pb.FILE_TYPE_REGULAR)
            target = os.readlink("", dir_fd=file) if kind == pb.FILE_TYPE_SYMLINK else ""
        path = os.path.join("/workspace", request.path)
        return pb.FileInfo(path=path, type=kind, link_target=target)

    def ListFiles(self, request: Any) -> pb.ListFilesResponse:
        names = sorted(os.listdir(self.inside(request.path)))
        paths = (os.path.join(request.path, name) for name in names)
        return pb.ListFilesResponse(files=[self.StatFile(pb.FileInfo(path=each)) for each in paths])

    def WatchFiles(self, request: Any) -> Iterator[pb.WatchFilesResponse]:
        events, failure = self.watches.popleft()
        yield pb.WatchFilesResponse()
        self.file_gate.wait(20)
        if events:
            yield pb.WatchFilesResponse(events=events)
        if failure is not None:
            raise failure

    def ReadArchive(self, request: Any) -> Iterator[pb.ReadArchiveResponse]:
        left, failure = self.file_breaks.popleft() if self.file_breaks else (0, None)
        if self.hostile is not None:
            yield pb.ReadArchiveResponse(data=self.hostile)
            return
        with self._open(request.path) as root:
            for part in Packer(root, request.name or b".").parts():
                left -= len(part.data)
                if failure is not None and left < 0:
                    raise failure
                yield pb.ReadArchiveResponse(data=part.data, problems=map(asdict, part.problems))

    def WriteArchive(self, first: Any, requests: Any) -> pb.WriteArchiveResponse:
        left, failure = self.file_breaks.popleft() if self.file_breaks else (0, None)
        with self._open(first.path, os.O_DIRECTORY) as root:
            unpacker = Unpacker(root, first.name)
            try:
                for request in requests:
                    left -= len(request.data)
                    if failure is not None and left < 0:
                        raise failure
                    unpacker.feed(request.data)
                    if self.writes_stall:
                        self._wait_until_cancelled()
                        raise ArchiveError("the call was cancelled")
                if not unpacker.is_complete:
                    raise ArchiveError("the archive is incomplete")
            except (grpc.RpcError, ArchiveError):
                self.write_cancelled.set()
                raise
            finally:
                unpacker.close()
        return pb.WriteArchiveResponse(
            files=unpacker.files,
            size_bytes=unpacker.data_bytes,
            problems=map(asdict, unpacker.problems),
            failures=unpacker.failures,
        )
