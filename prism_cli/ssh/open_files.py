"""Reads and writes files of the sandbox for SFTP requests, which have offsets."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import asyncssh
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.ssh.file_calls import FileCalls, as_sftp_errors
from prism_client.aio.streams.requests import Upload
from prism_contract.limits import CHUNK_BYTES_MAX
from prism_contract.rpc.chunks import Chunk

_ZEROS: Final = bytes(CHUNK_BYTES_MAX)
#: The mode for files without any permission bits. To the API, 0 means the default mode, which lets
#: everybody read.
MODE_MIN: Final = 0o400
#: -1 in 32 bits. As for chown(2), sshfs sends it for a user or a group that stays the same.
SAME_ID: Final = 2**32 - 1


def format_owner(user: int, group: int) -> str:
    """Return the argument of the program chown."""
    return ("" if user == SAME_ID else str(user)) + ("" if group == SAME_ID else f":{group}")


def _take(buffer: bytearray, size: int) -> bytes:
    """Remove up to `size` bytes from the beginning of a buffer, and return them."""
    with memoryview(buffer) as view:
        data = bytes(view[:size])
    del buffer[:size]
    return data


class FileWriter:
    """Writes a file sequentially. The file becomes visible when it is closed.

    Ranges that the client skips are copied from the old file. So a client can also append data, or
    change a part of the file.

    `old_size` is the size of the existing file whose contents are kept, or 0 if there is none.
    """

    def __init__(self, calls: FileCalls, path: str, mode: int, old_size: int) -> None:
        self._calls = calls
        self.path = path
        self.mode = mode
        #: Whether the existing file keeps its mode. Only its owner could set the mode again.
        self.keeps_mode = False
        #: Modification time in seconds since 1970; None means the time of `close`.
        self.modified_s: int | None = None
        #: The user id and the group id of the owner. If None, the session's user owns the file.
        self.owner: tuple[int, int] | None = None
        #: Whether the client has set the owner. Otherwise the old owner is kept, if the user has
        #: permission to set it.
        self.has_new_owner = False
        #: Whether each write goes to the end of the file, whatever its offset is.
        self.appends = False
        #: Whether there is something to commit. A needless commit would undo the writes of others.
        self.is_changed = True
        self._is_aborted = False
        #: Why a write has failed. Clients send more data before they see the error.
        self._failure: str | None = None
        self._old_size = old_size
        #: The size that the client has set. The zeros are added last, so it can still write there.
        self._set_size = 0
        self._buffer = bytearray()
        self._sent = 0
        self._stream: Upload | None = None

    @property
    def position(self) -> int:
        """The offset of the next write. All data before it is final."""
        return self._sent + len(self._buffer)

    @property
    def size(self) -> int:
        """Size of the file if it is closed now."""
        return max(self.position, self._old_size, self._set_size)

    async def write(self, offset: int, data: bytes) -> None:
        """Write data at an offset, which must not be before the end of the last data.

        Raises:
            SFTPOpUnsupported: The offset is before the end of the last data.
        """
        if self._is_aborted:
            return
        if self.appends:
            offset = self.size
        if offset < self.position:
            raise asyncssh.SFTPOpUnsupported(
                f"{self.path}: files in a sandbox can only be written from the beginning to the end"
            )
        self.is_changed = True
        with self._remember_failure():
            await self._fill(offset)
            await self._append(data)

    async def truncate(self, size: int) -> None:
        """Set the size of the file.

        Raises:
            SFTPOpUnsupported: More than `size` bytes were already written.
        """
        if size < self.position:
            raise asyncssh.SFTPOpUnsupported(f"{self.path}: written data cannot be cut off")
        self._old_size = min(self._old_size, size)
        self._set_size = size

    async def close(self) -> None:
        """Complete the file, which replaces an existing one. A later write opens it again."""
        if self._is_aborted or not self.is_changed:
            return
        with self._remember_failure():
            await self._fill(self.size)
            await self._send(is_last=True)
        assert self._stream is not None  # noqa: S101
        with self._remember_failure(), as_sftp_errors():
            info = await self._stream.finish()
        self.is_changed = False
        self._old_size = self._sent
        self._sent = 0
        self._stream = None
        if self.owner is not None and self.owner != (info.user_id, info.group_id):
            try:
                await self._calls.run("chown", format_owner(*self.owner), self.path)
            except asyncssh.SFTPError:
                if self.has_new_owner:
                    raise

    def abort(self) -> None:
        """Leave the old file as it is, and discard all later writes."""
        self._is_aborted = True
        if self._stream is not None:
            self._stream.cancel()

    @contextmanager
    def _remember_failure(self) -> Iterator[None]:
        """Repeat an error of the block in all later blocks, so that the file gets no gap."""
        if self._failure is not None:
            raise asyncssh.SFTPFailure(self._failure)
        try:
            yield
        except asyncssh.SFTPError as error:
            self._failure = error.reason
            raise

    async def _fill(self, offset: int) -> None:
        """Copy the old file up to an offset, and pad with zeros beyond its end."""
        if self.position < min(offset, self._old_size):
            parts = self._calls.read(self.path, self.position)
            with as_sftp_errors():
                async for part in parts:
                    await self._append(part.data[: min(offset, self._old_size) - self.position])
                    if self.position >= min(offset, self._old_size):
                        break
            await parts.aclose()  # type: ignore[attr-defined]
        while self.position < offset:
            await self._append(_ZEROS[: offset - self.position])

    async def _append(self, data: bytes) -> None:
        self._buffer += data
        while len(self._buffer) >= CHUNK_BYTES_MAX:
            await self._send()

    async def _send(self, is_last: bool = False) -> None:
        """Send a message: a chunk, or the rest with the attributes of the file."""
        data = _take(self._buffer, CHUNK_BYTES_MAX)
        self._sent += len(data)
        request = pb.WriteFileRequest()
        if self._stream is None:
            request.path = self.path
        if is_last:  # clients set the attributes after they have sent the data
            request.mode = 0 if self.keeps_mode else self.mode or MODE_MIN
            if self.modified_s is not None:
                request.modify_time.seconds = self.modified_s
        with as_sftp_errors():
            if self._stream is None:
                request.data = data
                self._stream = await self._calls.open_write(request)
            else:
                await self._stream.write(Chunk(request, "data", data))


class FileReader:
    """Serves sequential reads from one stream. A read at another offset opens a new stream."""

    def __init__(self, calls: FileCalls, path: str) -> None:
        self._calls = calls
        self.path = path
        #: The offset of the last read. A client that repeats a read waits for the file to grow.
        self._last_read: int | None = None
        self._seek(0)

    def _seek(self, offset: int) -> None:
        self._parts = self._calls.read(self.path, offset)
        #: Data that follows the offset.
        self._buffer = bytearray()
        self._offset = offset
        self._is_at_end = False

    async def fill(self, size: int = 1) -> None:
        """Receive data until there is enough, or the file ends."""
        with as_sftp_errors():
            while len(self._buffer) < size and not self._is_at_end:
                try:
                    part = await anext(self._parts, None)
                except Exception:
                    self._seek(self._offset)  # the failed stream would look like end of file
                    raise
                if part is None:
                    self._is_at_end = True
                else:
                    self._buffer += part.data

    async def read(self, offset: int, size: int) -> bytes:
        """Return data at an offset; less than `size` only at the end of the file."""
        is_repeated = offset == self._last_read
        self._last_read = offset
        if self._is_at_end and offset >= self._offset + len(self._buffer) and not is_repeated:
            # Clients request more data before they know where the file ends.
            return b""
        if offset != self._offset or (is_repeated and self._is_at_end):
            await self.close()
            self._seek(offset)
        await self.fill(size)
        data = _take(self._buffer, size)
        self._offset += len(data)
        return data

    async def close(self) -> None:
        """End the stream."""
        await self._parts.aclose()  # type: ignore[attr-defined]
