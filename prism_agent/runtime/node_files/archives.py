"""Archives of the files in a sandbox. These functions run in the thread of a file call."""

import contextlib
import os
import stat
from collections.abc import Callable, Generator

from prism_agent.guest.files.errors import translate_os_errors
from prism_agent.runtime.node_files.description import refuse_memory
from prism_agent.runtime.node_files.ids import SandboxIds
from prism_agent.runtime.node_files.tree import SandboxFiles, refuse_mount_point
from prism_contract.errors import InvalidArgumentError, WrongStateError
from prism_contract.names import shorten
from prism_formats.archive.directories import Check
from prism_formats.archive.entry import Entry, Kind
from prism_formats.archive.pack import Packer
from prism_formats.archive.parts import Part
from prism_formats.archive.system import system
from prism_formats.archive.unpack import Owners, Unpacker
from prism_formats.checkpoints import StoppedError


def start_reading(
    tree: SandboxFiles, path: bytes, name: bytes, ids: SandboxIds, with_privileges: bool = False
) -> Generator[Part, None, None]:
    """Return the parts of an archive of a file or a directory. `next_part` reads them.

    Args:
        tree: The files of the sandbox.
        path: The file or directory to read.
        name: Its name in the archive; empty means that the archive has the contents of a directory.
        ids: The ids of the sandbox.
        with_privileges: As in `ReadArchiveRequest`.

    Raises:
        NotFoundError: The path does not exist.
        WrongStateError: It is neither a regular file nor a directory.
    """
    shown = os.fsdecode(path)
    root = tree.find(shown)
    mode = system.fstat(root).st_mode
    if not stat.S_ISREG(mode) and not stat.S_ISDIR(mode):
        raise WrongStateError(
            f"{shorten(shown)}: this is neither a regular file nor a directory",
            field="path",
            reason="FILE_NOT_REGULAR",
        )
    if stat.S_ISREG(mode) and name in (b"", b"."):
        raise WrongStateError(
            f"{shorten(shown)}: this is a file, not a directory",
            field="path",
            reason="FILE_ENOTDIR",
        )

    def check(descriptor: int, status: os.stat_result) -> None:
        # Skip regular files that the sandbox owns: checking them would slow down a copy a lot.
        if stat.S_ISDIR(status.st_mode) or not ids.owns(status):
            tree.rights.refuse_kernel_files(descriptor)
            tree.rights.check_read(descriptor)

    packer = Packer(root, name or b".", check, ids.of_file, ids.of_id)
    packer.keeps_privileges = with_privileges
    parts = packer.parts()
    tree.on_close(parts.close)
    return parts


def next_part(tree: SandboxFiles, parts: Generator[Part, None, None], path: bytes) -> Part | None:
    """Return the next part of an archive; None at its end."""
    del tree
    with translate_os_errors(os.fsdecode(path)):
        return next(parts, None)


class SandboxUnpacker(Unpacker):
    """Unpacks an archive into a sandbox. It replaces no file that is a mount point."""

    def _check_mount_point(self, name: bytes) -> None:
        refuse_mount_point(self._walk.descriptor, os.fsdecode(name))


