"""The token bucket, for all rate limits of the daemons."""

import math


class TokenBucket:
    """Fills at a constant rate, up to its size. It is full at first, and can go into debt.

    It reads no clock: each method gets the monotonic time. It is not thread-safe.

    Attributes:
        rate_per_s: The tokens that it gains in a second.
        size: The largest burst.
    """

    __slots__ = ("_tokens", "_updated_s", "rate_per_s", "size")

    def __init__(self, rate_per_s: float, size: float) -> None:
        self.rate_per_s = rate_per_s
        self.size = size
        self._tokens = size
        #: The time of the last charge. A bucket that was never charged has nothing to gain.
        self._updated_s = math.inf

    def tokens(self, now_s: float) -> float:
        """Return the number of tokens. It is negative if the bucket is in debt."""
        gained = max(0.0, now_s - self._updated_s) * self.rate_per_s
        return min(self._tokens + gained, self.size)

    def is_full(self, now_s: float) -> bool:
        """Return whether the bucket is like a new one, so that its owner can forget it."""
        return self.tokens(now_s) >= self.size

    def debt_s(self, now_s: float) -> float:
        """Return the time until the bucket is out of debt."""
        return max(0.0, -self.tokens(now_s) / self.rate_per_s)

    def charge(self, now_s: float, count: float) -> None:
        """Remove tokens, even if that causes a debt. A negative count adds tokens."""
        self._tokens = self.tokens(now_s) - count
        self._updated_s = now_s

    def take(self, now_s: float, count: float = 1) -> bool:
        """Charge `count` tokens if there is at least one, and return whether there was."""
        tokens = self.tokens(now_s)
        if tokens < 1:
            return False
        self._tokens = tokens - count
        self._updated_s = now_s
        return True
