"""Copies files and directory trees between this machine and sandboxes, as tar archives."""

import asyncio
import contextvars
import os
import select
import stat
import sys
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Final, TypeAlias

from prism.sandbox.v1 import sandbox_pb2 as pb
from prism.snapshot.v1.files_pb2 import ReadSnapshotArchiveRequest

from prism_client.aio.connection import Connection
from prism_client.aio.copy_paths import (
    LocalDestination,
    SandboxPaths,
    name_of_copy,
    resolve_local,
    with_slashes,
)
from prism_client.aio.streams.archives import (
    ReadRequest,
    Run,
    Runner,
    receive,
    retry,
    send,
    to_problems,
)
from prism_client.errors import ClientError, check_size
from prism_contract.errors import NotFoundError, PrismError
from prism_contract.limits import CHUNK_BYTES_MAX, GIB, KIB, MIB
from prism_contract.reasons import BY_SANDBOX
from prism_contract.rpc.status import RemoteError
from prism_contract.threads import join
from prism_formats.archive import local
from prism_formats.archive.entry import Entry, Kind
from prism_formats.archive.parts import Part
from prism_formats.archive.problems import Problem
from prism_formats.archive.reader import ArchiveError

#: Called with the number of bytes copied since the last call, and the total if it is known. The
#: number is negative if the connection broke and the copy starts again.
OnProgress: TypeAlias = Callable[[int, int | None], None]

#: Maximum number of failures, and of warnings, in a result. A hostile sandbox could send any
#: number.
_PROBLEMS_MAX: Final = 1000
#: Maximum number of concurrent `run_copy` calls. Each one holds some open files; further copies
#: wait.
_COPIES_MAX: Final = 32
#: Default limit for a file that is read into memory. A trainer reads many at the same time.
READ_LIMIT_BYTES: Final = 64 * MIB
#: Default limit for what one call writes to the disk of this machine.
DOWNLOAD_LIMIT_BYTES: Final = GIB
#: An entry of a download counts as at least this size, so that the limit also protects inodes.
ENTRY_BYTES_MIN: Final = 4 * KIB


@dataclass(slots=True)
class CopyResult:
    """The result of a copy.

    Attributes:
        files: The number of files and links that were copied.
        bytes: The number of bytes that were copied.
        failed: The number of files that could not be copied.
        failures: The path and the error of these files; at most about 1,000.
        warnings: The path and the reason for each file that was skipped or changed on purpose.
    """

    files: int = 0
    bytes: int = 0
    failed: int = 0
    failures: list[tuple[str, PrismError]] = field(default_factory=list)
    warnings: list[tuple[str, str]] = field(default_factory=list)

    def add_problems(
        self, root: str, problems: Iterable[Problem], failures: int | None = None
    ) -> None:
        """Add problems with files below `root`.

        Args:
            root: Path of the file or directory that is copied.
            problems: The problems.
            failures: The total number of failures, if `problems` is incomplete.
        """
        before = self.failed
        for problem in problems:
            relative = os.fsdecode(problem.path)
            path = f"{root.rstrip('/')}/{relative}" if relative else root
            if problem.is_warning:
                if len(self.warnings) < _PROBLEMS_MAX:
                    self.warnings.append((path, problem.message))
                continue
            self.failed += 1
            if len(self.failures) < _PROBLEMS_MAX:
                self.failures.append((path, ClientError(problem.message)))
        if failures is not None:
            self.failed = before + failures

    def add(self, other: "CopyResult") -> None:
        """Add the result of another copy."""
        self.files += other.files
        self.bytes += other.bytes
        self.failed += other.failed
        self.failures += other.failures
        self.warnings += other.warnings


class CopyError(ClientError):
    """Some files could not be copied. The others were copied.

    Attributes:
        result: The result of the copy, with the error of each failed file.
    """

    reason = "COPY_INCOMPLETE"

    def __init__(self, result: CopyResult) -> None:
        path, why = result.failures[0] if result.failures else ("", "")
        others = f", and {result.failed - 1} more" if result.failed > 1 else ""
        super().__init__(f"not copied: {path}: {why}{others}")
        self.result = result


