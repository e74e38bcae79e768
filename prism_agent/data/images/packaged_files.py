"""Finds the files in the node's /etc that are unchanged since a Debian package installed them.

Everybody can read them in the package, so they hold no secrets of the node. A file that somebody
has changed may contain a password, even if all users of the node can read it.

The files of `ucf` are an exception, because a package can generate them on the node. So callers
must check that all users can enter their directories.
"""

import hashlib
import os
import re
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Final

#: A configuration file with the checksum of its first content, in the status file of dpkg.
_DPKG_CHECKSUM: Final = re.compile(rb"^ (/.+?) ([0-9a-f]{32})\b", re.MULTILINE)
#: The same in the list of `ucf`, with which packages install files that depend on the machine.
_UCF_CHECKSUM: Final = re.compile(rb"^([0-9a-f]{32}) +(/.+)$", re.MULTILINE)


def find_packaged_files(etc: Path, packages: Path, ucf: Path) -> set[str]:
    """Return the names of the unchanged files below /etc, and of links to them.

    Args:
        etc: The directory /etc.
        packages: The directory of dpkg.
        ucf: The list of checksums of `ucf`.

    Returns:
        The names, relative to `etc`. Empty if the node has no Debian packages.
    """
    unchanged = {
        str(path.relative_to(etc))
        for path, checksum in _checksums(packages / "status", ucf)
        if path.is_relative_to(etc) and _checksum(path) == checksum
    }
    return unchanged | set(_links_to(unchanged, etc))


def _checksums(status: Path, ucf: Path) -> Iterator[tuple[Path, str]]:
    if status.is_file():
        for name, checksum in _DPKG_CHECKSUM.findall(status.read_bytes()):
            yield Path(os.fsdecode(name)), checksum.decode()
    if ucf.is_file():
        for checksum, name in _UCF_CHECKSUM.findall(ucf.read_bytes()):
            yield Path(os.fsdecode(name)), checksum.decode()


def _checksum(path: Path) -> str:
    """Return the checksum of a file; "" unless it is a regular file that all users can read."""
    try:
        mode = path.lstat().st_mode
        if not stat.S_ISREG(mode) or not mode & stat.S_IROTH:
            return ""
        return hashlib.md5(path.read_bytes(), usedforsecurity=False).hexdigest()
    except OSError:  # for example, an agent without root cannot enter its directory
        return ""


def _links_to(files: set[str], etc: Path) -> Iterator[str]:
    """Yield the links to some files. For example, PHP and Apache use them to switch modules on."""
    for directory, _, names in os.walk(etc):
        for name in names:
            path = Path(directory, name)
            if os.path.islink(path):
                target = os.path.normpath(path.parent / path.readlink())
                if os.path.relpath(target, etc) in files:
                    yield str(path.relative_to(etc))
