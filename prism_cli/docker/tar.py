"""Buffers, decompresses and rewrites the tar archives that go to and from containers."""

import bz2
import gzip
import lzma
import tempfile
import zlib
from collections.abc import AsyncIterator, Callable, Generator
from contextlib import asynccontextmanager, closing
from typing import IO, Any, Final

from prism_cli.docker.http import DockerError
from prism_contract.limits import CHUNK_BYTES_MAX
from prism_formats.archive.compressed import BZIP2_STARTS
from prism_formats.archive.entry import END, Entry, Kind, encode, padding
from prism_formats.archive.links import MARK_NS
from prism_formats.archive.parts import Part
from prism_formats.archive.reader import ArchiveReader

_OPENERS: Final[dict[bytes, Any]] = {
    b"\x1f\x8b": gzip.open,
    **dict.fromkeys(BZIP2_STARTS, bz2.open),
    b"\xfd7zXZ": lzma.open,
}


@asynccontextmanager
async def spooled(parts: AsyncIterator[bytes]) -> AsyncIterator[IO[bytes]]:
    """Yield a temporary file with some data, which can then be sent again."""
    with tempfile.TemporaryFile() as file:
        async for part in parts:
            file.write(part)
        file.seek(0)
        yield file


def read_tar(file: IO[bytes]) -> Generator[Part, None, None]:
    """Yield an archive from its beginning, without its compression. This blocks."""
    file.seek(0)
    magic = file.read(max(map(len, _OPENERS)))
    file.seek(0)
    plain = next((opener(file) for it, opener in _OPENERS.items() if magic.startswith(it)), file)
    try:
        while data := plain.read(CHUNK_BYTES_MAX):
            yield Part(data)
    except (OSError, EOFError, lzma.LZMAError, zlib.error) as error:
        raise DockerError(400, f"the archive cannot be read: {error}") from None


def mark_link(entry: Entry) -> bool:
    """Mark a symlink entry as coming from a sandbox. Return True, so `rewrite` keeps it."""
    if entry.kind is Kind.SYMLINK:
        entry.modified_ns = MARK_NS
    return True


async def rewrite(
    parts: AsyncIterator[bytes], keep: Callable[[Entry], bool]
) -> AsyncIterator[bytes]:
    """Yield an archive with the entries that a function accepts. It may change their headers."""
    writer = _Rewriter(keep)
    with closing(ArchiveReader(writer)) as reader:
        async for part in parts:
            reader.feed(part)
            yield b"".join(writer.output)
            writer.output.clear()
        if not reader.is_complete:
            raise DockerError(500, "the archive of the container is incomplete")
    yield END


class _Rewriter:
    def __init__(self, keep: Callable[[Entry], bool]) -> None:
        self.output: list[bytes | memoryview] = []
        self._keep = keep
        self._current_entry: Entry | None = None

    def begin(self, entry: Entry) -> None:
        self._current_entry = entry if self._keep(entry) else None
        if self._current_entry:
            self.output.append(encode(entry))

    def write(self, data: memoryview) -> None:
        if self._current_entry:
            self.output.append(data)

    def end(self) -> None:
        if self._current_entry:
            self.output.append(padding(self._current_entry.data_bytes))
