"""System calls that Python lacks if it was built for an old Linux, as conda's Python is."""

import ctypes
import os
import signal
from typing import Final

#: Numbers of system calls from <asm/unistd.h>, the same on all processors. The C library has these
#: functions only since version 2.36.
_PIDFD_SEND_SIGNAL: Final = 424
_PIDFD_OPEN: Final = 434
#: From <linux/memfd.h>.
_MFD_CLOEXEC: Final = 1
_LIBC: Final = ctypes.CDLL(None, use_errno=True)


def add_missing_calls() -> None:
    """Add the functions that the agent needs to `os` and `signal`, unless they have them."""
    for module, name, value in (
        (os, "MFD_CLOEXEC", _MFD_CLOEXEC),
        (os, "memfd_create", _memfd_create),
        (os, "copy_file_range", _copy_file_range),
        (os, "pidfd_open", _pidfd_open),
        (signal, "pidfd_send_signal", _pidfd_send_signal),
    ):
        if not hasattr(module, name):
            setattr(module, name, value)


def _checked(result: int) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result


def _memfd_create(name: str, flags: int = _MFD_CLOEXEC) -> int:
    return _checked(_LIBC.memfd_create(name.encode(), flags))


def _copy_file_range(source: int, target: int, count: int, start: int, to: int) -> int:
    offsets = [ctypes.byref(ctypes.c_int64(each)) for each in (start, to)]
    size = ctypes.c_size_t(min(count, 1 << 30))  # ctypes reads the result as an int
    return _checked(_LIBC.copy_file_range(source, offsets[0], target, offsets[1], size, 0))


def _pidfd_open(pid: int, flags: int = 0) -> int:
    return _checked(_LIBC.syscall(*map(ctypes.c_long, (_PIDFD_OPEN, pid, flags))))


def _pidfd_send_signal(process: int, number: int) -> None:
    _checked(_LIBC.syscall(*map(ctypes.c_long, (_PIDFD_SEND_SIGNAL, process, number, 0, 0))))
