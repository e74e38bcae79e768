"""Names the programs that prevent a checkpoint, from the list in `guest/supervisor/src/hold.h`."""

import errno
import os
import re
from collections.abc import Iterator, Mapping
from typing import Final

from prism_agent.runtime.gvisor import save_limits
from prism_agent.runtime.gvisor.release import RECOMMENDED
from prism_contract.limits import MIB
from prism_contract.names import shorten

#: An error names this many programs.
_NAMED_MAX: Final = 3
#: Removed files may have this size, and a quarter of the memory limit.
_REMOVED_BYTES: Final = 64 * MIB
#: A line of /proc/net/unix with a path: the inode of the socket, and the path.
_SOCKET: Final = re.compile(r"^\S+: (?:\S+ +){5}([0-9]+) ([^@\n].*)$", re.MULTILINE)
#: The file in an error of gVisor.
_FILE: Final = re.compile(r'gofer\.dentry\(\\*"([^"\\]+)')
_ONLY_FILES: Final = "save only the files (--without-memory, with_memory=False)"


def check_sockets(listing: str) -> None:
    """Raise an OSError if a program has a Unix socket on its disk, which is one of the node.

    gVisor would refuse the checkpoint too, but only after it has closed some connections.
    """
    sockets = listing.partition("\n\n")[2]
    # /dev is a file system of the sandbox's kernel.
    paths = {
        f"socket:[{inode}]": path
        for inode, path in _SOCKET.findall(sockets)
        if not path.startswith("/dev/")
    }
    users = {program: paths[file] for program, file in _open_files(listing) if file in paths}
    if users:
        named = [f"{program!r} ({shorten(path)})" for program, path in users.items()]
        cause = f"a Unix socket on its disk is open in {', '.join(named[:_NAMED_MAX])}"
        raise _refusal(f"{cause}. Sockets in /dev/shm can be saved")


def check_removed(sizes: Mapping[bytes, int], memory_bytes: int, listing: str) -> None:
    """Raise an OSError if removed files are too large. gVisor reads them into its memory."""
    if sum(sizes.values()) > (bytes_max := memory_bytes // 4 + _REMOVED_BYTES):
        path = os.fsdecode(max(sizes, key=sizes.__getitem__))
        raise _refusal(
            f"its removed files have more than {bytes_max // MIB} MiB, and the largest one, "
            f"{shorten(path)}, is in use by {_users(path, listing)}"
        )


def check_heap(pid: int, memory_bytes: int, used_bytes: int) -> None:
    """Raise an OSError if the sandbox's kernel, with this pid, lacks the memory for a save."""
    if not save_limits.fits(memory_bytes, used_bytes, heap_bytes := save_limits.read_heap(pid)):
        raise _refusal(
            f"too little memory is left: it uses {used_bytes // MIB} MiB, and its kernel has grown "
            f"to {heap_bytes // MIB} MiB, which a save multiplies",
            "Raise the memory limit",
        )


def explain_failure(output: str, listing: str) -> OSError:
    """Return the error for a checkpoint that runsc has ended with this output."""
    if (found := _FILE.search(output)) is None:
        reason = output.strip().partition("\n")[0]
        code = errno.ENOSPC if "no space left" in reason else errno.EIO
        return OSError(code, f"gVisor cannot save the sandbox: {reason[:500]!r}")
    path = "/" + found[1].removesuffix(" (deleted)").lstrip("/")
    cause = f"{shorten(path)} was removed or replaced, and is in use by {_users(path, listing)}"
    if "deleted and invalidated dentries can't be restored" in output:
        cause += f" (gVisor {RECOMMENDED} can save a file that a program has removed)"
    return _refusal(cause)


def _users(path: str, listing: str) -> str:
    users = {it for it, file in _open_files(listing) if file.removesuffix(" (deleted)") == path}
    return ", ".join(map(repr, sorted(users)[:_NAMED_MAX])) or "a program"


def _open_files(listing: str) -> Iterator[tuple[str, str]]:
    for line in listing.partition("\n\n")[0].split("\n"):
        program, _, file = line.partition("\t")
        yield program[:16], file


def _refusal(cause: str, advice: str = "End that program") -> OSError:
    text = f"gVisor cannot save the sandbox, because {cause}. {advice}, or {_ONLY_FILES}"
    return OSError(errno.ETXTBSY, text)