class Editor(SandboxUnpacker):
    """Unpacks an archive as `WriteArchiveRequest.as_edits` describes."""

    def __init__(
        self, ids: SandboxIds, directory: int, name: bytes, owners: Owners, check: Check
    ) -> None:
        #: The owner that the current entry inherits. It is always a user of the sandbox.
        self._inherited: tuple[int, int] | None = None
        self._ids = ids
        inheriting = Owners(lambda entry: self._inherited or owners.owner_of(entry))
        super().__init__(directory, name, inheriting, check)

    def _inherit_from_directory(self, entry: Entry | None) -> None:
        """Let an entry inherit the owner of the current directory, if it names that user."""
        self._inherited = None
        if entry and entry.uid and self._ids.owns(parent := system.fstat(self._walk.descriptor)):
            # A new directory gets its owner only when it is complete.
            owner = self._directories[-1].owner or (parent.st_uid, parent.st_gid)
            self._inherited = owner if self._ids.of_id(owner[0]) == entry.uid else None

    def _enter(self, name: bytes, entry: Entry | None, *, was_created: bool = False) -> None:
        self._inherit_from_directory(entry)
        super()._enter(name, entry, was_created=was_created)

    def _create(self, entry: Entry, names: list[bytes]) -> None:
        if entry.kind is Kind.HARD_LINK and entry.target == entry.path:
            self._touch(names, entry.modified_ns)
            return
        if entry.kind is not Kind.DIRECTORY:
            self._go_to(names[:-1])
            self._inherit_from_directory(entry)
            if old := self._find_regular(self._walk.descriptor, names[-1]):
                self._inherited = (old.st_uid, old.st_gid)
                mode = stat.S_IMODE(old.st_mode)
                execute_bits = mode & 0o111 or (mode & 0o044) >> 2 | 0o100
                entry.mode = mode | execute_bits if entry.mode & 0o111 else mode & ~0o111
        super()._create(entry, names)

    def _touch(self, names: list[bytes], time_ns: int) -> None:
        """Set the time of a regular file, if it exists."""
        with contextlib.suppress(FileNotFoundError), contextlib.ExitStack() as stack:
            directory = self._open_directory(names[:-1])
            stack.callback(system.close, directory)
            if self._find_regular(directory, names[-1]):
                times = (time_ns, time_ns)
                system.utime(names[-1], ns=times, dir_fd=directory, follow_symlinks=False)

    def _find_regular(self, directory: int, name: bytes) -> os.stat_result | None:
        """Return the status of a regular file that the sandbox owns; None for all other names."""
        try:
            status = system.stat(name, dir_fd=directory, follow_symlinks=False)
        except FileNotFoundError:
            return None
        return status if stat.S_ISREG(status.st_mode) and self._ids.owns(status) else None


def start_writing(
    tree: SandboxFiles,
    path: bytes,
    name: bytes,
    owners: Owners,
    make: Callable[..., Unpacker] = SandboxUnpacker,
) -> Unpacker:
    """Return an unpacker that writes into a directory. `write_part` passes the archive to it.

    Args:
        tree: The files of the sandbox.
        path: The directory.
        name: The name that the archive's top-level entry gets; empty means that all entries keep
            theirs.
        owners: Decides the owners of the new files.
        make: Creates the unpacker.

    Raises:
        NotFoundError: The directory does not exist.
        WrongStateError: The path is not a directory, or is on a tmpfs.
    """
    if name in (b".", b"..") or b"/" in name or b"\0" in name:
        raise InvalidArgumentError(
            f"name: {shorten(os.fsdecode(name))} is not the name of a file", field="name"
        )
    directory = tree.find(os.fsdecode(path), os.O_DIRECTORY)

    def check(descriptor: int, _status: os.stat_result) -> None:
        tree.rights.refuse_kernel_files(descriptor)
        refuse_memory(descriptor)
        tree.rights.check_change(descriptor)

    refuse_memory(directory, os.fsdecode(path))
    with translate_os_errors(os.fsdecode(path)):
        check(directory, system.fstat(directory))
    unpacker = make(directory, name, owners, check)

    def close() -> None:
        with contextlib.suppress(StoppedError):
            unpacker.close()

    tree.on_close(close)
    return unpacker


def write_part(
    tree: SandboxFiles, unpacker: Unpacker, data: bytes | memoryview, is_damaged: bool, path: bytes
) -> None:
    """Write the next part of an archive.

    Raises:
        ArchiveError: The archive is invalid.
        DiskFullError: The sandbox has no space left.
    """
    del tree
    with translate_os_errors(os.fsdecode(path)):
        if is_damaged:
            unpacker.discard_file()
        unpacker.feed(data)
