"""The file calls and port forwards of one sandbox, which must end when the sandbox ends."""

import asyncio
from contextlib import AbstractContextManager
from typing import TypeVar

from prism_agent import limits
from prism_agent.guest.files.base import Files
from prism_agent.guest.ports.forward import PortForward

_Opened = TypeVar("_Opened", Files, PortForward)


class Connections:
    """The file calls, watches and port forwards that clients have open in a sandbox."""

    __slots__ = ("file_calls", "file_watches", "forwards")

    def __init__(self) -> None:
        #: File calls hold files of the sandbox open, and open files keep its disk in use.
        self.file_calls: set[Files] = set()
        #: Watches of directories. They are file calls, but have their own limit.
        self.file_watches: set[Files] = set()
        #: Port forwards must be closed, or their clients would not notice the end of the sandbox.
        self.forwards: set[PortForward] = set()

    async def close(self, why: str = "") -> None:
        """End all file calls and port forwards, and wait until the file calls have ended.

        Args:
            why: The error message for the callers; by default, that the sandbox ended.
        """
        for forward in list(self.forwards):
            forward.end()
        closing = [call.end(why) for call in (*self.file_calls, *self.file_watches)]
        if closing:
            await asyncio.wait(closing, timeout=limits.FILE_CALLS_END_S)


def track(opened: _Opened, members: set[_Opened], in_use: AbstractContextManager[None]) -> _Opened:
    """Track a file call or a forward in `members`, and count the sandbox as used until it ends."""
    members.add(opened)
    opened.at_end.callback(members.discard, opened)
    opened.at_end.enter_context(in_use)
    return opened
