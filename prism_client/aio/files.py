"""The files of a sandbox."""

from __future__ import annotations

import os
from functools import partial

from prism_client.aio.copying import (
    DOWNLOAD_LIMIT_BYTES,
    READ_LIMIT_BYTES,
    CopyError,
    CopyResult,
    run_copy,
)
from prism_client.aio.file_watch import AsyncFileWatch
from prism_client.aio.models import FileInfo
from prism_client.aio.opening import awaitable_context_manager
from prism_client.aio.operations import files
from prism_client.aio.operations.reference import SandboxRef
from prism_client.arguments import check_text, encode_text
from prism_client.errors import ClientError
from prism_client.hints import HintsMixin
from prism_contract.errors import InvalidArgumentError, NotFoundError
from prism_contract.threads import run_in_thread


class AsyncFiles(HintsMixin):
    """The files of a sandbox. Relative paths start in the default working directory of commands.

    Methods raise `NotFoundError` if the file does not exist. For other failures they raise
    `PrismError`, whose reason names the errno, such as FILE_EACCES.
    """

    def __init__(self, sandbox: SandboxRef) -> None:
        self._sandbox = sandbox

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self._sandbox.id}>"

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
        return await files.read(self._sandbox, path, limit)

    async def write(
        self,
        path: str,
        data: str | bytes,
        *,
        mode: int | None = None,
        if_sha256: str | None = None,
        if_missing: bool = False,
    ) -> None:
        """Write a file, and create missing parents. Nothing changes until all data has arrived.

        An existing file keeps its owner, permissions and links.

        Args:
            path: Path of the file. `~` is the home directory of the user that runs commands.
            data: The contents. Text is written as UTF-8.
            mode: Permission bits. With None or 0, an existing file keeps its mode, and a new file
                gets 0644.
            if_sha256: Write only if the file's contents have this SHA-256, in hexadecimal.
            if_missing: Write only if nothing is at the path.

        Raises:
            WrongStateError: The file does not match `if_sha256`; the reason is FILE_CHANGED.
            AlreadyExistsError: The path exists, despite `if_missing`; the reason is FILE_EXISTS.
        """
        if if_sha256 is not None and not check_text("if_sha256", if_sha256):
            raise InvalidArgumentError("if_sha256: must not be empty", field="if_sha256")
        contents = encode_text("data", data) if isinstance(data, str) else data
        await files.write_with_parents(
            self._sandbox,
            path,
            contents,
            mode=mode or 0,
            if_sha256=if_sha256 or "",
            if_missing=if_missing,
        )

    async def list(self, path: str) -> list[FileInfo]:
        """Return the entries of a directory, in order of their names.

        Raises:
            WrongStateError: There are over 1,000,000, or they have over 256 MiB; the reason is
                TOO_MANY_FILES.
        """
        return [FileInfo.from_proto(it) for it in await files.list_directory(self._sandbox, path)]

    async def stat(self, path: str) -> FileInfo:
        """Return the attributes of a path. A symbolic link is not followed."""
        return FileInfo.from_proto(await files.stat(self._sandbox, path))

    async def exists(self, path: str) -> bool:
        """Return whether there is a file, a directory or a symbolic link at the path."""
        return await files.find(self._sandbox, path) is not None

    async def make_directory(self, path: str, *, mode: int = 0o755) -> None:
        """Create a directory with its parents. It is not an error if the directory exists.

        A `mode` of 0 means the default, 0755.
        """
        await files.make_directory(self._sandbox, path, mode=mode)

    async def move(self, source: str, target: str) -> None:
        """Rename a file or a directory. An existing file at the target is replaced."""
        await files.move(self._sandbox, source, target)

    async def remove(self, path: str, *, recursive: bool = False) -> None:
        """Delete a file, or a directory, which must be empty unless `recursive` is set."""
        await files.remove(self._sandbox, path, recursive=recursive)

    @awaitable_context_manager
    async def watch(self, path: str, *, recursive: bool = False) -> AsyncFileWatch:
        """Watch a directory for changes. All changes after this call are reported.

        Args:
            path: Path of the directory.
            recursive: Also watch all subdirectories, including new ones, up to 10,000.

        Example:
            async with sandbox.files.watch("/workspace", recursive=True) as changes:
                async for change in changes:
                    if change.path == "/workspace/build/done":
                        break
        """
        if not check_text("path", path).startswith("/"):
            # The "overflow" event of this client must have an absolute path too.
            path = (await self.stat(path)).path
        return AsyncFileWatch(await files.open_watch(self._sandbox, path, recursive=recursive))

    async def upload(
        self, source: str | os.PathLike[str], path: str, *, check: bool = True
    ) -> CopyResult:
        """Copy a file or a directory of this machine into the sandbox.

        Permissions, timestamps, links and holes in sparse files are preserved. Missing parent
        directories are created.

        Args:
            source: Path on this machine. If it ends with `/.`, only the directory's contents are
                copied.
            path: Path in the sandbox. If it is a directory, the copy goes into it.
            check: Raise an error if some files could not be copied. The other files are copied in
                any case.

        Returns:
            The number of files and bytes that were copied, and the files that were skipped on
            purpose.

        Raises:
            NotFoundError: There is nothing to copy.
            CopyError: Some files could not be copied; `error.result` lists them.
        """
        copy = partial(
            run_copy,
            self._sandbox.connection,
            lambda it: it.upload(os.fspath(source), self._sandbox.id, path),
        )
        with self._sandbox.checking_recoveries(), self._sandbox.reporting_if_raised():
            try:
                result = await copy()
            except NotFoundError:
                parent = path.rstrip("/").rpartition("/")[0]
                has_source = await run_in_thread(os.path.exists, source)
                if not parent or not has_source or await self.exists(parent):
                    raise
                await self.make_directory(parent)
                result = await copy()
        return _checked(result) if check else result

    async def download(
        self,
        path: str,
        destination: str | os.PathLike[str],
        *,
        check: bool = True,
        limit: int | None = DOWNLOAD_LIMIT_BYTES,
    ) -> CopyResult:
        """Copy a file or a directory of the sandbox to this machine.

        The sandbox may be hostile: nothing is written outside of the destination.

        Args:
            path: Path in the sandbox. If it ends with `/.`, only the directory's contents are
                copied.
            destination: Path on this machine. If it is a directory, the copy goes into it.
            limit: The largest total size to accept, in bytes. Holes count, and each file counts as
                at least 4 KiB. Default: 1 GiB. None: any size.
            check: Raise an error if some files could not be copied. The other files are copied in
                any case.

        Returns:
            The number of files and bytes that were copied, and the files that were skipped on
            purpose.

        Raises:
            NotFoundError: There is nothing to copy.
            CopyError: Some files could not be copied; `error.result` lists them.
            ClientError: The files exceed `limit`; the reason is FILE_TOO_LARGE. Those that were
                copied until then stay.
        """
        with self._sandbox.checking_recoveries(), self._sandbox.reporting_if_raised():
            result = await run_copy(
                self._sandbox.connection,
                lambda it: it.download(self._sandbox.id, path, os.fspath(destination), limit=limit),
            )
        return _checked(result) if check else result


def _checked(result: CopyResult) -> CopyResult:
    """Return the result of a copy, after checking that no file has failed.

    Raises:
        CopyError: Some files are missing.
    """
    if result.failed:
        raise CopyError(result)
    return result
