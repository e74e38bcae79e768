"""Writes the files of a tar archive, which may be hostile, below one directory.

Each file is created by a single name in an open directory, and no link is followed on the way. So
neither names in the archive, nor links in the archive or in the destination, lead out of the
directory. Files get their final name when they are complete.
"""

import contextlib
import os
import secrets
import stat
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from prism_contract.errors import PrismError, WrongStateError
from prism_contract.limits import MIB
from prism_formats.archive.attributes import write_attributes
from prism_formats.archive.directories import Check, DirectoryWalk, no_check, path_of
from prism_formats.archive.entry import Entry, Kind
from prism_formats.archive.links import place_marked
from prism_formats.archive.problems import EntryError, Problem, reason
from prism_formats.archive.system import system
from prism_formats.archive.writer import ArchiveWriter, NewFile, check_replaceable
from prism_formats.checkpoints import StoppedError, checkpoint

#: Without these bits the owner cannot add files to a directory.
_OWNER_BITS: Final = 0o700
#: Setuid and setgid. A file keeps them only if it also keeps its owner.
_SET_ID_BITS: Final = 0o6000
_NEW_FLAGS: Final = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
#: A file with one of these modes has no secret, so it can have its mode while it is written.
_PUBLIC_MODES: Final = (0o644, 0o755)
#: Maximum total size of the extended attributes of the current directory and its ancestors. They
#: are kept in memory until their directory is complete.
_ATTRIBUTES_BYTES_MAX: Final = 16 * MIB
#: A stopped copy finishes its open directories, but none if it has more than this many. A path can
#: have 131,072.
_FINISHED_DEPTH_MAX: Final = 256


@dataclass(frozen=True, slots=True)
class Owners:
    """Determines the owners of unpacked files.

    Attributes:
        owner_of: Returns the user and group id for an entry; if None, leave the file as created. It
            may raise PrismError or EntryError.
        are_kept: Whether files keep the owners of the originals. Otherwise they lose their
            set-user-id and set-group-id bits, ACLs and capabilities, which would grant privileges
            to the wrong users.
        id_of: Returns the id on this machine for a single id, as in an ACL. It may raise
            PrismError.
    """

    owner_of: Callable[[Entry], tuple[int, int] | None] = lambda _entry: None
    are_kept: bool = False
    id_of: Callable[[int], int] = lambda number: number

    def write_attributes(self, file: int | str, attributes: Mapping[bytes, bytes]) -> str | None:
        """Set the extended attributes of a file. Return an error message, or None on success."""
        try:
            write_attributes(file, attributes, self.id_of, keep_privileges=self.are_kept)
        except OSError as error:
            return f"its extended attributes could not be set: {reason(error)}"
        except (PrismError, ValueError) as error:
            return str(error)
        return None


@dataclass(slots=True)
class _Directory:
    """An open directory of the walk, and the metadata to set on it when it is complete."""

    is_new: bool
    owner: tuple[int, int] | None = None
    mode: int | None = None
    modified_ns: int | None = None
    attributes: Mapping[bytes, bytes] = field(default_factory=dict)

    @property
    def attributes_bytes(self) -> int:
        """Size of the attributes."""
        return sum(len(name) + len(value) for name, value in self.attributes.items())


