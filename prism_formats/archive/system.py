"""The system calls with which a thread reaches files: those of `os`, unless it was given others.

An agent reads and writes the files of a virtual machine with the same code as all others. The
thread of such a call makes its system calls in the machine (docs/adr/0160).
"""

import contextlib
import os
import threading
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

__all__ = ["redirect", "redirected", "system"]


class _System(threading.local):
    calls: Any = os

    def __getattr__(self, name: str) -> Any:
        return getattr(self.calls, name)


_system = _System()
if TYPE_CHECKING:
    import os as system
else:
    system = _system


def redirect(calls: object) -> None:
    """Let `system` be an object with functions like those of `os`, for the rest of this thread."""
    _system.calls = calls


@contextlib.contextmanager
def redirected(calls: object) -> Iterator[None]:
    """Do the same as `redirect`, but only during a block."""
    before, _system.calls = _system.calls, calls
    try:
        yield
    finally:
        _system.calls = before
