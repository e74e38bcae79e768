"""The directory of a sandbox on the host, with its disk and the files that each start needs.

Creating a file is slow if a control node writes to the same disk, because each new file then waits
for the journal of the file system. Therefore one complete directory is created in advance.
"""

import contextlib
import os
import socket
from pathlib import Path
from typing import Final

from prism_agent.guest.supervisor import output_store
from prism_agent.runtime.cgroup_runtime import START_LOG
from prism_agent.storage.file_remover import remove_tree

#: File name of the supervisor's control socket.
CONTROL_SOCKET: Final = "control"
#: By default, this many connections can wait at a socket of `listen` until they are accepted.
_BACKLOG: Final = 4


def prepare_directory(directory: Path) -> int:
    """Create a sandbox's directory if it is missing, with the supervisor's control socket.

    Returns:
        The descriptor of the listening socket, to be passed to the supervisor.
    """
    directory.mkdir(mode=0o700, exist_ok=True)
    return listen(directory / CONTROL_SOCKET)


def create_complete_directory(directory: Path) -> int:
    """Create a new directory with all files that a start needs. An old one is removed first.

    Returns:
        The descriptor of the listening control socket.
    """
    remove_tree(directory)
    listener = prepare_directory(directory)
    try:
        (directory / START_LOG).touch(mode=0o600)
        output_store.prepare(directory / "execs")
    except BaseException:
        os.close(listener)
        raise
    return listener


def listen(path: Path, kind: int = socket.SOCK_SEQPACKET, backlog: int = _BACKLOG) -> int:
    """Return a socket that listens at a path. The path may be longer than a socket address."""
    with contextlib.suppress(FileNotFoundError):
        path.unlink()
    directory = os.open(path.parent, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    listener = socket.socket(socket.AF_UNIX, kind)
    try:
        listener.bind(f"/proc/self/fd/{directory}/{path.name}")
        listener.listen(backlog)
        return listener.detach()
    finally:
        listener.close()
        os.close(directory)
