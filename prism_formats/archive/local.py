"""Packs and unpacks archives of local files. Systems other than Linux use `portable`."""

import os
import sys
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, contextmanager
from typing import Final

from prism_formats.archive.entry import Entry
from prism_formats.archive.parts import Part
from prism_formats.archive.writer import ArchiveWriter

if sys.platform == "linux":
    from prism_formats.archive.pack import Packer
    from prism_formats.archive.problems import EntryError
    from prism_formats.archive.unpack import Owners, Unpacker

    #: The largest valid id. The kernel interprets the next number as "do not change the owner".
    _ID_MAX: Final = 2**32 - 2

    def pack(path: str, name: bytes) -> Generator[Part, None, None]:
        """Yield an archive of a file or a directory.

        Args:
            path: Path of the file or directory.
            name: Its name in the archive; `.` for the contents of a directory.

        Raises:
            OSError: The file or directory cannot be read.
        """
        root = os.open(path, os.O_PATH | os.O_CLOEXEC)
        try:
            yield from Packer(root, name).parts()
        finally:
            os.close(root)

    def data_bytes(status: os.stat_result) -> int:
        """Return the size of a file in an archive: without its holes."""
        return min(status.st_size, status.st_blocks * 512)

    @contextmanager
    def open_unpacker(
        directory: str, name: bytes, on_first: Callable[[Entry], None], *, keep_owners: bool = False
    ) -> Iterator[ArchiveWriter]:
        """Open a directory to write an archive into it.

        Args:
            directory: Path of the directory.
            name: The archive must have one top-level entry, which gets this name. Empty: all
                entries keep their names.
            on_first: Called with the first entry, before anything is written.
            keep_owners: Whether files keep the user and group ids of the originals.

        Raises:
            OSError: The directory cannot be opened.
        """
        descriptor = os.open(directory, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            owners = Owners(_owner_of, are_kept=True) if keep_owners else Owners()
            with closing(Unpacker(descriptor, name, owners, on_first=on_first)) as unpacker:
                yield unpacker
        finally:
            os.close(descriptor)

    def _owner_of(entry: Entry) -> tuple[int, int]:
        if entry.uid > _ID_MAX or entry.gid > _ID_MAX:
            raise EntryError("its owner has an id that does not exist")
        return entry.uid, entry.gid

else:
    from prism_formats.archive.portable import data_bytes, open_unpacker, pack

__all__ = ["data_bytes", "open_unpacker", "pack"]
