"""Reads the files on the disk of a VM, which only its own kernel may mount (docs/adr/0161)."""

import contextlib
import os
import socket
import time
from collections.abc import Callable, Generator
from typing import Final

from prism_agent.linux.kernel import calling
from prism_agent.runtime.vm.system_calls import GuestSystem
from prism_contract.errors import SandboxGoneError, WrongStateError
from prism_contract.limits import MIB

#: STREAM_FOR_DISK in `guest/supervisor/src/vm/agent.h`.
_DISK_STREAM_TYPE: Final = 65_536
_FREEZE, _THAW = 0xC004_5877, 0xC004_5878
#: Timeout for reading one chunk of the disk's data. A hostile guest can respond slowly, or list
#: files without end.
_PART_TIMEOUT_S: Final = 120.0
#: Total timeout: this time plus a second for each MiB that the disk takes, up to the maximum.
_TOTAL_TIMEOUT_S: Final = 300.0
_TOTAL_TIMEOUT_S_MAX: Final = 3600.0
#: How often a wait checks for a stop request or a timeout.
_POLL_INTERVAL_S: Final = 0.2


class _DiskSystem(GuestSystem):
    """Makes system calls in a guest until a deadline, or until `is_stopped` returns True."""

    def __init__(
        self, connection: socket.socket, is_stopped: Callable[[], bool], timeout_s: float
    ) -> None:
        super().__init__(connection, self._has_time)
        connection.settimeout(_POLL_INTERVAL_S)
        self._is_stopped = is_stopped
        self._end_s = time.monotonic() + timeout_s
        self.begin_step()

    def begin_step(self) -> None:
        super().begin_step()
        self._deadline_s = min(self._end_s, time.monotonic() + _PART_TIMEOUT_S)

    def is_past_deadline(self) -> bool:
        return time.monotonic() >= self._deadline_s

    def _has_time(self) -> bool:
        return not self._is_stopped() and not self.is_past_deadline()

    def _transfer(self, move: Callable[[memoryview], int], view: memoryview) -> int:
        if not self._has_time():
            raise self._broken()
        return super()._transfer(move, view)

    def freeze(self) -> int:
        """Stop all writes to the disk, and return a descriptor for `thaw`."""
        disk = self.open(".", os.O_RDONLY | os.O_DIRECTORY)
        self.ioctl(disk, _FREEZE)
        return disk

    def thaw(self, disk: int) -> None:
        """Thaw the disk, and end the guest process, which would otherwise thaw it again later."""
        self.begin_step()
        with contextlib.suppress(OSError, SandboxGoneError):
            self.ioctl(disk, _THAW)
            self._call("exit", 0)


def read_own_disk(
    stream: socket.socket,
    parts: Generator[bytes, None, None],
    is_stopped: Callable[[], bool],
    stored_bytes: int,
) -> Generator[bytes, None, None]:
    """Implement `Guest.read_own_disk`. `stream` is a new stream to the VM; this function closes it.

    `stored_bytes` is the space that the disk takes on the node.
    """
    with stream:
        timeout_s = min(_TOTAL_TIMEOUT_S + stored_bytes / MIB, _TOTAL_TIMEOUT_S_MAX)
        system = _DiskSystem(stream, is_stopped, timeout_s)
        try:
            system.begin(_DISK_STREAM_TYPE)
            disk = system.freeze()
        except OSError as error:
            raise WrongStateError(f"the sandbox cannot freeze its disk: {error.strerror}") from None
        try:
            while True:
                system.begin_step()
                # Redirect the system calls only during each step, because the thread has other
                # work.
                with calling(system, system):
                    data = next(parts, None)
                if data is None:
                    return
                yield data
        except SandboxGoneError:
            if system.is_past_deadline():
                raise WrongStateError("the sandbox takes too long to send its files") from None
            raise
        finally:
            with calling(system, system):
                parts.close()
            system.thaw(disk)