class Unpacker(ArchiveWriter):
    """Writes an archive below a directory.

    Args:
        directory: O_PATH descriptor of the directory. The caller closes it.
        name: The archive must have one top-level entry, which gets this name. Empty: all entries
            keep their names.
        owners: Determines the owners of the files.
        check: Raises PrismError or OSError for the descriptor of a directory that must not be
            entered, such as /proc.
        on_first: Called with the first entry, before anything is written.
    """

    def __init__(
        self,
        directory: int,
        name: bytes = b"",
        owners: Owners = Owners(),
        check: Check = no_check,
        on_first: Callable[[Entry], None] = lambda _entry: None,
    ) -> None:
        super().__init__(name, on_first)
        self._owners = owners
        self._root = directory
        self._check = check
        self._walk = DirectoryWalk(directory, os.O_PATH, check)
        #: The directories from the root to the current one.
        self._directories = [_Directory(is_new=False)]
        self._attributes_bytes = 0
        self._temporary = b".prism-" + secrets.token_hex(8).encode()

    def close(self) -> None:
        """Finish the open directories, and remove an incomplete file."""
        super().close()
        stopped = None
        with contextlib.closing(self._walk), contextlib.suppress(OSError, PrismError):
            while self._walk.depth:
                if self._walk.depth > _FINISHED_DEPTH_MAX:
                    checkpoint()
                try:
                    self._leave()
                except StoppedError as error:  # its parents still need their owners and modes
                    stopped = error
        if stopped is not None:
            raise stopped

    # ── Paths ──

    def _go_to(self, names: list[bytes]) -> None:
        """Go to a directory, and create it and its parents if they are missing."""
        if names == self._walk.names:
            return
        for _ in range(self._walk.depth - self._walk.common_depth(names)):
            checkpoint()
            self._leave()
        for name in names[self._walk.depth :]:
            checkpoint()
            self._enter(name, None)

    def _enter(self, name: bytes, entry: Entry | None, *, was_created: bool = False) -> None:
        """Go to a directory in the current one, and create it if it is missing.

        `was_created` means that this copy has created the directory for an earlier entry.
        """
        is_new = True
        try:
            try:
                system.mkdir(name, _OWNER_BITS, dir_fd=self._walk.descriptor)
            except FileExistsError:
                is_new = was_created
            try:
                status = self._walk.enter(name)
            except NotADirectoryError:
                raise EntryError("a file or a link has this name already") from None
        except (OSError, PrismError, EntryError):
            self._unusable = [*self._walk.names, name]
            raise
        try:
            directory = self._prepare(entry, status, is_new=is_new)
        except (OSError, PrismError, EntryError):
            self._unusable = [*self._walk.names]
            self._walk.leave()
            raise
        self._directories.append(directory)
        if self._attributes_bytes + directory.attributes_bytes > _ATTRIBUTES_BYTES_MAX:
            directory.attributes = {}
            path = b"/".join(self._walk.names)
            self._add_problem(Problem(path, "its extended attributes were left out: too many"))
        self._attributes_bytes += directory.attributes_bytes

    def _prepare(self, entry: Entry | None, status: os.stat_result, *, is_new: bool) -> _Directory:
        """Make the current directory writable, and return the metadata to set when it is complete.

        Existing directories, such as /tmp, keep owner and permissions unless the owners are kept.
        """
        if entry is None and is_new:
            entry = Entry(b"", Kind.DIRECTORY, mode=0o755, modified_ns=time.time_ns())
        if entry is not None and (is_new or self._owners.are_kept):
            owner = self._owners.owner_of(entry)
            directory = _Directory(is_new, owner, entry.mode, entry.modified_ns, entry.attributes)
        else:
            directory = _Directory(is_new, modified_ns=entry.modified_ns if entry else None)
        mode = stat.S_IMODE(status.st_mode)
        if mode & _OWNER_BITS != _OWNER_BITS:
            # If this fails, creating the first file in the directory fails too, and that error is
            # reported.
            with contextlib.suppress(OSError):
                system.chmod(path_of(self._walk.descriptor), mode | _OWNER_BITS)
                directory.mode = mode if directory.mode is None else directory.mode
        return directory

    def _leave(self) -> None:
        """Go to the parent directory. The directory is complete, so it gets its attributes."""
        directory = self._directories.pop()
        self._attributes_bytes -= directory.attributes_bytes
        name = self._walk.names[-1]

        def finish(descriptor: int) -> None:
            file = path_of(descriptor)
            try:
                if directory.owner is not None:
                    system.chown(file, *directory.owner)
                try:
                    if problem := self._owners.write_attributes(file, directory.attributes):
                        self._warn([*self._walk.names, name], problem)
                finally:  # also if the copy is stopped
                    if directory.mode is not None:
                        system.chmod(file, directory.mode)
                if directory.modified_ns is not None:
                    system.utime(file, ns=(directory.modified_ns, directory.modified_ns))
            except OSError as error:
                if directory.is_new or self._owners.are_kept:
                    message = f"its owner, permissions or time could not be set: {reason(error)}"
                    path = b"/".join([*self._walk.names, name])
                    self._add_problem(Problem(path, message, is_warning=not directory.is_new))

        self._walk.leave(finish)

    # ── Files ──

    def _create(self, entry: Entry, names: list[bytes]) -> None:
        if entry.kind is Kind.DIRECTORY:
            self._create_directory(entry, names)
            return
        self._go_to(names[:-1])
        # Before any data is written. A file in a new directory is checked only if it turns up.
        if entry.kind is not Kind.FILE or not self._directories[-1].is_new:
            self._check_mount_point(names[-1])
        if entry.kind is Kind.FILE:
            self._file = _NewFile(self, names, entry)
        else:
            self._create_link(entry, names[-1])

    def _check_mount_point(self, name: bytes) -> None:
        """Raise an OSError if a name in the current directory is a mount point that must stay."""

    def _create_link(self, entry: Entry, name: bytes) -> None:
        directory = self._walk.descriptor
        if entry.kind is Kind.SYMLINK:

            def make(new: bytes) -> None:
                system.symlink(entry.target, new, dir_fd=directory)
                try:
                    if (owner := self._owners.owner_of(entry)) is not None:
                        system.chown(new, *owner, dir_fd=directory, follow_symlinks=False)
                    times = (entry.modified_ns, entry.modified_ns)
                    system.utime(new, ns=times, dir_fd=directory, follow_symlinks=False)
                except BaseException:
                    # The link has no mark yet, and may have the temporary name of all entries.
                    with contextlib.suppress(OSError):
                        system.unlink(new, dir_fd=directory)
                    raise

            self._place_link(directory, name, make)
        else:
            source_names = self._place(entry.target)
            if not source_names:
                raise EntryError("skipped: it is a link to a directory")
            source = self._open_directory(source_names[:-1])
            try:
                self._place_link(
                    directory,
                    name,
                    lambda new: system.link(
                        source_names[-1],
                        new,
                        src_dir_fd=source,
                        dst_dir_fd=directory,
                        follow_symlinks=False,
                    ),
                )
            finally:
                system.close(source)
        self.files += 1

    def _create_directory(self, entry: Entry, names: list[bytes]) -> None:
        if not names:
            return  # the directory to write into: it exists, and keeps its attributes
        # A directory can follow its contents, as in the output of `find -depth`.
        is_open = self._walk.common_depth(names) == len(names)
        was_created = is_open and self._directories[len(names)].is_new
        self._go_to(names[:-1])
        try:
            self._enter(names[-1], entry, was_created=was_created)
        except WrongStateError as error:
            if error.reason not in ("FILE_OF_THE_KERNEL", "FILE_IN_MEMORY"):
                raise
            # Archives of whole systems have empty directories for /proc and the like.
            self._warn(names, "skipped: a file system of the kernel is there")

    def _place_link(self, directory: int, name: bytes, make: Callable[[bytes], None]) -> None:
        """Create a link. It replaces a file or a link."""
        if self.marks_links:  # a hard link can be another name of a symbolic link
            check_replaceable(name, directory)
            make(self._temporary)
            place_marked(self._temporary, name, directory)
            return
        try:
            make(name)
        except FileExistsError:
            check_replaceable(name, directory)
            make(self._temporary)
            try:
                system.rename(self._temporary, name, src_dir_fd=directory, dst_dir_fd=directory)
            finally:
                # If both are names of the same file, the kernel renames nothing.
                with contextlib.suppress(FileNotFoundError):
                    system.unlink(self._temporary, dir_fd=directory)

    def _open_directory(self, names: Sequence[bytes]) -> int:
        """Open an existing directory below the root."""
        descriptor = system.dup(self._root)
        flags = os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
        try:
            for name in names:
                checkpoint()
                parent = descriptor
                descriptor = system.open(name, flags, dir_fd=descriptor)
                system.close(parent)
                self._check(descriptor, system.fstat(descriptor))
        except BaseException:
            system.close(descriptor)
            raise
        return descriptor


