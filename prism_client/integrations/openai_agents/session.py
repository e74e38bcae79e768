"""A session of the OpenAI Agents SDK in a Prism sandbox."""

import io
import logging
import tarfile
import tempfile
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import IO, Final, TypeVar, cast

from agents.sandbox.errors import (
    ExecTimeoutError,
    ExecTransportError,
    ExposedPortUnavailableError,
    WorkspaceArchiveReadError,
    WorkspaceArchiveWriteError,
    WorkspaceReadNotFoundError,
    WorkspaceWriteTypeError,
)
from agents.sandbox.session import BaseSandboxSession
from agents.sandbox.session.pty_types import (
    PtyExecUpdate,
    clamp_pty_yield_time_ms,
    resolve_pty_write_yield_time_ms,
)
from agents.sandbox.types import ExecResult, ExposedPortEndpoint, User
from agents.sandbox.util.tar_utils import (
    UnsafeTarMemberError,
    prepare_tar_for_hydration,
    validate_tarfile,
)
from agents.sandbox.workspace_paths import sandbox_path_str

from prism_client.aio import results
from prism_client.aio.copying import DOWNLOAD_LIMIT_BYTES
from prism_client.aio.exec import OUTPUT_LIMIT_BYTES, AsyncExec
from prism_client.aio.operations import commands
from prism_client.aio.operations.sandboxes import find_sandbox
from prism_client.aio.sandbox import AsyncSandbox, reference_of
from prism_client.aio.watching import READY, condition_of
from prism_client.errors import ClusterFaultError, check_size
from prism_client.integrations.faults import FaultLatch, is_in_recovery
from prism_client.integrations.openai_agents.commands import RunningCommand, RunningCommands
from prism_client.integrations.openai_agents.state import PrismSandboxSessionState
from prism_client.integrations.results import CUT_NOTE, with_usage
from prism_client.shells import bash_or_sh
from prism_contract.errors import PrismError, WrongStateError
from prism_contract.numerals import parse_integer
from prism_formats.archive.members import TAR_ERRORS, check_archive

Result = TypeVar("Result")

_log = logging.getLogger(__name__)
#: The Agents SDK checks each path with commands of its own, which are not steps of a history.
_is_checking_path: Final = ContextVar("is_checking_path", default=False)
#: Rows and columns of the terminals that the model uses.
_TERMINAL: Final = (24, 80)
#: Files and archives are copied in pieces of this size.
_COPY_BYTES: Final = 1 << 20
#: How often files are sent if the connection breaks meanwhile. The last error is raised.
_SEND_ATTEMPTS: Final = 5
#: Number of bytes that are kept from the end of a command's standard error.
_ERRORS_BYTES: Final = 4096
#: The file keeps its owner and permissions. A named pipe would block the command.
_WRITE_SCRIPT: Final = """
[ ! -e "$1" ] || [ -f "$1" ] || { echo "$1: not a regular file" >&2; exit 1; }
mkdir -p -- "${1%/*}/" && cat > "$1"
"""
_READ_SCRIPT: Final = '[ -f "$1" ] && exec head -c "$2" "$1"'
#: The messages of tar about the files of running programs. The archive is still complete.
_HARMLESS_TAR_ERRORS: Final = (
    "file changed as we read it",
    "File removed before we read it",
    "socket ignored",
)
#: Limit for the archive of a workspace on this machine's disk. It can have installed packages.
_WORKSPACE_BYTES_MAX: Final = 4 * DOWNLOAD_LIMIT_BYTES


