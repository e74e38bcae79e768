"""The types shared by the agent and its workers. The agent trusts no output of a worker."""

import struct
from typing import Final

import msgspec

#: The size of the data that follows.
FRAME: Final = struct.Struct("<I")
#: A worker writes this to its error file if the task succeeded.
SUCCESS: Final = "done"


class UnreadableError(Exception):
    """The input of a task cannot be read. The message says why."""


class ListedFile(msgspec.Struct, array_like=True):
    """A name in a layer. The root has the number 0, and the others count from 1.

    Attributes:
        directory: Number of its directory.
        first: Number of the first name of the same file. If it differs from this entry's number,
            the entry is a hard link.
        data: The parts that are not holes: offset, position in the archive, and size.
    """

    directory: int
    name: bytes
    first: int
    mode: int
    uid: int
    gid: int
    modified_ns: int
    size: int
    target: bytes
    device: tuple[int, int]
    attributes: dict[bytes, bytes]
    data: list[tuple[int, int, int]]


class ArchivedImage(msgspec.Struct):
    """An image in an archive.

    Attributes:
        name: Its complete reference; empty if it has none.
        config: Position and size of its configuration in the archive.
        layers: The same for each layer, the lowest first; None if the archive lacks it.
    """

    name: str
    config: tuple[int, int]
    layers: list[tuple[int, int] | None]
