"""Base classes of the unpackers of all platforms."""

import errno
import stat
from abc import ABC, abstractmethod
from array import array
from collections.abc import Callable, Sequence
from typing import Final

from prism_contract.errors import PrismError
from prism_contract.limits import MIB
from prism_formats.archive.entry import Entry, Kind
from prism_formats.archive.problems import EntryError, MovedError, Problem, reason
from prism_formats.archive.reader import ArchiveReader
from prism_formats.archive.system import system
from prism_formats.checkpoints import checkpoint

#: These errors would affect all further files too, so they end the copy.
_FATAL: Final = frozenset(
    {errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.ENOMEM, errno.EMFILE, errno.ENFILE}
)
#: Number of problems that are kept. `failures` also counts the later ones.
_PROBLEMS_MAX: Final = 1000
#: Total size of the kept problems, which must fit in one gRPC message.
_PROBLEM_BYTES_MAX: Final = 2 * MIB
#: Size of a problem in that gRPC message, not counting its texts.
_PROBLEM_BYTES: Final = 32


class NewFile(ABC):
    """A file that is being written under a temporary name, or without one."""

    def __init__(self, entry: Entry) -> None:
        #: The file's data extents, the index of the current extent, and the bytes written to it.
        self._extents: Sequence[int] | array[int] = (
            (0, entry.size) if entry.extents is None else entry.extents
        )
        self._extent = 0
        self._extent_written_bytes = 0

    def write(self, data: memoryview) -> None:
        """Write the next data."""
        while data:
            start = self._extents[self._extent]
            size = self._extents[self._extent + 1]
            if self._extent_written_bytes == size:
                checkpoint()
                self._extent += 2
                self._extent_written_bytes = 0
                continue
            written = self._write_at(
                data[: size - self._extent_written_bytes], start + self._extent_written_bytes
            )
            self._extent_written_bytes += written
            data = data[written:]

    @abstractmethod
    def _write_at(self, data: memoryview, offset: int) -> int:
        """Write data, and return how much was written."""

    @abstractmethod
    def finish(self) -> None:
        """Set the attributes, and rename the file to its final name, replacing a file or link."""

    @abstractmethod
    def close(self) -> None:
        """Remove the file, which is incomplete."""


