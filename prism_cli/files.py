"""Turns file errors into messages for the user."""

import errno
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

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