class PrismSandboxSession(BaseSandboxSession):
    """A session whose commands and files are in a sandbox.

    `PrismSandboxClient` creates it. Its methods are those of the Agents SDK.

    Args:
        state: The state of the session.
        sandbox: Its sandbox, which can be paused or stopped.
    """

    def __init__(self, state: PrismSandboxSessionState, sandbox: AsyncSandbox) -> None:
        self.state: PrismSandboxSessionState = state
        self.sandbox = sandbox
        self._commands = RunningCommands()
        self._faults = FaultLatch()
        self._forwards = AsyncExitStack()
        self._endpoints: dict[int, ExposedPortEndpoint] = {}
        self._has_workspace = False
        #: Whether the workspace has got its files, and the session has not ended since then.
        self._is_in_use = False

    # ── Start and end ────────────────────────────────────────────────────────────────────────────

    async def _ensure_backend_started(self) -> None:
        state = (await self.sandbox.info()).state
        if state in ("PAUSED", "SAVED"):
            await self.sandbox.resume()
        elif state in ("STOPPING", "STOPPED"):
            await self.sandbox.restart()

    async def _prepare_backend_workspace(self) -> None:
        await self.sandbox.files.make_directory(self._root)
        self._has_workspace = True

    async def _start_workspace(self) -> None:
        # After a pause during a run, the manifest or the snapshot would replace the model's work.
        if not self._is_in_use:
            await super()._start_workspace()
            self._is_in_use = True

    async def running(self) -> bool:
        """Return whether the session was started, and its sandbox runs or recovers.

        The runner asks before each turn of the model. After False, it starts the session again.

        Raises:
            ClusterFaultError: The cluster has failed. A tool may have ignored that error.
        """
        if not self._has_workspace:
            return False
        with suppress(PrismError), self._faults.guard():
            _, record = await find_sandbox(self.sandbox._connection, self.sandbox.id)
            if record.state == READY or is_in_recovery(record):
                return True
            if not record.has_saved_memory:
                raise condition_of(record).explain(WrongStateError("the sandbox does not run"))
        self._faults.check()
        return False

    async def _shutdown_backend(self) -> None:
        """Do what the option `on_exit` says. A failure must not hide the result of the agent."""
        self._has_workspace = False
        self._is_in_use = False
        self._endpoints.clear()
        on_exit = self.state.options.on_exit
        try:
            await self._forwards.aclose()
            if on_exit == "delete":
                await self.sandbox.delete()
            elif on_exit == "stop":
                await self.sandbox.stop()
            else:
                await self.sandbox.pause()
            self._set_start_state_preserved(on_exit != "delete")
        except PrismError as error:
            _log.warning("cannot %s sandbox %s: %s", on_exit, self.sandbox.id, error.message)

    def _current_runtime_helper_cache_key(self) -> str:
        return self.sandbox.id

    # ── Commands ─────────────────────────────────────────────────────────────────────────────────

    async def exec(
        self,
        *command: str | Path,
        timeout: float | None = None,
        shell: bool | list[str] = True,
        user: str | User | None = None,
    ) -> ExecResult:
        """Run a command, and return its output and exit status.

        Args:
            command: The program and its arguments, or one line for the shell.
            timeout: Seconds after which the command is killed.
            shell: True runs the command with `bash -lc`, or with sh if the image has no bash. A
                list is another shell with its options.
            user: Name of a user of the sandbox. No sudo is needed.

        Raises:
            ExecTimeoutError: The command took longer than `timeout`.
            ExecTransportError: The sandbox is gone, or the user does not exist.
        """
        argv = self._prepare_exec_command(*command, shell=shell, user=None)
        return await self._run(
            _prefer_bash(argv, shell), user=user, timeout=timeout, listed_argv=argv
        )

    async def _exec_internal(
        self, *command: str | Path, timeout: float | None = None
    ) -> ExecResult:
        return await self._run([str(part) for part in command], timeout=timeout)

    async def _run(
        self,
        argv: Sequence[str],
        *,
        user: str | User | None = None,
        timeout: float | None = None,
        input: bytes | None = None,
        listed_argv: Sequence[str] = (),
    ) -> ExecResult:
        with _exec_errors(listed_argv or argv, timeout), self._faults.guard():
            environment = await self.state.manifest.environment.resolve()
            result = await _send_again_if_incomplete(
                lambda: commands.run(
                    reference_of(self.sandbox),
                    argv,
                    cwd=self._cwd,
                    env=environment,
                    user=_name(user),
                    input=input,
                    timeout=_prism_timeout(timeout),
                    output_limit=OUTPUT_LIMIT_BYTES,
                    listed_argv=listed_argv,
                    helper=_is_checking_path.get(),
                )
            )
        note = CUT_NOTE.encode() if result.is_truncated else b""
        converted = ExecResult(
            stdout=result.stdout_bytes,
            stderr=note + result.stderr_bytes,
            exit_code=result.exit_code,
        )
        return with_usage(converted, result)

    @property
    def _root(self) -> str:
        return self._workspace_root_path().as_posix()

    @property
    def _cwd(self) -> str:
        return self._root if self._has_workspace else "/"

    def supports_pty(self) -> bool:
        """Return True: commands can run in the background, and can have a terminal."""
        return True

    async def pty_exec_start(
        self,
        *command: str | Path,
        timeout: float | None = None,
        shell: bool | list[str] = True,
        user: str | User | None = None,
        tty: bool = False,
        yield_time_s: float | None = None,
        max_output_tokens: int | None = None,
    ) -> PtyExecUpdate:
        """Start a command, and return its output so far.

        Args:
            command: As for `exec`.
            timeout: Seconds after which the command is killed.
            shell: As for `exec`.
            user: As for `exec`.
            tty: Whether the command gets a terminal, and so accepts input.
            yield_time_s: Seconds to wait for the end of the command. Default: 10.
            max_output_tokens: Shorten the output to this number of tokens.
        """
        argv = self._prepare_exec_command(*command, shell=shell, user=None)
        with _exec_errors(argv, timeout), self._faults.guard():
            process = await commands.start(
                reference_of(self.sandbox),
                _prefer_bash(argv, shell),
                cwd=self._cwd,
                env=await self.state.manifest.environment.resolve(),
                user=_name(user),
                terminal=_TERMINAL if tty else None,
                timeout=_prism_timeout(timeout),
                on_disconnect="kill",
                listed_argv=argv,
            )
        running = RunningCommand(process, self.sandbox, self._faults, has_terminal=tty)
        number = await self._commands.add(running)
        time_ms = 10_000 if yield_time_s is None else int(yield_time_s * 1000)
        return await self._commands.collect(
            number, clamp_pty_yield_time_ms(time_ms), max_output_tokens
        )

    async def pty_write_stdin(
        self,
        *,
        session_id: int,
        chars: str,
        yield_time_s: float | None = None,
        max_output_tokens: int | None = None,
    ) -> PtyExecUpdate:
        """Send input to a command that `pty_exec_start` has started, and return its new output.

        Args:
            session_id: Number of the command.
            chars: The input. If empty, only the output is returned.
            yield_time_s: Seconds to wait for output. Default: 0.25.
            max_output_tokens: Shorten the output to this number of tokens.

        Raises:
            PtySessionNotFoundError: The command has ended.
            RuntimeError: The command has no terminal.
        """
        command = self._commands.get(session_id)
        if chars:
            if not command.has_terminal:
                # The SDK's tool looks for this text, and tells the model what to do.
                raise RuntimeError("stdin is not available for this process")
            # If the command has ended, the collected result shows that.
            with suppress(PrismError), self._faults.guard():
                await command.process.write(chars)
        time_ms = resolve_pty_write_yield_time_ms(
            yield_time_ms=250 if yield_time_s is None else int(yield_time_s * 1000),
            input_empty=not chars,
        )
        return await self._commands.collect(session_id, time_ms, max_output_tokens)

    async def pty_terminate_all(self) -> None:
        """Kill the commands that `pty_exec_start` has started."""
        await self._commands.kill_all()

    async def _resolve_exposed_port(self, port: int) -> ExposedPortEndpoint:
        """Forward a port of this machine to the sandbox until the end of the session."""
        if port not in self._endpoints:
            try:
                address = await self._forwards.enter_async_context(
                    self.sandbox.forward(port, wait=0)
                )
            except OSError as error:
                raise ExposedPortUnavailableError(
                    port=port,
                    exposed_ports=self.state.exposed_ports,
                    reason="backend_unavailable",
                    cause=error,
                ) from error
            host, _, local_port = address.rpartition(":")
            self._endpoints[port] = ExposedPortEndpoint(
                host=host, port=parse_integer(local_port), tls=False
            )
        return self._endpoints[port]

    # ── Files ────────────────────────────────────────────────────────────────────────────────────

    async def _validate_path_access(self, path: Path | str, *, for_write: bool = False) -> Path:
        """Return the absolute path, after a check in the sandbox that no link leads elsewhere."""
        token = _is_checking_path.set(True)
        try:
            return await self._validate_remote_path_access(path, for_write=for_write)
        finally:
            _is_checking_path.reset(token)

    async def read(self, path: Path, *, user: str | User | None = None) -> io.IOBase:
        """Return the contents of a file.

        Args:
            path: Absolute, or relative to the workspace.
            user: Name of a user who must be allowed to read it.

        Raises:
            WorkspaceReadNotFoundError: There is no such file.
            WorkspaceArchiveReadError: It cannot be read, for example because it is a directory.
        """
        if user is not None:
            await self._check_read_with_exec(path, user=user)
        target = sandbox_path_str(await self._validate_path_access(path))
        try:
            with self._faults.guard():
                return io.BytesIO(await self.sandbox.files.read_bytes(target))
        except PrismError as error:
            if error.reason == "FILE_NOT_FOUND":
                raise WorkspaceReadNotFoundError(path=path, cause=error) from error
            raise WorkspaceArchiveReadError(
                path=path, context={"detail": error.message}, cause=error
            ) from error

    async def _read_bounded(self, path: Path, *, max_bytes: int) -> bytes:
        target = sandbox_path_str(await self._validate_path_access(path))
        result = await self._run(
            ["sh", "-c", _READ_SCRIPT, "sh", target, str(max_bytes)], listed_argv=["read", target]
        )
        # After a failure, the base class calls `read`, which raises the specific error.
        return (
            result.stdout if result.ok() else await super()._read_bounded(path, max_bytes=max_bytes)
        )

    async def write(self, path: Path, data: io.IOBase, *, user: str | User | None = None) -> None:
        """Write a file. Missing parent directories are created.

        Args:
            path: Absolute, or relative to the workspace.
            data: The contents.
            user: Name of the user who writes it, and owns it if it is new.

        Raises:
            WorkspaceArchiveWriteError: It cannot be written.
        """
        contents = data.read()
        if isinstance(contents, str):
            contents = contents.encode()
        if not isinstance(contents, bytes | bytearray):
            raise WorkspaceWriteTypeError(path=path, actual_type=type(contents).__name__)
        target = sandbox_path_str(await self._validate_path_access(path, for_write=True))
        result = await self._run(
            ["sh", "-c", _WRITE_SCRIPT, "sh", target],
            user=user,
            input=bytes(contents),
            listed_argv=["write", target],
        )
        if not result.ok():
            raise WorkspaceArchiveWriteError(path=path, context=_details(result.stderr))

    # ── The whole workspace ──────────────────────────────────────────────────────────────────────

    async def persist_workspace(self) -> io.IOBase:
        """Return the files of the workspace as a tar archive.

        Raises:
            WorkspaceArchiveReadError: A file cannot be read, or the image has no `tar`.
        """
        with ExitStack() as stack:
            archive = stack.enter_context(tempfile.TemporaryFile())
            try:
                await self._archive(archive)
            except PrismError as error:
                raise WorkspaceArchiveReadError(path=Path(self._root), cause=error) from error
            archive.seek(0)
            stack.pop_all()  # the caller closes it
        return cast("io.IOBase", archive)

    async def _archive(self, archive: IO[bytes]) -> None:
        skipped = sorted(path.as_posix() for path in self._persist_workspace_skip_relpaths())
        argv = ["tar", "-C", self._root, *(f"--exclude=./{path}" for path in skipped), "-cf-", "."]
        errors = b""
        async with self.sandbox.start_exec(argv, cwd="/", env={"LC_ALL": "C"}) as process:
            async for output in process:
                if output.stream == "stdout":
                    archive.write(output.data)
                    check_size("the workspace", archive.tell(), _WORKSPACE_BYTES_MAX)
                else:
                    errors = (errors + output.data)[-_ERRORS_BYTES:]
            result = await process.wait()
        if result.is_truncated:
            context = {"detail": "a part of the archive was lost, because it was read too slowly"}
            raise WorkspaceArchiveReadError(path=Path(self._root), context=context)
        if result.exit_code and not _is_harmless(result.exit_code, errors):
            raise WorkspaceArchiveReadError(path=Path(self._root), context=_details(errors))

    async def hydrate_workspace(self, data: io.IOBase) -> None:
        """Write the files of a tar archive into the workspace.

        Args:
            data: An archive from `persist_workspace`.

        Raises:
            WorkspaceArchiveWriteError: The archive is damaged, or would write files elsewhere.
        """
        root = Path(self._root)
        with tempfile.TemporaryFile() as archive:
            source = cast("IO[bytes]", data)
            while chunk := source.read(_COPY_BYTES):
                archive.write(chunk)
            try:
                # The `tar` of a sandbox has written it. Its own size was limited then.
                check_archive(archive, max(archive.tell(), _WORKSPACE_BYTES_MAX))
                archive.seek(0)
                with tarfile.open(fileobj=archive) as opened:
                    _validate_workspace(opened)
                prepared = prepare_tar_for_hydration(cast("io.IOBase", archive))
            except UnsafeTarMemberError as error:
                context = {"reason": error.reason, "member": error.member}
                raise WorkspaceArchiveWriteError(path=root, context=context, cause=error) from error
            except TAR_ERRORS as error:
                raise WorkspaceArchiveWriteError(path=root, cause=error) from error
            with prepared:
                try:
                    file = cast("IO[bytes]", prepared)
                    await _send_again_if_incomplete(lambda: self._extract(file))
                except PrismError as error:
                    raise WorkspaceArchiveWriteError(path=root, cause=error) from error

    async def _extract(self, archive: IO[bytes]) -> None:
        archive.seek(0)
        await self.sandbox.files.make_directory(self._root)
        argv = ["tar", "-C", self._root, "-xf-"]
        async with self.sandbox.start_exec(argv, cwd="/", stdin=True) as process:
            await _send(process, archive)
            result = await process.wait()
        if result.exit_code:
            raise WorkspaceArchiveWriteError(
                path=Path(self._root), context=_details(result.stderr_bytes)
            )


