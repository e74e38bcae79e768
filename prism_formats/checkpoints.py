"""Lets the owner of a thread pause or stop a loop whose length an untrusted party chooses."""

import contextlib
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Final

_callback: Final = ContextVar[Callable[[], None] | None]("checkpoint", default=None)


class StoppedError(Exception):
    """Nobody waits for this work any more. No handler for the errors of one file catches this."""


def checkpoint() -> None:
    """Call this in each iteration of such a loop. It can block, so hold no lock.

    Raises:
        StoppedError: The work must end.
    """
    if (callback := _callback.get()) is not None:
        callback()


@contextlib.contextmanager
def at_checkpoints(callback: Callable[[], None]) -> Iterator[None]:
    """Call a function at each checkpoint in the block. Otherwise checkpoints do nothing."""
    token = _callback.set(callback)
    try:
        yield
    finally:
        _callback.reset(token)
