"""An SFTP server for the files of a sandbox. scp and sshfs use SFTP too."""

import posixpath
import shlex
import stat
import sys
import time
from collections.abc import AsyncIterator, Mapping
from typing import Final

import asyncssh
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.ssh.file_calls import FileCalls, find_home, find_user, set_extensions
from prism_cli.ssh.open_files import MODE_MIN, SAME_ID, FileReader, FileWriter, format_owner
from prism_cli.terminal.errors import print_message
from prism_client.aio.operations import files
from prism_client.aio.operations.reference import SandboxRef
from prism_contract.errors import SandboxRestoredError

_TYPES: Final = {
    pb.FILE_TYPE_REGULAR: (asyncssh.FILEXFER_TYPE_REGULAR, stat.S_IFREG),
    pb.FILE_TYPE_DIRECTORY: (asyncssh.FILEXFER_TYPE_DIRECTORY, stat.S_IFDIR),
    pb.FILE_TYPE_SYMLINK: (asyncssh.FILEXFER_TYPE_SYMLINK, stat.S_IFLNK),
}
_OTHER_TYPE: Final = (asyncssh.FILEXFER_TYPE_SPECIAL, stat.S_IFSOCK)
#: New files and directories lose these bits, as with sshd.
_UMASK: Final = 0o022
#: Version 3 of SFTP has times as unsigned numbers of 32 bits.
_SECONDS_MAX: Final = 2**32 - 1


async def open_files(
    sandbox: SandboxRef, user: str, channel: asyncssh.SSHServerChannel[bytes]
) -> "SandboxFiles":
    """Return the SFTP server for one session. An empty `user` is the image's user."""
    user = user or await find_user(FileCalls(sandbox, ""))
    calls = FileCalls(sandbox, user)
    homes = {}
    try:
        directory = (await calls.stat(".")).path
        if command := channel.get_command():  # scp -O, which expects that a shell reads its path
            path = shlex.split(command)[-1]
            if home := await find_home(calls, path):
                homes[path.partition("/")[0]] = home
    except asyncssh.SFTPError as error:
        # The requests will fail too, but most clients do not show the reason. They do show this
        # message.
        print_message(error.reason)
        directory = "/"
        if isinstance(error.__context__, SandboxRestoredError):
            # Only this call would fail, so the client would continue in the wrong directory.
            channel.exit(1)
    set_extensions()
    return SandboxFiles(channel, calls, directory, homes)


