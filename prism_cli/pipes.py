"""Makes room in the pipes between `prismctl` and other programs."""

import sys
from contextlib import suppress
from typing import Final

from prism_contract.limits import CHUNK_BYTES_MAX

#: What a new pipe holds on Linux.
PIPE_BYTES: Final = 64 * 1024


def enlarge_pipe(descriptor: int) -> None:
    """Let a pipe hold a whole message. This saves a third of the time of bulk data over ssh.

    Call this only when bulk data passes: the kernel limits the total size of a user's pipes.
    """
    if sys.platform == "linux":
        import fcntl

        with suppress(OSError):  # it is no pipe, or the kernel refuses
            fcntl.fcntl(descriptor, fcntl.F_SETPIPE_SZ, CHUNK_BYTES_MAX)
