"""Creates files and directories for the user in places where only root may write.

E2B's own `envd` runs as root, and makes the user of the request the owner of new files. So its
clients write to paths such as `/app/main.py`.
"""

import posixpath
from typing import Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.operations import commands, files
from prism_contract.errors import PrismError
from prism_contract.numerals import is_integer
from prism_daemon_base.file_owners import is_sticky, may_write
from prism_gateway.e2b.envd.call import SandboxCall

_DENIED: Final = "FILE_EACCES"
#: Creates the directory $1 with its parents, for the owner $0. With -p, `mkdir` succeeds if a
#: concurrent upload has just created the same parent.
_MAKE_DIRECTORY_SCRIPT: Final = """\
make() {
    [ -d "$1" ] || { make "$(dirname -- "$1")" && mkdir -p -- "$1" && chown -h -- "$0" "$1"; }
}
make "$1"
"""


async def make_directories(call: SandboxCall, path: str) -> pb.FileInfo:
    """Create a directory with its parents, unless it exists. The new ones belong to the user.

    Args:
        call: The E2B request, with its sandbox and user.
        path: The path, as `resolve` has returned it.
    """
    return await _make_as_user(call, path) or await _make_as_root(call, path)


async def prepare_write(call: SandboxCall, path: str) -> bool:
    """Create the parent directories of a file. Return whether the user can certainly write it."""
    parent = posixpath.dirname(path)
    if directory := await _make_as_user(call, parent):
        old = await files.find(call.sandbox, path) if is_sticky(directory) else None
        return may_write(call.user, directory, old)
    # The user may be unable to reach even a directory of its own, such as one in /root.
    await _make_as_root(call, parent)
    return False


async def _make_as_user(call: SandboxCall, path: str) -> pb.FileInfo | None:
    """Find or create a directory with the permissions of the user; None if they are not enough."""
    # Stat first: the directory usually exists, and a write would add a step to the sandbox's
    # history.
    try:
        info = await files.stat(call.sandbox, path, user=call.user)
        if info.type == pb.FILE_TYPE_DIRECTORY:
            return info
    except PrismError as error:
        if not error.reason.startswith("FILE_"):
            raise
    try:
        return await files.make_directory(call.sandbox, path, user=call.user)
    except PrismError as error:
        if error.reason != _DENIED:
            raise
        return None


async def _make_as_root(call: SandboxCall, path: str) -> pb.FileInfo:
    # If this fails, the next call says why.
    await _run_as_root(call, "/bin/sh", "-c", _MAKE_DIRECTORY_SCRIPT, _owner(call.user), path)
    return await files.make_directory(call.sandbox, path)


async def chown_to_user(call: SandboxCall, path: str) -> None:
    """Change the owner of a file to the user."""
    await _run_as_root(call, "chown", "-h", "--", _owner(call.user), path, check=True)


def _owner(user: str) -> str:
    """Return the owner for `chown`, with the group of the user."""
    return user if ":" in user or is_integer(user) else f"{user}:"


async def _run_as_root(call: SandboxCall, *command: str, check: bool = False) -> None:
    await commands.run(call.sandbox, command, user="root", check=check, helper=True)