class SandboxFiles(asyncssh.SFTPServer):
    """Serves the requests of an SFTP client.

    Each method of the base class works on local files, so this class must override all of them.

    Args:
        channel: The channel of the session.
        calls: The calls for the sandbox.
        directory: Where relative paths begin.
        homes: Home directories, by the first part of relative paths that begin there, such as `~`.
            Only for scp: an SFTP client that deletes a file `~` must not reach the home directory.
    """

    def __init__(
        self,
        channel: asyncssh.SSHServerChannel[bytes],
        calls: FileCalls,
        directory: str,
        homes: Mapping[str, str],
    ) -> None:
        super().__init__(channel)
        self._calls = calls
        self._directory = directory
        self._homes = homes
        #: The mode that `scp -O` has announced for its next file or directory.
        self.scp_mode: int | None = None
        #: Files that are being written, by their paths. The API does not know them yet.
        self._open_writers: dict[str, FileWriter] = {}
        #: The directory of the last new file, which is known to exist. The next file is usually
        #: created in the same directory.
        self._parent = ""
        #: The names of the users and groups of all listed files, by uid and gid.
        self._users: dict[int | None, str] = {}
        self._groups: dict[int | None, str] = {}

    # ── Attributes ───────────────────────────────────────────────────────────────────────────────

    def _attributes(self, info: pb.FileInfo) -> asyncssh.SFTPAttrs:
        self._users[info.user_id] = info.owner
        self._groups[info.group_id] = info.group
        kind, type_bits = _TYPES.get(info.type, _OTHER_TYPE)
        return asyncssh.SFTPAttrs(
            type=kind,
            size=info.size_bytes,
            uid=info.user_id,
            gid=info.group_id,
            permissions=info.mode | type_bits,
            atime=min(max(info.access_time.seconds, 0), _SECONDS_MAX),
            mtime=min(max(info.modify_time.seconds, 0), _SECONDS_MAX),
        )

    def format_user(self, uid: int | None) -> str:
        """Return the name of a user of the sandbox."""
        return self._users.get(uid, str(uid))

    def format_group(self, gid: int | None) -> str:
        """Return the name of a group of the sandbox."""
        return self._groups.get(gid, str(gid))

    async def lstat(self, path: bytes) -> asyncssh.SFTPAttrs:
        """Return the attributes of a path, without following a link."""
        if (writer := self._open_writers.get(self._absolute(path))) is not None:
            return await self.fstat(writer)
        return self._attributes(await self._calls.stat(self._path(path)))

    async def stat(self, path: bytes) -> asyncssh.SFTPAttrs:
        """Return the attributes of a path, after following links."""
        if (writer := self._open_writers.get(self._absolute(path))) is not None:
            return await self.fstat(writer)
        return self._attributes(await self._existing(path))

    async def fstat(self, file_obj: object) -> asyncssh.SFTPAttrs:
        """Return the attributes of an open file."""
        if isinstance(file_obj, FileWriter):
            modified_s = int(time.time()) if file_obj.modified_s is None else file_obj.modified_s
            user, group = file_obj.owner or (None, None)
            return asyncssh.SFTPAttrs(
                type=asyncssh.FILEXFER_TYPE_REGULAR,
                size=file_obj.size,
                uid=user,
                gid=group,
                permissions=file_obj.mode | stat.S_IFREG,
                atime=modified_s,
                mtime=modified_s,
            )
        assert isinstance(file_obj, FileReader)  # noqa: S101
        return await self.stat(file_obj.path.encode())

    async def setstat(self, path: bytes, attrs: asyncssh.SFTPAttrs) -> None:
        """Change attributes, after following links."""
        if (writer := self._open_writers.get(self._absolute(path))) is not None:
            await self.fsetstat(writer, attrs)
        else:
            await self._set_attributes((await self._existing(path)).path, attrs)

    async def lsetstat(self, path: bytes, attrs: asyncssh.SFTPAttrs) -> None:
        """Change attributes, but not of a link."""
        if (writer := self._open_writers.get(self._absolute(path))) is not None:
            await self.fsetstat(writer, attrs)
            return
        info = await self._calls.stat(self._path(path))
        if info.type == pb.FILE_TYPE_SYMLINK:
            raise asyncssh.SFTPOpUnsupported("the attributes of links cannot be changed")
        await self._set_attributes(info.path, attrs)

    async def _set_attributes(self, path: str, attrs: asyncssh.SFTPAttrs) -> None:
        """Change attributes with the programs of the sandbox: the API has no call for that."""
        run = self._calls.run
        if attrs.size is not None:
            await run("truncate", "-s", str(attrs.size), path)
        if attrs.uid is not None and attrs.gid is not None:
            await run("chown", format_owner(attrs.uid, attrs.gid), path)
        if attrs.permissions is not None:
            await run("chmod", f"{stat.S_IMODE(attrs.permissions):o}", path)
        if attrs.mtime is not None:
            await run("touch", "-c", "-d", f"@{attrs.mtime}", path)

    async def fsetstat(self, file_obj: object, attrs: asyncssh.SFTPAttrs) -> None:
        """Change the attributes of an open file. They are applied when the file is closed."""
        if not isinstance(file_obj, FileWriter):
            raise asyncssh.SFTPPermissionDenied("the file is open for reading")
        file_obj.is_changed = True
        if attrs.size is not None:
            await file_obj.truncate(attrs.size)
        if attrs.uid is not None and attrs.gid is not None:
            user, group = file_obj.owner or (SAME_ID, SAME_ID)
            file_obj.owner = (
                user if attrs.uid == SAME_ID else attrs.uid,
                group if attrs.gid == SAME_ID else attrs.gid,
            )
            file_obj.has_new_owner = True
        if attrs.permissions is not None:
            file_obj.mode = attrs.permissions & 0o777
            file_obj.keeps_mode = False
        if attrs.mtime is not None:
            file_obj.modified_s = int(attrs.mtime)

    # ── Contents ─────────────────────────────────────────────────────────────────────────────────

    async def open(
        self, path: bytes, pflags: int, attrs: asyncssh.SFTPAttrs
    ) -> FileReader | FileWriter:
        """Open a file for reading, or for writing from its beginning to its end."""
        if (earlier := self._open_writers.get(self._absolute(path))) is not None:
            await earlier.close()  # so that the new handle sees its data
        if not pflags & asyncssh.FXF_WRITE:
            reader = FileReader(self._calls, self._path(path))
            await reader.fill()
            return reader
        writer = await self._open_writer(path, pflags, attrs)
        writer.appends = bool(pflags & asyncssh.FXF_APPEND)
        self._open_writers[writer.path] = writer
        return writer

    async def _open_writer(self, path: bytes, pflags: int, attrs: asyncssh.SFTPAttrs) -> FileWriter:
        if path.endswith(b"/"):  # the API would ignore the slash
            raise asyncssh.SFTPFailure(f"{self._path(path)} is the name of a directory")
        info = await self._calls.find(self._path(path))
        if info is None:
            if not pflags & asyncssh.FXF_CREAT:
                raise asyncssh.SFTPNoSuchFile(f"{self._path(path)}: no such file")
            name = self._absolute(path)
            parent = posixpath.dirname(name)
            if parent != self._parent:
                # Fail early. Otherwise the client would see the error only after it has sent
                # everything.
                await self._existing(parent.encode())
                self._parent = parent
            default = 0o666 if self.scp_mode is None else self.scp_mode
            mode = default if attrs.permissions is None else attrs.permissions
            return FileWriter(self._calls, name, mode & 0o777 & ~_UMASK, 0)
        if pflags & asyncssh.FXF_EXCL:
            raise asyncssh.SFTPFileAlreadyExists(f"{info.path} already exists")
        if info.type != pb.FILE_TYPE_REGULAR:
            raise asyncssh.SFTPFailure(f"{info.path} is not a regular file")
        old_size = 0 if pflags & asyncssh.FXF_TRUNC else info.size_bytes
        writer = FileWriter(self._calls, info.path, info.mode & 0o777, old_size)
        writer.keeps_mode = True
        writer.owner = info.user_id, info.group_id
        writer.is_changed = bool(pflags & asyncssh.FXF_TRUNC)
        return writer

    async def read(self, file_obj: object, offset: int, size: int) -> bytes:
        """Read data; empty at the end of the file."""
        if not isinstance(file_obj, FileReader):
            raise asyncssh.SFTPOpUnsupported("a file that is written cannot be read")
        return await file_obj.read(offset, size)

    async def write(self, file_obj: object, offset: int, data: bytes) -> int:
        """Write data."""
        if not isinstance(file_obj, FileWriter):
            raise asyncssh.SFTPPermissionDenied("the file is open for reading")
        await file_obj.write(offset, data)
        return len(data)

    async def fsync(self, file_obj: object) -> None:
        """Do nothing: a file that is written appears when it is closed."""

    async def close(self, file_obj: object) -> None:
        """Close a file. If the client was disconnected, the old file is not replaced."""
        if isinstance(file_obj, FileReader):
            await file_obj.close()
        elif isinstance(file_obj, FileWriter):
            if self._open_writers.get(file_obj.path) is file_obj:
                del self._open_writers[file_obj.path]
            # If sftp or scp is killed, ssh only sends end of file. Then asyncssh closes the files
            # while it handles that exception, and gives no other sign.
            if self.channel.is_closing() or sys.exception() is not None:
                file_obj.abort()
            else:
                await file_obj.close()

    def exit(self) -> None:
        """End the session. scp fails if the session has no exit status."""
        self.channel.exit(0)

    # ── Directories and names ────────────────────────────────────────────────────────────────────

    async def scandir(self, path: bytes) -> AsyncIterator[asyncssh.SFTPName]:
        """Yield the entries of a directory."""
        for info in await self._calls.call(files.list_directory, self._path(path)):
            name = posixpath.basename(info.path).encode()
            yield asyncssh.SFTPName(name, attrs=self._attributes(info))

    async def mkdir(self, path: bytes, attrs: asyncssh.SFTPAttrs) -> None:
        """Create a directory."""
        # scp must be able to fill the directory.
        default = 0o777 if self.scp_mode is None else self.scp_mode | stat.S_IRWXU
        mode = (default if attrs.permissions is None else attrs.permissions) & 0o777
        mode = mode & ~_UMASK or MODE_MIN
        await self._calls.call(files.make_directory, self._path(path), parents=False, mode=mode)

    async def remove(self, path: bytes) -> None:
        """Remove a file or a link."""
        await self._remove(path, is_directory=False)

    async def rmdir(self, path: bytes) -> None:
        """Remove an empty directory."""
        await self._remove(path, is_directory=True)

    async def _remove(self, path: bytes, is_directory: bool) -> None:
        await self._commit_writers(self._absolute(path))
        info = await self._calls.stat(self._path(path))
        if (info.type == pb.FILE_TYPE_DIRECTORY) is not is_directory:
            what = "is not a directory" if is_directory else "is a directory"
            raise asyncssh.SFTPFailure(f"{info.path} {what}")
        await self._calls.call(files.remove, info.path)
        self._abort_writer(info.path)

    async def _commit_writers(self, path: str) -> list[FileWriter]:
        """Make the open files at or below a path visible to the API, and return them."""
        writers = [it for it in self._open_writers.values() if f"{it.path}/".startswith(f"{path}/")]
        for writer in writers:
            await writer.close()
        return writers

    def _abort_writer(self, path: str) -> None:
        """Keep an open file from returning after it was removed or replaced."""
        if (writer := self._open_writers.pop(path, None)) is not None:
            writer.abort()

    async def rename(self, oldpath: bytes, newpath: bytes) -> None:
        """Rename a file or a directory, unless the new name exists."""
        await self._check_free(newpath)
        await self.posix_rename(oldpath, newpath)

    async def posix_rename(self, oldpath: bytes, newpath: bytes) -> None:
        """Rename a file or a directory. It replaces an existing file."""
        source = self._absolute(oldpath)
        target = self._absolute(newpath)
        writers = await self._commit_writers(source)
        await self._calls.call(files.move, self._path(oldpath), self._path(newpath))
        if source != target:
            self._abort_writer(target)
        for writer in writers:
            del self._open_writers[writer.path]
            writer.path = target + writer.path.removeprefix(source)
            self._open_writers[writer.path] = writer

    async def symlink(self, oldpath: bytes, newpath: bytes) -> None:
        """Create a link at `newpath`, unless it exists."""
        await self._check_free(newpath)
        await self._calls.call(files.make_link, self._path(newpath), _text(oldpath))

    async def _check_free(self, path: bytes) -> None:
        await self._commit_writers(self._absolute(path))
        try:
            info = await self._calls.stat(self._path(path))
        except asyncssh.SFTPNoSuchFile:
            return
        raise asyncssh.SFTPFileAlreadyExists(f"{info.path} already exists")

    async def readlink(self, path: bytes) -> bytes:
        """Return the target of a link."""
        info = await self._calls.stat(self._path(path))
        if info.type != pb.FILE_TYPE_SYMLINK:
            raise asyncssh.SFTPFailure(f"{info.path} is not a link")
        return info.link_target.encode()

    async def realpath(self, path: bytes) -> bytes:
        """Return the absolute form of a path, which need not exist and can begin with `~`."""
        if home := await find_home(self._calls, _text(path)):
            path = home.encode() + b"/" + path.partition(b"/")[2]
        return posixpath.normpath(self._absolute(path)).encode()

    async def link(self, oldpath: bytes, newpath: bytes) -> None:
        """Create a second name for a file."""
        await self._check_free(newpath)  # `ln` would put the link into a directory
        await self._commit_writers(self._absolute(oldpath))
        await self._calls.run(
            "ln", self._absolute(oldpath), self._absolute(newpath), is_idempotent=False
        )

    def statvfs(self, path: bytes) -> asyncssh.SFTPVFSAttrs:
        """Refuse a request for file system statistics."""
        raise asyncssh.SFTPOpUnsupported("the free space is not known; run df in the sandbox")

    def fstatvfs(self, file_obj: object) -> asyncssh.SFTPVFSAttrs:
        """Refuse a request for file system statistics."""
        return self.statvfs(b"")

    # ── Paths ────────────────────────────────────────────────────────────────────────────────────

    async def _existing(self, path: bytes) -> pb.FileInfo:
        """Return the attributes of a path, after following links."""
        info = await self._calls.find(self._path(path))
        if info is None:
            raise asyncssh.SFTPNoSuchFile(f"{self._path(path)}: no such file")
        return info

    def _path(self, path: bytes) -> str:
        begin, slash, rest = _text(path).partition("/")
        literal = "./~" if begin == "~" else begin  # the API would expand `~`
        return self._homes.get(begin, literal) + slash + rest or "."

    def _absolute(self, path: bytes) -> str:
        """Return an absolute path. It keeps `..`, whose meaning depends on symbolic links."""
        parts = posixpath.join(self._directory, self._path(path)).split("/")
        return "/" + "/".join(part for part in parts if part not in ("", "."))


def _text(path: bytes) -> str:
    """Return a path as the API takes it.

    Raises:
        SFTPInvalidFilename: It is not UTF-8.
    """
    try:
        return path.decode()
    except UnicodeDecodeError:
        raise asyncssh.SFTPInvalidFilename("names of files must be UTF-8") from None
