"""The agent's side of `guest/supervisor/src/hold.h`. All functions block.

The sandbox's kernel can write to the shared directory. So this module follows no links there, and
reads only bounded parts of regular files.
"""

import contextlib
import enum
import errno
import fcntl
import os
import socket
import stat
import struct
import termios
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

from prism_agent import limits
from prism_agent.guest.supervisor.protocol import EXECS_MAX, SHARED_RING, SHARED_STDIN
from prism_agent.runtime.gvisor.shared_files import CONTROL, SharedDirectory
from prism_agent.runtime.saved_execs import ENTRY_BYTES, describe_entry
from prism_agent.runtime.saved_guests import input_waits
from prism_contract.limits import MIB
from prism_contract.numerals import parse_integer
from prism_daemon_base.files import write_all

#: The names under which the supervisor opens the files of an exec again.
_HELD_SUFFIXES: Final = {SHARED_RING: ".held-ring", SHARED_STDIN: ".held-in"}
_ERROR: Final = struct.Struct("=q")
#: The list of open files is read up to this size. It only explains failures.
_LIST_BYTES_MAX: Final = 4 * MIB
_POLL_INTERVAL_S: Final = 0.002


class End(enum.IntEnum):
    """`enum hold_end`: how a hold ends."""

    ABANDONED = 0
    RELEASED = 1
    RESUMED = 2
    COPIED = 3


class Hold:
    """A hold of the supervisor of one sandbox.

    Args:
        shared: The directory that it shares with the agent.
    """

    def __init__(self, shared: SharedDirectory) -> None:
        self._shared = shared
        #: The directory with the rings and FIFOs of the execs.
        self.rings = shared.directory.parent
        #: The open FIFOs by the numbers of their execs. They keep stdin while the supervisor has
        #: closed them.
        self._fifos: dict[int, int] = {}

    def request(self, paths: Iterable[bytes]) -> None:
        """Ask for the hold. A frozen supervisor gets the request at its thaw."""
        for name in ("go", "held", "open"):
            self._path(name).unlink(missing_ok=True)
        for path in self.rings.glob(f"*{SHARED_STDIN}"):
            with contextlib.suppress(FileNotFoundError):  # it was closed meanwhile
                self._fifos[parse_integer(path.stem)] = os.open(path, os.O_RDWR | os.O_NONBLOCK)
                self._link(path)
        self._write("hold", b"".join(path + b"\0" for path in paths))
        control = os.open(self._path(CONTROL), os.O_PATH | os.O_NOFOLLOW)
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
                connection.setblocking(False)
                connection.connect_ex(f"/proc/self/fd/{control}")  # a full backlog wakes it too
        finally:
            os.close(control)

    def wait(self, on_part: Callable[[], None]) -> list[bytes]:
        """Return the supervisor's entry for each exec. Raises `input_waits`, or another OSError."""
        self._wait_for("held", on_part)
        answer = self._read("held", _ERROR.size + EXECS_MAX * ENTRY_BYTES)
        if len(answer) < _ERROR.size or _ERROR.unpack_from(answer)[0]:
            raise input_waits()
        offsets = range(_ERROR.size, len(answer) - ENTRY_BYTES + 1, ENTRY_BYTES)
        return [answer[offset : offset + ENTRY_BYTES] for offset in offsets]

    def check_no_input(self, entries: Iterable[bytes]) -> None:
        """Raise `input_waits` if stdin has come for an exec since the start of the hold."""
        for number, has_input in map(describe_entry, entries):
            fifo = self._fifos.get(number) if has_input else None
            if fifo is not None and any(fcntl.ioctl(fifo, termios.FIONREAD, bytes(4))):
                raise input_waits()

    def open_files(self) -> str:
        """Return the supervisor's list of open files; empty if there is none."""
        with contextlib.suppress(OSError):
            return self._read("open", _LIST_BYTES_MAX).decode("utf-8", "replace")
        return ""

    def add_exec(self, entry: bytes) -> None:
        """Create the stdin of a saved exec, for the end of the hold in a resumed sandbox."""
        number, has_input = describe_entry(entry)
        (fifo := self.rings / f"{number}{SHARED_STDIN}").unlink(missing_ok=True)
        if has_input:
            os.mkfifo(fifo, 0o600)
            self._link(fifo)

    def end(self, end: End, paused_s: float = 0.0, hostname: str = "") -> None:
        """Let the supervisor go on as soon as its kernel runs."""
        self._path("hold").unlink(missing_ok=True)
        for path in self.rings.glob(f"*{SHARED_RING}"):
            with contextlib.suppress(FileNotFoundError):  # its output was removed meanwhile
                self._link(path)
        self._write("go", f"{int(paused_s * 1e9)} {end:d} {hostname}\n".encode())

    def has_ended(self) -> bool:
        """Return whether the supervisor has read the end of the hold."""
        return not os.path.lexists(self._path("go"))

    def wait_until_listening(self, on_part: Callable[[], None]) -> None:
        """Wait until the supervisor accepts connections again."""
        self._wait_for(CONTROL, on_part)

    def close(self) -> None:
        """Close the FIFOs."""
        while self._fifos:
            os.close(self._fifos.popitem()[1])

    def _path(self, name: str) -> Path:
        return self._shared.directory / name

    def _link(self, path: Path) -> None:
        target = self._path(path.stem + _HELD_SUFFIXES[path.suffix])
        target.unlink(missing_ok=True)
        os.chown(path, self._shared.uid, self._shared.uid)
        os.link(path, target)

    def _write(self, name: str, content: bytes) -> None:
        """Create a file whole. The draft is in a directory that the sandbox cannot reach."""
        with (draft := self.rings / name).open("wb", buffering=0) as file:
            os.fchown(file.fileno(), self._shared.uid, self._shared.uid)
            write_all(file.fileno(), content)
        draft.rename(self._path(name))

    def _read(self, name: str, bytes_max: int) -> bytes:
        with open(os.open(self._path(name), os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
            return file.read(bytes_max) if stat.S_ISREG(os.fstat(file.fileno()).st_mode) else b""

    def _wait_for(self, name: str, on_part: Callable[[], None]) -> None:
        deadline_s = time.monotonic() + limits.START_TIMEOUT_S
        while not os.path.lexists(self._path(name)):
            on_part()
            if time.monotonic() > deadline_s:
                raise OSError(errno.ETIMEDOUT, "the sandbox's supervisor does not answer")
            time.sleep(_POLL_INTERVAL_S)
