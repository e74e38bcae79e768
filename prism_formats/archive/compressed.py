"""Reads files that may be compressed, with limits against decompression bombs."""

import gzip
import zlib
from collections.abc import Callable
from typing import IO, Any, Final

from prism_contract.limits import KIB, MIB

#: Decompressing a file made by `xz -9` needs 65 MiB of memory. A file can ask for up to 4 GiB.
_XZ_MEMORY_BYTES_MAX: Final = 128 * MIB
#: Keep this small: after each xz stream, lzma copies the rest of the input, and a file can start a
#: new stream every 32 bytes.
_READ_BYTES: Final = 16 * KIB


class TooLargeError(ValueError):
    """The content of a file is too large, or needs too much memory."""


class CompressedFile:
    """The content of a file, which can be compressed with gzip, bzip2 or xz.

    Args:
        file: The file, which is read from its beginning.
        size_bytes_max: Limit for the decompressed content, which can be a thousand times larger
            than the file.

    Raises:
        OSError: The file cannot be read.
        ValueError: The file is compressed in an unsupported format.
    """

    def __init__(self, file: IO[bytes], size_bytes_max: int) -> None:
        self._size_bytes_max = self._remaining_bytes = size_bytes_max
        file.seek(0)
        start = file.read(_START_BYTES)
        file.seek(0)
        if start.startswith(_ZSTD):
            raise ValueError("it is compressed with zstd: use the output of `zstd -dc FILE`")
        reader = next((each for key, each in _READERS.items() if start.startswith(key)), None)
        try:
            self._file: IO[bytes] = reader(file) if reader else file
        except ImportError as error:
            raise ValueError(f"this Python cannot decompress it: {error}") from None

    def read(self, size: int) -> bytes:
        """Return up to `size` bytes; none at the end.

        Raises:
            OSError: The file cannot be read.
            TooLargeError: The content is too large, or needs too much memory.
            ValueError: The file is damaged.
        """
        try:
            data = self._file.read(size)
        except (EOFError, zlib.error) as error:
            raise ValueError(str(error)) from None
        except OSError as error:
            if error.errno:
                raise
            raise ValueError(str(error)) from None  # how gzip and bzip2 say that data is wrong
        self._remaining_bytes -= len(data)
        if self._remaining_bytes < 0:
            raise TooLargeError(f"its content has more than {self._size_bytes_max} bytes")
        return data


class XzFile:
    """Reads an xz file as `lzma.open` does, but with a memory limit."""

    def __init__(self, file: IO[bytes]) -> None:
        import lzma  # some builds of Python have no such module

        self._lzma = lzma
        self._file = file
        self._stream = self._new_stream()

    def _new_stream(self) -> Any:
        return self._lzma.LZMADecompressor(self._lzma.FORMAT_XZ, memlimit=_XZ_MEMORY_BYTES_MAX)

    def read(self, size: int) -> bytes:
        """Return up to `size` bytes; none at the end."""
        while True:
            data = b""
            if self._stream.eof:
                # Another stream can follow, with zeros before it.
                data = self._stream.unused_data.lstrip(b"\0")
                while not data:
                    data = self._file.read(_READ_BYTES)
                    if not data:
                        return b""
                    data = data.lstrip(b"\0")
                self._stream = self._new_stream()
            elif self._stream.needs_input:
                data = self._file.read(_READ_BYTES)
                if not data:
                    raise EOFError("it ends too early")
            try:
                output: bytes = self._stream.decompress(data, size)
            except self._lzma.LZMAError as error:
                # lzma reports the memory limit only in the message.
                kind = TooLargeError if "Memory usage limit" in str(error) else ValueError
                raise kind(str(error)) from None
            if output:
                return output


def _read_gzip(file: IO[bytes]) -> Any:
    return gzip.GzipFile(fileobj=file)


def _read_bzip2(file: IO[bytes]) -> Any:
    import bz2  # some builds of Python have no such module

    return bz2.BZ2File(file)


#: The first bytes of bzip2: the block size, then the magic number of a block or of the end. `BZh`
#: alone can also begin the first name in a plain archive.
BZIP2_STARTS: Final = tuple(
    b"BZh%d%s" % (size, magic) for size in range(1, 10) for magic in (b"1AY&SY", b"\x17rE8P\x90")
)
#: How to read compressed files, by their first bytes.
_READERS: Final[dict[bytes, Callable[[IO[bytes]], Any]]] = {
    b"\x1f\x8b": _read_gzip,
    **dict.fromkeys(BZIP2_STARTS, _read_bzip2),
    b"\xfd7zXZ\0": XzFile,
}
#: A frame with data, or one of the 16 kinds of skippable frames (RFC 8878, section 3.1).
_ZSTD: Final = (b"\x28\xb5\x2f\xfd", *(bytes((0x50 + it, 0x2A, 0x4D, 0x18)) for it in range(16)))
#: This much of a file is read to recognize its compression. It covers each magic number above.
_START_BYTES: Final = 10
