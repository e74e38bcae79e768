"""Reads the image archives that users upload: the output of `docker save`, or OCI layouts."""

import contextlib
import os
import tempfile
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from typing import IO, Final

import msgspec

from prism_agent.data.images.errors import ImageUnusableError
from prism_agent.data.images.worker import process as worker
from prism_agent.data.images.worker.process import WorkerError
from prism_agent.data.images.worker.protocol import ArchivedImage
from prism_contract.errors import InvalidArgumentError
from prism_contract.image_names import parse_image
from prism_contract.limits import MIB

#: Archives are read in pieces of this size. The decompressed size is checked for each piece.
_READ_BYTES: Final = 1 * MIB
#: The first bytes of files of gzip, bzip2, xz, zstd and pzstd.
_COMPRESSION_MAGICS: Final = (
    b"\x1f\x8b",
    b"BZh",
    b"\xfd7zXZ",
    b"\x28\xb5\x2f\xfd",
    b"\x50\x2a\x4d\x18",
)


def read_part(file: IO[bytes], position: int, size: int) -> Generator[bytes, None, None]:
    """Yield a part of a file in pieces of at most 1 MiB. Stops at the end of the file. Blocking."""
    end = position + size
    while 0 <= position < end < 1 << 62:
        if not (data := os.pread(file.fileno(), min(_READ_BYTES, end - position), position)):
            return
        position += len(data)
        yield data


def read_all(file: IO[bytes]) -> Generator[bytes, None, None]:
    """Yield a whole file in pieces of at most 1 MiB. Blocking."""
    return read_part(file, 0, os.fstat(file.fileno()).st_size)


@contextlib.contextmanager
def open_archive(path: Path, scratch: Path, check: Callable[[int], None]) -> Iterator[IO[bytes]]:
    """Return a file with the content of an archive, which can be compressed. Blocking.

    Args:
        path: The archive.
        scratch: Existing directory for temporary files.
        check: Called with the size of the content so far. An exception ends the call.

    Raises:
        WorkerError: The archive is damaged.
        OSError: It cannot be read, or its content cannot be written.
    """
    with path.open("rb") as source:
        if not os.pread(source.fileno(), 8, 0).startswith(_COMPRESSION_MAGICS):
            yield source
            return
        with tempfile.TemporaryFile(dir=scratch) as content:
            with worker.piped("decompress", read_all(source)) as output:
                while data := output.read(_READ_BYTES):
                    check(content.tell() + len(data))
                    content.write(data)
            content.flush()
            yield content


def list_archive(file: IO[bytes], reference: str) -> list[ArchivedImage]:
    """Return the images in an archive, each with the complete reference that it gets. Blocking.

    Args:
        file: The archive, not compressed.
        reference: Reference for the image; empty means the references in the archive.

    Raises:
        InvalidArgumentError: The reference is missing or invalid, or does not fit the archive.
        WorkerError: The archive cannot be read.
        ImageUnusableError: It is empty.
    """
    try:
        found = msgspec.convert(worker.run("list_images", file), list[ArchivedImage])
    except msgspec.MsgspecError:  # a hostile archive could have taken over the worker
        raise WorkerError("its description is invalid") from None
    if not found:
        raise ImageUnusableError("image archive: it has no image")
    has_names = all(each.name for each in found)
    if not has_names and len(found) > 1:
        raise InvalidArgumentError(
            "image: the archive has several images, and not all have names: save them by their "
            "names, or one in each archive",
            field="image",
        )
    if reference and len(found) > 1:
        raise InvalidArgumentError(
            f"image: leave it empty, because the archive has {len(found)} images with names",
            field="image",
        )
    if not reference and not has_names:
        raise InvalidArgumentError(
            "image: give the image a name, because the archive has none", field="image"
        )
    for each in found:
        each.name = str(parse_image(reference or each.name))
    return found