class Copier:
    """Copies between this machine and sandboxes.

    Names, permissions, times, links and holes in files are kept. A file appears at its destination
    when it is complete. A file that fails does not stop the others; it is in the result. All
    methods raise PrismError if nothing could be copied, or if the copy could not continue.

    Args:
        run: Runs an awaitable in the event loop of the connection, and returns its result. The
            methods block, so they must be called in another thread.
        on_progress: Called for each part of an archive, perhaps in another thread.
        keep_owners: Whether the copies keep the user and group ids of the originals. Otherwise they
            belong to the sandbox's user, or to the user of this process.
    """

    def __init__(
        self,
        connection: Connection,
        run: Run,
        on_progress: OnProgress = lambda _new, _total: None,
        *,
        keep_owners: bool = False,
    ) -> None:
        self._connection = connection
        self._run = run
        self._on_progress = on_progress
        self._keep_owners = keep_owners

    def check_directory(self, sandbox: str, path: str) -> None:
        """Check that there is a directory in a sandbox, or on this machine if `sandbox` is empty.

        Raises:
            ClientError: The path is not a directory.
        """
        if sandbox:
            info = self._remote(sandbox).find(path)
            is_directory = info is not None and info.type == pb.FILE_TYPE_DIRECTORY
        else:
            is_directory = os.path.isdir(path)
        if not is_directory:
            shown = f"{sandbox}:{path}" if sandbox else path
            raise ClientError(f"{shown}: no such directory; several files need one")

    def upload(self, source: str, sandbox: str, path: str) -> CopyResult:
        """Copy a file or a directory into a sandbox.

        Args:
            source: Path on this machine. If it ends with `/.`, only the directory's contents are
                copied.
            sandbox: Id or name.
            path: Path in the sandbox. If it is a directory, the copy goes into it.
        """
        source = with_slashes(source)
        resolve_local(source)
        try:
            status = os.stat(source)
            is_directory = stat.S_ISDIR(status.st_mode)
            if not is_directory and not stat.S_ISREG(status.st_mode):
                raise ClientError(f"{source}: not a regular file or a directory")
            with os.scandir(source) if is_directory else open(source, "rb"):
                # Only check that the source is readable.
                pass
        except FileNotFoundError as error:
            raise _not_found(f"{source}: {error.strerror}") from None
        except OSError as error:
            raise ClientError(f"{source}: {error.strerror}") from None
        directory, name = self._remote(sandbox).destination(
            path, name_of_copy(source), is_directory=is_directory
        )
        return self._send(
            self._first_request(sandbox, directory, name),
            partial(local.pack, source, os.fsencode(name_of_copy(source)) or b"."),
            source,
            None if is_directory else local.data_bytes(status),
        )

    def upload_archive(self, descriptor: int, sandbox: str, path: str) -> CopyResult:
        """Write the files of a tar archive, which is read from an open file, into a directory.

        Args:
            descriptor: The open file, such as a pipe. It stays open.
            sandbox: Id or name.
            path: Path of the directory in the sandbox.
        """

        def read() -> Generator[Part, None, None]:
            while True:
                try:
                    while data := os.read(descriptor, CHUNK_BYTES_MAX):
                        yield Part(data)
                    return
                except BlockingIOError:  # another process has made the pipe non-blocking
                    select.select([descriptor], [], [])
                except OSError as error:
                    raise ClientError(f"cannot read the archive: {error.strerror}") from None

        info = self._remote(sandbox).find(path)
        if info is None or info.type != pb.FILE_TYPE_DIRECTORY:
            raise ClientError(
                f"{sandbox}:{path} is not a directory; - is a tar archive, and its files are "
                "written into a directory"
            )
        first = self._first_request(sandbox, info.path, "")
        return self._send(first, read, "-", is_pipe=True)

    def upload_parts(
        self,
        open_parts: Callable[[], Generator[Part, None, None]],
        sandbox: str,
        directory: str,
        name: str = "",
        owner: str = "",
    ) -> CopyResult:
        """Write the files of an archive into a directory.

        Args:
            open_parts: Returns the archive. It is called again if the connection broke.
            sandbox: Id or name.
            directory: Path of the directory in the sandbox.
            name: If given, the archive has one file or directory, which gets this name.
            owner: The user who gets the files, instead of the sandbox's user.
        """
        first = self._first_request(sandbox, directory, name)
        first.owner = owner
        return self._send(first, open_parts, sandbox)

    def copy_between(self, source_sandbox: str, source: str, sandbox: str, path: str) -> CopyResult:
        """Copy a file or a directory of one sandbox into another.

        Args:
            source_sandbox: Id or name of the sandbox to copy from.
            source: Path in it, as in `download`.
            sandbox: Id or name of the sandbox to copy to.
            path: Path in it, as in `upload`.
        """
        info = self._remote(source_sandbox).find(source)
        if info is None:
            raise _not_found(f"{source_sandbox}:{source}: no such file")
        name = name_of_copy(source)
        directory, new_name = self._remote(sandbox).destination(
            path, name, is_directory=info.type == pb.FILE_TYPE_DIRECTORY
        )
        request = _read_request(source_sandbox, source, name, self._keep_owners)

        def read() -> Generator[Part, None, None]:
            yield from self._receive_parts(request)

        return self._send(
            self._first_request(sandbox, directory, new_name),
            read,
            f"{source_sandbox}:{source}",
        )

    def download(
        self,
        sandbox: str,
        path: str,
        destination: str,
        *,
        is_snapshot: bool = False,
        limit: int | None = None,
    ) -> CopyResult:
        """Copy a file or a directory from a sandbox to this machine.

        Args:
            sandbox: Id or name.
            path: Path in the sandbox. If it ends with `/.`, only the directory's contents are
                copied.
            destination: Path on this machine. If it is a directory, the copy goes into it.
            is_snapshot: Whether `sandbox` is the name of a snapshot instead.
            limit: The largest total size to accept, in bytes.
        """
        if self._keep_owners and (sys.platform != "linux" or os.geteuid() != 0):
            raise ClientError(
                "only root on Linux can give files to other users; use sudo, or no --archive"
            )
        target = LocalDestination(destination, name_of_copy(path))
        request: ReadRequest = _read_request(sandbox, path, name_of_copy(path), self._keep_owners)
        if is_snapshot:
            request = ReadSnapshotArchiveRequest(
                snapshot=sandbox,
                path=request.path,
                name=request.name,
                with_privileges=self._keep_owners,
            )
        receive = partial(self._receive, request, f"{sandbox}:{path}", target, limit)
        try:
            return retry(self._run, self._connection.timeout_s, receive)
        except RemoteError as error:
            raise _with_sandbox(error, sandbox, path) from None

    def download_archive(
        self, sandbox: str, path: str, write: Callable[[bytes], None]
    ) -> CopyResult:
        """Read a file or a directory as a tar archive, and call `write` with each piece."""
        result = CopyResult()
        parts = self._receive_parts(
            _read_request(sandbox, path, name_of_copy(path), self._keep_owners)
        )
        for part in parts:
            result.add_problems(f"{sandbox}:{path}", part.problems)
            write(part.data)
            result.bytes += len(part.data)
            self._on_progress(len(part.data), None)
        return result

    # ── One attempt ──

    def _remote(self, sandbox: str) -> SandboxPaths:
        return SandboxPaths(self._run, self._connection, sandbox)

    def _receive_parts(self, request: ReadRequest) -> Iterator[Part]:
        return receive(self._run, self._connection, request)

    def _first_request(self, sandbox: str, directory: str, name: str) -> pb.WriteArchiveRequest:
        return pb.WriteArchiveRequest(
            sandbox=sandbox,
            path=os.fsencode(directory),
            name=os.fsencode(name),
            keep_owners=self._keep_owners,
        )

    def _send(
        self,
        first: pb.WriteArchiveRequest,
        open_parts: Callable[[], Generator[Part, None, None]],
        source: str,
        total: int | None = None,
        *,
        is_pipe: bool = False,
    ) -> CopyResult:
        """Send an archive to a sandbox.

        Args:
            first: The first request.
            open_parts: Returns the archive. It is called again if the connection broke.
            source: The origin of the archive, for error messages.
            total: Size of the file that is sent, if it is known.
            is_pipe: Whether the archive can be read only once, and a read can block forever.
        """

        def attempt() -> CopyResult:
            result = CopyResult()
            sent = reported = 0

            def on_sent(part: Part) -> None:
                nonlocal sent, reported
                sent += len(part.data)
                result.add_problems(source, part.problems)
                # The archive is a little larger than the file in it.
                progress = sent if total is None else min(sent, total)
                if progress != reported:
                    self._on_progress(progress - reported, total)
                    reported = progress

            parts = open_parts()
            try:
                response = self._run(send(self._connection, first, parts, on_sent, is_pipe=is_pipe))
            except BaseException:
                self._on_progress(-reported, total)
                raise
            finally:
                with suppress(ValueError):  # after Ctrl-C, a thread may still read from a pipe
                    parts.close()
            result.files = response.files
            result.bytes = response.size_bytes
            destination = f"{first.sandbox}:{os.fsdecode(first.path)}"
            result.add_problems(destination, to_problems(response.problems), response.failures)
            return result

        try:
            return attempt() if is_pipe else retry(self._run, self._connection.timeout_s, attempt)
        except RemoteError as error:
            if error.reason == "FILE_NOT_FOUND":
                path = f"{os.fsdecode(first.path).rstrip('/')}/{os.fsdecode(first.name)}"
                raise _not_found(
                    f"{first.sandbox}:{path}: its parent directory does not exist"
                ) from None
            raise

    def _receive(
        self,
        request: ReadRequest,
        source: str,
        target: "LocalDestination",
        limit: int | None,
    ) -> CopyResult:
        """Write an archive from a sandbox, which may be hostile, into a directory."""
        result = CopyResult()
        total: int | None = None
        size = 0
        previous: list[bytes] = []

        def count(entry: Entry) -> None:
            nonlocal size, previous
            # Directories that the archive leaves out are created too.
            names = entry.path.rstrip(b"/").split(b"/")
            if (parents := names[:-1]) != previous[: len(parents)]:
                known = os.path.commonprefix([previous, parents])  # noqa: RUF071 - lists of names
                size += (len(parents) - len(known)) * ENTRY_BYTES_MIN
            previous = names
            # Holes count: some file systems fill them, and callers read the files afterwards.
            size += max(entry.size, ENTRY_BYTES_MIN)
            for name, value in entry.attributes.items():
                size += len(name) + len(value)
            check_size(source, size, limit)

        def begin(entry: Entry) -> None:
            nonlocal total
            target.check(is_directory=entry.kind is Kind.DIRECTORY)
            total = entry.data_bytes if entry.kind is Kind.FILE else None

        written = 0
        try:
            with local.open_unpacker(
                target.directory, os.fsencode(target.name), begin, keep_owners=self._keep_owners
            ) as unpacker:
                unpacker.marks_links = True
                unpacker.on_entry = count
                for part in self._receive_parts(request):
                    result.add_problems(source, part.problems)
                    if part.is_damaged:
                        unpacker.discard_file()
                    unpacker.feed(part.data)
                    self._on_progress(unpacker.data_bytes - written, total)
                    written = unpacker.data_bytes
                if not unpacker.is_complete:
                    raise ClientError(
                        "the node ended the archive too early", reason="TRANSFER_FAILED"
                    )
        except OSError as error:
            raise ClientError(f"{target.directory}: {error.strerror}") from None
        except ArchiveError as error:  # such as a file with too many extended attributes
            error.metadata |= BY_SANDBOX
            raise
        except BaseException:
            self._on_progress(-written, total)
            raise
        result.files = unpacker.files
        result.bytes = unpacker.data_bytes
        result.add_problems(target.directory, unpacker.problems, unpacker.failures)
        return result


