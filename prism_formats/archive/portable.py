"""Reads and writes archives on macOS and Windows, using only portable Python functions.

Unlike on Linux, holes in files are copied as zeros, hard links become separate files in an upload,
directories do not keep their timestamps, and extended attributes are left out.
"""

import contextlib
import os
import secrets
import stat
import sys
from collections.abc import Callable, Generator, Iterator
from typing import Final

from prism_contract.errors import WrongStateError
from prism_formats.archive.entry import END, Entry, Kind, encode, padding
from prism_formats.archive.links import place_marked
from prism_formats.archive.parts import Part, PartBuilder
from prism_formats.archive.problems import EntryError, Problem
from prism_formats.archive.writer import ArchiveWriter, NewFile, check_replaceable

#: Windows reports all permissions for everybody, so on Windows the write permission of group and
#: others is removed.
_MODE_MASK: Final = 0o755 if sys.platform == "win32" else 0o7777
#: Setuid and setgid. They are removed from unpacked files.
_SET_ID_BITS: Final = 0o6000
#: The reparse tag of a Windows junction: a directory that is a link to another directory.
_JUNCTION: Final = 0xA0000003
#: Windows forbids these in names. There, an entry with one of them is skipped.
_WINDOWS_CHARACTERS: Final = frozenset('<>:"/\\|?*') | set(map(chr, range(32)))
_WINDOWS_DEVICES: Final = frozenset(
    {"CON", "PRN", "AUX", "NUL", "CONIN$", "CONOUT$"}
    | {f"{port}{number}" for port in ("COM", "LPT") for number in "0123456789¹²³"}
)


def pack(path: str, name: bytes) -> Generator[Part, None, None]:
    """Yield an archive of a file or a directory. See `prism_formats.archive.local`."""
    return PortablePacker(path, name).parts()


def data_bytes(status: os.stat_result) -> int:
    """Return the size of a file in an archive."""
    return status.st_size


@contextlib.contextmanager
def open_unpacker(
    directory: str, name: bytes, on_first: Callable[[Entry], None], *, keep_owners: bool = False
) -> Iterator[ArchiveWriter]:
    """Open a directory to write an archive into it. See `prism_formats.archive.local`."""
    if keep_owners:
        raise WrongStateError("files keep their owners only on Linux")
    os.scandir(directory).close()  # raises an error if it cannot be opened
    with contextlib.closing(PortableUnpacker(directory, name, on_first)) as unpacker:
        yield unpacker


def windows_name(name: bytes) -> str:
    """Return the name of a file for Windows.

    Raises:
        EntryError: The name would mean something else there, such as a drive or a device.
    """
    try:
        text = name.decode()
    except UnicodeDecodeError:
        raise EntryError("skipped: its name is not UTF-8") from None
    device = text.partition(".")[0].rstrip(" ").upper()
    if _WINDOWS_CHARACTERS & set(text) or text[-1:] in (".", " ") or device in _WINDOWS_DEVICES:
        raise EntryError("skipped: Windows does not allow its name")
    return text


def _local_name(name: bytes) -> str:
    return windows_name(name) if sys.platform == "win32" else os.fsdecode(name)


def _is_junction(status: os.stat_result) -> bool:
    return getattr(status, "st_reparse_tag", 0) == _JUNCTION


class PortablePacker(PartBuilder):
    """Reads a file or a directory as an archive.

    Args:
        root: Path of the file or directory.
        name: Its name in the archive; `.` for the contents of a directory.
    """

    def __init__(self, root: str, name: bytes) -> None:
        super().__init__()
        self._root = root
        self._name = name

    def parts(self) -> Generator[Part, None, None]:
        """Yield the parts of the archive.

        Raises:
            OSError: The file or directory itself cannot be read.
        """
        status = os.stat(self._root)
        if stat.S_ISDIR(status.st_mode):
            self._add(encode(self._entry(b"", Kind.DIRECTORY, status)))
            yield from self._pack_tree()
        elif stat.S_ISREG(status.st_mode):
            yield from self._pack_file(self._root, b"")
        else:
            raise WrongStateError(
                "it is not a regular file or a directory", reason="FILE_NOT_REGULAR"
            )
        self._add(END)
        yield from self._flush()

    def _pack_tree(self) -> Iterator[Part]:
        waiting = [(self._root, b"")]
        while waiting:
            directory, prefix = waiting.pop()
            try:
                entries = os.scandir(directory)
            except OSError as error:
                if not prefix:
                    raise
                self._fail(prefix.rstrip(b"/"), error)
                continue
            with entries:
                for child in entries:
                    path = prefix + os.fsencode(child.name)
                    try:
                        status = os.lstat(child.path)
                        if stat.S_ISDIR(status.st_mode) and not _is_junction(status):
                            self._add(encode(self._entry(path, Kind.DIRECTORY, status)))
                            waiting.append((child.path, path + b"/"))
                        else:
                            yield from self._pack_other(child.path, path, status)
                    except FileNotFoundError:
                        continue  # removed meanwhile
                    except OSError as error:
                        self._fail(path, error)
                    if self._is_due():
                        yield from self._flush()

    def _pack_other(self, file: str, path: bytes, status: os.stat_result) -> Iterator[Part]:
        if stat.S_ISREG(status.st_mode):
            yield from self._pack_file(file, path)
        elif stat.S_ISLNK(status.st_mode):
            target = os.fsencode(os.readlink(file).replace(os.sep, "/"))
            self._add(encode(self._entry(path, Kind.SYMLINK, status, target)))
        else:
            message = "skipped: it is a junction, a socket, a pipe or a device"
            self._add_problem(Problem(path, message, is_warning=True))

    def _entry(self, path: bytes, kind: Kind, status: os.stat_result, target: bytes = b"") -> Entry:
        return Entry(
            self._name + b"/" + path if path else self._name,
            kind,
            stat.S_IMODE(status.st_mode) & _MODE_MASK,
            status.st_uid,
            status.st_gid,
            status.st_mtime_ns,
            target=target,
        )

    def _pack_file(self, file: str, path: bytes) -> Iterator[Part]:
        with open(file, "rb", buffering=0) as opened:
            status = os.fstat(opened.fileno())
            entry = self._entry(path, Kind.FILE, status)
            entry.size = status.st_size
            self._add(encode(entry))
            yield from self._pack_extents(
                path, (0, entry.size), lambda size, _at: opened.read(size)
            )
            self._add(padding(entry.size))


