"""The files of snapshots, and what has changed in them or in a sandbox."""

from __future__ import annotations

import os
from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import AbstractContextManager, ExitStack, aclosing, nullcontext
from functools import partial
from typing import Any, Final, Literal

from prism.snapshot.v1 import files_pb2 as pb

from prism_client.aio.connection import Connection
from prism_client.aio.copy_paths import resolve_local
from prism_client.aio.copying import (
    DOWNLOAD_LIMIT_BYTES,
    READ_LIMIT_BYTES,
    CopyError,
    CopyResult,
    run_copy,
)
from prism_client.aio.models import FileInfo
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.operations.snapshot_files import (
    DIFF_BYTES_MAX,
    Reset,
    list_changes,
    list_snapshot_files,
    read_changes,
    read_snapshot_file,
    stat_snapshot_file,
)
from prism_client.arguments import check_text
from prism_client.errors import ClientError, check_size
from prism_contract.errors import InvalidArgumentError, PrismError
from prism_contract.reasons import has_trait
from prism_contract.threads import run_in_thread

Format = Literal["tar", "patch", "text-patch"]
_FORMATS: Final = {
    "tar": pb.CHANGES_FORMAT_TAR,
    "patch": pb.CHANGES_FORMAT_PATCH,
    "text-patch": pb.CHANGES_FORMAT_PATCH_AS_TEXT,
}
#: The letter before a path in a list of changes, as in `docker diff`.
LETTERS: Final = {
    pb.CHANGE_TYPE_ADDED: "A",
    pb.CHANGE_TYPE_CHANGED: "C",
    pb.CHANGE_TYPE_REMOVED: "D",
}


async def read_patch(
    connection: Connection, request: pb.ReadChangesRequest, limit: int | None
) -> str:
    """Return a patch as text. Raises the same errors as `list_changes`."""
    data = await _join(
        partial(read_changes, connection, request), limit, "the patch", "DIFF_TOO_LARGE"
    )
    return data.decode(errors="replace")


def path_of(change: pb.Change) -> str:
    """Return a path with surrogates for the bytes that are not UTF-8, as `os.listdir` does."""
    return change.raw_path.decode(errors="surrogateescape") or change.path


async def _join(
    read: Callable[[Reset], AsyncGenerator[Any, None]], limit: int | None, subject: str, reason: str
) -> bytes:
    data = bytearray()
    async with aclosing(read(data.clear)) as responses:
        async for response in responses:
            data.extend(response.data)
            check_size(subject, len(data), limit, reason)
    return bytes(data)


async def compare(
    connection: Connection,
    since: str,
    path: str,
    *,
    sandbox: SandboxRef | None = None,
    snapshot: str = "",
) -> AsyncDiff:
    """Return the changes in a sandbox or in a snapshot."""
    request = pb.ListChangesRequest(
        sandbox=sandbox.id if sandbox else "",
        snapshot=snapshot,
        since=check_text("since", since),
        path=check_text("path", path),
    )
    checking_recoveries = sandbox.checking_recoveries if sandbox else nullcontext
    with checking_recoveries():
        changes = (await list_changes(connection, request)).changes
    return AsyncDiff(connection, request, changes, checking_recoveries)


