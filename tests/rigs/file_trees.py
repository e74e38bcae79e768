"""Directory trees, and archives of them, for tests."""

import os
import stat
import struct
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from prism_formats.archive.links import MARK_NS
from prism_formats.archive.pack import Packer
from prism_formats.archive.parts import Part
from prism_formats.archive.portable import PortableUnpacker
from prism_formats.archive.unpack import Owners, Unpacker


@contextmanager
def opened(path: Path) -> Iterator[int]:
    descriptor = os.open(path, os.O_PATH)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def pack(path: Path, name: bytes = b"tree") -> list[Part]:
    with opened(path) as root:
        return list(Packer(root, name).parts())


def unpack(
    directory: Path, data: Iterable[bytes], name: bytes = b"", owners: Owners | None = None
) -> Unpacker:
    """Write an archive into a directory; return the closed unpacker with the results."""
    with opened(directory) as root, closing(Unpacker(root, name, owners or Owners())) as unpacker:
        for piece in data:
            unpacker.feed(piece)
    return unpacker


def unpack_portably(directory: Path, data: Iterable[bytes], name: bytes = b"") -> PortableUnpacker:
    """Write an archive into a directory as on macOS."""
    with closing(PortableUnpacker(str(directory), name)) as unpacker:
        for piece in data:
            unpacker.feed(piece)
    return unpacker


def copy(source: Path, directory: Path, name: bytes = b"copy") -> Unpacker:
    return unpack(directory, (part.data for part in pack(source)), name)


def shape(root: Path, *, marked: bool = False) -> dict[bytes, tuple[object, ...]]:
    """Return what a copy must preserve of each file below a directory, and of itself.

    With `marked`, links have the time that they get in a copy from a sandbox to this machine.
    """
    found: dict[bytes, tuple[object, ...]] = {}
    #: A number for each file with several names.
    linked: dict[int, int] = {}

    def add(directory: int, name: bytes, path: bytes) -> None:
        status = os.stat(name, dir_fd=directory, follow_symlinks=False)
        attributes = (stat.filemode(status.st_mode), status.st_mtime_ns)
        if stat.S_ISLNK(status.st_mode):
            time_ns = MARK_NS if marked else status.st_mtime_ns
            found[path] = (attributes[0], time_ns, os.readlink(name, dir_fd=directory))
        elif stat.S_ISREG(status.st_mode):
            link = linked.setdefault(status.st_ino, len(linked)) if status.st_nlink > 1 else None
            file = os.open(name, os.O_RDONLY, dir_fd=directory)
            with open(file, "rb") as opened_file:
                found[path] = (*attributes, link, opened_file.read())
        elif stat.S_ISDIR(status.st_mode):
            found[path] = attributes
            child = os.open(name, os.O_RDONLY, dir_fd=directory)
            for each in sorted(os.listdir(child)):
                add(child, os.fsencode(each), path + b"/" + os.fsencode(each))
            os.close(child)

    with opened(root.parent) as parent:
        add(parent, os.fsencode(root.name), b"")
    return found


ACCESS = "system.posix_acl_access"
CAPABILITY = "security.capability"
#: CAP_NET_BIND_SERVICE, permitted and effective.
CAPABILITIES = struct.pack("<5I", 0x0200_0001, 1 << 10, 0, 0, 0)


def acl(user: int) -> bytes:
    """Return an ACL that lets one more user read and write."""
    none = 0xFFFF_FFFF
    entries = ((1, 6, none), (2, 6, user), (4, 4, none), (16, 6, none), (32, 0, none))
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *entry) for entry in entries)
