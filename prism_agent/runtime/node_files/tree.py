"""Accesses the files of a sandbox from the host, with the permissions of the sandbox's user.

All functions block. They run in a thread that has permanently become the sandbox's user
(`user.py`).

Code in the sandbox can change its files at any time, and must not be able to redirect an operation
to files of the host:

- Each path is resolved as if the sandbox's root were `/`, so neither `..` nor a link leads out of
  it.
- Capabilities count only for files that belong to the sandbox (`rights.py`).
- To create, rename or remove a file, its directory is opened first. The operation then uses only
  the file's name in this directory.
- Only regular files are opened for reading or writing data.
- Mount points are never removed or replaced. From outside the sandbox's mount namespace the kernel
  would allow it, and would unmount the file system.
- Nothing is created or written on a tmpfs, because the kernel would charge that to the agent.
"""

import contextlib
import errno
import os
import posixpath
import secrets
import stat
from collections.abc import Callable, Iterator
from typing import Final

from prism.sandbox.v1 import sandbox_pb2

from prism_agent import limits
from prism_agent.guest.files.checks import split_path
from prism_agent.guest.files.errors import chosen_by_sandbox, translate_os_errors
from prism_agent.guest.files.listing import list_page
from prism_agent.linux.open_inside import open_inside
from prism_agent.runtime.guest import User
from prism_agent.runtime.node_files.attributes import read_attributes
from prism_agent.runtime.node_files.description import common_info, file_info, refuse_memory
from prism_agent.runtime.node_files.ids import SandboxIds
from prism_agent.runtime.node_files.rights import FilePermissions
from prism_agent.runtime.node_files.user_database import OwnerNames, find_user
from prism_contract.errors import (
    InvalidArgumentError,
    NotServedError,
    PrismError,
    WrongStateError,
)
from prism_contract.names import shorten
from prism_contract.reasons import has_trait
from prism_formats.archive.system import system
from prism_formats.checkpoints import checkpoint

#: Maximum symbolic links in a row that the kernel follows.
_LINKS_MAX: Final = 40
#: Errors that mean that the user cannot enter a directory. Other errors may be temporary.
_CANNOT_ENTER_ERRNOS: Final = frozenset(
    {errno.ENOENT, errno.ENOTDIR, errno.EACCES, errno.EPERM, errno.ELOOP, errno.ENAMETOOLONG}
)
#: Permissions of new files.
MODE_NEW: Final = 0o644


def _join(parts: list[str]) -> str:
    return "/" + "/".join(parts)


