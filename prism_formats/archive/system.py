"""A thread-local replacement for `os`, with which a thread's file system calls can be redirected.

An agent uses the same code for the files of a virtual machine as for all other files. For a virtual
machine, the thread's system calls are executed in the guest (docs/adr/0160).
"""

import contextlib
import operator
import os
import threading
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

__all__ = ["redirect", "redirected", "system"]


class _System(threading.local):
    calls: Any = os

    def __getattr__(self, name: str) -> Any:
        function = getattr(self.calls, name)
        # Reaching this method takes longer than many system calls. The property is also per thread.
        if not name.startswith("_"):
            setattr(_System, name, property(operator.attrgetter(f"calls.{name}")))
        return function


_system = _System()
if TYPE_CHECKING:
    import os as system
else:
    system = _system


def redirect(calls: object) -> None:
    """Redirect `system` to an object with the functions of `os`, for the rest of this thread."""
    _system.calls = calls


@contextlib.contextmanager
def redirected(calls: object) -> Iterator[None]:
    """Like `redirect`, but only for the duration of a `with` block."""
    before = _system.calls
    _system.calls = calls
    try:
        yield
    finally:
        _system.calls = before