def _with_sandbox(error: RemoteError, sandbox: str, path: str) -> PrismError:
    """Return the error for a path that cannot be read, with the name of the sandbox."""
    if error.reason == "FILE_NOT_FOUND":
        return _not_found(f"{sandbox}:{path}: no such file")
    return error


def _not_found(message: str) -> NotFoundError:
    return NotFoundError(message, reason="FILE_NOT_FOUND")


def _read_request(
    sandbox: str, path: str, name: str, with_privileges: bool
) -> pb.ReadArchiveRequest:
    return pb.ReadArchiveRequest(
        sandbox=sandbox,
        path=os.fsencode(path),
        name=os.fsencode(name),
        with_privileges=with_privileges,
    )


async def run_copy(
    connection: Connection,
    copy: Callable[[Copier], CopyResult],
    *,
    keep_owners: bool = False,
    runner: Runner | None = None,
) -> CopyResult:
    """Use a `Copier` from the event loop of its connection.

    A cancellation stops the copy and waits for it, so no local file changes afterwards. If the
    source of an upload uses a `Runner`, pass it as `runner`, so that the source stops too.

    Copies have their own thread pool. Each one waits for a thread of the loop's default executor,
    which reads its files. In that executor, a few copies would take all threads and deadlock.
    """
    run = runner or Runner()
    copier = Copier(connection, run, keep_owners=keep_owners)
    work = _threads(os.getpid()).submit(partial(contextvars.copy_context().run, copy, copier))

    def stop() -> None:
        work.cancel()  # a queued copy must not wait for the other copies
        run.stop()

    return await join(asyncio.wrap_future(work), stop)


@cache
def _threads(_pid: int) -> ThreadPoolExecutor:
    """Return this process's thread pool. A forked child needs a new one, hence the pid."""
    return ThreadPoolExecutor(_COPIES_MAX, "prism-copy")