class SandboxFiles:
    """The files of a sandbox, for the duration of one call.

    It tracks all descriptors that it opens, and closes them in `close`. So a cancelled call leaves
    none open.

    Args:
        root: Descriptor of the sandbox's root directory. `close` closes it too.
        ids: The ids of the sandbox's users.
        directory: The base directory of relative paths, if it exists.
        home_user: The user whose home directory `~` means, as `find_user` reads it.

    Attributes:
        rights: Finds and checks files for code that walks a tree by itself.
    """

    def __init__(
        self,
        root: int,
        ids: SandboxIds,
        directory: str = "/",
        home_user: str = "",
    ) -> None:
        self._root = root
        self._home_user = home_user
        self._working_directory = directory
        self._ids = ids
        self.rights = FilePermissions(root, ids)
        #: The names of users and groups. They are read when the first file is described.
        self._names: OwnerNames | None = None
        #: The results of `common_info` by mode, user and group. One page of a list bounds them.
        self._common: dict[tuple[int, int, int], bytes] = {}
        self._open: list[int] = [root]
        #: Directory and name of a temporary file, which `close` deletes.
        self._temporary: tuple[int, str] | None = None
        #: Callbacks that `close` runs before it closes the descriptors.
        self._cleanup = contextlib.ExitStack()

    def close(self) -> None:
        """Close all descriptors, and delete an unfinished file."""
        try:
            self._cleanup.close()
        finally:
            self._close_from(0)

    @contextlib.contextmanager
    def closing_files(self) -> Iterator[None]:
        """At the end of the block, close what it has opened, and delete its unfinished file."""
        count = len(self._open)
        try:
            yield
        finally:
            self._close_from(count)

    def _close_from(self, index: int) -> None:
        if self._temporary is not None:
            directory, name = self._temporary
            self._temporary = None
            with contextlib.suppress(OSError):
                system.unlink(name, dir_fd=directory)
        with contextlib.ExitStack() as stack:  # on NFS, a close can fail
            for descriptor in self._open[index:]:
                stack.callback(system.close, descriptor)
            del self._open[index:]

    def info(
        self, path: str, status: os.stat_result, name: str = "", directory: int | None = None
    ) -> sandbox_pb2.FileInfo:
        """Return the API message for a file with its owner. The arguments are as in `file_info`."""
        key = (status.st_mode, status.st_uid, status.st_gid)
        if (common := self._common.get(key)) is None:
            if self._names is None:
                self._names = OwnerNames(self._root)
            ids = self._ids.of_file(status)
            common = self._common[key] = common_info(status.st_mode, ids, self._names.find(*ids))
        return file_info(common, path, status, name, directory)

    def find_user(self, text: str) -> User:
        """Return a user of the sandbox, as `user_database.find_user` does."""
        return find_user(self._root, text, "user")

    # ── resolving paths ──

    def split(self, path: str, field: str) -> list[str]:
        """Return the components of a path in the sandbox; see `split_path` for details."""
        if path == "~" or path.startswith("~/"):
            split_path(path, field)
            with chosen_by_sandbox():
                home = find_user(self._root, self._home_user, field).home
                return split_path(home + path[1:], field, self._base_directory())
        base = "/" if path.startswith("/") else self._base_directory()
        return split_path(path, field, base)

    def absolute(self, path: str, field: str = "path") -> str:
        """Return the absolute form of a path in the sandbox; see `split_path` for details."""
        return _join(self.split(path, field))

    def _base_directory(self) -> str:
        """Return the base of relative paths: the working directory, or / if that is unusable."""
        try:
            system.close(self.rights.find(self._root, self._working_directory, os.O_DIRECTORY))
        except WrongStateError:
            return "/"
        except OSError as error:
            if error.errno in _CANNOT_ENTER_ERRNOS:
                return "/"
        return self._working_directory

    def _track(self, descriptor: int) -> int:
        self._open.append(descriptor)
        return descriptor

    def _close_one(self, descriptor: int) -> None:
        self._open.remove(descriptor)
        system.close(descriptor)

    def _resolve(self, path: str, flags: int, directory: int | None = None) -> int:
        """Return an O_PATH descriptor for a path. It identifies the file without opening it.

        Args:
            path: The path.
            flags: As for `FilePermissions.find`.
            directory: Resolve the path from here; None: from the sandbox's root.
        """
        checkpoint()
        try:
            descriptor = self.rights.find(
                self._root if directory is None else directory, path, flags
            )
        except OSError as error:
            if error.errno == errno.ENOSYS:
                raise NotServedError("files on a kernel before 5.6") from None
            raise
        self._track(descriptor)
        self.rights.refuse_kernel_files(descriptor, path)
        return descriptor

    def _split_file(self, path: str, field: str) -> list[str]:
        """Like `split`, but the last component must be the name of a file."""
        parts = self.split(path, field)
        if not parts or parts[-1] == "..":
            raise InvalidArgumentError(
                f"{field}: {shorten(path)} does not end with a file name", field=field
            )
        return parts

    def _parent(self, path: str, field: str) -> tuple[int, str]:
        """Open the parent directory of a path for a change. Return it and the file's name."""
        parts = self._split_file(path, field)
        directory = self._resolve(_join(parts[:-1]), os.O_DIRECTORY)
        self.rights.check_change(directory)
        return directory, parts[-1]

    def _reopen(self, descriptor: int, flags: int) -> int:
        """Open the file of an O_PATH descriptor. It is the same file, even if its path changed."""
        if flags & os.O_WRONLY:
            self.rights.check_change(descriptor)
        else:
            self.rights.check_read(descriptor)
        return self._track(
            system.open(f"/proc/self/fd/{descriptor}", flags | os.O_CLOEXEC | os.O_NONBLOCK)
        )

    def find(self, path: str, flags: int = 0) -> int:
        """Return an O_PATH descriptor for a path, which `close` closes. Links are followed.

        Args:
            path: The path.
            flags: More flags to open it, such as O_DIRECTORY.
        """
        with translate_os_errors(path):
            return self._resolve(self.absolute(path), flags)

    @contextlib.contextmanager
    def opened_directory(self, path: str) -> Iterator[int]:
        """Return an O_PATH descriptor of a directory for the duration of the context."""
        path_fd = self.find(path, os.O_DIRECTORY)
        try:
            yield path_fd
        finally:
            self._close_one(path_fd)

    def on_close(self, clean_up: Callable[[], None]) -> None:
        """Call a function when the call ends, before the descriptors are closed."""
        self._cleanup.callback(clean_up)

    # ── operations ──

    def describe(self, path: str, with_attributes: bool) -> sandbox_pb2.FileInfo:
        """Return information about a file. Links are not followed."""
        absolute_path = self.absolute(path)
        with translate_os_errors(path):
            path_fd = self._resolve(absolute_path, os.O_NOFOLLOW)
            status = system.fstat(path_fd)
            info = self.info(absolute_path, status, "", path_fd)
            if with_attributes:
                with self.rights.with_sandbox_privileges(status):
                    info.attributes.update(read_attributes(path_fd, "", status))
            return info

    def list_directory(
        self, path: str, with_attributes: bool, page_size: int = 0, page_token: str = ""
    ) -> sandbox_pb2.ListFilesResponse:
        """Return a page of information about the files in a directory, sorted by name."""
        parts = self.split(path, "path")
        prefix = _join([*parts, ""])

        def read_names() -> Iterator[bytes]:
            with system.scandir(directory) as entries:
                for entry in entries:
                    checkpoint()
                    yield os.fsencode(entry.name)

        def describe(encoded: bytes) -> sandbox_pb2.FileInfo | None:
            checkpoint()
            name = os.fsdecode(encoded)
            try:
                status = system.stat(name, dir_fd=directory, follow_symlinks=False)
            except FileNotFoundError:
                return None
            info = self.info(prefix + name, status, name, directory)
            if with_attributes:
                with self.rights.with_sandbox_privileges(status):
                    if attributes := read_attributes(directory, name, status):
                        info.attributes.update(attributes)
            return info

        with translate_os_errors(path):
            path_fd = self._resolve(_join(parts), os.O_DIRECTORY)
            directory = self._reopen(path_fd, os.O_RDONLY | os.O_DIRECTORY)
            status = system.fstat(directory)
            identity = (status.st_dev, status.st_ino)
            return list_page(path, identity, read_names, describe, page_size, page_token)

    def make_directory(
        self, path: str, parents: bool, mode: int, owner: tuple[int, int] | None = None
    ) -> sandbox_pb2.FileInfo:
        """Create a directory.

        Args:
            path: The new directory's path.
            parents: Create missing parent directories too, with the default mode. Then it is not an
                error if the directory exists.
            mode: Its mode; 0 means the default.
            owner: The owner of all new directories, as in `change_owner`; None: the call's user.
        """
        parts = self.split(path, "path")
        with translate_os_errors(path):
            for length in range(1, len(parts)) if parents else ():
                self._make_one_directory(_join(parts[:length]), owner, exist_ok=True)
            was_created = (parts or not parents) and self._make_one_directory(
                _join(parts), owner, exist_ok=parents
            )
            path_fd = self._resolve(_join(parts), os.O_DIRECTORY)
            if was_created and mode:
                self.rights.check_change(path_fd)  # a link may have taken its place
                system.chmod(f"/proc/self/fd/{path_fd}", mode)
            return self.info(_join(parts), system.fstat(path_fd))

    def _make_one_directory(self, path: str, owner: tuple[int, int] | None, exist_ok: bool) -> bool:
        """Create one directory. Return False if it exists already, with `exist_ok`."""
        if exist_ok:
            try:
                self._close_one(self._resolve(path, os.O_DIRECTORY))
            except FileNotFoundError:
                pass
            else:
                return False
        directory, name = self._parent(path, "path")
        refuse_memory(directory, path)
        try:
            system.mkdir(name, 0o755, dir_fd=directory)
            was_created = True
        except FileExistsError:
            # Another process has just created it, or there is a broken link. The caller resolves
            # the path next, which fails for a broken link.
            if not exist_ok:
                raise
            was_created = False
        if was_created and owner is not None:
            self.change_owner(directory, name, owner)
        self._close_one(directory)
        return was_created

    def change_owner(self, directory: int, name: str, owner: tuple[int, int]) -> None:
        """Give a file to a user and a group, by their ids on the host. A link is not followed."""
        # Not by its path, which a program may have turned to another directory since the write.
        if (path_fd := self.find_entry(directory, name)) is not None:
            self.rights.check_change(path_fd)
            system.chown(f"/proc/self/fd/{path_fd}", *owner)
            self._close_one(path_fd)

    def make_link(self, path: str, target: str) -> sandbox_pb2.FileInfo:
        """Create a symbolic link, replacing an existing file or link. The target need not exist."""
        with translate_os_errors(path):
            # First, because the link can change the meaning of a relative path.
            absolute_path = self.absolute(path)
            directory, name = self.parent_of_file(path)
            temporary = _temporary_name()
            system.symlink(target, temporary, dir_fd=directory)
            self._temporary = (directory, temporary)
            system.rename(temporary, name, src_dir_fd=directory, dst_dir_fd=directory)
            self._temporary = None
            status = system.stat(name, dir_fd=directory, follow_symlinks=False)
        return self.info(absolute_path, status, name, directory)

    def move(self, source: str, target: str) -> sandbox_pb2.FileInfo:
        """Rename a file or directory. An existing file at the target is replaced."""
        with translate_os_errors(source, "source_path"):
            source_directory, source_name = self._parent(source, "source_path")
            system.stat(source_name, dir_fd=source_directory, follow_symlinks=False)
            refuse_mount_point(source_directory, source_name)
        with translate_os_errors(target, "target_path"):
            # Before the move, which can change the meaning of a relative path.
            absolute_path = self.absolute(target, "target_path")
            directory, name = self._parent(target, "target_path")
            refuse_mount_point(directory, name)
        try:
            with translate_os_errors(target, "target_path"):
                system.rename(source_name, name, src_dir_fd=source_directory, dst_dir_fd=directory)
        except PrismError as error:
            with translate_os_errors(source, "source_path"):  # it may have just been removed
                system.stat(source_name, dir_fd=source_directory, follow_symlinks=False)
            if has_trait(error.reason, "denied"):  # the kernel does not say for which of the paths
                error.message = f"cannot move {shorten(source)} to {error.message}"
                error.field = ""
            raise
        with translate_os_errors(target, "target_path"):
            status = system.stat(name, dir_fd=directory, follow_symlinks=False)
        return self.info(absolute_path, status, name, directory)

    def remove(self, path: str, recursive: bool) -> None:
        """Remove a file, a link or a directory. A directory must be empty unless `recursive`."""
        with translate_os_errors(path):
            directory, name = self._parent(path, "path")
            status = system.stat(name, dir_fd=directory, follow_symlinks=False)
            refuse_mount_point(directory, name)
            if not stat.S_ISDIR(status.st_mode):
                system.unlink(name, dir_fd=directory)
                return
            if recursive:
                self._remove_content(directory, name, path, depth=1)
            system.rmdir(name, dir_fd=directory)

    def _remove_content(self, parent: int, name: str, path: str, depth: int) -> None:
        """Remove the content of a directory. Files that are added meanwhile may remain."""
        if depth > limits.REMOVE_DEPTH_MAX:
            raise WrongStateError(
                f"{shorten(path)}: directories are nested deeper than {limits.REMOVE_DEPTH_MAX}",
                field="path",
                reason="TOO_DEEP",
            )
        path_fd = self._resolve(name, os.O_DIRECTORY | os.O_NOFOLLOW, parent)
        self.rights.check_change(path_fd)
        directory = self._reopen(path_fd, os.O_RDONLY | os.O_DIRECTORY)
        with system.scandir(directory) as entries:
            for entry in entries:
                checkpoint()
                with contextlib.suppress(FileNotFoundError):
                    refuse_mount_point(directory, entry.name)
                    if entry.is_dir(follow_symlinks=False):
                        self._remove_content(directory, entry.name, path, depth + 1)
                        system.rmdir(entry.name, dir_fd=directory)
                    else:
                        system.unlink(entry.name, dir_fd=directory)
        self._close_one(directory)
        self._close_one(path_fd)

    # ── reading and writing ──

    def open_read(self, path: str, offset: int = 0) -> tuple[int, int]:
        """Open a regular file at an offset. Return its descriptor, and how much data follows."""
        absolute_path = self.absolute(path)
        with translate_os_errors(path):
            path_fd = self._resolve(absolute_path, 0)
            status = system.fstat(path_fd)
            if not stat.S_ISREG(status.st_mode):
                raise _not_regular(path, status)
            descriptor = self._reopen(path_fd, os.O_RDONLY | os.O_NOCTTY)
            start = system.lseek(descriptor, min(offset, status.st_size), os.SEEK_SET)
            return descriptor, status.st_size - start

    def parent_of_file(self, path: str, known: int | None = None) -> tuple[int, str]:
        """Return the directory and name of a path that is a regular file, a link, or missing.

        Args:
            path: The path.
            known: The directory, if this method has returned it for another file in it.
        """
        if known is None:
            directory, name = self._parent(path, "path")
        else:
            directory = known
            name = self._split_file(path, "path")[-1]
        with contextlib.suppress(FileNotFoundError):
            status = system.stat(name, dir_fd=directory, follow_symlinks=False)
            if not stat.S_ISREG(status.st_mode) and not stat.S_ISLNK(status.st_mode):
                raise _not_regular(path, status)
            refuse_mount_point(directory, name)
        if known is None:
            refuse_memory(directory, path)
        return directory, name

    def find_entry(self, directory: int, name: str) -> int | None:
        """Return an O_PATH descriptor of a file or a link in a directory; None if there is none."""
        try:
            return self._track(
                system.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=directory)
            )
        except FileNotFoundError:
            return None

    def open_old(self, path: str) -> int:
        """Open an existing file to replace its content. Links are followed, as by `>` in a shell.

        Returns:
            A descriptor. If the path is a dangling link, its target is created.
        """
        absolute_path = self.absolute(path)
        try:
            path_fd = self._resolve(absolute_path, 0)
        except FileNotFoundError:
            with chosen_by_sandbox():
                created = self._create_link_target(path, os.O_WRONLY | os.O_NOCTTY)
            if created is not None:
                return created
            path_fd = self._resolve(absolute_path, 0)
        status = system.fstat(path_fd)
        if not stat.S_ISREG(status.st_mode):
            raise _not_regular(path, status)
        refuse_memory(path_fd, path)
        return self._reopen(path_fd, os.O_WRONLY | os.O_NOCTTY)

    def _create_link_target(self, path: str, flags: int) -> int | None:
        """Create a link's target. Follow links here, since the kernel would not refuse a tmpfs.

        Returns:
            A descriptor; None if another process has just created the target.
        """
        flags |= os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        for _ in range(_LINKS_MAX):
            directory, name = self.parent_of_file(path)
            try:
                return self._track(system.open(name, flags, MODE_NEW, dir_fd=directory))
            except FileExistsError:
                pass
            try:
                target = system.readlink(name, dir_fd=directory)
            except FileNotFoundError:
                continue
            except OSError as error:
                if error.errno == errno.EINVAL:  # it is not a link
                    return None
                raise
            path = posixpath.join(posixpath.dirname(self.absolute(path)), target)
        raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))

    def create_temporary(self, directory: int) -> int:
        """Return the descriptor of a new file. `close` deletes the file unless it was published."""
        flags = os.O_RDWR | os.O_CLOEXEC
        try:
            # A file without a name disappears if the agent dies.
            return self._track(system.open(".", flags | os.O_TMPFILE, 0o600, dir_fd=directory))
        except OSError as error:
            if error.errno not in (errno.EOPNOTSUPP, errno.EISDIR, errno.ENOENT):
                raise
        # The file system does not support that. Use a temporary name.
        name = _temporary_name()
        flags |= os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW
        descriptor = self._track(system.open(name, flags, 0o600, dir_fd=directory))
        self._temporary = (directory, name)
        return descriptor

    def publish(self, descriptor: int, directory: int, name: str) -> None:
        """Give the file of `create_temporary` its final name. An existing file is replaced."""
        if self._temporary is None:
            source = f"/proc/self/fd/{descriptor}"
            with contextlib.suppress(FileExistsError):
                system.link(source, name, dst_dir_fd=directory, follow_symlinks=True)
                return
            temporary = _temporary_name()
            system.link(source, temporary, dst_dir_fd=directory, follow_symlinks=True)
            self._temporary = (directory, temporary)
        system.rename(self._temporary[1], name, src_dir_fd=directory, dst_dir_fd=directory)
        self._temporary = None


def refuse_mount_point(directory: int, name: str) -> None:
    """Raise EBUSY if a file system is mounted at a name. The sandbox itself cannot mount any.

    Does nothing if there is no such file.
    """
    try:
        system.close(open_inside(directory, name, os.O_PATH | os.O_NOFOLLOW, one_mount=True))
    except FileNotFoundError:
        pass
    except OSError as error:
        if error.errno == errno.EXDEV:
            raise OSError(errno.EBUSY, "a file system is mounted there") from None
        raise


def _temporary_name() -> str:
    return f".prism-{secrets.token_hex(8)}"


def _not_regular(path: str, status: os.stat_result) -> WrongStateError:
    what = "a directory" if stat.S_ISDIR(status.st_mode) else "not a regular file"
    return WrongStateError(
        f"{shorten(path)}: this is {what}", field="path", reason="FILE_NOT_REGULAR"
    )