def _validate_workspace(archive: tarfile.TarFile) -> None:
    """Validate an archive as the SDK does, but accept named pipes and hard links to its files.

    The SDK's own clients remove both when they store a workspace, but `tar` keeps them.
    """
    files: set[str] = set()
    for member in archive.getmembers():
        if member.isfifo() or (member.islnk() and member.linkname in files):
            member.type = tarfile.REGTYPE  # only for the validation
        if member.isreg():
            files.add(member.name)
    validate_tarfile(archive, allow_external_symlink_targets=False)


async def _send_again_if_incomplete(send: Callable[[], Awaitable[Result]]) -> Result:
    """Call a function that writes files, and retry it if the connection broke meanwhile."""
    for _ in range(_SEND_ATTEMPTS - 1):
        try:
            return await send()
        except PrismError as error:
            if error.reason != "INPUT_INCOMPLETE":
                raise
    return await send()


async def _send(process: AsyncExec, file: IO[bytes]) -> None:
    """Send a file to the standard input of a command."""
    try:
        while chunk := file.read(_COPY_BYTES):
            await process.write(chunk)
        await process.close_stdin()
    except PrismError as error:
        # If the command has ended, its exit status and output say why.
        if error.reason != "COMMAND_ENDED":
            raise


@contextmanager
def _exec_errors(argv: Sequence[str], timeout: float | None) -> Iterator[None]:
    """Replace the errors of Prism by those of the Agents SDK."""
    try:
        yield
    except ClusterFaultError:
        raise
    except results.ExecTimeoutError as error:
        raise ExecTimeoutError(command=argv, timeout_s=timeout, cause=error) from error
    except PrismError as error:
        raise ExecTransportError(
            command=argv, message=error.message, context={"reason": error.reason}, cause=error
        ) from error


def _prefer_bash(argv: list[str], shell: bool | list[str]) -> list[str]:
    """Replace the SDK's default shell, which is sh with or without a login, by bash."""
    return bash_or_sh(*argv[1:]) if shell in (True, ["sh", "-c"]) else argv


def _name(user: str | User | None) -> str:
    return user.name if isinstance(user, User) else user or ""


def _prism_timeout(timeout: float | None) -> float | None:
    """Convert a timeout for Prism, which does not accept 0."""
    return None if timeout is None else max(timeout, 0.001)


def _details(stderr: bytes) -> dict[str, object]:
    return {"stderr": stderr.decode(errors="replace").strip()[-_ERRORS_BYTES:]}


def _is_harmless(exit_code: int, tar_errors: bytes) -> bool:
    lines = tar_errors.decode(errors="replace").splitlines()
    if len(tar_errors) == _ERRORS_BYTES and len(lines) > 1:
        del lines[0]  # its beginning was cut off
    return exit_code == 1 and all(line.endswith(_HARMLESS_TAR_ERRORS) for line in lines)
