"""Lists a hostile archive with Python's `tarfile`, in linear time and with little memory.

`tarfile` accepts negative sizes, with which it reads the same headers forever. Prefer `reader.py`.
Use this module before other code gives an archive to `tarfile`: a check with another parser could
see other entries.
"""

import tarfile
from collections.abc import Generator
from typing import IO, Final, cast

from prism_contract.limits import CHUNK_BYTES_MAX
from prism_formats.archive.compressed import CompressedFile, TooLargeError
from prism_formats.archive.reader import GLOBAL_BYTES_MAX, GLOBAL_RECORDS_MAX, HEADER_BYTES_MAX

#: What reading a bad archive raises. `tarfile` follows a chain of extended headers by recursion.
TAR_ERRORS: Final = (
    tarfile.TarError,
    OSError,
    ValueError,
    RecursionError,
    IndexError,
    OverflowError,
)
#: How gzip and xz report a wrong checksum. Harmless data after an archive has the same error type.
_WRONG_CHECKSUM: Final = ("CRC check failed", "Corrupt input data")


class _Content:
    """The decompressed content of an archive, for `tarfile`. It can only seek forwards."""

    def __init__(self, file: CompressedFile) -> None:
        self._file = file
        self._position = 0
        #: The number of bytes that may still be read for the next headers or the next file.
        self.left_bytes = HEADER_BYTES_MAX
        #: The result of the last `read`.
        self.last_read = b""

    def tell(self) -> int:
        return self._position

    def seek(self, position: int) -> None:
        if position < self._position:
            raise ValueError("a header has a wrong size")
        while self._position < position:
            if not self._read(min(position - self._position, CHUNK_BYTES_MAX)):
                return

    def read(self, size: int) -> bytes:
        if size < 0:
            raise ValueError("a header has a wrong size")
        self.left_bytes -= size
        if self.left_bytes < 0:
            raise TooLargeError("its headers are too large")
        pieces = []
        while size and (data := self._read(size)):
            pieces.append(data)
            size -= len(data)
        self.last_read = b"".join(pieces)
        return self.last_read

    def _read(self, size: int) -> bytes:
        data = self._file.read(size)
        self._position += len(data)
        return data


def open_archive(file: IO[bytes], size_bytes_max: int) -> tarfile.TarFile:
    """Read the first header of an archive. Arguments and errors are those of `read_members`."""
    content = _Content(CompressedFile(file, size_bytes_max))
    return tarfile.open(fileobj=cast("IO[bytes]", content), mode="r:")


def read_members(
    file: IO[bytes], size_bytes_max: int
) -> Generator[tuple[tarfile.TarFile, tarfile.TarInfo], None, None]:
    """Yield each member with its archive, from which the caller may read that member's data.

    Raises one of `TAR_ERRORS` if the archive is damaged or too large.

    Args:
        file: The archive, which can be compressed.
        size_bytes_max: Limit for the decompressed archive.
    """
    with open_archive(file, size_bytes_max) as archive:
        content = cast("_Content", archive.fileobj)
        while (member := archive.next()) is not None:
            # Otherwise `tarfile` would keep every member in memory.
            archive.members.clear()  # type: ignore[attr-defined]
            shared = archive.pax_headers
            shared_bytes = sum(len(key) + len(value) for key, value in shared.items())
            if len(shared) > GLOBAL_RECORDS_MAX or shared_bytes > GLOBAL_BYTES_MAX:
                raise ValueError("it has too many global PAX headers")
            _check_sizes(member, archive.offset - member.offset_data)
            content.left_bytes = HEADER_BYTES_MAX + member.size
            yield archive, member
            content.left_bytes = HEADER_BYTES_MAX
        # `tarfile` takes a damaged header for the end of the archive.
        if any(content.last_read):
            raise ValueError("a header is damaged")
        _verify_checksum(content)


def _verify_checksum(content: _Content) -> None:
    """Read the padding after the archive, because gzip and xz check the data only at its end."""
    try:
        content.seek(content.tell() + CHUNK_BYTES_MAX)
    except ValueError as error:
        if str(error).startswith(_WRONG_CHECKSUM):
            raise


def check_archive(file: IO[bytes], size_bytes_max: int) -> None:
    """Raise as `read_members` does, before `tarfile` opens a file and guesses its compression."""
    if _is_old_lzma(file):
        raise ValueError("it is compressed with lzma: use xz")
    for _ in read_members(file, size_bytes_max):
        pass


def _is_old_lzma(file: IO[bytes]) -> bool:
    """This format has no magic number, so the same file can also be a harmless plain archive."""
    try:
        import lzma
    except ImportError:  # then `tarfile` cannot read it either
        return False
    file.seek(0)
    if file.read(1) == b"\xfd":  # xz
        return False
    file.seek(0)
    try:
        with lzma.open(file) as stream:
            tarfile.TarInfo.frombuf(stream.read(tarfile.BLOCKSIZE), "utf-8", "replace")
    except (lzma.LZMAError, EOFError, tarfile.HeaderError):
        return False
    return True


def _check_sizes(member: tarfile.TarInfo, stored_bytes: int) -> None:
    """Check that the data of a member lies between its header and the next header."""
    extents = cast("list[tuple[int, int]] | None", member.sparse)
    if extents is None:
        extents = [(0, member.size)] if member.isreg() else []
    if (
        member.size < 0
        or not all(0 <= start <= start + size <= member.size for start, size in extents)
        or sum(size for _, size in extents) > stored_bytes
    ):
        raise ValueError("a header has a wrong size")
