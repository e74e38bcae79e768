"""Replaces the module `os` for the code of logs. A file descriptor is a `_File`."""

import contextlib
from dataclasses import dataclass
from os import O_CLOEXEC, O_CREAT, O_EXCL, O_RDONLY, O_WRONLY, POSIX_FADV_DONTNEED, SEEK_SET  # noqa: F401
from typing import Any

from tests.sim.data.disk import MemoryPath
from tests.sim.data.processes import current


@dataclass
class _File:
    path: MemoryPath
    offset: int = 0


def open(name: object, flags: int, mode: int = 0) -> _File:
    path = MemoryPath(str(name), current.get().node.files)
    if not path.exists():
        if not (flags & O_CREAT and path.parent.exists()):
            raise FileNotFoundError(name)
        path.write_bytes(b"")
    return _File(path)


def close(file: _File, *_: int) -> None:
    pass


fsync = posix_fadvise = close


def fstat(file: _File) -> Any:
    return file.path.stat()


def lseek(file: _File, offset: int, whence: int) -> None:
    file.offset = offset


def pread(file: _File, size: int, offset: int) -> bytes:
    return file.path.read_bytes()[offset : offset + size]


def write_all(file: _File, data: bytes) -> None:
    old = file.path.read_bytes()
    file.path.write_bytes(old[: file.offset] + data + old[file.offset + len(data) :])
    file.offset += len(data)


def truncate(path: MemoryPath, size: int) -> None:
    path.write_bytes(path.read_bytes()[:size].ljust(size, b"\0"))


def scandir(path: MemoryPath) -> Any:
    return contextlib.nullcontext(path.iterdir())
