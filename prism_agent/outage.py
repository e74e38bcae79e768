"""Limits how long work waits for a source of data that is out of reach."""

import math


class Outage:
    """The patience that all users of one source share. Times are monotonic.

    They wait only at the beginning of an outage, so that a long one does not delay each of them.
    An outage is over after a success. It also counts as over if nothing has failed for
    `patience_s`, because nobody may have tried the source while it worked.
    """

    def __init__(self, patience_s: float) -> None:
        self._patience_s = patience_s
        self._wait_until_s = -math.inf
        self._failed_s = -math.inf

    def record_failure(self, began_s: float, now_s: float) -> bool:
        """Record an attempt that has begun at `began_s`. Return whether to try again."""
        if began_s - self._failed_s > self._patience_s:
            self._wait_until_s = now_s + self._patience_s
        self._failed_s = now_s
        return now_s < self._wait_until_s

    def end(self) -> None:
        """Record an attempt that has succeeded."""
        self._failed_s = -math.inf
