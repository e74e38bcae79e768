"""Wraps the file calls of the API for SFTP: converts their errors, and expands `~` in paths."""

import contextlib
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Concatenate, Final, ParamSpec, TypeVar

import asyncssh
from asyncssh.sftp import SFTPServerHandler
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.terminal.errors import format_error
from prism_client.aio.operations import commands, files
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.recoveries import send_known_recoveries
from prism_client.aio.streams.archives import read_ahead
from prism_client.aio.streams.requests import Upload
from prism_contract.causes import ALL_RECOVERIES
from prism_contract.errors import NotFoundError, PrismError
from prism_contract.reasons import has_trait

Arguments = ParamSpec("Arguments")
Result = TypeVar("Result")

#: Maximum number of symbolic links that are followed in one path, as in the kernel.
_LINKS_MAX: Final = 40
#: `~` or `~USER`. Shells give other names after `~` another meaning.
_HOME: Final = re.compile(r"~([A-Za-z_][A-Za-z0-9_.-]*)?")
#: With this request, scp asks for the path of `~USER/file`.
_EXPAND: Final = b"expand-path@openssh.com"


class FileCalls:
    """Calls for the files of one sandbox.

    The permissions of `user` apply, and that user owns new files; empty means root.
    """

    def __init__(self, sandbox: SandboxRef, user: str) -> None:
        self._sandbox = sandbox
        self._user = user

    async def call(
        self,
        operation: Callable[Concatenate[SandboxRef, Arguments], Awaitable[Result]],
        /,
        *arguments: Arguments.args,
        **named: Arguments.kwargs,
    ) -> Result:
        """Run an operation that has the argument `user`, and return its result."""
        named["user"] = self._user
        with as_sftp_errors():
            return await operation(self._sandbox, *arguments, **named)

    async def stat(self, path: str) -> pb.FileInfo:
        """Return the attributes of a path, without following a link at its end."""
        return await self.call(files.stat, path)

    async def find(self, path: str) -> pb.FileInfo | None:
        """Return the attributes of a path after following links; None if nothing is there."""
        for _ in range(_LINKS_MAX):
            try:
                info = await self.stat(path)
            except asyncssh.SFTPNoSuchFile:
                return None
            if info.type != pb.FILE_TYPE_SYMLINK:
                return info
            directory = info.path.rpartition("/")[0]
            target = info.link_target
            path = target if target.startswith("/") else f"{directory}/{target}"
        raise asyncssh.SFTPFailure(f"{path}: too many links")

    def read(self, path: str, offset: int) -> AsyncIterator[pb.ReadFileResponse]:
        """Yield the contents of a file from an offset on. The next part is read ahead."""
        return read_ahead(files.read_stream(self._sandbox, path, user=self._user, offset=offset))

    async def open_write(self, first: pb.WriteFileRequest) -> Upload:
        """Return a new call that writes a file."""
        first.user = self._user
        return await files.open_write(self._sandbox, first)

    async def run(self, *argv: str, is_idempotent: bool = True) -> str:
        """Run a program of the sandbox, and return its output.

        Raises:
            SFTPFailure: There is no such program, or it failed.
        """
        result = await self.call(commands.run, argv, helper=is_idempotent)
        if result.exit_code:
            raise asyncssh.SFTPFailure(result.stderr.strip() or f"{argv[0]} failed")
        return result.stdout


@contextlib.contextmanager
def as_sftp_errors() -> Iterator[None]:
    """Convert errors of the API to SFTP errors."""
    try:
        yield
    except NotFoundError as error:
        if error.reason != "FILE_NOT_FOUND":  # the sandbox is gone
            raise asyncssh.SFTPConnectionLost(format_error(error)) from None
        raise asyncssh.SFTPNoSuchFile(error.message) from None
    except PrismError as error:
        message = format_error(error)
        if has_trait(error.reason, "denied"):
            raise asyncssh.SFTPPermissionDenied(message) from None
        raise asyncssh.SFTPFailure(message) from None


async def find_user(calls: FileCalls) -> str:
    """Return the image's user as UID:GID, or "" (root) if the user cannot be determined."""
    try:
        with send_known_recoveries(ALL_RECOVERIES):
            match = re.match(r"uid=([0-9]+).* gid=([0-9]+)", await calls.run("id"))
    except asyncssh.SFTPError:  # an image without programs
        match = None
    return ":".join(match.groups()) if match else ""


async def find_home(calls: FileCalls, path: str) -> str | None:
    """Return the home directory with which a path begins; None if it does not begin with `~`.

    Raises:
        SFTPNoSuchFile: There is no such user.
    """
    first_part = path.partition("/")[0]
    if _HOME.fullmatch(first_part) is None:
        return None
    home = (await calls.run("sh", "-c", f"echo {first_part}")).removesuffix("\n")
    if not home.startswith("/"):
        raise asyncssh.SFTPNoSuchFile(f"{first_part}: the sandbox has no such home directory")
    return home


def set_extensions() -> None:
    """Add expand-path as an alias of `realpath`, and remove ranges, which needs local files."""
    if _EXPAND not in SFTPServerHandler._packet_handlers:
        SFTPServerHandler._packet_handlers[_EXPAND] = SFTPServerHandler._process_realpath
        SFTPServerHandler._return_types[_EXPAND] = asyncssh.constants.FXP_NAME
        kept = [it for it in SFTPServerHandler._extensions if it[0] != b"ranges@asyncssh.com"]
        SFTPServerHandler._extensions = [*kept, (_EXPAND, b"1")]