class PortableUnpacker(ArchiveWriter):
    """Writes an archive, which may be hostile, below a directory.

    Each directory on the way to a file is checked: it must not be a link. Links are not created on
    Windows, because a link to another computer makes Windows log in there.

    Args:
        directory: Path of the directory.
        name: As in `ArchiveWriter`.
        on_first: As in `ArchiveWriter`.
    """

    def __init__(
        self, directory: str, name: bytes, on_first: Callable[[Entry], None] = lambda _entry: None
    ) -> None:
        super().__init__(name, on_first)
        self._directory = directory
        #: The last directory that was checked.
        self._current: tuple[list[bytes], str] = ([], directory)
        self._temporary = f".prism-{secrets.token_hex(8)}"

    def _create(self, entry: Entry, names: list[bytes]) -> None:
        if entry.kind is Kind.DIRECTORY:
            self._go_to(names, entry.mode)
            return
        if entry.kind is Kind.SYMLINK and sys.platform == "win32":
            self._warn(names, "skipped: links are not copied to Windows")
            return
        directory = self._go_to(names[:-1])
        path = os.path.join(directory, _local_name(names[-1]))
        temporary = os.path.join(directory, self._temporary)
        if entry.kind is Kind.FILE:
            self._file = _NewFile(path, temporary, entry)
            return
        if entry.kind is Kind.SYMLINK:
            os.symlink(os.fsdecode(entry.target), temporary)
        else:
            os.link(self._find_file(self._place(entry.target)), temporary)
        if self.marks_links:
            _rename_into_place(temporary, path, place_marked)
        else:
            _rename_into_place(temporary, path)
        self.files += 1

    def _go_to(self, names: list[bytes], mode: int = 0o755) -> str:
        """Return the path of a directory. Create it with its parents if it is missing."""
        if names == self._current[0]:
            return self._current[1]
        path = self._directory
        for depth, name in enumerate(names, 1):
            try:
                path = os.path.join(path, _local_name(name))
                with contextlib.suppress(FileExistsError):
                    os.mkdir(path, (mode if depth == len(names) else 0o755) | 0o700)
                _check_directory(path)
            except (OSError, EntryError):
                self._unusable = names[:depth]
                raise
        self._current = (names, path)
        return path

    def _find_file(self, names: list[bytes]) -> str:
        """Return the path of an existing file, to which the archive has a hard link."""
        path = self._directory
        for name in names:
            if path != self._directory:
                _check_directory(path)
            path = os.path.join(path, _local_name(name))
        if not stat.S_ISREG(os.lstat(path).st_mode):
            raise EntryError("skipped: it is a link to something other than a file")
        return path


class _NewFile(NewFile):
    def __init__(self, path: str, temporary: str, entry: Entry) -> None:
        super().__init__(entry)
        self._path = path
        self._temporary = temporary
        self._entry = entry
        self._opened = open(temporary, "xb", buffering=0)  # noqa: SIM115 - closed by the caller

    def _write_at(self, data: memoryview, offset: int) -> int:
        self._opened.seek(offset)
        return self._opened.write(data)

    def finish(self) -> None:
        """Set the attributes, and rename the file to its final name, replacing a file or link."""
        if self._entry.extents is not None:
            self._opened.truncate(self._entry.size)
        self._opened.close()
        if sys.platform != "win32":  # there, it would only make the file read-only
            os.chmod(self._temporary, self._entry.mode & ~_SET_ID_BITS)
        os.utime(self._temporary, ns=(self._entry.modified_ns, self._entry.modified_ns))
        _rename_into_place(self._temporary, self._path)

    def close(self) -> None:
        """Remove the file, which is incomplete."""
        self._opened.close()
        with contextlib.suppress(OSError):
            os.unlink(self._temporary)


def _check_directory(path: str) -> None:
    status = os.lstat(path)
    if not stat.S_ISDIR(status.st_mode) or _is_junction(status):
        raise EntryError("a file or a link has this name already")


def _rename_into_place(
    temporary: str, path: str, rename: Callable[[str, str], None] = os.replace
) -> None:
    """Rename a new file or link. It replaces a file or a link, but nothing else."""
    try:
        check_replaceable(path)
        rename(temporary, path)
    finally:
        # The temporary name remains after an error, or if both names are links to the same file.
        with contextlib.suppress(OSError):
            os.unlink(temporary)
