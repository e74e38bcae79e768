"""The file calls and port forwards of one sandbox, which must end when the sandbox ends."""

import asyncio
from contextlib import ExitStack
from typing import Protocol

from prism_agent import limits
from prism_agent.guest.files.base import Files
from prism_agent.guest.ports.forward import PortForward
from prism_agent.guest.ports.open_limits import OpenLimit
from prism_contract.errors import SandboxGoneError


class Listening(Protocol):
    """A port of the sandbox on which the node listens. `Listener` implements this."""

    async def reopen(self) -> None:
        """Listen in the current guest."""

    def suspend(self) -> None:
        """Stop listening in the current guest."""

    def close(self) -> None:
        """Stop listening for good."""


class Connections:
    """The file calls, watches and port forwards that clients have open in a sandbox."""

    __slots__ = ("file_calls", "file_watches", "forwards", "listeners", "places", "waiting")

    def __init__(self) -> None:
        #: File calls hold files of the sandbox open, and open files keep its disk in use.
        self.file_calls: set[Files] = set()
        #: Watches of directories. They are file calls, but have their own limit.
        self.file_watches: set[Files] = set()
        #: Port forwards must be closed, or their clients would not notice the end of the sandbox.
        self.forwards: set[PortForward] = set()
        #: By port. They outlive a guest.
        self.listeners: dict[int, Listening] = {}
        #: The places of the file calls, watches and forwards. Closing one frees it.
        self.places: set[ExitStack] = set()
        #: The turns of the calls that wait for a place, each with its kind of place.
        self.waiting: dict[asyncio.Future[None], OpenLimit] = {}

    async def listen_again(self) -> None:
        """Open the ports of the listeners, in a guest that has just begun to run."""
        if self.listeners:
            await asyncio.gather(*(each.reopen() for each in self.listeners.values()))

    async def close(self, why: str = "") -> None:
        """End all file calls and forwards, also waiting ones. Wait until their files are closed.

        Args:
            why: The error message for the callers; by default, that the sandbox ended.
        """
        # These come first. Otherwise they would get the places of the others.
        for turn in self.waiting:
            if not turn.done():
                turn.set_exception(SandboxGoneError(why or "the sandbox ended"))
        for listener in self.listeners.values():
            listener.suspend()
        for forward in list(self.forwards):
            forward.end()
        closing = [call.end(why) for call in (*self.file_calls, *self.file_watches)]
        for place in list(self.places):
            place.close()
        if closing:
            await asyncio.wait(closing, timeout=limits.FILE_CALLS_END_S)