class AsyncDiff:
    """The changes in a sandbox or a snapshot. The object is falsy if there are no changes.

    The lists have absolute paths, also those of all files in a new or removed directory. For a
    sandbox, `patch` and `save` read its current files again. For a consistent result, compare a
    snapshot.
    """

    def __init__(
        self,
        connection: Connection,
        request: pb.ListChangesRequest,
        changes: Iterable[pb.Change],
        checking_recoveries: Callable[[], AbstractContextManager[None]] = nullcontext,
    ) -> None:
        self._connection = connection
        self._checking_recoveries = checking_recoveries
        self._request = request
        self._paths: dict[int, list[str]] = {kind: [] for kind in pb.ChangeType.values()}
        for change in changes:
            self._paths.get(change.type, self._paths[pb.CHANGE_TYPE_CHANGED]).append(
                path_of(change)
            )

    def __repr__(self) -> str:
        counts = (
            f"{len(self.added)} added, {len(self.changed)} changed, {len(self.removed)} removed"
        )
        return f"<{type(self).__name__}: {counts}>"

    def __bool__(self) -> bool:
        return any(self._paths.values())

    @property
    def added(self) -> list[str]:
        """The new paths."""
        return self._paths[pb.CHANGE_TYPE_ADDED]

    @property
    def changed(self) -> list[str]:
        """The paths with other contents, or another type, mode, owner or extended attribute."""
        return self._paths[pb.CHANGE_TYPE_CHANGED]

    @property
    def removed(self) -> list[str]:
        """The paths that are gone."""
        return self._paths[pb.CHANGE_TYPE_REMOVED]

    async def patch(
        self, path: str = "", *, limit: int | None = DIFF_BYTES_MAX, with_ignored: bool = False
    ) -> str:
        """Return the changes as a unified diff, for `git apply`. Files in `.git` are left out.

        Args:
            path: Include only this directory, and make the file names relative to it. Default: the
                `path` of `diff`.
            limit: The largest size to accept, in bytes.
            with_ignored: Also include the files that git ignores, such as `__pycache__`.

        Raises:
            ClientError: The patch is larger than `limit`; the reason is DIFF_TOO_LARGE.
            WrongStateError: A file has more than 256 MiB; the reason is FILE_EFBIG.
        """
        request = self._read_request(path, "patch", with_ignored)
        with self._checking_recoveries():
            return await read_patch(self._connection, request, limit)

    async def save(
        self,
        destination: str | os.PathLike[str],
        path: str = "",
        *,
        format: Format = "tar",
        with_ignored: bool = False,
        limit: int | None = DOWNLOAD_LIMIT_BYTES,
    ) -> None:
        """Write the changes to a file on this machine. After an error, the file is incomplete.

        Args:
            destination: Path of the file.
            path: As for `patch`.
            format: "tar": an archive with all that was added or changed. "patch": as `patch`
                returns it. "text-patch": binary files are compared line by line too, which the
                program `patch` needs.
            with_ignored: As for `patch`. An archive always has these files.
            limit: As for `patch`. Default: 1 GiB.
        """
        request = self._read_request(path, format, with_ignored)
        size = 0

        def rewind() -> None:
            nonlocal size
            size = file.truncate(file.seek(0))

        try:
            target = resolve_local(destination)
            with ExitStack() as stack, self._checking_recoveries():
                # The stack closes the file even if a cancellation drops the result.
                file = await run_in_thread(lambda: stack.enter_context(open(target, "wb")))
                reset = rewind if file.seekable() else None
                async with aclosing(read_changes(self._connection, request, reset)) as responses:
                    async for response in responses:
                        size += len(response.data)
                        check_size("the diff", size, limit, "DIFF_TOO_LARGE")
                        await run_in_thread(file.write, response.data)
        except OSError as error:
            raise ClientError(f"{destination}: {error.strerror}") from None

    def _read_request(self, path: str, form: Format, with_ignored: bool) -> pb.ReadChangesRequest:
        if form not in _FORMATS:
            raise InvalidArgumentError(f"format: use one of {', '.join(_FORMATS)}", field="format")
        compared = self._request
        return pb.ReadChangesRequest(
            sandbox=compared.sandbox,
            snapshot=compared.snapshot,
            since=compared.since,
            path=check_text("path", path) or compared.path,
            format=_FORMATS[form],
            with_ignored=with_ignored,
        )


