"""The grants that jobs of many kinds need."""

import errno
import os
import threading
import time
from collections.abc import Callable
from typing import Annotated, Final, Self, TypeAlias

from msgspec import Meta

from prism_agent.data.workers.jobs import Descriptor, Form, Grant, form_of, request
from prism_agent.data.workers.stopping import stop_of_thread

#: How often a worker asks whether its job was cancelled.
_POLL_INTERVAL_S: Final = 0.05
#: A size or a number in a request.
Amount: TypeAlias = Annotated[int, Meta(ge=0)]


class Progress(Grant):
    """Lets a job report how much it has written. If `check` raises an error, the job ends."""

    def __init__(self, check: Callable[[int], None]) -> None:
        self._check = check

    @request
    def report(self, done_bytes: Amount) -> None:
        """Report the size so far."""
        self._check(done_bytes)


class OpenFile(Grant):
    """Gives a job a file or a directory that the agent has opened."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    @request
    def duplicate(self) -> Descriptor:
        """Return a new descriptor of the file."""
        return Descriptor(os.dup(self._descriptor))


class Caller(Grant):
    """Ends a job whose call was cancelled. Each job has this grant."""

    @request
    def check(self) -> None:
        """Raise an OSError if the `Stop` of the thread that waits for the job is set."""
        if (stop := stop_of_thread.get(None)) and stop.set_s is not None:
            raise OSError(errno.ECANCELED, "the call was cancelled")


class Cancellation(Grant):
    """Tells a job that it must end. A job that gets a `threading.Event` has this grant."""

    def __init__(self, stop: threading.Event) -> None:
        self._stop = stop

    @request
    def is_set(self) -> bool:
        """Return whether the job must end."""
        return self._stop.is_set()


@form_of(threading.Event)
class _EventForm(Form):
    cancellation: Cancellation

    @classmethod
    def of(cls, stop: threading.Event) -> Self:
        return cls(Cancellation(stop))

    def build(self) -> threading.Event:
        return _PolledEvent(self.cancellation)


class _PolledEvent(threading.Event):
    """An event of the agent, in a worker. Only `is_set` finds out that it was set."""

    def __init__(self, cancellation: Cancellation) -> None:
        super().__init__()
        self._cancellation = cancellation
        self._asked_s = time.monotonic()

    def is_set(self) -> bool:
        if not super().is_set() and time.monotonic() > self._asked_s + _POLL_INTERVAL_S:
            if self._cancellation.is_set():
                self.set()
            self._asked_s = time.monotonic()
        return super().is_set()