class _NewFile(NewFile):
    """A file that an unpacker writes in its current directory. `names` is the file's path."""

    def __init__(self, unpacker: Unpacker, names: list[bytes], entry: Entry) -> None:
        super().__init__(entry)
        self._unpacker = unpacker
        self._names = names
        self._directory = unpacker._walk.descriptor
        self._temporary = unpacker._temporary
        self._entry = entry
        self._is_public = entry.mode in _PUBLIC_MODES and not entry.attributes
        mode = entry.mode if self._is_public else 0o600
        self._descriptor = system.open(self._temporary, _NEW_FLAGS, mode, dir_fd=self._directory)

    def _write_at(self, data: memoryview, offset: int) -> int:
        return system.pwrite(self._descriptor, data, offset)

    def finish(self) -> None:
        """Set the attributes, and rename the file to its final name, replacing a file or link."""
        entry = self._entry
        owners = self._unpacker._owners
        descriptor = self._descriptor
        name = self._names[-1]
        if entry.extents is not None:
            system.truncate(descriptor, entry.size)
        # Most files have their owner and mode already, and asking costs less than setting them.
        status = system.fstat(descriptor) if self._is_public else None
        owner = owners.owner_of(entry)
        if owner is not None and (status is None or owner != (status.st_uid, status.st_gid)):
            system.chown(descriptor, *owner)
        # Before the mode, because only root can set `user.*` attributes on a read-only file.
        if entry.attributes and (problem := owners.write_attributes(descriptor, entry.attributes)):
            self._unpacker._warn(self._names, problem)
        if status is None or stat.S_IMODE(status.st_mode) != entry.mode:
            system.chmod(descriptor, entry.mode if owners.are_kept else entry.mode & ~_SET_ID_BITS)
        system.utime(descriptor, ns=(entry.modified_ns, entry.modified_ns))
        check_replaceable(name, self._directory, lambda: self._unpacker._check_mount_point(name))
        system.rename(self._temporary, name, src_dir_fd=self._directory, dst_dir_fd=self._directory)
        system.close(descriptor)
        self._descriptor = -1

    def close(self) -> None:
        """Remove the file, which is incomplete."""
        system.close(self._descriptor)
        with contextlib.suppress(OSError):
            system.unlink(self._temporary, dir_fd=self._directory)
