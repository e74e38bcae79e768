"""The system packages that a cluster on this machine needs. A wheel cannot install them."""

import ctypes
import os
import shutil
from importlib.util import find_spec
from typing import Final

from prism_cli.terminal.errors import CliError

#: Shared libraries, by the name of their package on Debian and Ubuntu.
_LIBRARIES: Final = {"libnghttp2-14": "libnghttp2.so.14", "libseccomp2": "libseccomp.so.2"}
#: With root, sandboxes get disks and networks. Without root, they need subordinate user ids.
_PROGRAMS_OF_ROOT: Final = {"e2fsprogs": "mkfs.ext4", "iproute2": "ip", "nftables": "nft"}
_PROGRAMS_OF_USERS: Final = {"uidmap": "newuidmap"}


def check_daemons() -> None:
    """Raise a CliError if this is the wheel that has only `prismctl`."""
    if find_spec("prism_agent") is None:
        raise CliError(
            "this installation has only prismctl; for a cluster, install the wheel for Linux on "
            "x86-64 or ARM64 with glibc, or the Debian package"
        )


def check_packages() -> None:
    """Check that all packages are installed.

    Raises:
        CliError: Some are missing. The message has the command that installs them.
    """
    is_root = os.geteuid() == 0
    programs = _PROGRAMS_OF_ROOT if is_root else _PROGRAMS_OF_USERS
    path = f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin"
    missing = [package for package, name in _LIBRARIES.items() if not _can_load(name)]
    missing += [package for package, name in programs.items() if not shutil.which(name, path=path)]
    # Sandboxes without an image have the programs of this machine, and `up` runs Python in one.
    if not shutil.which("python3", path="/usr/local/bin:/usr/bin"):
        missing.append("python3")
    if missing:
        install = f"{'' if is_root else 'sudo '}apt-get install {' '.join(missing)}"
        raise CliError(f"system packages are missing. On Debian and Ubuntu, run: {install}")


def _can_load(library: str) -> bool:
    try:
        ctypes.CDLL(library)
    except OSError:
        return False
    return True
