"""The time of the cluster, by which sandboxes and records of the replicated state expire."""

import time
from collections.abc import Collection
from typing import Final

#: The clock of a member is ignored after the member has been silent for this time. Otherwise the
#: wrong clock of a disconnected member would affect the median forever.
_SILENCE_MAX_MS: Final = 10_000


class ClusterClock:
    """The median of the clocks of the control nodes.

    Time in the replicated state never goes back. So a leader that used only its own clock would do
    lasting damage if that clock jumped ahead: existing sandboxes with a time to live would be
    deleted at once, and later sandboxes would never expire.
    """

    def __init__(self) -> None:
        #: For each member id: the member's wall clock minus the monotonic clock of this process,
        #: and the monotonic time of that measurement. Both are in milliseconds.
        self._offsets: dict[int, tuple[int, int]] = {}

    def record(self, member_id: int, time_ms: int) -> None:
        """Record the wall clock of another member, in ms since 1970.

        Args:
            member_id: The member.
            time_ms: The member's wall clock time in a message that has just arrived, or 0 if the
                message has no time.
        """
        if time_ms:
            now_ms = monotonic_ms()
            self._offsets[member_id] = time_ms - now_ms, now_ms

    def keep(self, member_ids: Collection[int]) -> None:
        """Forget the clocks of all other members."""
        self._offsets = {key: each for key, each in self._offsets.items() if key in member_ids}

    def now_ms(self) -> int:
        """Return the time in milliseconds since 1970.

        With an even number of clocks, the slower of the middle two is used, so that nothing is
        deleted too early.
        """
        now_ms = monotonic_ms()
        others = (
            offset_ms
            for offset_ms, recorded_ms in self._offsets.values()
            if now_ms - recorded_ms < _SILENCE_MAX_MS
        )
        offsets = sorted((time.time_ns() // 1_000_000 - now_ms, *others))
        return now_ms + offsets[(len(offsets) - 1) // 2]


def monotonic_ms() -> int:
    """Return the monotonic clock in milliseconds."""
    return int(time.monotonic() * 1000)
