"""Lists all files on the disk of a sandbox, with `supervisor/src/scan/scan.h`."""

import errno
import os
import struct
import subprocess
from collections.abc import Iterator
from typing import Final, NamedTuple

from prism_agent.data.snapshots.budget import Budget
from prism_agent.data.snapshots.tree import join
from prism_agent.paths import SUPERVISOR

_FILE: Final = struct.Struct("=QqqqIIIIII")
_DIRECTORY: Final = struct.Struct("=IIIIQ")
_SELF_AT: Final = 16
_CHANGED: Final = 3
#: A disk with the most files takes a minute if none of them is in memory.
_TIMEOUT_S: Final = 600


class Status(NamedTuple):
    """A `struct scanned_file`. The ids are those on the node."""

    inode: int
    size: int
    changed_ns: int
    modified_s: int
    modified_ns: int
    mode: int
    uid: int
    gid: int
    links: int
    is_device: int

    def describes(self, found: os.stat_result) -> bool:
        """Return whether a file is still the one that was scanned, and has not changed."""
        return (found.st_ino, found.st_size, found.st_ctime_ns) == self[:3]


class Listing(NamedTuple):
    """A directory and its entries.

    Attributes:
        path: Its path on the disk.
        length: The number of its entries.
        data: All that the scan says about it. If that is the same as before, nothing in it has
            changed, except perhaps in its directories.
    """

    path: bytes
    inode: int
    length: int
    data: bytes

    @property
    def status(self) -> Status:
        """The status of the directory itself."""
        return Status._make(_FILE.unpack_from(self.data))

    def entries(self) -> Iterator[tuple[bytes, tuple[int, ...]]]:
        """Yield the name of each entry, and the fields of its `Status`."""
        end = _FILE.size * (1 + self.length)
        files = _FILE.iter_unpack(memoryview(self.data)[_FILE.size : end])
        return zip(self.data[end:].split(b"\0"), files, strict=False)


def scan(disk: int, budget: Budget) -> tuple[list[Listing], bool]:
    """Return the directories below one, each after its parent, and whether all could be read.

    Raises:
        OSError: They cannot be listed, or are too many.
    """
    command = [str(SUPERVISOR), "scan"]
    with open(os.memfd_create("scan", os.MFD_CLOEXEC), "rb", buffering=0) as output:
        try:
            done = subprocess.run(  # noqa: S603
                command, stdin=disk, stdout=output, stderr=subprocess.PIPE, env={},
                timeout=_TIMEOUT_S, check=False,
            )  # fmt: skip
        except subprocess.TimeoutExpired:
            raise OSError(errno.ETIMEDOUT, "its files cannot be listed in time") from None
        if done.returncode not in (0, _CHANGED):
            reason = done.stderr.decode(errors="replace").strip()
            raise OSError(errno.EIO, reason or "its files cannot be listed")
        budget.charge(output.tell())
        output.seek(0)
        return _parse(output.readall(), budget), not done.returncode


def _parse(data: bytes, budget: Budget) -> list[Listing]:
    listings, way, at = list[Listing](), list[bytes](), 0
    while at < len(data):
        depth, name_bytes, count, names_bytes, inode = _DIRECTORY.unpack_from(data, at)
        name_at = at + _SELF_AT + _FILE.size
        entries_at = name_at + name_bytes
        end = entries_at + _FILE.size * count + names_bytes
        way[depth:] = [join(way[depth - 1], data[name_at:entries_at]) if depth else b""]
        budget.charge(len(way[-1]))
        own = data[at + _SELF_AT : name_at] + data[entries_at:end]
        listings.append(Listing(way[-1], inode, count, own))
        at = end
    return listings