class ArchiveWriter(ABC):
    """Writes an archive below a directory.

    Args:
        name: The archive must have one top-level entry, which gets this name. Empty: all entries
            keep their names.
        on_first: Called with the first entry, before anything is written.

    Attributes:
        files: Number of files and links that were written.
        data_bytes: Bytes of file data that were received, also of files that were not written.
        problems: The files that were not written: the first 1,000 problems.
        failures: The number of all problems, without warnings.
        marks_links: Whether to mark symbolic links as untrusted (see `links`). Set it when an
            archive from a sandbox is unpacked on the user's machine.
        on_entry: Called with each entry before it is written. An exception ends the copy.
    """

    def __init__(self, name: bytes, on_first: Callable[[Entry], None]) -> None:
        self.files = 0
        self.data_bytes = 0
        self.problems: list[Problem] = []
        self._problem_bytes = 0
        self.failures = 0
        self.marks_links = False
        self.on_entry: Callable[[Entry], None] = lambda _entry: None
        self._name = name
        #: The first component of all paths in the archive, which `name` replaces. It is empty if
        #: there is none, as in an archive of the contents of a directory.
        self._top: bytes | None = None
        self._on_first: Callable[[Entry], None] | None = on_first
        #: The path of a directory that could not be created. Its contents are skipped.
        self._unusable: list[bytes] | None = None
        #: The path components of the current entry.
        self._names: list[bytes] = []
        self._file: NewFile | None = None
        self._reader = ArchiveReader(self)

    @property
    def is_complete(self) -> bool:
        """Whether the end of the archive was read."""
        return self._reader.is_complete

    def feed(self, data: bytes | memoryview) -> None:
        """Write the next piece of the archive.

        Raises:
            ArchiveError: The archive is invalid.
            OSError: The disk is full or broken.
        """
        self._reader.feed(data)

    def discard_file(self) -> None:
        """Discard the file whose data is currently arriving."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def close(self) -> None:
        """Remove an incomplete file."""
        self.discard_file()
        self._reader.close()

    # ── The handler of the reader ──

    def begin(self, entry: Entry) -> None:
        """Create the file, directory or link of an entry."""
        if self._on_first is not None:
            self._on_first(entry)
            self._on_first = None
        self.on_entry(entry)
        names: list[bytes] = []
        try:
            names = self._place(entry.path)
            if self._unusable is not None and names[: len(self._unusable)] == self._unusable:
                return
            self._unusable = None
            self._names = names
            if not names and entry.kind is not Kind.DIRECTORY:
                raise EntryError("skipped: it has no name")
            if entry.kind is Kind.OTHER:
                self._warn(names, "skipped: it is a pipe or a device")
            else:
                self._create(entry, names)
        except MovedError:
            raise
        except (OSError, PrismError, EntryError) as error:
            self._fail((self._unusable or names) if names else [entry.path], error)

    def write(self, data: memoryview) -> None:
        """Write the next data of the file."""
        self.data_bytes += len(data)
        if self._file is not None:
            try:
                self._file.write(data)
            except OSError as error:
                self._fail_file(error)

    def end(self) -> None:
        """Complete the current file, and rename it to its final name."""
        if self._file is None:
            return
        try:
            self._file.finish()
        except (OSError, PrismError, EntryError) as error:
            self._fail_file(error)
            return
        self._file = None
        self.files += 1

    def _fail_file(self, error: Exception) -> None:
        self.discard_file()
        self._fail(self._names, error)

    def _fail(self, names: list[bytes], error: Exception) -> None:
        if isinstance(error, OSError):
            if error.errno in _FATAL:
                raise error
            message = reason(error)
        else:
            message = error.message if isinstance(error, PrismError) else str(error)
        self._add_problem(Problem(b"/".join(names), message))

    def _warn(self, names: list[bytes], message: str) -> None:
        """Record something that was left out, although the copy is as complete as it can be."""
        self._add_problem(Problem(b"/".join(names), message, is_warning=True))

    def _add_problem(self, problem: Problem) -> None:
        if not problem.is_warning:
            self.failures += 1
        self._problem_bytes += len(problem.path) + len(problem.message) + _PROBLEM_BYTES
        if len(self.problems) < _PROBLEMS_MAX and self._problem_bytes <= _PROBLEM_BYTES_MAX:
            self.problems.append(problem)

    @abstractmethod
    def _create(self, entry: Entry, names: list[bytes]) -> None:
        """Create a file, a directory or a link. For a file, set `_file`; count a link in `files`.

        Args:
            entry: The entry.
            names: The components of the entry's path, relative to the destination directory.
        """

    def _place(self, path: bytes) -> list[bytes]:
        """Return the path components of an entry's destination, relative to the directory.

        Args:
            path: A path in the archive. An absolute path counts as relative, as in tar.
        """
        names = path.split(b"/")
        if b"" in names or b"." in names:
            names = [name for name in names if name not in (b"", b".")]
        if b".." in names:
            raise EntryError("skipped: its path in the archive has ..")
        if not self._name:
            return names
        if self._top is None:
            self._top = names[0] if names else b""
        if not self._top:
            return [self._name, *names]
        if names[:1] != [self._top]:
            raise EntryError("skipped: the archive must have only one file or directory")
        return [self._name, *names[1:]]


def check_replaceable(
    name: bytes | str, directory: int | None = None, on_found: Callable[[], None] | None = None
) -> None:
    """Refuse to replace a directory, a device or a pipe. First call `on_found` if a file exists."""
    try:
        mode = system.stat(name, dir_fd=directory, follow_symlinks=False).st_mode
    except FileNotFoundError:
        return
    if on_found is not None:
        on_found()
    if stat.S_ISDIR(mode):
        raise EntryError("a directory has this name already")
    if not stat.S_ISREG(mode) and not stat.S_ISLNK(mode):
        raise EntryError("a pipe, a socket or a device has this name already")