class AsyncSnapshotFiles:
    """The files of a snapshot. A node reads them without starting a sandbox.

    A relative path begins in the working directory of the image. The methods raise the same errors
    as for a sandbox's files.
    """

    def __init__(self, connection: Connection, name: str) -> None:
        self._connection = connection
        self._name = name

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self._name}>"

    async def read(self, path: str, *, limit: int | None = READ_LIMIT_BYTES) -> str:
        """Return the contents of a text file in UTF-8. `limit` is as for `read_bytes`.

        Raises:
            ClientError: The file is not text; the reason is FILE_NOT_TEXT. Use `read_bytes`.
        """
        try:
            return (await self.read_bytes(path, limit=limit)).decode()
        except UnicodeDecodeError as error:
            raise ClientError(
                f"{path} is not text in UTF-8 ({error}): use read_bytes", reason="FILE_NOT_TEXT"
            ) from None

    async def read_bytes(self, path: str, *, limit: int | None = READ_LIMIT_BYTES) -> bytes:
        """Return the contents of a file.

        Args:
            path: Path of the file.
            limit: The largest size to accept, in bytes. Default: 64 MiB. None: any size.

        Raises:
            ClientError: The file is larger than `limit`; the reason is FILE_TOO_LARGE.
        """
        read = partial(read_snapshot_file, self._connection, self._name, path)
        return await _join(read, limit, path, "FILE_TOO_LARGE")

    async def list(self, path: str) -> list[FileInfo]:
        """Return the entries of a directory, in order of their names.

        Raises:
            WrongStateError: There are over 1,000,000, or they have over 256 MiB; the reason is
                TOO_MANY_FILES.
        """
        entries = await list_snapshot_files(self._connection, self._name, path)
        return [FileInfo.from_proto(each) for each in entries]

    async def stat(self, path: str) -> FileInfo:
        """Return the attributes of a path. A symbolic link is not followed."""
        return FileInfo.from_proto(await stat_snapshot_file(self._connection, self._name, path))

    async def exists(self, path: str) -> bool:
        """Return whether there is a file, a directory or a symbolic link at the path."""
        try:
            await self.stat(path)
        except PrismError as error:
            if not has_trait(error.reason, "no_file"):
                raise
            return False
        return True

    async def download(
        self,
        path: str,
        destination: str | os.PathLike[str],
        *,
        check: bool = True,
        limit: int | None = DOWNLOAD_LIMIT_BYTES,
    ) -> CopyResult:
        """Copy a file or a directory to this machine, as `Files.download` does for a sandbox."""
        name = self._name
        target = os.fspath(destination)
        # This call waits until a node has fetched the snapshot. The copy would not wait.
        await self.stat("/")
        result = await run_copy(
            self._connection,
            lambda it: it.download(name, path, target, is_snapshot=True, limit=limit),
        )
        if check and result.failed:
            raise CopyError(result)
        return result


class AsyncSnapshot(str):
    """The name of a snapshot, with which you can also read and compare its files.

    Example:
        step = await sandbox.snapshot()
        print(await step.files.read("/repo/main.py"))
    """

    _connection: Connection

    def __new__(cls, name: str, connection: Connection) -> AsyncSnapshot:
        """Return the name of a snapshot in the region of a connection."""
        snapshot = super().__new__(cls, name)
        snapshot._connection = connection
        return snapshot

    def __reduce__(self) -> tuple[type[str], tuple[str]]:
        # Programs store names, and load them where there is no cluster.
        return str, (str(self),)

    @property
    def name(self) -> str:
        """The name as a plain text."""
        return str(self)

    @property
    def files(self) -> AsyncSnapshotFiles:
        """The files of the snapshot."""
        return AsyncSnapshotFiles(self._connection, str(self))

    async def diff(self, since: str = "", *, path: str = "/") -> AsyncDiff:
        """Return the changes in this snapshot, compared with its image or another snapshot.

        Args:
            since: Name of the snapshot with the earlier files. Default: its image.
            path: Compare only this directory or file.

        Raises:
            WrongStateError: One of the snapshots is of a virtual machine, and no node runs
                machines; the reason is FILES_IN_DISK.
        """
        return await compare(self._connection, since, path, snapshot=str(self))
