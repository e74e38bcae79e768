"""Exponential backoff, for all retries and polls of clients and daemons."""

from random import SystemRandom
from typing import Final, TypeVar

from prism_contract import limits

#: The delay stops growing after so many attempts, because the power would overflow in the end.
_EXPONENT_MAX: Final = 64
#: Not the global generator: programs that use the SDK seed it, often alike in all their workers,
#: and a retry must not change their numbers. Simulations replace this name.
random: Final = SystemRandom()
_Time = TypeVar("_Time", int, float)


def backoff_delay(attempt: int, first: _Time, longest: _Time, factor: _Time = 2) -> _Time:
    """Return the delay after an attempt, counted from 0. It has no jitter, and so is pure."""
    delay: _Time = first * factor ** min(attempt, _EXPONENT_MAX)
    return min(delay, longest)


class Backoff:
    """Returns delays that grow up to a limit. The default limits are those for reconnecting.

    Args:
        first_s: The first delay.
        longest_s: No delay is longer.
        factor: Each delay is so many times as long as the one before.
        jitter: Each delay is shortened by a random part of itself, up to this one, so that callers
            that failed together do not retry together. A poll or an exact schedule needs none.
    """

    def __init__(
        self,
        first_s: float | None = None,
        longest_s: float | None = None,
        *,
        factor: float = 2.0,
        jitter: float = 0.2,
    ) -> None:
        self._first_s = limits.RECONNECT_MIN_S if first_s is None else first_s
        self._longest_s = limits.RECONNECT_MAX_S if longest_s is None else longest_s
        self._factor = factor
        self._jitter = jitter
        #: The number of delays since the last reset.
        self.attempts = 0

    def next_s(self) -> float:
        """Return the next delay."""
        delay_s = backoff_delay(self.attempts, self._first_s, self._longest_s, self._factor)
        self.attempts += 1
        return delay_s * random.uniform(1 - self._jitter, 1) if self._jitter else delay_s

    def reset(self) -> None:
        """Begin again with the first delay."""
        self.attempts = 0
