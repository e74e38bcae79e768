"""Files through which execs reach a gVisor sandbox, in a directory shared with its supervisor.

A sandbox with its own kernel cannot receive descriptors of the host.
`guest/supervisor/src/shared_directory.h` describes the files. The sandbox's kernel can write to the
directory, and code may have taken that kernel over. So this module opens only files that it has
just created, and follows no links.
"""

import contextlib
import errno
import itertools
import os
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from prism_agent.guest.supervisor.client import SupervisorClient
from prism_agent.guest.supervisor.protocol import SHARED_RING, SHARED_SPEC, SHARED_STDIN
from prism_agent.runtime.guest import ExecFiles
from prism_contract.numerals import is_integer
from prism_daemon_base.files import write_all

#: The supervisor's socket in the directory.
CONTROL: Final = "control"
_CREATE_FLAGS: Final = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
#: Maximum entries that `sweep` checks. An agent that crashed leaves only a few files, but a
#: compromised kernel may have created a million, which would block the event loop at each connect.
_SWEPT_MAX: Final = 4096


@dataclass(frozen=True, slots=True)
class SharedDirectory:
    """A directory through which the agent and a sandbox exchange files.

    It is used where the agent cannot pass file descriptors into the sandbox.
    """

    directory: Path
    #: The host user id of the sandbox's supervisor.
    uid: int


class SharedFiles:
    """The shared directory of one sandbox.

    Args:
        shared: The directory, and the user that owns it.
        execs: The directory with the ring files and stdin FIFOs of the execs. It must be on the
            same file system, since the files are hard-linked into the shared directory.
    """

    def __init__(self, shared: SharedDirectory, execs: Path) -> None:
        self._shared = shared
        self._execs = execs

    def put(self, number: int, spec: bytes, with_input: bool) -> None:
        """Create the files of an exec. The supervisor unlinks them after it has opened them.

        Raises:
            OSError: A file of this name exists, or the file system is full.
        """
        uid = self._shared.uid
        path = self._shared.directory / f"{number}{SHARED_SPEC}"
        descriptor = os.open(path, _CREATE_FLAGS, 0o600)
        created = [path]
        try:
            os.fchown(descriptor, uid, uid)
            write_all(descriptor, spec)
            if with_input:
                os.mkfifo(self._input(number), 0o600)
                created.append(self._input(number))
            for suffix in (SHARED_RING, SHARED_STDIN) if with_input else (SHARED_RING,):
                name = f"{number}{suffix}"
                os.chown(self._execs / name, uid, uid)
                os.link(self._execs / name, self._shared.directory / name)
                created.append(self._shared.directory / name)
        except OSError:
            # These files would keep their space, which the next exec needs.
            for each in created:
                with contextlib.suppress(OSError):
                    each.unlink()
            raise
        finally:
            os.close(descriptor)

    def _input(self, number: int) -> Path:
        return self._execs / f"{number}{SHARED_STDIN}"

    def open_input(self, number: int) -> int:
        """Return a descriptor that writes to the stdin of an exec, or -1 if its stdin is closed."""
        try:
            descriptor = os.open(
                self._input(number), os.O_WRONLY | os.O_NONBLOCK | os.O_NOFOLLOW | os.O_CLOEXEC
            )
        except OSError as error:
            if error.errno in (errno.ENXIO, errno.ENOENT):
                return -1
            raise
        return descriptor

    def end_input(self, number: int) -> None:
        """Prevent further writers. The exec can still read the data that was written before."""
        self._input(number).unlink(missing_ok=True)

    def sweep(self) -> None:
        """Remove files that an earlier agent created for execs that it never requested.

        Call this right after the connection is made. The supervisor then serves no other agent, and
        has unlinked the files of all execs that were requested.
        """
        with os.scandir(self._shared.directory) as entries:
            for entry in itertools.islice(entries, _SWEPT_MAX):
                if is_integer(entry.name.partition(".")[0]):
                    with contextlib.suppress(OSError):
                        os.unlink(entry.path)


class SharedChannel:
    """The `ExecChannel` of a supervisor that shares a directory with the agent."""

    may_enlarge_input = True
    #: Set by `on_connected`, which comes before each exec.
    _files: SharedFiles

    def __init__(self, shared: SharedDirectory) -> None:
        self.shared = shared
        self.socket = shared.directory / CONTROL
        #: Set at each connect. A save clears it, to wait for the next one.
        self.connected = threading.Event()

    def on_connected(self, rings: Path) -> None:
        """Remove the files of execs that were never requested."""
        self._files = SharedFiles(self.shared, rings)
        self._files.sweep()
        self.connected.set()

    def hand_over(self, files: ExecFiles, closing: list[int]) -> tuple[Sequence[int], int]:
        """Put the files of an exec into the shared directory."""
        del closing
        self._files.put(files.number, files.command, files.has_input)
        return (), -1

    def withdraw(self, number: int, ring: str) -> bool:
        """Unlink the command. The supervisor starts only what it has unlinked itself."""
        del ring
        try:
            (self.shared.directory / f"{number}{SHARED_SPEC}").unlink()
        except OSError:
            return False
        return True

    async def open_input(self, client: SupervisorClient, number: int) -> int:
        """Open the FIFO that is the stdin of an exec."""
        del client
        return self._files.open_input(number)

    def end_input(self, number: int) -> None:
        """Remove the FIFO that is the stdin of an exec."""
        self._files.end_input(number)
