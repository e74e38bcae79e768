"""Sends entries to all followers if they are not committed in time, or if clients wait for them."""

import asyncio
from collections.abc import Callable
from typing import Final

from prism_control.raft.core import Core

#: Longer than a commit takes when members and disks are close and healthy. When they are not,
#: entries go to all followers after this time; the followers that answer first then get new entries
#: first.
_COMMIT_TIMEOUT_S: Final = 0.01
#: Time between two announcements. In a burst, one message then has several commits.
_ANNOUNCEMENT_INTERVAL_S: Final = 0.02


class CommitWatch:
    """Checks that new entries are committed within 10 ms, and announces important commits.

    The leader sends new entries only to as many followers as a commit needs, and tells them with
    the next heartbeat what is committed. If a follower hangs, or if clients of
    followers wait for a change, this class makes the leader send everything to all followers.

    Args:
        core: The Raft core of this member.
        wake: Called when the driver loop has messages to send.
    """

    def __init__(self, core: Core, wake: Callable[[], None]) -> None:
        self._core = core
        self._wake = wake
        self._timer: asyncio.TimerHandle | None = None
        #: The scheduled announcement; None if there is none.
        self._announcement: asyncio.TimerHandle | None = None
        #: Loop time before which there is no other announcement.
        self._next_announcement_s = 0.0

    def start(self) -> None:
        """Schedule a check of the entries that are in the log now, unless one is scheduled."""
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(
                _COMMIT_TIMEOUT_S, self._check, self._core.log.last_index
            )

    def close(self) -> None:
        """Cancel the scheduled check and announcement."""
        for timer in (self._timer, self._announcement):
            if timer is not None:
                timer.cancel()

    def announce(self) -> None:
        """Let all followers apply what is committed now, and not only after the next heartbeat."""
        if self._announcement is None:
            loop = asyncio.get_running_loop()
            due_s = max(loop.time(), self._next_announcement_s)
            self._announcement = loop.call_at(due_s, self._announce)

    def _announce(self) -> None:
        self._announcement = None
        self._next_announcement_s = asyncio.get_running_loop().time() + _ANNOUNCEMENT_INTERVAL_S
        self._core.replicate_to_all()
        self._wake()

    def _check(self, index: int) -> None:
        self._timer = None
        core = self._core
        if core.replication is None:
            return
        if core.commit < index:
            core.replicate_to_all()
            self._wake()
        if core.commit < core.log.last_index:
            self.start()
