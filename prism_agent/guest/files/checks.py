"""Checks the paths and attributes of file calls."""

import os
from collections.abc import Mapping
from typing import Final

from prism_agent import limits
from prism_contract.errors import InvalidArgumentError
from prism_contract.limits import KIB, PATH_LENGTH_MAX
from prism_contract.names import shorten

#: Prefix of the extended attributes that programs can set.
ATTRIBUTE_PREFIX: Final = "user."
#: The kernel's limit for a name.
NAME_BYTES_MAX: Final = 255
#: Maximum total size of the attributes of a file: the amount that ext4 can store.
_WRITTEN_BYTES_MAX: Final = 4 * KIB


def split_path(path: str, field: str, directory: str = "/") -> list[str]:
    """Return the components of an absolute path, without empty ones and ".".

    Args:
        path: The path.
        field: The request's field with this path, for the error.
        directory: The base directory of a relative path.

    Raises:
        InvalidArgumentError: The path is empty or too long.
    """
    if not path or "\0" in path:
        raise InvalidArgumentError(
            f"{field}: {shorten(path)} is not a path, such as /workspace/main.py", field=field
        )
    if not path.startswith("/"):
        path = f"{directory}/{path}"
    if len(os.fsencode(path)) >= PATH_LENGTH_MAX:
        raise InvalidArgumentError(
            f"{field}: {shorten(path)} is longer than {PATH_LENGTH_MAX - 1} bytes", field=field
        )
    parts = [part for part in path.split("/") if part not in ("", ".")]
    if len(parts) > limits.PATH_PARTS_MAX:
        raise InvalidArgumentError(
            f"{field}: {shorten(path)} has more than {limits.PATH_PARTS_MAX} components",
            field=field,
        )
    return parts


def check_attributes(attributes: Mapping[str, str]) -> None:
    """Check the attributes for a new file.

    Raises:
        InvalidArgumentError: A name is not valid, or the attributes are too large.
    """
    size = 0
    for name, value in attributes.items():
        length = len((ATTRIBUTE_PREFIX + name).encode())
        size += length + len(value.encode())
        if not name or "\0" in name or length > NAME_BYTES_MAX:
            raise InvalidArgumentError(
                f"attributes: {shorten(name)} is not a valid name; use 1 to "
                f"{NAME_BYTES_MAX - len(ATTRIBUTE_PREFIX)} bytes",
                field="attributes",
            )
    if size > _WRITTEN_BYTES_MAX:
        raise InvalidArgumentError(
            f"attributes: {size} bytes with the names, but a file can have {_WRITTEN_BYTES_MAX}",
            field="attributes",
        )
