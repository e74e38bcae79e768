"""Writes local files atomically, and turns file errors into messages for the user."""

import errno
import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Final

from prism_cli.terminal.errors import CliError
from prism_contract.errors import InvalidArgumentError
from prism_formats.archive import links

#: These errors say that the path is wrong. Others, such as a full disk, are failures.
_WRONG_PATH: Final = (
    errno.ENOENT,
    errno.ENOTDIR,
    errno.EISDIR,
    errno.EACCES,
    errno.EINVAL,
    errno.EEXIST,
    errno.ELOOP,
    errno.ENAMETOOLONG,
)


@contextmanager
def errors_of(path: Path, option: str = "") -> Iterator[None]:
    """Turn an OSError of the block into an error that names a file.

    A path from the user is refused if it contains a symbolic link that came from a sandbox.

    Args:
        path: The file.
        option: The option or argument that gave the path. Empty if the user did not give the path.
    """
    try:
        if option:
            links.resolve(path)
        yield
    except OSError as error:
        kind = InvalidArgumentError if option and error.errno in _WRONG_PATH else CliError
        raise kind(f"{option}: {path}: {error.strerror}".removeprefix(": ")) from None


@contextmanager
def write_atomically(path: Path, mode: int = 0o600) -> Iterator[IO[bytes]]:
    """Yield a new file that replaces `path` if the block succeeds.

    Until then it has a unique name, so that two writers do not mix. The umask applies to `mode`.
    """
    # Without these checks, root could replace /dev/stdout or /dev/null.
    if path.exists() and not path.is_file():
        raise OSError(errno.EINVAL, "is not a regular file")
    if path.is_symlink():
        raise OSError(errno.EINVAL, "is a symbolic link; use the path of its target")
    temporary_path = path.with_name(f".prismctl.{secrets.token_hex(8)}")
    descriptor = os.open(temporary_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    try:
        with open(descriptor, "wb") as file:
            yield file
            # Otherwise a power loss could leave an empty file in place of the last backup.
            file.flush()
            os.fsync(descriptor)
        temporary_path.replace(path)
    finally:
        temporary_path.unlink(missing_ok=True)
